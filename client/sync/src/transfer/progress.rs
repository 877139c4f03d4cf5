//! Transfer progress: files, bytes, rate and estimated time remaining.

use std::time::{Duration, Instant};

use towline_sdk::human;

use crate::request::Progress;

/// Interval between progress updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// Minimum elapsed time before the rate is used for an estimate.
const ESTIMATE_DELAY: Duration = Duration::from_secs(1);

/// The progress of a transfer in one direction.
pub(crate) struct TransferProgress {
    progress: Progress,
    all: Amount,
    done: Amount,
    /// Bytes transferred of the current file.
    part: u64,
    /// Bytes that are counted but not sent yet.
    waiting: u64,
    began: Instant,
    reported_at: Instant,
}

/// A count of files and their bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Amount {
    files: usize,
    bytes: u64,
}

impl TransferProgress {
    /// Starts a transfer of this many files and bytes.
    pub(crate) fn new(progress: &Progress, files: usize, bytes: u64) -> Self {
        let all = Amount { files, bytes };
        let now = Instant::now();
        let done = Amount::default();
        let progress = progress.clone();
        let progress_meter =
            Self { progress, all, done, part: 0, waiting: 0, began: now, reported_at: now };
        progress_meter.report();
        progress_meter
    }

    /// Records the offset reached in the current file.
    pub(crate) fn reached(&mut self, offset: u64) {
        self.part = offset;
        self.report_if_due();
    }

    /// Records that the current file, of this size, is complete.
    pub(crate) fn finished(&mut self, size: u64) {
        self.done.files += 1;
        self.done.bytes = self.done.bytes.saturating_add(size);
        self.part = 0;
        self.report_if_due();
    }

    /// Records how many of the counted bytes are not sent yet.
    pub(crate) fn waiting(&mut self, bytes: u64) {
        self.waiting = bytes;
        self.report_if_due();
    }

    fn report_if_due(&mut self) {
        if self.reported_at.elapsed() >= UPDATE_INTERVAL {
            self.reported_at = Instant::now();
            self.report();
        }
    }

    fn report(&self) {
        let bytes = self.done.bytes.saturating_add(self.part).saturating_sub(self.waiting);
        let done = Amount { bytes, ..self.done };
        (self.progress)(line(done, self.all, self.began.elapsed()));
    }
}

fn line(done: Amount, all: Amount, elapsed: Duration) -> String {
    let mut parts = vec![format!("{} of {} files", done.files, all.files)];
    // Files may have grown since they were counted.
    let bytes_done = done.bytes.min(all.bytes);
    if all.bytes > 0 {
        parts.push(format!("{} of {}", human::bytes(bytes_done), human::bytes(all.bytes)));
    }

    let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
    let per_second = bytes_done.saturating_mul(1000) / elapsed_ms;
    if elapsed >= ESTIMATE_DELAY && per_second > 0 && bytes_done < all.bytes {
        let remaining = Duration::from_secs((all.bytes - bytes_done).div_ceil(per_second));
        parts.push(format!("{}/s", human::bytes(per_second)));
        parts.push(format!("{} left", human::duration(remaining)));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_shows_progress_and_time_remaining() {
        const MIB: u64 = 1 << 20;
        let all = Amount { files: 20_000, bytes: 98 * MIB };
        let check = |files, bytes, elapsed_ms, text: &str| {
            let done = Amount { files, bytes };
            assert_eq!(line(done, all, Duration::from_millis(elapsed_ms)), text);
        };
        check(0, 0, 0, "0 of 20000 files, 0 B of 98 MiB");
        check(100, MIB, 300, "100 of 20000 files, 1 MiB of 98 MiB");
        let text = "12345 of 20000 files, 45 MiB of 98 MiB, 11.2 MiB/s, 5 s left";
        check(12_345, 45 * MIB, 4000, text);
        check(20_000, 99 * MIB, 9000, "20000 of 20000 files, 98 MiB of 98 MiB");
        let removals = Amount { files: 3, bytes: 0 };
        assert_eq!(line(Amount::default(), removals, Duration::ZERO), "0 of 3 files");
    }
}

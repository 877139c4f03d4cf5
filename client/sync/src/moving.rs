//! Says how far a move of many files is: files, bytes, how fast, and how long it will take.

use std::time::{Duration, Instant};

use towline_sdk::human;

use super::Progress;

/// How often it is said: nobody reads faster.
const TELL: Duration = Duration::from_millis(200);

/// From then on the speed so far says something of the rest.
const STEADY: Duration = Duration::from_secs(1);

/// Files that move in one direction.
pub(super) struct Moving {
    progress: Progress,
    all: Amount,
    done: Amount,
    /// Bytes of the file that is under way.
    part: u64,
    /// Bytes that were counted and have not left yet.
    waiting: u64,
    began: Instant,
    told: Instant,
}

/// Files, and the bytes in them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Amount {
    files: usize,
    bytes: u64,
}

impl Moving {
    /// Begins with so many files, which hold so many bytes.
    pub(super) fn new(progress: &Progress, files: usize, bytes: u64) -> Self {
        let (all, now) = (Amount { files, bytes }, Instant::now());
        let (done, progress) = (Amount::default(), progress.clone());
        let moving = Self { progress, all, done, part: 0, waiting: 0, began: now, told: now };
        moving.tell();
        moving
    }

    /// The file under way has been moved up to here.
    pub(super) fn reached(&mut self, offset: u64) {
        self.part = offset;
        self.tell_again();
    }

    /// The file under way, of this size, is done with.
    pub(super) fn finished(&mut self, size: u64) {
        self.done.files += 1;
        self.done.bytes = self.done.bytes.saturating_add(size);
        self.part = 0;
        self.tell_again();
    }

    /// So many of the bytes until now have not left yet.
    pub(super) fn waiting(&mut self, bytes: u64) {
        self.waiting = bytes;
        self.tell_again();
    }

    fn tell_again(&mut self) {
        if self.told.elapsed() >= TELL {
            self.told = Instant::now();
            self.tell();
        }
    }

    fn tell(&self) {
        let bytes = self.done.bytes.saturating_add(self.part).saturating_sub(self.waiting);
        let done = Amount { bytes, ..self.done };
        (self.progress)(line(done, self.all, self.began.elapsed()));
    }
}

fn line(done: Amount, all: Amount, elapsed: Duration) -> String {
    let mut parts = vec![format!("{} of {} files", done.files, all.files)];
    // Files may have grown since they were counted.
    let moved = done.bytes.min(all.bytes);
    if all.bytes > 0 {
        parts.push(format!("{} of {}", human::bytes(moved), human::bytes(all.bytes)));
    }
    let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
    let per_second = moved.saturating_mul(1000) / elapsed_ms;
    if elapsed >= STEADY && per_second > 0 && moved < all.bytes {
        let left = Duration::from_secs((all.bytes - moved).div_ceil(per_second));
        parts.push(format!("{}/s", human::bytes(per_second)));
        parts.push(format!("{} left", human::duration(left)));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_how_far_it_is_and_how_long_it_will_take() {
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

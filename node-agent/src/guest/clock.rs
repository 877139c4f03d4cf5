//! Keeps a guest's clock with the node's. It drifts, and may stand still while a laptop is suspended.
//! Synced files keep their times, so a wrong clock misleads `make` on the client too.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use towline_proto::v1::guest_command::Command;
use towline_proto::v1::{GuestCommand, SetClock};

use super::{Guest, Guests};
use crate::host::unix_ns;

/// The largest difference that is left alone.
const TOLERANCE_NS: u64 = 500_000_000;
/// Interval at which the node looks for a jump of its own clock.
const JUMP_INTERVAL: Duration = Duration::from_millis(500);

impl Guest {
    /// Sets the guest's clock if its reading, which was taken at some time in `between`, is wrong.
    pub(crate) fn check_clock(&self, reading_ns: u64, between: &RangeInclusive<u64>) {
        // An older guest agent sends no reading.
        if reading_ns != 0 && is_wrong(reading_ns, between) {
            self.set_clock();
        }
    }

    /// Sets the guest's clock to the node's, unless they share a kernel.
    pub(crate) fn set_clock(&self) {
        let command = Some(Command::SetClock(SetClock { unix_ns: unix_ns() }));
        if !self.vm.is_process_sandbox() && !self.command(GuestCommand { command }) {
            tracing::warn!(sandbox = %self.sandbox, "guest does not accept the time");
        }
    }
}

impl Guests {
    /// Sets the clocks of all guests whenever the node's own has jumped.
    pub(crate) async fn follow_clock(&self) -> ! {
        loop {
            next_jump().await;
            self.guests.lock().values().for_each(|guest| guest.set_clock());
        }
    }
}

fn is_wrong(reading_ns: u64, between: &RangeInclusive<u64>) -> bool {
    reading_ns < between.start().saturating_sub(TOLERANCE_NS)
        || reading_ns > between.end().saturating_add(TOLERANCE_NS)
}

/// Waits until the node's clock jumps, as it does after a suspend.
async fn next_jump() {
    loop {
        let before = Instant::now();
        let before_ns = unix_ns();
        tokio::time::sleep(JUMP_INTERVAL).await;
        let now_ns = unix_ns();
        // The monotonic clock does not count a suspend.
        let elapsed_ns = u64::try_from(before.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let expected_ns = before_ns.saturating_add(elapsed_ns);
        if is_wrong(now_ns, &(expected_ns..=expected_ns)) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_answer_is_not_taken_for_a_wrong_clock() {
        const SECOND: u64 = 1_000_000_000;
        let between = 100 * SECOND..=105 * SECOND;
        for (seconds, expected) in [(0, true), (99, true), (100, false), (105, false), (106, true)]
        {
            assert_eq!(is_wrong(seconds * SECOND, &between), expected, "{seconds}");
        }
    }
}

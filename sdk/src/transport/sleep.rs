//! Detects that this machine has slept, and decides what that means for a link.
//!
//! The monotonic clock stops during sleep, and with it every timeout of QUIC. The node's timeouts go
//! on, so after a long sleep only this side believes that the link exists.

use std::time::{Duration, Instant, SystemTime};

/// The least difference between the clocks that counts as sleep.
const SLEEP_MIN: Duration = Duration::from_secs(2);
/// The least sleep that can reach a node's idle timeout of 30 s, with a keep-alive every 8 s.
const EXPIRY_MIN: Duration = Duration::from_secs(22);

/// A reading of both clocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clocks {
    monotonic: Instant,
    wall: SystemTime,
}

/// The machine's sleep between two readings of the clocks, by its effect on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sleep {
    /// The machine was awake.
    None,
    /// The node still has the link, but the network may be another one.
    Short,
    /// The node has probably dropped the link. A clock that was set forward looks the same.
    Long,
}

impl Clocks {
    pub(super) fn now() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }

    /// Moves to a later reading, and returns the sleep since the previous one.
    pub(super) fn advance(&mut self, now: Self) -> Sleep {
        let before = std::mem::replace(self, now);
        let passed = now.wall.duration_since(before.wall).unwrap_or_default();
        match passed.saturating_sub(now.monotonic - before.monotonic) {
            asleep if asleep >= EXPIRY_MIN => Sleep::Long,
            asleep if asleep >= SLEEP_MIN => Sleep::Short,
            _ => Sleep::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wall_clock_that_runs_ahead_means_sleep() {
        let mut clocks = Clocks::now();
        for (what, monotonic_ms, wall_ms, sleep) in [
            ("an ordinary interval", 1000, 1003_i64, Sleep::None),
            ("a stopped process", 600_000, 600_000, Sleep::None),
            ("a closed lid", 1000, 10_000, Sleep::Short),
            ("a night", 1000, 30_000_000, Sleep::Long),
            ("the interval after it", 1000, 1000, Sleep::None),
            ("a clock that was set back", 1000, -3_600_000, Sleep::None),
        ] {
            let step = Duration::from_millis(wall_ms.unsigned_abs());
            let wall = if wall_ms < 0 { clocks.wall - step } else { clocks.wall + step };
            let monotonic = clocks.monotonic + Duration::from_millis(monotonic_ms);
            assert_eq!(clocks.advance(Clocks { monotonic, wall }), sleep, "{what}");
        }
    }
}

//! Decides whether a sandbox is idle, from counters that the node keeps. Sans-IO: the caller passes
//! the time.

use std::time::Duration;

/// Share of one CPU from which a sandbox is busy, in percent. An idle guest's timers use less.
const BUSY_PERCENT: u32 = 10;
/// Bounds of the window over which CPU time is averaged, which is a quarter of the limit.
const WINDOW_MIN: Duration = Duration::from_secs(1);
const WINDOW_MAX: Duration = Duration::from_secs(30);

/// A sandbox's counters at one time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) at: Duration,
    /// Bytes of egress and of clients' streams.
    pub(crate) bytes: u64,
    pub(crate) cpu: Duration,
}

/// The time of a sandbox's last activity.
#[derive(Debug)]
pub(crate) struct IdleTimer {
    active: Duration,
    bytes: u64,
    /// The first sample of the current window.
    window: Sample,
}

impl IdleTimer {
    pub(crate) fn new(first: Sample) -> Self {
        Self { active: first.at, bytes: first.bytes, window: first }
    }

    /// Accepts a sample and returns whether the sandbox has been idle for `limit`.
    pub(crate) fn is_idle(&mut self, sample: Sample, limit: Duration) -> bool {
        let window = (limit / 4).clamp(WINDOW_MIN, WINDOW_MAX);
        let elapsed = sample.at.saturating_sub(self.window.at);
        // The time of a process that has exited may be missing from a later sample.
        let used = sample.cpu.abs_diff(self.window.cpu);
        let is_busy = used >= elapsed.max(window) * BUSY_PERCENT / 100;

        if is_busy || sample.bytes != self.bytes {
            self.active = sample.at;
        }
        if is_busy || elapsed >= window {
            self.window = sample;
        }
        self.bytes = sample.bytes;
        sample.at.saturating_sub(self.active) >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which a sandbox with a limit of 60 s is idle. `counters` gives the
    /// bytes and the milliseconds of CPU time up to each second.
    fn idle_at(counters: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let sample = |second| {
            let (bytes, cpu) = counters(second);
            Sample { at: Duration::from_secs(second), bytes, cpu: Duration::from_millis(cpu) }
        };
        let mut timer = IdleTimer::new(sample(0));
        (1..600).find(|second| timer.is_idle(sample(*second), Duration::from_secs(60)))
    }

    #[test]
    fn background_noise_is_idle() {
        assert_eq!(idle_at(|second| (7, second * 30)), Some(60));
        assert_eq!(idle_at(|second| (7, second / 10 * 300)), Some(60), "short bursts");
    }

    #[test]
    fn bytes_and_cpu_time_restart_the_timer() {
        assert_eq!(idle_at(|second| (second.min(100), 0)), Some(160));
        assert_eq!(idle_at(|second| (0, second.min(100) * 1000)), Some(160));
        assert_eq!(idle_at(|second| (second / 59, 0)), None);
        assert_eq!(idle_at(|second| (0, second * 150)), None);
    }
}

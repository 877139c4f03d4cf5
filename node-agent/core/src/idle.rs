//! Decides when a sandbox has been unused for its whole idle timeout.

use std::time::Duration;

/// Share of one CPU from which a workload is busy, in percent.
const BUSY_PERCENT: u32 = 5;
/// Bounds of the interval between samples, which is a quarter of the timeout.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// One measurement of a sandbox's use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UseSample {
    /// Whether something keeps the sandbox awake while it lasts, such as a running command.
    pub is_held: bool,
    /// A counter that changes with every other use, such as a byte on a stream.
    pub uses: u64,
    /// The workload's total CPU time.
    pub cpu: Duration,
}

/// The time for which a sandbox has been idle. It errs on the side of use: whatever two consecutive
/// samples show counts as having lasted until the second.
#[derive(Debug, Clone, Copy)]
pub struct SleepTimer {
    timeout: Duration,
    idle_since: Duration,
    /// The previous sample and its time. `None` if it failed.
    previous: Option<(Duration, UseSample)>,
}

impl SleepTimer {
    /// Creates a timer, which starts with its first sample.
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, idle_since: Duration::ZERO, previous: None }
    }

    /// Returns the time from one sample to the next.
    pub fn interval(&self) -> Duration {
        (self.timeout / 4).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }

    /// Records a measurement, and returns whether the timeout has passed without any use. A sandbox
    /// that could not be measured counts as used.
    pub fn sample(&mut self, now: Duration, sample: Option<UseSample>) -> bool {
        let is_quiet = self.previous.zip(sample).is_some_and(|((then, before), after)| {
            // The share is meaningless over the short time before an extra sample.
            let trace = now.saturating_sub(then).max(self.interval()) * BUSY_PERCENT / 100;
            let is_held = before.is_held || after.is_held;
            !is_held && before.uses == after.uses && before.cpu.abs_diff(after.cpu) < trace
        });
        if !is_quiet {
            self.idle_since = now;
        }
        self.previous = sample.map(|sample| (now, sample));
        is_quiet && now.saturating_sub(self.idle_since) >= self.timeout
    }
}

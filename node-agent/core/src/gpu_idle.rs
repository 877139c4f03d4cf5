//! Decides when a sandbox has left its GPUs unused for too long.

use std::time::Duration;

use towline_proto::v1::GpuUsage;

/// The time for which a sandbox's GPUs have been idle.
#[derive(Debug, Clone, Copy)]
pub struct GpuIdleTimer {
    limit: Duration,
    since: Duration,
}

impl GpuIdleTimer {
    /// Starts the timer.
    pub fn new(limit: Duration, now: Duration) -> Self {
        Self { limit, since: now }
    }

    /// Records a measurement, and returns the reason to stop the sandbox once the limit is reached.
    /// A sandbox that could not be measured counts as busy, and so does one with an open GPU of
    /// unknown utilisation.
    pub fn sample(&mut self, now: Duration, usage: Option<&GpuUsage>) -> Option<String> {
        if usage.is_none_or(|usage| usage.open && usage.utilization_percent != Some(0)) {
            self.since = now;
        }
        (now.saturating_sub(self.since) >= self.limit).then(|| match self.limit.as_secs() {
            seconds if seconds % 60 == 0 => format!("GPU idle for {}m", seconds / 60),
            seconds => format!("GPU idle for {seconds}s"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_measured_idleness_counts() {
        let usage = |open, utilization_percent| {
            Some(GpuUsage { open, utilization_percent, ..GpuUsage::default() })
        };
        // The last is a shared GPU that another sandbox keeps busy.
        let idle = [usage(false, None), usage(true, Some(0)), usage(false, Some(90))];
        for busy in [None, usage(true, None), usage(true, Some(1))] {
            for idle in idle {
                let at = Duration::from_secs;
                let mut timer = GpuIdleTimer::new(at(60), at(0));
                assert_eq!(timer.sample(at(70), busy.as_ref()), None);
                assert_eq!(timer.sample(at(129), idle.as_ref()), None);
                assert_eq!(timer.sample(at(130), idle.as_ref()).unwrap(), "GPU idle for 1m");
            }
        }
    }
}

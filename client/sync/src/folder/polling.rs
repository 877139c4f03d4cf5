//! Decides when to scan the folder although nothing has reported a change. Pure.
//!
//! An unwatched folder is polled: often after a change, and rarely when it is idle. A folder with
//! hints gets a rare scan for the ones that were lost. Each interval grows with the cost of a scan.

use std::time::{Duration, Instant, SystemTime};

use towline_filesync::tree::Watching;

/// The shortest interval, and its multiple of a scan's duration.
type Pace = (Duration, u32);

/// The pace of an unwatched folder that has just changed.
const ACTIVE: Pace = (Duration::from_millis(250), 10);

/// The pace of an unwatched folder that is idle.
const IDLE: Pace = (Duration::from_secs(2), 100);

/// The pace of a folder with hints.
const HINTED: Pace = (Duration::from_secs(30), 300);

/// An unwatched folder slows down to this fraction of the time since its last change.
const SLOWDOWN: u32 = 20;

/// A larger difference between the two clocks means that the machine has slept.
const CLOCK_JUMP_MIN: Duration = Duration::from_secs(2);

/// Timers stop during sleep, so the clocks are compared at this interval.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// A moment on the monotonic clock, which stops during sleep, and on the wall clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment(Instant, SystemTime);

impl Moment {
    pub(crate) fn now() -> Self {
        Self(Instant::now(), SystemTime::now())
    }

    fn has_jumped_since(self, earlier: Self) -> bool {
        let expected = earlier.1 + self.0.duration_since(earlier.0);
        self.1.duration_since(expected).unwrap_or_else(|behind| behind.duration()) > CLOCK_JUMP_MIN
    }
}

/// The history of a folder's scans.
#[derive(Debug)]
pub(crate) struct Polling {
    /// The start of the last scan.
    scanned_at: Moment,
    changed_at: Instant,
    /// The durations of the last two scans, the latest first.
    costs: [Duration; 2],
}

impl Polling {
    pub(crate) fn new(now: Moment) -> Self {
        Self { scanned_at: now, changed_at: now.0, costs: [Duration::ZERO; 2] }
    }

    /// Records a scan that has left the listing current.
    pub(crate) fn record(&mut self, began: Moment, ended: Moment, has_changed: bool) {
        self.scanned_at = began;
        self.costs = [ended.0.duration_since(began.0), self.costs[0]];
        if has_changed {
            self.changed_at = ended.0;
        }
    }

    /// Returns whether the folder must be scanned now.
    pub(crate) fn is_due(&self, watching: Watching, now: Moment) -> bool {
        self.wait(watching, now) == Some(Duration::ZERO)
    }

    /// Returns the time after which to ask again; zero if a scan is due, and `None` for never.
    pub(crate) fn wait(&self, watching: Watching, now: Moment) -> Option<Duration> {
        if now.has_jumped_since(self.scanned_at) {
            return Some(Duration::ZERO);
        }

        let quiet_time = self.scanned_at.0.saturating_duration_since(self.changed_at);
        let interval = match watching {
            Watching::Exact => return None,
            Watching::Hints => self.interval(HINTED),
            Watching::Unwatched => {
                (quiet_time / SLOWDOWN).clamp(self.interval(ACTIVE), self.interval(IDLE))
            }
        };
        let due = self.scanned_at.0 + self.costs[0] + interval;
        Some(due.saturating_duration_since(now.0).min(CLOCK_INTERVAL))
    }

    /// Returns the shortest time between two rounds that only retry earlier steps.
    pub(crate) fn retry_interval(&self, watching: Watching) -> Duration {
        if watching == Watching::Exact { Duration::ZERO } else { self.interval(ACTIVE) }
    }

    fn interval(&self, (shortest, multiple): Pace) -> Duration {
        // One slow scan, such as the first, says little about the next.
        shortest.max(self.costs[0].min(self.costs[1]) * multiple)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn after(moment: Moment, time: Duration) -> Moment {
        Moment(moment.0 + time, moment.1 + time)
    }

    /// Polls for an hour, and returns the share of it that the scans took.
    fn poll(polling: &mut Polling, now: &mut Moment, scan: (Watching, Duration, bool)) -> f64 {
        let (watching, cost, has_changed) = scan;
        let start = now.0;
        let mut busy = Duration::ZERO;
        while now.0 < start + HOUR || !polling.is_due(watching, *now) {
            if polling.is_due(watching, *now) {
                polling.record(*now, after(*now, cost), has_changed);
                *now = after(*now, cost);
                busy += cost;
            }
            *now = after(*now, polling.wait(watching, *now).unwrap());
        }
        busy.div_duration_f64(now.0 - start)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 20, ..ProptestConfig::default() })]
        #[test]
        fn scans_take_a_bounded_share_of_the_time(cost in 1..5_000u64) {
            let cost = Duration::from_millis(cost);
            let mut now = Moment::now();
            let mut polling = Polling::new(now);
            for (watching, has_changed, most) in [
                (Watching::Unwatched, true, 0.1),
                (Watching::Unwatched, false, 0.01),
                (Watching::Hints, true, 0.004),
            ] {
                let scan = (watching, cost, has_changed);
                // The first hours let the interval adapt.
                let shares = [(); 4].map(|()| poll(&mut polling, &mut now, scan));
                prop_assert!(shares[3] > 0.0 && shares[3] <= most, "{scan:?}: {shares:?}");
            }
        }
    }

    #[test]
    fn a_change_makes_an_idle_folder_active_again() {
        let start = Moment::now();
        let now = after(start, HOUR);
        let mut polling = Polling::new(start);
        polling.record(now, now, false);
        assert_eq!(polling.wait(Watching::Unwatched, now), Some(IDLE.0));
        polling.record(now, now, true);
        assert_eq!(polling.wait(Watching::Unwatched, now), Some(ACTIVE.0));
    }

    #[test]
    fn every_folder_is_scanned_once_after_a_jump_of_the_wall_clock() {
        let start = Moment::now();
        assert_eq!(Polling::new(start).wait(Watching::Exact, after(start, HOUR)), None);
        for watching in [Watching::Exact, Watching::Hints, Watching::Unwatched] {
            for now in [Moment(start.0, start.1 + HOUR), Moment(start.0, start.1 - HOUR)] {
                let mut polling = Polling::new(start);
                assert!(!polling.is_due(watching, start) && polling.is_due(watching, now));
                polling.record(now, now, false);
                assert!(!polling.is_due(watching, now));
            }
        }
    }
}

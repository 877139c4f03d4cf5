//! Liveness of a running guest. The guest is pinged periodically. After too many missed pings it is
//! not reported as running until it answers again.
//!
//! An unresponsive guest is left alone, as it may only be busy. Missed intervals are counted
//! instead of elapsed time, so a suspended host or a stalled node agent does not count against the
//! guest.

use std::time::Duration;

use super::bounds::PINGS_MISSED_MAX;

/// The reason reported for an unresponsive guest.
pub(super) const UNRESPONSIVE_REASON: &str = "its guest does not answer";

/// Ping state of one guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pings {
    interval: Duration,
    /// Time at which the next ping is due.
    pub(super) next: Duration,
    /// Whether a ping is in flight.
    in_flight: bool,
    /// Intervals elapsed since the last answer.
    due: u32,
}

impl Pings {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, next: Duration::ZERO, in_flight: false, due: 0 }
    }

    /// Starts pinging. A guest that was unresponsive before a pause is pinged immediately and stays
    /// unresponsive until it answers.
    pub(super) fn begin(&mut self, now: Duration) {
        self.in_flight = false;
        if self.is_unresponsive() {
            self.next = now;
        } else {
            (self.due, self.next) = (0, self.round_after(now));
        }
    }

    /// Advances by one interval. Returns whether to send a ping: at most one is in flight.
    pub(super) fn advance(&mut self, now: Duration) -> bool {
        self.next = self.round_after(now);
        self.due = self.due.saturating_add(1);
        !std::mem::replace(&mut self.in_flight, true)
    }

    /// Returns the next multiple of the interval, so that an idle node wakes once for all its
    /// guests. A guest still gets at least half an interval to answer.
    fn round_after(&self, now: Duration) -> Duration {
        let elapsed = now.as_nanos().checked_rem(self.interval.as_nanos()).unwrap_or_default();
        let elapsed = u64::try_from(elapsed).map_or(Duration::MAX, Duration::from_nanos);
        now + self.interval.saturating_sub(elapsed.min(self.interval / 2))
    }

    /// Records an answer.
    pub(super) fn answered(&mut self) {
        (self.in_flight, self.due) = (false, 0);
    }

    /// Records a failed ping. The link may be at fault, so this only permits the next ping.
    pub(super) fn failed(&mut self) {
        self.in_flight = false;
    }

    /// Returns whether the guest has missed too many pings, not counting the one that has just
    /// become due.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.due > PINGS_MISSED_MAX
    }
}

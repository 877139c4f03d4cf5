//! Cluster time that tolerates faulty clocks. Timeouts, tokens and idempotency records expire by
//! replicated time, so one clock that jumps must not expire them all.
//!
//! Each Raft message carries its sender's clock. Cluster time is the latest time that a majority of
//! voters have reached, so a minority can neither advance nor delay it. Invariant: time stalls
//! rather than runs ahead, so an unreachable member never advances it.

use std::collections::BTreeMap;

use crate::input::Now;
use crate::planted::{Planted, is_planted};
use crate::state::State;

/// Period for which a clock reading is used. A leader receives messages from a majority more often.
const READING_LIFETIME_MS: u64 = 2000;

/// The latest clock readings of other members.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    readings: BTreeMap<u64, Reading>,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    /// The member's wall-clock time, or 0 if its build does not send one.
    unix_ms: u64,
    /// The local monotonic time at which the reading arrived.
    mono_ms: u64,
}

/// The inputs from which one member computes the cluster's time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterClock<'a> {
    pub(crate) clocks: &'a Clocks,
    pub(crate) member: u64,
    pub(crate) voters: &'a [u64],
    pub(crate) now: Now,
}

impl ClusterClock<'_> {
    /// Returns the cluster's time. It never decreases, and no single clock determines it.
    pub(crate) fn time_ms(self, state: &State) -> u64 {
        let unix_ms = if is_planted(Planted::ClockTrusted) {
            self.now.unix_ms
        } else {
            self.clocks.time_ms(self.member, self.voters, self.now)
        };
        unix_ms.max(state.now_ms)
    }
}

impl Clocks {
    /// Records the clock reading in a received message.
    pub(crate) fn record(&mut self, member: u64, unix_ms: u64, mono_ms: u64) {
        self.readings.insert(member, Reading { unix_ms, mono_ms });
    }

    /// Returns the latest time that the clocks of a majority have reached.
    pub(crate) fn time_ms(&self, own: u64, voters: &[u64], now: Now) -> u64 {
        let mut clocks: Vec<u64> = voters.iter().map(|id| self.clock(*id, own, now)).collect();
        clocks.sort_unstable();
        // Use the lower median, which a majority has reached in an even-sized group too.
        let median = clocks.get(clocks.len().saturating_sub(1) / 2);
        median.copied().unwrap_or(now.unix_ms)
    }

    /// Estimates a voter's current clock.
    fn clock(&self, member: u64, own: u64, now: Now) -> u64 {
        if member == own {
            return now.unix_ms;
        }
        let Some(readings) = self.readings.get(&member) else { return 0 };
        match (now.mono_ms.saturating_sub(readings.mono_ms), readings.unix_ms) {
            (READING_LIFETIME_MS.., _) => 0,
            // Older builds accept the leader's clock.
            (_, 0) => now.unix_ms,
            (since, unix_ms) => unix_ms.saturating_add(since),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3600 * 1000;
    const TRUE_MS: u64 = 1000 * HOUR_MS;
    const FAST_MS: u64 = TRUE_MS + HOUR_MS;
    const SLOW_MS: u64 = TRUE_MS - HOUR_MS;

    /// Returns the cluster time at member 1, `later_ms` after it received the others' readings.
    fn time(voters: &[u64], own_ms: u64, others: &[(u64, u64)], later_ms: u64) -> u64 {
        let mut clocks = Clocks::default();
        for (member, unix_ms) in others {
            clocks.record(*member, *unix_ms, 5000);
        }
        clocks.time_ms(1, voters, Now { mono_ms: 5000 + later_ms, unix_ms: own_ms })
    }

    #[test]
    fn one_wrong_clock_changes_nothing() {
        let three = [1, 2, 3];
        for wrong in [FAST_MS, SLOW_MS] {
            assert_eq!(time(&three, wrong, &[(2, TRUE_MS), (3, TRUE_MS)], 0), TRUE_MS);
            assert_eq!(time(&three, TRUE_MS, &[(2, wrong), (3, TRUE_MS)], 0), TRUE_MS);
        }
        let others = [(2, FAST_MS), (3, TRUE_MS), (4, TRUE_MS), (5, TRUE_MS)];
        assert_eq!(time(&[1, 2, 3, 4, 5], FAST_MS, &others, 0), TRUE_MS);
    }

    #[test]
    fn unreachable_members_do_not_advance_time() {
        assert_eq!(time(&[1, 2, 3], FAST_MS, &[(2, TRUE_MS)], 0), TRUE_MS);
        assert_eq!(time(&[1, 2, 3, 4, 5], FAST_MS, &[(2, FAST_MS), (3, TRUE_MS)], 0), TRUE_MS);
        assert_eq!(time(&[1, 2], FAST_MS, &[(2, TRUE_MS)], 0), TRUE_MS);
        let others = [(2, TRUE_MS), (3, TRUE_MS)];
        assert_eq!(time(&[1, 2, 3], FAST_MS, &others, READING_LIFETIME_MS), 0, "time stalls");
    }

    #[test]
    fn readings_are_extrapolated() {
        let others = [(2, TRUE_MS), (3, TRUE_MS)];
        assert_eq!(time(&[1, 2, 3], FAST_MS, &others, 300), TRUE_MS + 300);
    }

    #[test]
    fn own_clock_is_used_alone_or_among_older_members() {
        assert_eq!(time(&[1], FAST_MS, &[], 0), FAST_MS);
        assert_eq!(time(&[1], FAST_MS, &[(2, TRUE_MS)], 0), FAST_MS, "2 has no vote");
        assert_eq!(time(&[1, 2, 3], FAST_MS, &[(2, 0), (3, 0)], 0), FAST_MS);
    }
}

//! What time it is, when members' clocks may be wrong. Timeouts, tokens and the answers that are kept for
//! repeated requests go by replicated time, so one clock that jumps must not end them all.
//!
//! Each message says what its sender's clock showed. As an entry is committed once a majority has it, time
//! has come once the clocks of a majority of voters say so: a minority can neither bring it forward nor hold
//! it up. The invariant: it rather stands still than runs ahead, so who is silent brings nothing forward.

use std::collections::BTreeMap;

use crate::input::Now;

/// How long what a clock showed counts. A leader hears of a majority more often.
const HEARD_MS: u64 = 2000;

/// What the clocks of other members showed last.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    heard: BTreeMap<u64, Heard>,
}

#[derive(Debug, Clone, Copy)]
struct Heard {
    /// 0: the member is of before clocks were said.
    unix_ms: u64,
    /// When that was, by this member's own time, which never jumps.
    mono_ms: u64,
}

impl Clocks {
    /// Notes what a member's clock showed in the message that came now.
    pub(crate) fn hear(&mut self, member: u64, unix_ms: u64, mono_ms: u64) {
        self.heard.insert(member, Heard { unix_ms, mono_ms });
    }

    /// The time that the clocks of a majority have reached.
    pub(crate) fn time_ms(&self, own: u64, voters: &[u64], now: Now) -> u64 {
        let mut clocks: Vec<u64> = voters.iter().map(|id| self.clock(*id, own, now)).collect();
        clocks.sort_unstable();
        // The lower median: with an even number, too, more than half have reached it.
        let median = clocks.get(clocks.len().saturating_sub(1) / 2);
        median.copied().unwrap_or(now.unix_ms)
    }

    /// What a voter's clock shows by now.
    fn clock(&self, member: u64, own: u64, now: Now) -> u64 {
        if member == own {
            return now.unix_ms;
        }
        let Some(heard) = self.heard.get(&member) else { return 0 };
        match (now.mono_ms.saturating_sub(heard.mono_ms), heard.unix_ms) {
            (HEARD_MS.., _) => 0,
            // As it was with members of that time: they take the leader's word.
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

    /// What member 1 of a group takes the time for, so long after others said theirs.
    fn time(voters: &[u64], own_ms: u64, others: &[(u64, u64)], later_ms: u64) -> u64 {
        let mut clocks = Clocks::default();
        for (member, unix_ms) in others {
            clocks.hear(*member, *unix_ms, 5000);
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
    fn who_is_silent_brings_no_time_forward() {
        assert_eq!(time(&[1, 2, 3], FAST_MS, &[(2, TRUE_MS)], 0), TRUE_MS);
        assert_eq!(time(&[1, 2, 3, 4, 5], FAST_MS, &[(2, FAST_MS), (3, TRUE_MS)], 0), TRUE_MS);
        assert_eq!(time(&[1, 2], FAST_MS, &[(2, TRUE_MS)], 0), TRUE_MS);
        let others = [(2, TRUE_MS), (3, TRUE_MS)];
        assert_eq!(time(&[1, 2, 3], FAST_MS, &others, HEARD_MS), 0, "it stands still");
    }

    #[test]
    fn time_goes_on_between_two_messages() {
        let others = [(2, TRUE_MS), (3, TRUE_MS)];
        assert_eq!(time(&[1, 2, 3], FAST_MS, &others, 300), TRUE_MS + 300);
    }

    #[test]
    fn who_is_alone_or_among_older_members_has_its_own_clock_only() {
        assert_eq!(time(&[1], FAST_MS, &[], 0), FAST_MS);
        assert_eq!(time(&[1], FAST_MS, &[(2, TRUE_MS)], 0), FAST_MS, "2 has no vote");
        assert_eq!(time(&[1, 2, 3], FAST_MS, &[(2, 0), (3, 0)], 0), FAST_MS);
    }
}

//! Faults of members' machines: clock jumps, and stalled or failing disks. Also
//! checks that a member with a stalled disk does not remain leader.

use towline_control_core::{ControlPlane, Input};

use super::World;
use crate::bugs::Bug;
use crate::member::{Member, Writing};
use crate::rng::Rng;
use crate::situations::Situation;

/// Time after which all members have seen that a clock is correct again.
const CLOCK_SETTLE_MS: u64 = 10_000;
/// Time for which a member with a stalled disk can remain leader, allowing for a few failed
/// transfers.
const SLOW_LEADER_MS: u64 = 15_000;
/// Time after a client's request within which a sync is likely to be that of its entry.
const REQUEST_WRITE_MS: u64 = 30;

/// Returns whether some member may still see this member's clock as wrong.
fn has_wrong_clock(member: &Member, now: u64) -> bool {
    member.machine.wrong_until + CLOCK_SETTLE_MS > now
}

impl World {
    /// Makes a clock jump, provided that wrong clocks stay a minority, also in the members' view.
    pub(super) fn jump_clock(&mut self, member: usize, ahead_ms: i64, until: u64) -> bool {
        let now = self.now;
        let wrong_clocks =
            self.members.iter().filter(|member| has_wrong_clock(member, now)).count();
        if (wrong_clocks + 1) * 2 >= self.members.len()
            || has_wrong_clock(&self.members[member], now)
        {
            return false;
        }

        self.situations.reach(Situation::ClockJumped);
        let machine = &mut self.members[member].machine;
        machine.ahead_ms = ahead_ms;
        machine.wrong_until = until;
        true
    }

    pub(super) fn stall_disk(&mut self, member: usize, until: u64) -> bool {
        let machine = &mut self.members[member].machine;
        if machine.stalled_until > self.now {
            return false;
        }
        machine.stalled_until = until;
        machine.waits_since = None;
        true
    }

    /// Returns the completion time of a write that would finish at `at` on a healthy disk.
    pub(super) fn disk_done_at(&mut self, member: usize, at: u64, writing: &Writing) -> u64 {
        let machine = &mut self.members[member].machine;
        // A snapshot for another member is not written to this disk.
        if machine.stalled_until <= self.now || matches!(writing.input, Input::SnapshotEncoded(_)) {
            return at;
        }
        if writing.sync {
            machine.waits_since.get_or_insert(self.now);
        }
        at.max(machine.stalled_until)
    }

    /// Returns whether a sync fails, or the machine loses power before it ends. The member then exits,
    /// like the real driver, without acknowledging the write.
    pub(super) fn fails_to_sync(&mut self, member: usize) -> bool {
        if self.last_request_ms + REQUEST_WRITE_MS >= self.now
            && let Some(down_ms) = self.members[member].machine.crashes_for_ms.take()
        {
            self.crash_member(member, self.now + down_ms);
            return true;
        }

        if !std::mem::take(&mut self.members[member].machine.fails) {
            return false;
        }
        self.situations.reach(Situation::SyncFailed);

        if self.setup.bug == Bug::FailureIgnored {
            // The unwritten data is lost, but the member treats it as durable.
            let mut rng = Rng::new(self.rng.next());
            self.members[member].disk.crash(&mut rng);
            return false;
        }
        let until = self.now + self.rng.range(50, 3000);
        self.crash_member(member, until);
        true
    }

    /// Checks that a member with a stalled disk does not remain leader while a majority of the
    /// others is healthy.
    pub(super) fn check_slow_leader(&mut self, member: usize) -> Result<(), String> {
        let state = &self.members[member];
        if state.machine.stalled_until <= self.now {
            return Ok(());
        }
        let Some(since) = state.machine.waits_since else { return Ok(()) };

        let leads = state.core.as_ref().is_some_and(ControlPlane::leads);
        let all = self.members.len();
        let others = (0..all).filter(|other| *other != member && self.is_healthy(*other)).count();
        if !leads || others * 2 <= all {
            self.members[member].machine.waits_since = Some(self.now);
        } else if self.now - since > SLOW_LEADER_MS {
            return Err(format!("member {} remains leader with a stalled disk", state.id));
        }
        Ok(())
    }

    /// Returns whether a member is running, can write and is not partitioned.
    fn is_healthy(&self, member: usize) -> bool {
        let state = &self.members[member];
        state.core.is_some()
            && state.paused_until <= self.now
            && state.machine.stalled_until <= self.now
            && !self.cut.iter().any(|(from, to)| *from == member || *to == member)
    }
}

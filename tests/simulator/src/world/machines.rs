//! Faults of members' machines: clock jumps, stalled or failing disks, and one-way partitions. Also
//! checks that a member with a stalled disk does not remain leader.

use towline_control_core::{ControlPlane, Input};

use super::{Bug, Event, World};
use crate::member::{Member, Writing};
use crate::rng::Rng;

/// The range of a clock jump.
const JUMP_MS: (u64, u64) = (60_000, 12 * 3600 * 1000);
/// Time after which all members have seen that a clock is correct again.
const CLOCK_SETTLE_MS: u64 = 10_000;
/// Time for which a member with a stalled disk can remain leader, allowing for a few failed
/// transfers.
const SLOW_LEADER_MS: u64 = 15_000;

impl World {
    pub(super) fn inject_machine_fault(&mut self) {
        if self.now >= self.setup.faults_end() {
            return;
        }
        let next = self.now + self.machines_rng.range(1000, 15_000);
        self.queue.at(next, Event::MachineFault);
        let member = self.machines_rng.index(self.members.len());
        let until = self.now + self.machines_rng.range(2000, 60_000);
        let injected = match self.machines_rng.range(0, 5) {
            0..2 => self.jump_clock(member, until),
            2..4 => self.stall_disk(member, until),
            4 => !std::mem::replace(&mut self.members[member].machine.fails, true),
            _ => self.cut_one_way(member, until),
        };
        self.ailments += u64::from(injected);
    }

    /// Makes a clock jump, provided that wrong clocks stay a minority, also in the members' view.
    fn jump_clock(&mut self, member: usize, until: u64) -> bool {
        let now = self.now;
        let is_wrong = |member: &&Member| member.machine.wrong_until + CLOCK_SETTLE_MS > now;
        let wrong = self.members.iter().filter(is_wrong).count();
        if (wrong + 1) * 2 >= self.members.len() || is_wrong(&&self.members[member]) {
            return false;
        }
        let jump_ms = i64::try_from(self.machines_rng.range(JUMP_MS.0, JUMP_MS.1)).unwrap_or(0);
        let is_ahead = self.machines_rng.percent(50);
        let machine = &mut self.members[member].machine;
        machine.ahead_ms = if is_ahead { jump_ms } else { -jump_ms };
        machine.wrong_until = until;
        true
    }

    fn stall_disk(&mut self, member: usize, until: u64) -> bool {
        let machine = &mut self.members[member].machine;
        if machine.stalled_until > self.now {
            return false;
        }
        machine.stalled_until = until;
        machine.waits_since = None;
        true
    }

    fn cut_one_way(&mut self, member: usize, until: u64) -> bool {
        let other = self.machines_rng.index(self.members.len());
        let cut = member != other && self.cut.insert((member, other));
        if cut {
            self.queue.at(until, Event::Heal(member, other));
        }
        cut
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

    /// Returns whether a sync fails. The member then exits, like the real driver, without
    /// acknowledging the write.
    pub(super) fn fails_to_sync(&mut self, member: usize) -> bool {
        if !std::mem::take(&mut self.members[member].machine.fails) {
            return false;
        }
        if self.setup.bug == Bug::FailureIgnored {
            // The unwritten data is lost, but the member treats it as durable.
            let mut rng = Rng::new(self.machines_rng.next());
            self.members[member].disk.crash(&mut rng);
            return false;
        }
        self.crash_member(member);
        true
    }

    /// Checks that a member with a stalled disk does not remain leader while a majority of the
    /// others is healthy.
    pub(super) fn check_slow_leader(&mut self, member: usize) -> Result<(), String> {
        let state = &self.members[member];
        let stands = state.machine.stalled_until > self.now;
        let Some(since) = state.machine.waits_since.filter(|_| stands) else { return Ok(()) };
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

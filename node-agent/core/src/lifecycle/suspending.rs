//! Suspension: a node agent whose VMs cannot outlive it, as in a container, hibernates its sandboxes
//! before it exits, or else stops them cleanly. The next node agent continues them.
//!
//! The assignment does not change, so a suspension needs no control plane, and the sandbox keeps its
//! room. Its memory image has the id in that assignment: any earlier image with that id has been used up.
//!
//! Invariant: a suspended sandbox continues only after the control plane has listed its placements.

use super::{Context, Sandbox, Stage};
use crate::input::FoundVm;

/// The reason that is reported for a suspended sandbox.
pub(super) const SUSPENDED_REASON: &str = "its node is restarting; it continues afterwards";

impl Sandbox {
    /// Returns whether the sandbox is between the start of a suspension and its next probe.
    pub(super) fn is_suspended(&self) -> bool {
        self.record.suspended && self.reserves_disk()
    }

    /// Returns whether the VM is ending, or has ended, for this node agent's shutdown.
    pub(super) fn is_suspending(&self) -> bool {
        self.is_shutting_down && self.record.suspended
    }

    /// Takes the next step of a shutdown. A transition in progress completes first.
    pub(crate) fn advance_shutdown(&mut self, cx: &mut Context<'_>) {
        self.is_shutting_down = true;
        match self.stage {
            Stage::Running => self.suspend(cx),
            // Only a running guest can sync its disk.
            Stage::Paused => self.resume(cx),
            _ => {}
        }
    }

    pub(super) fn suspend(&mut self, cx: &mut Context<'_>) {
        self.record.suspended = true;
        self.persist(cx);
        self.gate_shut(SUSPENDED_REASON, cx);
        self.save_memory(false, cx);
    }

    /// Returns whether the sandbox has no VM, and its record has been written.
    pub(crate) fn has_shut_down(&self) -> bool {
        let has_vm = self.has_run() && !matches!(self.stage, Stage::Preparing { .. });
        !has_vm && (self.version == self.version_answered || !self.reserves_disk())
    }

    /// Takes over a suspension from an earlier node agent. Returns whether there is one.
    pub(crate) fn recover_suspension(&mut self, vm: &FoundVm) -> bool {
        let record = &mut self.record;
        record.suspended &=
            *vm != FoundVm::Alive && record.rest.is_none() && record.assignment.desired.is_up();
        if record.suspended || matches!(vm, FoundVm::Hibernated { .. }) {
            // The next start must not take the sandbox for a new one, and replace its disk.
            record.assignment.ran |= record.came_up;
        }
        if !record.suspended {
            return false;
        }
        match vm {
            FoundVm::Hibernated { memory_id } => self.keep_memory(*memory_id),
            FoundVm::Ended { .. } | FoundVm::None | FoundVm::Alive | FoundVm::Unfinished => {
                record.main_exit = None;
                self.memory_not_resumed("it did not outlast the restart of its node");
            }
        }
        true
    }

    /// Starts a suspended sandbox again.
    pub(crate) fn end_suspension(&mut self, cx: &mut Context<'_>) {
        if self.record.suspended && self.stage == Stage::Resting {
            self.start(cx);
        }
    }
}

//! Facts about a sandbox that hold across several states.
//!
//! Prefer a match on [`Lifecycle`]. These serve code that must look beneath a state, such as whether
//! the node of a moving sandbox has stopped it yet. A question about a single phase or
//! request is a comparison of `phase()` or `desired()`, and has no method of its own.

use super::{Lifecycle, Memory, Target};
use crate::v1::{Desired, Observed, Phase, Sandbox};

/// The progress of a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootStep {
    /// The node has not begun.
    Waiting,
    /// The node prepares the image and the disks.
    Preparing,
    /// The guest boots.
    Booting,
}

impl Sandbox {
    /// Returns the sandbox's state.
    pub fn lifecycle(&self) -> Lifecycle {
        Lifecycle::of(self)
    }

    /// Returns the phase that the node last reported.
    pub fn phase(&self) -> Phase {
        self.observed.as_ref().map_or(Phase::Placed, Observed::phase)
    }

    /// Returns whether the node's report refers to the latest request.
    pub fn is_acknowledged(&self) -> bool {
        self.observed.as_ref().is_some_and(|observed| observed.generation >= self.generation)
    }

    /// Returns whether the sandbox's deletion was requested.
    pub fn is_deleted(&self) -> bool {
        self.desired() == Desired::Deleted
    }

    /// Returns whether the sandbox should run or be paused, and has not ended.
    pub fn is_live(&self) -> bool {
        self.desired().is_up() && !self.has_ended()
    }

    /// Returns whether the node last reported the sandbox as stopped, failed or lost.
    pub fn is_down(&self) -> bool {
        self.phase().is_end()
    }

    /// Returns whether the sandbox is down, and its node has no newer request to act on.
    pub fn has_ended(&self) -> bool {
        self.is_down() && self.is_acknowledged()
    }

    /// Returns whether the sandbox's disk is gone with its node.
    pub fn is_lost(&self) -> bool {
        self.phase() == Phase::Lost
    }

    /// Returns the progress of a start, while the node is at one.
    pub fn boot_step(&self) -> Option<BootStep> {
        match self.phase() {
            Phase::Unspecified | Phase::Placed => Some(BootStep::Waiting),
            Phase::Preparing => Some(BootStep::Preparing),
            Phase::Booting => Some(BootStep::Booting),
            Phase::Running
            | Phase::Paused
            | Phase::Unknown
            | Phase::Stopping
            | Phase::Stopped
            | Phase::Failed
            | Phase::Lost
            | Phase::Deleting
            | Phase::Gone => None,
        }
    }

    /// Returns whether a guest has booted and has not begun to shut down. It may be frozen.
    pub fn has_guest(&self) -> bool {
        matches!(self.phase(), Phase::Running | Phase::Paused | Phase::Unknown)
    }

    /// Returns where the memory of a sandbox is that has finished falling asleep, also during a move.
    pub fn sleeping_memory(&self) -> Option<Memory> {
        let state = Lifecycle::of_guest(self, Target::of(self)?, self.phase());
        if let Lifecycle::Asleep(_, memory) = state { Some(memory) } else { None }
    }

    /// Returns whether the node has yet to build the sandbox's disk from a checkpoint.
    pub fn awaits_disk(&self) -> bool {
        self.storage.as_ref().is_some_and(|storage| !storage.source_ids.is_empty())
    }
}

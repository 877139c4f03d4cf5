//! The state of a sandbox, and the actions that each state permits.
//!
//! A record stores what was requested ([`Desired`]), what the node has reported ([`Phase`]), and any
//! sleep, move or restore. A [`Lifecycle`] is derived from all of these, and is never stored. Only
//! this module and the node agent match on `Desired` and `Phase`, which `tests/tidy` checks.
//!
//! ```
//! use towline_proto::lifecycle::{Action, Lifecycle, Obstacle};
//!
//! assert_eq!(Lifecycle::Stopped.permits(Action::Start), Ok(()));
//! assert_eq!(Lifecycle::Stopped.permits(Action::Fork), Err(Obstacle::Stopped));
//! ```

mod actions;
mod facts;
#[cfg(test)]
mod manual;
mod obstacle;
mod reports;

pub use self::actions::Action;
pub use self::facts::BootStep;
pub use self::obstacle::Obstacle;
use crate::v1::{Cause, Desired, Phase, RelocationStep, Sandbox, TransitState};

/// The state of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifecycle {
    /// Its node prepares it, boots it or wakes it.
    Starting,
    /// It runs commands.
    Running,
    /// A pause was requested, and it still runs.
    Pausing,
    /// Its processes are frozen. It keeps its CPUs and memory.
    Paused(PausedBy),
    /// It should run again, and is still paused.
    Resuming,
    /// A sleep was requested, and its node has not finished that.
    FallingAsleep(Wakes),
    /// It sleeps.
    Asleep(Wakes, Memory),
    /// It shuts down.
    Stopping,
    /// It does not run. Its disk is kept.
    Stopped,
    /// It could not start. Its disk, if it has one, is kept.
    Failed,
    /// It moves to another node of its cluster.
    Moving(Target, MoveStep),
    /// Its disks are replaced with a checkpoint.
    Restoring(Target),
    /// It moves to another cluster.
    Leaving,
    /// It waits for its disk from another cluster.
    Arriving,
    /// Its node or its guest does not respond. It may still run.
    Unreachable(Target),
    /// Its disk is gone with its node.
    Lost,
    /// It is being deleted.
    Deleting,
}

/// What has paused a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PausedBy {
    /// A request.
    User,
    /// A policy's rule on the sandbox's events. It stays paused until a user resumes it.
    Rule,
    /// Its node, which has lost its lease. It resumes when the node has a lease again.
    Node,
}

/// What ends a sleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wakes {
    /// A command, a connection or a start.
    OnUse,
    /// Only a start.
    OnStart,
}

/// Where the memory of a sleeping sandbox is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// It is on the node's disk, and the processes continue at the wake.
    Saved,
    /// It could not be saved, so the sandbox is frozen and keeps its CPUs and memory.
    Frozen,
    /// It is gone, and the sandbox boots at the wake.
    Discarded,
}

/// The state that was requested for a sandbox, and that it reaches after a move or a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// It should run.
    Running,
    /// It should be paused.
    Paused,
    /// It should sleep.
    Asleep(Wakes),
    /// It should be stopped.
    Stopped,
}

/// How far a move between nodes has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveStep {
    /// The sandbox still runs while most of its disk is copied.
    Copying,
    /// The sandbox stops, or is stopped, so that the rest can be copied.
    Switching,
}

impl Lifecycle {
    /// The name of each state.
    pub const NAMES: &[&str] = &[
        "starting",
        "running",
        "pausing",
        "paused",
        "resuming",
        "falling-asleep",
        "asleep",
        "stopping",
        "stopped",
        "failed",
        "moving",
        "restoring",
        "leaving",
        "arriving",
        "unreachable",
        "lost",
        "deleting",
    ];

    /// Returns the state of a sandbox.
    pub fn of(sandbox: &Sandbox) -> Self {
        Self::with_phase(sandbox, sandbox.phase())
    }

    /// Returns the state that a sandbox has if `phase` replaces its node's last report.
    #[doc(hidden)] // internal
    pub fn with_phase(sandbox: &Sandbox, phase: Phase) -> Self {
        let Some(target) = Target::of(sandbox) else { return Self::Deleting };
        if let Some(transit) = sandbox.transit() {
            return match transit.state() {
                TransitState::Arriving => Self::Arriving,
                TransitState::Leaving | TransitState::Unspecified => Self::Leaving,
            };
        }
        match sandbox.relocation() {
            None => Self::of_guest(sandbox, target, phase),
            Some(restore) if !restore.restore_id.is_empty() => Self::Restoring(target),
            Some(moving) if moving.step() == RelocationStep::Copying => {
                Self::Moving(target, MoveStep::Copying)
            }
            Some(_) => Self::Moving(target, MoveStep::Switching),
        }
    }

    /// Returns the state of a sandbox apart from any move or restore.
    fn of_guest(sandbox: &Sandbox, target: Target, phase: Phase) -> Self {
        let is_acknowledged = sandbox.is_acknowledged();
        let should_be_up = matches!(target, Target::Running | Target::Paused);
        match phase {
            Phase::Unknown => Self::Unreachable(target),
            // The node starts the sandbox again when it gets the newer request.
            Phase::Stopping | Phase::Stopped | Phase::Failed | Phase::Lost
                if should_be_up && !is_acknowledged =>
            {
                Self::Starting
            }
            Phase::Lost => Self::Lost,
            Phase::Stopped | Phase::Failed if let Target::Asleep(wakes) = target => {
                let is_saved = sandbox.memory_id != 0
                    && sandbox.observed.as_ref().is_some_and(|observed| observed.hibernated);
                Self::Asleep(wakes, if is_saved { Memory::Saved } else { Memory::Discarded })
            }
            Phase::Stopped => Self::Stopped,
            Phase::Failed => Self::Failed,
            Phase::Paused => match target {
                Target::Asleep(wakes) if sandbox.desired() == Desired::Paused => {
                    Self::Asleep(wakes, Memory::Frozen)
                }
                Target::Asleep(wakes) => Self::FallingAsleep(wakes),
                Target::Stopped => Self::Stopping,
                Target::Paused => Self::Paused(PausedBy::User),
                Target::Running if !is_acknowledged => Self::Resuming,
                Target::Running => {
                    match sandbox.observed.as_ref().and_then(|observed| observed.cause_of_phase()) {
                        Some(Cause::EventRule) => Self::Paused(PausedBy::Rule),
                        _ => Self::Paused(PausedBy::Node),
                    }
                }
            },
            Phase::Running => match target {
                Target::Asleep(wakes) => Self::FallingAsleep(wakes),
                Target::Stopped => Self::Stopping,
                Target::Paused => Self::Pausing,
                Target::Running => Self::Running,
            },
            Phase::Unspecified | Phase::Placed | Phase::Preparing | Phase::Booting => {
                match target {
                    Target::Asleep(wakes) => Self::FallingAsleep(wakes),
                    Target::Stopped => Self::Stopping,
                    Target::Running | Target::Paused => Self::Starting,
                }
            }
            Phase::Stopping | Phase::Deleting | Phase::Gone => match target {
                Target::Asleep(wakes) => Self::FallingAsleep(wakes),
                Target::Running | Target::Paused | Target::Stopped => Self::Stopping,
            },
        }
    }

    /// Returns the name that `--json` and the HTTP API use, which is one of [`Self::NAMES`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Pausing => "pausing",
            Self::Paused(_) => "paused",
            Self::Resuming => "resuming",
            Self::FallingAsleep(_) => "falling-asleep",
            Self::Asleep(..) => "asleep",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Moving(..) => "moving",
            Self::Restoring(_) => "restoring",
            Self::Leaving => "leaving",
            Self::Arriving => "arriving",
            Self::Unreachable(_) => "unreachable",
            Self::Lost => "lost",
            Self::Deleting => "deleting",
        }
    }

    /// Returns whether the sandbox runs commands now, as it does at the beginning of a move.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Moving(Target::Running, MoveStep::Copying))
    }

    /// Returns whether a move or a restore stops the sandbox, and will start it again.
    pub fn is_interrupted(self) -> bool {
        matches!(
            self,
            Self::Moving(Target::Running, MoveStep::Switching) | Self::Restoring(Target::Running)
        )
    }
}

impl Target {
    /// Returns the state that was requested for a sandbox, or `None` if it is being deleted.
    pub fn of(sandbox: &Sandbox) -> Option<Self> {
        Some(match sandbox.desired() {
            Desired::Deleted => return None,
            _ if sandbox.wakes_on_use() => Self::Asleep(Wakes::OnUse),
            _ if sandbox.sleep.is_some() => Self::Asleep(Wakes::OnStart),
            Desired::Running => Self::Running,
            Desired::Paused => Self::Paused,
            Desired::Stopped | Desired::Unspecified => Self::Stopped,
        })
    }
}

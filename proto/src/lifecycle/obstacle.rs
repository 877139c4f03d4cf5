//! The reasons why a state does not permit an action, in the words that every front end shows.

use super::Action;
use crate::remedy::Remedy;

/// The reason why a sandbox's state does not permit an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// It is not running yet.
    Starting,
    /// It holds CPUs and memory.
    NotStopped,
    /// It is paused.
    Paused,
    /// It is paused or frozen, and a move would end its processes.
    HoldsMemory,
    /// It is asleep.
    Asleep,
    /// It has not stopped yet.
    Stopping,
    /// It is stopped, or about to be.
    Stopped,
    /// It could not start.
    Failed,
    /// It moves to another node.
    Moving,
    /// It is being restored.
    Restoring,
    /// It moves to another cluster.
    Leaving,
    /// It arrives from another cluster.
    Arriving,
    /// It does not respond.
    Unreachable,
    /// Its disk is gone.
    Lost,
    /// It is being deleted.
    Deleting,
}

impl Obstacle {
    /// Returns the cause, such as `it is paused`.
    pub fn cause(self) -> &'static str {
        match self {
            Self::Starting => "it is starting",
            Self::NotStopped => "it is not stopped",
            Self::Paused => "it is paused",
            Self::HoldsMemory => "it is paused, and its memory cannot move",
            Self::Asleep => "it is asleep",
            Self::Stopping => "it is stopping",
            Self::Stopped => "it is not running",
            Self::Failed => "it is not running, as its last start failed",
            Self::Moving => "it is moving to another node",
            Self::Restoring => "it is being restored",
            Self::Leaving => "it is moving to another cluster",
            Self::Arriving => "it is moving from another cluster",
            Self::Unreachable => "it does not respond",
            Self::Lost => "its disk was lost with its node",
            Self::Deleting => "it is being deleted",
        }
    }

    /// Returns the next step, in terms that suit any client.
    pub fn next_step(self) -> &'static str {
        match self {
            Self::Starting => "try again once it is running",
            Self::NotStopped => "stop it, resize it, then start it again",
            Self::Paused => "resume it first",
            Self::HoldsMemory => "resume or stop it first",
            Self::Asleep | Self::Stopped | Self::Failed => "start it first",
            Self::Stopping => "try again in a moment",
            Self::Moving | Self::Restoring => "try again when that has ended",
            Self::Leaving | Self::Arriving => "finish or cancel that move first",
            Self::Unreachable => "wait for it, or check its node",
            Self::Lost => "restore it from a checkpoint, or remove it",
            Self::Deleting => "choose another sandbox",
        }
    }

    /// Returns the message that refuses an action on the sandbox with this name.
    pub fn message(self, action: Action, name: &str) -> String {
        format!("cannot {} `{name}`, because {}: {}", action.verb(), self.cause(), self.next_step())
    }

    /// Returns the next step for a program, if there is more to do than to wait.
    pub fn remedy(self, name: &str) -> Option<Remedy> {
        let sandbox = name.to_owned();
        match self {
            Self::NotStopped => Some(Remedy::StopAndResize { sandbox }),
            Self::Paused | Self::HoldsMemory => Some(Remedy::ResumeSandbox { sandbox }),
            Self::Asleep | Self::Stopped | Self::Failed => Some(Remedy::StartSandbox { sandbox }),
            Self::Moving | Self::Restoring => Some(Remedy::CancelMove { sandbox }),
            Self::Leaving | Self::Arriving => Some(Remedy::FinishTransit { sandbox }),
            Self::Unreachable => Some(Remedy::CheckStatus),
            Self::Lost => Some(Remedy::RestoreSandbox { sandbox }),
            Self::Starting | Self::Stopping | Self::Deleting => None,
        }
    }
}

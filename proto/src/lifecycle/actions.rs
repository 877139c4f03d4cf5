//! The table of the actions that each state permits.
//!
//! No match here has a wildcard arm, so a new state or action does not compile until it has its
//! cells. The replicated state machine applies this table too. A cell that changes therefore needs
//! care in `control-plane/core/src/state/workloads/sandboxes/permission.rs`, whose test compares the result
//! with the released rules.

use self::Action::{
    AddService, Checkpoint, Configure, Delete, Fork, Leave, Move, Pause, Resize, Restore,
    SetIdleTimeout, Sleep, Start, Stop, Use,
};
use super::{Lifecycle, Memory, MoveStep, Obstacle, Target, Wakes};
use crate::v1::{Desired, Sandbox};

/// Something that a user can ask of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Run a command, copy a file or open a connection.
    Use,
    /// Start, resume or wake it.
    Start,
    /// Pause it.
    Pause,
    /// Put it to sleep.
    Sleep,
    /// Stop it.
    Stop,
    /// Change its CPUs, memory or GPUs.
    Resize,
    /// Fork it.
    Fork,
    /// Take a checkpoint.
    Checkpoint,
    /// Restore it from a checkpoint.
    Restore,
    /// Move it to another node.
    Move,
    /// Move it to another cluster.
    Leave,
    /// Add a service to it.
    AddService,
    /// Change its idle timeout.
    SetIdleTimeout,
    /// Change its timeout, its allowed destinations or its shares, or base a run set on it.
    Configure,
    /// Delete it.
    Delete,
}

impl Action {
    /// Every action.
    pub const ALL: &[Self] = &[
        Self::Use,
        Self::Start,
        Self::Pause,
        Self::Sleep,
        Self::Stop,
        Self::Resize,
        Self::Fork,
        Self::Checkpoint,
        Self::Restore,
        Self::Move,
        Self::Leave,
        Self::AddService,
        Self::SetIdleTimeout,
        Self::Configure,
        Self::Delete,
    ];

    /// Returns the words that fit into "cannot … `web`".
    pub fn verb(self) -> &'static str {
        match self {
            Self::Use => "use",
            Self::Start => "start",
            Self::Pause => "pause",
            Self::Sleep => "request the sleep of",
            Self::Stop => "stop",
            Self::Resize => "resize",
            Self::Fork => "fork",
            Self::Checkpoint => "take a checkpoint of",
            Self::Restore => "restore",
            Self::Move | Self::Leave => "move",
            Self::AddService => "add a service to",
            Self::SetIdleTimeout => "set the idle timeout of",
            Self::Configure => "change",
            Self::Delete => "remove",
        }
    }
}

impl Desired {
    /// Returns the action of a request for this state.
    pub fn action(self) -> Option<Action> {
        match self {
            Self::Unspecified => None,
            Self::Running => Some(Action::Start),
            Self::Paused => Some(Action::Pause),
            Self::Stopped => Some(Action::Stop),
            Self::Deleted => Some(Action::Delete),
        }
    }

    /// Returns whether a sandbox in this desired state reserves CPU and memory.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

impl Sandbox {
    /// Returns whether the action's outcome has been requested already, so that it changes nothing.
    pub fn has_requested(&self, action: Action) -> bool {
        let is_repeated = self.desired().action() == Some(action);
        if action == Action::Start {
            // A sandbox that has ended by itself starts again.
            is_repeated && (!self.has_ended() || self.lifecycle().is_interrupted())
        } else {
            // A stop ends a sleep.
            is_repeated && !(action == Action::Stop && self.sleep.is_some())
        }
    }

    /// Returns why the sandbox's state does not permit an action. A repeated request is permitted in
    /// every state.
    pub fn permits(&self, action: Action) -> Result<(), Obstacle> {
        if self.has_requested(action) { Ok(()) } else { self.lifecycle().permits(action) }
    }
}

impl Lifecycle {
    /// Returns why this state does not permit an action.
    ///
    /// A permitted action can still be refused for other reasons, such as a full node or a quota.
    pub fn permits(self, action: Action) -> Result<(), Obstacle> {
        let obstacle = match self {
            Self::Starting => while_starting(action),
            Self::Running => while_running(action),
            Self::Pausing | Self::Paused(_) => while_paused(action),
            Self::Resuming => while_resuming(action),
            Self::FallingAsleep(wakes) => while_falling_asleep(action, wakes),
            Self::Asleep(wakes, memory) => while_asleep(action, wakes, memory),
            Self::Stopping => while_stopping(action),
            Self::Stopped => while_stopped(action, Obstacle::Stopped),
            Self::Failed => while_stopped(action, Obstacle::Failed),
            Self::Moving(Target::Running, MoveStep::Copying) if action == Action::Use => None,
            Self::Moving(target, _) => while_relocating(action, target, Obstacle::Moving),
            Self::Restoring(target) => while_relocating(action, target, Obstacle::Restoring),
            Self::Leaving => while_between_clusters(action, Obstacle::Leaving),
            // The source still has the sandbox, so deleting the copy only cancels the move.
            Self::Arriving if action == Action::Delete => None,
            Self::Arriving => while_between_clusters(action, Obstacle::Arriving),
            Self::Unreachable(_) if action == Action::Fork => Some(Obstacle::Unreachable),
            Self::Unreachable(Target::Running) => while_running(action),
            Self::Unreachable(Target::Paused) => while_paused(action),
            Self::Unreachable(Target::Asleep(wakes)) => while_falling_asleep(action, wakes),
            Self::Unreachable(Target::Stopped) => while_stopping(action),
            Self::Lost => while_lost(action),
            Self::Deleting => (action != Action::Delete).then_some(Obstacle::Deleting),
        };
        obstacle.map_or(Ok(()), Err)
    }
}

fn while_starting(action: Action) -> Option<Obstacle> {
    match action {
        Use | Start | Pause | Stop | Checkpoint | Restore | Leave | AddService | SetIdleTimeout
        | Configure | Delete => None,
        // A new sleep would make the node delete a memory image that it has yet to resume.
        Sleep | Fork | Move => Some(Obstacle::Starting),
        Resize => Some(Obstacle::NotStopped),
    }
}

fn while_running(action: Action) -> Option<Obstacle> {
    match action {
        Use | Start | Pause | Sleep | Stop | Fork | Checkpoint | Restore | Move | Leave
        | AddService | SetIdleTimeout | Configure | Delete => None,
        Resize => Some(Obstacle::NotStopped),
    }
}

fn while_paused(action: Action) -> Option<Obstacle> {
    match action {
        Start | Pause | Sleep | Stop | Checkpoint | Restore | AddService | SetIdleTimeout
        | Configure | Delete => None,
        Use | Fork => Some(Obstacle::Paused),
        Move | Leave => Some(Obstacle::HoldsMemory),
        Resize => Some(Obstacle::NotStopped),
    }
}

fn while_resuming(action: Action) -> Option<Obstacle> {
    match action {
        Use | Start | Pause | Sleep | Stop | Checkpoint | Restore | Leave | AddService
        | SetIdleTimeout | Configure | Delete => None,
        Fork | Move => Some(Obstacle::Starting),
        Resize => Some(Obstacle::NotStopped),
    }
}

fn while_falling_asleep(action: Action, wakes: Wakes) -> Option<Obstacle> {
    match action {
        Start | Sleep | Stop | Checkpoint | Restore | Leave | SetIdleTimeout | Configure
        | Delete => None,
        Use => (wakes == Wakes::OnStart).then_some(Obstacle::Asleep),
        Pause | Fork | AddService => Some(Obstacle::Asleep),
        Resize | Move => Some(Obstacle::Stopping),
    }
}

fn while_asleep(action: Action, wakes: Wakes, memory: Memory) -> Option<Obstacle> {
    let is_frozen = memory == Memory::Frozen;
    match action {
        Start | Sleep | Stop | Checkpoint | Restore | SetIdleTimeout | Configure | Delete => None,
        Use => (wakes == Wakes::OnStart).then_some(Obstacle::Asleep),
        Pause | Fork | AddService => Some(Obstacle::Asleep),
        Move | Leave => is_frozen.then_some(Obstacle::HoldsMemory),
        Resize => is_frozen.then_some(Obstacle::NotStopped),
    }
}

fn while_stopping(action: Action) -> Option<Obstacle> {
    match action {
        Start | Stop | Checkpoint | Restore | Leave | SetIdleTimeout | Configure | Delete => None,
        Use | Pause | Sleep | Fork | AddService => Some(Obstacle::Stopped),
        Resize | Move => Some(Obstacle::Stopping),
    }
}

fn while_stopped(action: Action, obstacle: Obstacle) -> Option<Obstacle> {
    match action {
        Start | Stop | Resize | Checkpoint | Restore | Move | Leave | SetIdleTimeout
        | Configure | Delete => None,
        Use | Pause | Sleep | Fork | AddService => Some(obstacle),
    }
}

/// A stop, a resize or a deletion cancels the move or the restore.
fn while_relocating(action: Action, target: Target, obstacle: Obstacle) -> Option<Obstacle> {
    match action {
        Stop | Checkpoint | Configure | Delete => None,
        Resize => matches!(target, Target::Running | Target::Paused).then_some(obstacle),
        Use | Start | Pause | Sleep | Fork | Restore | Move | Leave | AddService
        | SetIdleTimeout => Some(obstacle),
    }
}

/// At most one of the two copies may ever be usable, and both are stopped until the move ends.
fn while_between_clusters(action: Action, obstacle: Obstacle) -> Option<Obstacle> {
    match action {
        Stop | Checkpoint | Configure => None,
        Use | Start | Pause | Sleep | Resize | Fork | Restore | Move | Leave | AddService
        | SetIdleTimeout | Delete => Some(obstacle),
    }
}

/// A start makes the node look for the disk again. It is refused if the node itself is lost.
fn while_lost(action: Action) -> Option<Obstacle> {
    match action {
        Start | Stop | Resize | Restore | SetIdleTimeout | Configure | Delete => None,
        Use | Pause | Sleep | Fork | Checkpoint | Move | Leave | AddService => Some(Obstacle::Lost),
    }
}

//! The states that a person has put a sandbox in, and that an agent's tool call must not undo.
#![deny(clippy::wildcard_enum_match_arm)]

use towline_proto::lifecycle::{Action, Lifecycle, PausedBy, Target, Wakes};
use towline_proto::v1;

/// The reason why a sandbox does not run for an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Halt {
    /// Only a person resumes it.
    Paused,
    /// An agent starts it only if that agent has stopped it.
    Stopped,
}

/// Returns what keeps a sandbox from running, unless it runs or will do so when it is used.
pub(super) fn halt_of(sandbox: &v1::Sandbox) -> Option<Halt> {
    if sandbox.has_requested(Action::Pause) && !sandbox.wakes_on_use() {
        return Some(Halt::Paused);
    }

    match sandbox.lifecycle() {
        Lifecycle::Starting | Lifecycle::Running | Lifecycle::Resuming => None,
        // The command fails with the reason of the rule, or waits for the node.
        Lifecycle::Paused(PausedBy::Rule | PausedBy::Node) => None,
        Lifecycle::Pausing | Lifecycle::Paused(PausedBy::User) => Some(Halt::Paused),
        Lifecycle::FallingAsleep(wakes) | Lifecycle::Asleep(wakes, _) => {
            of_target(Target::Asleep(wakes))
        }
        Lifecycle::Moving(target, _)
        | Lifecycle::Restoring(target)
        | Lifecycle::Unreachable(target) => of_target(target),
        Lifecycle::Lost => Target::of(sandbox).and_then(of_target),
        Lifecycle::Stopping
        | Lifecycle::Stopped
        | Lifecycle::Failed
        | Lifecycle::Leaving
        | Lifecycle::Arriving
        | Lifecycle::Deleting => Some(Halt::Stopped),
    }
}

fn of_target(target: Target) -> Option<Halt> {
    match target {
        Target::Running | Target::Asleep(Wakes::OnUse) => None,
        Target::Paused => Some(Halt::Paused),
        Target::Stopped | Target::Asleep(Wakes::OnStart) => Some(Halt::Stopped),
    }
}

//! Applies the lifecycle's table to the commands of the log.
//!
//! Members of different releases must accept the same commands, or their states diverge. Released
//! members accept a few that the table refuses. The leader refuses those before it proposes them,
//! and the state machine still accepts them, because an older leader or an old log may have them.

#[cfg(test)]
mod tests;

use towline_proto::lifecycle::{Action, Lifecycle, Obstacle};
use towline_proto::v1::{self, SandboxRecord};

use crate::refusal::Refusal;
use crate::state::data::storage::name_of;
use crate::state::fleet::draining::move_target;

/// Returns the refusal of an action.
pub(crate) fn refusal(sandbox: &v1::Sandbox, action: Action, obstacle: Obstacle) -> Refusal {
    let name = name_of(sandbox);
    Refusal::precondition(obstacle.message(action, name)).with_remedy(obstacle.remedy(name))
}

/// Returns whether an action's outcome has been requested already, so that it changes nothing.
pub(super) fn is_repeated(record: &SandboxRecord, action: Action) -> bool {
    let Some(sandbox) = &record.sandbox else { return false };
    // A sandbox that had ended by itself before its move began will not run after it.
    let stays_down = action == Action::Start && sandbox.has_ended() && !record.computing;
    sandbox.has_requested(action) && !stays_down
}

/// Refuses a command of the log that the sandbox's state does not permit.
pub(crate) fn check_logged(record: &SandboxRecord, action: Action) -> Result<(), Refusal> {
    let sandbox = record.sandbox.as_ref().ok_or_else(|| Refusal::invalid("missing sandbox"))?;
    let obstacle = match sandbox.lifecycle().permits(action) {
        Err(obstacle) if !is_tolerated(record, sandbox, action) => Some(obstacle),
        Ok(()) | Err(_) => hidden_obstacle(record, sandbox, action),
    };
    obstacle.map_or(Ok(()), |obstacle| Err(refusal(sandbox, action, obstacle)))
}

/// Returns the obstacle to an action that the table refuses, but that the state machine would accept.
pub(crate) fn tolerated_obstacle(record: &SandboxRecord, action: Action) -> Option<Obstacle> {
    let sandbox = record.sandbox.as_ref()?;
    let obstacle = sandbox.permits(action).err()?;
    if is_tolerated(record, sandbox, action) { Some(obstacle) } else { None }
}

/// Returns whether released members accept an action in a state whose row of the table refuses it.
fn is_tolerated(record: &SandboxRecord, sandbox: &v1::Sandbox, action: Action) -> bool {
    let state = sandbox.lifecycle();
    let stays = sandbox.relocation().is_none() && sandbox.transit().is_none();
    match action {
        _ if sandbox.is_deleted() => false,
        Action::Pause => state == Lifecycle::Stopping && sandbox.desired() == v1::Desired::Running,
        Action::AddService => state == Lifecycle::Stopping && sandbox.desired().is_up(),
        Action::Sleep => state == Lifecycle::Lost && sandbox.sleep.is_some(),
        Action::Resize => !record.computing,
        Action::Move => state == Lifecycle::Lost,
        Action::Leave => stays,
        Action::Checkpoint => true,
        Action::Use
        | Action::Start
        | Action::Stop
        | Action::Fork
        | Action::Restore
        | Action::SetIdleTimeout
        | Action::Configure
        | Action::Delete => false,
    }
}

/// Returns an obstacle that only the control plane can see, and that passes by itself.
fn hidden_obstacle(
    record: &SandboxRecord,
    sandbox: &v1::Sandbox,
    action: Action,
) -> Option<Obstacle> {
    match action {
        // A drain restarts the sandbox from its image on another node.
        Action::Pause | Action::Sleep | Action::SetIdleTimeout | Action::Fork => {
            move_target(record).map(|_| Obstacle::Moving)
        }
        Action::Move if record.r#move.is_some() => Some(Obstacle::Moving),
        // What a move reserves on its target depends on whether the sandbox runs, so the node must
        // have acted on the latest request.
        Action::Move if sandbox.desired() == v1::Desired::Running && record.computing => {
            (!sandbox.is_acknowledged()).then_some(Obstacle::Starting)
        }
        Action::Move => (record.computing || !sandbox.has_ended()).then_some(Obstacle::Stopping),
        Action::Resize => record.computing.then_some(Obstacle::Stopping),
        Action::Use
        | Action::Start
        | Action::Stop
        | Action::Checkpoint
        | Action::Restore
        | Action::Leave
        | Action::AddService
        | Action::Configure
        | Action::Delete => None,
    }
}

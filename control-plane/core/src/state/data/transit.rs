//! Moves between clusters, which share no log. The client records each step in one of them.
//!
//! The source is unusable before the destination can become usable, and the destination alone
//! decides between `ARRIVE` and `VOID`. So at most one copy is ever usable. An arrived copy can be
//! removed or move on, and then looks void. The source therefore records `PREPARE` before `ARRIVE`.

use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Action;
use towline_proto::v1::{self, Cause, Desired, Phase, Transit, TransitAction, TransitState};

use super::storage::name_of;
use crate::refusal::Refusal;
use crate::state::workloads::sandboxes::{
    DesiredState, check_logged, node_id, shape_of, write_desired,
};
use crate::state::{ApplyResult, Changes, State};

/// Maximum length of each field of a `Transit`.
const FIELD_MAX: usize = 256;

impl State {
    /// Turns a new sandbox into a stopped one that waits for its disk.
    pub(in crate::state) fn begin_arrival(
        &mut self,
        id: SandboxId,
        move_id: &[u8],
        changes: &mut Changes,
    ) {
        let Some(sandbox) = self.sandbox(id.as_bytes()).cloned() else { return };
        if let Ok(node) = node_id(&sandbox.node_id) {
            self.nodes.release(node, shape_of(&sandbox).compute());
        }
        self.sandboxes.release_compute(id);
        if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            let sandbox = record.sandbox.get_or_insert_default();
            write_desired(sandbox, DesiredState::requested(Desired::Stopped));
            sandbox.observed.get_or_insert_default().set_phase(Phase::Stopped);
        }
        self.sandboxes.reset_expiry(id, self.now_ms);
        let transit = Transit {
            state: TransitState::Arriving.into(),
            move_id: move_id.to_vec(),
            ..Transit::default()
        };
        self.edit_storage(id, changes, |status| status.transit = Some(transit));
    }

    pub(in crate::state) fn set_transit(
        &mut self,
        request: &v1::SetTransitRequest,
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&request.id, owner)?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        let wanted = request.transit.clone().unwrap_or_default();

        let Transit { move_id, cluster_id, sandbox_id, context, .. } = &wanted;
        let lengths = [move_id.len(), cluster_id.len(), sandbox_id.len(), context.len()];
        if move_id.is_empty() || lengths.iter().any(|length| *length > FIELD_MAX) {
            return Err(Refusal::invalid(format!(
                "a move needs an id, and each of its fields has at most {FIELD_MAX} bytes"
            )));
        }

        let side = sandbox.transit().filter(|side| side.move_id == *move_id).map(Transit::state);
        let storage = sandbox.spec.as_ref().and_then(|spec| spec.storage.as_ref());
        let came_by_this_move = storage.is_some_and(|storage| storage.arriving_move_id == *move_id);
        let has_missed_prepare =
            sandbox.transit().is_some_and(|side| side.prepared) && !wanted.prepared;
        let is_deleted = sandbox.is_deleted();

        match (request.action(), side) {
            (TransitAction::Leave, None) => {
                check_logged(record, Action::Leave)?;

                // The leader has checked the disks, but a change may have been applied since. Logs of
                // earlier releases have no such changes, so they replay as before.
                if sandbox.spec.as_ref().is_some_and(|spec| spec.changed_revision != 0) {
                    check_disks_can_leave(&sandbox)?;
                }

                let transit =
                    Transit { state: TransitState::Leaving.into(), prepared: false, ..wanted };
                self.edit_storage(id, changes, |status| status.transit = Some(transit));
                let reason = "it moves to another cluster";
                self.update_desired(id, Desired::Stopped, Cause::Other, reason, changes);
            }
            (TransitAction::Prepare, Some(TransitState::Leaving)) if !is_deleted => {
                self.edit_storage(id, changes, |status| {
                    status.transit.get_or_insert_default().prepared = true;
                });
            }
            (TransitAction::Arrive, Some(TransitState::Arriving))
            | (TransitAction::Stay, Some(TransitState::Leaving))
                if !is_deleted && !has_missed_prepare =>
            {
                self.edit_storage(id, changes, |status| status.transit = None);
                self.update_desired(id, Desired::Stopped, Cause::Unspecified, "", changes);
            }
            (TransitAction::Void, Some(TransitState::Arriving))
            | (TransitAction::Finish, Some(TransitState::Leaving)) => {
                if !is_deleted {
                    self.update_desired(id, Desired::Deleted, Cause::Unspecified, "", changes);
                }
                if let Some(gone) = self.lose_if_declared(id, changes) {
                    return Ok(ApplyResult::Sandbox(Box::new(gone)));
                }
            }
            // The step has been taken before.
            (TransitAction::Leave, Some(TransitState::Leaving)) | (TransitAction::Stay, None) => {}
            (TransitAction::Arrive, None) if came_by_this_move => {}
            (TransitAction::Unspecified, _) => {
                return Err(Refusal::invalid("unknown step of a move"));
            }
            _ => {
                return Err(Refusal::precondition(format!(
                    "the move of `{}` has been finished or cancelled: read its state again",
                    name_of(&sandbox)
                )));
            }
        }
        Ok(self.sandbox_result(id))
    }
}

/// Refuses to begin the move of a sandbox whose disks another cluster cannot get. The client has checked
/// this too, but a change may have finished since.
pub(crate) fn check_disks_can_leave(sandbox: &v1::Sandbox) -> Result<(), Refusal> {
    let Some(spec) = &sandbox.spec else { return Ok(()) };
    let obstacle = if sandbox.transit().is_some() {
        return Ok(());
    } else if spec.all_mounts().next().is_some() {
        "it mounts named disks: copy their files instead"
    } else if spec.changed_revision != 0 && sandbox.awaits_disk() {
        "its changed disk has not been built yet: start it once"
    } else {
        return Ok(());
    };
    let name = name_of(sandbox);
    Err(Refusal::precondition(format!("`{name}` cannot move to another cluster: {obstacle}")))
}

//! The events of checkpoints, moves, restores and named disks.

use towline_proto::ids::{CheckpointId, DiskId};
use towline_proto::v1::{self, AuditEvent, TransitAction, storage_command::What};

use super::details::{self, word};
use super::{Described, Events, Recorded, in_project, node_name, on_id};
use crate::audit::system_event;
use crate::input::storage::StorageRequest as Request;
use crate::state::State;
use crate::state::cluster::audit::{id_text, on_checkpoint, on_disk};

/// Describes a request for storage.
pub(super) fn of_request(events: Events<'_>, request: &Request) -> Described {
    let state = events.state;
    let event = match request {
        Request::CreateCheckpoint(create) => {
            let source = events.sandbox("checkpoint.create", &create.sandbox_id, String::new());
            AuditEvent { detail: format!("of {}", source.target), ..source }
        }
        Request::DeleteCheckpoint(delete) => {
            let event = events.change("checkpoint.delete", "");
            match state.checkpoints.find(&delete.id) {
                Some(checkpoint) => on_checkpoint(event, checkpoint),
                None => AuditEvent { target_id: id_text::<CheckpointId>(&delete.id), ..event },
            }
        }
        Request::Restore(restore) => {
            events.sandbox("sandbox.restore", &restore.id, details::restore(restore))
        }
        Request::Move(request) if request.cancel => {
            events.sandbox("sandbox.move", &request.id, "cancel".to_owned())
        }
        Request::Move(request) => {
            events.sandbox("sandbox.move", &request.id, details::destination(request))
        }
        Request::SetTransit(set) => events.sandbox("sandbox.transit", &set.id, transit(set)),
        Request::CreateDisk(create) => {
            let event = events.event("disk.create", "", format!("size_mib={}", create.size_mib));
            in_project(AuditEvent { target: create.name.clone(), ..event }, &create.project)
        }
        Request::DeleteDisk(delete) => {
            let event = events.change("disk.delete", "");
            match state.disks.find(&delete.id) {
                Some(disk) => on_disk(event, disk),
                None => AuditEvent { target_id: id_text::<DiskId>(&delete.id), ..event },
            }
        }
        Request::GetCheckpoint(_)
        | Request::ListCheckpoints(_)
        | Request::Open(_)
        | Request::ListBucketRoots(_) => return events.if_denied("checkpoint.read"),
        Request::Report(_) => return events.if_denied("checkpoint.report"),
        Request::ListDisks => return events.if_denied("disk.read"),
    };

    Described { event, recorded: Recorded::Always }
}

/// Describes a command that the leader has decided on by itself, if it is recorded.
pub(super) fn of_command(state: &State, command: &v1::StorageCommand) -> Option<AuditEvent> {
    let (action, id, detail) = match command.what.as_ref()? {
        What::Relocate(relocate) => {
            ("sandbox.move", &relocate.id, format!("node={}", node_name(state, &relocate.node_id)))
        }
        What::Cancel(cancel) => ("sandbox.move", &cancel.id, format!("cancel: {}", cancel.problem)),
        What::Recover(recover) => {
            let node = node_name(state, &recover.node_id);
            ("sandbox.recover", &recover.id, details::recovery(node, &recover.checkpoint_id))
        }
        What::ReleaseDisks(id) => ("disk.release", id, "its owner has left the project".to_owned()),
        // Periodic checkpoints, and the upkeep of copies.
        What::Order(_) | What::CaptureRemoved(_) | What::Report(_) | What::Copy(_) | What::Prune(_) | What::ReviseRules(_)
        // The recovery itself is recorded.
        | What::Adopt(_) | What::AdvanceRecovery(_)
        // Only requests cause these.
        | What::DeleteCheckpoint(_) | What::CreateDisk(_) | What::DeleteDisk(_)
        | What::Transit(_) => return None,
    };
    Some(on_id(state, AuditEvent { detail, ..system_event(action, "") }, id))
}

fn transit(request: &v1::SetTransitRequest) -> String {
    let step = word(request.action().as_str_name());
    match &request.transit {
        Some(transit) if request.action() == TransitAction::Leave => {
            format!("{step} for {}", transit.cluster_id)
        }
        _ => step,
    }
}

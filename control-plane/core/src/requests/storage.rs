//! Requests for checkpoints, moves, restores and named disks.
//!
//! This module validates a request and builds its command. The state machine checks owners, names,
//! limits and states.

mod inventories;
mod reads;

use prost::Message;
use towline_proto::limits::DISK_MOUNTS_MAX;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::storage_command::What as Change;
use towline_proto::v1::{self, CheckpointKind, StorageCommand, command::What};

pub(crate) use self::reads::{Transfers, find_checkpoint};
use super::writes::check_name;
use crate::admission::{check_new_gpus, check_pool};
use crate::caller::{Caller, Role, idempotency_for, required_owner};
use crate::control_plane::{ControlPlane, Read};
use crate::formats::command::{CHECKPOINT_CONTENTS, CHECKPOINTS, REMOVED_DISKS};
use crate::input::storage::StorageRequest;
use crate::input::{Answer, Effect, Request, RequestId};
use crate::refusal::Refusal;
use crate::state::data::checkpoints::checkpoint_id;
use crate::state::data::checkpoints::copies::PEERS_EXAMINED_MAX;
use crate::state::data::storage::interval_s;
use crate::state::data::transit::check_disks_can_leave;

/// Length of a lineage.
const ID_BYTES: usize = 16;
/// Length of a manifest's digest.
const DIGEST_BYTES: usize = 32;
/// Maximum length of a problem that a node reports. A longer one is truncated.
const PROBLEM_MAX: usize = 512;

impl ControlPlane {
    pub(super) fn storage_request(
        &mut self,
        id: RequestId,
        caller: Caller,
        request: StorageRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let owner = required_owner(&caller);
        match &request {
            StorageRequest::CreateCheckpoint(create) => {
                self.write_storage(id, &caller, (&create.idempotency_key, create), |core| {
                    core.state.check_grace_period_over()?;
                    if create.removed {
                        if core.cluster_version() < REMOVED_DISKS {
                            return Err(core.version_skew());
                        }
                        return Ok(command_of(
                            &owner,
                            Change::CaptureRemoved(create.sandbox_id.clone()),
                        ));
                    }

                    if create.displaced_node.is_empty() {
                        core.check_guest_is_current(&create.sandbox_id, &owner)?;
                    } else {
                        check_name("a node", &create.displaced_node)?;
                    }
                    let order = v1::OrderCheckpointCommand {
                        sandbox_id: create.sandbox_id.clone(),
                        kind: CheckpointKind::Manual.into(),
                        name: create.name.clone(),
                        displaced_node: create.displaced_node.clone(),
                    };
                    Ok(command_of(&owner, Change::Order(order)))
                })
            }
            StorageRequest::DeleteCheckpoint(delete) => {
                self.write_storage(id, &caller, (&delete.idempotency_key, delete), |_| {
                    Ok(command_of(&owner, Change::DeleteCheckpoint(delete.id.clone())))
                })
            }
            StorageRequest::Restore(restore) => {
                self.write_storage(id, &caller, (&restore.idempotency_key, restore), |core| {
                    core.scheduler().plan_restore(restore, &owner)
                })
            }
            StorageRequest::Move(request) => {
                self.write_storage(id, &caller, (&request.idempotency_key, request), |core| {
                    core.scheduler().plan_move(&checked_move(request.clone())?, &owner)
                })
            }
            StorageRequest::SetTransit(set) => {
                self.write_storage(id, &caller, (&set.idempotency_key, set), |core| {
                    if set.action() == v1::TransitAction::Leave
                        && let Ok((_, record)) = core.state().sandboxes.owned(&set.id, &owner)
                    {
                        record.sandbox.iter().try_for_each(check_disks_can_leave)?;
                    }
                    let step = v1::SetTransitRequest { idempotency_key: Vec::new(), ..set.clone() };
                    Ok(command_of(&owner, Change::Transit(step)))
                })
            }
            StorageRequest::CreateDisk(create) => {
                self.write_storage(id, &caller, (&create.idempotency_key, create), |core| {
                    Ok(command_of(&owner, Change::CreateDisk(core.new_disk(&caller, create)?)))
                })
            }
            StorageRequest::DeleteDisk(delete) => {
                self.write_storage(id, &caller, (&delete.idempotency_key, delete), |core| {
                    let charges_disks = core.charges_disk(&delete.id);
                    Ok(StorageCommand {
                        charges_disks,
                        ..command_of(&owner, Change::DeleteDisk(delete.id.clone()))
                    })
                })
            }
            StorageRequest::Report(report) => self.report_checkpoint(id, caller, report, effects),
            StorageRequest::GetCheckpoint(_)
            | StorageRequest::ListCheckpoints(_)
            | StorageRequest::ListDisks
            | StorageRequest::Open(_)
            | StorageRequest::ListBucketRoots(_) => {
                let read = Box::new(Request::Storage(request));
                self.reads.fresh.push(Read::Request(id, caller, read));
                Ok(())
            }
        }
    }

    /// Queues the command that `plan` returns. A retry is not planned again, because the state may
    /// no longer permit it: its command is empty, and gets the stored response.
    fn write_storage(
        &mut self,
        id: RequestId,
        caller: &Caller,
        (key, request): (&[u8], &impl Message),
        plan: impl FnOnce(&mut Self) -> Result<StorageCommand, Refusal>,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, key, request)?;
        if self.cluster_version() < CHECKPOINTS {
            return Err(self.version_skew());
        }

        let command = match self.state.dedup.stored_response(&key) {
            Some(_) => StorageCommand::default(),
            None => plan(self)?,
        };
        self.queue_proposal(id, Some(key), What::Storage(command));
        Ok(())
    }

    fn new_disk(
        &self,
        caller: &Caller,
        request: &v1::CreateDiskRequest,
    ) -> Result<v1::Disk, Refusal> {
        let own = self.state.projects.of_user(&caller.name);
        let project = if request.project.is_empty() { own } else { &request.project };
        if project != own && caller.role != Role::Operator {
            return Err(Refusal::forbidden(
                "only an operator may create a disk in another project",
            ));
        }

        Ok(v1::Disk {
            name: request.name.clone(),
            project: project.to_owned(),
            owner: caller.name.clone(),
            size_mib: request.size_mib,
            grows: request.grows,
            ..Default::default()
        })
    }

    fn report_checkpoint(
        &mut self,
        id: RequestId,
        node: Caller,
        report: &v1::ReportCheckpointRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        match &report.outcome {
            Some(Outcome::OutdatedSandbox(sandbox)) => return self.order_early(id, &node, sandbox),
            Some(Outcome::Inventory(inventory)) => {
                return self.report_inventory(id, &node.name, inventory, effects);
            }
            Some(Outcome::SavedImages(saved)) => {
                return self.report_saved_images(id, &node.name, saved, effects);
            }
            _ => {}
        }

        // Progress is soft state, and never reaches the log.
        let checkpoint = checkpoint_id(&report.checkpoint_id)?;
        if let Some(Outcome::Progress(progress)) = report.outcome {
            self.transfers.record(&self.state, &node.name, checkpoint, progress);
            effects.push(Effect::Answer(id, Ok(Answer::Done)));
            return Ok(());
        }

        self.check_fetch_is_current(&node.name, report)?;
        let report = checked_report(v1::ReportCheckpointRequest { fetch_id: 0, ..report.clone() })?;
        let parts = match &report.outcome {
            Some(Outcome::Taken(taken)) => taken.parts.as_slice(),
            _ => &[],
        };
        let charges_disks = parts.iter().any(|part| self.charges_disk(&part.disk_id));

        // A disk's new content records its writer only under the revised rules, so change to them first.
        if parts.iter().any(|part| !part.disk_id.is_empty()) {
            self.scheduler().propose_revised_rules();
        }

        let report = Some(report);
        if self.cluster_version() < CHECKPOINTS {
            // The version may be low only because a joining member has none yet. Refuse with a temporary
            // error, so that the node retries instead of discarding its checkpoint.
            return Err(Refusal::unavailable(self.version_skew().message));
        }

        let change = Change::Report(v1::ReportCheckpointCommand { node: node.name, report });
        let defers_copy = self.state.nodes.by_id.len() > PEERS_EXAMINED_MAX
            && self.cluster_version() >= CHECKPOINT_CONTENTS;
        let command =
            StorageCommand { owner: String::new(), what: Some(change), charges_disks, defers_copy };
        self.queue_proposal(id, None, What::Storage(command));
        Ok(())
    }

    /// Refuses a node's answer to a request for a copy that has been withdrawn since.
    ///
    /// The node deletes its copy when it learns of the withdrawal. If the request has been renewed,
    /// the late answer would make the node a holder, and a real copy would be given up as surplus.
    fn check_fetch_is_current(
        &self,
        name: &str,
        report: &v1::ReportCheckpointRequest,
    ) -> Result<(), Refusal> {
        if report.fetch_id == 0 {
            return Ok(());
        }

        let node = self.state.nodes.id_of(name);
        let current = node.and_then(|node| self.sessions.fetch_id(node, &report.checkpoint_id));
        if current != Some(report.fetch_id) {
            return Err(Refusal::precondition(format!(
                "node `{name}` has answered a request for a copy that is no longer current"
            )));
        }
        Ok(())
    }

    /// Returns whether a change of a named disk is to be charged to checkpoints. That needs a newer
    /// command, so it is left out where it would change nothing.
    fn charges_disk(&self, disk_id: &[u8]) -> bool {
        self.cluster_version() >= CHECKPOINT_CONTENTS && self.state.is_kept_by_checkpoint(disk_id)
    }

    /// Orders the next automatic checkpoint of one of a node's own sandboxes before it is due.
    fn order_early(
        &mut self,
        id: RequestId,
        node: &Caller,
        sandbox_id: &[u8],
    ) -> Result<(), Refusal> {
        let node_id = self.state.nodes.id_of(&node.name).map(|node| node.to_vec());
        let is_eligible = self.state.sandbox(sandbox_id).is_some_and(|sandbox| {
            node_id.as_ref() == Some(&sandbox.node_id)
                && interval_s(sandbox) != 0
                && sandbox.is_live()
        });
        if !is_eligible {
            return Err(Refusal::not_found(
                "the node runs no such sandbox with automatic checkpoints",
            ));
        }

        let order = v1::OrderCheckpointCommand {
            sandbox_id: sandbox_id.to_vec(),
            kind: CheckpointKind::Automatic.into(),
            ..Default::default()
        };
        let command =
            StorageCommand { what: Some(Change::Order(order)), ..StorageCommand::default() };
        self.queue_proposal(id, None, What::Storage(command));
        Ok(())
    }
}

fn command_of(owner: &str, change: Change) -> StorageCommand {
    StorageCommand { owner: owner.to_owned(), what: Some(change), ..Default::default() }
}

fn checked_move(mut request: v1::MoveSandboxRequest) -> Result<v1::MoveSandboxRequest, Refusal> {
    let has_target = !request.node.is_empty() || request.pool.is_some() || request.gpus.is_some();
    if request.cancel && has_target {
        return Err(Refusal::invalid("a cancellation has no target: omit the node, pool and GPUs"));
    }
    if !request.node.is_empty() {
        check_name("a node", &request.node)?;
    }
    check_pool(request.pool.as_deref().unwrap_or_default())?;
    check_new_gpus(request.gpus.as_mut())?;
    Ok(request)
}

/// Bounds what a node's report adds to the log.
fn checked_report(
    mut report: v1::ReportCheckpointRequest,
) -> Result<v1::ReportCheckpointRequest, Refusal> {
    match &mut report.outcome {
        None => return Err(Refusal::invalid("the report has no outcome")),
        Some(Outcome::Taken(taken)) => {
            let parts_max = DISK_MOUNTS_MAX + 1;
            if taken.parts.len() > parts_max || !taken.parts.iter().all(is_well_formed) {
                return Err(Refusal::invalid(format!(
                    "a checkpoint has at most {parts_max} parts, each with a lineage of {ID_BYTES} \
                     bytes and a digest of {DIGEST_BYTES}"
                )));
            }
            shorten(&mut taken.bucket_problem);
        }
        Some(Outcome::Failed(problem)) => shorten(problem),
        Some(
            Outcome::NoDisk(_)
            | Outcome::Held(_)
            | Outcome::Progress(_)
            | Outcome::OutdatedSandbox(_)
            | Outcome::Inventory(_)
            | Outcome::SavedImages(_),
        ) => {}
    }
    Ok(report)
}

fn shorten(problem: &mut String) {
    problem.truncate(problem.floor_char_boundary(PROBLEM_MAX));
}

fn is_well_formed(part: &v1::CheckpointPart) -> bool {
    matches!(part.disk_id.len(), 0 | ID_BYTES)
        && part.lineage.len() == ID_BYTES
        && part.manifest.len() == DIGEST_BYTES
}

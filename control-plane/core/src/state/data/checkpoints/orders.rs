//! Orders for checkpoints, and the nodes' reports on them.
//!
//! Invariant: a checkpoint becomes ready only by a report of the node that has its sandbox, at the
//! epoch of the order. That is the only fence that the stores need.

use towline_proto::ids::{CheckpointId, SandboxId};
use towline_proto::lifecycle::Action;
use towline_proto::limits::CHECKPOINTS_MAX;
use towline_proto::remedy::Remedy;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, Checkpoint, CheckpointKind, CheckpointState};

use super::copies::PeerChoice;
use super::removed::is_of_removed_disk;
use super::retention::uses;
use super::{is_complete, is_pending, no_checkpoint, nodes_of, restored_ms};
use crate::planted::{Planted, is_planted};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::data::sources::describe_parts;
use crate::state::data::storage::{check_name, id_bytes, name_of, source_ids};
use crate::state::fleet::nodes::no_node;
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::sandboxes::{check_logged, has_run, sandbox_id, shorten};
use crate::state::{ApplyResult, Changes, State};

/// Maximum number of pending checkpoints of one sandbox that users can request.
const PENDING_MAX: usize = 4;
/// Maximum length of the sandbox's name within a generated name.
const NAME_PREFIX_MAX: usize = 40;
/// Length of a BLAKE3 digest.
const DIGEST_BYTES: usize = 32;

impl State {
    pub(in crate::state) fn order_checkpoint(
        &mut self,
        order: &v1::OrderCheckpointCommand,
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&order.sandbox_id, owner)?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        let displaced_on = self.node_of_displaced(&order.displaced_node)?;
        self.check_storage_node(displaced_on.as_ref().unwrap_or(&sandbox.node_id))?;

        let of_sandbox = self.checkpoints.of_sandbox(id);
        let pending = of_sandbox.filter(|checkpoint| is_pending(checkpoint)).count();
        let is_manual = order.kind() != CheckpointKind::Automatic;
        if pending >= if is_manual { PENDING_MAX } else { 1 } {
            return Err(Refusal::precondition(format!(
                "{pending} checkpoints of `{}` are in progress: wait for them",
                name_of(&sandbox)
            )));
        }

        if !is_manual {
            self.order(id, CheckpointKind::Automatic, "", changes);
            return Ok(ApplyResult::Nothing);
        }

        if displaced_on.is_none() {
            check_logged(record, Action::Checkpoint)?;
        }
        self.check_room_for_checkpoint(&sandbox.project)?;
        if !order.name.is_empty() {
            check_name("checkpoint", &order.name, CheckpointId::PREFIX)?;
        }

        // A failed checkpoint has no content, so its name is free for another try.
        match self.checkpoints.named(&sandbox.project, &order.name).cloned() {
            Some(failed) if failed.state() == CheckpointState::Failed => {
                self.drop_checkpoint(&failed.id, changes);
            }
            Some(_) => {
                let message = format!(
                    "the project has a checkpoint `{}`: remove it or choose another name",
                    order.name
                );
                return Err(Refusal::new(RefusalKind::AlreadyExists, message));
            }
            None => {}
        }

        let mut ordered = self.order(id, CheckpointKind::Manual, &order.name, changes);
        if let Some(node_id) = displaced_on {
            ordered = Checkpoint { node_id, displaced: true, stopped_generation: 0, ..ordered };
            self.edit_checkpoint(&ordered.id, changes, |pending| pending.clone_from(&ordered));
        }
        Ok(ApplyResult::Checkpoint(Box::new(ordered)))
    }

    /// Returns the id of the node that is to capture a displaced disk, if the order names one.
    fn node_of_displaced(&self, name: &str) -> Result<Option<Vec<u8>>, Refusal> {
        if name.is_empty() {
            return Ok(None);
        }
        let id = self.nodes.id_of(name).ok_or_else(|| no_node(name))?.to_vec();
        if !self.node_has(&id, v1::NodeFeature::Inventory) {
            return Err(Refusal::precondition(format!(
                "node `{name}` is too old to capture a displaced disk: upgrade it first"
            )));
        }
        Ok(Some(id))
    }

    /// Refuses another checkpoint that stays until a user deletes it. Its size is unknown, so the
    /// last one that is admitted may exceed the quota.
    pub(in crate::state) fn check_room_for_checkpoint(&self, project: &str) -> Result<(), Refusal> {
        self.within_quota(project, Usage::disk(1))?;
        let kinds = self.checkpoints.of_project(project).map(Checkpoint::kind);
        let permanent = kinds
            .filter(|kind| matches!(kind, CheckpointKind::Manual | CheckpointKind::BeforeRestore));
        if permanent.count() < CHECKPOINTS_MAX {
            return Ok(());
        }

        let message = format!(
            "project `{project}` has {CHECKPOINTS_MAX} checkpoints, which is the limit: remove some"
        );
        Err(Refusal::new(RefusalKind::Exhausted, message).with_remedy(Remedy::RemoveCheckpoints))
    }

    /// Tells a sandbox's node to take a checkpoint.
    pub(in crate::state) fn order(
        &mut self,
        id: SandboxId,
        kind: CheckpointKind,
        name: &str,
        changes: &mut Changes,
    ) -> Checkpoint {
        self.edit_storage(id, changes, |_| {});
        let mut checkpoint = self.new_checkpoint(id, kind);
        if !name.is_empty() {
            name.clone_into(&mut checkpoint.name);
        }
        checkpoint.set_state(CheckpointState::Pending);
        self.add_checkpoint(checkpoint.clone(), changes);
        checkpoint
    }

    /// Gives a sandbox a record of its own for another checkpoint's content, and returns its id.
    pub(in crate::state) fn adopt_content(
        &mut self,
        id: SandboxId,
        content: &Checkpoint,
        changes: &mut Changes,
    ) -> Vec<u8> {
        let mut checkpoint = self.new_checkpoint(id, CheckpointKind::Automatic);
        if content.kind() == CheckpointKind::Disk {
            checkpoint.set_kind(CheckpointKind::Disk);
            checkpoint.name.clear();
            checkpoint.owner.clear();
            checkpoint.spec = None;
        }
        checkpoint.captured_ms = content.captured_ms;
        checkpoint.stopped_generation = 0;
        share_content(&mut checkpoint, content);
        let id = checkpoint.id.clone();
        self.add_checkpoint(checkpoint, changes);
        id
    }

    /// Builds a record for a sandbox's present placement, with a new id and a generated name.
    pub(super) fn new_checkpoint(&mut self, id: SandboxId, kind: CheckpointKind) -> Checkpoint {
        let record = self.sandboxes.get(id).cloned().unwrap_or_default();
        let sandbox = record.sandbox.unwrap_or_default();
        let prefix: String = name_of(&sandbox).chars().take(NAME_PREFIX_MAX).collect();

        // A user may have chosen a name of this form. Each try has a new number, so the loop ends.
        let name = loop {
            self.revision += 1;
            let name = format!("{prefix}-{}", self.revision);
            if self.checkpoints.named(&sandbox.project, &name).is_none() {
                break name;
            }
        };

        Checkpoint {
            id: id_bytes(self.now_ms.max(restored_ms(&sandbox)), self.revision),
            name,
            kind: kind.into(),
            epoch: sandbox.epoch,
            image_digest: record.image_digest,
            captured_ms: self.now_ms,
            stopped_generation: if sandbox.has_ended() { sandbox.generation } else { 0 },
            project: sandbox.project,
            owner: sandbox.owner,
            sandbox_id: sandbox.id,
            node_id: sandbox.node_id,
            spec: sandbox.spec.map(|spec| v1::SandboxSpec { env: Vec::new(), ..spec }),
            ..Checkpoint::default()
        }
    }

    pub(in crate::state) fn add_checkpoint(
        &mut self,
        checkpoint: Checkpoint,
        changes: &mut Changes,
    ) {
        changes.duties.extend(nodes_of(&checkpoint));
        // Cannot fail: ids contain the revision, and an edited record was removed first.
        let _ = self.checkpoints.insert(checkpoint);
    }

    /// Changes a record, and notes the nodes and the sandbox that the change affects.
    pub(in crate::state) fn edit_checkpoint(
        &mut self,
        id: &[u8],
        changes: &mut Changes,
        edit: impl FnOnce(&mut Checkpoint),
    ) {
        let Some(mut checkpoint) = self.checkpoints.remove(id) else { return };
        self.revision += 1;
        changes.duties.extend(nodes_of(&checkpoint));
        changes.storage.extend(sandbox_id(&checkpoint.sandbox_id));
        edit(&mut checkpoint);
        self.add_checkpoint(checkpoint, changes);
    }

    /// Marks a pending checkpoint as failed.
    pub(in crate::state) fn fail_checkpoint(
        &mut self,
        id: &[u8],
        problem: &str,
        changes: &mut Changes,
    ) {
        self.edit_checkpoint(id, changes, |checkpoint| {
            // The node may still have a removed disk, so its owner can try again.
            if is_of_removed_disk(checkpoint) {
                checkpoint.set_state(CheckpointState::SetAside);
            } else {
                checkpoint.set_state(CheckpointState::Failed);
            }
            problem.clone_into(&mut checkpoint.problem);
        });
    }

    pub(in crate::state) fn report_checkpoint(
        &mut self,
        command: &v1::ReportCheckpointCommand,
        storage: &v1::StorageCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let report = command.report.clone().unwrap_or_default();
        let id = super::checkpoint_id(&report.checkpoint_id)?;
        let checkpoint = self.checkpoints.get(id).cloned();
        let checkpoint = checkpoint.ok_or_else(|| no_checkpoint(&id.to_string()))?;

        let name = &command.node;
        let node = self.nodes.id_of(name).map(|node| node.to_vec()).unwrap_or_default();
        let takes = is_pending(&checkpoint) && checkpoint.node_id == node;
        let fetches = checkpoint.fetchers.contains(&node);
        let choice = if storage.defers_copy { PeerChoice::Previous } else { PeerChoice::Best };
        let is_removed_disk = is_of_removed_disk(&checkpoint);

        match report.outcome {
            Some(Outcome::Taken(taken)) if takes && is_removed_disk => {
                self.removed_disk_taken(&checkpoint, taken, changes)?;
            }
            Some(Outcome::NoDisk(_)) if takes && is_removed_disk => {
                self.fail_checkpoint(&checkpoint.id, "the disk has no file system", changes);
            }
            Some(Outcome::Taken(taken)) if takes => {
                let replaced = self.replaced_by(&checkpoint.sandbox_id, &taken.parts);
                self.taken(&checkpoint, taken, choice, changes)?;
                if storage.charges_disks && !checkpoint.displaced {
                    for replaced in &replaced {
                        self.charge_replaced(replaced, Some(&checkpoint.id), changes);
                    }
                }
            }
            Some(Outcome::NoDisk(_)) if takes => self.taken_without_disk(&checkpoint, changes)?,
            Some(Outcome::Failed(why)) if takes => {
                let problem = bounded(format!("node `{name}` could not take a checkpoint: {why}"));
                self.fail_checkpoint(&checkpoint.id, &problem, changes);
                self.set_problem(&checkpoint.sandbox_id, problem, changes);
            }
            Some(Outcome::Held(_)) if fetches => {
                if !checkpoint.holders.contains(&node) {
                    self.recheck_doubtful_holder(&checkpoint, changes);
                }
                self.edit_checkpoint(&checkpoint.id, changes, |checkpoint| {
                    checkpoint.fetchers.retain(|fetcher| *fetcher != node);
                    if !checkpoint.holders.contains(&node) {
                        checkpoint.holders.push(node.clone());
                    }
                    checkpoint.problem.clear();
                });
                if checkpoint.holders.is_empty() {
                    self.share_found_copy(&checkpoint, &node, changes);
                }
            }
            Some(Outcome::Failed(why)) if fetches => {
                let problem = bounded(format!("node `{name}` could not fetch a checkpoint: {why}"));
                // A holder that fails its check keeps what it has, if no other copy is left.
                let is_dispensable = self.survives(&checkpoint, &node);
                self.edit_checkpoint(&checkpoint.id, changes, |checkpoint| {
                    checkpoint.fetchers.retain(|fetcher| *fetcher != node);
                    checkpoint.holders.retain(|holder| *holder != node || !is_dispensable);
                    checkpoint.problem.clone_from(&problem);
                });
                if !self.was_only_search(&checkpoint) {
                    self.set_problem(&checkpoint.sandbox_id, problem, changes);
                }
            }
            // A repeated report.
            Some(Outcome::Taken(_) | Outcome::Held(_)) if checkpoint.holders.contains(&node) => {}
            _ => return Err(Refusal::precondition(format!("node `{name}` has no duty for {id}"))),
        }
        Ok(ApplyResult::Nothing)
    }

    /// Returns whether a node was asked for a checkpoint only in case that it still had a copy.
    ///
    /// A backup has many checkpoints that newer ones have replaced since. That no node finds them is
    /// no problem of their sandbox, unless it is about to start from one.
    fn was_only_search(&self, checkpoint: &Checkpoint) -> bool {
        let sandbox = self.sandbox(&checkpoint.sandbox_id);
        self.has_revised_rules()
            && checkpoint.holders.is_empty()
            && !checkpoint.in_bucket
            && !sandbox.is_some_and(|sandbox| uses(sandbox, checkpoint))
    }

    /// Returns the sandbox of a pending checkpoint, unless it has been placed again since the order.
    fn sandbox_of_order(&self, checkpoint: &Checkpoint) -> Result<v1::Sandbox, Refusal> {
        let (id, record) = self.sandboxes.owned(&checkpoint.sandbox_id, "")?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        if sandbox.epoch != checkpoint.epoch
            && !checkpoint.displaced
            && !is_planted(Planted::StaleCheckpointAccepted)
        {
            return Err(Refusal::precondition(format!("{id} has been placed again")));
        }
        Ok(sandbox)
    }

    fn taken(
        &mut self,
        order: &Checkpoint,
        taken: v1::CheckpointTaken,
        choice: PeerChoice,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let sandbox = self.sandbox_of_order(order)?;
        check_parts(&sandbox.id, sandbox.spec.as_ref(), &taken.parts)?;

        // A named disk is charged with its whole size already.
        let own = taken.parts.iter().filter(|part| !self.is_writer(&sandbox.id, &part.disk_id));
        let charged_bytes = own.fold(0, |sum: u64, part| sum.saturating_add(part.added_bytes));
        let problem = bounded(taken.bucket_problem);

        self.edit_checkpoint(&order.id, changes, |checkpoint| {
            checkpoint.set_state(CheckpointState::Ready);
            checkpoint.parts = taken.parts;
            checkpoint.holders = vec![order.node_id.clone()];
            checkpoint.in_bucket = taken.in_bucket;
            checkpoint.charged_bytes = charged_bytes;
            checkpoint.problem.clone_from(&problem);
        });
        self.set_problem(&sandbox.id, problem, changes);

        if order.displaced {
            self.request_second_copy(&order.id, choice, changes);
        } else {
            self.became_ready(&order.id, &sandbox, choice, changes);
        }
        Ok(())
    }

    /// Completes the checkpoint of a removed sandbox. It gets neither a charge nor a second copy.
    fn removed_disk_taken(
        &mut self,
        order: &Checkpoint,
        taken: v1::CheckpointTaken,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        check_parts(&order.sandbox_id, order.spec.as_ref(), &taken.parts)?;
        self.edit_checkpoint(&order.id, changes, |checkpoint| {
            checkpoint.set_state(CheckpointState::Ready);
            checkpoint.parts = taken.parts;
            checkpoint.holders = vec![order.node_id.clone()];
        });
        Ok(())
    }

    /// Completes a checkpoint of a sandbox whose node has not built its disk yet.
    fn taken_without_disk(
        &mut self,
        order: &Checkpoint,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let sandbox = self.sandbox_of_order(order)?;
        let mut sources = source_ids(&sandbox).iter().filter_map(|id| self.checkpoints.find(id));
        let source = sources.find(|source| is_complete(source)).cloned();

        // The removal of a writer must not wait for a disk that no longer exists.
        let is_removed = sandbox.is_deleted() && order.kind() != CheckpointKind::Manual;
        if has_run(&sandbox) && !is_removed {
            let problem = "the sandbox's disk is missing on its node";
            self.fail_checkpoint(&order.id, problem, changes);
            self.set_problem(&sandbox.id, problem.to_owned(), changes);
        } else if source.is_none() && order.kind() == CheckpointKind::Manual {
            let problem = "the sandbox has no disk yet: start it first";
            self.fail_checkpoint(&order.id, problem, changes);
        } else {
            // Without a source the record has no parts, and says that there was nothing to save.
            let content = source.unwrap_or_default();
            self.edit_checkpoint(&order.id, changes, |checkpoint| {
                share_content(checkpoint, &content);
            });
            self.became_ready(&order.id, &sandbox, PeerChoice::Best, changes);
            self.recheck_inherited_holder(&content, changes);
        }
        Ok(())
    }

    fn became_ready(
        &mut self,
        id: &[u8],
        sandbox: &v1::Sandbox,
        choice: PeerChoice,
        changes: &mut Changes,
    ) {
        if let Some(moving) = sandbox.relocation().filter(|moving| moving.checkpoint_id == id) {
            self.request_copy(id, &moving.node_id, changes);
        }
        self.request_second_copy(id, choice, changes);
        self.save_named_disks(id, choice, changes);
        self.release_cloned_disks(id);
    }

    /// Gives a sandbox's checkpoints to the sandbox's new owner.
    pub(in crate::state) fn transfer_checkpoints(
        &mut self,
        id: SandboxId,
        owner: &str,
        changes: &mut Changes,
    ) {
        let owned = self.checkpoints.of_sandbox(id).filter(|found| !found.owner.is_empty());
        let ids: Vec<Vec<u8>> = owned.map(|checkpoint| checkpoint.id.clone()).collect();
        for id in ids {
            self.edit_checkpoint(&id, changes, |checkpoint| checkpoint.owner = owner.to_owned());
        }
    }
}

fn share_content(checkpoint: &mut Checkpoint, content: &Checkpoint) {
    checkpoint.set_state(CheckpointState::Ready);
    checkpoint.parts.clone_from(&content.parts);
    checkpoint.holders.clone_from(&content.holders);
    let unchecked = content.fetchers.iter().filter(|node| content.holders.contains(node));
    checkpoint.fetchers = unchecked.cloned().collect();
    checkpoint.in_bucket = content.in_bucket;

    if let Some(original) = &content.spec {
        describe_parts(checkpoint, original);
    }
}

/// Checks that reported parts are those of the sandbox. A foreign lineage would get the node its key.
fn check_parts(
    sandbox_id: &[u8],
    spec: Option<&v1::SandboxSpec>,
    parts: &[v1::CheckpointPart],
) -> Result<(), Refusal> {
    let mounts = spec.map_or(&[][..], v1::SandboxSpec::disk_mounts);
    let named = mounts.iter().map(|mount| (&mount.disk_id[..], &mount.disk_id[..]));
    let expected = std::iter::once((&[][..], sandbox_id)).chain(named);
    let reported = parts.iter().map(|part| (&part.disk_id[..], &part.lineage[..]));
    if expected.eq(reported) && parts.iter().all(|part| part.manifest.len() == DIGEST_BYTES) {
        return Ok(());
    }
    Err(Refusal::invalid("the checkpoint's parts are not those of the sandbox's disks"))
}

fn bounded(mut text: String) -> String {
    shorten(&mut text);
    text
}

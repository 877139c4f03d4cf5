//! The disks of removed sandboxes, which their nodes set aside for a day.
//!
//! Such a disk has a checkpoint record of the kind `Removed`. The record has no content at first,
//! because most of these disks are never needed. The node captures the disk when its owner asks.
//! The record is a courtesy: it counts against no quota, and it never prevents anything.

use towline_proto::ids::SandboxId;
use towline_proto::limits::{REMOVED_DISK_TIMEOUT, REMOVED_DISKS_MAX};
use towline_proto::v1::{self, Checkpoint, CheckpointKind, CheckpointState, NodeFeature};

use super::created_ms;
use crate::refusal::Refusal;
use crate::state::data::storage::name_of;
use crate::state::workloads::sandboxes::has_run;
use crate::state::{ApplyResult, Changes, State};

impl State {
    /// Returns whether a sandbox has a disk that its node can set aside.
    pub(crate) fn can_keep_disk(&self, sandbox: &v1::Sandbox) -> bool {
        has_run(sandbox)
            && !sandbox.is_lost()
            && sandbox.transit().is_none()
            && self.node_has(&sandbox.node_id, NodeFeature::RemovedDisks)
    }

    /// Records that the node sets aside the disk of a sandbox that is being removed.
    pub(in crate::state) fn keep_removed_disk(&mut self, id: SandboxId, changes: &mut Changes) {
        let Some(sandbox) = self.sandbox(id.as_bytes()) else { return };
        let is_fork = sandbox.forked_from.is_some();

        let mut record = self.new_checkpoint(id, CheckpointKind::Removed);
        record.set_state(CheckpointState::SetAside);
        record.displaced = true;
        record.stopped_generation = 0;

        // Nobody has reviewed the files of a fork, so a sandbox that starts from them must not sync.
        // Only the fork's own record says that it is one, and that record is about to go.
        if let Some(spec) = &mut record.spec {
            spec.private_folder |= is_fork && spec.folder.is_some();
        }

        self.make_room_for_removed_disk(&record, changes);
        self.edit_storage(id, changes, |status| status.kept_as.clone_from(&record.name));
        self.add_checkpoint(record, changes);
    }

    /// Drops the oldest of an owner's removed disks, if a new one would exceed the limit.
    fn make_room_for_removed_disk(&mut self, new: &Checkpoint, changes: &mut Changes) {
        let ids: Vec<&Vec<u8>> = self
            .checkpoints
            .of_project(&new.project)
            .filter(|other| is_of_removed_disk(other) && other.owner == new.owner)
            .map(|other| &other.id)
            .collect();

        if ids.len() >= REMOVED_DISKS_MAX
            && let Some(oldest) = ids.into_iter().min().cloned()
        {
            self.drop_checkpoint(&oldest, changes);
        }
    }

    /// Tells a node to capture the disk of a removed sandbox, unless it has been told already.
    pub(in crate::state) fn capture_removed_disk(
        &mut self,
        sandbox_id: &[u8],
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let record = self.checkpoints.of_subject(sandbox_id).rfind(|record| {
            is_of_removed_disk(record)
                && !has_expired(record, self.now_ms)
                && (owner.is_empty() || record.owner == owner)
        });
        let Some(mut record) = record.cloned() else {
            return Err(Refusal::not_found("the disk of that sandbox is not kept any more"));
        };

        if record.state() == CheckpointState::SetAside {
            // The node sets the disk aside only when it destroys the sandbox.
            if let Some(sandbox) = self.sandbox(sandbox_id) {
                return Err(Refusal::precondition(format!(
                    "`{}` is still being removed: wait for that",
                    name_of(sandbox)
                )));
            }
            self.check_storage_node(&record.node_id)?;

            record.set_state(CheckpointState::Pending);
            record.problem.clear();
            self.edit_checkpoint(&record.id, changes, |stored| stored.clone_from(&record));
        }
        Ok(ApplyResult::Checkpoint(Box::new(record)))
    }

    /// Drops the records of the removed disks that pass a test.
    pub(in crate::state) fn drop_removed_disks(
        &mut self,
        is_dropped: impl Fn(&Checkpoint) -> bool,
        changes: &mut Changes,
    ) {
        let ids: Vec<Vec<u8>> = self
            .checkpoints
            .after(None)
            .filter(|record| is_of_removed_disk(record) && is_dropped(record))
            .map(|record| record.id.clone())
            .collect();

        for id in ids {
            self.drop_checkpoint(&id, changes);
        }
    }
}

/// Returns whether a record stands for the disk of a removed sandbox.
pub(crate) fn is_of_removed_disk(record: &Checkpoint) -> bool {
    record.kind() == CheckpointKind::Removed
}

/// Returns whether a record is that of a removed disk whose time is over. A capture may finish first.
pub(crate) fn has_expired(record: &Checkpoint, now_ms: u64) -> bool {
    let age_ms = now_ms.saturating_sub(created_ms(record));
    is_of_removed_disk(record)
        && record.state() != CheckpointState::Pending
        && u128::from(age_ms) >= REMOVED_DISK_TIMEOUT.as_millis()
}

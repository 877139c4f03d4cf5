//! The charges for the content of named disks that only checkpoints still keep.
//!
//! A named disk is charged with its whole size, which covers its current content. When content
//! leaves the disk, the newest checkpoint that a user keeps of its writer is charged for it. That is
//! an upper bound, because the content may be newer than that checkpoint.

use towline_proto::v1::{self, Checkpoint, CheckpointKind};

use super::is_complete;
use crate::state::{Changes, State};

/// The stored bytes that a named disk no longer needs.
pub(in crate::state) struct Replaced {
    disk_id: Vec<u8>,
    project: String,
    bytes: u64,
}

/// Returns the parts of a checkpoint that are of disks which its sandbox wrote.
fn written_parts(checkpoint: &Checkpoint) -> impl Iterator<Item = &v1::CheckpointPart> {
    let mounts = checkpoint.spec.as_ref().map_or(&[][..], v1::SandboxSpec::disk_mounts);
    checkpoint.parts.iter().filter(move |part| {
        mounts.iter().any(|mount| !mount.clone && mount.disk_id == part.disk_id)
    })
}

impl State {
    /// Returns the checkpoints that keep content of a named disk until a user removes them.
    fn keepers<'a>(
        &'a self,
        project: &'a str,
        disk_id: &'a [u8],
    ) -> impl Iterator<Item = &'a Checkpoint> {
        self.checkpoints.of_project(project).filter(move |checkpoint| {
            matches!(checkpoint.kind(), CheckpointKind::Manual | CheckpointKind::BeforeRestore)
                && is_complete(checkpoint)
                && written_parts(checkpoint).any(|part| part.disk_id == disk_id)
        })
    }

    /// Returns whether a change of a named disk can change the charge of a checkpoint.
    pub(crate) fn is_kept_by_checkpoint(&self, disk_id: &[u8]) -> bool {
        let disk = self.disks.find(disk_id);
        disk.is_some_and(|disk| self.keepers(&disk.project, disk_id).next().is_some())
    }

    /// Returns the content that named disks lose when these parts of a sandbox become their content.
    pub(super) fn replaced_by(
        &self,
        sandbox_id: &[u8],
        parts: &[v1::CheckpointPart],
    ) -> Vec<Replaced> {
        let mut replaced = Vec::new();
        for part in parts.iter().filter(|part| self.is_writer(sandbox_id, &part.disk_id)) {
            let Some(content) = self.replaced_by_deletion(&part.disk_id) else { continue };

            // The bytes that the new part shares with the old content remain the disk's.
            let shared = part.stored_bytes.saturating_sub(part.added_bytes);
            replaced.push(Replaced { bytes: content.bytes.saturating_sub(shared), ..content });
        }
        replaced
    }

    /// Returns the whole content of a named disk.
    pub(in crate::state) fn replaced_by_deletion(&self, disk_id: &[u8]) -> Option<Replaced> {
        let disk = self.disks.find(disk_id)?;
        Some(Replaced {
            disk_id: disk.id.clone(),
            project: disk.project.clone(),
            bytes: disk.stored_bytes,
        })
    }

    /// Charges the newest checkpoint that keeps the disk. With `before`, it must be older than that.
    pub(in crate::state) fn charge_replaced(
        &mut self,
        replaced: &Replaced,
        before: Option<&[u8]>,
        changes: &mut Changes,
    ) {
        let keepers = self.keepers(&replaced.project, &replaced.disk_id);
        let older = keepers.filter(|keeper| before.is_none_or(|id| keeper.id.as_slice() < id));
        let Some(keeper) = older.max_by_key(|keeper| &keeper.id) else { return };
        let stored =
            written_parts(keeper).fold(0, |sum: u64, part| sum.saturating_add(part.stored_bytes));
        let more = replaced.bytes.min(stored.saturating_sub(keeper.replaced_disk_bytes));
        if more == 0 {
            return;
        }
        self.edit_checkpoint(&keeper.id.clone(), changes, |keeper| {
            keeper.replaced_disk_bytes += more;
            keeper.charged_bytes = keeper.charged_bytes.saturating_add(more);
        });
    }

    /// Passes this kind of charge from a deleted checkpoint to the older ones, which may have the
    /// same content.
    pub(super) fn pass_on_replaced(&mut self, dropped: &Checkpoint, changes: &mut Changes) {
        for part in written_parts(dropped) {
            let replaced = Replaced {
                disk_id: part.disk_id.clone(),
                project: dropped.project.clone(),
                bytes: dropped.replaced_disk_bytes.min(part.stored_bytes),
            };
            self.charge_replaced(&replaced, Some(&dropped.id), changes);
        }
    }
}

//! The checkpoints from which a sandbox's disk is built, if its disks have changed since they were
//! taken.
//!
//! Invariant: the spec of a source describes the source's own parts, and each of its named disks is
//! one that the sandbox has mounted ever since. Every other mount starts from its disk's content.

use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, Checkpoint, CheckpointPart, DiskMount, SandboxSpec};

use super::storage::source_ids;
use super::storage_specs::check_host_may_mount;
use crate::state::workloads::changes::spec::replace_mounts;
use crate::state::{Changes, State};

impl State {
    /// Returns the checkpoint with a stopped sandbox's own file system, or `None` if it has never had
    /// one. `saved` is the checkpoint of the stop, which is empty if the disk was not built yet.
    pub(in crate::state) fn base_of_disk(
        &self,
        sandbox: &v1::Sandbox,
        saved: &Checkpoint,
    ) -> Option<Checkpoint> {
        let sources = source_ids(sandbox).iter().filter_map(|id| self.checkpoints.find(id));
        let mut candidates = std::iter::once(saved).chain(sources);
        candidates.find(|checkpoint| checkpoint.parts.iter().any(is_own_part)).cloned()
    }

    /// Makes a sandbox start from `base`, and from the content of each named disk that `base` lacks.
    pub(in crate::state) fn set_sources(
        &mut self,
        id: SandboxId,
        base: Option<&Checkpoint>,
        changes: &mut Changes,
    ) {
        // A restored backup may not know of a change that the checkpoint has. The sandbox must then
        // count as changed too, or a named disk that the checkpoint lacks would start empty.
        let is_base_changed = base.and_then(|base| base.spec.as_ref()).is_some_and(is_changed);
        if is_base_changed && let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            let spec = record.sandbox.get_or_insert_default().spec.get_or_insert_default();
            spec.changed_revision = spec.changed_revision.max(1);
        }

        let base_id = base.map(|base| self.adopt_content(id, base, changes));
        self.set_own_source(id, base_id, changes);
    }

    /// Gives a sandbox the disk of a spec from [`grown_for`], which its node has already reserved.
    pub(super) fn take_grown_disk(&mut self, id: SandboxId, grown: &SandboxSpec) {
        let Some(mut record) = self.sandboxes.remove(id) else { return };
        let spec = record.sandbox.get_or_insert_default().spec.get_or_insert_default();
        spec.shape = grown.shape;
        spec.docker = grown.docker;

        // Cannot fail: the same id was removed above.
        let _ = self.sandboxes.insert(record);
    }

    /// Like [`Self::set_sources`], for a checkpoint that describes the sandbox's present disks.
    pub(in crate::state) fn set_own_source(
        &mut self,
        id: SandboxId,
        base_id: Option<Vec<u8>>,
        changes: &mut Changes,
    ) {
        let Some(sandbox) = self.sandbox(id.as_bytes()).cloned() else { return };
        let base = base_id.as_ref().and_then(|base_id| self.checkpoints.find(base_id));
        let parts = base.map(|base| base.parts.clone()).unwrap_or_default();

        let mut ids: Vec<Vec<u8>> = base_id.into_iter().collect();
        let spec = sandbox.spec.clone().unwrap_or_default();
        for mount in spec.disk_mounts() {
            if !is_changed(&spec) || has_part(&parts, mount) {
                continue;
            }
            let Some(content) = self.content_of_disk(&mount.disk_id).cloned() else { continue };

            // A clone is only as large as its disk was when it was mounted.
            let size_mib = self.disks.find(&mount.disk_id).map_or(0, |disk| disk.size_mib);
            if size_mib > mount.size_mib {
                let problem = format!("its clone starts empty: disk `{}` has grown", mount.name);
                self.set_problem(&sandbox.id, problem, changes);
                continue;
            }

            // A microVM may have written the disk since this sandbox got its clone of it. Refusing
            // would leave the sandbox without its own files too, so the clone starts empty.
            match check_host_may_mount(&spec, &mount.name, &content) {
                Ok(()) => ids.push(self.adopt_content(id, &content, changes)),
                Err(refusal) => {
                    let problem = format!("its clone starts empty: {}", refusal.message);
                    self.set_problem(&sandbox.id, problem, changes);
                }
            }
        }
        self.edit_storage(id, changes, |status| status.source_ids = ids);
    }
}

/// Returns a sandbox's spec with the disk of one of its checkpoints, if that is larger.
///
/// A disk only grows, so this happens when a restored backup does not know of the growth and the
/// sandbox's node cannot report it.
pub(super) fn grown_for(spec: &SandboxSpec, checkpoint: &Checkpoint) -> Option<SandboxSpec> {
    let later = checkpoint.spec.as_ref()?;
    if !is_changed(later) || later.unnamed_disk_mib() <= spec.unnamed_disk_mib() {
        return None;
    }

    let mut grown = spec.clone();
    let disk_mib = later.unnamed_disk_mib().saturating_add(spec.named_disks_mib());
    grown.shape.get_or_insert_default().disk_mib = disk_mib;
    grown.docker = later.docker;
    Some(grown)
}

/// Makes a sandbox's record describe the parts that it has taken over from a checkpoint with the spec
/// `original`, and drops the parts that the sandbox must not get.
pub(super) fn describe_parts(record: &mut Checkpoint, original: &SandboxSpec) {
    let Some(spec) = &mut record.spec else { return };
    if !is_changed(spec) && !is_changed(original) {
        return;
    }

    // A disk that was unmounted and mounted again may have had another writer in between, whose work
    // the old part would undo.
    let mut mounts = spec.disk_mounts().to_vec();
    mounts.retain(|mount| {
        let is_same_mount = original.disk_mounts().iter().any(|earlier| {
            earlier.disk_id == mount.disk_id && earlier.mounted_revision == mount.mounted_revision
        });
        is_same_mount && has_part(&record.parts, mount)
    });
    record.parts.retain(|part| {
        is_own_part(part) || mounts.iter().any(|mount| mount.disk_id == part.disk_id)
    });

    replace_mounts(spec, mounts);
    let disk_mib = original.unnamed_disk_mib().saturating_add(spec.named_disks_mib());
    spec.shape.get_or_insert_default().disk_mib = disk_mib;
    spec.docker = original.docker;
}

/// Returns whether a sandbox's disks may differ from those of its checkpoints. The commands for any
/// other sandbox must apply as they do on members that do not know changes.
fn is_changed(spec: &SandboxSpec) -> bool {
    spec.changed_revision != 0
}

fn is_own_part(part: &CheckpointPart) -> bool {
    part.disk_id.is_empty()
}

fn has_part(parts: &[CheckpointPart], mount: &DiskMount) -> bool {
    parts.iter().any(|part| part.disk_id == mount.disk_id)
}

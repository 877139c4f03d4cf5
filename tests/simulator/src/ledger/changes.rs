//! What a change of a sandbox means for its disks.
//!
//! A mount has a *life*, from the change that adds it to the one that removes it. A clone that becomes
//! a writer begins a new one. A range keeps its records within a life, and begins each life with the
//! content of the named disk.

use towline_control_core::State;
use towline_proto::ids::SandboxId;
use towline_proto::v1;

use super::{Bounds, Expected, Ledger, sandbox_in, sandboxes};

fn mounts_of(sandbox: &v1::Sandbox) -> &[v1::DiskMount] {
    sandbox.spec.as_ref().map_or(&[], v1::SandboxSpec::disk_mounts)
}

fn is_same_life(one: &v1::DiskMount, other: &v1::DiskMount) -> bool {
    one.disk_id == other.disk_id && one.mounted_revision == other.mounted_revision
}

/// Returns whether a change has happened between two records of a sandbox.
pub(super) fn was_changed(old: &v1::Sandbox, new: &v1::Sandbox) -> bool {
    let [old, new] = [old, new].map(|sandbox| sandbox.spec.as_ref().map(|it| it.changed_revision));
    old != new
}

/// Checks the rules that hold between any two records of a sandbox, outside a recovery.
pub(super) fn check_change(
    id: SandboxId,
    old: &v1::Sandbox,
    new: &v1::Sandbox,
) -> Result<(), String> {
    let (Some(before), Some(after)) = (&old.spec, &new.spec) else { return Ok(()) };
    if after.unnamed_disk_mib() < before.unnamed_disk_mib()
        || after.docker_disk_mib() < before.docker_disk_mib()
    {
        return Err(format!("a disk of {id} has shrunk"));
    }

    // A mount that is a clone may have changes which its disk never had.
    for mount in mounts_of(new).iter().filter(|mount| !mount.clone) {
        if mounts_of(old).iter().any(|earlier| earlier.clone && is_same_life(earlier, mount)) {
            return Err(format!("the clone of `{}` in {id} has become its writer", mount.name));
        }
    }
    Ok(())
}

/// Checks that no change has enlarged a sandbox beyond the project's quota. Checkpoints count against
/// that too, but they may exceed it, so they are left out here.
pub(super) fn check_disk_quota(before: &State, state: &State) -> Result<(), String> {
    let grown = sandboxes(state).find(|(id, sandbox)| {
        sandbox_in(before, *id).is_some_and(|old| disk_mib(old) < disk_mib(sandbox))
    });
    let Some((id, _)) = grown else { return Ok(()) };

    let used_mib: u64 = sandboxes(state).map(|(_, sandbox)| disk_mib(sandbox)).sum();
    if used_mib > disk_quota(before).max(disk_quota(state)) {
        return Err(format!("{id} has grown beyond its quota"));
    }
    Ok(())
}

fn disk_mib(sandbox: &v1::Sandbox) -> u64 {
    sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default().disk_mib
}

fn disk_quota(state: &State) -> u64 {
    let project = state.rights().projects.into_iter().find(|project| project.name == "default");
    project.and_then(|project| project.quota?.disk_mib).unwrap_or(u64::MAX)
}

impl Ledger {
    /// Passes on what a sandbox has written to the named disks that a change has taken from it.
    pub(super) fn release_removed_mounts(
        &mut self,
        id: SandboxId,
        (old, new): (&v1::Sandbox, &v1::Sandbox),
        before: &State,
    ) {
        let expected = self.expected(id, old.epoch);
        for mount in mounts_of(old) {
            let was_writer = before
                .disks
                .iter()
                .any(|disk| disk.id == mount.disk_id && disk.writer_id == old.id);
            let is_writer = mounts_of(new).iter().any(|now| is_same_life(mount, now) && !now.clone);
            if was_writer && !is_writer {
                let bounds = expected.get(&mount.disk_id).copied();
                self.disks.insert(mount.disk_id.clone(), bounds.unwrap_or(Bounds::ANY));
            }
        }
    }

    /// Returns the bounds of the mounts that a change has added.
    pub(super) fn added_mounts(&self, old: &v1::Sandbox, new: &v1::Sandbox) -> Expected {
        let mut expected = self.mounts_without_source(old.spec.as_ref(), new);

        // A disk that gets a writer had none, so nothing can have followed its last writer's records.
        for mount in mounts_of(new).iter().filter(|mount| !mount.clone) {
            if let Some(bounds) = expected.get_mut(&mount.disk_id) {
                *bounds = self.disks.get(&mount.disk_id).copied().unwrap_or(Bounds::exactly(0));
            }
        }

        // A writer that becomes a clone before its disk was built has no data of its own yet. Like any
        // new clone, it may get what a later writer has written.
        let Ok(id) = SandboxId::try_from(old.id.as_slice()) else { return expected };
        if old.awaits_disk() {
            let earlier = self.expected(id, old.epoch);
            for mount in mounts_of(new).iter().filter(|mount| mount.clone) {
                let was_writer =
                    mounts_of(old).iter().any(|it| is_same_life(it, mount) && !it.clone);
                if was_writer && let Some(bounds) = earlier.get(&mount.disk_id) {
                    expected.insert(mount.disk_id.clone(), Bounds { most: None, ..*bounds });
                }
            }
        }
        expected
    }

    /// Allows a sandbox's clones to have newer records of their named disks, until its disk is built.
    ///
    /// A recovery can turn a mount that a change has added for writing into a clone. If the sandbox has
    /// not run since that change, a move gives it the disk's latest content, as it does for any new clone.
    pub(super) fn follow_unbuilt_clones(&mut self, id: SandboxId, sandbox: &v1::Sandbox) {
        if !sandbox.awaits_disk() {
            return;
        }

        // Go back through the placements that have written nothing, to those that added the mounts.
        let mut epoch = sandbox.epoch;
        while let Some(placement) = self.placements.get_mut(&(id, epoch))
            && placement.written.is_none()
        {
            for mount in mounts_of(sandbox).iter().filter(|mount| mount.clone) {
                if let Some(bounds) = placement.fresh.get_mut(&mount.disk_id) {
                    bounds.most = None;
                }
            }
            epoch = placement.previous;
        }
    }

    /// Returns the bounds of the mounts that a disk with the spec `source` lacks in their present
    /// life. They get the latest content of their named disks, which a writer may have continued.
    pub(super) fn mounts_without_source(
        &self,
        source: Option<&v1::SandboxSpec>,
        sandbox: &v1::Sandbox,
    ) -> Expected {
        let in_source = source.map_or(&[][..], v1::SandboxSpec::disk_mounts);
        let mut expected = Expected::new();
        for mount in mounts_of(sandbox) {
            if !in_source.iter().any(|earlier| is_same_life(earlier, mount)) {
                let least = self.disks.get(&mount.disk_id).map_or(0, |bounds| bounds.least);
                expected.insert(mount.disk_id.clone(), Bounds { least, most: None });
            }
        }
        expected
    }
}

//! The storage in the spec of a new sandbox: its validation, and the values that come from the
//! checkpoint and the named disks that it names.

use towline_proto::ids::{DiskId, NodeId};
use towline_proto::limits::{CHECKPOINT_INTERVAL_MAX, CHECKPOINT_INTERVAL_MIN, DISK_MOUNTS_MAX};
use towline_proto::remedy::Remedy;
use towline_proto::v1::image_ref::Source;
use towline_proto::v1::{
    self, Checkpoint, DiskMount, Isolation, OnNodeLoss, SandboxSpec, StorageSpec,
};

use super::checkpoints::{checkpoint_id, is_complete, no_checkpoint, nodes_of};
use super::disks::no_disk;
use super::storage::check_name;
use crate::capacity::resources::amount;
use crate::refusal::Refusal;
use crate::state::State;

const MOUNT_PATH_MAX: usize = 1024;
/// Directories that the guest agent fills itself.
const RESERVED_PATHS: [&str; 4] = ["/dev", "/proc", "/sys", "/run/towline"];
const MOVE_ID_BYTES: usize = 16;

impl State {
    /// Validates a requested spec's storage, and fills in what it refers to. The disk's size does
    /// not include the named disks yet.
    pub(crate) fn resolve_storage(
        &self,
        project: &str,
        owner: &str,
        spec: &mut SandboxSpec,
    ) -> Result<(), Refusal> {
        spec.storage.take_if(|storage| **storage == StorageSpec::default());
        check_policy(spec)?;
        let Some(mut storage) = spec.storage.take() else { return Ok(()) };
        check_mounts(&storage.disks)?;
        if !storage.disks.is_empty() {
            self.check_grace_period_over()?;
        }

        // A checkpoint's mounts come first, because their order is the layout of the disk file.
        let requested = std::mem::take(&mut storage.disks);
        storage.foreign_checkpoint.clear();
        if let Some(origin) = self.origin(project, owner, &storage)? {
            storage.disks = continue_from(origin, spec)?;
            if spec.folder.as_ref().is_some_and(|folder| !self.is_of_folder(origin, folder)) {
                storage.foreign_checkpoint.clone_from(&origin.id);
            }
        }

        for mount in requested {
            let is_inherited =
                storage.disks.iter().any(|old| old.name == mount.name && old.path == mount.path);
            if mount.clone && is_inherited {
                continue;
            }
            let disk =
                self.disks.named(project, &mount.name).ok_or_else(|| no_disk(&mount.name))?;
            storage.disks.push(DiskMount {
                disk_id: disk.id.clone(),
                size_mib: disk.size_mib,
                ..mount
            });
        }

        check_mounts(&storage.disks)?;
        check_folder_is_visible(spec.folder.as_ref(), &storage.disks)?;
        let has_sources = !storage.from_checkpoint.is_empty() || !storage.disks.is_empty();
        match storage.arriving_move_id.len() {
            0 => spec.initial_upload &= !has_sources,
            MOVE_ID_BYTES if !has_sources => spec.initial_upload = false,
            _ => {
                return Err(Refusal::invalid(
                    "a sandbox from another cluster has a move id of 16 bytes, and neither named \
                     disks nor a checkpoint to start from",
                ));
            }
        }

        spec.storage = Some(storage);
        Ok(())
    }

    /// Returns the manifest digest of a new sandbox's image, and refuses the sandbox if its
    /// checkpoint or its disks are not available. A checkpoint's image may have lost its name.
    pub(crate) fn admit_storage(
        &self,
        project: &str,
        owner: &str,
        spec: &SandboxSpec,
    ) -> Result<String, Refusal> {
        for mount in spec.disk_mounts() {
            self.check_no_writer(mount)?;
        }

        let origin = spec.storage.as_ref().map(|storage| self.origin(project, owner, storage));
        let origin = origin.transpose()?.flatten();
        let in_origin = origin.map_or(0, |origin| origin.parts.len() - 1);
        let mut others = spec.disk_mounts().iter().skip(in_origin);
        if let Some(mount) = others.find(|mount| self.disks.find(&mount.disk_id).is_none()) {
            return Err(no_disk(&mount.name));
        }

        let mounts = spec.disk_mounts().iter().skip(in_origin);
        let disks =
            mounts.filter_map(|mount| Some((&mount.name, self.content_of_disk(&mount.disk_id)?)));
        for (name, content) in disks.chain(origin.map(|origin| (&origin.name, origin))) {
            check_host_may_mount(spec, name, content)?;
        }

        match origin {
            Some(origin) => Ok(origin.image_digest.clone()),
            None => self.images.resolve(project, spec.image.as_ref()),
        }
    }

    /// Returns the nodes that have the content that a new sandbox starts with.
    pub(crate) fn holders_of_sources(&self, spec: &SandboxSpec) -> Vec<NodeId> {
        let Some(storage) = &spec.storage else { return Vec::new() };
        let disks = storage.disks.iter().filter_map(|mount| self.content_of_disk(&mount.disk_id));
        let contents = disks.chain(self.checkpoints.find(&storage.from_checkpoint));
        contents.flat_map(nodes_of).collect()
    }

    /// Returns the checkpoint that a new sandbox starts from. Even an operator starts only from
    /// their own, because the sandbox's files and the checkpoint's keys stay with one project.
    fn origin(
        &self,
        project: &str,
        owner: &str,
        storage: &StorageSpec,
    ) -> Result<Option<&Checkpoint>, Refusal> {
        let id = &storage.from_checkpoint;
        if id.is_empty() {
            return Ok(None);
        }
        let checkpoint = self.checkpoints.owned(id, owner)?;
        if checkpoint.project != project {
            return Err(no_checkpoint(&checkpoint_id(id)?.to_string()));
        }
        self.check_usable(checkpoint)?;
        Ok(Some(checkpoint))
    }

    /// Returns whether a checkpoint has a copy of this folder. Its sandbox may have followed the
    /// folder to another path since.
    fn is_of_folder(&self, checkpoint: &Checkpoint, folder: &v1::Folder) -> bool {
        let current =
            self.sandbox(&checkpoint.sandbox_id).and_then(|sandbox| sandbox.spec.as_ref());
        checkpoint.spec.iter().chain(current).any(|spec| spec.folder.as_ref() == Some(folder))
    }

    /// Refuses a checkpoint that no disk can be built from.
    pub(crate) fn check_usable(&self, checkpoint: &Checkpoint) -> Result<(), Refusal> {
        let problem = match checkpoint.state() {
            v1::CheckpointState::Pending => "is not ready yet: wait for it",
            v1::CheckpointState::SetAside => {
                "is a removed sandbox's disk, which a client must capture first"
            }
            _ if !is_complete(checkpoint) => "is incomplete: choose another one",
            _ if !self.survives(checkpoint, &[]) => "was lost with its nodes: choose another one",
            _ => return Ok(()),
        };
        Err(Refusal::precondition(format!("checkpoint `{}` {problem}", checkpoint.name)))
    }
}

/// Refuses a microVM's disk for a `process` sandbox, whose disks the node's own kernel mounts.
fn check_host_may_mount(
    spec: &SandboxSpec,
    name: &str,
    content: &Checkpoint,
) -> Result<(), Refusal> {
    let written_under = content.spec.as_ref().map(SandboxSpec::isolation);
    if spec.isolation() != Isolation::Process || written_under == Some(Isolation::Process) {
        return Ok(());
    }
    Err(Refusal::precondition(format!(
        "`{name}` was written by a microVM, and a node never mounts such a disk itself: use VM isolation"
    ))
    .with_remedy(Remedy::UseVmIsolation))
}

/// Gives a spec the image and the disk layout of a checkpoint, and returns its mounts as clones.
fn continue_from(origin: &Checkpoint, spec: &mut SandboxSpec) -> Result<Vec<DiskMount>, Refusal> {
    let name = &origin.name;
    let original = origin.spec.clone().unwrap_or_default();
    let wanted_source = spec.image.clone().and_then(|image| image.source);
    let original_source = original.image.clone().and_then(|image| image.source);
    match (wanted_source, original_source) {
        (None, _) => spec.image.clone_from(&original.image),
        (Some(Source::Local(_)), Some(Source::Local(_))) => {}
        (Some(Source::Oci(wanted)), Some(Source::Oci(has)))
            if wanted == has || wanted == origin.image_digest => {}
        _ => {
            return Err(Refusal::invalid(format!(
                "checkpoint `{name}` has the changes to another image: omit the image"
            )));
        }
    }

    let total_mib = original.shape.unwrap_or_default().disk_mib;
    let own_mib = total_mib.saturating_sub(original.named_disks_mib());
    let shape = spec.shape.get_or_insert_default();
    if ![0, own_mib, total_mib].contains(&shape.disk_mib) {
        return Err(Refusal::invalid(format!(
            "checkpoint `{name}` has a disk of {}, which cannot change: omit the disk's size",
            amount(own_mib)
        )));
    }
    shape.disk_mib = own_mib;

    if spec.docker.is_some() && original.docker.is_none() {
        return Err(Refusal::invalid(format!(
            "checkpoint `{name}` has no disk for Docker: start from it without Docker"
        )));
    }
    spec.docker = original.docker;

    Ok(original
        .disk_mounts()
        .iter()
        .map(|mount| DiskMount { clone: true, ..mount.clone() })
        .collect())
}

/// Checks the interval of checkpoints, and that the node-loss policy suits the storage.
fn check_policy(spec: &SandboxSpec) -> Result<(), Refusal> {
    let interval_s = spec.checkpoint_every_s();
    let least_s = CHECKPOINT_INTERVAL_MIN.as_secs();
    let most_s = CHECKPOINT_INTERVAL_MAX.as_secs();
    if interval_s != 0 && !(least_s..=most_s).contains(&interval_s) {
        return Err(Refusal::invalid(format!(
            "the interval between checkpoints is {least_s} seconds to {} days",
            most_s / (24 * 3600)
        )));
    }
    match spec.on_node_loss() {
        OnNodeLoss::Restore if interval_s == 0 => Err(Refusal::invalid(
            "a sandbox that is restored after the loss of its node needs an interval between \
             checkpoints: specify one",
        )),
        OnNodeLoss::Replace if interval_s != 0 || !spec.disk_mounts().is_empty() => {
            Err(Refusal::invalid(
                "the node-loss policy `replace` starts from the image, without checkpoints or named \
                 disks: use the policy `restore`",
            ))
        }
        _ => Ok(()),
    }
}

pub(in crate::state) fn check_mounts(mounts: &[DiskMount]) -> Result<(), Refusal> {
    if mounts.len() > DISK_MOUNTS_MAX {
        return Err(Refusal::invalid(format!(
            "a sandbox mounts at most {DISK_MOUNTS_MAX} named disks"
        )));
    }

    for (position, mount) in mounts.iter().enumerate() {
        check_name("disk", &mount.name, DiskId::PREFIX)?;
        let name = &mount.name;
        let is_normal = mount
            .path
            .strip_prefix('/')
            .is_some_and(|rest| rest.split('/').all(|part| !matches!(part, "" | "." | "..")));
        if !is_normal || mount.path.len() > MOUNT_PATH_MAX || mount.path.contains(char::is_control)
        {
            return Err(Refusal::invalid(format!(
                "the path of disk `{name}` must be absolute, such as `/data`, without `.`, `..` or \
                 a final `/`, and have at most {MOUNT_PATH_MAX} bytes"
            )));
        }

        let earlier = &mounts[..position];
        if earlier.iter().any(|other| other.name == *name) {
            return Err(Refusal::invalid(format!(
                "disk `{name}` is mounted twice; a sandbox from a checkpoint has clones of the \
                 checkpoint's disks already"
            )));
        }

        let mut taken = earlier.iter().map(|other| other.path.as_str()).chain(RESERVED_PATHS);
        if let Some(other) = taken.find(|other| overlap(other, &mount.path)) {
            return Err(Refusal::invalid(format!(
                "disk `{name}` cannot be mounted at `{}`, because `{other}` is a mount too: choose \
                 another path",
                mount.path
            )));
        }
    }
    Ok(())
}

/// Refuses a named disk that is mounted at or above the folder.
pub(in crate::state) fn check_folder_is_visible(
    folder: Option<&v1::Folder>,
    mounts: &[DiskMount],
) -> Result<(), Refusal> {
    let Some(folder) = folder.map(|folder| String::from_utf8_lossy(&folder.path)) else {
        return Ok(());
    };

    let hiding = mounts
        .iter()
        .find(|mount| overlap(&folder, &mount.path) && mount.path.len() <= folder.len());
    match hiding {
        Some(mount) => Err(Refusal::invalid(format!(
            "disk `{}` at `{}` would hide the synced folder: mount it elsewhere, or inside the folder",
            mount.name, mount.path
        ))),
        None => Ok(()),
    }
}

/// Returns whether one path is the other, or lies beneath it.
fn overlap(first: &str, second: &str) -> bool {
    first.split('/').zip(second.split('/')).all(|(one, other)| one == other)
}

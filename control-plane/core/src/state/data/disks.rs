//! Named disks. A disk is a range of its sandbox's disk file, so it moves with that sandbox. Its
//! stored content is that range of the writer's newest checkpoint.
//!
//! Invariant: a disk has at most one writer, whose record exists.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::DiskId;
use towline_proto::limits::{DISK_MIB_MAX, DISK_MIB_MIN, DISKS_MAX};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Checkpoint, CheckpointKind, CheckpointState, Disk};

use super::checkpoints::copies::PeerChoice;
use super::checkpoints::stored_bytes;
use super::readers::manifest_of;
use super::storage::{check_name, id_bytes, mounts_of, name_of};
use crate::capacity::resources::amount;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::table::Table;
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::sandboxes::{has_run, sandbox_id};
use crate::state::{ApplyResult, Changes, State};

/// The records of named disks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Disks {
    pub(crate) by_id: Table<DiskId, Disk>,
    by_name: BTreeMap<String, BTreeMap<String, DiskId>>,
    /// The projects whose disks may have changed since the meter last counted them.
    pub(in crate::state) changed_projects: BTreeSet<String>,
}

impl Disks {
    /// Looks up a disk by id.
    pub fn get(&self, id: DiskId) -> Option<&Disk> {
        self.by_id.get(&id)
    }

    /// Looks up a disk by name.
    pub fn named(&self, project: &str, name: &str) -> Option<&Disk> {
        self.get(*self.by_name.get(project)?.get(name)?)
    }

    /// Iterates over the disks, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Disk> {
        self.by_id.values()
    }

    /// Looks up a disk by the bytes of its id.
    pub(crate) fn find(&self, id: &[u8]) -> Option<&Disk> {
        self.get(DiskId::try_from(id).ok()?)
    }

    pub(crate) fn of_project(&self, project: &str) -> impl Iterator<Item = &Disk> {
        let ids = self.by_name.get(project).into_iter().flat_map(BTreeMap::values);
        ids.filter_map(|id| self.get(*id))
    }

    /// Inserts a record and indexes it.
    pub(crate) fn insert(&mut self, disk: Disk) -> Result<(), Refusal> {
        let id = disk_id(&disk.id)?;
        self.by_name.entry(disk.project.clone()).or_default().insert(disk.name.clone(), id);
        self.changed_projects.insert(disk.project.clone());
        self.by_id.insert(id, disk);
        Ok(())
    }

    /// Leaves the disks that a removed user has created to the operators.
    pub(in crate::state) fn disown(&mut self, user: &str) {
        let created = self.by_id.iter().filter(|(_, disk)| disk.owner == user);
        for id in created.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(disk) = self.by_id.get_mut(&id) {
                disk.owner.clear();
            }
        }
    }

    pub(in crate::state) fn rename(&mut self, id: &[u8], name: String) {
        let Some((key, disk)) = DiskId::try_from(id).ok().zip(self.find(id).cloned()) else {
            return;
        };
        self.remove(key);
        // Cannot fail: the id is valid.
        let _ = self.insert(Disk { name, ..disk });
    }

    pub(in crate::state) fn set_owner(&mut self, id: &[u8], owner: String) {
        if let Some(disk) = self.find_mut(id) {
            disk.owner = owner;
        }
    }

    pub(in crate::state) fn set_writer(&mut self, id: &[u8], writer: &[u8]) {
        if let Some(disk) = self.find_mut(id) {
            disk.writer_id = writer.to_vec();
        }
    }

    pub(in crate::state) fn set_content(&mut self, id: &[u8], content: &Checkpoint) {
        if let Some(disk) = self.find_mut(id) {
            if disk.checkpoint_id != content.id {
                disk.source_digest.clear();
            }
            disk.checkpoint_id.clone_from(&content.id);
            disk.saved_ms = disk.saved_ms.max(content.captured_ms);
            disk.stored_bytes = stored_bytes(content);
        }
    }

    /// Gives a disk that grows the size that a node knows, because a backup may have an older one.
    pub(in crate::state) fn grow(&mut self, offered: &Disk) {
        let disk = self.find_mut(&offered.id);
        if let Some(disk) = disk.filter(|disk| disk.grows && disk.project == offered.project) {
            disk.size_mib = disk.size_mib.max(offered.size_mib.min(DISK_MIB_MAX));
        }
    }

    fn remove(&mut self, id: DiskId) {
        let Some(disk) = self.by_id.remove(&id) else { return };
        self.changed_projects.insert(disk.project.clone());
        let Some(names) = self.by_name.get_mut(&disk.project) else { return };
        names.remove(&disk.name);
        if names.is_empty() {
            self.by_name.remove(&disk.project);
        }
    }

    fn find_mut(&mut self, id: &[u8]) -> Option<&mut Disk> {
        let disk = self.by_id.get_mut(&DiskId::try_from(id).ok()?)?;
        self.changed_projects.insert(disk.project.clone());
        Some(disk)
    }
}

impl State {
    pub(in crate::state) fn create_disk(&mut self, wanted: &Disk) -> Result<ApplyResult, Refusal> {
        let Disk { name, project, .. } = wanted;
        check_name("disk", name, DiskId::PREFIX)?;
        if !(DISK_MIB_MIN..=DISK_MIB_MAX).contains(&wanted.size_mib) {
            let least = amount(DISK_MIB_MIN);
            let most = amount(DISK_MIB_MAX);
            return Err(Refusal::invalid(format!("a named disk has a size of {least} to {most}")));
        }

        if !self.projects.by_name.contains_key(project) {
            let refusal = Refusal::not_found(format!("no project `{project}`"));
            return Err(refusal.with_remedy(Remedy::ListProjects));
        }
        if self.disks.named(project, name).is_some() {
            let message = format!("disk `{name}` exists: remove it or choose another name");
            return Err(Refusal::new(RefusalKind::AlreadyExists, message));
        }

        if self.disks.of_project(project).count() >= DISKS_MAX {
            let message = format!(
                "project `{project}` has {DISKS_MAX} disks, which is the limit: remove one"
            );
            return Err(Refusal::new(RefusalKind::Exhausted, message));
        }
        self.within_quota(project, Usage::disk(wanted.size_mib))?;

        self.revision += 1;
        let disk = Disk {
            id: id_bytes(self.now_ms, self.revision),
            name: name.clone(),
            project: project.clone(),
            owner: wanted.owner.clone(),
            size_mib: wanted.size_mib,
            created_ms: self.now_ms,
            grows: wanted.grows,
            ..Disk::default()
        };
        self.disks.insert(disk.clone())?;
        Ok(ApplyResult::Disk(Box::new(disk)))
    }

    pub(in crate::state) fn delete_disk(
        &mut self,
        id: &[u8],
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = disk_id(id)?;
        let disk = self
            .disks
            .get(id)
            .filter(|disk| owner.is_empty() || self.projects.of_user(owner) == disk.project)
            .ok_or_else(|| no_disk(&id.to_string()))?;

        let name = &disk.name;
        if !owner.is_empty() && disk.owner != owner {
            return Err(Refusal::forbidden(format!(
                "disk `{name}` was created by another user: ask them or an operator to remove it"
            )));
        }
        if let Some(user) = self.mounters(disk).next() {
            let message =
                format!("`{}` has disk `{name}` mounted: remove that sandbox first", name_of(user));
            return Err(Refusal::in_use(message));
        }

        self.drop_disk(id, changes);
        Ok(ApplyResult::Nothing)
    }

    /// Deletes a disk with its contents.
    pub(in crate::state) fn drop_disk(&mut self, id: DiskId, changes: &mut Changes) {
        // A writer that is being removed no longer has to save the disk.
        let writer = self.disks.get(id).and_then(|disk| sandbox_id(&disk.writer_id).ok());
        self.disks.remove(id);
        self.revision += 1;
        if let Some(writer) = writer {
            self.renew_desired(writer, changes);
        }
        self.prune_subject(id.as_bytes(), changes);
    }

    /// Returns a disk as the API shows it.
    pub fn disk_view(&self, disk: &Disk) -> Disk {
        let others = self.mounters(disk).filter(|sandbox| sandbox.id != disk.writer_id);
        let (clones, readers): (Vec<_>, Vec<_>) =
            others.partition(|it| mounts_of(it).iter().any(|mount| mount.disk_id == disk.id));

        Disk {
            writer_name: self.sandbox(&disk.writer_id).map_or("", name_of).to_owned(),
            clones: u32::try_from(clones.len()).unwrap_or(u32::MAX),
            readers: u32::try_from(readers.len()).unwrap_or(u32::MAX),
            manifest: self.content_of_disk(&disk.id).map(manifest_of).unwrap_or_default(),
            lost: self.is_disk_lost(disk),
            ..disk.clone()
        }
    }

    /// Returns whether no copy of a disk's newest content is left, not even in its writer.
    pub(crate) fn is_disk_lost(&self, disk: &Disk) -> bool {
        let content = self.checkpoints.find(&disk.checkpoint_id);
        let writer =
            self.sandbox(&disk.writer_id).filter(|writer| has_run(writer) && !writer.is_lost());
        writer.is_none() && content.is_some_and(|content| !self.survives(content, &[]))
    }

    /// Iterates over the sandboxes that mount a disk in any way, unless they are being deleted.
    fn mounters(&self, disk: &Disk) -> impl Iterator<Item = &v1::Sandbox> {
        let ids = self.sandboxes.by_disk.get(&disk.id).into_iter().flatten();
        ids.filter_map(|id| self.sandbox(id.as_bytes())).filter(|sandbox| !sandbox.is_deleted())
    }

    pub(in crate::state) fn is_writer(&self, sandbox: &[u8], disk: &[u8]) -> bool {
        self.disks.find(disk).is_some_and(|disk| disk.writer_id == sandbox)
    }

    /// Returns whether a sandbox is the writer of a disk that its stop saves.
    pub(crate) fn writes_disks(&self, sandbox: &v1::Sandbox) -> bool {
        let mut saved = mounts_of(sandbox).iter().filter(|mount| mount.source_digest.is_empty());
        saved.any(|mount| self.is_writer(&sandbox.id, &mount.disk_id))
    }

    /// Refuses a mount for writing if the disk has a writer.
    pub(in crate::state) fn check_no_writer(&self, mount: &v1::DiskMount) -> Result<(), Refusal> {
        if mount.clone || mount.read_only {
            return Ok(());
        }
        let disk = self.disks.find(&mount.disk_id).ok_or_else(|| no_disk(&mount.name))?;
        let Some(writer) = self.sandbox(&disk.writer_id) else { return Ok(()) };

        let next_step = if writer.is_deleted() {
            "wait until its removal has saved the disk"
        } else {
            "remove that sandbox"
        };
        Err(Refusal::in_use(format!(
            "`{}` is the writer of disk `{}`: {next_step}, or mount a clone",
            name_of(writer),
            disk.name
        ))
        .with_remedy(Remedy::CloneDisk { disk: disk.name.clone() }))
    }

    /// Makes a new sandbox the writer of the disks that it does not clone.
    pub(in crate::state) fn claim_disks(&mut self, sandbox: &v1::Sandbox) {
        for mount in mounts_of(sandbox).iter().filter(|mount| !mount.clone) {
            let disk = self.disks.find_mut(&mount.disk_id);
            if let Some(disk) = disk.filter(|disk| disk.writer_id.is_empty()) {
                disk.writer_id.clone_from(&sandbox.id);
            }
        }
    }

    pub(in crate::state) fn release_disks(&mut self, sandbox: &v1::Sandbox) {
        for mount in mounts_of(sandbox) {
            let disk = self.disks.find_mut(&mount.disk_id);
            if let Some(disk) = disk.filter(|disk| disk.writer_id == sandbox.id) {
                disk.writer_id.clear();
            }
        }
    }

    /// Returns whether a sandbox is still the writer of disks that it must give up, because its owner
    /// has moved to another project.
    pub(crate) fn must_release_disks(&self, sandbox: &v1::Sandbox) -> bool {
        let mounts = mounts_of(sandbox).iter();
        let mut written = mounts.filter(|mount| self.is_writer(&sandbox.id, &mount.disk_id));
        // A release that has begun is finished even if the owner returns.
        written.any(|mount| mount.clone || self.has_moved_away(&sandbox.owner, &sandbox.project))
    }

    /// Turns a writer's mounts into clones, and orders the checkpoint that saves its disks a last time.
    pub(in crate::state) fn begin_release(
        &mut self,
        id: &[u8],
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(id, "")?;
        if !record.sandbox.as_ref().is_some_and(|sandbox| self.must_release_disks(sandbox)) {
            return Err(Refusal::precondition(format!("{id} keeps its named disks")));
        }
        self.revision += 1;
        if let Some(sandbox) = self.sandboxes.sandbox_mut(id) {
            let storage = sandbox.spec.iter_mut().flat_map(|spec| &mut spec.storage);
            storage.flat_map(|storage| &mut storage.disks).for_each(|mount| mount.clone = true);
            sandbox.revision = self.revision;
        }
        changes.sandboxes.insert(id);
        self.order(id, CheckpointKind::Automatic, "", changes);
        Ok(ApplyResult::Nothing)
    }

    /// Ends a release. A ready checkpoint that has a mount as a clone was ordered after it began.
    pub(in crate::state) fn release_cloned_disks(&mut self, checkpoint_id: &[u8]) {
        let Some(checkpoint) = self.checkpoints.find(checkpoint_id) else { return };
        let mounts = checkpoint.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
        for mount in mounts.filter(|mount| mount.clone) {
            let disk = self.disks.find_mut(&mount.disk_id);
            if let Some(disk) = disk.filter(|disk| disk.writer_id == checkpoint.sandbox_id) {
                disk.writer_id.clear();
            }
        }
    }

    /// Returns the content for a new mount: the newest that is not lost, else the newest, so that
    /// the start fails instead of getting an empty disk.
    pub(in crate::state) fn content_of_disk(&self, id: &[u8]) -> Option<&Checkpoint> {
        let surviving =
            self.checkpoints.of_subject(id).rev().find(|content| self.survives(content, &[]));
        surviving.or_else(|| self.checkpoints.of_subject(id).next_back())
    }

    /// Makes the parts of a writer's ready checkpoint the content of its disks.
    pub(in crate::state) fn save_named_disks(
        &mut self,
        id: &[u8],
        choice: PeerChoice,
        changes: &mut Changes,
    ) {
        let Some(checkpoint) = self.checkpoints.find(id).cloned() else { return };
        let isolation = checkpoint.spec.as_ref().map_or(0, |spec| spec.isolation);
        let has_revised_rules = self.has_revised_rules();
        for part in &checkpoint.parts {
            let mut mounts = checkpoint.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
            let mount = mounts.find(|mount| mount.disk_id == part.disk_id);
            let upload = mount.filter(|mount| !mount.source_digest.is_empty());
            if upload.is_some() && checkpoint.kind() != CheckpointKind::Manual {
                continue;
            }

            let disk = self.disks.find_mut(&part.disk_id).filter(|disk| {
                disk.writer_id == checkpoint.sandbox_id && disk.saved_ms <= checkpoint.captured_ms
            });
            let Some(disk) = disk else { continue };
            disk.saved_ms = checkpoint.captured_ms;
            disk.stored_bytes = part.stored_bytes;
            if let Some(upload) = upload {
                disk.size_mib = disk.size_mib.max(upload.size_mib);
                disk.source_digest.clone_from(&upload.source_digest);
            }

            // A disk that has not changed needs no new record.
            let before = self.checkpoints.find(&disk.checkpoint_id);
            if before
                .is_some_and(|before| before.parts.iter().all(|old| old.manifest == part.manifest))
            {
                if has_revised_rules {
                    let content_id = disk.checkpoint_id.clone();
                    self.add_holders_to_content(&checkpoint, &content_id, changes);
                }
                continue;
            }
            if upload.is_none() {
                disk.source_digest.clear();
            }

            self.revision += 1;
            let mut content = Checkpoint {
                id: id_bytes(self.now_ms, self.revision),
                project: checkpoint.project.clone(),
                kind: CheckpointKind::Disk.into(),
                state: CheckpointState::Ready.into(),
                captured_ms: checkpoint.captured_ms,
                spec: Some(v1::SandboxSpec { isolation, ..Default::default() }),
                parts: vec![part.clone()],
                holders: checkpoint.holders.clone(),
                in_bucket: checkpoint.in_bucket,
                ..Checkpoint::default()
            };
            if has_revised_rules {
                content.writer_id.clone_from(&checkpoint.sandbox_id);
                content.epoch = checkpoint.epoch;
            }

            let content_id = content.id.clone();
            disk.checkpoint_id.clone_from(&content_id);
            self.add_checkpoint(content, changes);
            self.request_second_copy(&content_id, choice, changes);
            self.prune_subject(&part.disk_id, changes);
            self.update_readers(&part.disk_id, changes);
        }
    }
}

fn disk_id(bytes: &[u8]) -> Result<DiskId, Refusal> {
    DiskId::try_from(bytes).map_err(|error| Refusal::invalid(format!("disk id: {error}")))
}

pub(crate) fn no_disk(name: &str) -> Refusal {
    Refusal::not_found(format!("no disk `{name}`")).with_remedy(Remedy::ListDisks)
}

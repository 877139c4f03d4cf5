//! Applies the handovers and the removals of objects that a record of rights shows.
//!
//! An object that is older than a record, and is not in it, was removed. A removed image name, named
//! disk or checkpoint is removed again, because nodes may still have its data. A removed sandbox has
//! none: it loses its owner, and is reported as missing.

use towline_proto::ids::{DiskId, SandboxId};
use towline_proto::v1::{self, CheckpointKind, RightsRecord};

use super::CHANGES_PER_MS_MAX;
use crate::state::data::checkpoints::created_ms;
use crate::state::data::checkpoints::removed::is_of_removed_disk;
use crate::state::tenants::rights::{of_id, of_image, owner_in};
use crate::state::workloads::run_sets::run_set_id;
use crate::state::{Changes, State};

/// Returns whether only a user deletes this checkpoint.
pub(super) fn is_users_checkpoint(checkpoint: &v1::Checkpoint) -> bool {
    matches!(checkpoint.kind(), CheckpointKind::Manual | CheckpointKind::BeforeRestore)
}

impl State {
    /// Returns the owner of an object in the newest rights that were adopted.
    pub(super) fn known_owner(&self, id: &[u8]) -> Option<&str> {
        owner_in(self.adopted_rights.as_ref()?, of_id(id))
    }

    /// Returns the owner of a checkpoint from an inventory, whose node may have missed a handover.
    pub(super) fn owner_of_adopted(&self, checkpoint: &v1::Checkpoint) -> Option<String> {
        if self.adopted_rights.is_none() || checkpoint.owner.is_empty() {
            return None;
        }
        match self.sandbox(&checkpoint.sandbox_id) {
            Some(sandbox) if !self.is_withheld(sandbox) => Some(sandbox.owner.clone()),
            _ => self.known_owner(&checkpoint.id).map(str::to_owned),
        }
    }

    /// Returns whether the adopted rights show that something in a node's inventory was removed.
    pub(super) fn is_known_as_removed(&self, object: u64, created_ms: u64) -> bool {
        self.adopted_rights.iter().any(|rights| self.was_removed(rights, object, created_ms))
    }

    /// Returns whether one of these recoveries may have lost what was created at a time.
    ///
    /// This state may descend from one of them as well. What was created after that recovery cannot
    /// have been lost by it, nor by an earlier one.
    fn may_be_lost_in(&self, windows: &[v1::Forgotten], created_ms: u64) -> bool {
        let shared = windows.iter().map(|window| window.generation).filter(|generation| {
            created_ms > generation / CHANGES_PER_MS_MAX
                && self.forgotten.iter().any(|own| own.generation == *generation)
        });
        let latest_shared = shared.max().unwrap_or(0);

        windows.iter().any(|window| {
            let is_from_afterwards = (1..=latest_shared).contains(&window.generation);
            (window.from_ms..=window.until_ms).contains(&created_ms) && !is_from_afterwards
        })
    }

    fn was_removed(&self, record: &RightsRecord, object: u64, created_ms: u64) -> bool {
        // The record may come from another recovery, which had lost the object's creation.
        let was_forgotten = self.may_be_lost_in(&record.forgotten, created_ms);

        // An earlier recovery may have lost the object and then adopted it again. A record that has seen
        // no recovery but this state's own continues the history of the backup, so it has known every
        // object that the backup has.
        let is_in_backup = self.adopted_rights.iter().any(|base| owner_in(base, object).is_some());
        let continues_backup = record.forgotten.iter().all(|it| self.forgotten.contains(it));

        // A record of any other history may say exactly what its recovery has lost.
        let is_not_among_lost = record.lost.as_ref().is_some_and(|lost| {
            let is_unknown = self.may_be_lost_in(&lost.unknown, created_ms);
            !is_unknown && lost.objects.binary_search(&object).is_err()
        });
        let was_known = !was_forgotten || (is_in_backup && continues_backup) || is_not_among_lost;

        let is_older = self.recovery.iter().all(|recovery| created_ms < recovery.since_ms);
        is_older && created_ms < record.now_ms && was_known && owner_in(record, object).is_none()
    }

    /// Applies the handovers and the removals between two records.
    pub(super) fn follow_objects(
        &mut self,
        base: &RightsRecord,
        newer: &RightsRecord,
        changes: &mut Changes,
    ) {
        let owners = Owners { base, newer };
        self.follow_workloads(&owners, changes);
        self.follow_disks(&owners, changes);
        self.follow_checkpoints(&owners, changes);
        self.disown_removed_sandboxes(newer, changes);

        let mut removed = Vec::new();
        for image in self.images.iter() {
            if self.was_removed(newer, of_image(&image.project, &image.name), image.created_ms) {
                removed.push((image.project.clone(), image.name.clone()));
            }
        }
        for (project, name) in removed {
            // Cannot fail: the name exists.
            let _ = self.delete_image(&project, &name);
        }
    }

    fn follow_workloads(&mut self, owners: &Owners<'_>, changes: &mut Changes) {
        let mut handovers = Vec::new();
        for (id, record) in self.sandboxes.after(None) {
            let Some(sandbox) = &record.sandbox else { continue };
            if let Some(owner) = self.next_owner(owners, &sandbox.id, &sandbox.owner) {
                handovers.push((id, owner));
            }
        }
        for (id, owner) in handovers {
            self.set_owner(id.as_bytes(), &owner, changes);
        }

        let mut handovers = Vec::new();
        for set in self.run_sets.iter() {
            if let Some(owner) = self.next_owner(owners, &set.id, &set.owner) {
                handovers.push((set.id.clone(), owner));
            }
        }
        for (id, owner) in handovers {
            self.revision += 1;
            if let Ok(set) = run_set_id(&id).and_then(|id| self.run_sets.set_owner(id, &owner)) {
                set.revision = self.revision;
            }
        }
    }

    /// Leaves the records of removed sandboxes to the operators. Such a sandbox may have been handed
    /// over before its removal, which no record shows any more, so its last owner is unknown.
    fn disown_removed_sandboxes(&mut self, newer: &RightsRecord, changes: &mut Changes) {
        let mut removed = Vec::new();
        for (id, record) in self.sandboxes.after(None) {
            let Some(sandbox) = &record.sandbox else { continue };
            if !sandbox.owner.is_empty()
                && self.is_withheld(sandbox)
                && self.was_removed(newer, of_id(&sandbox.id), id.unix_ms())
            {
                removed.push(id);
            }
        }

        if removed.is_empty() {
            return;
        }

        // A change of owner includes the checkpoints of the sandbox and of its services. Those that
        // may have outlived it must stay with their owner.
        let survivors: Vec<(Vec<u8>, String)> = self
            .checkpoints
            .after(None)
            .filter(|it| !self.was_removed(newer, of_id(&it.id), created_ms(it)))
            .map(|checkpoint| (checkpoint.id.clone(), checkpoint.owner.clone()))
            .collect();

        for id in removed {
            self.set_owner(id.as_bytes(), "", changes);
        }

        for (id, owner) in survivors {
            if self.checkpoints.find(&id).is_some_and(|checkpoint| checkpoint.owner != owner) {
                self.edit_checkpoint(&id, changes, |checkpoint| checkpoint.owner = owner);
            }
        }
    }

    fn follow_disks(&mut self, owners: &Owners<'_>, changes: &mut Changes) {
        for disk in self.disks.iter().cloned().collect::<Vec<_>>() {
            let Ok(id) = DiskId::try_from(disk.id.as_slice()) else { continue };
            if self.was_removed(owners.newer, of_id(&disk.id), id.unix_ms()) {
                self.demote_writer(&disk.writer_id, &disk.id, changes);
                self.drop_disk(id, changes);
            } else if let Some(owner) = self.next_owner(owners, &disk.id, &disk.owner) {
                self.disks.set_owner(&disk.id, owner);
            }
        }
    }

    fn follow_checkpoints(&mut self, owners: &Owners<'_>, changes: &mut Changes) {
        let mut removed = Vec::new();
        let mut handovers = Vec::new();
        for checkpoint in self.checkpoints.after(None).filter(|it| !it.owner.is_empty()) {
            let id = &checkpoint.id;
            let outlives_sandbox =
                is_users_checkpoint(checkpoint) || is_of_removed_disk(checkpoint);
            if outlives_sandbox && self.was_removed(owners.newer, of_id(id), created_ms(checkpoint))
            {
                removed.push(id.clone());
            }
            if let Some(owner) = self.next_owner(owners, id, &checkpoint.owner) {
                handovers.push((id.clone(), owner));
            }
        }

        for (id, owner) in handovers {
            self.edit_checkpoint(&id, changes, |checkpoint| checkpoint.owner = owner);
        }
        for id in removed {
            // It stays if the backup's record of its sandbox needs it for a start.
            let _ = self.delete_checkpoint(&id, "", changes);
        }
    }

    /// Returns the owner that an object must get, unless it keeps its `current` one.
    fn next_owner(&self, owners: &Owners<'_>, id: &[u8], current: &str) -> Option<String> {
        let object = of_id(id);
        let was_known = owner_in(owners.base, object);
        if was_known.is_some_and(|known| known != current) {
            // A later record of its node, or a handover since the recovery, has decided.
            return None;
        }

        if let Some(owner) = owner_in(owners.newer, object) {
            return (owner != current).then(|| owner.to_owned());
        }

        // The object was removed, or another recovery has lost it. If its owner has been removed since,
        // the next user of that name must not get it.
        let created_ms = SandboxId::try_from(id).map_or(0, |id| id.unix_ms());
        let is_owner_removed = self.identity_revision(current) > owners.base.revision;
        let is_of_earlier_user =
            created_ms <= owners.base.now_ms || self.was_removed(owners.newer, object, created_ms);
        (is_owner_removed && is_of_earlier_user).then(String::new)
    }
}

/// The record that was last adopted, and a newer one.
struct Owners<'a> {
    base: &'a RightsRecord,
    newer: &'a RightsRecord,
}

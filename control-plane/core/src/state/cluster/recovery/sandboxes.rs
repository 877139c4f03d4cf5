//! The adoption of the sandboxes that nodes offer after a recovery. The highest epoch wins.
//!
//! A node's record is at least as new as the recovered one, so the node says where a sandbox is and
//! whether it runs. Its policy and its secrets come from the recovered record, unless they have been
//! changed since, and `offered_access` decides its owner and its network.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{
    self, Desired, NodeFeature, RecoveryNoteKind, SandboxRecord, TransitState,
};

use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::data::storage::{mounts_of, name_of};
use crate::state::tenants::projects::DEFAULT_PROJECT;
use crate::state::workloads::changes::spec::replace_mounts;
use crate::state::workloads::expiry::expiry;
use crate::state::workloads::sandboxes::{
    DesiredState, NewSandbox, has_run, node_id, reserved_by, sandbox_id, shorten, write_desired,
};
use crate::state::{ApplyResult, Changes, State};

/// Driver name of an adopted sandbox that has run but reports no driver.
const UNKNOWN_DRIVER: &str = "unknown";
/// Maximum number of ids in `Recovery.removed_sandboxes`.
const REMOVED_MAX: usize = 10_000;

/// A sandbox as its node has it.
pub(super) struct Offer {
    pub(super) id: SandboxId,
    pub(super) node: NodeId,
    pub(super) desired: v1::DesiredSandbox,
    observed: v1::Observed,
    pub(super) access: Option<v1::OfferedAccess>,
}

impl Offer {
    fn has_ended(&self) -> bool {
        self.observed.phase().is_end()
    }

    /// Returns the record that tells the node to remove the sandbox.
    fn removal(&self) -> v1::Sandbox {
        v1::Sandbox {
            id: self.id.to_vec(),
            node_id: self.node.to_vec(),
            epoch: self.desired.epoch,
            generation: self.desired.generation + 1,
            desired: Desired::Deleted.into(),
            spec: self.desired.spec.clone(),
            ..Default::default()
        }
    }
}

impl State {
    /// Adopts a sandbox that a node reports, even beyond the node's capacity: its resources are
    /// already in use.
    pub(in crate::state) fn adopt_sandbox(
        &mut self,
        adopt: &v1::AdoptSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let node = node_id(&adopt.node_id)?;
        self.nodes.check_epoch(node, adopt.node_epoch)?;

        let offered = adopt.sandbox.clone().unwrap_or_default();
        let desired = offered.desired.unwrap_or_default();
        let id = sandbox_id(&desired.sandbox_id)?;
        let observed = offered.observed.unwrap_or_default();
        let offer = Offer { id, node, desired, observed, access: offered.access };

        let is_deleted =
            offer.desired.desired() == Desired::Deleted || offer.observed.phase().is_deletion();
        // A recovery by an earlier release has no progress, and adopts only new sandboxes.
        let is_reconciled = self.recovery.is_some();
        let may_be_lost = is_reconciled || self.may_have_forgotten(id);
        if is_deleted || !may_be_lost || !self.believes_offer(&offer) {
            return Err(Refusal::precondition(format!("{id} cannot be adopted")));
        }

        // A node offers all of its unknown sandboxes in its first session after the recovery. One that is
        // unknown at a later offer was adopted then, and has been removed since.
        let is_first_offer = !self.node_has(&adopt.node_id, NodeFeature::Inventory)
            || self
                .recovery
                .iter()
                .all(|recovery| recovery.awaited_offers.contains(&adopt.node_id));
        let was_removed =
            self.recovery.iter().any(|it| it.removed_sandboxes.contains(&id.to_vec()));

        match self.sandbox(id.as_bytes()).cloned() {
            None if self.may_have_forgotten(id) && is_first_offer && !was_removed => {
                self.adopt_new(&offer, changes)?;
            }
            None => changes.displaced.push(offer.removal()),
            Some(known) if is_reconciled => self.reconcile_offer(&offer, &known, changes)?,
            Some(known) if known.node_id != adopt.node_id => changes.left.push(offer.removal()),
            Some(_) => {}
        }
        Ok(ApplyResult::Nothing)
    }

    /// Records the removal of a sandbox that would otherwise look like one that the backup lacks, if a
    /// late node offered an earlier placement of it.
    pub(in crate::state) fn remember_removal(&mut self, id: SandboxId) {
        if !self.has_revised_rules() || !self.may_have_forgotten(id) {
            return;
        }

        let Some(recovery) = &mut self.recovery else { return };
        if recovery.removed_sandboxes.len() >= REMOVED_MAX {
            recovery.removed_sandboxes.remove(0);
        }
        recovery.removed_sandboxes.push(id.to_vec());
    }

    fn adopt_new(&mut self, offer: &Offer, changes: &mut Changes) -> Result<(), Refusal> {
        let Offer { id, desired, .. } = offer;
        let project = match desired.project.as_str() {
            "" => DEFAULT_PROJECT.to_owned(),
            project => project.to_owned(),
        };
        self.projects.ensure(&project, self.now_ms);

        let mut spec = desired.spec.clone().unwrap_or_default();
        // Otherwise a node could obtain any secret by reporting a sandbox that names it.
        if !std::mem::take(&mut spec.secrets).is_empty() {
            self.add_note(RecoveryNoteKind::WithoutSecrets, id.as_bytes(), "");
        }
        self.free_name_of_removed(&project, &spec.name, *id, changes);
        // The name may have been reused since the recovery.
        let name = self.take_name(&project, &spec.name, *id);
        spec.name = name.or_else(|_| self.take_name(&project, "", *id))?;

        let mut sandbox = self.new_sandbox(NewSandbox {
            id: *id,
            project,
            owner: desired.owner.clone(),
            spec,
            node_id: offer.node.to_vec(),
            forked_from: None,
            gpus: Vec::new(),
        });
        sandbox.created_ms = id.unix_ms();
        self.adopt_network(offer, &mut sandbox, true);
        self.insert_offered(offer, sandbox.clone(), desired.image_digest.clone(), changes)?;
        self.adopt_owner(offer, true, changes);

        if self.recovery.is_some() {
            // A node offers a sandbox and its services in any order, so the link is made from both ends.
            self.link_service(&sandbox, changes);
            let on_node = self.sandboxes.on_node(offer.node);
            let others = on_node.filter_map(|other| self.sandbox(other.as_bytes()));
            let services: Vec<v1::Sandbox> = others
                .filter(|other| {
                    let service = other.spec.as_ref().and_then(|spec| spec.service.as_ref());
                    service.is_some_and(|service| service.owner_id == sandbox.id)
                })
                .cloned()
                .collect();
            for service in services {
                self.link_service(&service, changes);
            }
        }
        Ok(())
    }

    /// Renames a withheld sandbox whose name a later one has, which shows that it was removed.
    fn free_name_of_removed(
        &mut self,
        project: &str,
        name: &str,
        later: SandboxId,
        changes: &mut Changes,
    ) {
        let Some((id, record)) = self.sandboxes.by_name(project, name) else { return };
        let is_removed = id < later && record.sandbox.iter().any(|it| self.is_withheld(it));
        if !is_removed {
            return;
        }
        let Ok(new_name) = self.take_name(project, "", id) else { return };

        let Some(mut record) = self.sandboxes.remove(id) else { return };
        self.revision += 1;
        let sandbox = record.sandbox.get_or_insert_default();
        sandbox.revision = self.revision;
        sandbox.spec.get_or_insert_default().name = new_name;
        // Cannot fail: the same id was removed above.
        let _ = self.sandboxes.insert(record);
        changes.sandboxes.insert(id);
    }

    /// Decides between a node's placement of a sandbox and the recorded one.
    fn reconcile_offer(
        &mut self,
        offer: &Offer,
        known: &v1::Sandbox,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let is_same_node = known.node_id == offer.node.as_bytes();
        let is_withheld = self.is_withheld(known);

        // A sandbox that must never run twice stays where it has run since the hold.
        let has_continued =
            !is_withheld && !is_same_node && needs_lease(known) && known.has_guest();

        // After two restores, the backup may have an epoch that the first one has abandoned.
        let is_offered = self.recovery.iter().any(|recovery| recovery.offered.contains(&known.id));
        let is_later =
            is_withheld && !is_offered && self.is_of_forgotten_recovery(offer.desired.generation);
        let is_newer = (offer.desired.epoch > known.epoch || is_later)
            && !is_planted(Planted::OfferedEpochIgnored);
        let is_current = offer.desired.epoch == known.epoch && is_same_node && is_withheld;

        if is_current || (is_newer && !has_continued) {
            return self.follow_offer(offer, known, changes);
        }

        if !is_same_node {
            changes.displaced.push(offer.removal());
            if is_newer || !offer.has_ended() {
                let node = self.node_name(offer.node.as_bytes()).to_owned();
                self.add_note(RecoveryNoteKind::Displaced, &known.id, &node);
            }
        } else if is_withheld {
            // The node never got the order of the recorded placement.
            self.renew_desired(offer.id, changes);
        }
        Ok(())
    }

    /// Replaces the placement and the state of a recorded sandbox with those that its node has.
    fn follow_offer(
        &mut self,
        offer: &Offer,
        known: &v1::Sandbox,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        self.abandon_relocation(offer.id, "the control plane was recovered", changes);
        self.end_move(offer.id);
        let Some(record) = self.sandboxes.remove(offer.id) else { return Ok(()) };
        self.nodes.release(node_id(&known.node_id)?, reserved_by(&record));

        // The recorded node must give up its copy, which may still run there.
        if known.node_id != offer.node.as_bytes() {
            let generation = known.generation + 1;
            let desired = Desired::Deleted.into();
            changes.displaced.push(v1::Sandbox { generation, desired, ..known.clone() });
            changes.duties.extend(node_id(&known.node_id));
            if !self.is_withheld(known) && known.is_acknowledged() && known.has_guest() {
                let node = self.node_name(&known.node_id).to_owned();
                self.add_note(RecoveryNoteKind::Displaced, &known.id, &node);
            }
        }

        if let Some(recovery) = &mut self.recovery {
            recovery
                .notes
                .retain(|note| note.id != known.id || note.kind() != RecoveryNoteKind::Missing);
        }

        // Take over the settings that may have changed since the backup.
        let mut sandbox = record.sandbox.unwrap_or_default();
        let newer = offer.desired.spec.clone().unwrap_or_default();
        let spec = sandbox.spec.get_or_insert_default();
        if newer.changed_revision != 0 || spec.changed_revision != 0 {
            self.adopt_layout(offer.id, spec, &newer);
        }
        if newer.changed_revision > spec.changed_revision {
            self.adopt_rights_of_offer(offer.id, spec, &newer);
        }
        if spec.policy == "none" && spec.changed_revision != 0 {
            sandbox.allowances.clear();
        }
        spec.shape = newer.shape;
        spec.gpus = newer.gpus;
        spec.pool = newer.pool;
        spec.folder = newer.folder;
        spec.sleep = newer.sleep;

        let mounts = spec.storage.iter_mut().flat_map(|storage| &mut storage.disks);
        let newer_mounts = newer.storage.iter().flat_map(|storage| &storage.disks);
        mounts.zip(newer_mounts).for_each(|(mount, newer)| mount.clone = newer.clone);

        let is_arriving = offer.desired.storage.as_ref().is_some_and(|storage| storage.arriving);
        if let Some(status) = &mut sandbox.storage {
            status.transit.take_if(|transit| match transit.state() {
                TransitState::Arriving => !is_arriving,
                _ => offer.desired.desired().is_up(),
            });
        }

        self.revision += 1;
        sandbox.revision = self.revision;
        sandbox.node_id = offer.node.to_vec();

        // Once a sandbox is no longer withheld, its users may have changed it since the recovery.
        let is_untouched = self.is_withheld(known);
        self.adopt_network(offer, &mut sandbox, is_untouched);
        self.insert_offered(offer, sandbox, record.image_digest, changes)?;
        self.adopt_owner(offer, is_untouched, changes);
        Ok(())
    }

    /// Makes the recorded spec of a changed sandbox describe the disk that its node has.
    fn adopt_layout(&mut self, id: SandboxId, spec: &mut v1::SandboxSpec, newer: &v1::SandboxSpec) {
        spec.docker = newer.docker;
        spec.gpu_idle_s = newer.gpu_idle_s;

        // The sandbox has saved each disk that it no longer mounts, and others may write it now.
        for mount in spec.disk_mounts() {
            let is_mounted = newer.disk_mounts().iter().any(|now| now.disk_id == mount.disk_id);
            if !is_mounted && self.is_writer(id.as_bytes(), &mount.disk_id) {
                self.disks.set_writer(&mount.disk_id, &[]);
            }
        }
        replace_mounts(spec, newer.all_mounts().cloned().collect());
    }

    /// Gives a recorded spec the policy and the secrets of a change that only its node knows of.
    fn adopt_rights_of_offer(
        &mut self,
        id: SandboxId,
        spec: &mut v1::SandboxSpec,
        newer: &v1::SandboxSpec,
    ) {
        spec.changed_revision = newer.changed_revision;
        spec.policy.clone_from(&newer.policy);
        if spec.policy == "none" {
            spec.allow.clear();
        }

        // A node could otherwise obtain any secret by reporting that the sandbox has been given it.
        spec.secrets.retain(|name| newer.secrets.contains(name));
        if spec.secrets.len() < newer.secrets.len() {
            self.add_note(RecoveryNoteKind::WithoutSecrets, id.as_bytes(), "");
        }
    }

    /// Completes a record with the state of an offer, and inserts it.
    fn insert_offered(
        &mut self,
        offer: &Offer,
        mut sandbox: v1::Sandbox,
        image_digest: String,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let Offer { id, node, desired, .. } = offer;
        let has_ended = offer.has_ended();
        let spec = sandbox.spec.get_or_insert_default();

        // Accept only GPUs that the node has. An exited sandbox has released its GPUs.
        sandbox.gpus = if has_ended || spec.gpus.is_none() {
            Vec::new()
        } else {
            self.nodes.known_gpus(*node, &desired.gpus)
        };
        if sandbox.gpus.is_empty() && !has_ended {
            spec.gpus = None;
        }

        sandbox.epoch = desired.epoch;
        sandbox.generation = self.generation_after(offer, &sandbox);
        sandbox.job.clone_from(&desired.job);
        if !sandbox.is_deleted() {
            let wanted = self.wanted_by(offer, &sandbox);
            write_desired(&mut sandbox, wanted);
        }

        let may_resume = sandbox.sleep.is_some() || sandbox.desired().is_up();
        let is_recovering = self.recovery.is_some();
        let memory = if is_recovering && may_resume { desired.sleep } else { None };
        sandbox.memory_id = memory.map_or(0, |memory| memory.memory_id.min(sandbox.generation));

        // A disk that has not been built yet must not become an empty one.
        let is_changed = sandbox.spec.iter().any(|spec| spec.changed_revision != 0);
        let has_new_mounts = is_changed && !mounts_of(&sandbox).is_empty();
        if desired.storage.is_some() || sandbox.storage.is_some() || has_new_mounts {
            let storage = desired.storage.clone().unwrap_or_default();
            let status = sandbox.storage.get_or_insert_default();
            status.source_ids = storage.source_ids;
            status.disk_versions = storage.disk_versions;
            if status.restored.as_ref().map_or(0, |it| it.restored_ms) != storage.restored_ms {
                let restored_ms = storage.restored_ms;
                let restored = v1::Restoration { restored_ms, ..Default::default() };
                status.restored = if restored_ms == 0 { None } else { Some(restored) };
            }
        }

        let mut observed = offer.observed.clone();
        observed.epoch = desired.epoch;
        // An exited sandbox stays stopped: the new generation is not a start request.
        let is_final = has_ended && !sandbox.is_deleted();
        observed.generation = if is_final { sandbox.generation } else { desired.generation };
        shorten(&mut observed.reason);
        if observed.driver.is_empty() && desired.ran {
            UNKNOWN_DRIVER.clone_into(&mut observed.driver);
        }
        sandbox.observed = Some(observed);
        sandbox.expires_ms = expiry(&sandbox, self.now_ms);

        let record = SandboxRecord {
            sandbox: Some(sandbox),
            image_digest,
            computing: !has_ended,
            r#move: None,
            change: None,
        };
        self.nodes.add_reservation(*node, reserved_by(&record));
        self.sandboxes.insert(record)?;
        changes.sandboxes.insert(*id);
        changes.desired.insert(*id);

        if self.recovery.is_some() {
            changes.continued.insert(*id);
            self.reclaim_disks(*id, changes);
            self.note_offered(*id);
        }
        Ok(())
    }

    /// Returns the generation of an adopted sandbox. One that must never run twice stays withheld
    /// during the hold, because another node may offer a later placement.
    fn generation_after(&self, offer: &Offer, sandbox: &v1::Sandbox) -> u64 {
        let next = offer.desired.generation.saturating_add(1);
        let Some(recovery) = &self.recovery else { return next };
        let is_untouched = sandbox.generation <= recovery.generation;
        if recovery.is_holding && needs_lease(sandbox) && is_untouched {
            next.max(recovery.generation)
        } else {
            next.max(sandbox.generation.max(recovery.generation) + 1)
        }
    }

    fn note_offered(&mut self, id: SandboxId) {
        let is_withheld = self.sandbox(id.as_bytes()).is_some_and(|it| self.is_withheld(it));
        if is_withheld && let Some(recovery) = &mut self.recovery {
            recovery.offered.push(id.to_vec());
        }
    }

    fn wanted_by(&self, offer: &Offer, sandbox: &v1::Sandbox) -> DesiredState {
        let desired = &offer.desired;
        let wanted = if offer.has_ended() { Desired::Stopped } else { desired.desired() };
        let is_stopped = desired.desired() == Desired::Stopped;

        let terms = desired.sleep.and_then(|sleep| sleep.terms);
        // An older node keeps no terms, and neither does a record that an older member has sent.
        let knows_terms = self.node_has(offer.node.as_bytes(), NodeFeature::Inventory)
            && (terms.is_some() || desired.sleep.is_none() || !is_stopped);

        let sleep = if !sandbox.run_set.is_empty() {
            None
        } else if knows_terms || terms.is_some() {
            terms
        } else {
            // The backup's sleep still applies, unless the node has been told to be up in another way
            // since.
            let is_record_current =
                !desired.desired().is_up() || sandbox.desired == desired.desired;
            match (sandbox.sleep.as_deref(), desired.sleep) {
                (Some(recorded), _) if is_record_current => Some(*recorded),
                (_, Some(sleep)) if is_stopped => Some(v1::Sleep {
                    trigger: v1::SleepTrigger::Request.into(),
                    until_started: !sleep.if_idle,
                    since_ms: self.now_ms,
                }),
                _ => None,
            }
        };

        let cause = if sleep.is_some() { v1::Cause::Sleep } else { v1::Cause::Unspecified };
        DesiredState { cause, sleep, ..DesiredState::requested(wanted) }
    }

    /// Makes an adopted sandbox the writer of its disks again, unless a later sandbox is.
    fn reclaim_disks(&mut self, id: SandboxId, changes: &mut Changes) {
        let Some(sandbox) = self.sandbox(id.as_bytes()).cloned() else { return };
        for mount in mounts_of(&sandbox) {
            if mount.clone {
                // The backup may be older than the recovery that turned the mount into a clone.
                if self.is_writer(&sandbox.id, &mount.disk_id) {
                    self.demote_writer(&sandbox.id, &mount.disk_id, changes);
                }
                continue;
            }

            self.adopt_disk(v1::Disk {
                id: mount.disk_id.clone(),
                name: mount.name.clone(),
                project: sandbox.project.clone(),
                owner: sandbox.owner.clone(),
                size_mib: mount.size_mib,
                ..Default::default()
            });

            let disk = self.disks.find(&mount.disk_id).filter(|it| it.project == sandbox.project);
            let Some(writer) = disk.map(|disk| disk.writer_id.clone()) else {
                self.demote_writer(&sandbox.id, &mount.disk_id, changes);
                continue;
            };
            if writer == sandbox.id {
                continue;
            }

            if self.is_later_writer(&writer, &sandbox, mount) {
                self.demote_writer(&sandbox.id, &mount.disk_id, changes);
            } else {
                self.demote_writer(&writer, &mount.disk_id, changes);
                self.disks.set_writer(&mount.disk_id, &sandbox.id);
            }
        }
    }

    /// Returns whether a disk's recorded writer has mounted it after `sandbox` did. A disk gets a new
    /// writer only when the earlier one has given it up.
    fn is_later_writer(&self, writer: &[u8], sandbox: &v1::Sandbox, mount: &v1::DiskMount) -> bool {
        let mounts = self.sandbox(writer).map_or(&[][..], mounts_of);
        let of_writer = mounts.iter().find(|other| other.disk_id == mount.disk_id);
        let writer_revision = of_writer.map_or(0, |other| other.mounted_revision);

        // A sandbox that got the disk by a change after the backup follows the backup's writer.
        let backup_revision = self.recovery.as_ref().map_or(0, |it| it.backup_revision);
        let is_from_backup = self.sandbox(writer).is_some_and(|writer| self.is_withheld(writer));
        if mount.mounted_revision > backup_revision && is_from_backup {
            return false;
        }
        if writer_revision != 0 && mount.mounted_revision != 0 {
            return writer_revision > mount.mounted_revision;
        }

        // Otherwise the creation decides, and ids sort by time.
        writer > sandbox.id.as_slice()
    }

    /// Demotes each writer whose disk has been saved by a later placement or a later writer. A node
    /// that was cut off offers such a writer, whose next checkpoint would replace the newer content.
    pub(super) fn demote_superseded_writers(&mut self, changes: &mut Changes) {
        let Some(recovery) = self.recovery.as_ref().filter(|it| !it.is_holding) else { return };
        let superseded =
            self.disks.iter().filter(|disk| self.has_superseded_writer(disk, recovery));
        for disk in superseded.cloned().collect::<Vec<_>>() {
            self.demote_writer(&disk.writer_id, &disk.id, changes);
        }
    }

    /// Returns whether a disk's saved content is newer than anything that its writer can have.
    fn has_superseded_writer(&self, disk: &v1::Disk, recovery: &v1::Recovery) -> bool {
        let Some(writer) = self.sandbox(&disk.writer_id) else { return false };
        let Some(content) = self.checkpoints.find(&disk.checkpoint_id) else { return false };
        if content.writer_id == writer.id && content.epoch <= writer.epoch {
            return false;
        }

        // The content of an older release does not name its writer. Times decide then, and in
        // doubt the writer loses, because a clone keeps all of its data.
        let checkpoints = self.checkpoints.of_subject(&writer.id);
        let own = checkpoints.filter(|own| own.epoch <= writer.epoch && !own.parts.is_empty());
        let restored = writer.storage.iter().flat_map(|status| &status.restored);
        let mut own_times = own
            .map(|own| own.captured_ms)
            .chain(restored.map(|restored| restored.restored_ms))
            .chain([writer.created_ms]);
        self.node_has(&writer.node_id, NodeFeature::Inventory)
            && !recovery.awaited_inventories.contains(&writer.node_id)
            && !content.holders.contains(&writer.node_id)
            && self.survives(content, &[])
            && own_times.all(|own_ms| own_ms < content.captured_ms)
    }

    /// Turns a sandbox's mount of a disk into a clone.
    pub(super) fn demote_writer(&mut self, id: &[u8], disk: &[u8], changes: &mut Changes) {
        if self.is_writer(id, disk) {
            self.disks.set_writer(disk, &[]);
        }
        let Ok(id) = sandbox_id(id) else { return };
        let Some(sandbox) = self.sandboxes.sandbox_mut(id) else { return };
        let storage = sandbox.spec.iter_mut().flat_map(|spec| &mut spec.storage);
        let mounts = storage.flat_map(|storage| &mut storage.disks);
        mounts.filter(|mount| mount.disk_id == disk).for_each(|mount| mount.clone = true);
        self.revision += 1;
        sandbox.revision = self.revision;
        changes.sandboxes.insert(id);
        let is_waiting = sandbox.is_deleted();
        self.add_note(RecoveryNoteKind::NoLongerWriter, id.as_bytes(), "");
        if is_waiting {
            self.renew_desired(id, changes);
        }
    }

    /// Sends those of the sandboxes that are withheld to their nodes, if these have reported.
    pub(super) fn release_withheld(&mut self, ids: Vec<SandboxId>, changes: &mut Changes) {
        let Some(recovery) = &mut self.recovery else { return };
        let awaited = recovery.awaited_offers.clone();
        let mut offered = std::mem::take(&mut recovery.offered);
        offered.sort_unstable();
        let is_open = !recovery.is_complete;
        let expects_offers =
            is_open && self.has_revised_rules() && self.awaited_nodes().next().is_some();

        for id in ids {
            let sandbox = self.sandbox(id.as_bytes()).filter(|sandbox| self.is_withheld(sandbox));
            let Some(sandbox) = sandbox.cloned() else { continue };
            let is_offered = offered.binary_search(&sandbox.id).is_ok();
            let has_reported = is_offered || !awaited.contains(&sandbox.node_id);
            let is_missing = has_reported && !is_offered;

            // The backup says that this sandbox has no disk yet, so its node would create an empty
            // one. It may have run since, and have moved to a node that has not reported.
            if is_missing && expects_offers && !has_run(&sandbox) && !sandbox.is_deleted() {
                continue;
            }

            // A missing sandbox was probably removed, and must not replace what a later writer has saved.
            let own_ms = self.history_of(&sandbox).next().map_or(0, |newest| newest.captured_ms);
            for mount in mounts_of(&sandbox).iter().filter(|mount| !mount.clone && !is_offered) {
                let is_behind =
                    self.disks.find(&mount.disk_id).is_some_and(|it| it.saved_ms > own_ms);
                if is_missing || is_behind {
                    self.demote_writer(&sandbox.id, &mount.disk_id, changes);
                }
            }

            if is_missing && has_run(&sandbox) && !sandbox.is_deleted() {
                self.add_note(RecoveryNoteKind::Missing, &sandbox.id, "");
                let mut closed = sandbox.clone();
                self.close_unverified_network(&mut closed);
                if let Some(recorded) = self.sandboxes.sandbox_mut(id) {
                    *recorded = closed;
                }

                let reason = format!("no node has had `{}` since the recovery", name_of(&sandbox));
                self.update_desired(id, Desired::Stopped, v1::Cause::Other, &reason, changes);
                if self.stays_withheld(id, v1::Cause::Other) {
                    self.renew_desired(id, changes);
                }
            } else if has_reported {
                self.renew_desired(id, changes);
                changes.continued.insert(id);
            }
        }
    }
}

fn needs_lease(sandbox: &v1::Sandbox) -> bool {
    sandbox.spec.as_ref().is_some_and(v1::SandboxSpec::needs_lease)
}

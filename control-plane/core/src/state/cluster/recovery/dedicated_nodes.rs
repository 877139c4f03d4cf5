//! Dedicated nodes in a recovery.
//!
//! A node may have been bound after the backup, and may lie about it. Its project is therefore taken
//! only from an encrypted record: the rights that shared nodes store, or the node's own entry, which is
//! all that it stores. A node without either is closed. What a dedicated node offers is adopted only if
//! all that it refers to belongs to its project.

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, DedicatedNode, Dedication, Isolation, RightsRecord};

use super::sandboxes::Offer;
use crate::capacity::dedication::project_of;
use crate::refusal::Refusal;
use crate::state::State;
use crate::state::fleet::draining::move_target;

/// Maximum number of names in `Recovery.enrolled_nodes`.
const ENROLLED_MAX: usize = 10_000;

/// Returns whether a record is the one that a dedicated node stores.
pub(crate) fn is_of_dedicated_node(record: &RightsRecord) -> bool {
    record.revision == 0 && !record.dedicated_nodes.is_empty()
}

/// Returns a node's entry in a record of rights.
pub(crate) fn entry_of(node: &v1::Node) -> DedicatedNode {
    DedicatedNode {
        name: node.name.clone(),
        dedication: node.dedication.clone(),
        pool: node.pool.clone(),
    }
}

/// Returns the dedication that an entry proves. A node that was unused may have been bound since.
fn proven_by(entry: &DedicatedNode) -> Dedication {
    let dedication = entry.dedication.clone().unwrap_or_default();
    Dedication { closed: dedication.closed || dedication.project.is_empty(), ..dedication }
}

impl State {
    /// Notes that a node has enrolled after a recovery, so that an operator has vouched for its machine.
    pub(in crate::state) fn note_enrolled_node(&mut self, name: &str) {
        let is_settled = self.nodes.id_of(name).is_some_and(|id| !self.awaits_rights(id));
        if !self.pools.has_process_pool() || is_settled {
            return;
        }
        let Some(recovery) = &mut self.recovery else { return };

        recovery.enrolled_nodes.retain(|other| other != name);
        if recovery.enrolled_nodes.len() >= ENROLLED_MAX {
            recovery.enrolled_nodes.remove(0);
        }
        recovery.enrolled_nodes.push(name.to_owned());
    }

    /// Returns the dedication of a node that has no record.
    pub(in crate::state) fn dedication_of_new_node(
        &self,
        node: &v1::RegisterNode,
        is_process_pool: bool,
    ) -> Result<Option<Dedication>, Refusal> {
        let recovery = self.recovery.as_ref().filter(|it| !it.enrolled_nodes.contains(&node.name));
        let Some(recovery) = recovery else { return Ok(is_process_pool.then(Dedication::default)) };

        let mut entries = self.adopted_rights.iter().flat_map(|rights| &rights.dedicated_nodes);
        if let Some(entry) = entries.find(|entry| entry.name == node.name) {
            if entry.pool != node.pool {
                return Err(Refusal::precondition(format!(
                    "node `{}` was dedicated before the recovery, and cannot leave pool `{}`: set \
                     that pool again, or reinstall its machine",
                    node.name, entry.pool
                )));
            }
            return Ok(Some(proven_by(entry)));
        }
        if is_process_pool {
            return Ok(Some(Dedication { closed: true, ..Dedication::default() }));
        }

        // The node claims to be shared. The rights of the known nodes may show that it is not.
        let awaits_evidence = recovery.is_holding && !recovery.has_reported_rights;
        if awaits_evidence && self.pools.has_process_pool() && self.awaits_any_rights() {
            return Err(Refusal::unavailable(
                "the control plane was recovered, and waits for the nodes that it knows: try again",
            ));
        }
        Ok(None)
    }

    /// Adopts entries of a record of rights.
    pub(super) fn adopt_dedications<'a>(
        &mut self,
        entries: impl Iterator<Item = &'a DedicatedNode>,
    ) {
        for entry in entries {
            self.restore_process_pool(&entry.pool);
            if let Some(id) = self.nodes.id_of(&entry.name) {
                self.adopt_dedication(id, entry);
            }
        }

        // A project may have been deleted since, and its name given to another.
        let recovered_ms = self.recovery.as_ref().map_or(0, |recovery| recovery.since_ms);
        let projects = self.projects.clone();
        self.close_nodes(|dedication| {
            let created_ms = projects.created_ms(&dedication.project);
            dedication.project_created_ms < created_ms && created_ms <= recovered_ms
        });
    }

    /// Gives a pool the process isolation that it got after the backup.
    fn restore_process_pool(&mut self, name: &str) {
        let record = self.pools.by_name.entry(name.to_owned()).or_default();
        name.clone_into(&mut record.name);
        record.spec.get_or_insert_default().set_isolation(Isolation::Process);
    }

    fn adopt_dedication(&mut self, id: NodeId, entry: &DedicatedNode) {
        let proven = proven_by(entry);
        let adopted = match self.dedicated_node(id).and_then(|node| node.dedication.clone()) {
            Some(known) if known.closed && known.project.is_empty() => proven,
            // The entry is older than what the state knows.
            Some(_) if proven.project.is_empty() => return,
            Some(known) => {
                let closed = known.closed || proven.closed || known.project != proven.project;
                Dedication { closed, ..known }
            }
            None if self.has_only_data_of(id, &proven.project) => proven,
            // The node has been taken for a shared one. That cannot be undone, but it can be ended.
            None => {
                if let Some(node) = self.nodes.get_mut(id) {
                    node.cordoned = true;
                }
                return;
            }
        };

        self.nodes.set_dedication(id, Some(adopted));
        let pool_labels = self.pools.labels(&entry.pool);
        if let Some(node) = self.nodes.get_mut(id) {
            node.pool.clone_from(&entry.pool);
            node.pool_labels = pool_labels;
        }
    }

    /// Returns whether all sandboxes and checkpoints on a node, or on their way to it, are of one
    /// project.
    pub(crate) fn has_only_data_of(&self, id: NodeId, project: &str) -> bool {
        let present = self.sandboxes.on_node(id).filter_map(|id| self.sandboxes.get(id));
        let moving = self.sandboxes.moving.iter().filter_map(|id| self.sandboxes.get(*id));
        let arriving = moving.filter(|record| move_target(record) == Some(id));

        let mut sandboxes = present.chain(arriving).flat_map(|record| &record.sandbox);
        sandboxes.all(|sandbox| sandbox.project == project)
            && self.checkpoints.on_node(id).all(|checkpoint| checkpoint.project == project)
    }

    /// Returns whether a node is believed about a sandbox that it offers.
    pub(super) fn believes_offer(&self, offer: &Offer) -> bool {
        let Some(node) = self.dedicated_node(offer.node) else { return true };
        let Some(project) = project_of(node) else { return false };

        let desired = &offer.desired;
        let mut ids = vec![&desired.sandbox_id];
        if let Some(storage) = &desired.storage {
            ids.extend(&storage.source_ids);
            for version in &storage.disk_versions {
                ids.extend([&version.disk_id, &version.checkpoint_id]);
            }
        }

        desired.project == project
            && self.may_claim_image(project, &desired.image_digest)
            && ids.into_iter().all(|id| !self.is_of_other_project(id, project))
            && desired.spec.iter().all(|spec| !self.refers_to_other_project(spec, project))
    }

    /// Returns whether a node is believed about a checkpoint in its inventory.
    pub(super) fn believes_copy(&self, node: NodeId, copy: &v1::CheckpointCopy) -> bool {
        let Some(node) = self.dedicated_node(node) else { return true };
        let (Some(project), Some(record)) = (project_of(node), &copy.record) else { return false };

        let mut ids = vec![&copy.checkpoint_id, &record.sandbox_id];
        ids.extend(copy.disk.iter().map(|disk| &disk.id));
        ids.extend(copy.parts.iter().flat_map(|part| [&part.disk_id, &part.lineage]));

        record.project == project
            && copy.disk.iter().all(|disk| disk.project == project)
            && self.may_claim_image(project, &record.image_digest)
            && ids.into_iter().all(|id| !self.is_of_other_project(id, project))
            && record.spec.iter().all(|spec| !self.refers_to_other_project(spec, project))
    }

    /// Returns whether a node is believed about an image name in its inventory.
    pub(super) fn believes_image_name(&self, node: NodeId, name: &v1::ImageName) -> bool {
        let Some(node) = self.dedicated_node(node) else { return true };
        project_of(node) == Some(name.project.as_str())
            && self.may_claim_image(&name.project, &name.digest)
    }

    fn refers_to_other_project(&self, spec: &v1::SandboxSpec, project: &str) -> bool {
        let disks = spec.all_mounts().map(|mount| &mount.disk_id);
        let origin = spec.storage.iter().map(|storage| &storage.from_checkpoint);
        let owner = spec.service.iter().map(|service| &service.owner_id);
        disks.chain(origin).chain(owner).any(|id| self.is_of_other_project(id, project))
    }

    /// Returns whether an id is that of another project's sandbox, disk, checkpoint or lineage.
    fn is_of_other_project(&self, id: &[u8], project: &str) -> bool {
        let of_lineage = self.checkpoints.by_lineage.get(id).into_iter().flatten();
        let mut checkpoints =
            of_lineage.filter_map(|id| self.checkpoints.get(*id)).chain(self.checkpoints.find(id));

        self.sandbox(id).is_some_and(|sandbox| sandbox.project != project)
            || self.disks.find(id).is_some_and(|disk| disk.project != project)
            || checkpoints.any(|checkpoint| checkpoint.project != project)
    }
}

//! The binding of dedicated nodes to their projects.
//!
//! A node is dedicated from its first registration in a pool with process isolation. Its first
//! reservation or image transfer binds it to a project. Invariant: nothing changes that project, and
//! the removal of a used node revokes its certificate, so that it cannot return as a new one.

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, Dedication, ImageSource, Isolation, TokenRole};

use super::nodes::reserved_of;
use crate::capacity::dedication::{self, is_dedicated, is_unused};
use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::refusal::Refusal;
use crate::state::catalog::images::SHARED;
use crate::state::workloads::sandboxes::node_id;
use crate::state::{ApplyResult, Changes, State};

impl State {
    /// Looks up a node, if it is dedicated.
    pub(crate) fn dedicated_node(&self, id: NodeId) -> Option<&v1::Node> {
        self.nodes.get(id)?.node.as_ref().filter(|node| is_dedicated(node))
    }

    /// Iterates over the dedicated nodes in order of id.
    pub(crate) fn dedicated_nodes(&self) -> impl Iterator<Item = (NodeId, &v1::Node)> {
        let nodes = self.nodes.iter().filter_map(|(id, record)| Some((id, record.node.as_ref()?)));
        nodes.filter(|(_, node)| is_dedicated(node))
    }

    /// Returns whether a node may have a project's data. Only a dedicated node may not.
    pub(crate) fn node_serves(&self, node_id: &[u8], project: &str) -> bool {
        let node = self.node_record(node_id).and_then(|record| record.node.as_ref());
        node.is_none_or(|node| dedication::serves(node, project))
    }

    /// Adds a sandbox's project to its requirements.
    pub(crate) fn require_project(&self, want: &mut Requirements, project: &str) {
        want.directories.set_project(project);
        if self.pools.has_process_pool() {
            project.clone_into(&mut want.project);
        }
    }

    /// Returns the dedication that a node has after a registration, or refuses its pool. `known` is its
    /// previous record.
    pub(super) fn dedication_at_registration(
        &self,
        known: Option<&v1::Node>,
        reported: &v1::RegisterNode,
    ) -> Result<Option<Dedication>, Refusal> {
        let v1::RegisterNode { name, pool, .. } = reported;
        let is_process_pool = self.pools.is_process_pool(pool);
        let Some(known) = known else {
            return self.dedication_of_new_node(reported, is_process_pool);
        };

        // Root on a dedicated node can edit its configuration, so its pool is not the node's choice.
        if is_dedicated(known) && !is_unused(known) && known.pool != *pool {
            return Err(Refusal::precondition(format!(
                "node `{name}` has served a project with process isolation, and cannot leave pool \
                 `{}`: set that pool again, or remove the node and reinstall its machine",
                known.pool
            )));
        }
        if !is_dedicated(known) && is_process_pool && known.pool != *pool {
            return Err(Refusal::precondition(format!(
                "node `{name}` may have the data of several projects, and cannot join pool `{pool}`, \
                 which has process isolation: remove the node and reinstall its machine"
            )));
        }

        if is_unused(known) && !is_process_pool { Ok(None) } else { Ok(known.dedication.clone()) }
    }

    pub(in crate::state) fn dedicate_node(
        &mut self,
        command: &v1::DedicateNodeCommand,
    ) -> Result<ApplyResult, Refusal> {
        let id = node_id(&command.node_id)?;
        self.projects.check_exists(&command.project)?;
        if !self.dedicated_node(id).is_some_and(is_unused) {
            return Err(Refusal::precondition(format!("{id} is not an unused dedicated node")));
        }

        self.bind(id, &command.project);
        self.revision += 1;
        Ok(ApplyResult::Nothing)
    }

    /// Binds the unused nodes on which a command has reserved something. A command that was refused
    /// has given its reservations back, and so binds nothing.
    pub(in crate::state) fn bind_reserved_nodes(&mut self) {
        for (id, project) in self.nodes.take_claims() {
            let node = self.dedicated_node(id);
            if node.is_some_and(|it| is_unused(it) && reserved_of(it) != Resources::default()) {
                self.bind(id, &project);
            }
        }
    }

    fn bind(&mut self, id: NodeId, project: &str) {
        let project_created_ms = self.projects.created_ms(project);
        let project = project.to_owned();
        self.nodes
            .set_dedication(id, Some(Dedication { project, project_created_ms, closed: false }));
    }

    /// Closes the dedicated nodes that `is_affected` selects.
    pub(in crate::state) fn close_nodes(&mut self, is_affected: impl Fn(&Dedication) -> bool) {
        let mut closed = Vec::new();
        for (id, node) in self.dedicated_nodes() {
            if let Some(dedication) = node.dedication.as_ref().filter(|it| is_affected(it)) {
                closed.push((id, Dedication { closed: true, ..dedication.clone() }));
            }
        }
        for (id, dedication) in closed {
            self.nodes.set_dedication(id, Some(dedication));
        }
    }

    /// Revokes a node that is about to be removed, if a sandbox may have copied its key.
    pub(super) fn revoke_if_used(
        &mut self,
        id: NodeId,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let Some(node) = self.dedicated_node(id).filter(|node| !is_unused(node)) else {
            return Ok(());
        };
        let name = node.name.clone();
        let revoke = v1::RevokeIdentityCommand { role: TokenRole::Node.into(), name };
        self.revoke_identity(&revoke, changes).map(drop)
    }

    /// Makes a pool's nodes follow a change of its isolation, or refuses the change.
    pub(super) fn change_isolation(&mut self, pool: &str, to: Isolation) -> Result<(), Refusal> {
        let is_process = to == Isolation::Process;
        if self.pools.is_process_pool(pool) == is_process {
            return Ok(());
        }

        let mut ids = Vec::new();
        for (id, node) in self.pool_nodes(pool) {
            let name = &node.name;
            if is_process && self.has_data_of_projects() {
                return Err(Refusal::in_use(format!(
                    "pool `{pool}` cannot get process isolation, because its node `{name}` may have \
                     the data of several projects: create another pool for new machines"
                )));
            }
            if !is_process && is_dedicated(node) && !is_unused(node) {
                return Err(Refusal::in_use(format!(
                    "pool `{pool}` must keep its process isolation, because its node `{name}` has \
                     served a project: remove its nodes first"
                )));
            }
            ids.push(id);
        }

        for id in ids {
            self.nodes.set_dedication(id, is_process.then(Dedication::default));
        }
        Ok(())
    }

    /// Returns whether the cluster has anything of a project that a shared node could be keeping.
    fn has_data_of_projects(&self) -> bool {
        self.sandboxes.after(None).next().is_some()
            || self.checkpoints.after(None).next().is_some()
            || self.disks.iter().next().is_some()
            || self.run_sets.iter().next().is_some()
            || self.images.iter().any(|image| image.project != SHARED)
            || self.images.uploads().any(|upload| upload.project != SHARED)
    }

    /// Returns whether an image is shared, or a project has named, uploaded or used it.
    pub(crate) fn is_image_of(&self, project: &str, digest: &str) -> bool {
        let sets = self.run_sets.active_by_image.keys(digest);
        self.images.names_of(digest).any(|image| [project, SHARED].contains(&&*image.project))
            || self.images.uploads_of(digest).any(|upload| upload.project == project)
            || self.sandboxes.by_image.of(digest).any(|(user, _)| user == project)
            || sets.filter_map(|id| self.run_sets.get(*id)).any(|set| set.project == project)
            || self.checkpoints.of_project(project).any(|record| record.image_digest == digest)
    }

    /// Returns whether a node may have an image.
    pub(crate) fn may_have_image(&self, node: &v1::Node, digest: &str) -> bool {
        !is_dedicated(node)
            || dedication::project_of(node).is_some_and(|it| self.is_image_of(it, digest))
    }

    /// Returns whether a recovery believes a dedicated node that its project had an image.
    ///
    /// An offer has only the digest, which must not be enough to get what another project has imported
    /// or saved. Several projects may have pulled the same image since the backup, though.
    pub(crate) fn may_claim_image(&self, project: &str, digest: &str) -> bool {
        !self.needs_image(digest)
            || self.is_image_of(project, digest)
            || self.images.names_of(digest).any(|image| image.source() == ImageSource::Pulled)
    }

    /// Returns whether a node's scan of an image is believed. A scan is recorded for every project that
    /// has the image, so a dedicated node's counts only if there is no other.
    pub(crate) fn may_scan_image(&self, node: &v1::Node, digest: &str) -> bool {
        if !is_dedicated(node) {
            return true;
        }
        let Some(project) = dedication::project_of(node) else { return false };

        self.is_image_of(project, digest)
            && self.image_usage(Some(digest)).keys().all(|(user, _)| *user == project)
            && self.images.uploads_of(digest).all(|upload| upload.project == project)
    }
}

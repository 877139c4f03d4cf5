//! The objects that would be lost with a node. Drains, removals and autoscaling all ask here.
//!
//! The state says which nodes have a checkpoint or a named disk. The locations of saved images are
//! not replicated: the leader learns them from the reports that nodes repeat in each session.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::v1::{LastCopy, LastCopyKind, NodeFeature};

use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::scheduler::Queries;
use crate::state::data::checkpoints::subject_of;
use crate::state::fleet::nodes::{has_disk_pressure, is_declared_lost, is_ready};

/// Maximum number of last copies in a node's response.
const LISTED_MAX: usize = 100;

/// The saved images that nodes have reported to this leader.
#[derive(Debug, Default)]
pub(crate) struct SavedImages {
    by_node: BTreeMap<NodeId, BTreeSet<String>>,
    by_digest: BTreeMap<String, BTreeSet<NodeId>>,
}

impl SavedImages {
    /// Replaces a node's report.
    pub(crate) fn record(&mut self, node: NodeId, digests: BTreeSet<String>) {
        for digest in self.by_node.remove(&node).into_iter().flatten() {
            let nodes = self.by_digest.get_mut(&digest);
            if nodes.is_some_and(|nodes| nodes.remove(&node) && nodes.is_empty()) {
                self.by_digest.remove(&digest);
            }
        }

        for digest in &digests {
            self.by_digest.entry(digest.clone()).or_default().insert(node);
        }
        if !digests.is_empty() {
            self.by_node.insert(node, digests);
        }
    }

    fn nodes_with(&self, digest: &str) -> impl Iterator<Item = NodeId> + use<'_> {
        self.by_digest.get(digest).into_iter().flatten().copied()
    }
}

impl Queries<'_> {
    /// Returns the objects of which this node has the only copy. A copy on another node counts only if
    /// `is_safe` is true for that node.
    pub(crate) fn last_copies(
        &self,
        id: NodeId,
        is_safe: impl Fn(NodeId) -> bool,
    ) -> Vec<LastCopy> {
        let state = self.state;
        let is_safe_other = |other: NodeId| other != id && is_safe(other);
        let can_send = state.nodes.get(id).is_some_and(is_ready);

        let mut copies = Vec::new();
        for checkpoint in state.checkpoints_only_on(id, &is_safe_other) {
            if !checkpoint.holders.contains(&id.to_vec()) || checkpoint.parts.is_empty() {
                continue;
            }

            let (kind, name) = match state.disks.find(subject_of(checkpoint)) {
                Some(disk) => (LastCopyKind::Disk, &disk.name),
                None => (LastCopyKind::Checkpoint, &checkpoint.name),
            };
            // A sandbox's record of a disk's content has no name. It is lost or saved with the disk, so
            // it is not listed separately.
            if !name.is_empty() {
                copies.push(LastCopy {
                    kind: kind.into(),
                    project: checkpoint.project.clone(),
                    name: name.clone(),
                    can_move: can_send && state.can_rescue(checkpoint),
                });
            }
        }

        for digest in self.soft.saved_images.by_node.get(&id).into_iter().flatten() {
            // An older node reports nothing, and is trusted to have fetched its images.
            let is_reported_elsewhere =
                self.soft.saved_images.nodes_with(digest).any(&is_safe_other);
            let is_on_older_node = self.near(digest).into_iter().any(|node| {
                is_safe_other(node) && !state.node_has(node.as_bytes(), NodeFeature::Inventory)
            });
            if is_reported_elsewhere || is_on_older_node {
                continue;
            }

            let can_move = can_send
                && state.nodes.iter().any(|(other, record)| {
                    is_safe_other(other) && is_ready(record) && !has_disk_pressure(record)
                });
            copies.extend(state.images.names_of(digest).map(|image| LastCopy {
                kind: LastCopyKind::Image.into(),
                project: image.project.clone(),
                name: image.name.clone(),
                can_move,
            }));
        }
        copies
    }

    /// Returns what would be lost if this node left now.
    pub(crate) fn lost_with(&self, id: NodeId) -> Vec<LastCopy> {
        let state = self.state;
        let mut copies = if state.nodes.get(id).is_some_and(is_declared_lost) {
            self.last_copies(id, |other| self.exists(other))
        } else {
            self.last_copies(id, |other| {
                state.stays(other.as_bytes()) && state.nodes.get(other).is_some_and(is_ready)
            })
        };

        // A list that is cut short must still show that the drain cannot finish.
        copies.sort_by_key(|copy| copy.can_move);
        copies.truncate(LISTED_MAX);
        copies
    }

    fn exists(&self, node: NodeId) -> bool {
        self.state.nodes.get(node).is_some_and(|record| !is_declared_lost(record))
    }

    /// Returns whether all nodes that have reported a saved image are lost or removed.
    pub(crate) fn is_image_lost(&self, digest: &str) -> bool {
        let mut nodes = self.soft.saved_images.nodes_with(digest).peekable();
        nodes.peek().is_some() && !nodes.any(|node| self.exists(node))
    }

    /// Refuses to remove a node that has a last copy, unless an operator has declared it lost.
    pub(crate) fn check_keeps_no_last_copy(&self, name: &str) -> Result<(), Refusal> {
        let Some(id) = self.state.nodes.id_of(name) else { return Ok(()) };

        // If the node still has sandboxes, leave the refusal to the state machine, which names them.
        if !self.exists(id) || self.state.sandboxes.on_node(id).next().is_some() {
            return Ok(());
        }

        let copies = self.lost_with(id);
        if copies.is_empty() || is_planted(Planted::LastCopyIgnored) {
            return Ok(());
        }

        Err(Refusal::precondition(format!(
            "node `{name}` has the only copy of {}: run it beside another node until that has a \
             copy, or declare it lost to discard them",
            towline_proto::storage::describe_last_copies(&copies)
        )))
    }
}

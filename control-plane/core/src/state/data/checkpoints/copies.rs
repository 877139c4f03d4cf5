//! The choice of the nodes that keep a checkpoint: two of them, unless the bucket has it.
//!
//! The state machine requests the second copy together with the report of the first. The leader's
//! scan repeats failed requests, and replaces the copies of nodes that leave.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, Checkpoint, CheckpointKind, CheckpointState, NodeRecord};

use super::{is_being_copied, no_checkpoint, stored_bytes, subject_of};
use crate::capacity::dedication::serves;
use crate::refusal::Refusal;
use crate::state::data::storage::{interval_s, keeps_checkpoints, needs};
use crate::state::fleet::nodes::{is_ready, is_silent, limits_of, reserved_of};
use crate::state::{ApplyResult, Changes, State};

const COPIES: usize = 2;
/// Time after which the copies of an unresponsive node are replaced.
const SILENCE_MAX_MS: u64 = 60 * 1000;

/// Number of nodes among which the leader chooses the one for a copy.
pub(crate) const PEERS_EXAMINED_MAX: usize = 64;

/// The nodes that the report of a checkpoint considers for its second copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum PeerChoice {
    /// The one with the previous checkpoint, or else the best of all.
    Best,
    /// Only the one with the previous checkpoint, because the cluster is large.
    Previous,
}

impl State {
    pub(in crate::state) fn copy_checkpoint(
        &mut self,
        copy: &v1::CopyCheckpointCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = &copy.checkpoint_id;
        let checkpoint = self.checkpoints.find(id).ok_or_else(|| no_checkpoint(""))?;
        if !copy.remove.is_empty() {
            if !self.surplus_nodes(checkpoint).contains(&&copy.remove) {
                return Err(Refusal::precondition("the copy is still needed"));
            }
            self.edit_checkpoint(id, changes, |checkpoint| {
                checkpoint.holders.retain(|node| *node != copy.remove);
                checkpoint.fetchers.retain(|node| *node != copy.remove);
            });
        }
        if self.node_record(&copy.add).is_some() {
            self.request_copy(id, &copy.add, changes);
        }
        Ok(ApplyResult::Nothing)
    }

    /// Tells a node to fetch a checkpoint, unless it has it or is fetching it.
    pub(in crate::state) fn request_copy(&mut self, id: &[u8], node: &[u8], changes: &mut Changes) {
        let Some(checkpoint) = self.checkpoints.find(id) else { return };
        let is_there =
            checkpoint.holders.iter().chain(&checkpoint.fetchers).any(|other| other == node);
        let is_allowed = self.node_serves(node, &checkpoint.project);
        if !checkpoint.parts.is_empty() && !is_there && is_allowed {
            self.edit_checkpoint(id, changes, |checkpoint| checkpoint.fetchers.push(node.to_vec()));
        }
    }

    /// Tells the only holder of a checkpoint to check its copy, if an attempt to get it has failed.
    ///
    /// The last holder stays on record even if it fails its own check. When another node then gets the
    /// data, that holder would count as the second copy, and no real one would be made.
    pub(super) fn recheck_doubtful_holder(
        &mut self,
        checkpoint: &Checkpoint,
        changes: &mut Changes,
    ) {
        let [holder] = checkpoint.holders.as_slice() else { return };
        let is_doubtful = self.has_revised_rules() && !checkpoint.problem.is_empty();
        let can_check = self.node_record(holder).is_some_and(is_ready);
        if is_doubtful && can_check && !checkpoint.fetchers.contains(holder) {
            self.edit_checkpoint(&checkpoint.id, changes, |checkpoint| {
                checkpoint.fetchers.push(holder.clone());
            });
        }
    }

    /// If `source` has only one holder, tells that node to check its copies of the named disks in it.
    ///
    /// A sandbox whose disk is not built yet passes the holders of its source on to the disks that it
    /// writes. The last holder stays on record even if it has lost its copy, so without this check a
    /// disk could count a copy that does not exist.
    pub(super) fn recheck_inherited_holder(&mut self, source: &Checkpoint, changes: &mut Changes) {
        let [holder] = source.holders.as_slice() else { return };
        if !self.has_revised_rules() {
            return;
        }

        for part in &source.parts {
            let Some(disk) = self.disks.find(&part.disk_id) else { continue };
            let Some(content) = self.checkpoints.find(&disk.checkpoint_id) else { continue };
            if content.holders.contains(holder) && !content.fetchers.contains(holder) {
                let content_id = content.id.clone();
                self.edit_checkpoint(&content_id, changes, |content| {
                    content.fetchers.push(holder.clone());
                });
            }
        }
    }

    /// Makes a node that has found the content of a checkpoint a holder of each other record that has
    /// the same content and no holder.
    ///
    /// After a recovery, a checkpoint has no holder while a node searches its store for it. A record
    /// that takes over its content in that time inherits none, and nobody searches for that record.
    pub(super) fn share_found_copy(
        &mut self,
        found: &Checkpoint,
        node: &[u8],
        changes: &mut Changes,
    ) {
        if !self.has_revised_rules() {
            return;
        }

        let is_found = |part: &v1::CheckpointPart| {
            found.parts.iter().any(|other| other.manifest == part.manifest)
        };
        let lineages = found.parts.iter().map(|part| &part.lineage);
        let related = lineages.filter_map(|it| self.checkpoints.by_lineage.get(it)).flatten();
        let ids: BTreeSet<Vec<u8>> = related
            .filter_map(|id| self.checkpoints.get(*id))
            .filter(|other| other.holders.is_empty() && !other.in_bucket)
            .filter(|other| other.parts.iter().all(is_found))
            .filter(|other| self.node_serves(node, &other.project))
            .map(|other| other.id.clone())
            .collect();

        for id in ids {
            self.edit_checkpoint(&id, changes, |checkpoint| {
                checkpoint.fetchers.retain(|fetcher| fetcher != node);
                checkpoint.holders.push(node.to_vec());
            });
        }
    }

    /// Tells a node to check all of its copies, and to fetch what is missing. Its name may have
    /// passed to a machine with an empty disk. It remains a holder meanwhile, because its copy may
    /// be the last.
    pub(in crate::state) fn recheck_copies(&mut self, node: NodeId, changes: &mut Changes) {
        let node_id = node.to_vec();
        let unchecked = self.checkpoints.on_node(node).filter(|checkpoint| {
            checkpoint.holders.contains(&node_id) && !checkpoint.fetchers.contains(&node_id)
        });
        for id in unchecked.map(|checkpoint| checkpoint.id.clone()).collect::<Vec<_>>() {
            self.edit_checkpoint(&id, changes, |checkpoint| {
                checkpoint.fetchers.push(node.to_vec());
            });
        }
    }

    /// Requests a copy on the best peer, if the checkpoint needs one.
    pub(in crate::state) fn request_second_copy(
        &mut self,
        id: &[u8],
        choice: PeerChoice,
        changes: &mut Changes,
    ) {
        let checkpoint = self.checkpoints.find(id).filter(|checkpoint| self.lacks_copy(checkpoint));
        let Some(checkpoint) = checkpoint else { return };

        let peer = self.previous_peer(checkpoint).or_else(|| match choice {
            PeerChoice::Best => self.ranked(checkpoint, self.nodes.iter().map(|(id, _)| id)).pop(),
            PeerChoice::Previous => None,
        });
        if let Some(peer) = peer {
            self.request_copy(id, peer.as_bytes(), changes);
        }
    }

    /// Lets the holders of a writer's checkpoint also count for the content of a named disk, which that
    /// checkpoint includes unchanged.
    ///
    /// The content may have only one copy, on a node that has failed. The other copies of the same data
    /// would then be deleted with the writer's checkpoint, once the writer gives the disk up.
    pub(in crate::state) fn add_holders_to_content(
        &mut self,
        checkpoint: &Checkpoint,
        content_id: &[u8],
        changes: &mut Changes,
    ) {
        let Some(content) = self.checkpoints.find(content_id) else { return };
        let staying = content.holders.iter().filter(|node| self.stays(node)).count();
        if staying >= COPIES || content.in_bucket {
            return;
        }

        // A holder that is also a fetcher has not verified its copy since a reboot.
        let mut added = checkpoint.holders.clone();
        added.retain(|node| !checkpoint.fetchers.contains(node) && !content.holders.contains(node));
        if added.is_empty() {
            return;
        }
        self.edit_checkpoint(content_id, changes, |content| {
            content.fetchers.retain(|node| !added.contains(node));
            content.holders.extend(added);
        });
    }

    /// Returns whether a checkpoint should get another copy now.
    pub(crate) fn lacks_copy(&self, checkpoint: &Checkpoint) -> bool {
        let mut holders = checkpoint.holders.iter().filter_map(|node| self.node_record(node));
        let staying = checkpoint.holders.iter().filter(|node| self.stays(node)).count();
        staying < COPIES
            && !is_being_copied(checkpoint)
            && !checkpoint.in_bucket
            && holders.any(is_ready)
            && self.is_worth_copying(checkpoint)
    }

    /// Returns whether a user keeps a checkpoint, or it is the newest of its sandbox or named disk.
    fn is_worth_copying(&self, checkpoint: &Checkpoint) -> bool {
        match (checkpoint.kind(), self.sandbox(&checkpoint.sandbox_id)) {
            (CheckpointKind::Manual | CheckpointKind::BeforeRestore, _) => true,
            (CheckpointKind::Disk, None) => {
                let newest_first = self.checkpoints.of_subject(subject_of(checkpoint)).rev();
                self.is_newest_left(checkpoint, newest_first)
            }
            (_, Some(sandbox)) => {
                interval_s(sandbox) != 0
                    && self.is_newest_left(checkpoint, self.history_of(sandbox))
            }
            (_, None) => false,
        }
    }

    /// Returns whether a checkpoint is in a history, and all newer ones there have been lost.
    fn is_newest_left<'a>(
        &self,
        checkpoint: &Checkpoint,
        mut newest_first: impl Iterator<Item = &'a Checkpoint>,
    ) -> bool {
        let newest = newest_first.find(|other| {
            other.id == checkpoint.id || !self.has_revised_rules() || self.survives(other, &[])
        });
        newest.is_some_and(|newest| newest.id == checkpoint.id)
    }

    /// Returns whether a node can be expected to keep its copies.
    pub(crate) fn stays(&self, node: &[u8]) -> bool {
        self.node_record(node).is_some_and(|record| {
            let is_gone = is_silent(record) && self.now_ms > record.since_ms + SILENCE_MAX_MS;
            let is_in_service = record
                .node
                .as_ref()
                .is_some_and(|node| !node.declared_lost && !node.released && node.drain.is_none());
            !is_gone && is_in_service
        })
    }

    /// Returns the node that has the previous checkpoint, and so needs only the difference.
    fn previous_peer(&self, checkpoint: &Checkpoint) -> Option<NodeId> {
        let newest_first = self.checkpoints.of_subject(subject_of(checkpoint)).rev();
        let mut holders = newest_first.flat_map(|other| &other.holders);
        let peer = holders.find(|node| {
            self.node_record(node).is_some_and(|record| may_store(record, checkpoint, 0))
        });
        NodeId::try_from(peer?.as_slice()).ok()
    }

    /// Returns some nodes that could get a copy, the best one last.
    pub(crate) fn peers(&self, checkpoint: &Checkpoint) -> Vec<NodeId> {
        let key = format!("{:x?}", subject_of(checkpoint));
        let following = self.nodes.ring.following(&key).filter(|id| {
            self.nodes.get(*id).is_some_and(|record| may_store(record, checkpoint, 0))
        });
        self.ranked(checkpoint, following.take(PEERS_EXAMINED_MAX))
    }

    /// Returns those of the nodes that could get a copy, the best one last. A node of the sandbox's
    /// pool is best, because the sandbox can be recovered there.
    fn ranked(&self, checkpoint: &Checkpoint, nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let needed_mib = stored_bytes(checkpoint).div_ceil(1 << 20);
        let pool = checkpoint.spec.as_ref().map(|spec| &spec.pool);
        let records = nodes.filter_map(|id| Some((id, self.nodes.get(id)?)));
        let able = records.filter(|(_, record)| may_store(record, checkpoint, needed_mib));
        let mut ranked: Vec<_> = able
            .filter_map(|(id, record)| {
                let node = record.node.as_ref()?;
                let copies = self.checkpoints.by_node.get(&id).map_or(0, |ids| ids.len());
                Some((pool == Some(&node.pool), Reverse(copies), free_disk_mib(node), id))
            })
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., id)| id).collect()
    }

    /// Returns the nodes whose copies of a checkpoint can be given up, one at a time.
    pub(crate) fn surplus_nodes<'record>(
        &self,
        checkpoint: &'record Checkpoint,
    ) -> Vec<&'record Vec<u8>> {
        // A node that cannot be reached will not finish its fetch.
        let mut surplus: Vec<_> = checkpoint
            .fetchers
            .iter()
            .filter(|node| !checkpoint.holders.contains(node) && !self.is_reachable(node))
            .collect();

        let dependable = checkpoint.holders.iter().filter(|node| self.is_dependable(node)).count();
        let is_safe = dependable >= COPIES || checkpoint.in_bucket;

        let sandbox = self.sandbox(&checkpoint.sandbox_id);
        for node in &checkpoint.holders {
            let runs_sandbox = sandbox.is_some_and(|sandbox| {
                sandbox.node_id == *node
                    || sandbox.relocation().is_some_and(|moving| moving.node_id == *node)
            });
            if runs_sandbox {
                continue;
            }

            let is_removed = self.node_record(node).is_none();
            if is_removed || dependable > COPIES || (is_safe && !self.stays(node)) {
                surplus.push(node);
            }
        }
        surplus
    }

    fn is_reachable(&self, node: &[u8]) -> bool {
        self.node_record(node).is_some_and(is_ready)
    }

    /// Returns whether a holder's copy can be counted on when another is given up.
    fn is_dependable(&self, node: &Vec<u8>) -> bool {
        // A restored backup may name holders that have given their copies up since.
        let is_unconfirmed =
            self.recovery.iter().any(|recovery| recovery.awaited_inventories.contains(node));
        self.stays(node) && self.is_reachable(node) && !is_unconfirmed
    }

    /// Iterates over the checkpoints that matter, and that no node has for which `is_safe` is true.
    /// They would be lost with this node, which `is_safe` must exclude.
    pub(crate) fn checkpoints_only_on(
        &self,
        id: NodeId,
        is_safe: impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = &Checkpoint> {
        self.checkpoints.on_node(id).filter(move |checkpoint| {
            let holders = checkpoint.holders.iter();
            let mut holders = holders.filter_map(|node| NodeId::try_from(node.as_slice()).ok());
            let matters = self.is_worth_copying(checkpoint)
                || self
                    .sandbox(&checkpoint.sandbox_id)
                    .is_some_and(|sandbox| needs(sandbox, checkpoint));
            matters && !checkpoint.in_bucket && !holders.any(&is_safe)
        })
    }

    /// Returns whether the leader will have a checkpoint copied to a node that stays.
    pub(crate) fn can_rescue(&self, checkpoint: &Checkpoint) -> bool {
        self.is_worth_copying(checkpoint)
            && (is_being_copied(checkpoint) || !self.peers(checkpoint).is_empty())
    }

    /// Returns whether autoscaling keeps `other` for longer than the empty node `id`. Of several
    /// empty nodes with the only copies, the first one is kept.
    pub(crate) fn outlasts(&self, other: NodeId, id: NodeId) -> bool {
        let is_busy = self.sandboxes.on_node(other).next().is_some();
        other != id && self.stays(other.as_bytes()) && (is_busy || other < id)
    }

    /// Returns whether releasing a node could lose a checkpoint.
    pub(crate) fn has_last_copy(&self, id: NodeId) -> bool {
        self.checkpoints_only_on(id, |other| self.outlasts(other, id)).next().is_some()
    }
}

fn may_store(record: &NodeRecord, checkpoint: &Checkpoint, needed_mib: u64) -> bool {
    let Some(node) = &record.node else { return false };
    let is_open = !node.cordoned && !node.released && !node.embedded;

    checkpoint.state() == CheckpointState::Ready
        && is_ready(record)
        && is_open
        && keeps_checkpoints(node)
        && serves(node, &checkpoint.project)
        && !checkpoint.holders.contains(&node.id)
        && free_disk_mib(node) >= needed_mib
}

fn free_disk_mib(node: &v1::Node) -> u64 {
    limits_of(node).minus(reserved_of(node)).disk_mib
}

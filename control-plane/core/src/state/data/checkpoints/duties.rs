//! A node's view of checkpoints: its duties, and the keys and peers that they entitle it to.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, Checkpoint, CheckpointKind, NodeFeature, OnNodeLoss};

use super::removed::is_of_removed_disk;
use super::{checkpoint_id, is_complete, is_pending, no_checkpoint, nodes_of, subject_of};
use crate::capacity::dedication::is_dedicated;
use crate::refusal::Refusal;
use crate::state::State;
use crate::state::data::storage::{needed_ids, source_ids};
use crate::state::fleet::nodes::{is_declared_lost, is_ready};

/// A checkpoint that a node may work on.
#[derive(Debug, Clone, PartialEq)]
pub struct Opened {
    /// The record.
    pub checkpoint: Checkpoint,
    /// The lineages whose keys the node may have. A node that only keeps a copy gets none.
    pub keyed_lineages: Vec<Vec<u8>>,
    /// The other nodes with a copy, those that respond first.
    pub holders: Vec<NodeId>,
}

impl State {
    /// Returns all checkpoints that a node must take, fetch or keep.
    pub fn checkpoint_duties(&self, node: NodeId) -> v1::CheckpointDuties {
        let sandboxes = self.sandboxes.on_node(node).filter_map(|id| self.sandbox(id.as_bytes()));
        let sources = sandboxes.flat_map(needed_ids).filter_map(|id| self.checkpoints.find(id));
        let sources = sources.filter(|source| self.node_serves(node.as_bytes(), &source.project));
        let all = self.checkpoints.on_node(node).chain(sources);
        let all: BTreeMap<_, _> = all.map(|checkpoint| (&checkpoint.id, checkpoint)).collect();

        let node = node.to_vec();
        let keeps_catalog = self.node_has(&node, NodeFeature::Inventory);
        let mut duties = v1::CheckpointDuties::default();
        for checkpoint in all.into_values() {
            if is_of_removed_disk(checkpoint) && !is_complete(checkpoint) {
                duties.removed_disks.push(checkpoint.sandbox_id.clone());
            }
            if checkpoint.state() == v1::CheckpointState::SetAside {
                continue;
            }
            if is_pending(checkpoint) {
                duties.take.push(self.order_for(checkpoint));
                continue;
            }

            let is_ready = self.is_kept_ready(checkpoint, &node);
            duties.hold.push(v1::CheckpointCopy {
                checkpoint_id: checkpoint.id.clone(),
                parts: checkpoint.parts.clone(),
                fetch: checkpoint.fetchers.contains(&node),
                // The node's session numbers its requests.
                fetch_id: 0,
                ready_for: if is_ready { checkpoint.sandbox_id.clone() } else { Vec::new() },
                record: if keeps_catalog { Some(for_catalog(checkpoint, &node)) } else { None },
                disk: if keeps_catalog {
                    self.disks.find(subject_of(checkpoint)).map(identity_of)
                } else {
                    None
                },
            });
        }
        duties
    }

    fn order_for(&self, checkpoint: &Checkpoint) -> v1::CheckpointOrder {
        // The new checkpoint of each lineage builds on the newest one that its node has.
        let parents = lineages_of_order(checkpoint).into_iter().filter_map(|lineage| {
            let newest_first = self.checkpoints.of_subject(&checkpoint.sandbox_id).rev();
            let on_node = newest_first.filter(|other| other.holders.contains(&checkpoint.node_id));
            on_node.flat_map(|other| &other.parts).find(|part| part.lineage == lineage).cloned()
        });

        // An upload would lengthen a move's downtime, and a removed disk is charged to nobody. A
        // dedicated node has no credentials for the bucket, which all projects share.
        let node = self.node_record(&checkpoint.node_id).and_then(|record| record.node.as_ref());
        let to_bucket =
            !matches!(checkpoint.kind(), CheckpointKind::Move | CheckpointKind::Removed)
                && !node.is_some_and(is_dedicated);

        v1::CheckpointOrder {
            checkpoint_id: checkpoint.id.clone(),
            sandbox_id: checkpoint.sandbox_id.clone(),
            epoch: checkpoint.epoch,
            stopped: checkpoint.stopped_generation != 0,
            to_bucket,
            parents: parents.collect(),
            displaced: checkpoint.displaced,
        }
    }

    /// Returns whether a node keeps a disk file with this checkpoint, to start its sandbox quickly.
    fn is_kept_ready(&self, checkpoint: &Checkpoint, node: &Vec<u8>) -> bool {
        let Some(sandbox) = self.sandbox(&checkpoint.sandbox_id) else { return false };
        if sandbox.node_id == *node {
            return is_complete(checkpoint) && source_ids(sandbox).contains(&checkpoint.id);
        }

        let is_target = sandbox.relocation().is_some_and(|moving| moving.node_id == *node);
        let policy = sandbox.spec.as_ref().map(v1::SandboxSpec::on_node_loss);
        if !is_target && policy != Some(OnNodeLoss::Restore) {
            return false;
        }

        let newest_there = self
            .history_of(sandbox)
            .find(|other| other.holders.contains(node) || other.fetchers.contains(node));
        newest_there.is_some_and(|newest| newest.id == checkpoint.id)
    }

    /// Returns a checkpoint for a node that has a duty for it, or that has its sandbox.
    pub fn open_checkpoint(&self, node: NodeId, id: &[u8]) -> Result<Opened, Refusal> {
        let id = checkpoint_id(id)?;
        let checkpoint = self.checkpoints.get(id).ok_or_else(|| no_checkpoint(&id.to_string()))?;
        let sandbox = self.sandbox(&checkpoint.sandbox_id);
        let has_sandbox = sandbox.is_some_and(|sandbox| sandbox.node_id == node.as_bytes());
        let has_duty = has_sandbox || nodes_of(checkpoint).any(|other| other == node);
        if !has_duty || !self.node_serves(node.as_bytes(), &checkpoint.project) {
            return Err(no_checkpoint(&id.to_string()));
        }

        // A recovery fails the checkpoints that were pending in its backup, but a sandbox may have been
        // moved with one of them since. Until an inventory completes that record, it has no parts, and
        // the node would build an empty disk from it.
        if checkpoint.state() == v1::CheckpointState::Failed {
            return Err(no_checkpoint(&id.to_string()));
        }

        // A node that only stores a copy gets no keys, and so cannot read it.
        let keyed_lineages = if is_pending(checkpoint) {
            lineages_of_order(checkpoint)
        } else if has_sandbox || self.is_kept_ready(checkpoint, &node.to_vec()) {
            checkpoint.parts.iter().map(|part| part.lineage.clone()).collect()
        } else {
            Vec::new()
        };

        let holders = checkpoint.holders.iter();
        let holders = holders.filter_map(|holder| NodeId::try_from(holder.as_slice()).ok());
        let mut holders: Vec<_> = holders
            .filter(|holder| *holder != node)
            .filter(|holder| {
                self.nodes.get(*holder).is_some_and(|record| !is_declared_lost(record))
            })
            .collect();
        holders.sort_by_key(|holder| !self.nodes.get(*holder).is_some_and(is_ready));
        Ok(Opened { checkpoint: checkpoint.clone(), keyed_lineages, holders })
    }

    /// Returns the manifests of all checkpoints in these lineages.
    pub fn bucket_roots(&self, lineages: &[Vec<u8>]) -> v1::ListBucketRootsResponse {
        let wanted: BTreeSet<&Vec<u8>> = lineages.iter().collect();
        let mut parts = Vec::new();
        for lineage in wanted {
            let ids = self.checkpoints.by_lineage.get(lineage).into_iter().flatten();
            let all = ids.filter_map(|id| self.checkpoints.get(*id)).flat_map(|it| &it.parts);
            parts.extend(all.filter(|part| part.lineage == *lineage).cloned());
        }

        let windows = self.forgotten.iter().map(|window| window.until_ms);
        v1::ListBucketRootsResponse {
            parts,
            forgotten_until_ms: windows.max().unwrap_or(0),
            ..Default::default()
        }
    }

    /// Returns the one node that collects the bucket, unless all nodes are too old for that duty.
    pub(crate) fn bucket_collector(&self) -> Option<NodeId> {
        let mut ready = self.nodes.iter().filter(|(_, record)| is_ready(record)).map(|(id, _)| id);
        ready.find(|id| self.node_has(id.as_bytes(), NodeFeature::Bucket))
    }
}

/// Returns the record that a node stores, without what changes with other nodes' copies.
fn for_catalog(checkpoint: &Checkpoint, node: &Vec<u8>) -> Checkpoint {
    Checkpoint {
        parts: Vec::new(),
        holders: checkpoint.holders.iter().filter(|holder| *holder == node).cloned().collect(),
        fetchers: Vec::new(),
        problem: String::new(),
        ..checkpoint.clone()
    }
}

/// Returns the fields of a disk that its use does not change.
fn identity_of(disk: &v1::Disk) -> v1::Disk {
    let v1::Disk { id, name, project, owner, size_mib, grows, .. } = disk.clone();
    v1::Disk { id, name, project, owner, size_mib, grows, ..Default::default() }
}

fn lineages_of_order(checkpoint: &Checkpoint) -> Vec<Vec<u8>> {
    let mounts = checkpoint.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
    let named = mounts.map(|mount| mount.disk_id.clone());
    std::iter::once(checkpoint.sandbox_id.clone()).chain(named).collect()
}

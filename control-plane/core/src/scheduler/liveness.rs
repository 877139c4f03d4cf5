//! Node liveness: detects unresponsive nodes and decides when their sandboxes can be rescheduled.
//!
//! Heartbeats are the leader's soft state; only state transitions become commands. A new leader
//! allows every node a full lease from its election, because its predecessor may have just granted
//! one. `scheduler::reschedule` handles the sandboxes of lost nodes.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::limits::{LEASE_MARGIN, NODE_LEASE};
use towline_proto::v1::{NodeState, SetNodeStateCommand};

use crate::planted::{Planted, is_planted};
use crate::state::State;
use crate::state::fleet::nodes::{is_declared_lost, is_released, is_silent};

/// Duration of the lease that each heartbeat response grants.
pub(crate) const LEASE_MS: u64 = NODE_LEASE.as_secs() * 1000;
/// Time without heartbeats after which a node's lease has certainly expired, allowing 0.1% clock
/// drift.
const LOST_MS: u64 = LEASE_MS + LEASE_MS / 1000 + LEASE_MARGIN.as_secs() * 1000;
/// If several nodes, and more than one in this many, are unresponsive, a network partition is
/// assumed.
const PARTITION_RATIO: usize = 3;

/// A node, and the command that changes its state.
type Transition = (NodeId, SetNodeStateCommand);

fn effective_timeout(silence_ms: u64) -> u64 {
    if is_planted(Planted::LeaseIgnored) { 2000 } else { silence_ms }
}

/// Heartbeat times, on the leader's monotonic clock.
#[derive(Debug, Default, Clone)]
pub(crate) struct Liveness {
    leader_since_ms: u64,
    last_heartbeat_ms: BTreeMap<NodeId, u64>,
    /// Transitions proposed and not yet applied.
    proposed: BTreeMap<NodeId, (u64, NodeState)>,
    /// Nodes that were unresponsive at the last scan.
    silent: BTreeSet<NodeId>,
    /// Earliest time at which a transition can be due. Scanning 10,000 nodes blocks the core for
    /// milliseconds.
    next_scan_ms: u64,
}

impl Liveness {
    /// Resets the state when this member becomes leader.
    pub(crate) fn lead(&mut self, mono_ms: u64) {
        *self = Self { leader_since_ms: mono_ms, ..Self::default() };
    }

    pub(crate) fn record_heartbeat(&mut self, node: NodeId, mono_ms: u64) {
        self.last_heartbeat_ms.insert(node, mono_ms);
        if self.silent.contains(&node) {
            self.invalidate();
        }
    }

    /// Forces a full scan on the next call, because nodes may have changed.
    pub(crate) fn invalidate(&mut self) {
        self.next_scan_ms = 0;
    }

    /// Returns whether every node was responsive at the last scan.
    pub(crate) fn all_responsive(&self) -> bool {
        self.silent.is_empty()
    }

    /// Discards a node's heartbeats, so that it must register again.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.last_heartbeat_ms.remove(&node);
        self.invalidate();
    }

    /// Notes that a node's transition has not reached the log, so that the next scan repeats it.
    pub(crate) fn proposal_failed(&mut self, node: NodeId) {
        self.proposed.remove(&node);
        self.invalidate();
    }

    fn silence_ms(&self, node: NodeId, mono_ms: u64) -> u64 {
        let last_ms = self.last_heartbeat_ms.get(&node).copied().unwrap_or(0);
        mono_ms.saturating_sub(last_ms.max(self.leader_since_ms))
    }

    /// Returns the state transitions to propose now. Each is returned once, unless it fails.
    pub(crate) fn transitions(&mut self, state: &State, mono_ms: u64) -> Vec<Transition> {
        if mono_ms < self.next_scan_ms {
            debug_assert_eq!(self.clone().scan(state, mono_ms), [], "a scan was due");
            return Vec::new();
        }
        self.scan(state, mono_ms)
    }

    fn scan(&mut self, state: &State, mono_ms: u64) -> Vec<Transition> {
        let mut transitions = Vec::new();
        let mut longest_ms = 0;
        self.silent.clear();
        self.proposed.retain(|id, _| state.nodes.get(*id).is_some());

        for (id, record) in state.nodes.iter() {
            let Some(node) = &record.node else { continue };
            let silence_ms = self.silence_ms(id, mono_ms);
            if is_silent(record) {
                self.silent.insert(id);
            } else {
                longest_ms = longest_ms.max(silence_ms);
            }

            let to = match (node.state(), silence_ms > effective_timeout(LEASE_MS)) {
                (NodeState::Ready, true) => NodeState::Suspect,
                // A new leader counts the silence from its election, so a short one proves nothing.
                // Only a heartbeat makes a node ready again.
                (NodeState::Suspect, false) if self.last_heartbeat_ms.contains_key(&id) => {
                    NodeState::Ready
                }
                _ => {
                    self.proposed.remove(&id);
                    continue;
                }
            };

            if self.proposed.insert(id, (node.epoch, to)) == Some((node.epoch, to)) {
                continue;
            }
            let command = SetNodeStateCommand {
                node_id: id.to_vec(),
                expect_epoch: node.epoch,
                state: to.into(),
                disk_pressure: None,
            };
            transitions.push((id, command));
        }

        // No node can time out before the one that has been silent for the longest.
        if self.proposed.is_empty() {
            self.next_scan_ms = mono_ms + effective_timeout(LEASE_MS).saturating_sub(longest_ms);
        }
        transitions
    }

    /// Returns the nodes whose leases have expired, so that their sandboxes can be rescheduled.
    ///
    /// A node must also have been declared lost by an operator if a network partition is suspected,
    /// or if its node agent does not enforce leases.
    pub(crate) fn lost(&self, state: &State, mono_ms: u64) -> Vec<NodeId> {
        let fenced = state
            .nodes
            .iter()
            .filter(|(_, record)| record.node.as_ref().is_some_and(|node| !node.embedded));
        let mut count = 0;
        let mut missing = 0;
        let mut silent = Vec::new();
        for (id, record) in fenced {
            // A node that was declared lost or released is no evidence of a partition.
            let counts = usize::from(!is_declared_lost(record) && !is_released(record));
            count += counts;
            if is_silent(record) {
                missing += counts;
                silent.push((id, record));
            }
        }

        let suspects_partition = missing > 1 && missing * PARTITION_RATIO > count;
        let lost = silent.into_iter().filter(|(id, record)| {
            self.silence_ms(*id, mono_ms) > effective_timeout(LOST_MS)
                && record.node.as_ref().is_some_and(|node| {
                    node.declared_lost || !suspects_partition && node.keeps_leases
                })
        });
        lost.map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the indexes of the lost nodes, given each node's state and whether it was declared
    /// lost.
    fn lost_of(nodes: &[(NodeState, bool)]) -> Vec<usize> {
        let mut state = State::default();
        let id = |number: usize| {
            let mut random = [0; 10];
            random[9] = u8::try_from(number).unwrap_or(u8::MAX);
            NodeId::from_parts(1, random)
        };
        for (number, (node_state, declared_lost)) in nodes.iter().enumerate() {
            let node = towline_proto::v1::Node {
                id: id(number).to_vec(),
                name: format!("n{number}"),
                state: (*node_state).into(),
                declared_lost: *declared_lost,
                keeps_leases: true,
                ..Default::default()
            };
            let record = towline_proto::v1::NodeRecord { node: Some(node), ..Default::default() };
            state.nodes.insert(record).expect("a valid record");
        }
        let lost = Liveness::default().lost(&state, LOST_MS + 1);
        (0..nodes.len()).filter(|number| lost.contains(&id(*number))).collect()
    }

    #[test]
    fn nodes_declared_lost_do_not_count_towards_a_partition() {
        const READY: (NodeState, bool) = (NodeState::Ready, false);
        const SILENT: (NodeState, bool) = (NodeState::Suspect, false);
        const DECLARED_LOST: (NodeState, bool) = (NodeState::Suspect, true);
        assert_eq!(lost_of(&[READY, SILENT]), [1]);
        assert_eq!(lost_of(&[READY, READY, READY, SILENT, SILENT]), [0; 0], "partition");
        assert_eq!(
            lost_of(&[READY, DECLARED_LOST, DECLARED_LOST, DECLARED_LOST, SILENT]),
            [1, 2, 3, 4]
        );
        assert_eq!(lost_of(&[READY, DECLARED_LOST, SILENT, SILENT]), [1], "partition");
    }
}

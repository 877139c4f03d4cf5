//! Which nodes are silent, and since when what they had may be placed anew.
//!
//! Heartbeats are the leader's soft state; only the transitions become commands. A new leader gives
//! every node a full lease from its own start: its predecessor may have just granted one. Left out:
//! what becomes of a lost node's sandboxes (`control_plane::replacing`).

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::limits::{LEASE_MARGIN, NODE_LEASE};
use towline_proto::v1::{NodeRecord, NodeState, SetNodeStateCommand};

use crate::planted::{Planted, is_planted};
use crate::state::State;
use crate::state::nodes::{is_declared_lost, is_silent};

/// What a node is promised with each heartbeat's answer.
pub(crate) const LEASE_MS: u64 = NODE_LEASE.as_secs() * 1000;
/// A node that was silent for longer holds no lease, though clocks differ by a thousandth.
const LOST_MS: u64 = LEASE_MS + LEASE_MS / 1000 + LEASE_MARGIN.as_secs() * 1000;
/// When more than one of so many nodes is silent, it is the network.
const MANY: usize = 3;

fn patience(silence_ms: u64) -> u64 {
    if is_planted(Planted::LeaseIgnored) { 2000 } else { silence_ms }
}

/// What the leader heard, on its own monotonic clock.
#[derive(Debug, Default, Clone)]
pub(crate) struct Liveness {
    leader_since_ms: u64,
    heard_ms: BTreeMap<NodeId, u64>,
    /// Transitions proposed and not yet applied.
    proposed: BTreeMap<NodeId, (u64, NodeState)>,
    /// Those that were silent at the last look at all nodes.
    silent: BTreeSet<NodeId>,
    /// No transition is due before: a look at 10,000 nodes holds up everything for milliseconds.
    next_look_ms: u64,
}

impl Liveness {
    /// Starts over: this member leads from now on.
    pub(crate) fn lead(&mut self, mono_ms: u64) {
        *self = Self { leader_since_ms: mono_ms, ..Self::default() };
    }

    pub(crate) fn heard(&mut self, node: NodeId, mono_ms: u64) {
        self.heard_ms.insert(node, mono_ms);
        if self.silent.contains(&node) {
            self.doubt();
        }
    }

    /// Nodes may have changed: all are looked at the next time.
    pub(crate) fn doubt(&mut self) {
        self.next_look_ms = 0;
    }

    /// Whether none was silent when transitions were last asked for.
    pub(crate) fn hears_all(&self) -> bool {
        self.silent.is_empty()
    }

    /// What was heard of it so far does not count: it must register again.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.heard_ms.remove(&node);
        self.doubt();
    }

    fn silence_ms(&self, node: NodeId, mono_ms: u64) -> u64 {
        let heard = self.heard_ms.get(&node).copied().unwrap_or(0);
        mono_ms.saturating_sub(heard.max(self.leader_since_ms))
    }

    /// Transitions to propose now, each once.
    pub(crate) fn transitions(&mut self, state: &State, mono_ms: u64) -> Vec<SetNodeStateCommand> {
        if mono_ms < self.next_look_ms {
            debug_assert_eq!(self.clone().look(state, mono_ms), [], "a look was due");
            return Vec::new();
        }
        self.look(state, mono_ms)
    }

    fn look(&mut self, state: &State, mono_ms: u64) -> Vec<SetNodeStateCommand> {
        let (mut transitions, mut longest_ms) = (Vec::new(), 0);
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
            let to = match (node.state(), silence_ms > patience(LEASE_MS)) {
                (NodeState::Ready, true) => NodeState::Suspect,
                (NodeState::Suspect, false) if self.heard_ms.contains_key(&id) => NodeState::Ready,
                _ => {
                    self.proposed.remove(&id);
                    continue;
                }
            };
            if self.proposed.insert(id, (node.epoch, to)) == Some((node.epoch, to)) {
                continue;
            }
            transitions.push(SetNodeStateCommand {
                node_id: id.to_vec(),
                expect_epoch: node.epoch,
                state: to.into(),
            });
        }
        if self.proposed.is_empty() {
            self.next_look_ms = mono_ms + patience(LEASE_MS).saturating_sub(longest_ms);
        }
        transitions
    }

    /// Nodes that have halted, or can do nothing any more with, what may be placed anew elsewhere.
    /// While many are silent at once only those that an operator declared lost; of node agents that keep
    /// no leases, and so may go on, always.
    pub(crate) fn lost(&self, state: &State, mono_ms: u64) -> Vec<NodeId> {
        let is_fenced = |record: &NodeRecord| record.node.as_ref().is_some_and(|it| !it.embedded);
        let fenced = state.nodes.iter().filter(|(_, record)| is_fenced(record));
        let (mut count, mut missing, mut silent) = (0, 0, Vec::new());
        for (id, record) in fenced {
            // One that was given up says nothing about the network.
            let counts = usize::from(!is_declared_lost(record));
            count += counts;
            if is_silent(record) {
                missing += counts;
                silent.push((id, record));
            }
        }
        let many = missing > 1 && missing * MANY > count;
        let is_lost = |record: &NodeRecord| {
            let node = record.node.as_ref();
            node.is_some_and(|it| it.declared_lost || !many && it.keeps_leases)
        };
        let lost = silent.into_iter().filter(|(id, record)| {
            self.silence_ms(*id, mono_ms) > patience(LOST_MS) && is_lost(record)
        });
        lost.map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So many nodes, each of which is heard or not, and was given up or not.
    fn lost_of(nodes: &[(NodeState, bool)]) -> Vec<usize> {
        let mut state = State::default();
        let id = |number: usize| {
            let mut random = [0; 10];
            random[9] = u8::try_from(number).unwrap_or(u8::MAX);
            NodeId::from_parts(1, random)
        };
        for (number, (heard, declared_lost)) in nodes.iter().enumerate() {
            let node = towline_proto::v1::Node {
                id: id(number).to_vec(),
                name: format!("n{number}"),
                state: (*heard).into(),
                declared_lost: *declared_lost,
                keeps_leases: true,
                ..Default::default()
            };
            let record = NodeRecord { node: Some(node), ..Default::default() };
            state.nodes.insert(record).expect("a good record");
        }
        let lost = Liveness::default().lost(&state, LOST_MS + 1);
        (0..nodes.len()).filter(|number| lost.contains(&id(*number))).collect()
    }

    #[test]
    fn nodes_that_were_given_up_do_not_keep_the_next_one_from_being_replaced() {
        const READY: (NodeState, bool) = (NodeState::Ready, false);
        const SILENT: (NodeState, bool) = (NodeState::Suspect, false);
        const GIVEN_UP: (NodeState, bool) = (NodeState::Suspect, true);
        assert_eq!(lost_of(&[READY, SILENT]), [1]);
        assert_eq!(lost_of(&[READY, READY, READY, SILENT, SILENT]), [0; 0], "it is the network");
        assert_eq!(lost_of(&[READY, GIVEN_UP, GIVEN_UP, GIVEN_UP, SILENT]), [1, 2, 3, 4]);
        assert_eq!(lost_of(&[READY, GIVEN_UP, SILENT, SILENT]), [1], "it is the network");
    }
}

//! The nodes that are worth scoring, and a log of their changes.
//!
//! Scoring a node with GPUs is slow, and most such nodes are full or identical to others. Identical
//! nodes have the same score and the lowest id wins a tie, so only that one is a candidate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;
use towline_proto::ids::NodeId;
use towline_proto::v1;

use crate::capacity::gpus::WHOLE;
use crate::capacity::requirements::{Requirements, complete};
use crate::capacity::resources::Resources;
use crate::planted::{Planted, is_planted};
use crate::scheduler::placement::{View, pending_on};
use crate::state::fleet::nodes::{limits_of, reserved_of};

/// Length of the change log. A class that missed more changes rescans all nodes, which costs about
/// the same.
pub(super) const CHANGES_MAX: usize = 8192;

/// A node as of one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    slot: usize,
    change: u64,
}

/// A summary of free resources, which rules out most nodes that lack room for a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Headroom {
    cpus: u64,
    memory_mib: u64,
    /// Thousandths of the whole GPUs or, without any, of the largest share.
    gpus_milli: u64,
}

impl Headroom {
    /// Returns the least room in which a request can fit.
    pub(super) fn needed_by(want: &Requirements) -> Self {
        let shape = if is_planted(Planted::FitsSkipped) {
            v1::Shape::default()
        } else {
            complete(&want.shape, 1)
        };
        let gpus_milli = want.gpus.as_ref().map_or(0, |gpus| match gpus.share_milli {
            0 if gpus.all => WHOLE.into(),
            0 => u64::from(gpus.count) * u64::from(WHOLE),
            share => share.into(),
        });
        Self { cpus: shape.cpus.into(), memory_mib: shape.memory_mib, gpus_milli }
    }

    fn of(free: Resources) -> Self {
        let whole: u64 = free.gpus.each().filter(|it| *it == WHOLE).map(u64::from).sum();
        let gpus_milli = whole.max(free.gpus.each().max().unwrap_or(0).into());
        Self { cpus: free.cpus, memory_mib: free.memory_mib, gpus_milli }
    }

    fn covers(self, need: Self) -> bool {
        self.gpus_milli >= need.gpus_milli
            && self.cpus >= need.cpus
            && self.memory_mib >= need.memory_mib
    }
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    node: NodeId,
    /// The position of the slot's last change in the log.
    change: u64,
    room: Headroom,
    is_candidate: bool,
}

/// The nodes as of the last `refresh`.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// The nodes to read again. `None`: all of them.
    outdated: Option<BTreeSet<NodeId>>,
    slots: Vec<Slot>,
    vacant: Vec<usize>,
    /// Each node's slot and, if it has GPUs, its profile.
    known: BTreeMap<NodeId, (usize, Option<Vec<u8>>)>,
    /// The nodes of each profile, with their slots.
    groups: BTreeMap<Vec<u8>, BTreeMap<NodeId, usize>>,
    /// The changed slots, newest last.
    log: VecDeque<usize>,
    /// The number of changes dropped from the log.
    dropped: u64,
}

impl Candidates {
    pub(super) fn note(&mut self, node: NodeId) {
        let Some(outdated) = &mut self.outdated else { return };
        outdated.insert(node);
        if outdated.len() > CHANGES_MAX {
            self.outdated = None;
        }
    }

    /// Reads the nodes that were noted.
    pub(super) fn refresh(&mut self, view: View<'_>) {
        let outdated = self.outdated.replace(BTreeSet::new()).unwrap_or_else(|| {
            view.nodes.iter().map(|(id, _)| id).chain(self.known.keys().copied()).collect()
        });
        for id in outdated {
            self.remove(id);
            if let Some(node) = view.nodes.get(id).and_then(|record| record.node.as_ref()) {
                self.insert(id, node, reserved_of(node).plus(pending_on(view, id)));
            }
        }
    }

    fn remove(&mut self, id: NodeId) {
        let Some((slot, profile)) = self.known.remove(&id) else { return };
        self.vacant.push(slot);
        let was_candidate = std::mem::take(&mut self.slots[slot].is_candidate);

        // If the node stood for its group, the next one takes over.
        let Some(profile) = profile else { return };
        let Some(group) = self.groups.get_mut(&profile) else { return };
        group.remove(&id);
        match group.values().next().copied() {
            Some(next) if was_candidate => self.nominate(next),
            Some(_) => {}
            None => drop(self.groups.remove(&profile)),
        }
    }

    fn insert(&mut self, id: NodeId, node: &v1::Node, reserved: Resources) {
        let room = Headroom::of(limits_of(node).minus(reserved));
        let new = Slot { node: id, change: 0, room, is_candidate: false };
        let slot = self.vacant.pop().unwrap_or(self.slots.len());
        match self.slots.get_mut(slot) {
            Some(vacant) => *vacant = new,
            None => self.slots.push(new),
        }

        // A node without GPUs is cheap to score, so it is always a candidate.
        if node.gpus.is_empty() {
            self.known.insert(id, (slot, None));
            return self.nominate(slot);
        }

        // Of the nodes with one profile, only the one with the lowest id is a candidate.
        let profile = profile(node, reserved);
        let group = self.groups.entry(profile.clone()).or_default();
        let first = group.first_key_value().map(|(id, slot)| (*id, *slot));
        group.insert(id, slot);
        self.known.insert(id, (slot, Some(profile)));
        match first {
            Some((first, _)) if first < id => return,
            Some((_, displaced)) => self.slots[displaced].is_candidate = false,
            None => {}
        }
        self.nominate(slot);
    }

    fn nominate(&mut self, slot: usize) {
        self.slots[slot] = Slot { change: self.changes(), is_candidate: true, ..self.slots[slot] };
        self.log.push_back(slot);
        if self.log.len() > CHANGES_MAX {
            self.log.pop_front();
            self.dropped += 1;
        }
    }

    /// Returns the number of changes so far.
    pub(super) fn changes(&self) -> u64 {
        self.dropped + self.log.len() as u64
    }

    /// Returns the number of nodes.
    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    /// Returns whether a node is still a candidate, and unchanged.
    pub(super) fn is_current(&self, candidate: &Candidate) -> bool {
        let slot = &self.slots[candidate.slot];
        slot.is_candidate && slot.change == candidate.change
    }

    /// Iterates over the candidates that have `need` free.
    pub(super) fn all(&self, need: Headroom) -> impl Iterator<Item = Candidate> {
        (0..self.slots.len()).filter_map(move |slot| self.with_room(slot, need))
    }

    /// Like `all`, for the candidates that changed after the first `processed` changes. Returns `None`
    /// if the log is too short.
    pub(super) fn changed_since(
        &self,
        processed: u64,
        need: Headroom,
    ) -> Option<impl Iterator<Item = Candidate>> {
        let first = usize::try_from(processed.checked_sub(self.dropped)?).ok()?;
        Some(self.log.range(first..).zip(processed..).filter_map(move |(slot, change)| {
            self.with_room(*slot, need).filter(|it| it.change == change)
        }))
    }

    fn with_room(&self, slot: usize, need: Headroom) -> Option<Candidate> {
        let Slot { node, change, room, is_candidate } = self.slots[slot];
        if is_candidate && room.covers(need) {
            Some(Candidate { node, slot, change })
        } else {
            None
        }
    }
}

/// Encodes a node without its identity. Nodes with the same profile are equal for placement.
fn profile(node: &v1::Node, reserved: Resources) -> Vec<u8> {
    let gpus = node.gpus.iter().zip(reserved.gpus.each()).map(|(gpu, milli)| v1::Gpu {
        id: String::new(),
        reserved_milli: milli.into(),
        ..gpu.clone()
    });
    let anonymous = v1::Node {
        id: Vec::new(),
        name: String::new(),
        epoch: 0,
        link_endpoint: Default::default(),
        reserved: Some(reserved.into()),
        gpus: gpus.collect(),
        ..node.clone()
    };
    anonymous.encode_to_vec()
}

//! Nodes ranked for each kind of request that came lately, so that a decision costs a look at the nodes
//! that changed since the last one of its kind, not at all of them. Borg calls this equivalence classes
//! and score caching (Verma et al., 2015, section 3.4).
//!
//! It is the leader's soft state and decides nothing by itself: what it finds is what
//! [`place`](crate::scheduler::placement::place) would choose.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use towline_proto::ids::NodeId;

use crate::scheduler::placement::{Placement, Rank, View, Want, room_for};

/// Kinds of requests that are remembered; the one that was not asked for longest makes room.
const KINDS_MAX: usize = 256;
/// Changes that are remembered. A kind that missed more looks at all nodes again, which costs as much.
const CHANGES_MAX: usize = 8192;

/// Which node is best for what.
#[derive(Debug, Default)]
pub struct Ranking {
    kinds: Vec<Kind>,
    /// Nodes that changed, the newest last.
    changes: VecDeque<NodeId>,
    /// Nobody has asked since the newest.
    is_new: bool,
    /// How many changes there were before those.
    forgotten: u64,
    /// Questions so far.
    asked: u64,
}

/// Nodes with room for one kind of request.
#[derive(Debug)]
struct Kind {
    want: Want,
    /// Changes that it has seen; `None` before it has looked at all nodes.
    seen: Option<u64>,
    /// Number of the last question.
    asked: u64,
    /// `Demand::version` by which it was ranked.
    demand: u64,
    /// The first is the best.
    ranked: BTreeSet<(Rank, NodeId)>,
    ranks: BTreeMap<NodeId, Rank>,
}

impl Ranking {
    /// Something about the node, or about what is reserved on it, has changed.
    pub fn note(&mut self, node: NodeId) {
        let again = self.is_new && self.changes.back() == Some(&node);
        if self.kinds.is_empty() || again {
            return;
        }
        self.is_new = true;
        self.changes.push_back(node);
        if self.changes.len() > CHANGES_MAX {
            self.changes.pop_front();
            self.forgotten += 1;
        }
    }

    /// The node that [`place`](crate::scheduler::placement::place) chooses; `None` where no node has room. Every change
    /// since the last question must have been noted.
    pub fn find(&mut self, view: View<'_>, want: &Want) -> Option<Placement> {
        self.asked += 1;
        self.is_new = false;
        let now = self.forgotten + self.changes.len() as u64;
        let at = match self.kinds.iter().position(|kind| kind.want == *want) {
            Some(at) => at,
            None => self.add(want),
        };
        let kind = self.kinds.get_mut(at)?;
        kind.asked = self.asked;
        let look = |id: NodeId| room_for(view, id, want).map(|(rank, _)| rank);
        let demand = view.demand.version();
        let same = std::mem::replace(&mut kind.demand, demand) == demand;
        match kind.seen.filter(|seen| same && *seen >= self.forgotten) {
            Some(seen) => {
                let missed = usize::try_from(now - seen).unwrap_or(usize::MAX);
                // One that changed often is looked at once.
                let changed: BTreeSet<NodeId> =
                    self.changes.iter().rev().take(missed).copied().collect();
                changed.into_iter().for_each(|id| kind.rank(id, look(id)));
            }
            None => {
                kind.ranked.clear();
                kind.ranks.clear();
                view.nodes.iter().for_each(|(id, _)| kind.rank(id, look(id)));
            }
        }
        kind.seen = Some(now);
        let (_, node) = *kind.ranked.first()?;
        room_for(view, node, want).map(|(_, placement)| placement)
    }

    /// A kind that has seen nothing yet.
    fn add(&mut self, want: &Want) -> usize {
        if self.kinds.len() >= KINDS_MAX
            && let Some(oldest) = (0..self.kinds.len()).min_by_key(|at| self.kinds[*at].asked)
        {
            self.kinds.swap_remove(oldest);
        }
        self.kinds.push(Kind {
            want: want.clone(),
            seen: None,
            asked: 0,
            demand: 0,
            ranked: BTreeSet::new(),
            ranks: BTreeMap::new(),
        });
        self.kinds.len() - 1
    }
}

impl Kind {
    /// Puts a node in its place, or out where it has no room.
    fn rank(&mut self, node: NodeId, rank: Option<Rank>) {
        let before = match rank {
            Some(rank) => self.ranks.insert(node, rank),
            None => self.ranks.remove(&node),
        };
        if before == rank {
            return;
        }
        if let Some(before) = before {
            self.ranked.remove(&(before, node));
        }
        if let Some(rank) = rank {
            self.ranked.insert((rank, node));
        }
    }
}

#[cfg(test)]
#[path = "ranking_tests.rs"]
mod tests;

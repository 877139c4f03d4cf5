//! Cached node rankings for recent request classes, so that a decision rescans only the nodes that
//! changed since the last one of its class. Borg calls this equivalence classes and score caching
//! (Verma et al., 2015, section 3.4).
//!
//! The cache is the leader's soft state and does not affect decisions: it returns the same node as
//! [`place`](super::placement::place).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use towline_proto::ids::NodeId;

use crate::scheduler::placement::{Placement, Rank, Requirements, View, try_node};

/// Maximum number of cached classes. The least recently used one is evicted.
const KINDS_MAX: usize = 256;
/// Length of the change log. A class that missed more changes rescans all nodes, which costs about
/// the same.
const CHANGES_MAX: usize = 8192;

/// Node rankings per request class.
#[derive(Debug, Default)]
pub struct Ranking {
    kinds: Vec<Kind>,
    /// The log of changed nodes, newest last.
    changes: VecDeque<NodeId>,
    /// Whether no query has run since the newest change.
    is_new: bool,
    /// The number of changes dropped from the log.
    dropped: u64,
    /// The number of queries so far.
    queries: u64,
}

/// The nodes that fit one request class.
#[derive(Debug)]
struct Kind {
    want: Requirements,
    /// The number of changes processed, or `None` before the first full scan.
    seen: Option<u64>,
    /// The sequence number of the last query.
    queries: u64,
    /// The `Demand::version` that the scores were computed with.
    demand: u64,
    /// The fitting nodes, best first.
    ranked: BTreeSet<(Rank, NodeId)>,
    ranks: BTreeMap<NodeId, Rank>,
}

impl Ranking {
    /// Records a change to a node or to its reservations.
    pub fn note(&mut self, node: NodeId) {
        let again = self.is_new && self.changes.back() == Some(&node);
        if self.kinds.is_empty() || again {
            return;
        }
        self.is_new = true;
        self.changes.push_back(node);
        if self.changes.len() > CHANGES_MAX {
            self.changes.pop_front();
            self.dropped += 1;
        }
    }

    /// Returns the placement that [`place`](super::placement::place) would choose, or `None` if no
    /// node fits. Every change since the last query must have been passed to [`note`](Self::note).
    pub fn find(&mut self, view: View<'_>, want: &Requirements) -> Option<Placement> {
        self.queries += 1;
        self.is_new = false;
        let now = self.dropped + self.changes.len() as u64;
        let at = match self.kinds.iter().position(|kind| kind.want == *want) {
            Some(at) => at,
            None => self.add(want),
        };
        let kind = self.kinds.get_mut(at)?;
        kind.queries = self.queries;
        let score = |id: NodeId| try_node(view, id, want).map(|(rank, _)| rank);
        let demand = view.demand.version();
        let same = std::mem::replace(&mut kind.demand, demand) == demand;
        match kind.seen.filter(|seen| same && *seen >= self.dropped) {
            Some(seen) => {
                let missed = usize::try_from(now - seen).unwrap_or(usize::MAX);
                // Rescore each changed node only once.
                let changed: BTreeSet<NodeId> =
                    self.changes.iter().rev().take(missed).copied().collect();
                changed.into_iter().for_each(|id| kind.rank(id, score(id)));
            }
            None => {
                kind.ranked.clear();
                kind.ranks.clear();
                view.nodes.iter().for_each(|(id, _)| kind.rank(id, score(id)));
            }
        }
        kind.seen = Some(now);
        let (_, node) = *kind.ranked.first()?;
        try_node(view, node, want).map(|(_, placement)| placement)
    }

    /// Adds an empty class and returns its index.
    fn add(&mut self, want: &Requirements) -> usize {
        if self.kinds.len() >= KINDS_MAX
            && let Some(oldest) = (0..self.kinds.len()).min_by_key(|at| self.kinds[*at].queries)
        {
            self.kinds.swap_remove(oldest);
        }
        self.kinds.push(Kind {
            want: want.clone(),
            seen: None,
            queries: 0,
            demand: 0,
            ranked: BTreeSet::new(),
            ranks: BTreeMap::new(),
        });
        self.kinds.len() - 1
    }
}

impl Kind {
    /// Updates a node's score, or removes the node if it no longer fits.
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

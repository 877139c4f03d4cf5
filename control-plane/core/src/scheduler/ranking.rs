//! Cached node rankings for recent request classes, so that a decision rescores only the nodes that
//! changed since the last one of its class. Borg calls this equivalence classes and score caching
//! (Verma et al., 2015, section 3.4).
//!
//! The cache is the leader's soft state and does not affect decisions: it returns the same node as
//! [`place`](super::placement::place).

mod candidates;

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use towline_proto::ids::NodeId;

use self::candidates::{Candidate, Candidates, Room};
use crate::capacity::requirements::Requirements;
use crate::scheduler::placement::{Placement, Rank, View, try_node};

/// Maximum number of cached classes, and of scores in all of them. The least recently used class is
/// evicted.
const KINDS_MAX: usize = 1024;
const SCORES_MAX: usize = 1 << 22;
/// Number of queries between two counts of the scores.
const COUNT_INTERVAL: u64 = 64;

/// Node rankings per request class.
#[derive(Debug, Default)]
pub struct Ranking {
    kinds: Vec<Kind>,
    candidates: Candidates,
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
    /// The fitting nodes, best first. An outdated score stays until it reaches the top.
    ranked: BinaryHeap<Reverse<(Rank, Candidate)>>,
}

impl Ranking {
    /// Records a change to a node or to its reservations.
    pub fn note(&mut self, node: NodeId) {
        self.candidates.note(node);
    }

    /// Returns the placement that [`place`](super::placement::place) would choose, or `None` if no
    /// node fits. Every change since the last query must have been passed to [`note`](Self::note).
    pub fn find(&mut self, view: View<'_>, want: &Requirements) -> Option<Placement> {
        let any = match want.near.is_empty() {
            true => self.best(view, want),
            false => self.best(view, &Requirements { near: Vec::new(), ..want.clone() }),
        };
        // The winner is the best node regardless of image locality, or a node that has the image.
        let nodes = any.into_iter().chain(want.near.iter().copied());
        let placed = nodes.filter_map(|node| try_node(view, node, want));
        placed.min_by_key(|(rank, placed)| (*rank, placed.node)).map(|(_, placed)| placed)
    }

    fn best(&mut self, view: View<'_>, want: &Requirements) -> Option<NodeId> {
        self.queries += 1;
        self.candidates.refresh(view);
        if self.queries.is_multiple_of(COUNT_INTERVAL) {
            while self.kinds.iter().map(|kind| kind.ranked.capacity()).sum::<usize>() > SCORES_MAX {
                self.evict();
            }
        }
        let at = match self.kinds.iter().position(|kind| kind.want == *want) {
            Some(at) => at,
            None => self.add(want),
        };
        let kind = self.kinds.get_mut(at)?;
        kind.queries = self.queries;
        kind.update(view, &self.candidates);
        while let Some(Reverse((_, best))) = kind.ranked.peek() {
            if self.candidates.is_current(best) {
                return Some(best.node);
            }
            kind.ranked.pop();
        }
        None
    }

    /// Adds an empty class and returns its index.
    fn add(&mut self, want: &Requirements) -> usize {
        if self.kinds.len() >= KINDS_MAX {
            self.evict();
        }
        let want = want.clone();
        let ranked = BinaryHeap::new();
        self.kinds.push(Kind { want, seen: None, queries: 0, demand: 0, ranked });
        self.kinds.len() - 1
    }

    fn evict(&mut self) {
        if let Some(oldest) = (0..self.kinds.len()).min_by_key(|at| self.kinds[*at].queries) {
            self.kinds.swap_remove(oldest);
        }
    }
}

impl Kind {
    /// Scores the nodes that changed since the last query, or all of them if the costs changed.
    fn update(&mut self, view: View<'_>, candidates: &Candidates) {
        let demand = view.demand.version();
        let need = Room::needed_by(&self.want);
        let score = |it: Candidate| Some(Reverse((try_node(view, it.node, &self.want)?.0, it)));
        let seen = self.seen.filter(|_| self.demand == demand);
        match seen.and_then(|seen| candidates.changed_since(seen, need)) {
            Some(changed) => self.ranked.extend(changed.filter_map(score)),
            None => self.ranked = candidates.all(need).filter_map(score).collect(),
        }
        if self.ranked.len() > 2 * candidates.len() {
            self.ranked.retain(|Reverse((_, it))| candidates.is_current(it));
        }
        (self.seen, self.demand) = (Some(candidates.changes()), demand);
    }
}

#[cfg(test)]
#[path = "ranking_tests.rs"]
mod tests;

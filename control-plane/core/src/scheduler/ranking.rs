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

use self::candidates::{Candidate, Candidates, Headroom};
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
    processed: Option<u64>,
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
        // The image's nodes are left out of the class, or every image would have a ranking of its own.
        let any = if want.near.is_empty() {
            self.best(view, want)
        } else {
            self.best(view, &Requirements { near: Vec::new(), ..want.clone() })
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
        self.kinds.push(Kind { want, processed: None, queries: 0, demand: 0, ranked });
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
        let need = Headroom::needed_by(&self.want);
        let processed = if self.demand == demand { self.processed } else { None };
        let want = &self.want;
        match processed.and_then(|processed| candidates.changed_since(processed, need)) {
            Some(changed) => self.ranked.extend(changed.filter_map(|it| score(view, want, it))),
            None => {
                self.ranked = candidates.all(need).filter_map(|it| score(view, want, it)).collect();
            }
        }

        // Outdated scores that never reach the top would otherwise accumulate.
        if self.ranked.len() > 2 * candidates.len() {
            self.ranked.retain(|Reverse((_, it))| candidates.is_current(it));
        }
        self.processed = Some(candidates.changes());
        self.demand = demand;
    }
}

/// Returns a candidate's entry in a ranking, if the request fits on it.
fn score(
    view: View<'_>,
    want: &Requirements,
    candidate: Candidate,
) -> Option<Reverse<(Rank, Candidate)>> {
    let (rank, _) = try_node(view, candidate.node, want)?;
    Some(Reverse((rank, candidate)))
}

#[cfg(test)]
#[path = "ranking_tests.rs"]
mod tests;

//! The queue's policy, as a pure function: which waiting work starts now, and which has room reserved.
//!
//! Work is taken in order of priority, then of its project's recent share, and then of age. Whatever
//! fits gets its room. The first that does not fit gets a reservation on the node that is closest to
//! having room for it. Later work must fit beside that reservation, or be sure to end soon.
//!
//! Two rules prevent starvation within a priority. Work that has the reservation keeps it until it
//! starts, however the shares change. And a project whose oldest work has been passed over for
//! [`OVERDUE_MS`] comes first, whatever its share.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use towline_proto::ids::{NodeId, RunSetId};
use towline_proto::v1::Priority;

use super::reservation::{self, Occupant};
use super::shares::Share;
use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::planted::{Planted, is_planted};
use crate::scheduler::placement::{View, try_node};
use crate::scheduler::ranking::Ranking;
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::run_sets::lanes::rank_of;

/// The time after which a project's oldest work comes first regardless of the project's share.
#[doc(hidden)] // internal
pub const OVERDUE_MS: u64 = 30 * 60 * 1000;

/// Other work may use reserved room if its time limit ends within this time of the reservation's
/// start. This is therefore the longest delay that it can cause.
#[doc(hidden)] // internal
pub const PASSING_MS: u64 = 10 * 60 * 1000;

/// Maximum number of different requests for which one plan looks for a reservation in vain. Each such
/// search visits all nodes of the pool.
const FRUITLESS_SEARCHES_MAX: usize = 16;

/// Resources on a node.
#[doc(hidden)] // internal
pub type Room = (NodeId, Resources);

/// A job, an attempt of a run set or a creation that waits for room.
#[derive(Debug, Clone)]
#[doc(hidden)] // internal
pub struct Waiting {
    /// Its run set.
    pub id: RunSetId,
    /// The requirements of each of its sandboxes.
    pub want: Requirements,
    /// The number of sandboxes that must start together.
    pub count: usize,
    /// The only node on which it can run, as a fork can.
    pub node: Option<NodeId>,
    /// The time of its submission.
    pub queued_ms: u64,
    /// The time after which it is stopped, if it has a limit.
    pub time_limit_ms: Option<u64>,
}

/// The work of one project at one priority.
#[derive(Debug, Clone)]
#[doc(hidden)] // internal
pub struct Lane<'a> {
    /// The project.
    pub project: &'a str,
    /// The priority.
    pub priority: Priority,
    /// The project's recent share of the cluster.
    pub share: Share,
    /// The work, oldest first.
    pub waiting: Vec<&'a Waiting>,
}

/// The policy's inputs besides the nodes: their running sandboxes, and the projects' quotas.
#[doc(hidden)] // internal
pub trait Facts {
    /// Returns the sandboxes that have CPUs, memory or GPUs reserved on a node.
    fn occupants(&self, node: NodeId) -> Vec<Occupant>;

    /// Returns whether a project's quota allows this many more sandboxes, with these resources in all.
    fn is_within_quota(&self, project: &str, more: Usage) -> bool;
}

/// The state that one plan of a pool passes on to the next. Losing it only restarts
/// the waits that it measures.
#[derive(Debug, Clone, Default)]
#[doc(hidden)] // internal
pub struct Memory {
    /// The work that has the reservation, and the time since which it has had it.
    holder: Option<(RunSetId, u64)>,
    /// The oldest work of each lane, and the time since which it has waited as the oldest.
    first_since: BTreeMap<RunSetId, u64>,
}

impl Memory {
    /// Returns the work that has the reservation.
    pub(super) fn holder(&self) -> Option<RunSetId> {
        self.holder.map(|(id, _)| id)
    }
}

/// The decisions for one pool. Work that none of the fields names waits for its turn.
#[derive(Debug, Clone, Default)]
#[doc(hidden)] // internal
pub struct Plan {
    /// The work that can start now, in order, with the room for each of its sandboxes.
    pub starts: Vec<(RunSetId, Vec<Room>)>,
    /// The first work that does not fit, with the room that nothing else may take.
    pub reservation: Option<(RunSetId, Vec<Room>)>,
    /// The work that its project's quota does not allow yet.
    pub over_quota: Vec<RunSetId>,
    /// The work that would not fit on the pool's present nodes even if all their sandboxes stopped.
    pub without_node: Vec<RunSetId>,
    /// The indexes of the lanes, in the order in which they are served next.
    pub order: Vec<usize>,
    /// The input for the next plan.
    pub memory: Memory,
}

/// A lane's place in the order. The lowest is served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    priority: Reverse<u8>,
    urgency: Urgency,
    queued_ms: u64,
    lane: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    HasReservation,
    OverdueSince(u64),
    ByShare(u64),
}

/// The result of considering one piece of work.
enum Outcome {
    Starts(Usage),
    Waits,
    OverQuota,
}

/// Decides for the lanes of one pool. `ranking` is only a cache, and must know of every change of
/// `view`.
#[doc(hidden)] // internal
pub fn plan(
    view: View<'_>,
    ranking: &mut Ranking,
    lanes: &[Lane<'_>],
    facts: &impl Facts,
    memory: &Memory,
    now_ms: u64,
) -> Plan {
    let mut planner = Planner {
        view,
        ranking,
        facts,
        memory,
        now_ms,
        in_flight: view.in_flight.clone(),
        started: BTreeMap::new(),
        fruitless: Vec::new(),
        plan: Plan::default(),
    };

    // The holder of the reservation is taken first, even if older work of its lane is still waiting.
    let mut lanes = lanes.to_vec();
    for lane in &mut lanes {
        if let Some(at) = lane.waiting.iter().position(|it| Some(it.id) == memory.holder()) {
            lane.waiting[..=at].rotate_right(1);
        }
        if let Some(first) = lane.waiting.first() {
            let since_ms = memory.first_since.get(&first.id).copied().unwrap_or(now_ms);
            planner.plan.memory.first_since.insert(first.id, since_ms);
        }
    }

    let mut turns: Vec<Turn> =
        (0..lanes.len()).filter_map(|at| planner.turn(&lanes, at, 0)).collect();
    turns.sort();
    planner.plan.order = turns.iter().map(|turn| turn.lane).collect();

    // Each start raises its project's share, so the order of the lanes changes as the plan grows.
    let mut turns: BinaryHeap<_> = turns.into_iter().map(|turn| Reverse((turn, 0))).collect();
    let mut projects_over_quota = BTreeSet::new();
    while let Some(Reverse((Turn { lane: at, .. }, position))) = turns.pop() {
        let lane = &mut lanes[at];
        let waiting = lane.waiting[position];

        let outcome = if projects_over_quota.contains(lane.project) {
            Outcome::OverQuota
        } else {
            planner.consider(lane.project, waiting)
        };
        match outcome {
            Outcome::Starts(usage) => lane.share = lane.share.with(usage),
            Outcome::Waits => {}
            // The rest of the lane waits too, and so do the project's lanes of a lower priority.
            // Otherwise its smaller work would keep the quota in use for ever.
            Outcome::OverQuota => {
                projects_over_quota.insert(lane.project);
                planner.plan.over_quota.extend(lane.waiting[position..].iter().map(|it| it.id));
                continue;
            }
        }

        if let Some(turn) = planner.turn(&lanes, at, position + 1) {
            turns.push(Reverse((turn, position + 1)));
        }
    }

    planner.finish()
}

struct Planner<'a, F> {
    view: View<'a>,
    ranking: &'a mut Ranking,
    facts: &'a F,
    memory: &'a Memory,
    now_ms: u64,
    /// The view's proposed reservations, together with the room that this plan has given out.
    in_flight: BTreeMap<NodeId, Resources>,
    /// The resources that this plan has granted to each project or reserved for it.
    started: BTreeMap<String, Usage>,
    /// The work for which no reservation was possible.
    fruitless: Vec<Waiting>,
    plan: Plan,
}

impl<F: Facts> Planner<'_, F> {
    /// Returns the turn of the work at a position of a lane, if there is any.
    fn turn(&self, lanes: &[Lane<'_>], at: usize, position: usize) -> Option<Turn> {
        let lane = &lanes[at];
        let waiting = lane.waiting.get(position)?;
        let first_since_ms = self.plan.memory.first_since.get(&waiting.id).copied();

        let urgency = match first_since_ms {
            _ if self.memory.holder() == Some(waiting.id) => Urgency::HasReservation,
            Some(since_ms) if self.now_ms.saturating_sub(since_ms) >= OVERDUE_MS => {
                Urgency::OverdueSince(since_ms)
            }
            _ => Urgency::ByShare(lane.share.dominant()),
        };
        let priority = Reverse(rank_of(lane.priority));
        Some(Turn { priority, urgency, queued_ms: waiting.queued_ms, lane: at })
    }

    fn consider(&mut self, project: &str, waiting: &Waiting) -> Outcome {
        let rooms = self.find_rooms(waiting).or_else(|| self.find_reserved_rooms(waiting));

        // Without room, the size that it would get is unknown, so its smallest size counts.
        let usage = match &rooms {
            Some(rooms) => usage_of(rooms),
            None => reservation::least_usage(&waiting.want, waiting.count),
        };
        let total = self.started.get(project).copied().unwrap_or_default().plus(usage);
        if !self.facts.is_within_quota(project, total) {
            self.release(rooms.as_deref().unwrap_or_default());
            return Outcome::OverQuota;
        }

        let Some(rooms) = rooms else {
            self.reserve_for(waiting);

            // A reservation includes the quota. If later work of the project used that up, the holder
            // would lose its room again.
            if self.plan.memory.holder() == Some(waiting.id) {
                self.started.insert(project.to_owned(), total);
            }
            return Outcome::Waits;
        };

        self.started.insert(project.to_owned(), total);
        self.plan.memory.first_since.remove(&waiting.id);
        self.plan.starts.push((waiting.id, rooms));
        Outcome::Starts(usage)
    }

    /// Takes room for all of the work's sandboxes, or for none.
    fn find_rooms(&mut self, waiting: &Waiting) -> Option<Vec<Room>> {
        let mut rooms = Vec::new();
        for _ in 0..waiting.count {
            let view = View { in_flight: &self.in_flight, ..self.view };
            let placed = match waiting.node {
                Some(node) => try_node(view, node, &waiting.want).map(|(_, placed)| placed),
                None => self.ranking.find(view, &waiting.want),
            };
            let Some(placed) = placed else {
                self.release(&rooms);
                return None;
            };

            let room = (placed.node, placed.takes);
            self.take(&[room]);
            rooms.push(room);
        }
        Some(rooms)
    }

    /// Like [`Self::find_rooms`], but may use the reserved room, if the work is sure to end in time.
    fn find_reserved_rooms(&mut self, waiting: &Waiting) -> Option<Vec<Room>> {
        let (_, since_ms) = self.plan.memory.holder?;
        let end_ms = self.now_ms.saturating_add(waiting.time_limit_ms?);
        if end_ms > since_ms.saturating_add(PASSING_MS) {
            return None;
        }

        let (_, reserved) = self.plan.reservation.clone()?;
        self.release(&reserved);
        let rooms = self.find_rooms(waiting);
        self.take(&reserved);
        rooms
    }

    /// Gives the reservation to work that does not fit, unless earlier work has it.
    fn reserve_for(&mut self, waiting: &Waiting) {
        if self.fruitless.iter().any(|other| needs_the_same(other, waiting)) {
            self.plan.without_node.push(waiting.id);
            return;
        }
        if self.plan.reservation.is_some() || self.fruitless.len() >= FRUITLESS_SEARCHES_MAX {
            return;
        }

        let view = View { in_flight: &self.in_flight, ..self.view };
        let rooms = reservation::choose(view, &waiting.want, waiting.count, waiting.node, |node| {
            self.facts.occupants(node)
        });
        let Some(mut rooms) = rooms else {
            self.fruitless.push(waiting.clone());
            self.plan.without_node.push(waiting.id);
            return;
        };
        if is_planted(Planted::NoReservation) {
            rooms.clear();
        }

        let since_ms = match self.memory.holder {
            Some((holder, since_ms)) if holder == waiting.id => since_ms,
            _ => self.now_ms,
        };
        self.take(&rooms);
        self.plan.memory.holder = Some((waiting.id, since_ms));
        self.plan.reservation = Some((waiting.id, rooms));
    }

    fn take(&mut self, rooms: &[Room]) {
        for (node, amount) in rooms {
            let reserved = self.in_flight.entry(*node).or_default();
            *reserved = reserved.plus(*amount);
            self.ranking.note(*node);
        }
    }

    fn release(&mut self, rooms: &[Room]) {
        for (node, amount) in rooms {
            let reserved = self.in_flight.entry(*node).or_default();
            *reserved = reserved.minus(*amount);
            self.ranking.note(*node);
        }
    }

    fn finish(self) -> Plan {
        // The ranking has seen the room of this plan as taken, but the caller's view does not have it.
        for (_, rooms) in self.plan.starts.iter().chain(&self.plan.reservation) {
            for (node, _) in rooms {
                self.ranking.note(*node);
            }
        }
        self.plan
    }
}

fn usage_of(rooms: &[Room]) -> Usage {
    let each = rooms.iter().map(|(_, takes)| Usage::new(1, *takes));
    each.fold(Usage::default(), Usage::plus)
}

fn needs_the_same(one: &Waiting, other: &Waiting) -> bool {
    one.want == other.want && one.count == other.count && one.node == other.node
}

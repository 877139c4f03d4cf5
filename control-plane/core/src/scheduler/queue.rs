//! The queue, on the leader: gives room to the jobs, attempts and creations that wait for it.
//!
//! The waiting work is replicated, as run sets. The room is not. In each tick the leader plans every
//! pool anew with [`policy::plan`], and adds the room of that plan to its proposed reservations. All
//! other placements therefore see it as taken. The work that it is meant for gets it back for the
//! moment in which it is placed, in [`Scheduler::in_turn`].

mod admission;
mod creations;
mod overtaking;
#[doc(hidden)] // internal
pub mod policy;
#[doc(hidden)] // internal
pub mod reservation;
#[doc(hidden)] // internal
pub mod shares;
mod status;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{NodeId, RunSetId, SandboxId};
use towline_proto::v1::{self, QueueObstacle};

pub(crate) use self::admission::limit_priority;
use self::creations::Callers;
pub(super) use self::overtaking::reserved_for_queue;
use self::policy::{Facts, Lane, Memory, Room};
use self::reservation::{Occupant, least_usage};
use self::shares::{Shares, capacity_of};
use self::waiting::{Prepared, Window};
use crate::capacity::dedication::is_unused;
use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::formats::command::internal;
use crate::proposals::Waiter;
use crate::scheduler::placement::{Placement, View, try_node};
use crate::scheduler::{Queries, Scheduler};
use crate::state::State;
use crate::state::fleet::nodes::{reserved_of, take};
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::run_sets::lanes::{LaneKey, attempts_waiting};
use crate::state::workloads::sandboxes::{node_id, shape_of};

/// Interval between two samples of the projects' use.
const SAMPLE_INTERVAL_MS: u64 = 1000;
/// Time for which a sandbox that stops for a restart keeps its room. It includes the guest's shutdown.
const RESTART_MS: u64 = 120_000;

/// The leader's soft state.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    shares: Shares,
    sampled_ms: Option<u64>,
    /// The reservation's holder and the timers from the last plan of each pool.
    memories: BTreeMap<String, Memory>,
    prepared: BTreeMap<RunSetId, Prepared>,
    /// The room of the work that may start now.
    granted: BTreeMap<RunSetId, Vec<Room>>,
    /// The room of the first work in each pool that does not fit yet.
    reserved: BTreeMap<RunSetId, Vec<Room>>,
    restarting: BTreeMap<SandboxId, Restart>,
    /// The room of those of them that have stopped.
    kept: Vec<Room>,
    /// The obstacle of each set that waits for a node or for its quota, as of the last plans.
    obstacles: BTreeMap<RunSetId, QueueObstacle>,
    /// For each project, the resources of its job or creation that has a reservation, or else of the
    /// first one that its quota blocks.
    awaited_quota: BTreeMap<String, Usage>,
    /// The place of each lane in the last plan of its pool.
    lane_order: BTreeMap<LaneKey, usize>,
    /// While work is placed in its turn, the nodes that were granted to it.
    turn: Vec<NodeId>,
    callers: Callers,
}

/// A sandbox that has been stopped only to start again.
#[derive(Debug, Clone, Copy)]
struct Restart {
    /// Its generation before the stop.
    generation: u64,
    /// The time until which it keeps its room.
    until_ms: u64,
}

impl Restart {
    /// Returns whether the sandbox has been neither started again nor removed.
    fn is_unfinished(self, sandbox: &v1::Sandbox) -> bool {
        let has_started = sandbox.generation > self.generation && sandbox.desired().is_up();
        !has_started && !sandbox.is_deleted()
    }
}

impl Queue {
    /// Iterates over all room that the queue has added to the proposed reservations.
    fn rooms(&self) -> impl Iterator<Item = Room> + '_ {
        let of_work = self.granted.values().chain(self.reserved.values()).flatten();
        of_work.chain(&self.kept).copied()
    }

    /// Returns whether the placement in progress is that of work whose turn has come.
    pub(super) fn is_in_turn(&self) -> bool {
        !self.turn.is_empty()
    }
}

impl Scheduler<'_> {
    /// Plans the queue, and returns the sets that may start now, in order. Called once per tick.
    pub(super) fn plan_queue(&mut self) -> Vec<RunSetId> {
        self.sample_shares();
        self.soft.queue.callers.forget_silent(self.now.mono_ms);

        for room in self.soft.queue.rooms() {
            self.proposals.release(room);
        }

        // A creation keeps its room until its client next repeats the request. If it were planned again,
        // it would lose that room to the work that has got the reservation after it.
        let sets = &self.state.run_sets;
        let queue = &mut self.soft.queue;
        queue.granted.retain(|id, _| {
            sets.get(*id).is_some_and(|set| {
                set.kind() == v1::RunSetKind::Creation && attempts_waiting(set) > 0
            })
        });
        for room in queue.granted.values().flatten() {
            self.proposals.reserve(*room);
        }

        queue.reserved.clear();
        queue.obstacles.clear();
        queue.awaited_quota.clear();
        queue.lane_order.clear();
        self.keep_room_for_restarts();

        let windows = self.prepare_windows();
        let mut memories = std::mem::take(&mut self.soft.queue.memories);
        let mut starts = Vec::new();
        for lanes in windows.chunk_by(|one, other| one.key.pool == other.key.pool) {
            let pool = &lanes[0].key.pool;
            let memory = memories.remove(pool).unwrap_or_default();
            starts.extend(self.plan_pool_queue(pool, lanes, &memory));
        }
        starts
    }

    fn plan_pool_queue(
        &mut self,
        pool: &str,
        windows: &[Window],
        memory: &Memory,
    ) -> Vec<RunSetId> {
        self.soft.note_changed_nodes(self.proposals.take_changed());
        let state = self.state;
        let soft = &mut *self.soft;

        let capacity =
            capacity_of(state.nodes.iter().filter_map(|(_, record)| record.node.as_ref()));
        let mut lanes = Vec::new();
        for Window { key, ids } in windows {
            let used = state.sandboxes.used_by(&key.project).computing();
            let prepared = ids.iter().filter_map(|id| soft.queue.prepared.get(id));
            lanes.push(Lane {
                project: &key.project,
                priority: key.priority,
                share: soft.queue.shares.of(&key.project, used, capacity),
                waiting: prepared.filter_map(|it| it.waiting.as_ref().ok()).collect(),
            });
        }

        let in_flight = self.proposals.reserved();
        let view = View { nodes: &state.nodes, in_flight, demand: &soft.demand };
        let facts = ClusterFacts(state);
        let plan = policy::plan(view, &mut soft.ranking, &lanes, &facts, memory, self.now.mono_ms);

        for (id, rooms) in plan.starts.iter().chain(&plan.reservation) {
            for room in rooms {
                self.proposals.reserve(*room);
            }
            self.pending.extend(dedications_for(state, *id, rooms));
        }

        let queue = &mut soft.queue;
        let order = plan.order.iter().enumerate();
        queue.lane_order.extend(order.map(|(place, lane)| (windows[*lane].key.clone(), place)));
        queue.obstacles.extend(plan.over_quota.iter().map(|id| (*id, QueueObstacle::Quota)));
        queue.obstacles.extend(plan.without_node.iter().map(|id| (*id, QueueObstacle::Node)));
        for id in plan.reservation.iter().map(|(id, _)| id).chain(&plan.over_quota) {
            let prepared = queue.prepared.get(id).and_then(|it| it.waiting.as_ref().ok());
            if let (Some(set), Some(waiting)) = (state.run_sets.get(*id), prepared)
                && matches!(set.kind(), v1::RunSetKind::Job | v1::RunSetKind::Creation)
                && !queue.awaited_quota.contains_key(&set.project)
            {
                let needed = least_usage(&waiting.want, waiting.count);
                queue.awaited_quota.insert(set.project.clone(), needed);
            }
        }

        queue.memories.insert(pool.to_owned(), plan.memory);
        queue.reserved.extend(plan.reservation);

        let starts = plan.starts.iter().map(|(id, _)| *id).collect();
        queue.granted.extend(plan.starts);
        starts
    }

    fn sample_shares(&mut self) {
        let now_ms = self.now.mono_ms;
        let queue = &mut self.soft.queue;
        let elapsed_ms = now_ms.saturating_sub(*queue.sampled_ms.get_or_insert(now_ms));
        if elapsed_ms < SAMPLE_INTERVAL_MS {
            return;
        }

        let projects = &self.state.projects.by_name;
        for project in projects.keys() {
            let used = self.state.sandboxes.used_by(project).computing();
            queue.shares.record(project, used, elapsed_ms);
        }
        queue.shares.retain(|project| projects.contains_key(project));
        queue.sampled_ms = Some(now_ms);
    }

    /// Notes that a sandbox is stopped only to start again, so that waiting work does not take its room.
    pub(crate) fn note_restart(&mut self, id: SandboxId) {
        let Some(sandbox) = self.state.sandbox(id.as_bytes()) else { return };
        if !self.state.run_sets.lanes.is_empty() {
            let until_ms = self.now.mono_ms + RESTART_MS;
            self.soft
                .queue
                .restarting
                .insert(id, Restart { generation: sandbox.generation, until_ms });
        }
    }

    fn keep_room_for_restarts(&mut self) {
        let state = self.state;
        let now_ms = self.now.mono_ms;
        let queue = &mut self.soft.queue;
        queue.restarting.retain(|id, restart| {
            let is_unfinished =
                state.sandbox(id.as_bytes()).is_some_and(|it| restart.is_unfinished(it));
            is_unfinished && now_ms < restart.until_ms && !state.run_sets.lanes.is_empty()
        });

        queue.kept.clear();
        let records = queue.restarting.keys().filter_map(|id| state.sandboxes.get(*id));
        for record in records.filter(|record| !record.computing) {
            let Some(sandbox) = &record.sandbox else { continue };
            let Ok(node) = node_id(&sandbox.node_id) else { continue };
            let Some(takes) = takes_at_start(state, sandbox, Resources::default()) else {
                continue;
            };
            queue.kept.push((node, takes));
            self.proposals.reserve((node, takes));
        }
    }

    /// Runs `place` with the room that the queue has for a set made available to it.
    pub(super) fn in_turn<T>(&mut self, id: RunSetId, place: impl FnOnce(&mut Self) -> T) -> T {
        let queue = &mut self.soft.queue;
        let granted = queue.granted.remove(&id).unwrap_or_default();
        queue.turn = granted.iter().map(|(node, _)| *node).collect();

        // A reservation covers more than is free, so it would also hide granted room on the same node.
        let mut lifted = Vec::new();
        for (holder, rooms) in &queue.reserved {
            let in_the_way =
                rooms.iter().filter(|(node, _)| *holder == id || queue.turn.contains(node));
            lifted.extend(in_the_way);
        }
        for room in granted.iter().chain(&lifted) {
            self.proposals.release(*room);
        }

        let result = place(self);

        self.soft.queue.turn.clear();
        for room in lifted {
            self.proposals.reserve(room);
        }
        result
    }

    /// Chooses among the nodes that were granted to the work whose turn it is.
    pub(super) fn find_granted_placement(&self, want: &Requirements) -> Option<Placement> {
        let fitting =
            self.soft.queue.turn.iter().filter_map(|node| try_node(self.view(), *node, want));
        fitting.min_by_key(|(rank, placed)| (*rank, placed.node)).map(|(_, placed)| placed)
    }
}

impl Queries<'_> {
    /// Returns the proposed reservations without the room that the queue keeps for waiting work.
    pub(crate) fn unreserved_in_flight(&self) -> BTreeMap<NodeId, Resources> {
        let mut in_flight = self.proposals.reserved().clone();
        for (node, amount) in self.soft.queue.rooms() {
            if let Some(reserved) = in_flight.get_mut(&node) {
                *reserved = reserved.minus(amount);
            }
        }
        in_flight.retain(|_, reserved| *reserved != Resources::default());
        in_flight
    }
}

/// Returns the commands that bind the unused dedicated nodes on which a set has got room. Later work of
/// another project could otherwise fit beside that room, start first, and take the whole node.
fn dedications_for(state: &State, id: RunSetId, rooms: &[Room]) -> Vec<(Waiter, v1::Command)> {
    let Some(set) = state.run_sets.get(id) else { return Vec::new() };
    let nodes = rooms.iter().map(|(node, _)| *node);
    let unused: BTreeSet<NodeId> =
        nodes.filter(|node| state.dedicated_node(*node).is_some_and(is_unused)).collect();

    let mut commands = Vec::new();
    for node in unused {
        let bind = v1::DedicateNodeCommand { node_id: node.to_vec(), project: set.project.clone() };
        commands.push((Waiter::Internal, internal(v1::command::What::DedicateNode(bind))));
    }
    commands
}

/// Returns what a stopped sandbox would take on its node, if it fits beside `more`.
fn takes_at_start(state: &State, sandbox: &v1::Sandbox, more: Resources) -> Option<Resources> {
    let node = state.node_record(&sandbox.node_id)?.node.as_ref()?;
    let spec = sandbox.spec.as_ref()?;
    let want = Resources::of_shape(&spec.shape.unwrap_or_default()).compute();
    take(node, reserved_of(node).plus(more), want, spec.gpus.as_ref()).ok()
}

struct ClusterFacts<'a>(&'a State);

impl Facts for ClusterFacts<'_> {
    fn occupants(&self, node: NodeId) -> Vec<Occupant> {
        let records = self.0.sandboxes.on_node(node).filter_map(|id| self.0.sandboxes.get(id));
        let computing =
            records.filter(|record| record.computing).flat_map(|record| &record.sandbox);

        let mut occupants = Vec::new();
        for sandbox in computing {
            let ends = !sandbox.run_set.is_empty()
                || sandbox.expires_ms != 0
                || !sandbox.desired().is_up();
            occupants.push(Occupant { takes: shape_of(sandbox), ends });
        }
        occupants
    }

    fn is_within_quota(&self, project: &str, more: Usage) -> bool {
        self.0.within_quota(project, more).is_ok()
    }
}

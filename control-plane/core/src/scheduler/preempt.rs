//! Room for a new sandbox where there is none: others of low priority are stopped for it, and its creation
//! waits until their node has done so.
//!
//! Those give way first whose project has most of the cluster, as dominant resource fairness counts it
//! (Ghodsi et al., NSDI 2011), and of them the youngest. One of low priority displaces another only if its
//! project has less than the other's even then. Who waits is the leader's soft state: its caller asks again.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, Priority, command::What};

use crate::control_plane::ControlPlane;
use crate::input::{Effect, RequestId};
use crate::raft::command::{SHARES, internal};
use crate::raft::proposals::{Creation, Waiter};
use crate::refusal::{Refusal, RefusalKind};
use crate::scheduler::placement::{Rank, Want, room_beside, room_for};
use crate::scheduler::resources::Resources;
use crate::state::nodes::limits_of;
use crate::state::quotas::Used;
use crate::state::sandboxes::shape_of;

/// Most sandboxes that are stopped for one, and creations that wait.
const STOPPED_MAX: usize = 16;
const WAITING_MAX: usize = 100;
/// Most sandboxes that are looked at for one, so that a full cluster refuses quickly.
const YIELDING_MAX: usize = 10_000;
/// Ticks that one waits: a guest gets its time to stop, too.
const WAIT_TICKS: u64 = 600;
/// Ticks that its room is kept when it has gone: it may have lost its connection only, and asks again.
const RETURN_TICKS: u64 = 50;

/// A creation for which room is being made.
#[derive(Debug)]
pub(crate) struct Expectant {
    creation: Creation,
    /// Kept free for it from others.
    room: (NodeId, Resources),
    until: u64,
    /// Nobody waits for the answer: nothing is made that nobody knows of. Its room is kept until then.
    gone: Option<u64>,
}

/// What is stopped on a node: the fewer, the better, and then the better the node.
type Choice = (usize, Rank);

impl ControlPlane {
    /// Has others make room for a creation that found none; gives the refusal back if nobody can.
    pub(crate) fn make_room(&mut self, creation: Creation, why: Refusal) -> Result<(), Refusal> {
        let spec = match creation.specs.as_slice() {
            [spec] if why.kind == RefusalKind::Exhausted && !creation.is_gang => spec,
            _ => return Err(why),
        };
        let full = self.waiting.len() >= WAITING_MAX || self.floor() < SHARES;
        let want = Want::new(spec);
        let Some((room, stopped)) = (!full)
            .then(|| self.who_yields(&want, &creation.key.caller, spec.priority()))
            .flatten()
        else {
            return Err(why);
        };
        // Nobody is stopped for what its project may not have.
        let project = self.state.projects.of_user(&creation.key.caller);
        self.state.within_quota(project, Used::new(1, room.1))?;
        for sandbox in stopped {
            let (id, expect_epoch) = (sandbox.id, sandbox.epoch);
            let preempt = v1::PreemptSandboxCommand { id, expect_epoch };
            self.pending.push((Waiter::Nobody, internal(What::PreemptSandbox(preempt))));
        }
        self.proposals.reserve(room);
        let until = self.ticks + WAIT_TICKS;
        self.waiting.push(Expectant { creation, room, until, gone: None });
        Ok(())
    }

    /// The node where fewest must be stopped, and who that is.
    fn who_yields(
        &self,
        want: &Want,
        caller: &str,
        priority: Priority,
    ) -> Option<((NodeId, Resources), Vec<v1::Sandbox>)> {
        let mut by_node: BTreeMap<NodeId, Vec<&v1::Sandbox>> = BTreeMap::new();
        for (node, record) in self.state.sandboxes.yielding().take(YIELDING_MAX) {
            by_node.entry(node).or_default().extend(&record.sandbox);
        }
        if by_node.is_empty() {
            return None;
        }
        let nodes = self.state.nodes.iter().filter_map(|(_, record)| record.node.as_ref());
        let all = nodes.map(limits_of).fold([0; 3], |sum, node| add(sum, amounts(node)));
        let own = amounts(Resources::of_shape(&want.shape));
        let project = self.state.projects.of_user(caller);
        let own = share(add(self.state.sandboxes.used_by(project).computing(), own), all);
        let mut best: Option<(Choice, (NodeId, Resources), Vec<&v1::Sandbox>)> = None;
        for (node, there) in by_node {
            let others = there.into_iter().filter_map(|sandbox| {
                let has = self.state.sandboxes.used_by(&sandbox.project).computing();
                let left = share(less(has, amounts(shape_of(sandbox))), all);
                (priority != Priority::Low || left > own).then_some((left, sandbox))
            });
            let mut others: Vec<_> = others.collect();
            others.sort_by_key(|(left, it)| Reverse((*left, it.created_ms)));
            let (mut freed, mut stopped) = (Resources::default(), Vec::new());
            for (_, sandbox) in others.into_iter().take(STOPPED_MAX) {
                freed = freed.plus(shape_of(sandbox).compute());
                stopped.push(sandbox);
                let Some((rank, placed)) = room_beside(self.view(), node, want, freed) else {
                    continue;
                };
                let choice = (stopped.len(), rank);
                if best.as_ref().is_none_or(|(best, ..)| choice < *best) {
                    best = Some((choice, (node, placed.takes), stopped));
                }
                break;
            }
        }
        best.map(|(_, room, stopped)| (room, stopped.into_iter().cloned().collect()))
    }

    /// Tries again for those for whom room is being made.
    pub(crate) fn serve_waiting(&mut self, effects: &mut Vec<Effect>) {
        for expectant in std::mem::take(&mut self.waiting) {
            self.proposals.release(expectant.room);
            let want = expectant.creation.specs.first().map(Want::new);
            let fits =
                want.is_some_and(|want| room_for(self.view(), expectant.room.0, &want).is_some());
            let until = expectant.gone.unwrap_or(expectant.until);
            if (!fits || expectant.gone.is_some()) && self.ticks < until {
                self.proposals.reserve(expectant.room);
                self.waiting.push(expectant);
                continue;
            }
            if expectant.gone.is_some() {
                continue;
            }
            let id = expectant.creation.request_id;
            if let Err(refusal) = self.create(expectant.creation) {
                effects.push(Effect::Answer(id, Err(refusal)));
            }
        }
    }

    /// Whoever asks again takes the place of who asked before, and waits for no longer.
    pub(crate) fn waits_already(&mut self, creation: &Creation) -> Option<RequestId> {
        let same = |waiting: &&mut Expectant| waiting.creation.key == creation.key;
        let waiting = self.waiting.iter_mut().find(same)?;
        waiting.gone = None;
        Some(std::mem::replace(&mut waiting.creation.request_id, creation.request_id))
    }

    /// Nobody waits for the answer to a request any more.
    pub(crate) fn abandon(&mut self, id: RequestId) {
        let same = |waiting: &&mut Expectant| waiting.creation.request_id == id;
        if let Some(waiting) = self.waiting.iter_mut().find(same) {
            waiting.gone = Some(waiting.until.min(self.ticks + RETURN_TICKS));
        }
    }

    /// Nobody waits at a member that does not lead.
    pub(crate) fn end_waiting(&mut self, why: &Refusal) -> Vec<Effect> {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        waiting.map(|it| Effect::Answer(it.creation.request_id, Err(why.clone()))).collect()
    }
}

/// CPUs, memory and GPUs: what projects compete for.
fn amounts(of: Resources) -> [u64; 3] {
    [of.cpus, of.memory_mib, of.gpus.total()]
}

fn add(a: [u64; 3], b: [u64; 3]) -> [u64; 3] {
    std::array::from_fn(|at| a[at].saturating_add(b[at]))
}

fn less(a: [u64; 3], b: [u64; 3]) -> [u64; 3] {
    std::array::from_fn(|at| a[at].saturating_sub(b[at]))
}

/// The largest part that somebody has of anything, in millionths.
fn share(of: [u64; 3], all: [u64; 3]) -> u64 {
    let parts = of.into_iter().zip(all).filter(|(_, all)| *all > 0);
    parts.map(|(of, all)| of.saturating_mul(1_000_000) / all).max().unwrap_or(0)
}

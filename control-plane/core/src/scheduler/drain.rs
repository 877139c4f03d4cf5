//! The leader's drain loop. It moves sandboxes off drained nodes, and stops those that cannot move
//! once the deadline has passed.
//!
//! A new leader can resume at any point: moves in progress, and their limit, are in the replicated
//! state.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Desired, Drain, command::What};

use crate::control_plane::ControlPlane;
use crate::planted::{Planted, is_planted};
use crate::raft::command::{DRAINS, internal};
use crate::raft::proposals::Waiter;
use crate::scheduler::placement::Requirements;
use crate::scheduler::resources::Resources;
use crate::state::draining::drain_of;
use crate::state::nodes::is_ready;
use crate::state::replacing::may_be_replaced;
use crate::state::sandboxes::has_ended;

/// Ticks between scans.
const SCAN_INTERVAL_TICKS: u64 = 3;
/// Maximum number of evictions per node in one scan.
const EVICTIONS_MAX: usize = 100;

impl ControlPlane {
    pub(crate) fn drain(&mut self) {
        if !self.may_drain
            || !self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS)
            || self.cluster_version() < DRAINS
        {
            return;
        }
        let drained = |(id, record)| Some((id, *drain_of(record).filter(|_| is_ready(record))?));
        let drained: Vec<(NodeId, Drain)> = self.state.nodes.iter().filter_map(drained).collect();
        self.may_drain = !drained.is_empty();
        for (node, drain) in drained {
            let on_node: Vec<SandboxId> = self.state.sandboxes.on_node(node).collect();
            let mut left = EVICTIONS_MAX;
            for sandbox in on_node {
                if left == 0 {
                    break;
                }
                left -= usize::from(self.propose_eviction(sandbox, &drain));
            }
        }
    }

    /// Proposes to move or stop a sandbox. Returns whether it did.
    fn propose_eviction(&mut self, id: SandboxId, drain: &Drain) -> bool {
        let Some(record) = self.state.sandboxes.get(id) else { return false };
        let Some(sandbox) = &record.sandbox else { return false };
        if self.evicting.contains_key(&id) || record.r#move.is_some() {
            return false;
        }
        let expect_epoch = sandbox.epoch;
        let (node_id, room) = if may_be_replaced(record) {
            let under_way =
                self.evicting.values().filter(|number| **number == drain.number).count();
            let moving = self.state.sandboxes.moving_by(drain.number) + under_way;
            let full = moving >= usize::try_from(drain.at_once).unwrap_or(usize::MAX);
            if full && !is_planted(Planted::DrainUnbounded) {
                return false;
            }
            let near = self.near(&record.image_digest);
            let want = Requirements { near, ..Requirements::of_placed(sandbox.spec.as_ref()) };
            let want = self.under_policy(&sandbox.project, sandbox.spec.as_ref(), want);
            let Some(placed) = self.find_placement(&want) else {
                return false;
            };
            let room = (placed.node, placed.takes);
            self.proposals.reserve(room);
            (placed.node.to_vec(), Some(room))
        } else {
            let over = drain.stop_at_ms != 0 && drain.stop_at_ms <= self.time_ms();
            if !over || sandbox.desired() == Desired::Deleted || has_ended(sandbox) {
                return false;
            }
            if !sandbox.desired().is_up() {
                return false;
            }
            (Vec::new(), None)
        };
        let leave = v1::LeaveNodeCommand { id: id.to_vec(), expect_epoch, node_id };
        self.evicting.insert(id, drain.number);
        self.pending.push((Waiter::Leave(id, room), internal(What::LeaveNode(leave))));
        true
    }

    /// Releases the soft state of an eviction whose proposal was applied or failed.
    pub(crate) fn eviction_settled(&mut self, id: SandboxId, room: Option<(NodeId, Resources)>) {
        self.evicting.remove(&id);
        if let Some(room) = room {
            self.proposals.release(room);
        }
    }
}

//! Rescheduling of sandboxes from lost nodes, where their spec requests it.
//!
//! A node gets no lease while a proposal to move one of its sandboxes is pending. If the proposal
//! is applied, the node must register again and learns of the move first. `liveness` decides which
//! nodes are lost.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, command::What};

use crate::control_plane::ControlPlane;
use crate::raft::command::internal;
use crate::raft::proposals::{Replacement, Waiter};
use crate::scheduler::placement::Requirements;
use crate::scheduler::resources::Resources;
use crate::state::draining::move_target;
use crate::state::nodes::is_ready;
use crate::state::replacing::may_be_replaced;

/// Ticks between scans.
const SCAN_INTERVAL_TICKS: u64 = 5;
/// Number of failed placements after which a scan ends, because the remaining ones would probably
/// fail too.
const FAILED_PLACEMENTS_MAX: usize = 16;

impl ControlPlane {
    pub(crate) fn replace_lost(&mut self) {
        if !self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS) || self.liveness.all_responsive() {
            return;
        }
        let mut failed = 0;
        for node in self.liveness.lost(&self.state, self.now.mono_ms) {
            let on_node: Vec<SandboxId> = self.state.sandboxes.on_node(node).collect();
            for sandbox in on_node {
                failed += usize::from(!self.replace(sandbox, node));
                if failed > FAILED_PLACEMENTS_MAX {
                    return;
                }
            }
        }
    }

    /// Proposes a new node for a sandbox that needs one. Returns `false` if none fits now.
    fn replace(&mut self, id: SandboxId, from: NodeId) -> bool {
        let record = self.state.sandboxes.get(id).filter(|record| may_be_replaced(record));
        let Some(record) = record else { return true };
        let Some(sandbox) = &record.sandbox else { return true };
        if self.replacing.get(&from).is_some_and(|moving| moving.contains(&id)) {
            return true;
        }
        let near = self.near(&record.image_digest);
        let want = Requirements { near, ..Requirements::of_placed(sandbox.spec.as_ref()) };
        let want = self.under_policy(&sandbox.project, sandbox.spec.as_ref(), want);
        let expect_epoch = sandbox.epoch;
        // A sandbox that was already moving has a reservation on its target.
        let is_ready = |to: &NodeId| self.state.nodes.get(*to).is_some_and(is_ready);
        let (to, room) = match move_target(record).filter(is_ready) {
            Some(to) => (to, (to, Resources::default())),
            None => {
                let Some(placed) = self.find_placement(&want) else {
                    return false;
                };
                (placed.node, (placed.node, placed.takes))
            }
        };
        let (id_bytes, node_id) = (id.to_vec(), to.to_vec());
        let command = v1::ReplaceSandboxCommand { id: id_bytes, expect_epoch, node_id };
        self.proposals.reserve(room);
        self.replacing.entry(from).or_default().insert(id);
        let waiter = Waiter::Replace(Replacement { sandbox: id, from, room });
        self.pending.push((waiter, internal(What::ReplaceSandbox(command))));
        true
    }

    /// Releases the soft state of a replacement whose proposal was applied or failed.
    pub(crate) fn replacement_settled(&mut self, replacement: &Replacement) {
        self.proposals.release(replacement.room);
        if let Some(moving) = self.replacing.get_mut(&replacement.from) {
            moving.remove(&replacement.sandbox);
            if moving.is_empty() {
                self.replacing.remove(&replacement.from);
            }
        }
    }
}

//! Places the sandboxes of lost nodes anew, where their spec says so.
//!
//! A node that a sandbox is about to leave gets no lease until that is settled: what it has is either
//! moved, and then it registers anew and is told so first, or it has stayed. Left out: which nodes
//! are lost (`liveness`).

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, command::What};

use crate::control_plane::ControlPlane;
use crate::raft::command::internal;
use crate::raft::proposals::{Replacement, Waiter};
use crate::scheduler::placement::Want;
use crate::scheduler::resources::Resources;
use crate::state::draining::leaves_for;
use crate::state::nodes::is_ready;
use crate::state::replacing::may_be_replaced;

/// Ticks between two looks.
const LOOK_TICKS: u64 = 5;
/// Sandboxes for which no room is found, before a look is given up: the others wait for room, too.
const NO_ROOM_MAX: usize = 16;

impl ControlPlane {
    pub(crate) fn replace_lost(&mut self) {
        if !self.ticks.is_multiple_of(LOOK_TICKS) || self.liveness.hears_all() {
            return;
        }
        let mut without_room = 0;
        for node in self.liveness.lost(&self.state, self.now.mono_ms) {
            let there: Vec<SandboxId> = self.state.sandboxes.on_node(node).collect();
            for sandbox in there {
                without_room += usize::from(!self.replace(sandbox, node));
                if without_room > NO_ROOM_MAX {
                    return;
                }
            }
        }
    }

    /// Proposes another place for a sandbox that needs one; false if there is none now.
    fn replace(&mut self, id: SandboxId, from: NodeId) -> bool {
        let record = self.state.sandboxes.get(id).filter(|record| may_be_replaced(record));
        let Some(record) = record else { return true };
        let Some(sandbox) = &record.sandbox else { return true };
        if self.replacing.get(&from).is_some_and(|moving| moving.contains(&id)) {
            return true;
        }
        let near = self.near(&record.image_digest);
        let want = Want { near, ..Want::of_placed(sandbox.spec.as_ref()) };
        let expect_epoch = sandbox.epoch;
        // One that was leaving the node has room elsewhere already.
        let is_ready = |to: &NodeId| self.state.nodes.get(*to).is_some_and(is_ready);
        let (to, room) = match leaves_for(record).filter(is_ready) {
            Some(to) => (to, (to, Resources::default())),
            None => {
                let Some(placed) = self.find_room(&want) else {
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

    /// It has moved, or it has not.
    pub(crate) fn replaced(&mut self, replacement: &Replacement) {
        self.proposals.release(replacement.room);
        if let Some(moving) = self.replacing.get_mut(&replacement.from) {
            moving.remove(&replacement.sandbox);
            if moving.is_empty() {
                self.replacing.remove(&replacement.from);
            }
        }
    }
}

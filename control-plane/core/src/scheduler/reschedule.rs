//! Rescheduling of sandboxes from lost nodes, where their spec requests it.
//!
//! A node gets no lease while a proposal to move one of its sandboxes is pending. If the proposal
//! is applied, the node must register again and learns of the move first. `liveness` decides which
//! nodes are lost.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, command::What};

use crate::capacity::requirements::Requirements;
use crate::capacity::resources::Resources;
use crate::formats::command::internal;
use crate::proposals::{Replacement, Waiter};
use crate::scheduler::Scheduler;
use crate::scheduler::storage::storage_command;
use crate::state::fleet::draining::move_target;
use crate::state::fleet::nodes::{is_declared_lost, is_ready};
use crate::state::fleet::replacing::may_be_replaced;

/// Ticks between scans.
const SCAN_INTERVAL_TICKS: u64 = 5;
/// Number of failed placements after which a scan ends, because the remaining ones would probably
/// fail too.
const FAILED_PLACEMENTS_MAX: usize = 16;
/// Time that a node has to return after it has suspended its sandboxes, which includes pulling an image.
const RESTART_TIMEOUT_MS: u64 = 10 * 60 * 1000;

impl Scheduler<'_> {
    pub(crate) fn replace_lost(&mut self) {
        if !self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS) || self.soft.liveness.all_responsive() {
            return;
        }

        // Under the old rules, a sandbox's status may report a newer copy than the one that it would be
        // recovered from. Wait for the change to the revised rules.
        if self.awaits_revised_rules() {
            return;
        }

        let mut failed = 0;
        for node in self.soft.liveness.lost(self.state, self.now.mono_ms) {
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
        let Some(record) = self.state.sandboxes.get(id) else { return true };
        let Some(sandbox) = &record.sandbox else { return true };
        if self.soft.replacing.get(&from).is_some_and(|moving| moving.contains(&id)) {
            return true;
        }
        if self.awaits_restart(sandbox, from) {
            return true;
        }

        if !may_be_replaced(record) {
            return self.recover(id, from);
        }

        let room = match move_target(record) {
            // A sandbox that was already moving has a reservation on its target.
            Some(to)
                if self.state.nodes.get(to).is_some_and(is_ready)
                    && sandbox.relocation().is_none() =>
            {
                (to, Resources::default())
            }
            _ => {
                let Some(room) = self.room_to_restart(record, sandbox) else { return false };
                room
            }
        };

        let command = internal(What::ReplaceSandbox(v1::ReplaceSandboxCommand {
            id: id.to_vec(),
            expect_epoch: sandbox.epoch,
            node_id: room.0.to_vec(),
        }));
        self.propose_replacement(Replacement { sandbox: id, from, room }, command);
        true
    }

    /// Chooses a node on which a sandbox starts anew from its image.
    pub(super) fn room_to_restart(
        &mut self,
        record: &v1::SandboxRecord,
        sandbox: &v1::Sandbox,
    ) -> Option<(NodeId, Resources)> {
        let near = self.queries().near(&record.image_digest);
        let want = Requirements { near, ..Requirements::of_placed(sandbox.spec.as_ref()) };
        let want = self.queries().under_policy(&sandbox.project, sandbox.spec.as_ref(), want);
        self.find_placement(&want).map(|placed| (placed.node, placed.takes))
    }

    /// Returns whether a node has suspended a sandbox for a restart, and may yet continue it.
    fn awaits_restart(&self, sandbox: &v1::Sandbox, node: NodeId) -> bool {
        let cause = sandbox.observed.as_ref().map(v1::Observed::cause);
        cause == Some(v1::Cause::Sleep)
            && sandbox.phase() != v1::Phase::Running
            && self.time_ms() < sandbox.since_ms.saturating_add(RESTART_TIMEOUT_MS)
            && !self.state.nodes.get(node).is_some_and(is_declared_lost)
    }

    /// Like `replace`, for a sandbox that is restored from its newest checkpoint. It waits for the
    /// nodes that have that checkpoint, because an older one would lose more than was reported.
    fn recover(&mut self, id: SandboxId, from: NodeId) -> bool {
        let Some(record) = self.state.sandboxes.get(id) else { return true };
        let Some(checkpoint) = self.state.recovery_point(record) else { return true };
        let mut holders = checkpoint.holders.iter().filter_map(|id| self.state.node_record(id));
        if !checkpoint.in_bucket && !holders.any(is_ready) {
            return true;
        }

        let Some(room) = self.target_for(record) else { return false };
        let command =
            storage_command(v1::storage_command::What::Recover(v1::RecoverSandboxCommand {
                id: id.to_vec(),
                expect_epoch: record.sandbox.as_ref().map_or(0, |sandbox| sandbox.epoch),
                node_id: room.0.to_vec(),
                checkpoint_id: checkpoint.id.clone(),
            }));
        self.propose_replacement(Replacement { sandbox: id, from, room }, command);
        true
    }

    fn propose_replacement(&mut self, replacement: Replacement, command: v1::Command) {
        self.proposals.reserve(replacement.room);
        self.soft.replacing.entry(replacement.from).or_default().insert(replacement.sandbox);
        self.pending.push((Waiter::Replace(replacement), command));
    }

    /// Releases the soft state of a replacement whose proposal was applied or failed.
    pub(crate) fn replacement_settled(&mut self, replacement: &Replacement) {
        self.proposals.release(replacement.room);
        if let Some(moving) = self.soft.replacing.get_mut(&replacement.from) {
            moving.remove(&replacement.sandbox);
            if moving.is_empty() {
                self.soft.replacing.remove(&replacement.from);
            }
        }
    }
}

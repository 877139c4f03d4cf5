//! Handles the messages of nodes: registration, heartbeats and observed state.

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, command::What, node_directive::Directive};

use super::{ControlPlane, Read};
use crate::admission::check_spec;
use crate::formats::command::{ADOPTED_RIGHTS, UNRESPONSIVE_GUESTS, internal};
use crate::input::{Effect, SessionId};
use crate::planted::{Planted, is_planted};
use crate::proposals::Waiter;
use crate::scheduler::liveness::LEASE_MS;
use crate::state::fleet::nodes::has_disk_pressure;
use crate::watch::node_sessions::{directive, must_reset};

/// Number of heartbeats that are confirmed without waiting for a tick. Answering a thousand at once
/// would delay requests.
const HEARTBEATS_PER_ROUND: usize = 100;

impl ControlPlane {
    pub(super) fn open_session(
        &mut self,
        id: SessionId,
        node: v1::RegisterNode,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(refusal) = self.redirect_to_leader() {
            effects.push(Effect::EndSession(id, refusal));
            return;
        }

        let new_id = self.new_id();
        let node = self.without_unsupported(node);
        let command = v1::RegisterNodeCommand { id: new_id.to_vec(), node: Some(node) };
        self.pending.push((Waiter::Open(id), internal(What::RegisterNode(command))));
    }

    pub(super) fn heartbeat(
        &mut self,
        id: SessionId,
        beat: v1::Heartbeat,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get(id) else { return };
        self.scheduling.liveness.record_heartbeat(session.node, self.now.mono_ms);

        let recorded = self.state.nodes.get(session.node).is_some_and(has_disk_pressure);
        if beat.disk_pressure != recorded {
            let set = v1::SetNodeStateCommand {
                node_id: session.node.to_vec(),
                expect_epoch: session.epoch,
                disk_pressure: Some(beat.disk_pressure),
                ..Default::default()
            };
            self.pending.push((Waiter::Internal, internal(What::SetNodeState(set))));
        }

        // A lease is granted only after Raft has confirmed that this member still leads. Otherwise a
        // deposed leader could extend the lease of a node whose sandboxes its successor reschedules.
        if is_planted(Planted::LeaseUnconfirmed) {
            return self.renew_lease(id, beat, effects);
        }
        self.reads.beats.push((id, beat));
        if self.reads.beats.len() >= HEARTBEATS_PER_ROUND {
            self.confirm_heartbeats();
        }
    }

    /// Starts to confirm leadership for the waiting heartbeats.
    pub(super) fn confirm_heartbeats(&mut self) {
        let beats = std::mem::take(&mut self.reads.beats);
        if !beats.is_empty() {
            self.reads.fresh.push(Read::Beats(beats));
        }
    }

    /// Renews a node's lease, unless one of its sandboxes is being rescheduled.
    pub(super) fn renew_lease(
        &self,
        id: SessionId,
        beat: v1::Heartbeat,
        effects: &mut Vec<Effect>,
    ) {
        let session = self.sessions.get(id);
        if session.is_none_or(|session| self.scheduling.replacing.contains_key(&session.node)) {
            return;
        }

        let answer =
            v1::HeartbeatAnswer { sent_boottime_ms: beat.sent_boottime_ms, lease_ms: LEASE_MS };
        effects.push(Effect::Directives(id, vec![directive(Directive::Heartbeat(answer))]));
    }

    pub(super) fn observed(
        &mut self,
        id: SessionId,
        batch: v1::ObservedBatch,
        effects: &mut Vec<Effect>,
    ) {
        let Some(session) = self.sessions.get(id) else {
            effects.push(must_reset(id, "this session is not registered"));
            return;
        };

        let mut observed = batch.observed;
        if self.cluster_version() < UNRESPONSIVE_GUESTS {
            // Some members do not support this phase. If it persists, the next session reports it
            // again.
            observed.retain(|observed| observed.phase() != v1::Phase::Unknown);
        }
        self.strip_report(session.node, &mut observed);

        let node_id = session.node.to_vec();
        let node_epoch = session.epoch;
        let command = v1::ReportObservedCommand { node_id, node_epoch, observed };
        let waiter = Waiter::Observed(id, batch.sequence);
        self.pending.push((waiter, internal(What::ReportObserved(command))));
    }

    /// Sends a node its checkpoint duties and its list of images. Both were withheld until it had
    /// reported its inventory, because they replace its own catalog.
    pub(crate) fn inventory_received(&mut self, node: NodeId, effects: &mut Vec<Effect>) {
        effects.extend(self.sessions.inventory_received(&self.state, node));
        self.scheduling.image_placement.note_session(node);
    }

    /// Proposes to adopt a sandbox whose record may have been lost in a recovery.
    pub(super) fn adopt(&mut self, id: SessionId, mut sandbox: v1::ForgottenSandbox) {
        let Some(session) = self.sessions.get(id) else { return };
        let spec = sandbox.desired.as_mut().and_then(|desired| desired.spec.as_mut());
        if spec.is_none_or(|spec| check_spec(spec).is_err()) {
            return;
        }

        let node_id = session.node.to_vec();
        let node_epoch = session.epoch;
        if self.cluster_version() < ADOPTED_RIGHTS {
            sandbox.access = None;
        }

        // After a recovery the owner may be missing from the state. A node that stores the record of
        // rights has already reported the owner, unless they were removed. For an older node, the
        // sandbox is the only evidence of its owner.
        if let Some(desired) = &sandbox.desired
            && !self.state.node_has(&node_id, v1::NodeFeature::Rights)
            && self.state.dedicated_node(session.node).is_none()
        {
            self.restore_owner(desired);
        }

        let command = v1::AdoptSandboxCommand { node_id, node_epoch, sandbox: Some(sandbox) };
        self.pending.push((Waiter::RecoveryReport(id), internal(What::AdoptSandbox(command))));
    }
}

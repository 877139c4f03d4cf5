//! The leader's steps after a recovery: it ends the grace period, and completes the recovery.

use prost::Message as _;
use towline_proto::v1::advance_recovery_command::Step;
use towline_proto::v1::{self, storage_command::What};

use crate::formats::command::{COMMAND_BYTES_MAX, REVISED_RULES, internal};
use crate::formats::negotiated::cluster_version;
use crate::input::SessionId;
use crate::proposals::Waiter;
use crate::scheduler::Scheduler;
use crate::scheduler::storage::storage_command;
use crate::state::cluster::recovery::RECOVERY_LIFE_MS;
use crate::state::cluster::recovery::dedicated_nodes::is_of_dedicated_node;

/// Ticks between scans.
const SCAN_INTERVAL_TICKS: u64 = 5;
/// Bounds of the grace period. It lasts for the minimum even if every known node has reported, because
/// nodes that joined after the backup are missing from the state.
const GRACE_PERIOD_MS: std::ops::RangeInclusive<u64> = 5000..=60 * 1000;

impl Scheduler<'_> {
    pub(crate) fn advance_recovery(&mut self) {
        let state = self.state;
        let Some(recovery) = &state.recovery else { return };
        if recovery.is_complete || !self.ticks.is_multiple_of(SCAN_INTERVAL_TICKS) {
            return;
        }

        let began_ms = *self.soft.grace_began_ms.get_or_insert(self.now.mono_ms);
        let is_reported = state.awaited_nodes().next().is_none() && !state.awaits_bucket();
        if recovery.is_holding {
            let limit_ms =
                if is_reported { GRACE_PERIOD_MS.start() } else { GRACE_PERIOD_MS.end() };
            if self.now.mono_ms - began_ms >= *limit_ms {
                self.propose_recovery_step(Waiter::Internal, Step::EndHold(true), 0);
            }
        } else if is_reported || self.time_ms() >= recovery.since_ms + RECOVERY_LIFE_MS {
            self.propose_recovery_step(Waiter::Internal, Step::Complete(true), 0);
        }
    }

    /// Notes that a node has offered all of its sandboxes.
    pub(crate) fn offers_ended(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get(id) else { return };
        let node = session.node.to_vec();
        if !self.state.recovery.iter().any(|recovery| recovery.awaited_offers.contains(&node)) {
            return;
        }

        let node_epoch =
            if cluster_version(self.state) >= REVISED_RULES { session.epoch } else { 0 };
        self.propose_recovery_step(Waiter::RecoveryReport(id), Step::OffersEnded(node), node_epoch);
    }

    /// Proposes to adopt the rights that a node has stored.
    pub(crate) fn rights_reported(&mut self, id: SessionId, mut rights: Option<v1::RightsRecord>) {
        let Some(session) = self.sessions.get(id) else { return };
        if !self.state.awaits_rights(session.node) {
            return;
        }

        // Most nodes have the same record, and the log needs it only once.
        if let Some(record) = &mut rights
            && record.revision <= self.state.adopted_revision()
            && !is_of_dedicated_node(record)
        {
            *record = v1::RightsRecord { revision: record.revision, ..Default::default() };
        }

        // The log would refuse a larger command, and the recovery would wait for this node forever.
        rights.take_if(|record| record.encoded_len() > COMMAND_BYTES_MAX - 1024);

        let node_id = session.node.to_vec();
        let command = v1::AdoptRightsCommand { node_id, node_epoch: session.epoch, rights };
        let command = internal(v1::command::What::AdoptRights(command));
        self.pending.push((Waiter::RecoveryReport(id), command));
    }

    fn propose_recovery_step(&mut self, waiter: Waiter, step: Step, node_epoch: u64) {
        let command = v1::AdvanceRecoveryCommand { step: Some(step), node_epoch };
        self.pending.push((waiter, storage_command(What::AdvanceRecovery(command))));
    }
}

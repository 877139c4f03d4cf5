//! Sends the record of rights to the nodes, which store it for a recovery.
//!
//! The record can have megabytes, and there can be thousands of nodes. Those that lack the latest one
//! therefore wait in a queue that drains at a bounded rate. A small cluster never reaches that bound,
//! so its nodes get the record in the same step in which the caller gets the response.

use std::collections::{BTreeSet, VecDeque};

use prost::Message as _;
use towline_proto::ids::NodeId;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::{self, command::What, storage_command, supply_chain_command};

use super::node_sessions::{Sessions, directive};
use crate::input::Effect;
use crate::state::State;

/// Approximate limit of what is sent to all nodes together per tick.
const TICK_BYTES: usize = 1 << 20;

/// The leader's soft state.
#[derive(Debug, Default)]
pub(crate) struct RightsFeed {
    /// The directive's content, unless rights have changed since it was encoded.
    current: Option<v1::NodeRights>,
    /// The nodes that lack it, the one that has waited longest first.
    order: VecDeque<NodeId>,
    queued: BTreeSet<NodeId>,
    /// The bytes that count against the budget. Each tick subtracts `TICK_BYTES`.
    sent_bytes: usize,
}

impl RightsFeed {
    /// Notes that a node has opened a session.
    pub(crate) fn note_session(&mut self, node: NodeId) {
        if self.queued.insert(node) {
            self.order.push_back(node);
        }
    }

    /// Notes that rights have changed.
    pub(crate) fn note_change(&mut self, sessions: &Sessions) {
        self.current = None;
        for node in sessions.by_node().keys() {
            self.note_session(*node);
        }
    }

    /// Renews the budget.
    pub(crate) fn tick(&mut self) {
        self.sent_bytes = self.sent_bytes.saturating_sub(TICK_BYTES);
    }

    /// Sends the record to as many of the waiting nodes as the budget allows.
    pub(crate) fn send(&mut self, state: &State, sessions: &Sessions) -> Vec<Effect> {
        let mut effects = Vec::new();
        // Until a recovery has learned the current rights, this member's record may lack revocations
        // that the nodes know of. Its revision would be higher than theirs, so it must not be sent.
        if !self.order.is_empty() && state.has_doubtful_rights() {
            return effects;
        }

        while self.sent_bytes < TICK_BYTES
            && let Some(node) = self.order.pop_front()
        {
            self.queued.remove(&node);
            let Some(session) = sessions.by_node().get(&node) else { continue };

            // A node whose report a recovery still waits for may have a newer record, which must not be
            // overwritten. Adopting its report changes the rights, and that queues the node again.
            if !state.node_has(node.as_bytes(), v1::NodeFeature::Rights)
                || state.awaits_rights(node)
                || state.is_unproven(node)
            {
                continue;
            }

            let rights = match state.dedicated_node(node) {
                Some(dedicated) => state.rights_for_dedicated(dedicated),
                None => self.current.get_or_insert_with(|| rights_of(state)).clone(),
            };
            self.sent_bytes += rights.encoded_len();
            let rights = directive(Directive::Rights(rights));
            effects.push(Effect::Directives(*session, vec![rights]));
        }
        effects
    }
}

fn rights_of(state: &State) -> v1::NodeRights {
    v1::NodeRights { record: state.rights().encode_to_vec(), tenants: Some(state.tenants()) }
}

/// Returns whether a command can change the record of rights in a way that a recovery must learn of.
/// New objects do not count: nodes offer those themselves.
pub(crate) fn affects_rights(command: &v1::Command) -> bool {
    let Some(what) = &command.what else { return false };
    match what {
        What::InitCluster(_)
        | What::CreateToken(_)
        | What::RevokeToken(_)
        | What::UseToken(_)
        | What::RevokeIdentity(_)
        | What::RecordRole(_)
        | What::SignOn(_)
        | What::RemoveUser(_)
        | What::RecordRemoval(_)
        | What::CreateScopedToken(_)
        | What::RevokeScopedToken(_)
        | What::ChangeResource(_)
        | What::SetQuota(_)
        | What::Transfer(_)
        | What::DeleteImage(_)
        | What::DeleteProjectImage(_)
        | What::DedicateNode(_)
        | What::AdoptRights(_) => true,
        What::ChangeSandbox(command) => command.change.iter().any(|change| {
            change.policy.is_some()
                || !change.add_secrets.is_empty()
                || !change.remove_secrets.is_empty()
        }),
        // The rights are adopted before the inventories. A record from in between lacks the owners
        // of the adopted checkpoints, so the recovery of a newer backup would undo their handovers.
        What::Storage(storage) => matches!(
            storage.what,
            Some(
                storage_command::What::DeleteCheckpoint(_)
                    | storage_command::What::DeleteDisk(_)
                    | storage_command::What::Adopt(_)
            )
        ),
        What::SupplyChain(command) => {
            matches!(command.what, Some(supply_chain_command::What::AddKey(_)))
        }

        // A recovery ends all sessions and shares, and nodes report a sandbox's network with it.
        What::ChangeSession(_)
        | What::Share(_)
        | What::SetAllowance(_)
        | What::CreateSandbox(_)
        | What::CreateGang(_)
        | What::ForkSandbox(_)
        | What::SetDesired(_)
        | What::SetExpiry(_)
        | What::RenameFolder(_)
        | What::ResizeSandbox(_)
        | What::BootSandbox(_)
        | What::Sleep(_)
        | What::PreemptSandbox(_)
        | What::StopOverBudget(_)
        | What::ReplaceSandbox(_)
        | What::AdoptSandbox(_)
        | What::CreateRunSet(_)
        | What::StepRunSet(_)
        | What::EndRunSet(_)
        | What::PutImage(_)
        | What::PutProjectImage(_)
        | What::RecordImageUpload(_)
        | What::RegisterNode(_)
        | What::ReportObserved(_)
        | What::SetNodeState(_)
        | What::CordonNode(_)
        | What::LabelNode(_)
        | What::DeclareNodeLost(_)
        | What::RemoveNode(_)
        | What::DrainNodes(_)
        | What::LeaveNode(_)
        | What::ScalePool(_)
        | What::AddMember(_)
        | What::SetMember(_)
        | What::SetKeyRing(_)
        | What::AdvanceTime(_)
        | What::Audit(_)
        | What::ConfigureAudit(_) => false,
    }
}

//! The proof of which machine a node is, after a recovery of a cluster with dedicated nodes.
//!
//! A certificate has only a name. Since the backup, a name may have passed to a machine of another
//! project, and root on a dedicated node may claim that it is a shared one. The encrypted record that a
//! node has stored tells them apart: only shared nodes get the whole record of rights, and a dedicated
//! node gets only its own entry. A node is therefore given nothing until it has returned its record,
//! and is revoked if that does not match. An operator vouches for a machine by enrolling it again.

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, NodeFeature, RightsRecord, TokenRole};

use super::dedicated_nodes::is_of_dedicated_node;
use crate::capacity::dedication::is_dedicated;
use crate::capacity::features;
use crate::refusal::Refusal;
use crate::state::workloads::sandboxes::node_id;
use crate::state::{Changes, State};

/// The features without which a node cannot return its record, or gets its sandboxes before that.
const PROVING_FEATURES: [NodeFeature; 2] = [NodeFeature::Rights, NodeFeature::Inventory];

impl State {
    /// Returns whether a node has not proved that it is the machine that the state takes it for. One
    /// that has failed to is revoked, but its session takes a moment to end.
    pub(crate) fn is_unproven(&self, id: NodeId) -> bool {
        let name = self.node_name(id.as_bytes());
        self.needs_proof(name)
            && (self.awaits_rights(id) || self.revoked.has(TokenRole::Node, name))
    }

    fn needs_proof(&self, name: &str) -> bool {
        let Some(recovery) = &self.recovery else { return false };
        self.pools.has_process_pool() && !recovery.enrolled_nodes.iter().any(|new| new == name)
    }

    /// Refuses the registration of a node that would otherwise escape its proof. `known` is its
    /// previous record.
    pub(in crate::state) fn check_can_prove(
        &self,
        known: Option<&v1::Node>,
        reported: &v1::RegisterNode,
    ) -> Result<(), Refusal> {
        if !self.needs_proof(&reported.name) {
            return Ok(());
        }

        let keeps_record =
            PROVING_FEATURES.iter().all(|feature| reported.features.contains(&i32::from(*feature)));
        let may_register = match known {
            // The records are no longer asked for once the recovery's life has ended.
            None => keeps_record && self.adopted_rights.is_some(),
            Some(_) if self.revoked.has(TokenRole::Node, &reported.name) => false,
            Some(known) if !self.awaits_rights(node_id(&known.id)?) => true,
            Some(known) => keeps_record || is_old_shared_node(known),
        };
        if may_register {
            return Ok(());
        }

        Err(Refusal::precondition(format!(
            "the control plane was recovered, and node `{}` cannot prove that it has not served \
             another project since the backup: enrol it again with a token for its name",
            reported.name
        )))
    }

    /// Revokes a node unless the record that it has returned shows that it is what the state takes it
    /// for. The state must have adopted the record before.
    pub(super) fn judge_proof(
        &mut self,
        id: NodeId,
        record: Option<&RightsRecord>,
        changes: &mut Changes,
    ) {
        let name = self.node_name(id.as_bytes()).to_owned();
        let needs_proof = self.needs_proof(&name);
        if let Some(recovery) = &mut self.recovery {
            recovery.enrolled_nodes.retain(|new| *new != name);
        }
        if !needs_proof {
            return;
        }

        if self.is_proven_by(id, record) {
            // Some of its sandboxes may have been released or placed while it was told nothing.
            changes.desired.extend(self.sandboxes.on_node(id));
        } else {
            self.revoke_unproven(id, changes);
        }
    }

    fn is_proven_by(&self, id: NodeId, record: Option<&RightsRecord>) -> bool {
        let Some(node) = self.dedicated_node(id) else {
            return record.is_some_and(|record| !is_of_dedicated_node(record));
        };

        // A node without a project is closed, and is given nothing anyway.
        let Some(expected) = node.dedication.as_ref().filter(|it| !it.project.is_empty()) else {
            return true;
        };

        let own_record = record.filter(|record| is_of_dedicated_node(record));
        let mut entries = own_record.into_iter().flat_map(|record| &record.dedicated_nodes);
        let entry = entries.find(|entry| entry.name == node.name);
        entry.and_then(|entry| entry.dedication.as_ref()).is_some_and(|stored| {
            stored.project == expected.project
                && stored.project_created_ms == expected.project_created_ms
        })
    }

    /// Revokes the nodes that have not proved themselves by the end of a recovery's life.
    pub(super) fn revoke_unproven_nodes(&mut self, changes: &mut Changes) {
        let awaited = self.recovery.iter().flat_map(|recovery| &recovery.awaited_rights);
        let ids = awaited.filter_map(|id| node_id(id).ok());
        let unproven: Vec<NodeId> =
            ids.filter(|id| self.nodes.get(*id).is_some() && self.is_unproven(*id)).collect();

        for id in unproven {
            self.revoke_unproven(id, changes);
        }
    }

    fn revoke_unproven(&mut self, id: NodeId, changes: &mut Changes) {
        let name = self.node_name(id.as_bytes()).to_owned();

        // A revocation fails only if the list of them is full. A closed node gets nothing new either.
        let revoke = v1::RevokeIdentityCommand { role: TokenRole::Node.into(), name };
        if self.revoke_identity(&revoke, changes).is_err() {
            let closed = v1::Dedication { closed: true, ..Default::default() };
            self.nodes.set_dedication(id, Some(closed));
        }
    }
}

/// Returns whether the state knows a node as a shared one whose release stores no record.
fn is_old_shared_node(node: &v1::Node) -> bool {
    !is_dedicated(node) && features::missing(node, &PROVING_FEATURES).is_some()
}

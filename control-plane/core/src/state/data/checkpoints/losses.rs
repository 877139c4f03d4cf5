//! The consequences of a lost node for the copies that it held, and the switch to the revised rules.
//!
//! Version 28 changed the effect of some older commands, because that effect could lose data. A
//! member must still apply an older log exactly as its author did, or members would diverge. The
//! state therefore records from which entry on the revised rules apply. They begin only when they
//! first matter: when a named disk is saved, a node with copies is lost or removed, or the control
//! plane is recovered. Until then, the cluster can still be downgraded.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::NodeFeature;

use crate::state::fleet::nodes::is_declared_lost;
use crate::state::{ApplyResult, Changes, State};

impl State {
    /// Returns whether commands follow the rules of version 28 for lost copies and recoveries.
    pub(crate) fn has_revised_rules(&self) -> bool {
        self.checkpoints.has_revised_rules
    }

    /// Returns whether a lost node has copies that the older rules would treat wrongly.
    pub(crate) fn needs_revised_rules(&self) -> bool {
        if self.has_revised_rules() {
            return false;
        }
        self.checkpoints
            .by_node
            .keys()
            .any(|node| self.nodes.get(*node).is_none_or(is_declared_lost))
    }

    pub(in crate::state) fn revise_rules(&mut self, changes: &mut Changes) -> ApplyResult {
        self.checkpoints.has_revised_rules = true;
        self.revision += 1;

        // The older rules have ignored the nodes that were lost before now.
        changes.storage.extend(self.sandboxes.with_storage.iter().copied());
        ApplyResult::Nothing
    }

    /// Stops counting the copies of a node that returns after it was declared lost, until it has
    /// checked them.
    ///
    /// An empty machine often takes the name of a lost one. If it counted as a holder before its
    /// check, a lost checkpoint would hide the older one that has survived, and starts from it would
    /// fail for ever. A node that does have a last copy reports it in its inventory.
    pub(in crate::state) fn distrust_copies(&mut self, node: NodeId, changes: &mut Changes) {
        if !self.has_revised_rules() || !self.node_has(node.as_bytes(), NodeFeature::Inventory) {
            return;
        }

        let ids: Vec<_> = self.checkpoints.on_node(node).map(|it| it.id.clone()).collect();
        for id in ids {
            self.edit_checkpoint(&id, changes, |checkpoint| {
                checkpoint.holders.retain(|holder| holder != node.as_bytes());
            });
        }
    }

    /// Recomputes how well sandboxes are protected, after a node with their copies was declared lost
    /// or was removed. Those sandboxes may run on any node.
    pub(in crate::state) fn note_changed_holder(&self, node: NodeId, changes: &mut Changes) {
        if !self.has_revised_rules() {
            return;
        }
        for checkpoint in self.checkpoints.on_node(node) {
            changes.storage.extend(SandboxId::try_from(checkpoint.sandbox_id.as_slice()).ok());
        }
    }
}

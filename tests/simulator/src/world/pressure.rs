//! Nodes that run short of disk space, and the check that nothing is placed on them.

use std::collections::BTreeSet;

use towline_control_core::Effect;
use towline_control_core::raft::command;
use towline_proto::v1::step_run_set_command::Action;
use towline_proto::v1::{self, command::What, storage_command};

use super::{World, wrong};

impl World {
    /// Returns whether a node's disk is full now.
    pub(super) fn is_full(&self, node: usize) -> bool {
        self.now < self.nodes[node].full_until
    }

    /// Returns the ids of the nodes that a member knows to be full, if it is the leader.
    pub(super) fn known_full(&self, member: usize) -> BTreeSet<Vec<u8>> {
        if self.nodes.iter().all(|node| node.full_until == 0) {
            return BTreeSet::new();
        }

        let leader = self.members[member].core.iter().filter(|core| core.leads());
        let records = leader.flat_map(|core| core.state().nodes.iter());
        let nodes = records.filter_map(|(_, record)| record.node.as_ref());
        nodes.filter(|node| node.disk_pressure).map(|node| node.id.clone()).collect()
    }

    /// Checks that a leader's step proposed nothing for a node that was full before and after it.
    pub(super) fn check_targets(
        &self,
        member: usize,
        before: &BTreeSet<Vec<u8>>,
        effects: &[Effect],
    ) -> Result<(), String> {
        let full = before & &self.known_full(member);
        if full.is_empty() {
            return Ok(());
        }

        for effect in effects {
            let Effect::Persist { entries, .. } = effect else { continue };
            for entry in entries.iter().filter(|entry| entry.kind == 0 && !entry.data.is_empty()) {
                for command in command::decode(entry.index, &entry.data).map_err(wrong)?.commands {
                    if targets(&command).into_iter().any(|node| full.contains(node)) {
                        return Err("a sandbox was placed on a full node".to_owned());
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns the nodes that the scheduler chose for a command. A replacement is left out, because it
/// may use a reservation from before the disk filled up.
fn targets(command: &v1::Command) -> Vec<&Vec<u8>> {
    match &command.what {
        Some(What::CreateSandbox(create)) => vec![&create.node_id],
        Some(What::CreateGang(gang)) => gang.sandboxes.iter().map(|one| &one.node_id).collect(),
        Some(What::LeaveNode(leave)) => vec![&leave.node_id],
        Some(What::StepRunSet(v1::StepRunSetCommand {
            action: Some(Action::Copy(node)), ..
        })) => vec![node],
        Some(What::Storage(storage)) => match &storage.what {
            Some(storage_command::What::Relocate(relocate)) => vec![&relocate.node_id],
            Some(storage_command::What::Recover(recover)) => vec![&recover.node_id],
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

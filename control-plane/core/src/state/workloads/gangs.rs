//! Gangs: sandboxes that are created atomically and placed independently.

use towline_proto::v1;

use super::sandboxes::{node_id, reserved_by, sandbox_id};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::{ApplyResult, Changes, State};

/// Maximum number of sandboxes in a gang.
pub const GANG_MAX: usize = 256;

impl State {
    pub(in crate::state) fn create_gang(
        &mut self,
        gang: &v1::CreateGangCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let revision = self.revision;
        let mut created = Vec::new();
        let mut gang_changes = Changes::default();
        for create in &gang.sandboxes {
            match self.create_sandbox(create, &mut gang_changes) {
                Ok(ApplyResult::Sandbox(sandbox)) => created.push(*sandbox),
                Ok(_) => {}
                Err(_) if is_planted(Planted::GangPartial) => {}
                Err(refusal) => {
                    created.iter().for_each(|sandbox| self.roll_back(sandbox));
                    self.revision = revision;
                    return Err(refusal);
                }
            }
        }
        changes.sandboxes.extend(gang_changes.sandboxes);
        changes.desired.extend(gang_changes.desired);
        Ok(ApplyResult::Several(created))
    }

    /// Rolls back a sandbox that this command created. No node or watcher has seen it.
    fn roll_back(&mut self, sandbox: &v1::Sandbox) {
        let created = sandbox_id(&sandbox.id).ok().and_then(|id| self.sandboxes.remove(id));
        if let (Some(record), Ok(node)) = (created, node_id(&sandbox.node_id)) {
            self.nodes.release(node, reserved_by(&record));
        }
    }
}

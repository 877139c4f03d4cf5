//! Sandboxes that are made together or not at all, each on a node of its own choosing.

use towline_proto::v1;

use super::sandboxes::{held_by, node_id, sandbox_id};
use super::{ApplyResult, Changes, State};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;

/// Most sandboxes that are made together.
pub const GANG_MAX: usize = 256;

impl State {
    pub(super) fn create_gang(
        &mut self,
        gang: &v1::CreateGangCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let revision = self.revision;
        let (mut made, mut told) = (Vec::new(), Changes::default());
        for create in &gang.sandboxes {
            match self.create_sandbox(create, &mut told) {
                Ok(ApplyResult::Sandbox(sandbox)) => made.push(*sandbox),
                Ok(_) => {}
                Err(_) if is_planted(Planted::GangPartial) => {}
                Err(refusal) => {
                    made.iter().for_each(|sandbox| self.unmake(sandbox));
                    self.revision = revision;
                    return Err(refusal);
                }
            }
        }
        changes.sandboxes.extend(told.sandboxes);
        changes.desired.extend(told.desired);
        Ok(ApplyResult::Several(made))
    }

    /// Takes back what was made a moment ago, and what nobody was told of.
    fn unmake(&mut self, sandbox: &v1::Sandbox) {
        let made = sandbox_id(&sandbox.id).ok().and_then(|id| self.sandboxes.remove(id));
        if let (Some(record), Ok(node)) = (made, node_id(&sandbox.node_id)) {
            self.nodes.release(node, held_by(&record));
        }
    }
}

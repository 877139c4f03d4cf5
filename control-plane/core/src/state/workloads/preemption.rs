//! Preemption: low-priority sandboxes are stopped when others need their resources. They retain
//! their disks and can be started again.
//!
//! `scheduler::preempt` selects the victims.

use std::collections::BTreeSet;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Desired, Priority};

use super::sandboxes::{Sandboxes, no_sandbox, sandbox_id};
#[doc(hidden)]
pub use crate::compat::MADE_ROOM;
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::fleet::draining::move_target;
use crate::state::{ApplyResult, Changes, State};

/// The `desired_reason` of a preempted sandbox.
pub const PREEMPTED_REASON: &str = "made room for a sandbox of a higher priority";

/// Returns whether the sandbox has low priority.
pub(in crate::state) fn is_low(sandbox: &v1::Sandbox) -> bool {
    let low = sandbox.spec.as_ref().is_some_and(|spec| spec.priority() == Priority::Low);
    low || is_planted(Planted::PriorityIgnored)
}

/// Returns whether preempting the sandbox would free resources.
fn is_preemptible(record: &v1::SandboxRecord) -> bool {
    record.computing
        && move_target(record).is_none()
        && record.sandbox.as_ref().is_some_and(|sandbox| is_low(sandbox) && sandbox.is_live())
}

impl Sandboxes {
    /// Returns whether any sandbox has low priority.
    pub(crate) fn has_preemptible(&self) -> bool {
        !self.low.is_empty()
    }

    /// Iterates over the preemptible sandboxes, ordered by node.
    pub(crate) fn preemptible(&self) -> impl Iterator<Item = (NodeId, &v1::SandboxRecord)> {
        let low: &BTreeSet<(NodeId, SandboxId)> = &self.low;
        let records = low.iter().filter_map(|(node, id)| Some((*node, self.get(*id)?)));
        records.filter(|(_, record)| is_preemptible(record))
    }
}

impl State {
    pub(in crate::state) fn preempt_sandbox(
        &mut self,
        preempt: &v1::PreemptSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = sandbox_id(&preempt.id)?;
        let record = self.sandboxes.get(id).ok_or_else(|| no_sandbox(id))?;
        let epoch = record.sandbox.as_ref().map_or(0, |sandbox| sandbox.epoch);
        if epoch != preempt.expect_epoch || !is_preemptible(record) {
            return Err(Refusal::precondition(format!("{id} cannot be preempted")));
        }
        self.update_desired(id, Desired::Stopped, v1::Cause::Preempted, PREEMPTED_REASON, changes);
        Ok(ApplyResult::Nothing)
    }
}

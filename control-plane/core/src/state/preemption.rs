//! Sandboxes of low priority are stopped where others need their room. Their disks stay, and they can be
//! started again.
//!
//! Left out: which ones (`control_plane::preempting`).

use std::collections::BTreeSet;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Desired, Priority};

use super::draining::leaves_for;
use super::sandboxes::{Sandboxes, has_ended, no_sandbox, sandbox_id};
use super::{ApplyResult, Changes, State};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;

/// Why it is stopped, for people.
pub const MADE_ROOM: &str = "made room for a sandbox of a higher priority";

/// Whether it gives way to others at all.
pub(super) fn is_low(sandbox: &v1::Sandbox) -> bool {
    let low = sandbox.spec.as_ref().is_some_and(|spec| spec.priority() == Priority::Low);
    low || is_planted(Planted::PriorityIgnored)
}

/// Whether it holds room now that it can be asked to give back.
fn yields(record: &v1::SandboxRecord) -> bool {
    record.computing
        && leaves_for(record).is_none()
        && record.sandbox.as_ref().is_some_and(|sandbox| {
            is_low(sandbox) && sandbox.desired().is_up() && !has_ended(sandbox)
        })
}

impl Sandboxes {
    /// Whether there is one of low priority.
    pub(crate) fn some_yield(&self) -> bool {
        !self.low.is_empty()
    }

    /// Those of low priority that hold room, by their nodes.
    pub(crate) fn yielding(&self) -> impl Iterator<Item = (NodeId, &v1::SandboxRecord)> {
        let low: &BTreeSet<(NodeId, SandboxId)> = &self.low;
        let records = low.iter().filter_map(|(node, id)| Some((*node, self.get(*id)?)));
        records.filter(|(_, record)| yields(record))
    }
}

impl State {
    pub(super) fn preempt_sandbox(
        &mut self,
        preempt: &v1::PreemptSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = sandbox_id(&preempt.id)?;
        let record = self.sandboxes.get(id).ok_or_else(|| no_sandbox(id))?;
        let epoch = record.sandbox.as_ref().map_or(0, |sandbox| sandbox.epoch);
        if epoch != preempt.expect_epoch || !yields(record) {
            return Err(Refusal::precondition(format!("{id} has no room to give")));
        }
        self.steer(id, Desired::Stopped, MADE_ROOM, changes);
        Ok(ApplyResult::Nothing)
    }
}

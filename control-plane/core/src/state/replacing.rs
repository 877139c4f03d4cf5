//! Sandboxes of lost nodes: started anew elsewhere where their spec says so, lost with the node once an
//! operator has said that it does not come back.
//!
//! Left out: when a node counts as lost (`liveness`), and where to (`placement`). The invariant: with
//! each placement the sandbox's epoch grows, and nothing is heard of the node that it left until that
//! has registered again and was told what is still wanted there.

use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, Desired, Phase, SandboxRecord};

use super::draining::leaves_for;
use super::nodes::{is_declared_lost, is_silent};
use super::sandboxes::{has_ended, held_by, no_sandbox, node_id, sandbox_id};
use super::{ApplyResult, Changes, State};
use crate::raft::command::is_replaced;
use crate::refusal::Refusal;

/// Whether it is started anew elsewhere when its node is lost: it runs, or should.
pub(crate) fn may_be_replaced(record: &SandboxRecord) -> bool {
    record.sandbox.as_ref().is_some_and(|sandbox| {
        sandbox.spec.as_ref().is_some_and(is_replaced)
            && sandbox.desired() == Desired::Running
            && !has_ended(sandbox)
    })
}

impl State {
    pub(super) fn replace_sandbox(
        &mut self,
        replace: &v1::ReplaceSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, to) = (sandbox_id(&replace.id)?, node_id(&replace.node_id)?);
        let record = self.sandboxes.get(id).ok_or_else(|| no_sandbox(id))?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        let from = node_id(&sandbox.node_id)?;
        if sandbox.epoch != replace.expect_epoch
            || !may_be_replaced(record)
            || !self.nodes.get(from).is_some_and(is_silent)
        {
            return Err(Refusal::precondition(format!("{id} or its node is another by now")));
        }
        // What was on its way has room there already.
        let gpus = if leaves_for(record) == Some(to) {
            self.sandboxes.gpus_there(id)
        } else {
            let gpus = self.reserve_elsewhere(to, &sandbox)?;
            self.end_move(id);
            gpus
        };
        let lost = self.nodes.fence(from);
        changes.fenced.insert(from);
        let why = format!("node `{lost}` was lost: started anew from its image");
        self.place_anew(id, to, gpus, why);
        changes.sandboxes.insert(id);
        changes.desired.insert(id);
        Ok(ApplyResult::Nothing)
    }

    /// Takes an operator's word that a node does not come back, nor what is on its disks.
    pub(super) fn declare_node_lost(
        &mut self,
        name: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = self.nodes.id_of(name);
        let node = id.and_then(|id| Some((id, self.nodes.get(id)?)));
        let (id, record) =
            node.ok_or_else(|| Refusal::not_found(format!("no node `{name}`: see `tow node ls`")))?;
        if !is_silent(record) {
            return Err(Refusal::precondition(format!(
                "node `{name}` answers: `tow node cordon {name}` keeps new sandboxes away from it"
            )));
        }
        self.revision += 1;
        self.nodes.fence(id);
        changes.fenced.insert(id);
        if let Some(node) = self.nodes.get_mut(id) {
            node.declared_lost = true;
        }
        let there: Vec<SandboxId> = self.sandboxes.on_node(id).collect();
        for sandbox in there {
            self.lose_if_declared(sandbox, changes);
        }
        let node = self.nodes.get(id).and_then(|record| record.node.clone()).unwrap_or_default();
        Ok(ApplyResult::Judged(Box::new(node)))
    }

    /// Gives a sandbox up whose node was declared lost, unless the leader places it anew. Gives it as it
    /// is then, if it was.
    pub(super) fn lose_if_declared(
        &mut self,
        id: SandboxId,
        changes: &mut Changes,
    ) -> Option<v1::Sandbox> {
        let record = self.sandboxes.get(id).filter(|record| !may_be_replaced(record))?;
        let sandbox = record.sandbox.clone()?;
        let node = self.node_of(&sandbox).filter(|record| is_declared_lost(record))?;
        let name = node.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
        if sandbox.desired() == Desired::Deleted {
            // Nobody comes back to say that it is gone.
            let gone = v1::Observed {
                sandbox_id: sandbox.id.clone(),
                epoch: sandbox.epoch,
                generation: sandbox.generation,
                phase: Phase::Gone.into(),
                ..Default::default()
            };
            self.forget(id, &gone, changes);
            return Some(v1::Sandbox { observed: Some(gone), ..sandbox });
        }
        // If the node comes back after all, it finds its VM unwanted and its disk wanted.
        let reason = format!("node `{name}` was declared lost");
        let generation = self.steer(id, Desired::Stopped, &reason, changes).generation;
        let now_ms = self.now_ms;
        let held = held_by(self.sandboxes.get(id)?);
        self.sandboxes.set_computing(id, false, Vec::new());
        let record = self.sandboxes.by_id.get_mut(&id)?;
        let freed = held.minus(held_by(record));
        let kept = record.sandbox.get_or_insert_default();
        kept.since_ms = now_ms;
        let observed = kept.observed.get_or_insert_default();
        observed.generation = generation;
        observed.set_phase(Phase::Lost);
        observed.reason = format!("{reason}, and its disk with it");
        let lost = kept.clone();
        if let Ok(node) = node_id(&lost.node_id) {
            self.nodes.release(node, freed);
        }
        Some(lost)
    }

    /// Refuses to start what was lost with its node.
    pub(super) fn has_its_node(
        &self,
        sandbox: &v1::Sandbox,
        desired: Desired,
    ) -> Result<(), Refusal> {
        let lost = self.node_of(sandbox).filter(|record| is_declared_lost(record));
        let Some(node) = lost.and_then(|record| record.node.as_ref()) else { return Ok(()) };
        if !desired.is_up() {
            return Ok(());
        }
        let name = sandbox.spec.as_ref().map_or("", |spec| spec.name.as_str());
        Err(Refusal::precondition(format!(
            "`{name}` was lost with node `{}`, which had its disk: `tow rm {name}`, then create it \
             anew",
            node.name
        )))
    }

    fn node_of(&self, sandbox: &v1::Sandbox) -> Option<&v1::NodeRecord> {
        self.nodes.get(node_id(&sandbox.node_id).ok()?)
    }
}

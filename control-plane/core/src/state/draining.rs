//! Nodes that are emptied: what may be started anew elsewhere leaves, a few at a time; all else ends by
//! itself, or is stopped when its time is over.
//!
//! A sandbox leaves in two steps, so that it never runs twice: room is reserved where it goes and its node
//! is told to stop it; the report that says so puts it there, at a higher epoch. Left out: which one goes
//! next, and where to (`control_plane::draining`). The invariant: of one drain never more are on their way
//! than it allows, whoever leads.

use std::collections::BTreeSet;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Desired, Drain, Move, Phase, SandboxRecord};

use super::expiry::expiry;
use super::nodes::is_ready;
use super::replacing::may_be_replaced;
use super::sandboxes::{
    Sandboxes, has_ended, held_by, no_sandbox, node_id, sandbox_id, shape_with,
};
use super::{ApplyResult, Changes, State};
use crate::planted::{Planted, is_planted};
use crate::refusal::{Refusal, RefusalKind};
use crate::scheduler::resources::Resources;

/// Where it goes, while it is still on the node that it leaves.
pub(crate) fn leaves_for(record: &SandboxRecord) -> Option<NodeId> {
    let to = &record.r#move.as_ref()?.to;
    node_id(to).ok()
}

/// Where room is reserved for it meanwhile, and what.
pub(crate) fn held_there(record: &SandboxRecord) -> Option<(NodeId, Resources)> {
    let gpus = &record.r#move.as_ref()?.gpus;
    Some((leaves_for(record)?, shape_with(record.sandbox.as_ref()?, gpus)))
}

/// What a node is emptied by.
pub(crate) fn drain_of(record: &v1::NodeRecord) -> Option<&Drain> {
    record.node.as_ref()?.drain.as_ref()
}

impl Sandboxes {
    /// Those on their way to another node, or there and not up yet.
    pub fn moving(&self) -> impl Iterator<Item = (SandboxId, &Move)> {
        self.moving.iter().filter_map(|id| Some((*id, self.get(*id)?.r#move.as_ref()?)))
    }

    /// The GPUs that one gets where it goes.
    pub(super) fn gpus_there(&self, id: SandboxId) -> Vec<v1::GpuPart> {
        let moves = self.get(id).and_then(|record| record.r#move.as_ref());
        moves.map(|moves| moves.gpus.clone()).unwrap_or_default()
    }

    /// How many are because of one drain.
    pub fn moving_by(&self, drain: u64) -> usize {
        self.moving().filter(|(_, it)| it.drain == drain).count()
    }
}

impl State {
    pub(super) fn drain_nodes(
        &mut self,
        drain: &v1::DrainNodesCommand,
    ) -> Result<ApplyResult, Refusal> {
        let mut chosen = BTreeSet::new();
        for name in &drain.names {
            let id = self.nodes.id_of(name);
            let unknown = || Refusal::not_found(format!("no node `{name}`: see `tow node ls`"));
            chosen.insert(id.ok_or_else(unknown)?);
        }
        if !drain.pool.is_empty() {
            let pool = |record: &v1::NodeRecord| {
                record.node.as_ref().is_some_and(|node| node.pool == drain.pool)
            };
            chosen.extend(self.nodes.iter().filter(|(_, it)| pool(it)).map(|(id, _)| id));
        }
        if chosen.is_empty() {
            let pool = &drain.pool;
            return Err(Refusal::not_found(format!(
                "no node is in pool `{pool}`: see `tow node ls`"
            )));
        }
        self.revision += 1;
        let stop_at_ms = match drain.stop_after_s {
            0 => 0,
            seconds => self.now_ms.saturating_add(seconds.saturating_mul(1000)),
        };
        let drain = Drain { number: self.revision, at_once: drain.at_once, stop_at_ms };
        for id in chosen {
            if let Some(node) = self.nodes.get_mut(id) {
                (node.cordoned, node.drain) = (true, Some(drain));
            }
        }
        Ok(ApplyResult::Nothing)
    }

    /// Refuses to start a stopped sandbox on a drained node. Its disk is there, so it cannot start elsewhere.
    ///
    /// The leader checks this before it proposes the command: applying it must stay as in older logs.
    pub(crate) fn check_not_drained(&self, set: &v1::SetDesiredCommand) -> Result<(), Refusal> {
        let record = self.sandboxes.owned(&set.id, &set.owner).ok();
        let Some(sandbox) = record.and_then(|(_, record)| record.sandbox.as_ref()) else {
            return Ok(());
        };
        let is_down = match sandbox.desired() {
            Desired::Stopped => true,
            Desired::Running | Desired::Paused => has_ended(sandbox),
            Desired::Deleted | Desired::Unspecified => false,
        };
        if set.desired() != Desired::Running || !is_down {
            return Ok(());
        }
        let node = node_id(&sandbox.node_id).ok().and_then(|id| self.nodes.get(id)?.node.as_ref());
        // A lost node has its own, final refusal.
        let Some(node) = node.filter(|node| node.drain.is_some() && !node.declared_lost) else {
            return Ok(());
        };
        let (name, node) =
            (sandbox.spec.as_ref().map_or("", |spec| spec.name.as_str()), &node.name);
        Err(Refusal::precondition(format!(
            "cannot start `{name}`: node `{node}`, which has its disk, is drained. Wait until an \
             operator runs `tow node uncordon {node}`, or create a new sandbox"
        )))
    }

    pub(super) fn leave_node(
        &mut self,
        leave: &v1::LeaveNodeCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = sandbox_id(&leave.id)?;
        let record = self.sandboxes.get(id).ok_or_else(|| no_sandbox(id))?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        let node = self.nodes.get(node_id(&sandbox.node_id)?).filter(|node| is_ready(node));
        let drain = node.and_then(drain_of).copied();
        let stays = sandbox.epoch != leave.expect_epoch || leaves_for(record).is_some();
        let Some(drain) = drain.filter(|_| !stays) else {
            return Err(Refusal::precondition(format!("{id} does not leave its node now")));
        };
        let name = node.and_then(|it| it.node.as_ref()).map_or("", |node| node.name.as_str());
        if leave.node_id.is_empty() {
            let over = drain.stop_at_ms != 0 && drain.stop_at_ms <= self.now_ms;
            if !over || !sandbox.desired().is_up() || has_ended(&sandbox) {
                return Err(Refusal::precondition(format!("{id} is not to be stopped now")));
            }
            let reason = format!("node `{name}` was drained");
            self.steer(id, Desired::Stopped, &reason, changes);
            return Ok(ApplyResult::Nothing);
        }
        let to = node_id(&leave.node_id)?;
        let at_once = usize::try_from(drain.at_once).unwrap_or(usize::MAX);
        let full = self.sandboxes.moving_by(drain.number) >= at_once;
        if !may_be_replaced(record) || (full && !is_planted(Planted::DrainUnbounded)) {
            return Err(Refusal::precondition(format!("{id} cannot move now")));
        }
        let gpus = self.reserve_elsewhere(to, &sandbox)?;
        self.revision += 1;
        let revision = self.revision;
        let moves = Move { to: to.to_vec(), drain: drain.number, gpus };
        if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            record.r#move = Some(moves);
            let sandbox = record.sandbox.get_or_insert_default();
            sandbox.generation += 1;
            sandbox.revision = revision;
        }
        self.sandboxes.moving.insert(id);
        changes.sandboxes.insert(id);
        changes.desired.insert(id);
        if is_planted(Planted::MovedEarly) {
            self.arrive(id, changes);
        }
        Ok(ApplyResult::Nothing)
    }

    /// Reserves on another node what a sandbox needs, and gives the GPUs that it gets there.
    pub(super) fn reserve_elsewhere(
        &mut self,
        to: NodeId,
        sandbox: &v1::Sandbox,
    ) -> Result<Vec<v1::GpuPart>, Refusal> {
        let gpus = sandbox.spec.as_ref().and_then(|spec| spec.gpus.as_ref());
        self.nodes.reserve_on_ready(to, shape_with(sandbox, &[]), gpus).map_err(|_| {
            Refusal::new(RefusalKind::Raced, format!("{to} has no room any more; try again"))
        })
    }

    /// Puts a sandbox where it was on its way to, if it was: its node says that it has ended there.
    pub(super) fn arrive(&mut self, id: SandboxId, changes: &mut Changes) {
        let Some(to) = self.sandboxes.get(id).and_then(leaves_for) else { return };
        let Some(sandbox) = self.sandboxes.get(id).and_then(|it| it.sandbox.clone()) else {
            return;
        };
        let from = node_id(&sandbox.node_id).ok();
        let name = from.map(|from| self.nodes.free_and_name(from).1).unwrap_or_default();
        let gpus = self.sandboxes.gpus_there(id);
        let why = format!("node `{name}` was drained: started anew from its image");
        self.place_anew(id, to, gpus, why);
        changes.sandboxes.insert(id);
        changes.desired.insert(id);
        // What is left of it there is not wanted any more.
        changes.left.push(v1::Sandbox {
            generation: sandbox.generation + 1,
            desired: Desired::Deleted.into(),
            ..sandbox
        });
    }

    /// Puts a sandbox on a node where its room is reserved, to begin anew from its image.
    pub(super) fn place_anew(
        &mut self,
        id: SandboxId,
        to: NodeId,
        gpus: Vec<v1::GpuPart>,
        reason: String,
    ) {
        let Some(mut record) = self.sandboxes.remove(id) else { return };
        let held = held_by(&record);
        self.revision += 1;
        let before = record.sandbox.take().unwrap_or_default();
        if let Ok(from) = node_id(&before.node_id) {
            self.nodes.release(from, held);
        }
        let mut sandbox = v1::Sandbox {
            node_id: to.to_vec(),
            epoch: before.epoch + u64::from(!is_planted(Planted::EpochKept)),
            generation: before.generation + 1,
            revision: self.revision,
            since_ms: self.now_ms,
            desired_reason: reason,
            gpus,
            ..before
        };
        sandbox.observed = Some(v1::Observed {
            sandbox_id: id.to_vec(),
            epoch: sandbox.epoch,
            generation: sandbox.generation,
            phase: Phase::Placed.into(),
            ..Default::default()
        });
        sandbox.expires_ms = expiry(&sandbox, self.now_ms);
        record.computing = true;
        record.sandbox = Some(sandbox);
        if let Some(moves) = &mut record.r#move {
            (moves.to, moves.gpus) = Default::default();
        }
        // It was there a moment ago, under the same id.
        let _ = self.sandboxes.insert(record);
    }

    /// It is not on its way any more: it has come up, has ended, or something else is wanted of it.
    pub(super) fn end_move(&mut self, id: SandboxId) {
        let Some(record) = self.sandboxes.by_id.get_mut(&id) else { return };
        let there = held_there(record);
        if record.r#move.take().is_some() {
            self.sandboxes.moving.remove(&id);
        }
        if let Some((to, held)) = there {
            self.nodes.release(to, held);
        }
    }
}

#[cfg(test)]
#[path = "draining_tests.rs"]
mod tests;

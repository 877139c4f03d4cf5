//! Moves, restores, recoveries and changes of a disk's layout. Each ends by placing the sandbox
//! again, at a higher epoch, with a checkpoint as the source of its disk.
//!
//! A sandbox keeps its reservation on the source until then, so a failure at any step can restart
//! it there. Whether it reserves CPU and memory does not change during a move.
//!
//! Invariant: a moved sandbox's source is told to remove the disk only after the target has
//! reported a verified copy of a checkpoint that was ordered after the stop.

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::lifecycle::{Action, Obstacle};
use towline_proto::storage::NodeBinding;
use towline_proto::v1::{
    self, Cause, Checkpoint, CheckpointKind, CheckpointState, Desired, Move, OnNodeLoss,
    Relocation, RelocationStep, SandboxRecord,
};

use super::checkpoints::{created_ms, is_final, is_pending, restored_ms};
use super::sources::grown_for;
use super::storage::name_of;
use crate::capacity::gpus::Gpus;
use crate::capacity::resources::Resources;
use crate::planted::{Planted, is_planted};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::fleet::draining::drain_of;
use crate::state::fleet::nodes::{is_declared_lost, is_silent};
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::sandboxes::{check_logged, no_sandbox, node_id, refusal, shape_with};
use crate::state::{ApplyResult, Changes, State};

/// Returns whether the node has been told to stop a sandbox that will run again after its move or
/// restore.
pub(crate) fn is_interrupted(record: &SandboxRecord) -> bool {
    record.computing
        && record.sandbox.as_ref().is_some_and(|sandbox| {
            let step = sandbox.relocation().map(Relocation::step);
            sandbox.desired().is_up() && step.is_some_and(|step| step != RelocationStep::Copying)
        })
}

/// Refuses a sandbox that is bound to its node, or to a run set in any state.
pub(crate) fn check_portable(sandbox: &v1::Sandbox) -> Result<(), Refusal> {
    let obstacle = match sandbox.node_binding() {
        None => return Ok(()),
        Some(NodeBinding::LocalImage) => "it uses the local system image: use a named image",
        Some(NodeBinding::IsService) => "it is a service, and stays with its owner",
        Some(NodeBinding::HasServices) => {
            "it has services, which stay on their node: remove them first"
        }
        Some(NodeBinding::RunSet) => "it belongs to a run set",
    };
    Err(Refusal::precondition(format!("`{}` cannot leave its node: {obstacle}", name_of(sandbox))))
}

/// Returns a spec with the pool and the GPUs that it has after a move.
pub(crate) fn spec_after_move(
    mut spec: v1::SandboxSpec,
    pool: Option<&String>,
    gpus: Option<&v1::GpuRequest>,
) -> v1::SandboxSpec {
    if let Some(pool) = pool {
        spec.pool.clone_from(pool);
    }
    if let Some(new) = gpus {
        spec.gpus = (new.all || new.count != 0 || new.share_milli != 0).then(|| new.clone());
    }
    if spec.gpus.is_none() {
        spec.gpu_idle_s = 0;
    }
    spec
}

/// Returns whether a sandbox starts after it has been placed again.
pub(crate) fn should_run(record: &SandboxRecord) -> bool {
    let is_awake = record
        .sandbox
        .as_ref()
        .is_some_and(|sandbox| sandbox.desired().is_up() && sandbox.sleep.is_none());
    record.computing && is_awake
}

impl State {
    /// Refuses a sandbox that cannot move. That of a finished job can, because its run set has no
    /// further use for it.
    pub(crate) fn check_portable(&self, sandbox: &v1::Sandbox) -> Result<(), Refusal> {
        if sandbox.node_binding() == Some(NodeBinding::RunSet) && self.is_finished_job(sandbox) {
            return Ok(());
        }
        check_portable(sandbox)
    }

    /// Refuses a sandbox that cannot begin a move now.
    pub(crate) fn check_movable(&self, record: &SandboxRecord) -> Result<(), Refusal> {
        record.sandbox.as_ref().map_or(Ok(()), |sandbox| self.check_portable(sandbox))?;
        check_logged(record, Action::Move)
    }

    /// Returns whether a sandbox is that of a finished job, and holds nothing but its disk.
    pub(crate) fn is_job_result(&self, record: &SandboxRecord) -> bool {
        let Some(sandbox) = &record.sandbox else { return false };
        !record.computing && !sandbox.is_deleted() && self.is_finished_job(sandbox)
    }

    pub(in crate::state) fn relocate(
        &mut self,
        command: &v1::RelocateCommand,
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&command.id, owner)?;
        let record = record.clone();
        let sandbox = record.sandbox.clone().unwrap_or_default();
        check_epoch(id, &sandbox, command.expect_epoch)?;
        let action = if command.restore_id.is_empty() { Action::Move } else { Action::Restore };
        check_logged(&record, action)?;
        self.check_storage_node(&sandbox.node_id)?;

        let mut moving = Relocation { node_id: sandbox.node_id.clone(), ..Relocation::default() };
        if command.restore_id.is_empty() {
            self.reserve_move(id, &record, command)?;
            moving.node_id.clone_from(&command.node_id);
        } else {
            self.checkpoint_to_restore(&sandbox, &command.restore_id)?;
            if !command.discard {
                self.check_room_for_checkpoint(&sandbox.project)?;
            }
            self.end_move(id);
            moving.restore_id.clone_from(&command.restore_id);
            moving.discard = command.discard;
        }

        self.node_name(&moving.node_id).clone_into(&mut moving.node_name);
        self.edit_storage(id, changes, |status| {
            status.relocation = Some(moving);
            status.problem.clear();
        });

        // A running sandbox copies most of its disk first, which shortens its stop. Any other stops at
        // once.
        if command.restore_id.is_empty() && record.computing {
            let checkpoint = self.order(id, CheckpointKind::Move, "", changes);
            self.enter_step(id, RelocationStep::Copying, checkpoint.id, changes);
        } else {
            self.halt(id, changes);
        }
        Ok(self.sandbox_result(id))
    }

    /// Begins the checkpoint of a stopped sandbox, after which its change applies.
    pub(in crate::state) fn begin_rebuild(
        &mut self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
        change: v1::SandboxChange,
        changes: &mut Changes,
    ) {
        self.end_move(id);
        if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            record.change = Some(change);
        }

        let rebuild = Relocation {
            node_id: sandbox.node_id.clone(),
            node_name: self.node_name(&sandbox.node_id).to_owned(),
            is_change: true,
            ..Relocation::default()
        };
        self.edit_storage(id, changes, |status| {
            status.relocation = Some(rebuild);
            status.problem.clear();
        });
        self.halt(id, changes);
    }

    /// Checks a move, and reserves the sandbox's resources on the target.
    fn reserve_move(
        &mut self,
        id: SandboxId,
        record: &SandboxRecord,
        command: &v1::RelocateCommand,
    ) -> Result<(), Refusal> {
        self.check_movable(record)?;
        self.check_storage_node(&command.node_id)?;
        let mut sandbox = record.sandbox.clone().unwrap_or_default();
        if command.node_id == sandbox.node_id {
            return Err(Refusal::precondition(format!("{id} is on that node already")));
        }

        if command.drain != 0 {
            let drain = self.node_record(&sandbox.node_id).and_then(drain_of);
            let at_once = drain.filter(|drain| drain.number == command.drain);
            let at_once = at_once.map_or(0, |drain| u64::from(drain.at_once));
            let is_full = self.sandboxes.moving_by(command.drain) as u64 >= at_once;
            if is_full && !is_planted(Planted::DrainUnbounded) {
                return Err(Refusal::precondition(format!("{id} cannot move now")));
            }
        }

        let spec = sandbox.spec.take().unwrap_or_default();
        sandbox.spec = Some(spec_after_move(spec, command.pool.as_ref(), command.gpus.as_ref()));
        let to = node_id(&command.node_id)?;
        let gpus = self.reserve_for(to, &sandbox, record.computing)?;

        // The project already pays for the sandbox, so only further GPUs count against its quota.
        let wanted_gpus = Resources { gpus: Gpus::of_parts(&gpus), ..Resources::default() };
        let current_gpus =
            Resources { gpus: Gpus::of_parts(&sandbox.gpus), ..Resources::default() };
        let more = Usage::new(0, wanted_gpus).minus(Usage::new(0, current_gpus));
        if let Err(refusal) = self.within_quota(&sandbox.project, more) {
            self.nodes.release(to, shape_with(&sandbox, &gpus));
            return Err(refusal);
        }

        if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            record.r#move = Some(Move {
                to: to.to_vec(),
                drain: command.drain,
                gpus,
                pool: command.pool.clone(),
                gpu_request: command.gpus.clone(),
            });
        }
        self.sandboxes.moving.insert(id);
        Ok(())
    }

    /// Reserves a sandbox's disk on a node, and its other resources if it will run there.
    fn reserve_for(
        &mut self,
        to: NodeId,
        sandbox: &v1::Sandbox,
        runs: bool,
    ) -> Result<Vec<v1::GpuPart>, Refusal> {
        if runs {
            return self.reserve_on_target(to, sandbox);
        }
        let disk = shape_with(sandbox, &[]).storage();
        self.nodes.reserve_on_ready(to, &sandbox.project, disk, None).map_err(|_| {
            Refusal::new(RefusalKind::Raced, format!("{to} is out of capacity: try again"))
        })
    }

    /// Returns the checkpoint that a sandbox is to be restored from, if that is possible.
    pub(crate) fn checkpoint_to_restore(
        &self,
        sandbox: &v1::Sandbox,
        id: &[u8],
    ) -> Result<&Checkpoint, Refusal> {
        // A recovery replaces a move or a restore that waited for the lost node.
        match sandbox.lifecycle().permits(Action::Restore) {
            Ok(()) | Err(Obstacle::Moving | Obstacle::Restoring) => {}
            Err(obstacle) => return Err(refusal(sandbox, Action::Restore, obstacle)),
        }

        let name = name_of(sandbox);
        if !sandbox.run_set.is_empty() {
            return Err(Refusal::precondition(format!(
                "`{name}` belongs to a run set or a job: start a new sandbox from the checkpoint instead"
            )));
        }

        let checkpoint = self.checkpoints.owned(id, &sandbox.owner)?;
        if checkpoint.sandbox_id != sandbox.id {
            return Err(Refusal::precondition(format!(
                "checkpoint `{}` is not one of `{name}`: start a new sandbox from it instead",
                checkpoint.name
            )));
        }
        self.check_usable(checkpoint)?;
        Ok(checkpoint)
    }

    fn enter_step(
        &mut self,
        id: SandboxId,
        step: RelocationStep,
        checkpoint_id: Vec<u8>,
        changes: &mut Changes,
    ) {
        let since_ms = self.now_ms;
        self.edit_storage(id, changes, |status| {
            let moving = status.relocation.get_or_insert_default();
            moving.set_step(step);
            moving.checkpoint_id = checkpoint_id;
            moving.since_ms = since_ms;
        });
    }

    /// Tells the source to stop the sandbox, unless it is stopped or stopping anyway.
    fn halt(&mut self, id: SandboxId, changes: &mut Changes) {
        self.enter_step(id, RelocationStep::Stopping, Vec::new(), changes);
        if self.sandboxes.get(id).is_some_and(is_interrupted) {
            self.renew_desired(id, changes);
        }
    }

    /// Takes the next step of a move or a restore, if the current one is complete.
    pub(in crate::state) fn advance_relocation(&mut self, id: SandboxId, changes: &mut Changes) {
        let Some(sandbox) = self.sandbox(id.as_bytes()).cloned() else { return };
        let Some(moving) = sandbox.relocation() else { return };

        let is_restore = !moving.restore_id.is_empty();
        if moving.step() == RelocationStep::Stopping {
            if sandbox.has_ended() && moving.discard {
                self.complete_restore(id, &sandbox, "", changes);
            } else if sandbox.has_ended() {
                let kind =
                    if is_restore { CheckpointKind::BeforeRestore } else { CheckpointKind::Move };
                let checkpoint = self.order(id, kind, "", changes);
                self.enter_step(id, RelocationStep::Sending, checkpoint.id, changes);
            }
            return;
        }

        // The other steps wait for a checkpoint. For a move, the target must also have verified its copy.
        let awaited = self.checkpoints.find(&moving.checkpoint_id).cloned().unwrap_or_default();
        let is_early = is_planted(Planted::SourceRemovedEarly) && is_final(&awaited, &sandbox);
        let has_arrived = awaited.state() == CheckpointState::Ready
            && (is_restore
                || is_early
                || awaited.parts.is_empty()
                || (awaited.holders.contains(&moving.node_id)
                    && !awaited.fetchers.contains(&moving.node_id)));

        if !has_arrived {
            if !is_pending(&awaited) && !awaited.fetchers.contains(&moving.node_id) {
                let problem = match awaited.problem.as_str() {
                    "" => format!("node `{}` stopped responding", moving.node_name),
                    problem => problem.to_owned(),
                };
                self.abandon_relocation(id, &problem, changes);
            }
        } else if moving.step() == RelocationStep::Copying {
            self.halt(id, changes);
        } else if moving.is_change {
            if let Err(refusal) = self.complete_change(id, &awaited, changes) {
                self.abandon_relocation(id, &refusal.message, changes);
            }
        } else if is_restore {
            let replaced = if awaited.parts.is_empty() { "" } else { &awaited.name };
            self.complete_restore(id, &sandbox, replaced, changes);
        } else {
            self.hand_over(id, &sandbox, &awaited, changes);
        }
    }

    /// Assigns a sandbox to the target of its move, and tells the source to remove it.
    fn hand_over(
        &mut self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
        last: &Checkpoint,
        changes: &mut Changes,
    ) {
        let Some(record) = self.sandboxes.by_id.get_mut(&id) else { return };
        let planned = record.r#move.clone().unwrap_or_default();
        let Ok(to) = node_id(&planned.to) else { return };
        let spec = sandbox.spec.clone().unwrap_or_default();
        let spec = spec_after_move(spec, planned.pool.as_ref(), planned.gpu_request.as_ref());
        record.sandbox.get_or_insert_default().spec = Some(spec);

        let runs = should_run(record);
        let cause = if planned.drain == 0 { Cause::Other } else { Cause::NodeDrained };
        let reason = format!("moved from node `{}`", self.node_name(&sandbox.node_id));
        self.reassign(id, to, planned.gpus, runs.then_some((cause, reason)));
        self.edit_storage(id, changes, |status| {
            status.relocation = None;
            if !last.parts.is_empty() {
                status.source_ids = vec![last.id.clone()];
            }
        });

        // If the disk has not been built since a change, the checkpoint lacks the new mounts.
        if !last.parts.is_empty() {
            self.set_own_source(id, Some(last.id.clone()), changes);
        }

        changes.desired.insert(id);
        changes.duties.extend(node_id(&sandbox.node_id));
        changes.left.push(v1::Sandbox {
            generation: sandbox.generation + 1,
            desired: Desired::Deleted.into(),
            ..sandbox.clone()
        });
    }

    fn complete_restore(
        &mut self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
        replaced: &str,
        changes: &mut Changes,
    ) {
        let wanted =
            sandbox.relocation().and_then(|moving| self.checkpoints.find(&moving.restore_id));
        let Some(checkpoint) = wanted.cloned() else { return };
        let Ok(node) = node_id(&sandbox.node_id) else { return };
        let runs = self.sandboxes.get(id).is_some_and(is_interrupted);
        let reason = format!("restored from checkpoint `{}`", checkpoint.name);
        self.reassign(id, node, sandbox.gpus.clone(), runs.then_some((Cause::Other, reason)));
        let restored = v1::Restoration { replaced: replaced.to_owned(), ..Default::default() };
        self.rewind(id, &checkpoint, restored, changes);
    }

    /// Makes a checkpoint the source of a sandbox that has just been placed again, and the start of
    /// its history.
    fn rewind(
        &mut self,
        id: SandboxId,
        checkpoint: &Checkpoint,
        mut restored: v1::Restoration,
        changes: &mut Changes,
    ) {
        let previous_ms = self.sandbox(id.as_bytes()).map_or(0, restored_ms);
        let newest_ms = self.checkpoints.of_sandbox(id).next_back().map_or(0, created_ms);
        restored.restored_ms = self.now_ms.max(previous_ms.max(newest_ms) + 1);
        restored.checkpoint.clone_from(&checkpoint.name);
        restored.captured_ms = checkpoint.captured_ms;
        self.edit_storage(id, changes, |status| {
            status.relocation = None;
            status.restored = Some(restored);
        });
        self.set_sources(id, Some(checkpoint), changes);
        changes.desired.insert(id);
    }

    pub(in crate::state) fn cancel_relocation(
        &mut self,
        command: &v1::CancelRelocationCommand,
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&command.id, owner)?;
        let moving = record.sandbox.as_ref().and_then(v1::Sandbox::relocation);
        if moving.is_some_and(|moving| [0, moving.since_ms].contains(&command.expect_since_ms)) {
            let is_requested = command.problem.is_empty();
            let why = if is_requested { "it was cancelled" } else { &command.problem };
            self.abandon_relocation(id, why, changes);
            if is_requested {
                self.edit_storage(id, changes, |status| status.problem.clear());
            }
        }
        Ok(self.sandbox_result(id))
    }

    /// Ends a move or a restore without a change. The sandbox continues on its node.
    pub(in crate::state) fn abandon_relocation(
        &mut self,
        id: SandboxId,
        why: &str,
        changes: &mut Changes,
    ) {
        let Some(record) = self.sandboxes.get(id) else { return };
        let Some(moving) = record.sandbox.as_ref().and_then(v1::Sandbox::relocation).cloned()
        else {
            return;
        };

        if is_interrupted(record) {
            self.update_desired(id, Desired::Running, Cause::Unspecified, "", changes);
        }
        self.end_move(id);
        if self.checkpoints.find(&moving.checkpoint_id).is_some_and(is_pending) {
            self.fail_checkpoint(&moving.checkpoint_id, why, changes);
        }

        self.edit_checkpoint(&moving.checkpoint_id, changes, |checkpoint| {
            checkpoint.fetchers.retain(|node| *node != moving.node_id);
        });
        self.edit_storage(id, changes, |status| status.problem = unfinished(&moving, why));

        // The problem may be the same as before, but the relocation has ended.
        self.revision += 1;
        if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
            record.sandbox.get_or_insert_default().revision = self.revision;
        }
        changes.sandboxes.insert(id);
    }

    /// Returns the checkpoint from which a sandbox is recovered when its node is lost, if it is.
    pub(crate) fn recovery_point(&self, record: &SandboxRecord) -> Option<&Checkpoint> {
        let sandbox = record.sandbox.as_ref()?;
        let is_wanted = sandbox.spec.as_ref()?.on_node_loss() == OnNodeLoss::Restore
            && !sandbox.is_deleted()
            && sandbox.transit().is_none();
        if is_wanted { self.newest_off_node(sandbox) } else { None }
    }

    /// Restores a sandbox of a lost node elsewhere: by its policy, or on its owner's request once
    /// the node has been declared lost.
    pub(in crate::state) fn recover_sandbox(
        &mut self,
        command: &v1::RecoverSandboxCommand,
        owner: &str,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&command.id, owner)?;
        let sandbox = record.sandbox.clone().ok_or_else(|| no_sandbox(id))?;
        check_epoch(id, &sandbox, command.expect_epoch)?;
        check_portable(&sandbox)?;
        let checkpoint = self.checkpoint_to_restore(&sandbox, &command.checkpoint_id)?.clone();

        let is_newest = self.recovery_point(record).is_some_and(|point| point.id == checkpoint.id);
        let from = node_id(&sandbox.node_id)?;
        let node = self.nodes.get(from);
        if !node.is_some_and(|node| is_declared_lost(node) || (is_silent(node) && is_newest)) {
            return Err(Refusal::precondition(format!("{id} or its node has changed")));
        }

        let runs = should_run(record);
        let to = node_id(&command.node_id)?;
        let grown = sandbox.spec.as_ref().and_then(|spec| grown_for(spec, &checkpoint));
        let placed =
            v1::Sandbox { spec: grown.clone().or(sandbox.spec.clone()), ..sandbox.clone() };
        let gpus = self.reserve_for(to, &placed, runs)?;

        self.end_move(id);
        let lost_node = self.nodes.fence(from);
        changes.fenced.insert(from);
        let reason = format!("node `{lost_node}` was lost: restored from a checkpoint");
        self.reassign(id, to, gpus, runs.then_some((Cause::NodeLost, reason)));
        if let Some(spec) = grown {
            self.take_grown_disk(id, &spec);
        }
        self.rewind(id, &checkpoint, v1::Restoration { lost_node, ..Default::default() }, changes);
        self.set_problem(&sandbox.id, String::new(), changes);
        Ok(self.sandbox_result(id))
    }
}

/// Describes a move or a restore that has ended without a change.
pub(in crate::state) fn unfinished(moving: &Relocation, why: &str) -> String {
    if moving.is_change {
        format!("the change of its disks did not finish: {why}")
    } else if moving.restore_id.is_empty() {
        format!("the move to node `{}` did not finish: {why}", moving.node_name)
    } else {
        format!("the restore did not finish: {why}")
    }
}

fn check_epoch(id: SandboxId, sandbox: &v1::Sandbox, epoch: u64) -> Result<(), Refusal> {
    if sandbox.epoch != epoch {
        return Err(Refusal::precondition(format!("{id} has just moved: try again")));
    }
    Ok(())
}

//! The observed state of sandboxes, which only their nodes report.

use super::{last_job, node_id, reserved_by, sandbox_id, shape_of, shorten};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::data::relocation::is_interrupted;
use crate::state::fleet::draining::move_target;
use crate::state::workloads::sleep::trigger_of;
use crate::state::{ApplyResult, Changes, State};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Phase, SleepTrigger};

impl State {
    pub(in crate::state) fn report_observed(
        &mut self,
        report: &v1::ReportObservedCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let node = node_id(&report.node_id)?;
        self.nodes.check_epoch(node, report.node_epoch)?;
        for observed in &report.observed {
            self.observe(node, observed, changes);
        }
        Ok(ApplyResult::Nothing)
    }

    /// Applies a node's report on one sandbox. Ignores stale reports and reports on other nodes'
    /// sandboxes.
    fn observe(&mut self, node: NodeId, observed: &v1::Observed, changes: &mut Changes) {
        let Ok(id) = sandbox_id(&observed.sandbox_id) else { return };
        let Some(record) = self.sandboxes.by_id.get_mut(&id) else { return };
        let is_drained = record.r#move.as_ref().is_some_and(|planned| planned.drain != 0)
            && move_target(record).is_some();
        let Some(sandbox) = record.sandbox.as_mut() else { return };

        let last_generation = sandbox.observed.as_ref().map_or(0, |o| o.generation);
        let is_stale = observed.epoch != sandbox.epoch || observed.generation < last_generation;
        if sandbox.node_id != node.as_bytes()
            || is_stale
            || observed.generation > sandbox.generation
            || !observed.phase().is_reportable()
            // Once CPU and memory are released, only a start reserves them again.
            || (observed.phase().uses_compute() && !record.computing)
        {
            return;
        }

        if observed.phase().is_gone() && sandbox.is_deleted() {
            self.forget(id, observed, changes);
            return;
        }

        let mut observed = observed.clone();
        if observed.phase().is_gone() {
            observed.set_phase(Phase::Lost);
            "the node destroyed it without being asked to".clone_into(&mut observed.reason);
        }
        shorten(&mut observed.reason);
        if let Some(exit) = observed.job.as_mut().and_then(|job| job.exit.as_mut()) {
            shorten(&mut exit.reason);
        }

        // A restarted node agent does not know which driver its predecessor used.
        if observed.driver.is_empty()
            && let Some(before) = &sandbox.observed
        {
            observed.driver.clone_from(&before.driver);
            observed.isolation.clone_from(&before.isolation);
        }

        // These alone are no change, because an older member does not keep them.
        last_job::follow_report(sandbox, &mut observed, is_drained, self.now_ms);
        if let Some(before) = &mut sandbox.observed {
            before.detached.clone_from(&observed.detached);
            before.cause = observed.cause;
            before.guest_outdated = observed.guest_outdated;
            before.guest_follows_changes = observed.guest_follows_changes;
        }
        if sandbox.observed.as_ref() == Some(&observed) {
            return;
        }

        self.revision += 1;
        sandbox.revision = self.revision;
        if sandbox.observed.as_ref().map(v1::Observed::phase) != Some(observed.phase()) {
            sandbox.since_ms = self.now_ms;
        }
        sandbox.observed = Some(observed);

        let has_ended = sandbox.has_ended()
            || (sandbox.phase() == Phase::Paused && is_planted(Planted::PauseFreesRoom));
        let is_up = sandbox.is_acknowledged() && sandbox.phase() == Phase::Running;
        let leaves = move_target(record).is_some();
        // A sandbox that is stopped for a move or a restore must be able to start here again.
        let keeps_room = is_interrupted(record);
        let computing = record.computing;
        let sandbox = record.sandbox.get_or_insert_default();
        let step = sandbox.relocation().map(v1::Relocation::step);
        let freed = shape_of(sandbox).compute();
        let is_idle = trigger_of(sandbox) == Some(SleepTrigger::Idle);

        // The node must drop the values of the sandbox's secrets.
        if has_ended && sandbox.spec.as_ref().is_some_and(|spec| !spec.secrets.is_empty()) {
            changes.access.insert(id);
        }
        if has_ended && step == Some(v1::RelocationStep::Copying) {
            self.abandon_relocation(id, "the sandbox stopped meanwhile", changes);
        }
        if has_ended && !keeps_room && (computing || is_planted(Planted::ReleasedTwice)) {
            self.sandboxes.release_compute(id);
            self.nodes.release(node, freed);
        }
        // The user did not ask for a sleep for idleness, so the deadline that they set still applies.
        if has_ended && !is_idle {
            self.sandboxes.reset_expiry(id, self.now_ms);
        }

        match step {
            // `advance_relocation` takes the next step.
            Some(_) => {}
            None if has_ended && leaves => self.complete_move(id, changes),
            None if has_ended || is_up => self.end_move(id),
            None => {}
        }
        changes.sandboxes.insert(id);
    }

    /// Removes the record of a sandbox that its node has destroyed.
    pub(in crate::state) fn forget(
        &mut self,
        id: SandboxId,
        observed: &v1::Observed,
        changes: &mut Changes,
    ) {
        let Some(record) = self.sandboxes.remove(id) else { return };
        self.revision += 1;
        let held = reserved_by(&record);
        let mut sandbox = record.sandbox.unwrap_or_default();
        if let Ok(node) = node_id(&sandbox.node_id)
            && !is_planted(Planted::RoomKept)
        {
            self.nodes.release(node, held);
        }
        sandbox.revision = self.revision;
        sandbox.since_ms = self.now_ms;
        sandbox.observed = Some(observed.clone());
        changes.sandboxes.insert(id);
        changes.removed.push(sandbox);
        self.remember_removal(id);
    }
}

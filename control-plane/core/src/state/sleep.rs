//! Sleep. A sleeping sandbox is a stopped or paused one with `Sandbox.sleep`, so capacity, quotas,
//! drains and checkpoints need no rules for it.
//!
//! Invariant: `memory_id` is a generation at which the sandbox fell asleep, so no two images share
//! one. It is cleared by every change after which the memory might not match the disk.

use towline_proto::ids::SandboxId;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::sleep_command::Action;
use towline_proto::v1::{
    self, Cause, Desired, NodeFeature, Phase, SandboxRecord, SleepOptions, SleepTrigger, Use,
};

use super::checkpoints::created_ms;
use super::draining::move_target;
use super::nodes::is_silent;
use super::relocation::{check_not_relocating, is_halted};
use super::sandboxes::{check_not_deleted, has_ended, no_sandbox, node_id, sandbox_id, shape_of};
use super::services::service_of;
use super::storage::name_of;
use super::transit::check_not_in_transit;
use super::{ApplyResult, Changes, State};
use crate::refusal::Refusal;
use crate::scheduler::features;

/// The `desired_reason` of a sleeping sandbox.
const ASLEEP: &str = "it is asleep";

/// Returns what has put a sandbox to sleep, if it is asleep.
pub(crate) fn trigger_of(sandbox: &v1::Sandbox) -> Option<SleepTrigger> {
    sandbox.sleep.as_deref().map(v1::Sleep::trigger)
}

/// Returns whether a user or a rule on its events has paused a sandbox. No wake may undo that.
pub(super) fn is_held_paused(sandbox: &v1::Sandbox) -> bool {
    let phase = sandbox.observed.as_ref().map(v1::Observed::phase);
    sandbox.sleep.is_none()
        && (sandbox.desired() == Desired::Paused || phase == Some(Phase::Paused))
}

/// Returns whether the node may still refuse the stop, because it has been ordered for idleness.
fn stops_if_idle(sandbox: &v1::Sandbox) -> bool {
    trigger_of(sandbox) == Some(SleepTrigger::Idle)
        && sandbox.memory_id == sandbox.generation
        && service_of(sandbox).is_none()
}

/// Returns the part of a sandbox's sleep that its node acts on.
pub(super) fn desired_sleep(sandbox: &v1::Sandbox) -> Option<v1::DesiredSleep> {
    let memory_id = sandbox.memory_id;
    (memory_id != 0).then(|| v1::DesiredSleep { memory_id, if_idle: stops_if_idle(sandbox) })
}

/// Returns whether a checkpoint was taken during a sandbox's sleep in a pause, and so is current.
pub(crate) fn is_of_paused_sleep(checkpoint: &v1::Checkpoint, sandbox: &v1::Sandbox) -> bool {
    sandbox.sleep.is_some()
        && sandbox.observed.as_ref().is_some_and(|observed| observed.phase() == Phase::Paused)
        && checkpoint.state() == v1::CheckpointState::Ready
        && created_ms(checkpoint) > sandbox.since_ms
}

/// Sets a spec's idle timeout. A spec that uses no sleep has no `SleepSpec`, so that it needs no
/// newer format.
pub(crate) fn set_idle_s(spec: &mut v1::SandboxSpec, idle_s: u64) {
    spec.sleep.get_or_insert_default().idle_s = (idle_s != 0).then_some(idle_s);
    spec.sleep.take_if(|sleep| **sleep == v1::SleepSpec::default());
}

/// Refuses a sandbox that sleeps only with its owner, or never.
fn check_may_sleep(sandbox: &v1::Sandbox) -> Result<(), Refusal> {
    let obstacle = if service_of(sandbox).is_some() {
        "is a service, which sleeps with its owner: name the owner instead"
    } else if !sandbox.run_set.is_empty() {
        "belongs to a run set, and cannot sleep: wait for the run set, or cancel it"
    } else {
        return Ok(());
    };
    Err(Refusal::precondition(format!("`{}` {obstacle}", name_of(sandbox))))
}

/// Refuses a sandbox that is on its way to another node or cluster, or is being restored.
fn check_stays(id: SandboxId, record: &SandboxRecord) -> Result<(), Refusal> {
    let sandbox = record.sandbox.as_ref().ok_or_else(|| no_sandbox(id))?;
    check_not_relocating(sandbox)?;
    check_not_in_transit(sandbox)?;
    match move_target(record) {
        None => Ok(()),
        Some(_) => Err(Refusal::precondition(format!(
            "{id} is moving to another node: try again once it is running"
        ))),
    }
}

/// Returns the refusal to wake a sandbox that only a start or a resumption runs again.
fn stays_down(sandbox: &v1::Sandbox) -> Refusal {
    let name = name_of(sandbox);
    let start = Remedy::StartSandbox { sandbox: name.to_owned() };
    let (state, remedy) = match (&sandbox.sleep, sandbox.desired()) {
        (Some(_), _) => ("sleeps until it is started: start it", start),
        (None, Desired::Paused) => {
            ("is paused, not asleep: resume it", Remedy::ResumeSandbox { sandbox: name.to_owned() })
        }
        (None, _) => ("is stopped, not asleep: start it", start),
    };
    Refusal::precondition(format!("`{name}` {state}")).with_remedy(remedy)
}

impl State {
    pub(super) fn apply_sleep(
        &mut self,
        command: &v1::SleepCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&command.id, &command.owner)?;
        let record = record.clone();
        let sandbox = record.sandbox.as_ref().ok_or_else(|| no_sandbox(id))?;
        check_not_deleted(id, sandbox)?;
        match command.action {
            Some(Action::Wake(_)) => self.wake(sandbox, changes)?,
            Some(Action::Sleep(options)) => {
                check_may_sleep(sandbox)?;
                check_stays(id, &record)?;
                self.sleep_on_request(id, sandbox, options, changes)?;
            }
            Some(Action::SetIdleS(idle_s)) => {
                check_may_sleep(sandbox)?;
                check_stays(id, &record)?;
                self.set_idle_timeout(id, idle_s, changes);
            }
            None => return Err(Refusal::invalid("the command is empty")),
        }
        Ok(self.sandbox_result(id))
    }

    fn sleep_on_request(
        &mut self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
        options: SleepOptions,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let name = name_of(sandbox);
        if sandbox.sleep.is_none() {
            if !sandbox.desired().is_up() || has_ended(sandbox) {
                return Err(Refusal::precondition(format!(
                    "`{name}` cannot sleep, because it is not running: start it first"
                ))
                .with_remedy(Remedy::StartSandbox { sandbox: name.to_owned() }));
            }
            // A new `memory_id` would make the node delete an image that it has yet to resume.
            let phase = sandbox.observed.as_ref().map(v1::Observed::phase);
            if !matches!(phase, Some(Phase::Running | Phase::Paused | Phase::Unknown)) {
                return Err(Refusal::precondition(format!(
                    "`{name}` is starting: try again once it is running"
                )));
            }
        }
        self.fall_asleep(id, SleepTrigger::Request, options, changes);
        Ok(())
    }

    /// Puts a running or paused sandbox to sleep, or changes the terms of its sleep.
    pub(super) fn fall_asleep(
        &mut self,
        id: SandboxId,
        trigger: SleepTrigger,
        options: SleepOptions,
        changes: &mut Changes,
    ) {
        let Some(record) = self.sandboxes.get(id) else { return };
        let Some(sandbox) = &record.sandbox else { return };
        let (desired, memory_id) = if options.discard_memory || is_halted(record) {
            (Desired::Stopped, 0)
        } else if sandbox.sleep.is_some() {
            (sandbox.desired(), sandbox.memory_id)
        } else if trigger == SleepTrigger::Idle || self.can_hibernate(sandbox) {
            (Desired::Stopped, sandbox.generation + 1)
        } else {
            (Desired::Paused, 0)
        };
        let sleep = v1::Sleep {
            trigger: trigger.into(),
            until_started: options.until_started,
            since_ms: sandbox.sleep.as_ref().map_or(self.now_ms, |sleep| sleep.since_ms),
        };
        // A newer generation would make the node start a paused sandbox that has exited.
        let desired = if has_ended(sandbox) { Desired::Stopped } else { desired };
        self.steer_sandbox(id, desired, (Cause::Sleep, ASLEEP), Some(sleep), changes);
        if let Some(sandbox) = self.sandboxes.sandbox_mut(id) {
            sandbox.memory_id = memory_id;
        }
    }

    fn can_hibernate(&self, sandbox: &v1::Sandbox) -> bool {
        let node = self.node_record(&sandbox.node_id).and_then(|record| record.node.as_ref());
        let used = sandbox.observed.as_ref().map_or("", |observed| &observed.driver);
        sandbox.gpus.is_empty()
            && node.is_some_and(|node| {
                features::missing(node, &[NodeFeature::Sleep]).is_none()
                    && node.drivers.iter().any(|driver| driver.name == used && driver.fork)
            })
    }

    /// Returns the sandbox that a wake starts: the owner of a service, if both are asleep.
    pub(crate) fn woken_with<'a>(&'a self, sandbox: &'a v1::Sandbox) -> &'a v1::Sandbox {
        let owner = service_of(sandbox).and_then(|service| self.sandbox(&service.owner_id));
        owner.filter(|owner| owner.sleep.is_some() && sandbox.sleep.is_some()).unwrap_or(sandbox)
    }

    fn wake(&mut self, sandbox: &v1::Sandbox, changes: &mut Changes) -> Result<(), Refusal> {
        let sandbox = self.woken_with(sandbox).clone();
        if sandbox.desired() == Desired::Running {
            return Ok(());
        }
        self.check_node_not_lost(&sandbox, Desired::Running)?;
        if !sandbox.wakes_on_use() {
            return Err(stays_down(&sandbox));
        }
        // A sandbox that should run on a lost node may be started anew, without its disk.
        if self.node_record(&sandbox.node_id).is_some_and(is_silent) {
            return Err(Refusal::unavailable(format!(
                "`{}` cannot wake, because node `{}` is not responding: check that its node agent \
                 is running",
                name_of(&sandbox),
                self.node_name(&sandbox.node_id)
            ))
            .with_remedy(Remedy::CheckStatus));
        }
        let (id, desired) = (sandbox.id.clone(), Desired::Running.into());
        self.set_desired(&v1::SetDesiredCommand { id, desired, ..Default::default() }, changes)?;
        changes.continued.extend(sandbox_id(&sandbox.id));
        Ok(())
    }

    /// Prepares the start of a sleeping sandbox, and starts its sleeping services.
    pub(super) fn begin_wake(
        &mut self,
        sandbox: &v1::Sandbox,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let services = sandbox.services.iter().filter_map(|link| self.sandbox(&link.sandbox_id));
        let services: Vec<_> =
            services.filter(|service| service.sleep.is_some()).cloned().collect();
        services.iter().try_for_each(check_not_relocating)?;
        self.reserve_to_wake(sandbox, &services)?;
        for id in services.iter().filter_map(|service| sandbox_id(&service.id).ok()) {
            self.update_desired(id, Desired::Running, Cause::Unspecified, "", changes);
        }
        changes.wakes += 1;
        Ok(())
    }

    /// Reserves CPU and memory for a sleeping sandbox and its services: for all, or for none.
    fn reserve_to_wake(
        &mut self,
        sandbox: &v1::Sandbox,
        services: &[v1::Sandbox],
    ) -> Result<(), Refusal> {
        let (node, name) = (node_id(&sandbox.node_id)?, name_of(sandbox));
        let mut reserved = Vec::new();
        for sleeper in std::iter::once(sandbox).chain(services) {
            let id = sandbox_id(&sleeper.id)?;
            if self.sandboxes.get(id).is_some_and(|record| record.computing) {
                continue;
            }
            let action = match sleeper.id == sandbox.id {
                true => format!("wake `{name}`"),
                false => format!("wake `{}`, a service of `{name}`", name_of(sleeper)),
            };
            let Err(refusal) = self.reserve_again(id, sleeper, &action) else {
                reserved.push(id);
                continue;
            };
            for id in reserved {
                let held = self.sandbox(id.as_bytes()).map(shape_of).unwrap_or_default();
                self.sandboxes.set_computing(id, false, Vec::new());
                self.nodes.release(node, held.compute());
            }
            if refusal.reason != Reason::NoCapacity || sandbox.node_binding().is_some() {
                return Err(refusal);
            }
            let message = format!("{}, or move this one", refusal.message);
            let remedy = Remedy::MoveSandbox { sandbox: name.to_owned() };
            return Err(Refusal { message, ..refusal }.with_remedy(remedy));
        }
        Ok(())
    }

    fn set_idle_timeout(&mut self, id: SandboxId, idle_s: u64, changes: &mut Changes) {
        let Some(sandbox) = self.sandboxes.sandbox_mut(id) else { return };
        let spec = sandbox.spec.get_or_insert_default();
        if spec.idle_s() == idle_s {
            return;
        }
        set_idle_s(spec, idle_s);
        self.revision += 1;
        sandbox.revision = self.revision;
        changes.sandboxes.insert(id);
        // The node of any other sandbox gets the spec with its next start.
        if sandbox.desired().is_up() && !has_ended(sandbox) {
            if !changes.desired.contains(&id) {
                changes.continued.insert(id);
            }
            self.renew_desired(id, changes);
        }
    }

    /// Acts on the current reports of use among the sandboxes that a batch has changed.
    pub(super) fn reconcile_sleep(&mut self, changes: &mut Changes) {
        let reported = changes.sandboxes.iter().filter_map(|id| {
            let record = self.sandboxes.get(*id)?;
            let sandbox = record.sandbox.as_ref()?;
            let observed = sandbox.observed.as_ref().filter(|observed| {
                observed.generation == sandbox.generation && observed.phase() == Phase::Running
            })?;
            let applies = match observed.usage() {
                Use::Unspecified => false,
                Use::Resumed => stops_if_idle(sandbox),
                Use::Idle => {
                    sandbox.desired() == Desired::Running
                        && sandbox.spec.as_ref().is_some_and(|spec| spec.idle_s() != 0)
                        && sandbox.job.is_none()
                        && check_may_sleep(sandbox).and_then(|()| check_stays(*id, record)).is_ok()
                }
            };
            applies.then_some((*id, observed.usage()))
        });
        for (id, usage) in reported.collect::<Vec<_>>() {
            match usage {
                Use::Idle => {
                    self.fall_asleep(id, SleepTrigger::Idle, SleepOptions::default(), changes);
                }
                _ => self.stay_awake(id, changes),
            }
        }
    }

    /// Withdraws a stop that the node has refused. The same run continues.
    fn stay_awake(&mut self, id: SandboxId, changes: &mut Changes) {
        let Some(sandbox) = self.sandboxes.sandbox_mut(id) else { return };
        sandbox.set_desired(Desired::Running);
        sandbox.set_desired_cause(Cause::Unspecified);
        sandbox.desired_reason.clear();
        sandbox.sleep = None;
        sandbox.memory_id = 0;
        self.renew_desired(id, changes);
        changes.continued.insert(id);
    }

    /// Gives the services of a sleeping sandbox the same sleep.
    pub(super) fn sleep_with_owner(&mut self, owner: &v1::Sandbox, changes: &mut Changes) {
        let Some(sleep) = owner.sleep.as_deref() else { return };
        if stops_if_idle(owner) && !has_ended(owner) {
            return;
        }
        // Memory is of no use to a service whose owner boots, and a pause would keep its room.
        let discard_memory = owner.desired() == Desired::Stopped && owner.memory_id == 0;
        let options = SleepOptions { until_started: sleep.until_started, discard_memory };
        for link in &owner.services {
            let Some(service) = self.sandbox(&link.sandbox_id) else { continue };
            let is_due = match service.sleep.as_deref() {
                None => {
                    service.desired().is_up() && !has_ended(service) && !is_held_paused(service)
                }
                Some(own) => {
                    let has_memory = service.desired().is_up() || service.memory_id != 0;
                    (own.trigger, own.until_started) != (sleep.trigger, sleep.until_started)
                        || (discard_memory && has_memory)
                }
            };
            if is_due && let Ok(id) = sandbox_id(&service.id) {
                self.fall_asleep(id, sleep.trigger(), options, changes);
            }
        }
    }
}

//! The sandbox table, and the commands that create sandboxes and update their desired and observed
//! state.
//!
//! A sandbox reserves disk from its creation until its record is removed. It reserves CPU and
//! memory (`computing`) from its creation or start until its node reports that it has exited.
//! Invariant: `Node.reserved` is the sum over the node's sandboxes.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Cause, Desired, Phase, SandboxRecord, SleepTrigger, TransitState};

use super::draining::move_target;
use super::expiry::expiry;
use super::image_uses::{ByImage, SandboxesByImage};
use super::preemption::is_low;
use super::quotas::Usage;
use super::references::References;
use super::relocation::{check_not_relocating, is_halted};
use super::shares::first_end_ms;
use super::sleep::trigger_of;
use super::table::Table;
use super::transit::check_not_in_transit;
use super::{ApplyResult, Changes, State};
use crate::planted::{Planted, is_planted};
use crate::refusal::{Refusal, RefusalKind};
use crate::requests::names;
use crate::scheduler::gpus::{self, Gpus};
use crate::scheduler::resources::{Resources, Shortage, amount};

/// Maximum length of the reason in a node's report.
const REASON_MAX: usize = 1024;
/// Maximum number of generated names to try for an unnamed sandbox.
const NAME_ATTEMPTS_MAX: u32 = 10_000;

/// Sandbox records and their indexes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Sandboxes {
    pub(crate) by_id: Table<SandboxId, SandboxRecord>,
    /// Index by (project, name), without sandboxes that are being deleted.
    by_name: BTreeMap<(String, String), SandboxId>,
    by_node: BTreeMap<NodeId, BTreeSet<SandboxId>>,
    /// (`expires_ms`, id) of sandboxes with an active timeout.
    pub(super) by_expiry: BTreeSet<(u64, SandboxId)>,
    /// Sandboxes that are moving to another node, until they run on the target.
    pub(super) moving: BTreeSet<SandboxId>,
    /// Sandboxes that have a storage status.
    pub(super) with_storage: BTreeSet<SandboxId>,
    /// (First expiry of a share, id) of sandboxes that have shares.
    pub(crate) shared: BTreeSet<(u64, SandboxId)>,
    /// Total usage per project.
    used: BTreeMap<String, Usage>,
    /// Low-priority sandboxes, ordered by node.
    pub(super) low: BTreeSet<(NodeId, SandboxId)>,
    pub(crate) references: References,
    pub(crate) nodes_by_image: ByImage<NodeId>,
    pub(crate) by_image: SandboxesByImage,
}

impl Sandboxes {
    /// Looks up a sandbox by id.
    pub fn get(&self, id: SandboxId) -> Option<&SandboxRecord> {
        self.by_id.get(&id)
    }

    /// Looks up a sandbox by name, unless it is being deleted.
    pub fn by_name(&self, project: &str, name: &str) -> Option<(SandboxId, &SandboxRecord)> {
        let id = *self.by_name.get(&(project.to_owned(), name.to_owned()))?;
        Some((id, self.by_id.get(&id)?))
    }

    /// Iterates over the sandboxes in order of id, starting after `from`.
    pub fn after(
        &self,
        from: Option<SandboxId>,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let start = from.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.by_id.range((start, std::ops::Bound::Unbounded)).map(|(id, record)| (*id, record))
    }

    /// Iterates over the sandboxes placed on a node.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = SandboxId> + '_ {
        self.by_node.get(&node).into_iter().flatten().copied()
    }

    /// Iterates over the sandboxes that use checkpoints or named disks, or have moved with their disks.
    pub fn with_storage(&self) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        self.with_storage.iter().filter_map(|id| Some((*id, self.get(*id)?)))
    }

    /// Returns the total usage of a project's sandboxes.
    pub fn used_by(&self, project: &str) -> Usage {
        self.used.get(project).copied().unwrap_or_default()
    }

    fn count(&mut self, project: &str, less: Usage, more: Usage) {
        let used = self.used_by(project).plus(more).minus(less);
        match used == Usage::default() {
            true => drop(self.used.remove(project)),
            false => drop(self.used.insert(project.to_owned(), used)),
        }
    }

    /// Sets whether a sandbox has CPU and memory reserved, and its GPUs. All such changes go
    /// through this method, which updates the project's usage.
    pub(super) fn set_computing(&mut self, id: SandboxId, computing: bool, gpus: Vec<v1::GpuPart>) {
        let Some(record) = self.by_id.get_mut(&id) else { return };
        let less = Usage::of(record);
        record.computing = computing;
        let sandbox = record.sandbox.get_or_insert_default();
        sandbox.gpus = gpus;
        let project = sandbox.project.clone();
        let more = Usage::of(record);
        self.count(&project, less, more);
    }

    /// Borrows a sandbox, to change a field that no index depends on.
    pub(super) fn sandbox_mut(&mut self, id: SandboxId) -> Option<&mut v1::Sandbox> {
        self.by_id.get_mut(&id)?.sandbox.as_mut()
    }

    /// Replaces a sandbox's job. The caller gives the sandbox a new generation.
    pub(super) fn set_job(&mut self, id: SandboxId, job: Option<v1::Job>) {
        if let Some(sandbox) = self.sandbox_mut(id) {
            sandbox.job = job;
        }
    }

    /// Returns the number of sandboxes.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Inserts a record and indexes it, on creation or when a snapshot is loaded.
    pub(crate) fn insert(&mut self, record: SandboxRecord) -> Result<SandboxId, Refusal> {
        let sandbox = record.sandbox.as_ref().ok_or_else(|| Refusal::invalid("missing sandbox"))?;
        let id = sandbox_id(&sandbox.id)?;
        let node = node_id(&sandbox.node_id)?;
        if self.by_id.contains_key(&id) {
            return Err(Refusal::new(RefusalKind::AlreadyExists, format!("{id} already exists")));
        }
        if sandbox.desired() != Desired::Deleted {
            self.by_name.insert(name_key(sandbox), id);
        }
        self.by_node.entry(node).or_default().insert(id);
        self.references.insert(id, sandbox);
        self.nodes_by_image.insert(&record.image_digest, &node);
        self.by_image.insert(&record.image_digest, &sandbox.project, id);
        if sandbox.expires_ms != 0 {
            self.by_expiry.insert((sandbox.expires_ms, id));
        }
        self.shared.extend(first_end_ms(sandbox).map(|at| (at, id)));
        if record.r#move.is_some() {
            self.moving.insert(id);
        }
        if sandbox.storage.is_some() {
            self.with_storage.insert(id);
        }
        if is_low(sandbox) {
            self.low.insert((node, id));
        }
        let project = sandbox.project.clone();
        self.count(&project, Usage::default(), Usage::of(&record));
        self.by_id.insert(id, record);
        Ok(id)
    }

    pub(super) fn remove(&mut self, id: SandboxId) -> Option<SandboxRecord> {
        let record = self.by_id.remove(&id)?;
        self.moving.remove(&id);
        self.with_storage.remove(&id);
        if let Some(sandbox) = &record.sandbox {
            self.count(&sandbox.project, Usage::of(&record), Usage::default());
            self.free_name(id, sandbox);
            self.references.remove(id, sandbox);
            self.by_expiry.remove(&(sandbox.expires_ms, id));
            if let Some(at) = first_end_ms(sandbox) {
                self.shared.remove(&(at, id));
            }
            let Ok(node) = node_id(&sandbox.node_id) else { return Some(record) };
            self.low.remove(&(node, id));
            self.nodes_by_image.remove(&record.image_digest, &node);
            self.by_image.remove(&record.image_digest, &sandbox.project, id);
            if let Some(on_node) = self.by_node.get_mut(&node) {
                on_node.remove(&id);
                if on_node.is_empty() {
                    self.by_node.remove(&node);
                }
            }
        }
        Some(record)
    }

    /// Looks up a sandbox of `owner`. Another owner's sandbox is reported as missing. An empty
    /// `owner` matches any.
    pub(crate) fn owned(
        &self,
        id: &[u8],
        owner: &str,
    ) -> Result<(SandboxId, &SandboxRecord), Refusal> {
        let id = sandbox_id(id)?;
        let is_owners = |record: &&SandboxRecord| {
            let owned_by = record.sandbox.as_ref().map_or("", |sandbox| sandbox.owner.as_str());
            owner.is_empty() || owned_by == owner
        };
        let record = self.get(id).filter(is_owners).ok_or_else(|| no_sandbox(id))?;
        Ok((id, record))
    }

    fn free_name(&mut self, id: SandboxId, sandbox: &v1::Sandbox) {
        let key = name_key(sandbox);
        if self.by_name.get(&key) == Some(&id) {
            self.by_name.remove(&key);
        }
    }

    fn free_name_from_id(&self, project: &str, id: SandboxId) -> Option<String> {
        (0..NAME_ATTEMPTS_MAX)
            .map(|attempt| names::from_id(id, attempt))
            .find(|name| !self.by_name.contains_key(&(project.to_owned(), name.clone())))
    }
}

/// The parameters of a new sandbox.
#[derive(Debug)]
pub(super) struct NewSandbox {
    pub(super) id: SandboxId,
    pub(super) project: String,
    pub(super) owner: String,
    pub(super) spec: v1::SandboxSpec,
    pub(super) node_id: Vec<u8>,
    pub(super) forked_from: Option<v1::ForkOrigin>,
    pub(super) gpus: Vec<v1::GpuPart>,
}

impl State {
    pub(super) fn create_sandbox(
        &mut self,
        create: &v1::CreateSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = sandbox_id(&create.id)?;
        if create.node_id.is_empty() {
            return Err(Refusal::new(
                RefusalKind::Raced,
                "the first attempt of this request failed",
            ));
        }
        let node = node_id(&create.node_id)?;
        self.check_not_removed(&create.owner)?;
        let mut spec = create.spec.clone().ok_or_else(|| Refusal::invalid("missing spec"))?;
        // A project that an operator has selected may have been deleted since.
        if !std::mem::take(&mut spec.project).is_empty() {
            self.projects.check_exists(&create.project)?;
        }
        let shape = spec.shape.ok_or_else(|| Refusal::invalid("missing shape"))?;
        let image_digest = self.admit_storage(&create.project, &create.owner, &spec)?;
        if self.sandboxes.by_id.contains_key(&id) {
            return Err(Refusal::new(RefusalKind::AlreadyExists, format!("{id} already exists")));
        }
        self.policies.check_exist(&create.project, &spec)?;
        spec.service.as_ref().map(|it| self.owner_for(it, &create.owner)).transpose()?;
        spec.name = self.take_name(&create.project, &spec.name, id)?;
        let want = Resources::of_shape(&shape);
        let gpus = self.nodes.reserve_on_ready(node, want, spec.gpus.as_ref()).map_err(|_| {
            Refusal::new(RefusalKind::Raced, format!("{node} is out of capacity: try again"))
        })?;
        let takes = Resources { gpus: Gpus::of_parts(&gpus), ..want };
        if let Err(refusal) = self.within_quota(&create.project, Usage::new(1, takes)) {
            self.nodes.release(node, takes);
            return Err(refusal);
        }
        let sandbox = self.new_sandbox(NewSandbox {
            id,
            project: create.project.clone(),
            owner: create.owner.clone(),
            spec,
            node_id: create.node_id.clone(),
            forked_from: None,
            gpus,
        });
        let record = SandboxRecord {
            sandbox: Some(sandbox.clone()),
            image_digest,
            computing: true,
            r#move: None,
        };
        self.sandboxes.insert(record)?;
        self.link_service(&sandbox, changes);
        changes.sandboxes.insert(id);
        changes.desired.insert(id);
        if sandbox.storage.is_none() {
            return Ok(ApplyResult::Sandbox(Box::new(sandbox)));
        }
        self.begin_storage(id, changes);
        Ok(self.sandbox_result(id))
    }

    /// Builds a newly placed sandbox. The caller has reserved its resources.
    pub(super) fn new_sandbox(&mut self, new: NewSandbox) -> v1::Sandbox {
        self.revision += 1;
        let observed = v1::Observed {
            sandbox_id: new.id.to_vec(),
            epoch: 1,
            generation: 1,
            phase: Phase::Placed.into(),
            ..Default::default()
        };
        let mut sandbox = v1::Sandbox {
            storage: new.spec.storage.as_ref().map(|_| Box::default()),
            id: new.id.to_vec(),
            project: new.project,
            owner: new.owner,
            spec: Some(new.spec),
            desired: Desired::Running.into(),
            generation: 1,
            epoch: 1,
            node_id: new.node_id,
            expires_ms: 0,
            desired_reason: String::new(),
            desired_cause: Cause::Unspecified.into(),
            observed: Some(observed),
            revision: self.revision,
            created_ms: self.now_ms,
            since_ms: self.now_ms,
            forked_from: new.forked_from,
            gpus: new.gpus,
            allowances: Vec::new(),
            services: Vec::new(),
            job: None,
            run_set: String::new(),
            sleep: None,
            memory_id: 0,
            shares: Vec::new(),
        };
        sandbox.expires_ms = expiry(&sandbox, self.now_ms);
        sandbox
    }

    pub(super) fn take_name(
        &self,
        project: &str,
        wanted: &str,
        id: SandboxId,
    ) -> Result<String, Refusal> {
        if wanted.is_empty() {
            return self.sandboxes.free_name_from_id(project, id).ok_or_else(no_free_name);
        }
        match self.sandboxes.by_name(project, wanted) {
            None => Ok(wanted.to_owned()),
            Some((taken, _)) => Err(Refusal::new(
                RefusalKind::AlreadyExists,
                format!("the name `{wanted}` is taken by {taken}: remove it or choose another"),
            )),
        }
    }

    pub(super) fn set_desired(
        &mut self,
        set: &v1::SetDesiredCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&set.id, &set.owner)?;
        let sandbox = record.sandbox.clone().unwrap_or_default();
        if set.expect_generation != 0 && set.expect_generation != sandbox.generation {
            return Err(Refusal::precondition(format!(
                "{id} is at generation {}, not {}: read it again and retry",
                sandbox.generation, set.expect_generation
            )));
        }
        let desired = set.desired();
        if desired != Desired::Deleted {
            check_not_deleted(id, &sandbox)?;
        }
        let again = desired == Desired::Running && has_ended(&sandbox) && !is_halted(record);
        let ends_sleep = desired == Desired::Stopped
            && sandbox.sleep.is_some()
            && !is_planted(Planted::StopKeepsSleep);
        if sandbox.desired() == desired && !again && !ends_sleep {
            return Ok(ApplyResult::Sandbox(Box::new(self.view(record))));
        }
        if desired.is_up() {
            check_not_relocating(&sandbox)?;
        }
        let is_leaving =
            sandbox.transit().is_some_and(|side| side.state() == TransitState::Leaving);
        if desired.is_up() || is_leaving {
            check_not_in_transit(&sandbox)?;
        }
        if desired == Desired::Paused
            && (sandbox.desired() != Desired::Running || has_ended(&sandbox))
        {
            let name = sandbox.spec.as_ref().map_or("", |spec| spec.name.as_str());
            return Err(Refusal::precondition(format!(
                "cannot pause `{name}`: it is not running; start it first"
            ))
            .with_remedy(Remedy::StartSandbox { sandbox: name.to_owned() }));
        }
        if desired == Desired::Paused && move_target(record).is_some() {
            return Err(Refusal::precondition(format!(
                "{id} is moving to another node: try again once it is running"
            )));
        }
        self.check_node_not_lost(&sandbox, desired)?;
        if desired == Desired::Running && sandbox.sleep.is_some() {
            self.begin_wake(&sandbox, changes)?;
        } else if desired == Desired::Running && !record.computing {
            self.reserve_again(id, &sandbox, "start")?;
        }
        if desired == Desired::Running && (again || !sandbox.desired().is_up()) {
            // A job belongs to one boot, even if it has not started.
            self.sandboxes.set_job(id, None);
        }
        let steered = self.update_desired(id, desired, Cause::Unspecified, "", changes);
        let lost = self.lose_if_declared(id, changes);
        Ok(ApplyResult::Sandbox(Box::new(lost.unwrap_or(steered))))
    }

    /// Reserves CPU, memory and GPUs for a sandbox that starts after having released them. A
    /// refusal says that it cannot do `action`.
    pub(super) fn reserve_again(
        &mut self,
        id: SandboxId,
        sandbox: &v1::Sandbox,
        action: &str,
    ) -> Result<(), Refusal> {
        let node = node_id(&sandbox.node_id)?;
        let want = shape_of(sandbox).compute();
        let gpus = sandbox.spec.as_ref().and_then(|spec| spec.gpus.as_ref());
        let given = self.nodes.reserve(node, want, gpus).map_err(|short| {
            let (free, name) = self.nodes.free_and_name(node);
            let (what, wanted, left) = match short {
                Some(Shortage::Memory) => {
                    ("memory", amount(want.memory_mib), amount(free.memory_mib))
                }
                Some(Shortage::Cpus) => ("CPUs", want.cpus.to_string(), free.cpus.to_string()),
                Some(Shortage::Gpus) => {
                    let spec = sandbox.spec.as_ref();
                    if let Some(obstacle) = spec.and_then(|it| self.gpu_obstacle(sandbox, it)) {
                        return Refusal::no_capacity(format!("cannot {action}: {obstacle}"));
                    }
                    let asked = gpus.map(gpus::describe).unwrap_or_default();
                    return Refusal::new(
                        RefusalKind::Exhausted,
                        format!(
                            "cannot {action}: it needs {asked}, and node `{name}`, which holds its \
                             disk, has too few free: stop another sandbox on that node"
                        ),
                    );
                }
                _ => ("capacity", "some".into(), "none".into()),
            };
            Refusal::new(
                RefusalKind::Exhausted,
                format!(
                    "cannot {action}: it needs {wanted} of {what} and node `{name}`, which holds \
                     its disk, has {left} free: stop another sandbox on that node"
                ),
            )
        })?;
        let takes = Resources { gpus: Gpus::of_parts(&given), ..want };
        if let Err(refusal) = self.within_quota(&sandbox.project, Usage::new(0, takes)) {
            self.nodes.release(node, takes);
            return Err(refusal);
        }
        self.sandboxes.set_computing(id, true, given);
        Ok(())
    }

    /// Sets a sandbox's desired state. `cause` and `reason` explain a change that no client
    /// requested.
    pub(super) fn update_desired(
        &mut self,
        id: SandboxId,
        desired: Desired,
        cause: Cause,
        reason: &str,
        changes: &mut Changes,
    ) -> v1::Sandbox {
        // A sleeping sandbox that is only resized, or must give up its room, can still wake.
        let sleeps_on = desired == Desired::Stopped
            && matches!(cause, Cause::Sleep | Cause::Preempted | Cause::NodeDrained);
        let sleep =
            self.sandbox(id.as_bytes()).and_then(|sandbox| sandbox.sleep.as_deref().copied());
        self.steer_sandbox(id, desired, (cause, reason), sleep.filter(|_| sleeps_on), changes)
    }

    /// Like `update_desired`, with the sleep that the sandbox has afterwards.
    pub(super) fn steer_sandbox(
        &mut self,
        id: SandboxId,
        desired: Desired,
        (cause, reason): (Cause, &str),
        sleep: Option<v1::Sleep>,
        changes: &mut Changes,
    ) -> v1::Sandbox {
        self.revision += 1;
        self.end_move(id);
        let (now_ms, revision) = (self.now_ms, self.revision);
        let Some(record) = self.sandboxes.by_id.get_mut(&id) else {
            return v1::Sandbox::default();
        };
        let sandbox = record.sandbox.get_or_insert_default();
        // Pausing and resuming continue the same run, so the timeout is not reset.
        let stays_up = sandbox.desired().is_up() && desired.is_up() && !has_ended(sandbox);
        let resets_expiry = match (trigger_of(sandbox), sleep.map(|sleep| sleep.trigger())) {
            (None, None) => !stays_up,
            // So does a sleep for idleness.
            (_, Some(SleepTrigger::Idle)) => false,
            (Some(SleepTrigger::Idle), None) => !desired.is_up(),
            _ => true,
        };
        sandbox.sleep = sleep.map(Box::new);
        if !(desired.is_up() || sleep.is_some() && is_planted(Planted::MemoryKept)) {
            sandbox.memory_id = 0;
        }
        sandbox.set_desired(desired);
        sandbox.set_desired_cause(cause);
        reason.clone_into(&mut sandbox.desired_reason);
        sandbox.generation += 1;
        sandbox.revision = revision;
        if desired == Desired::Running && !stays_up {
            let generation = sandbox.generation;
            let observed = sandbox.observed.get_or_insert_default();
            observed.set_phase(Phase::Placed);
            observed.generation = generation;
            observed.reason.clear();
            observed.set_cause(Cause::Unspecified);
            observed.main_exit = None;
            observed.set_usage(v1::Use::Unspecified);
            observed.hibernated = false;
            sandbox.since_ms = now_ms;
        }
        if resets_expiry {
            self.sandboxes.reset_expiry(id, now_ms);
        }
        let sandbox = self.sandboxes.get(id).and_then(|record| record.sandbox.clone());
        let sandbox = sandbox.unwrap_or_default();
        if desired == Desired::Deleted {
            self.sandboxes.free_name(id, &sandbox);
        }
        changes.sandboxes.insert(id);
        changes.desired.insert(id);
        changes.continued.remove(&id);
        sandbox
    }

    pub(super) fn report_observed(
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
        let Some(sandbox) = record.sandbox.as_mut() else { return };
        let seen = sandbox.observed.as_ref().map_or(0, |o| o.generation);
        let stale = observed.epoch != sandbox.epoch || observed.generation < seen;
        if sandbox.node_id != node.as_bytes()
            || stale
            || observed.generation > sandbox.generation
            || !may_report(observed.phase())
            || (runs(observed.phase()) && !record.computing)
        {
            return;
        }
        let deleted = sandbox.desired() == Desired::Deleted;
        if observed.phase() == Phase::Gone && deleted {
            self.forget(id, observed, changes);
            return;
        }
        let mut observed = observed.clone();
        if observed.phase() == Phase::Gone {
            observed.set_phase(Phase::Lost);
            "the node destroyed it without being asked to".clone_into(&mut observed.reason);
        }
        shorten(&mut observed.reason);
        if let Some(exit) = observed.job.as_mut().and_then(|job| job.exit.as_mut()) {
            shorten(&mut exit.reason);
        }
        // A restarted node agent does not know which driver its predecessor used.
        if let Some(before) = sandbox.observed.as_ref().filter(|_| observed.driver.is_empty()) {
            observed.driver.clone_from(&before.driver);
            observed.isolation.clone_from(&before.isolation);
        }
        // The cause alone is no change, because an older member does not keep it.
        if let Some(before) = &mut sandbox.observed {
            before.cause = observed.cause;
        }
        if sandbox.observed.as_ref() == Some(&observed) {
            return;
        }
        self.revision += 1;
        sandbox.revision = self.revision;
        if sandbox.observed.as_ref().map(v1::Observed::phase) != Some(observed.phase()) {
            sandbox.since_ms = self.now_ms;
        }
        let current = observed.generation == sandbox.generation;
        let ended = current && is_end(observed.phase());
        let is_up = current && observed.phase() == Phase::Running;
        let leaves = move_target(record).is_some();
        // A sandbox that is stopped for a move or a restore must be able to start here again.
        let keeps_room = is_halted(record);
        let computing = record.computing;
        let sandbox = record.sandbox.get_or_insert_default();
        let step = sandbox.relocation().map(v1::Relocation::step);
        sandbox.observed = Some(observed);
        let freed = shape_of(sandbox).compute();
        let is_idle = trigger_of(sandbox) == Some(SleepTrigger::Idle);
        if ended && sandbox.spec.as_ref().is_some_and(|spec| !spec.secrets.is_empty()) {
            changes.access.insert(id);
        }
        if ended && step == Some(v1::RelocationStep::Copying) {
            self.abandon_relocation(id, "the sandbox stopped meanwhile", changes);
        }
        if ended && !keeps_room && (computing || is_planted(Planted::ReleasedTwice)) {
            self.sandboxes.set_computing(id, false, Vec::new());
            self.nodes.release(node, freed);
        }
        if ended && !is_idle {
            self.sandboxes.reset_expiry(id, self.now_ms);
        }
        match step {
            // `advance_relocation` takes the next step.
            Some(_) => {}
            None if ended && leaves => self.complete_move(id, changes),
            None if ended || is_up => self.end_move(id),
            None => {}
        }
        changes.sandboxes.insert(id);
    }

    /// Removes the record of a sandbox that its node has destroyed.
    pub(super) fn forget(&mut self, id: SandboxId, observed: &v1::Observed, changes: &mut Changes) {
        let Some(record) = self.sandboxes.remove(id) else { return };
        self.revision += 1;
        let held = held_by(&record);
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
    }
}

/// Returns the resources that a sandbox has reserved on its node.
pub(crate) fn held_by(record: &SandboxRecord) -> Resources {
    let shape = record.sandbox.as_ref().map(shape_of).unwrap_or_default();
    if record.computing { shape } else { shape.storage() }
}

/// Returns whether the sandbox is running or about to, so that an unresponsive node makes its phase
/// unknown.
pub(super) fn is_active(sandbox: &v1::Sandbox) -> bool {
    let phase = sandbox.observed.as_ref().map(v1::Observed::phase);
    phase.is_none_or(|phase| !is_end(phase))
}

/// Returns the display name of a phase, such as `running`.
pub fn phase_name(phase: Phase) -> String {
    phase.as_str_name().trim_start_matches("PHASE_").to_lowercase()
}

pub(crate) fn has_ended(sandbox: &v1::Sandbox) -> bool {
    sandbox
        .observed
        .as_ref()
        .is_some_and(|o| o.generation == sandbox.generation && is_end(o.phase()))
}

/// Returns whether the sandbox has run at its present epoch. A node reports the driver once it has
/// started a VM, and the record retains it across starts.
pub(crate) fn has_run(sandbox: &v1::Sandbox) -> bool {
    sandbox.observed.as_ref().is_some_and(|observed| !observed.driver.is_empty())
}

pub(super) fn is_end(phase: Phase) -> bool {
    matches!(phase, Phase::Stopped | Phase::Failed | Phase::Lost)
        || (phase == Phase::Paused && is_planted(Planted::PauseFreesRoom))
}

/// Returns whether a phase uses CPU and memory. Once they are released, only a start reserves them
/// again.
pub(crate) fn runs(phase: Phase) -> bool {
    matches!(
        phase,
        Phase::Preparing | Phase::Booting | Phase::Running | Phase::Paused | Phase::Unknown
    )
}

fn may_report(phase: Phase) -> bool {
    !matches!(phase, Phase::Unspecified | Phase::Placed)
}

/// Returns the resources of a running sandbox, including its assigned GPUs.
pub(crate) fn shape_of(sandbox: &v1::Sandbox) -> Resources {
    shape_with(sandbox, &sandbox.gpus)
}

/// Like `shape_of`, with the given GPUs.
pub(crate) fn shape_with(sandbox: &v1::Sandbox, gpus: &[v1::GpuPart]) -> Resources {
    let shape = sandbox.spec.as_ref().and_then(|spec| spec.shape.as_ref());
    Resources { gpus: Gpus::of_parts(gpus), ..shape.map(Resources::of_shape).unwrap_or_default() }
}

fn name_key(sandbox: &v1::Sandbox) -> (String, String) {
    let name = sandbox.spec.as_ref().map_or("", |spec| spec.name.as_str());
    (sandbox.project.clone(), name.to_owned())
}

pub(super) fn shorten(reason: &mut String) {
    if reason.len() > REASON_MAX {
        let end = (0..=REASON_MAX).rev().find(|&at| reason.is_char_boundary(at)).unwrap_or(0);
        reason.truncate(end);
    }
}

/// Refuses a sandbox that is being deleted.
pub(crate) fn check_not_deleted(id: SandboxId, sandbox: &v1::Sandbox) -> Result<(), Refusal> {
    match sandbox.desired() == Desired::Deleted {
        true => Err(Refusal::precondition(format!("{id} is being deleted"))),
        false => Ok(()),
    }
}

pub(super) fn no_free_name() -> Refusal {
    Refusal::invalid("no generated name is free: specify a name").with_remedy(Remedy::ChooseName)
}

pub(crate) fn no_sandbox(id: SandboxId) -> Refusal {
    Refusal::not_found(format!("no sandbox {id}"))
}

pub(crate) fn sandbox_id(bytes: &[u8]) -> Result<SandboxId, Refusal> {
    SandboxId::try_from(bytes).map_err(|error| Refusal::invalid(format!("sandbox id: {error}")))
}

pub(crate) fn node_id(bytes: &[u8]) -> Result<NodeId, Refusal> {
    NodeId::try_from(bytes).map_err(|error| Refusal::invalid(format!("node id: {error}")))
}

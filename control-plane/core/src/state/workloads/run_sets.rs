//! The run set table, and the commands that create, advance and end run sets.
//!
//! `scheduler::run_sets` makes the decisions. A step records one together with its effect on a
//! sandbox, so a new leader finds either both or neither. Invariant: each sandbox that a set has
//! created is named by its record, or is being deleted.

mod members;

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::RunSetId;
use towline_proto::lifecycle::Action;
use towline_proto::v1::{self, AttemptState, Desired, RunSet, RunSetRecord, RunSetState};

pub(crate) use self::members::{copy_spec, template_of};
use super::allowances::unexpired;
use super::sandboxes::{check_logged, shorten};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::catalog::image_uses::ByImage;
use crate::state::resources::check_room;
use crate::state::table::Table;
use crate::state::tenants::policies::{Key, key};
use crate::state::{ApplyResult, Changes, State};

/// Maximum number of run sets in a project, and in the cluster.
const PROJECT_SETS_MAX: usize = 100;
const SETS_MAX: usize = 10_000;

/// Run sets and their indexes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RunSets {
    pub(crate) by_id: Table<RunSetId, RunSetRecord>,
    by_name: BTreeMap<Key, RunSetId>,
    /// The sets whose state is not final.
    pub(crate) active: BTreeSet<RunSetId>,
    pub(crate) active_by_image: ByImage<RunSetId>,
}

impl RunSets {
    /// Looks up a run set by id.
    pub fn get(&self, id: RunSetId) -> Option<&RunSet> {
        self.by_id.get(&id)?.run_set.as_ref()
    }

    /// Looks up a run set by name.
    pub fn by_name(&self, project: &str, name: &str) -> Option<&RunSet> {
        self.get(*self.by_name.get(&key(project, name))?)
    }

    /// Iterates over the run sets in order of id.
    pub fn iter(&self) -> impl Iterator<Item = &RunSet> {
        self.by_id.values().filter_map(|record| record.run_set.as_ref())
    }

    /// Returns the number of a project's run sets.
    pub(in crate::state) fn count_in(&self, project: &str) -> usize {
        self.by_name.range(key(project, "")..).take_while(|((it, _), _)| it == project).count()
    }

    /// Inserts a record and indexes it, on creation or when a snapshot is loaded.
    pub(crate) fn insert(&mut self, record: RunSetRecord) -> Result<(), Refusal> {
        let set = record.run_set.as_ref().ok_or_else(|| Refusal::invalid("missing run set"))?;
        let id = run_set_id(&set.id)?;
        self.by_name.insert(key(&set.project, name_of(set)), id);
        if !set.state().is_final() {
            self.active.insert(id);
            self.active_by_image.insert(image_of(set), &id);
        }
        self.by_id.insert(id, record);
        Ok(())
    }

    fn deactivate(&mut self, id: RunSetId) {
        self.active.remove(&id);
        if let Some(set) = self.by_id.get(&id).and_then(|record| record.run_set.as_ref()) {
            self.active_by_image.remove(image_of(set), &id);
        }
    }

    pub(in crate::state) fn get_mut(&mut self, id: RunSetId) -> Result<&mut RunSet, Refusal> {
        let set = self.by_id.get_mut(&id).and_then(|record| record.run_set.as_mut());
        set.ok_or_else(|| no_run_set(id))
    }
}

impl State {
    pub(in crate::state) fn create_run_set(
        &mut self,
        create: &v1::CreateRunSetCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = run_set_id(&create.id)?;
        let mut spec = create.spec.clone().ok_or_else(|| Refusal::invalid("missing spec"))?;
        let (_, source) = self.sandboxes.owned(&spec.source_id, &create.owner)?;
        check_logged(source, Action::Configure)?;
        let source = source.sandbox.clone().unwrap_or_default();
        self.check_new_run_set(id, &source.project, &spec)?;
        // An operator may use any digest.
        if !spec.image_digest.is_empty() && !create.owner.is_empty() {
            self.images.check_named_or_uploaded(&source.project, &spec.image_digest)?;
        }

        if spec.timeout_s == 0 {
            spec.timeout_s = source.spec.as_ref().map_or(0, |it| it.timeout_s);
        }

        let attempts = (1..).zip(&spec.items).map(|(number, item)| v1::Attempt {
            number,
            label: item.label.clone(),
            state: AttemptState::Pending.into(),
            since_ms: self.now_ms,
            ..Default::default()
        });
        let template = template_of(&source);
        let mut set = RunSet {
            id: id.to_vec(),
            project: source.project.clone(),
            owner: source.owner.clone(),
            state: RunSetState::Running.into(),
            attempts: attempts.collect(),
            folder: template.folder.clone(),
            created_ms: self.now_ms,
            has_check: !spec.check.is_empty(),
            spec: Some(spec),
            ..Default::default()
        };

        // A set that has an image can do without a base to fork from.
        match self.fork_base(&set, create, changes) {
            Ok(()) => set.base_id.clone_from(&create.base_id),
            Err(refusal) if image_of(&set).is_empty() => return Err(refusal),
            Err(_) => {}
        }

        self.revision += 1;
        set.revision = self.revision;
        let created = summary(&set);
        let allowances = unexpired(&source, self.now_ms);
        let record = RunSetRecord { run_set: Some(set), template: Some(template), allowances };
        self.run_sets.insert(record)?;
        Ok(ApplyResult::RunSet(Box::new(created)))
    }

    fn check_new_run_set(
        &self,
        id: RunSetId,
        project: &str,
        spec: &v1::RunSetSpec,
    ) -> Result<(), Refusal> {
        let name = &spec.name;
        if self.run_sets.by_name(project, name).is_some() || self.run_sets.get(id).is_some() {
            let message = format!("run set `{name}` exists: remove it or choose another name");
            return Err(Refusal::new(RefusalKind::AlreadyExists, message));
        }
        check_room(self.run_sets.count_in(project), PROJECT_SETS_MAX, "run sets in a project")?;
        check_room(self.run_sets.by_id.len(), SETS_MAX, "run sets")?;
        let suffixes = (1..=spec.items.len()).map(|number| number.to_string());
        let mut names = suffixes.chain(["base".to_owned()]).map(|it| format!("{name}-{it}"));
        if let Some(taken) = names.find(|name| self.sandboxes.by_name(project, name).is_some()) {
            let message = format!(
                "the run set needs the sandbox name `{taken}`: remove that sandbox or choose \
                 another name"
            );
            return Err(Refusal::new(RefusalKind::AlreadyExists, message));
        }
        Ok(())
    }

    pub(in crate::state) fn step_run_set(
        &mut self,
        step: &v1::StepRunSetCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = run_set_id(&step.id)?;

        // The table's clone shares its records, and lets the action borrow the whole state.
        let before = self.run_sets.by_id.clone();
        let record = before.get(&id).ok_or_else(|| no_run_set(id))?;
        if record.run_set.as_ref().is_none_or(|set| set.revision != step.expect_revision) {
            return Err(Refusal::new(RefusalKind::Raced, format!("{id} has changed")));
        }

        self.act(record, step, changes)?;
        drop(before);

        self.revision += 1;
        let set = self.run_sets.get_mut(id)?;
        for new in &step.attempts {
            if let Some(attempt) = set.attempts.iter_mut().find(|it| it.number == new.number) {
                attempt.clone_from(new);
                shorten(&mut attempt.reason);
            }
        }

        set.revision = self.revision;
        set.state = step.state;
        set.reason.clone_from(&step.reason);
        shorten(&mut set.reason);
        set.base_id.clone_from(&step.base_id);
        set.stalled_ms = step.stalled_ms;
        if step.state().is_final() {
            set.finished_ms = self.now_ms;
            self.run_sets.deactivate(id);
        }
        Ok(ApplyResult::Nothing)
    }

    pub(in crate::state) fn end_run_set(
        &mut self,
        end: &v1::EndRunSetCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let id = run_set_id(&end.id)?;
        let set =
            self.run_sets.get(id).filter(|set| end.owner.is_empty() || set.owner == end.owner);
        let last = summary(set.ok_or_else(|| no_run_set(id))?);

        if end.delete {
            for sandbox in sandboxes_of(&last) {
                let desired = Desired::Deleted.into();
                let set =
                    v1::SetDesiredCommand { id: sandbox.to_vec(), desired, ..Default::default() };
                // A user may have removed the sandbox.
                let _ = self.set_desired(&set, changes);
            }

            self.run_sets.deactivate(id);
            self.run_sets.by_id.remove(&id);
            self.run_sets.by_name.remove(&key(&last.project, name_of(&last)));
            self.images.release_upload(&last.project, image_of(&last));
            self.revision += 1;
        } else if last.state() == RunSetState::Running {
            self.revision += 1;
            let set = self.run_sets.get_mut(id)?;
            set.set_state(RunSetState::Cancelling);
            set.reason.clear();
            set.revision = self.revision;
            return Ok(ApplyResult::RunSet(Box::new(summary(set))));
        }
        Ok(ApplyResult::RunSet(Box::new(last)))
    }
}

/// Returns a run set without its commands, which may be large.
pub(crate) fn summary(set: &RunSet) -> RunSet {
    let mut set = set.clone();
    if let Some(spec) = &mut set.spec {
        (spec.items, spec.check) = Default::default();
    }
    set
}

/// Iterates over the ids of a set's sandboxes, including those that a user has removed.
pub(crate) fn sandboxes_of(set: &RunSet) -> impl Iterator<Item = &[u8]> {
    let attempts = set.attempts.iter().map(|attempt| &attempt.sandbox_id);
    attempts.chain([&set.base_id]).map(Vec::as_slice).filter(|id| !id.is_empty())
}

pub(crate) fn name_of(set: &RunSet) -> &str {
    set.spec.as_ref().map_or("", |spec| &spec.name)
}

/// Returns the digest of the image that a set's copies start from. It is empty if there is none.
pub(crate) fn image_of(set: &RunSet) -> &str {
    set.spec.as_ref().map_or("", |spec| &spec.image_digest)
}

pub(crate) fn run_set_id(bytes: &[u8]) -> Result<RunSetId, Refusal> {
    RunSetId::try_from(bytes).map_err(|error| Refusal::invalid(format!("run set id: {error}")))
}

fn no_run_set(id: RunSetId) -> Refusal {
    Refusal::not_found(format!("no run set {id}"))
}

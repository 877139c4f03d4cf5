//! Turns the oldest run sets of each lane into the input of the policy.
//!
//! A plan looks only at a window of each lane, so that its time does not depend on the length of the
//! queue. Checking a set's spec is the costly part, and its result is kept for a few seconds.

use std::collections::BTreeMap;

use towline_proto::ids::RunSetId;
use towline_proto::v1::{RunSetKind, RunSetRecord, TokenRole};

use super::policy::Waiting;
use super::reservation::least_usage;
use crate::capacity::requirements::Requirements;
use crate::refusal::Refusal;
use crate::scheduler::Scheduler;
use crate::state::tenants::quotas::Usage;
use crate::state::workloads::run_sets::lanes::{LaneKey, attempts_waiting, sandbox_spec_of};
use crate::state::workloads::run_sets::{copy_spec, image_of};
use crate::state::workloads::sandboxes::node_id;

/// Maximum number of sets that one plan considers in a lane, and in all lanes together. The oldest of
/// each lane is always considered.
const LANE_WINDOW_MAX: usize = 128;
const WINDOWS_MAX: usize = 512;
/// Maximum number of sets that are checked in one tick, besides the oldest of each lane.
const PREPARATIONS_MAX: usize = 64;
/// Time after which a set is checked again.
const PREPARED_MS: u64 = 3000;

/// The sets of one lane that a plan considers, oldest first.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) key: LaneKey,
    pub(super) ids: Vec<RunSetId>,
}

/// The result of checking a set.
#[derive(Debug)]
pub(super) struct Prepared {
    /// The set's requirements, or the refusal that it would get even if there were room.
    pub(super) waiting: Result<Waiting, Refusal>,
    /// The set's revision at the time of the check.
    revision: u64,
    until_ms: u64,
}

impl Scheduler<'_> {
    /// Returns the window of each lane, in order of their pools. Every set in them is prepared.
    pub(super) fn prepare_windows(&mut self) -> Vec<Window> {
        let sets = &self.state.run_sets;
        let size = (WINDOWS_MAX / sets.lanes.iter().len().max(1)).clamp(1, LANE_WINDOW_MAX);
        let mut previous = std::mem::take(&mut self.soft.queue.prepared);
        let mut preparations_left = PREPARATIONS_MAX;

        let mut windows = Vec::new();
        for (key, lane) in sets.lanes.iter() {
            // The holder of the reservation stays in the window even if that has become smaller.
            let holder = self.soft.queue.memories.get(&key.pool).and_then(|memory| memory.holder());
            let holder_at =
                lane.iter().take(LANE_WINDOW_MAX).position(|(_, id)| Some(*id) == holder);
            let size = size.max(holder_at.map_or(0, |at| at + 1));

            let mut ids = Vec::new();
            for (_, id) in lane {
                let Some(record) = sets.by_id.get(id) else { continue };
                if ids.len() == size {
                    break;
                }
                // Leave out a job whose start has been proposed, and a creation that has its room.
                let has_room = self.is_stepping(*id) || self.soft.queue.granted.contains_key(id);
                if has_room && kind_of(record) != RunSetKind::Unspecified {
                    continue;
                }

                let may_prepare = ids.is_empty() || preparations_left > 0;
                let prepared = match previous.remove(id) {
                    Some(prepared) if !may_prepare || self.is_current(&prepared, record) => {
                        prepared
                    }
                    None if !may_prepare => break,
                    _ => {
                        preparations_left = preparations_left.saturating_sub(1);
                        self.prepare(*id, record)
                    }
                };
                self.soft.queue.prepared.insert(*id, prepared);
                ids.push(*id);
            }
            windows.push(Window { key: key.clone(), ids });
        }
        windows
    }

    fn is_current(&self, prepared: &Prepared, record: &RunSetRecord) -> bool {
        self.now.mono_ms < prepared.until_ms && prepared.revision == revision_of(record)
    }

    fn prepare(&mut self, id: RunSetId, record: &RunSetRecord) -> Prepared {
        let waiting = self.waiting_of(id, record);
        Prepared {
            waiting,
            revision: revision_of(record),
            until_ms: self.now.mono_ms + PREPARED_MS,
        }
    }

    /// Records that a set could not start in its turn. It gets no room for a while, which would only
    /// stay unused.
    pub(in crate::scheduler) fn note_refused_start(&mut self, id: RunSetId, refusal: Refusal) {
        let Some(record) = self.state.run_sets.by_id.get(&id) else { return };
        let until_ms = self.now.mono_ms + PREPARED_MS;
        let prepared = Prepared { waiting: Err(refusal), revision: revision_of(record), until_ms };
        self.soft.queue.prepared.insert(id, prepared);
    }

    fn waiting_of(&mut self, id: RunSetId, record: &RunSetRecord) -> Result<Waiting, Refusal> {
        let (Some(set), Some(spec)) = (&record.run_set, sandbox_spec_of(record)) else {
            return Err(Refusal::invalid("missing spec"));
        };
        if self.state.revoked.has(TokenRole::User, &set.owner) {
            return Err(Refusal::forbidden("its owner's access was revoked"));
        }
        self.state.check_budget_at(&set.project, self.time_ms())?;
        if set.kind() != RunSetKind::Creation && !self.state.is_member(&set.owner, &set.project) {
            return Err(Refusal::forbidden(format!(
                "`{}` is no longer a member of project `{}`: an operator can transfer it to a member",
                set.owner, set.project
            )));
        }

        let timeout_s = set.spec.as_ref().map_or(0, |spec| spec.timeout_s);
        let mut waiting = Waiting {
            id,
            want: Requirements::default(),
            count: 1,
            node: None,
            queued_ms: set.created_ms,
            time_limit_ms: None,
        };

        match set.kind() {
            RunSetKind::Job => {
                waiting.want =
                    self.check_job(&set.owner, &mut spec.clone(), Some(image_of(set)))?.want;
                // Only a job's limit is certain. A user can extend the timeout of a sandbox.
                waiting.time_limit_ms = timeout_s.checked_mul(1000).filter(|limit| *limit != 0);
            }
            RunSetKind::Creation => {
                waiting.want = self.check_new(&set.owner, &mut spec.clone(), None)?.want;
                waiting.count = set.attempts.len();

                // A creation that no wait would help must not keep the quota from other work.
                let needed = least_usage(&waiting.want, waiting.count);
                self.queries().check_within_whole_quota(&set.project, needed)?;
            }
            RunSetKind::Unspecified if image_of(set).is_empty() => {
                let base = self.state.sandbox(&set.base_id);
                let base = base.ok_or_else(|| Refusal::precondition("its base sandbox is gone"))?;
                self.policy_checks.check_template(self.state, &set.project, spec)?;
                waiting.want = self.queries().job_requirements(&set.project, spec);
                waiting.node = Some(node_id(&base.node_id)?);
            }
            RunSetKind::Unspecified => {
                self.policy_checks.check_template(self.state, &set.project, spec)?;
                let copy = copy_spec(spec, image_of(set));
                waiting.want = self.queries().job_requirements(&set.project, &copy);
                waiting.want.near = self.queries().near(image_of(set));
            }
        }
        Ok(waiting)
    }

    /// Returns the sandboxes that jobs and attempts wait for, as far as their projects' quotas allow
    /// them. It covers the windows of the last plan, and leaves out waiting creations.
    pub(in crate::scheduler) fn queued_sandboxes(&self) -> Vec<Requirements> {
        let mut wants = Vec::new();
        let mut usage: BTreeMap<&str, Usage> = BTreeMap::new();
        for (id, prepared) in &self.soft.queue.prepared {
            let (Some(set), Ok(waiting)) = (self.state.run_sets.get(*id), &prepared.waiting) else {
                continue;
            };
            // A new node helps no fork.
            if set.kind() == RunSetKind::Creation || waiting.node.is_some() {
                continue;
            }

            // A job whose start has been proposed needs no more room, but is about to use the quota.
            let used = usage.entry(&set.project).or_default();
            if set.kind() == RunSetKind::Job && self.is_stepping(*id) {
                *used = used.plus(least_usage(&waiting.want, 1));
                continue;
            }

            for _ in 0..attempts_waiting(set).min(WINDOWS_MAX.saturating_sub(wants.len()).max(1)) {
                let total = used.plus(least_usage(&waiting.want, 1));
                if self.state.within_quota(&set.project, total).is_err() {
                    break;
                }
                *used = total;
                wants.push(waiting.want.clone());
            }
        }
        wants
    }
}

fn kind_of(record: &RunSetRecord) -> RunSetKind {
    record.run_set.as_ref().map_or(RunSetKind::Unspecified, |set| set.kind())
}

fn revision_of(record: &RunSetRecord) -> u64 {
    record.run_set.as_ref().map_or(0, |set| set.revision)
}

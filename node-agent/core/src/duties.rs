//! Decides which checkpoint work a node starts, cancels, reports and repeats.
//!
//! The control plane's list of duties is level-triggered. Each duty has one job, which ends when the
//! duty leaves the list. Nothing is persisted: a restarted node agent does every listed duty again.

use std::collections::BTreeMap;
use std::time::Duration;

use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{
    CheckpointCopy, CheckpointDuties, CheckpointKind, CheckpointOrder, CheckpointPart,
    ReportCheckpointRequest,
};

/// Time after a report at which a duty that is still listed is reported again, or redone if it
/// failed. The control plane may have withdrawn and renewed it between two lists.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a report that got no answer is sent again.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a ready disk that could not be built is tried again.
const READY_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Age at which a result is no longer reported. A bucket keeps an unreported upload only so long.
const RESULT_LIFE: Duration = Duration::from_secs(20 * 60);

/// Identifies one attempt at a duty. Unique for the lifetime of [`Duties`].
pub type JobId = u64;

/// One piece of work.
#[derive(Debug, Clone, PartialEq)]
pub enum Duty {
    /// Take a checkpoint. Result: `Taken`, `NoDisk` or `Failed`.
    Take(CheckpointOrder),
    /// Fetch a copy, and with `ready_for` update the ready disk. Result: `Held` or `Failed`.
    Fetch(CheckpointCopy),
    /// Update a ready disk from a copy that the node holds. Its result is not reported.
    Ready(CheckpointCopy),
}

impl Duty {
    /// Returns the id of the checkpoint.
    pub fn checkpoint_id(&self) -> &[u8] {
        match self {
            Self::Take(order) => &order.checkpoint_id,
            Self::Fetch(copy) | Self::Ready(copy) => &copy.checkpoint_id,
        }
    }

    /// Returns the parts whose presence in the store completes this duty, even if its work fails.
    ///
    /// Work can fail although the copy is whole, such as when a call to the control plane times out.
    /// A report of that failure would make the node give up a copy that may be the last. Only the
    /// target of a move needs more than the copy, namely a disk that is ready to start.
    #[doc(hidden)] // internal
    pub fn sufficient_parts(&self) -> Option<&[CheckpointPart]> {
        let Self::Fetch(copy) = self else { return None };
        let is_for_move = copy.record.as_ref().is_none_or(|record| {
            record.kind() == CheckpointKind::Move && record.holders.is_empty()
        });
        let needs_ready_disk = is_for_move && !copy.ready_for.is_empty();
        if needs_ready_disk { None } else { Some(&copy.parts) }
    }

    /// Returns the id of the request that the report answers, or 0 if there is none.
    fn fetch_id(&self) -> u64 {
        match self {
            Self::Fetch(copy) => copy.fetch_id,
            Self::Take(_) | Self::Ready(_) => 0,
        }
    }

    /// Returns whether a job for this duty also does `other`, which is for the same checkpoint.
    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            // The parents may change, and any of them will do.
            (Self::Take(_), Self::Take(_)) => true,
            (Self::Fetch(own), Self::Fetch(other)) | (Self::Ready(own), Self::Ready(other)) => {
                own.ready_for == other.ready_for || other.ready_for.is_empty()
            }
            _ => false,
        }
    }
}

/// An event for [`Duties`]. Those of a cancelled job are ignored.
#[derive(Debug, Clone, PartialEq)]
pub enum DutyInput {
    /// The control plane sent the complete list.
    Listed(CheckpointDuties),
    /// A job has ended.
    Finished {
        /// The job.
        job: JobId,
        /// Its result.
        outcome: Outcome,
    },
    /// A report has ended.
    Reported {
        /// The job.
        job: JobId,
        /// Whether the control plane accepted the report, or refused it as obsolete.
        is_answered: bool,
    },
    /// A timer fired; due at [`Duties::next_deadline`].
    Tick,
}

/// An action for the driver of [`Duties`].
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "effects are few, and are consumed at once")]
pub enum DutyEffect {
    /// Do a duty. Result: `Finished`.
    Start {
        /// The new job.
        job: JobId,
        /// The duty.
        duty: Duty,
    },
    /// Stop a job's work or report.
    Cancel {
        /// The job.
        job: JobId,
    },
    /// Report a job's result. Result: `Reported`.
    Report {
        /// The job.
        job: JobId,
        /// The report.
        request: ReportCheckpointRequest,
    },
}

#[derive(Debug, Clone)]
struct Job {
    id: JobId,
    duty: Duty,
    /// The result, and the time at which the job ended.
    result: Option<(Outcome, Duration)>,
    /// The next step, unless work or a report is in progress.
    next: Option<(Step, Duration)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Start,
    Report,
}

/// The sans-IO state of a node's checkpoint duties.
#[derive(Debug, Clone, Default)]
pub struct Duties {
    /// The latest list.
    listed: Option<CheckpointDuties>,
    /// The jobs, by checkpoint id.
    jobs: BTreeMap<Vec<u8>, Job>,
    last_job: JobId,
}

impl Duties {
    /// Handles one input at time `now` and returns the resulting effects, in order.
    pub fn step(&mut self, now: Duration, input: DutyInput) -> Vec<DutyEffect> {
        let mut effects = Vec::new();
        match input {
            DutyInput::Listed(listed) => self.list(listed, now, &mut effects),
            DutyInput::Finished { job, outcome } => {
                if let Some(job) = self.job(job) {
                    job.finished(outcome, now);
                }
            }
            DutyInput::Reported { job, is_answered } => {
                if let Some(job) = self.job(job) {
                    job.reported(is_answered, now);
                }
            }
            DutyInput::Tick => {}
        }
        for job in self.jobs.values_mut() {
            effects.extend(job.advance(now, &mut self.last_job));
        }
        effects
    }

    /// Returns the time at which the next `Tick` is due.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.jobs.values().filter_map(|job| Some(job.next?.1)).min()
    }

    /// Returns the parts that the node must keep, or `None` while it must keep everything.
    pub fn roots(&self) -> Option<Vec<CheckpointPart>> {
        let listed = self.listed.as_ref()?;
        let held = listed.hold.iter().flat_map(|copy| &copy.parts);
        let parents = listed.take.iter().flat_map(|order| &order.parents);
        let taken = self.jobs.values().flat_map(|job| match &job.result {
            Some((Outcome::Taken(taken), _)) => &taken.parts[..],
            _ => &[],
        });
        Some(held.chain(parents).chain(taken).cloned().collect())
    }

    fn job(&mut self, id: JobId) -> Option<&mut Job> {
        self.jobs.values_mut().find(|job| job.id == id)
    }

    fn list(&mut self, listed: CheckpointDuties, now: Duration, effects: &mut Vec<DutyEffect>) {
        let mut old = std::mem::take(&mut self.jobs);
        for duty in work_of(&listed) {
            let checkpoint = duty.checkpoint_id().to_vec();
            let is_covered = old.get(&checkpoint).is_some_and(|job| job.duty.covers(&duty));
            let job = match is_covered.then(|| old.remove(&checkpoint)).flatten() {
                Some(job) => job.renewed(duty.fetch_id(), now),
                None => Job { id: 0, duty, result: None, next: Some((Step::Start, now)) },
            };
            self.jobs.entry(checkpoint).or_insert(job);
        }
        effects.extend(old.into_values().map(|job| DutyEffect::Cancel { job: job.id }));
        self.listed = Some(listed);
    }
}

/// Returns the duties that need work. A sandbox's ready disk follows only its newest checkpoint.
fn work_of(listed: &CheckpointDuties) -> Vec<Duty> {
    let mut newest = BTreeMap::new();
    for copy in &listed.hold {
        // A checkpoint with only named disks cannot be the whole disk of a sandbox.
        let is_whole = copy.parts.iter().any(|part| part.disk_id.is_empty());
        if !copy.ready_for.is_empty() && is_whole {
            let id = newest.entry(&copy.ready_for).or_insert(&copy.checkpoint_id);
            *id = (*id).max(&copy.checkpoint_id);
        }
    }

    let mut duties: Vec<Duty> = listed.take.iter().cloned().map(Duty::Take).collect();
    for copy in &listed.hold {
        let is_newest = newest.get(&copy.ready_for) == Some(&&copy.checkpoint_id);
        if copy.fetch && is_newest {
            duties.push(Duty::Fetch(copy.clone()));
        } else if copy.fetch {
            duties.push(Duty::Fetch(CheckpointCopy { ready_for: vec![], ..copy.clone() }));
        } else if is_newest {
            duties.push(Duty::Ready(copy.clone()));
        }
    }
    duties
}

impl Job {
    /// Lets the job answer a newer request for the same copy, as each new session brings. Its work
    /// still counts, because the node has had the duty, and so kept the copy, all the time.
    fn renewed(mut self, fetch_id: u64, now: Duration) -> Self {
        if let Duty::Fetch(copy) = &mut self.duty
            && copy.fetch_id != fetch_id
        {
            copy.fetch_id = fetch_id;
            if let Some((_, due)) = &mut self.next {
                *due = now;
            }
        }
        self
    }

    fn finished(&mut self, outcome: Outcome, now: Duration) {
        self.next = match (&self.duty, &outcome) {
            (Duty::Ready(_), Outcome::Failed(_)) => Some((Step::Start, now + READY_RETRY_INTERVAL)),
            (Duty::Ready(_), _) => None,
            _ => Some((Step::Report, now)),
        };
        self.result = Some((outcome, now));
    }

    fn reported(&mut self, is_answered: bool, now: Duration) {
        self.next = Some(match &self.result {
            _ if !is_answered => (Step::Report, now + REPORT_RETRY_INTERVAL),
            Some((Outcome::Failed(_), _)) => (Step::Start, now + REPEAT_INTERVAL),
            _ => (Step::Report, now + REPEAT_INTERVAL),
        });
    }

    /// Takes the next step, if it is due.
    fn advance(&mut self, now: Duration, last_job: &mut JobId) -> Option<DutyEffect> {
        let (step, _) = self.next.take_if(|(_, due)| *due <= now)?;
        match &self.result {
            Some((outcome, ended)) if step == Step::Report && now < *ended + RESULT_LIFE => {
                let checkpoint_id = self.duty.checkpoint_id().to_vec();
                let outcome = Some(outcome.clone());
                let fetch_id = self.duty.fetch_id();
                let request = ReportCheckpointRequest { checkpoint_id, outcome, fetch_id };
                Some(DutyEffect::Report { job: self.id, request })
            }
            _ => {
                *last_job += 1;
                (self.id, self.result) = (*last_job, None);
                Some(DutyEffect::Start { job: self.id, duty: self.duty.clone() })
            }
        }
    }
}

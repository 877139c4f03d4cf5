//! Invariant checks for the core: one over its state, one over its inputs and effects.
//!
//! Used by the core's tests, the simulator and the driver, which logs violations. The checks depend
//! only on the contract in `input`, not on the core's implementation.

use std::collections::BTreeMap;

use towline_proto::ids::SandboxId;
use towline_proto::v1::Observed;
use towline_proto::v1::Phase;

use crate::agent::NodeAgent;
use crate::input::{Effect, Found, Gate, Input, Run, Session};

/// Checks that each sandbox's status is reported under its own id.
pub fn check(agent: &NodeAgent) -> Result<(), String> {
    for id in agent.sandboxes() {
        if let Some(observed) = agent.observed(id)
            && observed.sandbox_id != id.as_bytes()
        {
            return Err(format!("{id} is reported under another id"));
        }
    }
    Ok(())
}

/// The checker's model of one sandbox.
#[derive(Debug, Clone, Default)]
struct SandboxModel {
    /// Latest record version requested, and latest on disk.
    persisting: u64,
    persisted: u64,
    /// Whether an earlier node agent wrote the record.
    recovered: bool,
    /// The run that may still have processes.
    live: Option<Run>,
    prepared: Option<Run>,
    /// The run that answered its probe or was adopted.
    answered: Option<Run>,
    /// The run that is, or may be, paused.
    paused: Option<Run>,
    /// The run whose latest pause was cancelled by a resumption, and may still be reported.
    resumed: Option<Run>,
    /// Whether removal has begun.
    destroying: bool,
    reported: Option<(Session, Observed)>,
}

/// Checks the invariants over a sequence of inputs and effects.
#[derive(Debug, Clone, Default)]
pub struct InvariantChecker {
    seen: BTreeMap<SandboxId, SandboxModel>,
    newest_run: Run,
    session: Option<Session>,
    sequence: u64,
}

impl InvariantChecker {
    /// Creates a checker for a newly created core.
    pub fn new() -> Self {
        Self::default()
    }

    /// Checks one step of the core.
    pub fn observe(&mut self, input: &Input, effects: &[Effect]) -> Result<(), String> {
        self.input(input);
        effects.iter().try_for_each(|effect| self.effect(effect))
    }

    fn input(&mut self, input: &Input) {
        match input {
            Input::Recovered(sandboxes) => {
                for sandbox in sandboxes {
                    if let Found::Known { record, .. } = sandbox {
                        let seen = self.seen.entry(record.assignment.sandbox).or_default();
                        seen.recovered = true;
                    }
                }
            }
            Input::Persisted { sandbox, version } => {
                let seen = self.seen.entry(*sandbox).or_default();
                seen.persisted = seen.persisted.max(*version);
            }
            // A late result of a finished run says nothing about the live one.
            Input::VmStarted { sandbox, run, .. }
            | Input::ProbeAnswered { sandbox, run }
            | Input::VmPaused { sandbox, run }
            | Input::VmResumed { sandbox, run }
            | Input::PauseFailed { sandbox, run, .. }
                if self.seen.get(sandbox).is_none_or(|seen| seen.live != Some(*run)) => {}
            Input::Prepared { sandbox, run, .. } => {
                self.seen.entry(*sandbox).or_default().prepared = Some(*run);
            }
            Input::VmStarted { sandbox, run, .. } | Input::ProbeAnswered { sandbox, run } => {
                self.seen.entry(*sandbox).or_default().answered = Some(*run);
            }
            Input::VmPaused { sandbox, run } => {
                let seen = self.seen.entry(*sandbox).or_default();
                if seen.resumed != Some(*run) {
                    seen.paused = Some(*run);
                }
            }
            Input::VmResumed { sandbox, run } => {
                let seen = self.seen.entry(*sandbox).or_default();
                (seen.paused, seen.answered) = (None, Some(*run));
            }
            Input::PauseFailed { sandbox, .. } => {
                self.seen.entry(*sandbox).or_default().paused = None;
            }
            Input::PrepareFailed { sandbox, run, .. }
            | Input::VmFailed { sandbox, run, .. }
            | Input::VmExited { sandbox, run, .. } => {
                let seen = self.seen.entry(*sandbox).or_default();
                if seen.live == Some(*run) {
                    seen.live = None;
                }
            }
            Input::Destroyed { sandbox, .. } => {
                self.seen.remove(sandbox);
            }
            Input::Registered { session, .. } => {
                (self.session, self.sequence) = (Some(*session), 0);
            }
            Input::Disconnected { session } if self.session == Some(*session) => {
                self.session = None;
            }
            _ => {}
        }
    }

    fn effect(&mut self, effect: &Effect) -> Result<(), String> {
        match effect {
            Effect::Persist { version, record } => {
                let id = record.assignment.sandbox;
                let seen = self.seen.entry(id).or_default();
                rule(*version > seen.persisting, id, "record version did not increase")?;
                seen.persisting = *version;
                Ok(())
            }
            Effect::Prepare { run, assignment } => {
                let id = assignment.sandbox;
                self.new_run(id, *run)?;
                let seen = &self.seen[&id];
                let known = seen.persisted > 0 || seen.recovered;
                let on_disk = known && seen.persisted == seen.persisting;
                rule(on_disk, id, "preparation began before the record was persisted")
            }
            Effect::AdoptVm { run, assignment } => self.new_run(assignment.sandbox, *run),
            Effect::StartVm { run, assignment } => {
                let id = assignment.sandbox;
                let seen = self.seen.entry(id).or_default();
                rule(seen.prepared == Some(*run), id, "VM started without preparation")?;
                rule(seen.live == Some(*run), id, "VM started for a finished run")
            }
            Effect::ResumeVm { run, assignment } => {
                self.seen.entry(assignment.sandbox).or_default().resumed = Some(*run);
                let live = self.seen.entry(assignment.sandbox).or_default().live;
                rule(live == Some(*run), assignment.sandbox, "finished run resumed")
            }
            Effect::PauseVm { sandbox, run } => {
                let seen = self.seen.entry(*sandbox).or_default();
                rule(seen.live == Some(*run), *sandbox, "finished run paused")?;
                seen.paused = Some(*run);
                seen.resumed = None;
                Ok(())
            }
            Effect::Probe { sandbox, run }
            | Effect::RunJob { sandbox, run, .. }
            | Effect::StartService { sandbox, run, .. }
            | Effect::WatchIdle { sandbox, run, .. }
            | Effect::StopVm { sandbox, run, .. }
            | Effect::KillVm { sandbox, run } => {
                let live = self.seen.entry(*sandbox).or_default().live;
                rule(live == Some(*run), *sandbox, "effect targets a finished run")
            }
            Effect::HibernateVm { sandbox, run, .. } => {
                let seen = self.seen.entry(*sandbox).or_default();
                rule(seen.live == Some(*run), *sandbox, "finished run hibernated")?;
                rule(seen.paused != Some(*run), *sandbox, "paused VM hibernated")
            }
            Effect::Destroy { sandbox } => {
                self.seen.entry(*sandbox).or_default().destroying = true;
                Ok(())
            }
            Effect::Gate { sandbox, gate: Gate::Open { .. } } => {
                let seen = self.seen.entry(*sandbox).or_default();
                let answered = seen.answered.is_some() && seen.answered == seen.live;
                rule(answered && !seen.destroying, *sandbox, "streams admitted too early")?;
                let paused = seen.paused.is_some() && seen.paused == seen.live;
                rule(!paused, *sandbox, "streams admitted to a paused VM")
            }
            Effect::KeepForks { .. } | Effect::DropMemory { .. } | Effect::Renew { .. } => Ok(()),
            Effect::Offer { session, .. } | Effect::EndOffers { session }
                if self.session == Some(*session) =>
            {
                Ok(())
            }
            Effect::Offer { session, .. } | Effect::EndOffers { session } => {
                Err(format!("sandbox offered on closed session {session}"))
            }
            Effect::Gate { gate: Gate::Closing { .. } | Gate::Shut { .. }, .. } => Ok(()),
            Effect::Report { session, sequence, observed } => {
                self.report(*session, *sequence, observed)
            }
        }
    }

    fn new_run(&mut self, id: SandboxId, run: Run) -> Result<(), String> {
        let seen = self.seen.entry(id).or_default();
        rule(run > self.newest_run, id, "run number reused")?;
        rule(!seen.destroying, id, "run started during removal")?;
        rule(seen.live.is_none(), id, "run started while another may be alive")?;
        seen.live = Some(run);
        self.newest_run = run;
        Ok(())
    }

    fn report(
        &mut self,
        session: Session,
        sequence: u64,
        observed: &[Observed],
    ) -> Result<(), String> {
        if self.session != Some(session) || sequence != self.sequence + 1 || observed.is_empty() {
            return Err(format!("report {sequence} of session {session} is out of order"));
        }
        self.sequence = sequence;

        for status in observed {
            let id = SandboxId::try_from(&status.sandbox_id[..]).map_err(|e| e.to_string())?;
            let seen = self.seen.entry(id).or_default();
            if let Some((when, reported)) = &seen.reported {
                rule(
                    *when != session || reported != status,
                    id,
                    "same status reported twice in a row",
                )?;

                let newer =
                    (status.epoch, status.generation) >= (reported.epoch, reported.generation);
                let is_revived =
                    reported.phase() == Phase::Gone && status.generation > reported.generation;
                rule(newer || is_revived, id, "status reported for an older assignment")?;
            }

            seen.reported = Some((session, status.clone()));
        }
        Ok(())
    }
}

fn rule(holds: bool, id: SandboxId, broken: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{id}: {broken}")) }
}

//! The jobs of run sets as guests run them, and the checks of run sets against them.

use towline_control_core::State;
use towline_node_core::{Input as NodeInput, Run};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, AttemptState, Desired, exit_status::How};

use super::{Event, World};
use crate::situations::Situation;

/// A job that a guest has started.
#[derive(Debug)]
pub(super) struct Started {
    /// The name of its run set and the number of its attempt.
    attempt: (String, String),
    is_check: bool,
    node: usize,
    sandbox: SandboxId,
    /// The VM that it runs in.
    boot: Option<u64>,
    exits_at: u64,
    code: i32,
}

impl World {
    /// Starts a job, or only watches one that an earlier node agent has started.
    pub(super) fn run_job(
        &mut self,
        node: usize,
        sandbox: SandboxId,
        run: Run,
        job: &v1::Job,
        is_started: bool,
    ) -> Result<(), String> {
        if !is_started {
            let is_check = job.argv == [b"check"];
            let code = variable(job, if is_check { "CHECK_EXIT" } else { "COMMAND_EXIT" });
            let new = Started {
                attempt: (variable(job, "TOWLINE_RUN_SET"), variable(job, "TOWLINE_ATTEMPT")),
                is_check,
                node,
                sandbox,
                boot: self.nodes[node].boot(sandbox),
                exits_at: self.now + variable(job, "TAKES_MS").parse().unwrap_or(0),
                code: code.parse().unwrap_or(-1),
            };
            self.check_start(job, &new)?;
            self.jobs.insert(job.id.clone(), new);
        }

        let life = self.nodes[node].life;
        let id = job.id.clone();
        match self.jobs.get(&id) {
            Some(started) => {
                let at = started.exits_at.max(self.now + 1);
                self.queue.at(at, Event::JobExits { node, life, run, job: id });
            }
            // The node agent crashed between recording the start and the start.
            None => {
                let status = v1::JobStatus { id, exit: None, interrupted: true };
                let input = Box::new(NodeInput::JobEnded { sandbox, run, status });
                self.queue.at(self.now + 1, Event::Done { node, life, input });
            }
        }
        Ok(())
    }

    fn check_start(&self, job: &v1::Job, new: &Started) -> Result<(), String> {
        let mut earlier = self.jobs.values().filter(|it| it.attempt == new.attempt);
        let is_running = earlier.clone().any(|it| self.has_vm(it) && self.now < it.exits_at);
        if self.jobs.contains_key(&job.id) || is_running {
            return Err(format!("attempt {:?} runs twice", new.attempt));
        }

        let follows_success = earlier.any(|it| {
            !it.is_check && it.sandbox == new.sandbox && it.code == 0 && it.boot != new.boot
        });
        if new.is_check && !(job.offline && follows_success) {
            return Err(format!("{new:?} is not an offline check after a restart"));
        }
        Ok(())
    }

    /// Returns the node of the job that exits last.
    #[cfg(test)]
    pub(super) fn node_with_longest_job(&self) -> Option<usize> {
        self.jobs.values().max_by_key(|job| job.exits_at).map(|job| job.node)
    }

    fn has_vm(&self, job: &Started) -> bool {
        job.boot.is_some() && self.nodes[job.node].boot(job.sandbox) == job.boot
    }

    /// Returns the exit code of a job, if a guest has started it.
    fn exit_code(&self, id: &[u8]) -> Option<i32> {
        self.jobs.get(id).map(|job| job.code)
    }

    pub(super) fn job_exits(
        &mut self,
        node: usize,
        life: u64,
        run: Run,
        id: Vec<u8>,
    ) -> Result<(), String> {
        if self.nodes[node].life != life {
            return Ok(());
        }
        let Some(job) = self.jobs.get(&id).filter(|job| self.has_vm(job)) else { return Ok(()) };

        let exit = Some(v1::ExitStatus { how: Some(How::Code(job.code)), ..Default::default() });
        let sandbox = job.sandbox;
        let status = v1::JobStatus { id, exit, interrupted: false };
        self.node_input(node, NodeInput::JobEnded { sandbox, run, status })
    }

    /// Checks the run sets of a settled cluster.
    pub(super) fn check_run_sets(&self, state: &State) -> Result<(), String> {
        let sets: Vec<_> = state.run_sets.iter().collect();
        let mut clients = self.clients.iter().filter_map(|client| client.run_sets.as_ref());
        clients.try_for_each(|known| known.check(&sets))?;

        for set in sets {
            for attempt in &set.attempts {
                let checked = self.check_attempt(state, set, attempt);
                checked.map_err(|what| {
                    format!("{what}: number {} is {:?}", attempt.number, attempt.state())
                })?;
            }
        }
        Ok(())
    }

    fn check_attempt(
        &self,
        state: &State,
        set: &v1::RunSet,
        attempt: &v1::Attempt,
    ) -> Result<(), &'static str> {
        let name = set.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
        let key = (name, attempt.number.to_string());
        let starts = self.jobs.values().filter(|it| it.attempt == key && !it.is_check).count();
        if starts as u64 > u64::from(attempt.retries) + 1 {
            return Err("an attempt runs twice without a retry");
        }

        let last =
            if attempt.check_id.is_empty() { &attempt.command_id } else { &attempt.check_id };
        let is_right = match attempt.state() {
            AttemptState::Passed => {
                self.exit_code(&attempt.command_id) == Some(0)
                    && self.exit_code(&attempt.check_id) == set.has_check.then_some(0)
            }
            AttemptState::Failed => self.exit_code(last) == Some(1),
            _ => true,
        };
        if !is_right {
            return Err("a result is not that of the attempt's jobs");
        }

        let id = SandboxId::try_from(attempt.sandbox_id.as_slice()).ok();
        let sandbox = id.and_then(|id| state.sandboxes.get(id)?.sandbox.as_ref());
        // A user's start clears the job.
        if sandbox.is_some_and(|it| it.desired() != Desired::Stopped && it.job.is_some()) {
            return Err("an ended attempt has left its sandbox running");
        }
        Ok(())
    }

    /// Counts the ways in which the attempts of the remaining run sets have ended.
    pub(super) fn count_attempts(&mut self) {
        let sets = self.leader().into_iter().flat_map(|leader| leader.state().run_sets.iter());
        let attempts: Vec<v1::Attempt> = sets.flat_map(|set| set.attempts.clone()).collect();

        for attempt in attempts {
            self.situations.reach(match attempt.state() {
                AttemptState::Passed => Situation::AttemptPassed,
                AttemptState::Failed => Situation::AttemptFailed,
                AttemptState::TimedOut => Situation::AttemptTimedOut,
                AttemptState::Cancelled => Situation::AttemptCancelled,
                _ => Situation::AttemptBroken,
            });

            let is_checked = attempt.check_exit.is_some();
            let is_retried = attempt.retries > 0 && attempt.command_exit.is_some();
            self.situations.reach_if(is_checked && attempt.forked, Situation::ForkChecked);
            self.situations.reach_if(is_checked && !attempt.forked, Situation::ImageChecked);
            self.situations.reach_if(is_retried, Situation::AttemptRetried);
        }
    }
}

/// Returns the value of one of a job's environment variables, or an empty string.
fn variable(job: &v1::Job, name: &str) -> String {
    for entry in &job.env {
        let entry = String::from_utf8_lossy(entry);
        if let Some(value) = entry.strip_prefix(name).and_then(|rest| rest.strip_prefix('=')) {
            return value.to_owned();
        }
    }
    String::new()
}

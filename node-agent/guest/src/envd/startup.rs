//! A template's start command, which runs once per boot, and the command that tells when it is ready.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::StatusCode;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use towline_proto::start_command::{READY_VARIABLE, START_VARIABLE};
use towline_proto::v1::exit_status::How;

use super::error::{Error, Result};
use super::process::{Processes, Start, describe};
use super::worker;
use crate::exec::{Exec, ExecTable, Phase};
use crate::settings::Settings;

/// Time allowed until the ready command succeeds.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// The first and the longest pause between two runs of the ready command.
const FIRST_INTERVAL: Duration = Duration::from_millis(25);
const LONGEST_INTERVAL: Duration = Duration::from_millis(500);
/// Bytes of each output of a failed start command that its error quotes.
const TAIL_MAX: usize = 1024;

/// The start command's exec, if there is such a command.
type Started = Result<Option<Arc<Exec>>>;

#[derive(Debug)]
pub(super) struct Startup {
    execs: Arc<ExecTable>,
    processes: Arc<Processes>,
    started: OnceLock<watch::Receiver<Option<Started>>>,
    /// Locked by the request that runs the ready command.
    is_ready: Mutex<bool>,
}

impl Startup {
    pub(super) fn new(execs: Arc<ExecTable>, processes: Arc<Processes>) -> Self {
        Self { execs, processes, started: OnceLock::new(), is_ready: Mutex::new(false) }
    }

    /// Begins to run the start command, unless that has been done.
    pub(super) fn begin(&self) -> &watch::Receiver<Option<Started>> {
        self.started.get_or_init(|| {
            let Some(command) = self.command(START_VARIABLE) else {
                return watch::channel(Some(Ok(None))).1;
            };

            let processes = Arc::clone(&self.processes);
            let (sender, receiver) = watch::channel(None);
            tokio::spawn(async move {
                let started = processes.start(command, "", None).await;
                let exec = match started {
                    Ok(follower) => Ok(Some(Arc::clone(&follower.exec))),
                    Err(error) => Err(failed(format!("cannot run the start command: {error}"))),
                };
                sender.send_replace(Some(exec));
            });
            receiver
        })
    }

    /// Waits until the ready command has succeeded once.
    pub(super) async fn until_ready(&self) -> Result<()> {
        let mut started = self.begin().clone();
        let started = started.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let exec =
            started.ok_or_else(|| Error::internal("the start command was interrupted"))??;

        let Some(ready) = self.text(READY_VARIABLE) else { return Ok(()) };
        let mut is_ready = self.is_ready.lock().await;
        if !*is_ready {
            let seconds = READY_TIMEOUT.as_secs();
            let outcome = tokio::select! {
                outcome = timeout(READY_TIMEOUT, self.wait(&ready, exec.as_deref())) => outcome,
                error = failure(exec.as_deref()) => return Err(error),
            };
            let Ok(result) = outcome else {
                return Err(failed(format!(
                    "the ready command did not succeed within {seconds} s"
                )));
            };
            result?;
            *is_ready = true;
        }
        Ok(())
    }

    /// Waits as the ready command says.
    async fn wait(&self, ready: &str, exec: Option<&Exec>) -> Result<()> {
        let (Some(duration), Some(exec)) = (fixed_wait(ready), exec) else {
            return self.probe(&Start::shell(ready)).await;
        };

        // E2B's SDKs give every `CMD` a fixed wait, even `bash`, which ends at once. If nothing of
        // the start command runs any more, waiting longer cannot make the sandbox more ready.
        tokio::select! {
            () = sleep(duration) => {}
            () = self.until_nothing_runs(exec) => {}
        }
        Ok(())
    }

    /// Returns once the start command has succeeded, unless it may have left something running.
    async fn until_nothing_runs(&self, exec: &Exec) {
        exec.until(|state| match &state.phase {
            Phase::Ended(status) if status.how == Some(How::Code(0)) => Some(()),
            _ => None,
        })
        .await;

        // A container that the command has started belongs to the engine, and not to its cgroup.
        let workload = self.execs.workload();
        let is_empty = workload.cgroups().is_some_and(|cgroups| cgroups.left_behind().is_empty());
        if !is_empty || workload.engine().is_some() {
            std::future::pending::<()>().await;
        }
    }

    /// Repeats the ready command until it succeeds. Its runs are not execs, which would flood the
    /// listings.
    async fn probe(&self, ready: &Start) -> Result<()> {
        let start = ready.to_exec(&self.execs, "").await?;

        let mut interval = FIRST_INTERVAL;
        loop {
            let output = File::options().write(true).open("/dev/null");
            let output = output.map_err(|error| Error::io("cannot open /dev/null", &error))?;
            let exit =
                worker::spawn(&self.execs, start.clone(), output.into(), Duration::ZERO, None);
            match exit.await {
                Ok(Ok(How::Code(0))) => return Ok(()),
                Ok(Err(error)) => {
                    return Err(failed(format!("cannot run the ready command: {error}")));
                }
                Ok(Ok(_)) | Err(_) => sleep(interval).await,
            }
            interval = LONGEST_INTERVAL.min(interval * 2);
        }
    }

    fn command(&self, variable: &str) -> Option<Start> {
        self.text(variable).map(|text| Start::shell(&text))
    }

    fn text(&self, variable: &str) -> Option<String> {
        variables(&self.execs.settings()).remove(variable).filter(|text| !text.is_empty())
    }
}

/// Returns the duration of a ready command that is nothing but `sleep SECONDS`.
fn fixed_wait(ready: &str) -> Option<Duration> {
    let seconds = ready.trim().strip_prefix("sleep ")?.parse().ok()?;
    Duration::try_from_secs_f64(seconds).ok()
}

/// Returns the sandbox's environment.
pub(super) fn variables(settings: &Settings) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for variable in &settings.env {
        if let Some((name, value)) = String::from_utf8_lossy(variable).split_once('=') {
            all.insert(name.to_owned(), value.to_owned());
        }
    }
    all
}

/// Waits until the start command has failed, and returns its error.
async fn failure(exec: Option<&Exec>) -> Error {
    let Some(exec) = exec else { return std::future::pending().await };
    let how = exec
        .until(|state| match &state.phase {
            Phase::Ended(status) if status.how != Some(How::Code(0)) => Some(describe(status.how)),
            _ => None,
        })
        .await;

    let output = String::from_utf8_lossy(&exec.tail(TAIL_MAX)).trim().to_owned();
    failed(format!("the start command ended with {how}; its last output: {output}"))
}

fn failed(message: String) -> Error {
    Error::new(StatusCode::PRECONDITION_FAILED, message)
}

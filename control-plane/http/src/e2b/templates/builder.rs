//! Runs the steps of a build in its sandbox, and saves that sandbox as an image.

use std::io::Cursor;
use std::time::Duration;

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, empty};
use tokio::time::sleep;
use towline_proto::start_command::{READY_VARIABLE, SNAPSHOT_VARIABLE, START_VARIABLE};
use towline_proto::v1::{self, StreamErrorCode};
use towline_sdk::ErrorKind;
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::human::{self, excerpt};
use towline_sdk::images::{self, SaveOutcome};
use towline_sdk::transport::DirectTransport;

use super::log::Log;
use super::plan::{Base, Plan, Planned, Step};
use super::variables::Variables;
use crate::e2b::error::{Error, Result};

/// Deadline for the ready command, which is that of a new sandbox.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const READY_INTERVAL: Duration = Duration::from_millis(250);
/// Number of findings of the secret scan that a log or an error names.
const FINDINGS_MAX: usize = 20;
/// Maximum size of the output that a helper command returns.
const ANSWER_MAX: usize = 1 << 20;

const BASH: &str = "/bin/bash";
const ROOT: &str = "0:0";
const STEPS: &str = include_str!("steps.sh");
/// Prints the user, the working directory and the environment.
const PROBE: &str = r#"printf '%s\0' "$(id -u):$(id -g)" "$PWD" && cat /proc/self/environ"#;
/// Runs `$2` in a login shell, whose profile has replaced the `PATH` that is in `$1`. Both outputs
/// share a pipe, which keeps their order.
const LOGIN: &str = r#"exec 2>&1; PATH=$1:$PATH; eval "set --; $2""#;

pub(super) fn failed(message: String) -> Error {
    Error::new(StatusCode::CONFLICT, message)
}

/// A build's sandbox, and the settings that the steps so far have made.
pub(super) struct Builder<'a> {
    sandbox: DirectTransport,
    log: &'a Log,
    variables: Variables,
    /// `None`: the image's.
    user: Option<String>,
    /// The image's user, as an owner of files.
    image_user: String,
    directory: String,
    /// Whether the working directory was chosen. Otherwise it is the current user's home.
    has_workdir: bool,
    /// The processes that ran before the first step.
    processes: String,
    /// The message of each save. It marks the layers that this build's steps have added to the base.
    message: String,
}

impl<'a> Builder<'a> {
    pub(super) fn new(sandbox: DirectTransport, log: &'a Log, base_digest: &str) -> Self {
        Self {
            sandbox,
            log,
            variables: Variables::default(),
            user: None,
            image_user: String::new(),
            directory: String::new(),
            has_workdir: false,
            processes: String::new(),
            message: format!("E2B template from {base_digest}"),
        }
    }

    /// Reads the settings of the image, in which the steps `done` are done. An image that is not a
    /// template gets E2B's default user.
    pub(super) async fn prepare(&mut self, base: &Base, done: &[Planned]) -> Result<()> {
        let answer = self.ask(exec::command([BASH, "-c", PROBE])).await?;
        let mut parts = answer.splitn(3, '\0');
        self.image_user = parts.next().unwrap_or_default().to_owned();
        self.directory = parts.next().unwrap_or("/").to_owned();
        self.variables = Variables::inherit(parts.next().unwrap_or_default());

        let home = self.variables.get("HOME");
        let is_chosen = done.iter().any(|planned| matches!(planned.step, Step::Workdir(_)));
        if matches!(base, Base::Image(..)) && done.is_empty() {
            self.directory = self.ask(helper(&["default_user"])).await?;
            self.user = Some("user".to_owned());
        } else if self.directory == "/" && !is_chosen {
            self.directory = home.to_owned();
        } else {
            self.has_workdir = is_chosen || self.directory != home;
        }

        self.processes = self.ask(helper(&["processes"])).await?;
        Ok(())
    }

    /// Returns whether an image would capture everything that the steps have left. That is not the
    /// case if they have left a process running.
    pub(super) async fn is_whole(&self) -> Result<bool> {
        Ok(self.ask(helper(&["processes"])).await? == self.processes)
    }

    pub(super) async fn apply(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Run { command, user } => {
                let mut command = self.shell(command);
                if let Some(user) = user {
                    command.user_spec.clone_from(user);
                }
                self.run(command, empty(), self.log.writer()).await?;
            }
            Step::Env(pairs) => {
                // As in a Dockerfile, a step's values do not see each other.
                let values = pairs.iter().map(|(_, value)| self.variables.expand(value));
                let values = values.collect::<Result<Vec<_>>>()?;
                for ((name, _), value) in pairs.iter().zip(values) {
                    self.variables.set(name, value)?;
                }
            }
            Step::Workdir(path) => {
                let path = self.absolute(path)?;
                self.ask(helper(&["directory", &path, self.owner()])).await?;
                self.directory = path;
                self.has_workdir = true;
            }
            Step::User(user) => {
                let user = self.variables.expand(user)?;
                let home = self.ask(helper(&["user", &user])).await?;
                self.user = Some(user);
                if !self.has_workdir {
                    self.directory = home;
                }
            }
            Step::Copy { archive, source, target, owner, mode } => {
                let owner = if owner.is_empty() { self.owner() } else { owner };
                let command = helper(&["copy", source, &self.absolute(target)?, owner, mode]);
                self.run(command, archive.open().await?, self.log.writer()).await?;
            }
        }
        Ok(())
    }

    fn owner(&self) -> &str {
        self.user.as_ref().unwrap_or(&self.image_user)
    }

    /// Expands a path, and resolves it against the working directory.
    fn absolute(&self, path: &str) -> Result<String> {
        let path = self.variables.expand(path)?;
        let parent = self.directory.trim_end_matches('/');
        Ok(if path.starts_with('/') { path } else { format!("{parent}/{path}") })
    }

    /// Returns a user's command, with the current user, directory and variables.
    fn shell(&self, command: &str) -> v1::ExecStart {
        let path = self.variables.get("PATH");
        v1::ExecStart {
            env: self.variables.pairs().map(String::into_bytes).collect(),
            cwd: self.directory.clone().into_bytes(),
            user_spec: self.user.clone().unwrap_or_default(),
            ..exec::command([BASH, "-l", "-c", LOGIN, "bash", path, command])
        }
    }

    /// Runs a command that must succeed.
    async fn run(
        &self,
        command: v1::ExecStart,
        stdin: impl AsyncRead + Unpin,
        stdout: impl AsyncWrite + Unpin,
    ) -> Result<()> {
        let running = exec::run(&self.sandbox, command, stdin, stdout, self.log.writer());
        let how = match running.await {
            Ok(ExitStatus::Code(0)) => return Ok(()),
            Ok(ExitStatus::Code(code)) => format!("failed with exit code {code}"),
            Ok(ExitStatus::Signal(signal)) => format!("was killed by signal {signal}"),
            Err(error) if error.kind() == ErrorKind::Stream(StreamErrorCode::CommandNotFound) => {
                format!("needs {BASH}, as all of E2B's commands do: use an image that has it")
            }
            Err(error) => format!("failed: {error}"),
        };
        let step = self.log.step().unwrap_or_default();
        Err(failed(format!("step {step} {how}{}", self.log.tail())))
    }

    /// Runs a command that must succeed, and returns its output.
    async fn ask(&self, command: v1::ExecStart) -> Result<String> {
        let mut buffer = vec![0; ANSWER_MAX];
        let mut answer = Cursor::new(&mut buffer[..]);
        self.run(command, empty(), &mut answer).await?;
        let length = usize::try_from(answer.position()).unwrap_or_default();
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    }

    pub(super) fn set_commands(&mut self, plan: &Plan) -> Result<()> {
        if let Some(start) = &plan.start {
            self.variables.set(START_VARIABLE, start.clone())?;
            // An inherited ready command belongs to the inherited start command.
            self.variables.set(READY_VARIABLE, String::new())?;
            if self.variables.get(SNAPSHOT_VARIABLE).is_empty() {
                self.variables.set(SNAPSHOT_VARIABLE, "1".to_owned())?;
            }
        }
        if let Some(ready) = &plan.ready {
            self.variables.set(READY_VARIABLE, ready.clone())?;
        }
        Ok(())
    }

    fn save_request(&self, accept_findings: bool) -> v1::SaveOpen {
        let workdir = if self.has_workdir {
            Some(self.directory.clone())
        } else if self.user.is_some() {
            // The base image's directory may be the home of its own user, so clear it for the new one.
            Some(String::new())
        } else {
            None
        };
        let settings = Some(v1::ImageSettings {
            env: self.variables.pairs().collect(),
            workdir,
            user: self.user.clone(),
            message: self.message.clone(),
            ..Default::default()
        });

        // Tools such as make compare the times of a template's files.
        let compression = v1::LayerCompression::ZstdFrames.into();
        v1::SaveOpen {
            compression,
            keep_times: true,
            with_temporary: true,
            settings,
            accept_findings,
            ..Default::default()
        }
    }

    /// Saves the steps so far, unless they have left a secret: a later step may remove it, but the
    /// project could read it in the cache.
    pub(super) async fn save_step(&self) -> Result<Option<v1::Saved>> {
        match images::save(&self.sandbox, self.save_request(false), &()).await {
            // The next step would miss the files that an older node agent has left out.
            Ok(SaveOutcome::Saved(saved)) => Ok(Some(saved).filter(|saved| saved.with_temporary)),
            Ok(SaveOutcome::Secrets(_)) => Ok(None),
            // The project may have room only for the result.
            Err(error) if matches!(error.kind(), ErrorKind::Stream(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Saves the result, and logs the findings that it has accepted.
    pub(super) async fn save(&self, accept_findings: bool) -> Result<v1::Saved> {
        let request = v1::SaveOpen { drop_replaced: true, ..self.save_request(accept_findings) };
        let secrets = match images::save(&self.sandbox, request, &()).await? {
            SaveOutcome::Saved(saved) => {
                if !saved.with_temporary {
                    self.log.note(
                        "Warning: the node agent is too old to keep /tmp and /run: ask an operator to upgrade it",
                    );
                }
                for finding in saved.allowed.iter().take(FINDINGS_MAX) {
                    self.log.note(&format!(
                        "Warning: the image may expose a secret in {}",
                        describe(finding)
                    ));
                }
                if let Some(more @ 1..) = saved.allowed.len().checked_sub(FINDINGS_MAX) {
                    self.log.note(&format!("Warning: the secret scan has {more} more findings"));
                }
                return Ok(saved);
            }
            SaveOutcome::Secrets(secrets) => secrets,
        };

        let places: Vec<String> =
            secrets.findings.iter().take(FINDINGS_MAX).map(describe).collect();
        let alternative = if accept_findings {
            ""
        } else {
            ", or ask an operator to allow them with `tow project set --refuse-template-secrets false`"
        };
        Err(failed(format!(
            "the image would expose secrets in {}: remove them, and give them to each sandbox{alternative}",
            places.join(", ")
        )))
    }

    /// Runs the start command until the ready command succeeds.
    pub(super) async fn try_start(&self) -> Result<()> {
        // The start command may exit at once, or run for ever. Only its failure ends the wait.
        let starting = async {
            self.run(self.shell(self.variables.get(START_VARIABLE)), empty(), self.log.writer())
                .await?;
            std::future::pending::<Result<!>>().await
        };

        let probing = async {
            let ready = self.shell(self.variables.get(READY_VARIABLE));
            let sink = tokio::io::sink;
            while !exec::run(&self.sandbox, ready.clone(), empty(), sink(), sink()).await?.success()
            {
                sleep(READY_INTERVAL).await;
            }
            Ok(())
        };

        tokio::select! {
            Err(error) = starting => Err(error),
            ready = probing => ready,
            () = sleep(READY_TIMEOUT) => Err(failed(format!(
                "the ready command did not succeed within {}{}",
                human::duration(READY_TIMEOUT),
                self.log.tail()
            ))),
        }
    }
}

fn describe(finding: &v1::SecretFinding) -> String {
    format!("{} ({})", excerpt(&String::from_utf8_lossy(&finding.place)), excerpt(&finding.rule))
}

/// Returns a call of a function in `steps.sh`. Users' text reaches it only as arguments.
fn helper(arguments: &[&str]) -> v1::ExecStart {
    let argv = [BASH, "-c", STEPS, "build"].into_iter().chain(arguments.iter().copied());
    v1::ExecStart { user_spec: ROOT.to_owned(), cwd: b"/".to_vec(), ..exec::command(argv) }
}

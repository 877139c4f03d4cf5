//! Runs a build in a sandbox of the caller, and saves that sandbox as an image.
//!
//! Unless this member keeps renewing the timeout of the sandbox, the cluster removes it.

use std::convert::Infallible;
use std::io::Cursor;
use std::time::Duration;

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, empty};
use tokio::time::{sleep, timeout};
use towline_proto::v1::{self, Desired, StreamErrorCode};
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::human::{self, excerpt};
use towline_sdk::images::{self, SaveOutcome};
use towline_sdk::transport::DirectTransport;
use towline_sdk::{Client, ErrorKind, sandboxes};

use super::builds::Build;
use super::log::Log;
use super::names;
use super::plan::{Base, Plan, Step};
use super::variables::Variables;
use crate::e2b::error::{Error, Result};
use crate::e2b::request::Caller;
use crate::e2b::spec::apply_defaults;
use crate::error::ApiError;

const TIMEOUT_S: u64 = 30;
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Deadline for pulling the base image, and then for the rest of the build.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);
/// Deadline for the ready command, which is that of a new sandbox.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const READY_INTERVAL: Duration = Duration::from_millis(250);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the output that a helper command returns.
const ANSWER_MAX: usize = 1 << 20;

const START: &str = "TOWLINE_START_COMMAND";
const READY: &str = "TOWLINE_READY_COMMAND";
const BASH: &str = "/bin/bash";
const ROOT: &str = "0:0";
const STEPS: &str = include_str!("steps.sh");
/// Prints the user, the working directory and the environment.
const PROBE: &str = r#"printf '%s\0' "$(id -u):$(id -g)" "$PWD" && cat /proc/self/environ"#;
/// Runs `$2` in a login shell, whose profile has replaced the `PATH` that is in `$1`. Both outputs
/// share a pipe, which keeps their order.
const LOGIN: &str = r#"exec 2>&1; PATH=$1:$PATH; eval "set --; $2""#;

pub(super) async fn run(caller: &Caller, build: &Build, plan: Plan) -> Result<()> {
    let client = caller.client();
    let image = in_time(base_image(client, &plan.base, &build.log)).await?;
    build.log.begin("base", &format!("Starting a sandbox of {image}"));
    let mut spec = v1::SandboxSpec {
        image: sandboxes::spec(&image).image,
        timeout_s: TIMEOUT_S,
        remove_on_timeout: true,
        metadata: [("towline.build".to_owned(), build.id.clone())].into(),
        ..(*build.target.spec).clone()
    };
    apply_defaults(&mut spec, &caller.ingress.config);
    let sandbox = client.create_sandbox(spec).await?;
    let built = tokio::select! {
        built = in_time(build_in(client, &sandbox, build, plan)) => built,
        error = renew_timeout(client, &sandbox) => Err(error),
    };
    // The caller may need the sandbox's place in the quota next. If this fails, it times out.
    let removal = async {
        let deleting = client.set_desired(&sandbox, Desired::Deleted).await?;
        client.wait_removed(&deleting, &()).await
    };
    let _ = timeout(REMOVE_TIMEOUT, removal).await;
    built
}

fn in_time<T>(work: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    let limited = timeout(BUILD_TIMEOUT, work);
    let late = |_| failed(format!("the build took over {}", human::duration(BUILD_TIMEOUT)));
    async move { limited.await.map_err(late)? }
}

fn failed(message: String) -> Error {
    Error::new(StatusCode::CONFLICT, message)
}

/// Extends the sandbox's timeout until the cluster refuses, as it does once the token has ended.
async fn renew_timeout(client: &Client, sandbox: &v1::Sandbox) -> Error {
    loop {
        sleep(RENEW_INTERVAL).await;
        let renewed = client.set_ttl(sandbox, TIMEOUT_S).await.map_err(ApiError::from);
        if let Some(error) = renewed.err().filter(|error| !error.is_temporary()) {
            return failed(format!("the build has lost its sandbox: {error}"));
        }
    }
}

/// Returns the name of the image to start from, which it pulls if the build names a missing one.
async fn base_image(client: &Client, base: &Base, log: &Log) -> Result<String> {
    let (Base::Template(name) | Base::Image(name, _)) = base;
    log.begin("base", &format!("FROM {name}"));
    if let Some(image) = names::find(&client.list_images().await?, name) {
        return Ok(image.name.clone());
    }
    let Base::Image(_, credentials) = base else { return Err(names::missing(name)) };
    // A bare word may be a template with a typing error, which anybody could have published.
    if !name.contains([':', '/']) || name.starts_with("sha256:") {
        return Err(Error::missing(format!(
            "the project has no image `{}`: to pull it, give its tag or its registry",
            excerpt(name)
        )));
    }
    log.begin("base", &format!("Pulling {name}"));
    let credentials = credentials.clone();
    let open = v1::ImagePullOpen { reference: name.clone(), credentials, insecure: false };
    let pulled = images::pull(&client.connect_image_store(None).await?, open, &()).await?;
    Ok(client.tag_image(name, &pulled).await?.name)
}

async fn build_in(client: &Client, sandbox: &v1::Sandbox, build: &Build, plan: Plan) -> Result<()> {
    let log = &build.log;
    let running = client.wait_running(sandbox, &()).await?;
    let mut builder = Builder::new(client.connect(&running).await?, log);
    builder.prepare(&plan.base).await?;
    for (index, (line, step)) in plan.steps.into_iter().enumerate() {
        log.begin(&(index + 1).to_string(), &line);
        builder.apply(step).await?;
    }
    let has_commands = plan.start.is_some() || plan.ready.is_some();
    if let Some(start) = plan.start {
        builder.variables.set(START, start)?;
        // An inherited ready command belongs to the inherited start command.
        builder.variables.set(READY, String::new())?;
    }
    if let Some(ready) = plan.ready {
        builder.variables.set(READY, ready)?;
    }
    log.begin("finalize", "Saving the image");
    let saved = builder.save().await?;
    // The trial follows the save, so that the image has none of its traces.
    if has_commands {
        log.begin("finalize", "Trying the start and ready commands");
        builder.try_start().await?;
    }
    let target = &build.target;
    names::put(client, &target.template, &target.tags, &saved.digest, saved.bytes).await?;
    log.begin("finalize", &format!("Built {} as {}", target.template, saved.digest));
    Ok(())
}

/// A build's sandbox, and the settings that the steps so far have made.
struct Builder<'a> {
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
}

impl<'a> Builder<'a> {
    fn new(sandbox: DirectTransport, log: &'a Log) -> Self {
        Self {
            sandbox,
            log,
            variables: Variables::default(),
            user: None,
            image_user: String::new(),
            directory: String::new(),
            has_workdir: false,
        }
    }

    /// Reads the image's settings. An image that is not a template gets E2B's default user.
    async fn prepare(&mut self, base: &Base) -> Result<()> {
        let answer = self.ask(exec::command([BASH, "-c", PROBE])).await?;
        let mut parts = answer.splitn(3, '\0');
        self.image_user = parts.next().unwrap_or_default().to_owned();
        self.directory = parts.next().unwrap_or("/").to_owned();
        self.variables = Variables::inherit(parts.next().unwrap_or_default());
        let home = self.variables.get("HOME");
        if matches!(base, Base::Image(..)) {
            self.directory = self.ask(helper(&["default_user"])).await?;
            self.user = Some("user".to_owned());
        } else if self.directory == "/" {
            self.directory = home.to_owned();
        } else {
            self.has_workdir = self.directory != home;
        }
        Ok(())
    }

    async fn apply(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Run { command, user } => {
                let mut command = self.shell(&command);
                command.user_spec = user.unwrap_or(command.user_spec);
                self.run(command, empty(), self.log.writer()).await?;
            }
            Step::Env(pairs) => {
                // As in a Dockerfile, a step's values do not see each other.
                let expand = |(_, value): &(String, String)| self.variables.expand(value);
                let values = pairs.iter().map(expand).collect::<Result<Vec<_>>>()?;
                for ((name, _), value) in pairs.iter().zip(values) {
                    self.variables.set(name, value)?;
                }
            }
            Step::Workdir(path) => {
                let path = self.absolute(&path)?;
                self.ask(helper(&["directory", &path, self.owner()])).await?;
                self.directory = path;
                self.has_workdir = true;
            }
            Step::User(user) => {
                let user = self.variables.expand(&user)?;
                let home = self.ask(helper(&["user", &user])).await?;
                self.user = Some(user);
                if !self.has_workdir {
                    self.directory = home;
                }
            }
            Step::Copy { archive, source, target, owner, mode } => {
                let owner = if owner.is_empty() { self.owner() } else { &owner };
                let command = helper(&["copy", &source, &self.absolute(&target)?, owner, &mode]);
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

    async fn save(&self) -> Result<v1::Saved> {
        let settings = v1::ImageSettings {
            env: self.variables.pairs().collect(),
            workdir: Some(self.directory.clone()),
            user: self.user.clone(),
            message: "E2B template".to_owned(),
            ..Default::default()
        };
        // Tools such as make compare the times of a template's files.
        let open =
            v1::SaveOpen { keep_times: true, settings: Some(settings), ..Default::default() };
        let secrets = match images::save(&self.sandbox, open, &()).await? {
            SaveOutcome::Saved(saved) => return Ok(saved),
            SaveOutcome::Secrets(secrets) => secrets,
        };
        let place = |finding: &v1::SecretFinding| excerpt(&String::from_utf8_lossy(&finding.place));
        let places: Vec<String> = secrets.findings.iter().take(5).map(place).collect();
        Err(failed(format!(
            "the image would expose secrets in {}: remove them, and give them to each sandbox",
            places.join(", ")
        )))
    }

    /// Runs the start command until the ready command succeeds.
    async fn try_start(&self) -> Result<()> {
        let starting = async {
            self.run(self.shell(self.variables.get(START)), empty(), self.log.writer()).await?;
            std::future::pending::<Result<Infallible>>().await
        };
        let probing = async {
            let ready = self.shell(self.variables.get(READY));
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

/// Returns a call of a function in `steps.sh`. Users' text reaches it only as arguments.
fn helper(arguments: &[&str]) -> v1::ExecStart {
    let argv = [BASH, "-c", STEPS, "build"].into_iter().chain(arguments.iter().copied());
    v1::ExecStart { user_spec: ROOT.to_owned(), cwd: b"/".to_vec(), ..exec::command(argv) }
}

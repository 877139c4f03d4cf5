//! The `Process` service. Its processes are followed execs, which outlive their streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use towline_proto::limits::ARGV_ENV_MAX;
use towline_proto::v1::{ExecStart, ExitStatus, StreamErrorCode, Terminal, exit_status::How};

use super::backlog;
use super::connect::{self, Call, Reply, Request, Response};
use super::envelope::reserve;
use super::error::{Error, Result};
use super::worker::account;
use crate::exec::{Exec, ExecTable, Followed, Follower, OutputKind, PATH_VARIABLE, Phase};
use crate::refusal::Refusal;
use crate::workload::Workload;

/// The shell in which E2B's SDKs run commands.
pub(super) const BASH: &str = "/bin/bash";
/// Maximum length of one argument in Linux.
const ARGUMENT_MAX: usize = (128 << 10) - 1;
/// A bash script that runs its concatenated arguments as `bash -c` would.
const RUN_PIECES: &str =
    r#"printf -v BASH_EXECUTION_STRING %s "$@"; set --; eval "$BASH_EXECUTION_STRING""#;
/// Maximum length of a tag.
const TAG_MAX: usize = 1024;
/// The memory of an argument or a variable while its process starts, beyond its length.
const ITEM_COST: usize = 64;
/// Time for which a request waits until a killed process has gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE: &str = r#"{"event":{"keepalive":{}}}"#;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Start {
    process: Config,
    pty: Option<Pty>,
    tag: Option<String>,
    stdin: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Config {
    cmd: String,
    args: Vec<String>,
    envs: BTreeMap<String, String>,
    cwd: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Pty {
    size: Size,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Size {
    cols: u32,
    rows: u32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Selector {
    Pid(u32),
    Tag(String),
}

/// Input in base64.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Input {
    Stdin(String),
    Pty(String),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct List {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Select {
    process: Selector,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Update {
    process: Selector,
    pty: Option<Pty>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SendInput {
    process: Selector,
    input: Input,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SendSignal {
    process: Selector,
    /// A name or a number.
    signal: Value,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum StreamInput {
    Start { process: Selector },
    Data { input: Input },
    Keepalive {},
}

/// The processes that were started through this service, oldest first.
#[derive(Debug)]
pub(super) struct Processes {
    execs: Arc<ExecTable>,
    entries: Mutex<Vec<Process>>,
}

#[derive(Debug)]
struct Process {
    /// The exec table decides how long an ended process is remembered.
    exec: Weak<Exec>,
    pid: u32,
    tag: Option<String>,
    /// Its entry in a listing. Empty once it has ended.
    listed: Bytes,
    /// Keeps each request's input together.
    writing: Arc<tokio::sync::Mutex<()>>,
}

/// A process that a request has selected.
struct Selected {
    exec: Arc<Exec>,
    pid: u32,
    writing: Arc<tokio::sync::Mutex<()>>,
}

/// Parses a message as each kind of request, and returns whether a start would be within the limits.
pub(super) fn parse_all(message: &[u8]) -> bool {
    drop(connect::parse::<Select>(message));
    drop(connect::parse::<Update>(message));
    drop(connect::parse::<SendSignal>(message));
    drop(connect::parse::<StreamInput>(message));
    if let Ok(SendInput { input: Input::Stdin(text) | Input::Pty(text), .. }) =
        connect::parse(message)
    {
        assert!(connect::decode_base64(&text).is_none_or(|bytes| bytes.len() <= text.len()));
    }
    connect::parse::<Start>(message).is_ok_and(|start| start.cost().is_ok())
}

impl Config {
    /// Returns the argument list. The SDKs send a whole command line as one argument of bash, so
    /// one that is too long for Linux is passed in pieces.
    fn argv(&self) -> Vec<Vec<u8>> {
        let words: Vec<_> = [&self.cmd].into_iter().chain(&self.args).map(String::as_str).collect();
        match words[..] {
            [BASH, "-l", "-c", script] if script.len() > ARGUMENT_MAX => {
                let shell = [BASH, "-l", "-c", RUN_PIECES, BASH].map(str::as_bytes);
                let pieces = script.as_bytes().chunks(ARGUMENT_MAX);
                shell.into_iter().chain(pieces).map(Vec::from).collect()
            }
            _ => words.into_iter().map(Vec::from).collect(),
        }
    }
}

impl Start {
    /// Returns the request with which the SDKs run a command.
    pub(super) fn shell(command: &str) -> Self {
        let args = ["-l", "-c", command].map(str::to_owned).into();
        let process = Config { cmd: BASH.into(), args, ..Config::default() };
        Self { process, stdin: Some(false), ..Self::default() }
    }

    /// Checks the limits, and returns the memory that the process needs in the guest agent.
    fn cost(&self) -> Result<usize> {
        let Config { cmd, args, envs, cwd } = &self.process;
        if self.tag.as_ref().is_some_and(|tag| tag.len() > TAG_MAX) {
            return Err(Error::too_large("the tag", TAG_MAX));
        }
        if let Some(name) = envs.keys().find(|name| name.is_empty() || name.contains('=')) {
            return Err(Error::invalid(format!("`{name}` is not a valid name for a variable")));
        }

        let texts =
            [cmd].into_iter().chain(args).chain(cwd).chain(envs.keys()).chain(envs.values());
        let size: usize = texts.clone().map(String::len).sum();
        if size > ARGV_ENV_MAX {
            return Err(Error::too_large("the command with its environment", ARGV_ENV_MAX));
        }
        Ok(size + texts.count() * ITEM_COST)
    }

    /// Resolves the user and the directory.
    pub(super) async fn to_exec(&self, execs: &ExecTable, user: &str) -> Result<ExecStart> {
        let Config { cmd, args, envs, cwd } = &self.process;
        let (user, places) = account(execs, user).await?;
        let cwd = places.resolve(cwd.as_deref().unwrap_or_default())?;
        let terminal = self.pty.as_ref().map(|Pty { size }| Terminal {
            rows: size.rows,
            columns: size.cols,
            term: String::new(),
        });

        let mut env: Vec<_> = envs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        if cmd == BASH && args.iter().any(|argument| argument == "-l") {
            // A login shell would otherwise lose the image's PATH.
            env.push(format!("{PATH_VARIABLE}="));
        }

        Ok(ExecStart {
            argv: self.process.argv(),
            env: env.into_iter().map(String::into_bytes).collect(),
            cwd: cwd.into_os_string().into_encoded_bytes(),
            user: Some(user),
            terminal,
            stdin_closed: self.stdin == Some(false),
            no_entrypoint: true,
            ..ExecStart::default()
        })
    }

    fn listed(&self, pid: u32) -> Bytes {
        let Config { cmd, args, envs, cwd } = &self.process;
        let mut info = json!({ "pid": pid, "config": { "cmd": cmd, "args": args, "envs": envs } });
        if let Some(cwd) = cwd {
            info["config"]["cwd"] = json!(cwd);
        }
        if let Some(tag) = &self.tag {
            info["tag"] = json!(tag);
        }
        info.to_string().into()
    }

    fn explain(&self, mut refusal: Refusal) -> Error {
        if refusal.code == StreamErrorCode::CommandNotFound && self.process.cmd == BASH {
            refusal.message +=
                ": E2B's SDKs run all commands with it, so use an image that has bash";
        }
        refusal.into()
    }
}

impl Processes {
    pub(super) fn new(execs: Arc<ExecTable>) -> Arc<Self> {
        Arc::new(Self { execs, entries: Mutex::default() })
    }

    /// Serves a call of the named method.
    pub(super) async fn call(self: &Arc<Self>, name: &str, request: Request) -> Response {
        let streams = matches!(name, "Start" | "Connect" | "StreamInput");
        connect::serve(request, streams, |call| self.run(name, call)).await
    }

    async fn run(self: &Arc<Self>, name: &str, mut call: Call) -> Result<Reply> {
        match name {
            "Start" => {
                let start = call.request().await?;
                let user = &call.options.user;
                let deadline = call.options.deadline;
                return Ok(self.events(self.start(start, user, deadline).await?));
            }
            "Connect" => {
                let Select { process } = call.request().await?;
                return Ok(self.events(Follower::join(self.select(&process, true)?.exec)));
            }
            "List" => return call.request().await.map(|List {}| self.list()),
            "Update" => {
                let Update { process, pty } = call.request().await?;
                self.select(&process, false)?.update(pty)?;
            }
            "SendInput" => {
                let SendInput { process, input } = call.request().await?;
                self.select(&process, false)?.write(input).await?;
            }
            "StreamInput" => self.stream_input(&mut call).await?,
            "CloseStdin" => {
                let Select { process } = call.request().await?;
                self.select(&process, false)?.close_input()?;
            }
            "SendSignal" => {
                let SendSignal { process, signal } = call.request().await?;
                self.select(&process, false)?.signal(self.execs.workload(), &signal).await?;
            }
            _ => return Err(Error::unsupported(format!("the method `Process/{name}`"))),
        }
        Ok(Reply::empty())
    }

    /// Starts a process, which is killed at the deadline.
    pub(super) async fn start(
        self: &Arc<Self>,
        start: Start,
        user: &str,
        deadline: Option<Instant>,
    ) -> Result<Follower> {
        let reserved = reserve(start.cost()?)?;
        let request = start.to_exec(&self.execs, user).await?;

        let processes = Arc::clone(self);
        let (sender, receiver) = oneshot::channel();
        // A separate task, so that a process is listed and timed even if its client leaves.
        tokio::spawn(async move {
            let _reserved = reserved;
            let follower = match Follower::start(&processes.execs, request).await {
                Ok(follower) => follower,
                Err(refusal) => return drop(sender.send(Err(start.explain(refusal)))),
            };

            let exec = Arc::clone(&follower.exec);
            processes.add(&exec, start);
            drop(sender.send(Ok(follower)));

            tokio::select! {
                () = exec.until(|state| state.has_exited().then_some(())) => {}
                _ = connect::expiry(deadline) => exec.terminate(processes.execs.workload(), libc::SIGKILL).await,
            }

            // The entry stays for later requests, but its listing can be large and is no longer needed.
            until_ended(&exec).await;
            let mut entries = processes.entries.lock();
            if let Some(process) =
                entries.iter_mut().find(|process| process.exec.as_ptr() == Arc::as_ptr(&exec))
            {
                process.listed = Bytes::new();
            }
        });
        receiver.await.map_err(|_| Error::internal("the command's start was interrupted"))?
    }

    fn add(&self, exec: &Arc<Exec>, start: Start) {
        let pid = exec.lock().ns_pid;
        let exec = Arc::downgrade(exec);
        let listed = start.listed(pid);

        let mut entries = self.entries.lock();
        entries.retain(|process| process.exec.strong_count() > 0);
        entries.push(Process { exec, pid, tag: start.tag, listed, writing: Arc::default() });
    }

    /// Returns the newest running process that matches, or with `or_ended` an ended one.
    fn select(&self, selector: &Selector, or_ended: bool) -> Result<Selected> {
        let entries = self.entries.lock();
        let candidates =
            entries.iter().filter(|it| it.matches(selector) && (or_ended || it.is_running()));

        // Among equal keys, `max_by_key` returns the last, which is the newest.
        if let Some(process) = candidates.max_by_key(|process| process.is_running())
            && let Some(exec) = process.exec.upgrade()
        {
            return Ok(Selected { exec, pid: process.pid, writing: Arc::clone(&process.writing) });
        }

        Err(match selector {
            Selector::Pid(pid) => Error::not_found(format!("process with pid {pid} not found")),
            Selector::Tag(tag) => Error::not_found(format!("process with tag {tag} not found")),
        })
    }

    fn events(&self, follower: Follower) -> Reply {
        let folder = self.execs.workload().spool().to_owned();
        Reply::Stream(backlog::decouple(events(follower), folder), KEEPALIVE)
    }

    fn list(&self) -> Reply {
        let mut pieces = vec![Bytes::from_static(br#"{"processes":["#)];
        for process in self.entries.lock().iter().filter(|process| process.is_running()) {
            if pieces.len() > 1 {
                pieces.push(Bytes::from_static(b","));
            }
            pieces.push(process.listed.clone());
        }
        pieces.push(Bytes::from_static(b"]}"));
        Reply::Message(stream::iter(pieces).map(Ok).boxed())
    }

    async fn stream_input(&self, call: &mut Call) -> Result<()> {
        let mut selected = None;
        while let Some(message) = call.next().await? {
            match (message, &selected) {
                (StreamInput::Start { process }, _) => {
                    selected = Some(self.select(&process, false)?);
                }
                (StreamInput::Data { input }, Some(selected)) => selected.write(input).await?,
                (StreamInput::Data { .. }, None) => {
                    return Err(Error::invalid("a `start` message must select the process first"));
                }
                (StreamInput::Keepalive {}, _) => {}
            }
        }
        Ok(())
    }
}

impl Process {
    fn matches(&self, selector: &Selector) -> bool {
        match selector {
            Selector::Pid(pid) => self.pid == *pid,
            Selector::Tag(tag) => self.tag.as_ref() == Some(tag),
        }
    }

    fn is_running(&self) -> bool {
        self.exec.upgrade().is_some_and(|exec| exec.lock().running().is_some())
    }
}

impl Selected {
    fn refuse(&self, what: &str) -> Error {
        Error::new(StatusCode::PRECONDITION_FAILED, format!("process {} {what}", self.pid))
    }

    async fn write(&self, input: Input) -> Result<()> {
        let text = match (input, self.exec.info.terminal) {
            (Input::Stdin(text), false) | (Input::Pty(text), true) => text,
            (Input::Stdin(_), true) => return Err(self.refuse("has a terminal: send `pty` input")),
            (Input::Pty(_), false) => {
                return Err(self.refuse("has no terminal: send `stdin` input"));
            }
        };

        let bytes = connect::decode_base64(&text);
        let bytes = bytes.ok_or_else(|| Error::invalid("the input is not base64"))?;
        drop(text);

        let _writing = self.writing.lock().await;
        if self.exec.write(bytes.into()).await {
            Ok(())
        } else {
            Err(self.refuse("was started without `stdin`, or its input is closed"))
        }
    }

    fn close_input(&self) -> Result<()> {
        if self.exec.info.terminal {
            return Err(self.refuse("has a terminal: send ctrl-d (0x04) to end its input"));
        }
        self.exec.close_input();
        Ok(())
    }

    fn update(&self, pty: Option<Pty>) -> Result<()> {
        match pty {
            Some(_) if !self.exec.info.terminal => Err(self.refuse("has no terminal")),
            Some(Pty { size }) => Ok(self.exec.resize(size.rows, size.cols)?),
            None => Ok(()),
        }
    }

    async fn signal(&self, workload: &Workload, signal: &Value) -> Result<()> {
        if signal == "SIGNAL_SIGTERM" || signal == libc::SIGTERM {
            self.exec.terminate(workload, libc::SIGTERM).await;
        } else if signal == "SIGNAL_SIGKILL" || signal == libc::SIGKILL {
            self.exec.terminate(workload, libc::SIGKILL).await;
            // The caller's next request expects the process to be gone.
            let _ = timeout(KILL_TIMEOUT, until_ended(&self.exec)).await;
        } else {
            return Err(Error::unsupported(format!("the signal {signal}")));
        }
        Ok(())
    }
}

async fn until_ended(exec: &Exec) {
    exec.until(|state| matches!(state.phase, Phase::Ended(_)).then_some(())).await;
}

/// Returns the stream of a process: its pid, its output and its end.
fn events(follower: Follower) -> BoxStream<'static, Bytes> {
    let start = event(&json!({ "start": { "pid": follower.exec.lock().ns_pid } }));

    let rest = stream::unfold(Some(follower), |follower| async move {
        let mut follower = follower?;
        let (name, bytes) = match follower.next().await {
            Followed::Output(_, bytes) if follower.exec.info.terminal => ("pty", bytes),
            Followed::Output(OutputKind::Stdout, bytes) => ("stdout", bytes),
            Followed::Output(OutputKind::Stderr, bytes) => ("stderr", bytes),
            Followed::Ended(status) => {
                let end = end(&status, follower.exec.lock().is_terminated);
                return Some((event(&json!({ "end": end })), None));
            }
        };

        let text = BASE64_STANDARD.encode(bytes);
        let data = format!(r#"{{"event":{{"data":{{"{name}":"{text}"}}}}}}"#);
        Some((data.into(), Some(follower)))
    });
    stream::iter([start]).chain(rest).boxed()
}

/// Encodes one message of a process's stream.
fn event(event: &Value) -> Bytes {
    Bytes::from(json!({ "event": event }).to_string())
}

/// Returns the last event of a process. As in E2B, the exit code of a killed process is -1. After
/// any other signal it is the shell's, whether or not bash has replaced itself with the program.
fn end(status: &ExitStatus, is_terminated: bool) -> Value {
    let code = match status.how {
        Some(How::Code(code)) => code,
        Some(How::Signal(number)) if number != libc::SIGKILL && !is_terminated => 128 + number,
        Some(How::Signal(_)) | None => -1,
    };

    let has_exited = matches!(status.how, Some(How::Code(_)));
    let text = describe(status.how);
    let mut end = json!({ "exitCode": code, "exited": has_exited, "status": text });
    if code != 0 {
        let reason = &status.reason;
        end["error"] = json!(if reason.is_empty() { text } else { format!("{text} ({reason})") });
    }
    end
}

/// Describes an exit in the words that E2B's clients know.
pub(super) fn describe(how: Option<How>) -> String {
    match how {
        Some(How::Code(code)) => format!("exit status {code}"),
        Some(How::Signal(libc::SIGKILL)) | None => "signal: killed".to_owned(),
        Some(How::Signal(libc::SIGTERM)) => "signal: terminated".to_owned(),
        Some(How::Signal(number)) => format!("signal: {number}"),
    }
}

//! The tools that run commands, list them and wait for them.

use std::future::pending;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, empty, sink};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use towline_proto::ids::ExecId;
use towline_proto::v1::{self, exit_status::How};
use towline_sdk::exec::commands::{self, Command, State};
use towline_sdk::exec::{self, ExecClient, ExecMode};
use towline_sdk::transport::Transport;
use towline_sdk::user::UserSpec;
use towline_sdk::{ErrorKind, feed, human, logs, ports};

use super::error::{Error, within};
use super::results::{self, Awaited, Blocked};
use super::{Entry, Server, Workspace, tools};
use crate::output::Capture;

const DEFAULT_TIMEOUT_S: u64 = 120;
const TIMEOUT_MAX_S: u64 = 3600;
/// Timeout for a killed command's exit status.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading the feed. A failure only delays its events until the next result.
const FEED_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of blocked connections in a result. The latest are kept.
const BLOCKED_MAX: usize = 20;
/// Maximum number of commands in a list.
const LISTED_MAX: usize = 40;
/// Maximum characters of a listed command.
const COMMAND_CHARS_MAX: usize = 200;
/// Maximum bytes of a command's arguments and variables, which is Linux's limit on one argument.
const COMMAND_MAX: usize = 128 << 10;
/// Maximum bytes of an awaited text.
const TEXT_MAX: usize = 1024;
/// Runs the script `$1` with bash, for which models write, or with sh if the image lacks it.
const SHELL: &str = r#"command -v bash >/dev/null 2>&1 && exec bash -c "$1"; exec /bin/sh -c "$1""#;

/// The state of a command at the end of a call.
#[derive(Debug, Default)]
pub(super) struct Finished {
    /// `None` if the command may still be running.
    pub status: Option<v1::ExitStatus>,
    pub stdout: Capture,
    pub stderr: Capture,
    pub was_killed: bool,
}

impl Finished {
    pub(super) fn exit_code(&self) -> Option<i32> {
        exit_code(self.status.as_ref()?)
    }
}

fn exit_code(status: &v1::ExitStatus) -> Option<i32> {
    match status.how? {
        How::Code(code) => Some(code),
        How::Signal(signal) => Some(signal.saturating_add(128)),
    }
}

/// Runs a command to its end, and kills its process group if `stop` completes first.
pub(super) async fn run(
    transport: &impl Transport,
    start: v1::ExecStart,
    stdin: &[u8],
    stop: impl Future<Output = ()>,
) -> Result<Finished, Error> {
    let stdout = Capture::default();
    let stderr = Capture::default();
    let io = (stdin, stdout.clone(), stderr.clone());
    let ended = exec::run_until(transport, start, io, stop).await?;
    Ok(Finished { status: ended.status, stdout, stderr, was_killed: ended.was_killed })
}

impl<W: Workspace> Server<W> {
    pub(super) async fn exec(
        &self,
        request: tools::Exec,
        cancelled: &CancellationToken,
    ) -> Result<results::Exec, Error> {
        let mut start = command(&request)?;
        let limit = duration(request.timeout_s)?;

        let running = cancelled.run_until_cancelled(Box::pin(self.running(&request.sandbox)));
        let (entry, sandbox) = running.await.ok_or(Error::Cancelled)??;
        start.env.splice(..0, self.workspace.variables(&sandbox));
        let transport = self.workspace.connect(&sandbox).await?;
        self.skip_earlier_events(&entry, &transport).await;

        let work = Box::pin(async {
            if cancelled.is_cancelled() {
                return Err(Error::Cancelled);
            }
            if request.background {
                let exec_id = exec::start_detached(&transport, start).await?;
                return Ok((Finished::default(), Some(exec_id.to_string())));
            }

            // The command is killed at its timeout, or when the call is cancelled.
            let stop = async {
                let _ = timeout(limit, cancelled.cancelled()).await;
            };
            let stdin = request.stdin.as_deref().unwrap_or_default().as_bytes();
            Ok((run(&transport, start, stdin, stop).await?, None))
        });
        let synced = self.workspace.synced_with_report(&sandbox, work).await?;
        let (finished, exec_id) = synced.output?;

        if cancelled.is_cancelled() {
            return Err(Error::Cancelled);
        }
        let output =
            self.output(&finished, self.blocked(&sandbox, &transport).await, synced.not_synced);
        Ok(results::Exec { output, timed_out: finished.was_killed, exec_id })
    }

    pub(super) async fn wait(&self, request: tools::Wait) -> Result<results::Wait, Error> {
        let limit = duration(request.timeout_s)?;
        let exec_id = request.exec_id.as_deref().map(parse_id).transpose()?;
        if exec_id.is_none() && request.text.is_some() {
            return Err(Error::Invalid("give `exec_id` with `text`"));
        }
        if exec_id.is_none() && request.port.is_none() {
            return self.wait_for_job(&request.sandbox, limit).await;
        }
        let text = request.text.as_deref().map(str::as_bytes);
        if text.is_some_and(|text| text.is_empty() || text.len() > TEXT_MAX) {
            return Err(Error::Invalid("`text` must have 1 to 1024 bytes"));
        }

        let (entry, sandbox) = self.running(&request.sandbox).await?;
        let transport = self.workspace.connect(&sandbox).await?;
        self.skip_earlier_events(&entry, &transport).await;

        let mut finished = Finished::default();
        let matched = CancellationToken::new();
        let io = (
            empty(),
            Search::new(&finished.stdout, text, &matched),
            Search::new(&finished.stderr, text, &matched),
        );
        let exit = async {
            let Some(exec_id) = exec_id else { return pending().await };
            follow(&transport, &sandbox, exec_id, io).await
        };
        let work = Box::pin(async {
            Ok::<_, Error>(tokio::select! {
                biased;
                () = sleep(limit) => (Awaited::Timeout, None),
                status = exit => (Awaited::Exit, status?),
                () = matched.cancelled() => (Awaited::Text, None),
                listens = listening(&transport, request.port) => (listens?, None),
            })
        });
        let synced = self.workspace.synced_with_report(&sandbox, work).await?;
        let (event, status) = synced.output?;
        finished.status = status;

        // The text may have arrived together with the exit, and then takes precedence.
        let event = if matched.is_cancelled() { Awaited::Text } else { event };
        let output =
            self.output(&finished, self.blocked(&sandbox, &transport).await, synced.not_synced);
        Ok(results::Wait { event, job: None, output })
    }

    pub(super) async fn commands(
        &self,
        request: tools::Commands,
    ) -> Result<results::Commands, Error> {
        let (_, sandbox) = self.find(&request.sandbox).await?;
        let transport = self.workspace.connect(&sandbox).await?;
        let mut all = commands::list(&transport, &sandbox).await?;

        // Running commands sort last, so a list that is too long loses finished ones first.
        all.sort_by_key(|command| matches!(command.state, State::Running | State::Suspended));
        let mut listed = all.split_off(all.len().saturating_sub(LISTED_MAX));
        listed.sort_by_key(|command| command.info.started_unix_ms);
        Ok(results::Commands { commands: listed.iter().map(view).collect() })
    }

    /// Kills all processes of a command, and waits until the command has exited.
    pub(super) async fn kill(&self, sandbox: &v1::Sandbox, exec_id: &str) -> Result<(), Error> {
        let exec_id = parse_id(exec_id)?;
        let transport = self.workspace.connect(sandbox).await?;
        match commands::signal(&transport, exec_id, towline_proto::signal::KILL).await {
            Err(error) if error.kind() == ErrorKind::Stream(v1::StreamErrorCode::Unsupported) => {}
            killed => return Ok(killed?),
        }

        // An older guest agent can kill only the process group.
        let client = attach(exec_id, true);
        let killing = exec::follow(&transport, client, (empty(), sink(), sink()), async {});
        let text = "the command was killed, and has not exited yet";
        let killed = timeout(KILL_TIMEOUT, killing).await;
        killed.map_err(|_| towline_sdk::Error::new(ErrorKind::TimedOut, text))??;
        Ok(())
    }

    fn output(
        &self,
        finished: &Finished,
        blocked: Vec<Blocked>,
        not_synced: Vec<String>,
    ) -> results::Output {
        let (stdout, stderr) = self.outputs.cap_both(&finished.stdout, &finished.stderr);
        let reason = finished.status.as_ref().map(|status| human::excerpt(&status.reason));
        results::Output {
            exit_code: finished.exit_code(),
            reason: reason.filter(|reason| !reason.is_empty()),
            stdout: stdout.text,
            stderr: stderr.text,
            stdout_uri: stdout.uri,
            stderr_uri: stderr.uri,
            blocked,
            not_synced,
        }
    }

    /// Skips the events of a given sandbox from before the agent's first command.
    async fn skip_earlier_events(&self, entry: &Entry, transport: &impl Transport) {
        if entry.reported.is_none() {
            self.new_events(&entry.id, transport).await;
        }
    }

    async fn new_events(&self, id: &[u8], transport: &impl Transport) -> Vec<v1::FeedEntry> {
        let after = self
            .entries
            .borrow()
            .iter()
            .find(|entry| entry.id == id)
            .and_then(|entry| entry.reported);
        let read = timeout(FEED_TIMEOUT, feed::read(transport, after.unwrap_or(0)));
        let Ok(Ok(events)) = read.await else { return Vec::new() };
        let last = events.last().map_or(0, |event| event.sequence);
        self.update(id, |entry| entry.reported = entry.reported.max(Some(last)));
        events
    }

    async fn blocked(&self, sandbox: &v1::Sandbox, transport: &impl Transport) -> Vec<Blocked> {
        let mut all = self.workspace.blocked(&self.new_events(&sandbox.id, transport).await);
        all.split_off(all.len().saturating_sub(BLOCKED_MAX))
    }
}

fn duration(seconds: Option<u64>) -> Result<Duration, Error> {
    within("timeout_s", seconds.unwrap_or(DEFAULT_TIMEOUT_S), TIMEOUT_MAX_S)
        .map(Duration::from_secs)
}

fn command(request: &tools::Exec) -> Result<v1::ExecStart, Error> {
    let mut start = match (&request.command, &request.argv) {
        (Some(script), None) => exec::command(["/bin/sh", "-c", SHELL, "sh", script]),
        (None, Some(argv)) if !argv.is_empty() => exec::command(argv.clone()),
        _ => return Err(Error::Invalid("give either `command` or `argv`")),
    };
    if request.background && (request.stdin.is_some() || request.timeout_s.is_some()) {
        return Err(Error::Invalid("a background command takes no `stdin` and no `timeout_s`"));
    }

    for (name, value) in request.env.iter().flatten() {
        if name.is_empty() || name.contains('=') {
            return Err(Error::Invalid("a name in `env` is empty or contains `=`"));
        }
        start.env.push(format!("{name}={value}").into_bytes());
    }
    start.cwd = request.cwd.clone().unwrap_or_default().into_bytes();
    start.stdin_closed = request.stdin.is_none();
    start.keep_log = true;
    if let Some(user) = &request.user {
        let user = user.parse::<UserSpec>();
        user.map_err(|_| Error::Invalid("`user` is USER or USER:GROUP"))?.apply(&mut start);
    }

    let words: Vec<_> = start.argv.iter().chain(&start.env).chain([&start.cwd]).collect();
    if words.iter().any(|word| word.contains(&0)) {
        return Err(Error::Invalid("the command contains a NUL byte"));
    }

    // Each word is counted with a margin for its overhead.
    if words.iter().map(|word| word.len() + 8).sum::<usize>() > COMMAND_MAX {
        return Err(Error::Invalid("the command is over 128 KiB; use `stdin` or sandbox_write"));
    }
    Ok(start)
}

fn parse_id(exec_id: &str) -> Result<ExecId, Error> {
    let text = "`exec_id` is not an id from sandbox_exec or sandbox_commands";
    exec_id.parse().map_err(|_| Error::Invalid(text))
}

fn view(command: &Command) -> results::Command {
    let info = &command.info;
    let words = match &info.argv[..] {
        [_, _, shell, _, script @ ..] if shell == SHELL.as_bytes() => script,
        words => words,
    };
    results::Command {
        exec_id: command.id.to_string(),
        command: human::shortened(&String::from_utf8_lossy(&words.join(&b' ')), COMMAND_CHARS_MAX),
        state: command.state.as_str(),
        exit_code: info.exited.as_ref().and_then(exit_code),
        background: info.detached,
        age_s: human::now_ms().saturating_sub(info.started_unix_ms) / 1000,
    }
}

/// Returns a client that follows a command's output from its start. Only an owner can send signals.
fn attach(exec_id: ExecId, as_owner: bool) -> ExecClient {
    let resume = v1::ExecResume { take_stdin: as_owner, ..Default::default() };
    ExecClient::new(exec_id.to_vec(), ExecMode::Attach(resume))
}

/// Copies a command's output from its start until it ends, and returns its exit status if it has one.
async fn follow<'a>(
    transport: &impl Transport,
    sandbox: &v1::Sandbox,
    exec_id: ExecId,
    mut io: (impl AsyncRead + Unpin, Search<'a>, Search<'a>),
) -> Result<Option<v1::ExitStatus>, Error> {
    // The spool of a background command has more than its log. Attaching to any other command would
    // take it from its client.
    let has_spool = match commands::find(transport, sandbox, exec_id).await {
        Ok(command) if command.info.detached => {
            let end = logs::read_command(transport, exec_id, u64::MAX).await;
            end.ok().is_none_or(|end| end.attachable)
        }
        Ok(_) => false,
        // A spool may outlast the log.
        Err(error) if error.kind() == ErrorKind::Stream(v1::StreamErrorCode::UnknownExec) => true,
        Err(error) => return Err(error.into()),
    };

    if has_spool {
        return Ok(Some(exec::follow(transport, attach(exec_id, false), io, pending()).await?));
    }

    let mut follower = logs::Follower::new(exec_id, 0);
    while let Some(part) = follower.next(transport).await? {
        for record in part.records {
            let to = if record.stderr { &mut io.2 } else { &mut io.1 };
            // Writing to a capture cannot fail.
            let _ = to.write_all(&record.data).await;
        }
    }
    Ok(commands::find(transport, sandbox, exec_id).await?.info.exited)
}

/// Waits until a process listens on a port. Without a port, never returns.
async fn listening(transport: &impl Transport, port: Option<u16>) -> Result<Awaited, Error> {
    let Some(port) = port else { return pending().await };
    let mut watch = ports::watch(transport).await?;
    while !watch.next().await?.iter().any(|listener| listener.port == u32::from(port)) {}
    Ok(Awaited::Port)
}

/// A writer that captures a stream, and cancels `matched` once the stream contains `text`.
struct Search<'a> {
    to: Capture,
    text: Option<&'a [u8]>,
    /// The last bytes, in which a match may begin.
    end: Vec<u8>,
    matched: &'a CancellationToken,
}

impl<'a> Search<'a> {
    fn new(to: &Capture, text: Option<&'a [u8]>, matched: &'a CancellationToken) -> Self {
        Self { to: to.clone(), text, end: Vec::new(), matched }
    }
}

impl AsyncWrite for Search<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(text) = self.text {
            self.end.extend_from_slice(bytes);
            if memchr::memmem::find(&self.end, text).is_some() {
                self.matched.cancel();
            }

            // Retain as many bytes as the text has, because a match can span two writes.
            let searched = self.end.len().saturating_sub(text.len());
            self.end.drain(..searched);
        }
        pin!(&mut self.to).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_text_is_found_across_writes() {
        let to = Capture::default();
        let seen = CancellationToken::new();
        let mut search = Search { to, text: Some(b"ready"), end: Vec::new(), matched: &seen };
        for part in ["server is r", "e", "ad"] {
            search.write_all(part.as_bytes()).await.unwrap();
            assert!(!seen.is_cancelled());
        }
        search.write_all(b"y\n").await.unwrap();
        assert!(seen.is_cancelled());
        assert_eq!(search.to.bytes(), b"server is ready\n");
    }
}

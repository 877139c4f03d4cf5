//! Runs one child process and restarts it with backoff until it is stopped.
//!
//! A child dies with the thread that started it (`PR_SET_PDEATHSIG`), so it must be started from
//! the supervisor's main thread. These futures are polled on that thread and never spawned.
#![expect(unsafe_code, reason = "PR_SET_PDEATHSIG has to be set between fork and exec")]

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use towline_proto::backoff::Backoff;
use towline_system::process::die_with;

/// Initial delay before a restart.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum delay before a restart.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Uptime after which the backoff is reset.
const HEALTHY_AFTER: Duration = Duration::from_secs(30);
/// Time that a child has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Size above which a log is rotated. One old log is kept.
const LOG_MAX: u64 = 16 << 20;

/// The description of a child process.
#[derive(Debug)]
pub(super) struct Spec {
    pub(super) name: &'static str,
    pub(super) program: PathBuf,
    pub(super) config: PathBuf,
    /// Additional environment variables.
    pub(super) env: &'static [(&'static str, &'static str)],
    pub(super) log: PathBuf,
    /// Whether the child's output goes to the supervisor's stderr instead of the log.
    pub(super) inherit_output: bool,
}

/// A channel that becomes `true` when the child should stop.
pub(super) type Stopping = watch::Receiver<bool>;

/// Keeps the child running until `stopping` is set and the child has exited. `exits` counts its
/// unexpected exits.
pub(super) async fn keep_running(
    spec: &Spec,
    mut stopping: Stopping,
    exits: &watch::Sender<u32>,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let started = Instant::now();
        let mut child = spawn(spec)?;
        tracing::info!(child = spec.name, pid = child.id(), "started");
        tokio::select! {
            status = child.wait() => record_exit(spec, status, exits),
            _ = stopping.wait_for(|stop| *stop) => return stop(spec, &mut child).await,
        }

        if started.elapsed() >= HEALTHY_AFTER {
            backoff.reset();
        }
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            _ = stopping.wait_for(|stop| *stop) => return Ok(()),
        }
    }
}

fn record_exit(spec: &Spec, status: io::Result<ExitStatus>, exits: &watch::Sender<u32>) {
    match status {
        Ok(status) => tracing::warn!(child = spec.name, %status, "exited; restarting it"),
        Err(error) => tracing::warn!(child = spec.name, %error, "wait failed; restarting it"),
    }
    exits.send_modify(|count| *count = count.saturating_add(1));
}

fn spawn(spec: &Spec) -> anyhow::Result<Child> {
    let mut command = Command::new(&spec.program);
    command.arg("--config").arg(&spec.config).stdin(Stdio::null()).kill_on_drop(true);
    command.envs(spec.env.iter().copied());
    // Ctrl-C must reach only the supervisor, which needs its children to stop the sandboxes.
    command.process_group(0);

    if spec.inherit_output {
        command.stdout(io::stderr()).stderr(Stdio::inherit());
    } else {
        let log = open_log(&spec.log)?;
        command.stdout(log.try_clone().context("duplicating the log's descriptor")?).stderr(log);
    }

    let parent = getpid();
    // SAFETY: between fork and exec the closure makes two system calls and touches no memory of
    // the parent; both are async-signal-safe.
    unsafe {
        command.pre_exec(move || die_with(parent));
    }
    command.spawn().with_context(|| format!("could not start `{}`", spec.program.display()))
}

async fn stop(spec: &Spec, child: &mut Child) -> anyhow::Result<()> {
    let pid = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // The child has not been reaped, so its pid cannot have been reused.
        let _ = kill_process(pid, Signal::TERM);
    }

    if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        tracing::warn!(child = spec.name, "did not exit after SIGTERM; killing it");
        child.kill().await.with_context(|| format!("killing {}", spec.name))?;
    }
    Ok(())
}

/// Opens a log for appending, after rotating it if it is too large.
pub(super) fn open_log(path: &Path) -> anyhow::Result<File> {
    rotate_and_open(path).with_context(|| format!("could not open the log `{}`", path.display()))
}

fn rotate_and_open(path: &Path) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        towline_sdk::config::ensure_private_dir(dir)?;
    }
    if path.metadata().is_ok_and(|meta| meta.len() > LOG_MAX) {
        std::fs::rename(path, path.with_extension("log.old"))?;
    }
    File::options().append(true).create(true).open(path)
}

/// Returns the last lines of a log, for use in an error message.
pub(super) fn tail(path: &Path, lines: usize) -> String {
    let text = read_end(path).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

fn read_end(path: &Path) -> io::Result<String> {
    const READ_MAX: u64 = 8 << 10;
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(READ_MAX)))?;

    let mut bytes = Vec::new();
    file.take(READ_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

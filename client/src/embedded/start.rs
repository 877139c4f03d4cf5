//! Starts a supervisor in the background and waits until the cluster is ready.
//!
//! The supervisor is this binary in its own session. It reports progress and failures over a pipe
//! on its stdout until it is ready.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{ChildStdout, Command};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};

use super::child::open_log;
use super::health;
use super::layout::Layout;
use super::lock::Holder;
use super::support;
use crate::error::Failure;
use crate::output::{Printer, Progress};

/// Timeout for each step of the startup.
const START_TIMEOUT: Duration = Duration::from_secs(240);
/// Interval of health checks while another process starts the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Ensures that the embedded cluster is up. Returns whether it had to be started.
pub async fn ensure_started(layout: &Layout, printer: &Printer) -> anyhow::Result<bool> {
    if Holder::find(&layout.lock())?.is_some() {
        wait_for_other(layout, printer).await?;
        return Ok(false);
    }

    support::check()?;
    printer.hint("starting the embedded cluster on this machine (`tow down` stops it)");
    start_detached(layout, printer).await?;
    Ok(true)
}

/// Starts a supervisor in the background; returns once the cluster is ready.
pub async fn start_detached(layout: &Layout, printer: &Printer) -> anyhow::Result<()> {
    support::check()?;

    let log = layout.log("supervisor");
    let tow = std::env::current_exe().context("locating the `tow` executable")?;
    let mut child = Command::new(tow)
        .args(["up", "--supervise"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(open_log(&log)?)
        .current_dir("/")
        .spawn()
        .context("could not start the supervisor of the embedded cluster")?;

    let lines = child.stdout.take().context("the supervisor has no stdout")?;
    let progress = printer.progress("starting the embedded cluster");
    match follow(lines, &progress).await {
        Ok(Startup::Ready) => {
            if let Err(error) = super::ports::update().await {
                tracing::debug!(%error, "the published ports return with a delay");
            }
            Ok(())
        }
        Ok(Startup::AlreadyRunning) => wait_for_other(layout, printer).await,
        Ok(Startup::Failed(report)) if report.hint.is_empty() => Err(Failure::new(report.text)
            .hint("`tow doctor` checks this machine; `tow up -v` shows the servers' logs")
            .into()),
        Ok(Startup::Failed(report)) => Err(Failure::new(report.text).hint(report.hint).into()),
        Ok(Startup::Exited) => {
            let text =
                format!("the supervisor exited before it was ready; see `{}`", log.display());
            Err(Failure::new(text).into())
        }
        Err(_) => {
            let text =
                format!("the embedded cluster was not ready after {} s", START_TIMEOUT.as_secs());
            Err(Failure::new(text)
                .hint("`tow status` shows its health; `tow up -v` shows the servers' logs")
                .into())
        }
    }
}

enum Startup {
    Ready,
    /// Another supervisor took the lock first.
    AlreadyRunning,
    Failed(FailureReport),
    Exited,
}

/// A startup failure, as reported by the supervisor.
#[derive(Debug, serde::Deserialize)]
struct FailureReport {
    text: String,
    hint: String,
}

async fn follow(stdout: ChildStdout, progress: &Progress) -> Result<Startup, Elapsed> {
    let mut lines: Lines<BufReader<ChildStdout>> = BufReader::new(stdout).lines();
    while let Ok(Some(line)) = timeout(START_TIMEOUT, lines.next_line()).await? {
        match line.split_once(' ').unwrap_or((&line, "")) {
            ("step", text) => progress.set(text),
            ("ready", _) => return Ok(Startup::Ready),
            ("other", _) => return Ok(Startup::AlreadyRunning),
            ("failed", text) => {
                return Ok(serde_json::from_str(text).map_or(Startup::Exited, Startup::Failed));
            }
            _ => {}
        }
    }
    Ok(Startup::Exited)
}

/// Waits until the cluster of another supervisor is ready.
async fn wait_for_other(layout: &Layout, printer: &Printer) -> anyhow::Result<()> {
    let progress = printer.progress("waiting for the embedded cluster");
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let error = match health::health(layout).await {
            Ok(health) if health.is_ready() => return Ok(()),
            Ok(_) => anyhow::anyhow!("its node is not ready"),
            Err(error) => error,
        };

        if Holder::find(&layout.lock())?.is_none() {
            return Err(Failure::new("the supervisor of the embedded cluster exited")
                .hint(format!("see `{}`", layout.log("supervisor").display()))
                .because(error)
                .into());
        }
        if Instant::now() >= deadline {
            return Err(Failure::new("the embedded cluster is running but not ready")
                .hint("`tow status` shows its health")
                .because(error)
                .into());
        }

        progress.set("waiting for the embedded cluster");
        sleep(POLL_INTERVAL).await;
    }
}

/// Moves the background process to a new session, so that closing the terminal does not end it.
pub fn own_session() -> io::Result<()> {
    match rustix::process::setsid() {
        // `EPERM`: the process is already a leader.
        Ok(_) | Err(rustix::io::Errno::PERM) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

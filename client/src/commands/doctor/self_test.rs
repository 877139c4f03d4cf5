//! `tow doctor --self-test`: exercises the system calls that differ between platforms.
//!
//! It needs no cluster, and writes only to a scratch folder that it removes.

mod process;
mod sockets;

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde::Serialize;
use tokio::task::spawn_blocking;
use towline_filesync::self_test::{self, Check};
use towline_system::{Calls, Platform};
use towline_workspace::signal::Termination;

use crate::error::{Exit, Outcome};
use crate::output::Printer;

/// Timeout for all checks of files, and for each other check. A wrong call often blocks forever.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A blocking check, which gets the scratch folder and describes what it has seen.
type Probe = fn(&Path) -> anyhow::Result<String>;

const PROBES: [(&str, Probe); 11] = [
    ("terminal", process::terminal),
    ("signals", process::signals),
    ("descriptor list", process::descriptor_list),
    ("descriptor limit", process::descriptor_limit),
    ("user", process::user),
    ("hang-up", sockets::hang_up),
    ("daemon socket", sockets::daemon_socket),
    ("tcp", sockets::tcp),
    ("quic", sockets::quic),
    ("network monitor", sockets::network_monitor),
    ("certificates", sockets::certificates),
];

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.platform/1")]
struct PlatformView {
    tow: &'static str,
    system: &'static str,
    kernel: String,
    architecture: &'static str,
    portable_calls: bool,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.self-test/1")]
struct CheckView<'a> {
    name: &'a str,
    passed: bool,
    found: &'a str,
}

pub(super) async fn run(printer: &Printer) -> Outcome {
    print_platform(printer)?;
    let mut signals = Termination::listen()?;
    let scratch = tempfile::Builder::new().prefix("tow-self-test-").tempdir();
    let scratch = scratch.context("could not create a scratch folder; check TMPDIR")?;
    let failures = match signals.or(check_all(&scratch.path().canonicalize()?, printer)).await {
        Ok(failures) => failures?,
        Err(signal) => return Ok(Exit::of_signal(signal)),
    };
    scratch.close().context("could not remove the scratch folder")?;
    if failures > 0 {
        printer.note(format!("{failures} of the checks failed; put this output in a bug report"));
    }
    Ok(if failures == 0 { Exit::OK } else { Exit::NO })
}

fn print_platform(printer: &Printer) -> std::io::Result<()> {
    let view = PlatformView {
        tow: env!("CARGO_PKG_VERSION"),
        system: Platform::current().name(),
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        architecture: std::env::consts::ARCH,
        portable_calls: Calls::selected() == Calls::Portable,
    };
    let PlatformView { tow, system, kernel, architecture, portable_calls } = &view;
    let calls = if *portable_calls { "portable" } else { "native" };
    let text = format!("tow {tow} on {system} (kernel {kernel}, {architecture}, {calls} calls)");
    printer.result(&view, text)
}

/// Prints each check as it ends, and returns the number of failures.
async fn check_all(scratch: &Path, printer: &Printer) -> anyhow::Result<usize> {
    let mut failures = 0;
    let mut report = |Check { name, outcome }| {
        let (Ok(found) | Err(found)) = &outcome;
        let passed = outcome.is_ok();
        failures += usize::from(!passed);
        let mark = if passed { "ok    " } else { "FAILED" };
        printer.result(&CheckView { name, passed, found }, format!("{mark} {name}: {found}"))
    };
    let files = scratch.join("files");
    std::fs::create_dir(&files).context("could not write to the scratch folder")?;
    match within(FILES_TIMEOUT, move || Ok(self_test::run(&files))).await {
        Ok(checks) => checks.into_iter().try_for_each(&mut report)?,
        Err(error) => report(Check { name: "files", outcome: Err(error) })?,
    }
    for (name, probe) in PROBES {
        let scratch = scratch.to_owned();
        report(Check { name, outcome: within(CHECK_TIMEOUT, move || probe(&scratch)).await })?;
    }
    Ok(failures)
}

/// Runs blocking work on a thread, which is abandoned after the timeout.
async fn within<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, String> {
    let ended = tokio::time::timeout(timeout, spawn_blocking(work)).await;
    let ended = ended.map_err(|_| format!("it did not end within {} s", timeout.as_secs()))?;
    ended.map_err(|panic| panic.to_string())?.map_err(|error| format!("{error:#}"))
}

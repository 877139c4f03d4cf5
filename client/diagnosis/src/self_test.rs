//! The checks of `tow doctor --self-test`. They exercise the system calls that differ between platforms.

/// Ends a probe with a message unless a condition is true.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+).into());
        }
    };
}

mod process;
mod sockets;

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use towline_filesync::self_test::{self, Check};
use towline_workspace::error::{Context as _, Failure, Result};

/// Timeout for all checks of files, and for each other check. A wrong call often blocks forever.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a probe. Its error is only shown, so it may have any type.
type ProbeResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A blocking check, which gets the scratch folder and describes what it has seen.
type Probe = fn(&Path) -> ProbeResult<String>;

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

/// Runs all checks in the empty folder `scratch`, and passes each to `report` as it ends.
pub async fn run(scratch: &Path, mut report: impl FnMut(Check) -> io::Result<()>) -> Result<()> {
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
    Ok(())
}

/// Runs blocking work on a thread, which is abandoned after the timeout.
async fn within<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> ProbeResult<T> + Send + 'static,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, spawn_blocking(work)).await {
        Ok(Ok(result)) => result.map_err(|error| format!("{:#}", Failure::other(error))),
        Ok(Err(panic)) => Err(panic.to_string()),
        Err(_) => Err(format!("it did not end within {} s", timeout.as_secs())),
    }
}

//! `tow doctor --self-test`: exercises the system calls that differ between platforms.
//!
//! It needs no cluster, and writes only to a scratch folder that it removes.

use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use towline_filesync::self_test::Check;
use towline_system::{Calls, Platform};
use towline_workspace::signal::Termination;

use crate::error::{Exit, Outcome};
use crate::output::Printer;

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
    towline_diagnosis::self_test::run(scratch, |Check { name, outcome }| {
        let (Ok(found) | Err(found)) = &outcome;
        let passed = outcome.is_ok();
        failures += usize::from(!passed);
        let mark = if passed { "ok    " } else { "FAILED" };
        printer.result(&CheckView { name, passed, found }, format!("{mark} {name}: {found}"))
    })
    .await?;
    Ok(failures)
}

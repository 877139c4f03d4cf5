//! Locks between `tow` processes, for work of any length.

use std::fs::{File, TryLockError};
use std::time::Duration;

use anyhow::Context as _;
use towline_daemon::runtime_dir::RuntimeDir;

use crate::output::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes the lock of this name, unless another process has it. Dropping the file releases it.
pub(crate) fn try_take(name: &str) -> anyhow::Result<Option<File>> {
    let path = RuntimeDir::discover()?.lock().with_file_name(format!("{name}.lock"));
    let failed = || format!("could not lock `{}`", path.display());
    let file = File::options().create(true).append(true).open(&path).with_context(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error).with_context(failed),
    }
}

/// Takes a lock once its holder, which is described by `other`, has finished.
pub(crate) async fn take(name: &str, other: &str, printer: &Printer) -> anyhow::Result<File> {
    let mut is_first = true;
    loop {
        if let Some(file) = try_take(name)? {
            return Ok(file);
        }
        if std::mem::take(&mut is_first) && !printer.quiet() {
            printer.note(format!("waiting for {other}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

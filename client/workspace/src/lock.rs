//! Locks between `tow` processes, for work of any length.

use std::fs::{File, TryLockError};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_system::time::Poll;

use crate::error::{Context as _, Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::Reporter;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes the lock of this name, unless another process has it. Dropping the file releases it.
pub fn try_take(name: &str) -> Result<Option<File>> {
    let path = RuntimeDir::discover()?.lock().with_file_name(format!("{name}.lock"));
    let file = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| lock_failed(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| lock_failed(&path)),
    }
}

fn lock_failed(path: &Path) -> String {
    format!("could not lock `{}`", path.display())
}

/// Takes a lock once its holder, which is described by `other`, has finished.
pub(crate) async fn take(name: &str, other: &str, reporter: &dyn Reporter) -> Result<File> {
    let mut is_first = true;
    loop {
        if let Some(file) = try_take(name)? {
            return Ok(file);
        }
        if std::mem::take(&mut is_first) && !reporter.is_quiet() {
            reporter.note(format!("waiting for {other}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Timeout for another `tow run` to find or create the folder's sandbox.
const FOLDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes the folder's lock, waiting `extra` longer than usual. Dropping the file releases it.
pub(crate) async fn take_folder(folder: &ProjectFolder, extra: Duration) -> Result<File> {
    let key = blake3::hash(folder.path.as_os_str().as_bytes()).to_hex();
    let name = format!("folder-{}.lock", &key.as_str()[..16]);
    let path = RuntimeDir::discover()?.lock().with_file_name(name);
    let file = File::options().create(true).append(true).open(&path);
    let file = file.with_context(|| format!("could not open `{}`", path.display()))?;

    let poll = Poll::new(FOLDER_TIMEOUT.saturating_add(extra), Duration::from_millis(10));
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(Errno::WOULDBLOCK) if poll.pause_with(tokio::time::sleep).await => {}
            Err(Errno::WOULDBLOCK) => {
                let text = "timed out waiting for another `tow run` in this folder";
                return Err(Failure::new(text).hint("`tow ls` shows the state of its sandbox"));
            }
            Err(error) => return Err(error).context("waiting for another `tow` in this folder"),
        }
    }
}

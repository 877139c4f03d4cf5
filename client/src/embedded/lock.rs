//! The supervisor's lock: a locked file that contains its pid.
//!
//! The kernel releases the lock when its holder dies. To guard against pid reuse, a pidfd is opened
//! first and the lock is then checked again.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal};
use towline_sdk::config::ensure_private_dir;
use towline_system::process::Process;

/// The lock, which is released when this is dropped.
#[derive(Debug)]
pub(super) struct Lock(#[expect(dead_code, reason = "closing it releases the lock")] File);

impl Lock {
    /// Takes the lock, or returns `None` if another process has it.
    pub(super) fn try_take(path: &Path) -> io::Result<Option<Self>> {
        let mut file = open(path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
            Err(error) => return Err(error.into()),
        }

        file.set_len(0)?;
        write!(file, "{}", std::process::id())?;
        Ok(Some(Self(file)))
    }
}

/// The supervisor process that holds the lock.
#[derive(Debug)]
pub struct Holder {
    /// The supervisor's pid.
    pub pid: u32,
    process: Process,
}

impl Holder {
    /// Returns the holder of the lock, if any.
    pub fn find(path: &Path) -> io::Result<Option<Self>> {
        let Some(pid) = read_locked_pid(path)? else { return Ok(None) };
        let raw = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let Some(raw) = raw else { return Ok(None) };
        let Some(process) = Process::open(raw)? else { return Ok(None) };

        // The pid may have been reused before the pidfd was opened.
        if read_locked_pid(path)? != Some(pid) {
            return Ok(None);
        }
        Ok(Some(Self { pid, process }))
    }

    /// Sends SIGTERM to the supervisor.
    pub fn terminate(&self) -> io::Result<()> {
        self.process.signal(Signal::TERM)
    }

    /// Waits for the supervisor to exit. Returns `false` on timeout.
    pub fn wait(&self, timeout: Duration) -> io::Result<bool> {
        self.process.wait(timeout)
    }
}

/// Returns the pid in the file if the file is locked.
fn read_locked_pid(path: &Path) -> io::Result<Option<u32>> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    // A shared lock is granted only if no supervisor has the exclusive one. The pid is then stale.
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => return Ok(None),
        Err(rustix::io::Errno::WOULDBLOCK) => {}
        Err(error) => return Err(error.into()),
    }

    let mut text = String::new();
    file.rewind()?;
    file.read_to_string(&mut text)?;
    Ok(text.trim().parse().ok())
}

fn open(path: &Path) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        ensure_private_dir(dir)?;
    }
    File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_exclusive_and_its_holder_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        assert!(Holder::find(&path).unwrap().is_none(), "no file, no holder");
        let held = Lock::try_take(&path).unwrap().unwrap();
        assert!(Lock::try_take(&path).unwrap().is_none());
        assert_eq!(Holder::find(&path).unwrap().unwrap().pid, std::process::id());
        drop(held);
        assert!(Holder::find(&path).unwrap().is_none(), "an unlocked file has no holder");
        assert!(Lock::try_take(&path).unwrap().is_some());
    }
}

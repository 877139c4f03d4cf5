//! The directory that contains the stages of all sessions that write to one folder.
//!
//! Several sandboxes, copies and reviews can write to a folder at once, and each cleans up after the
//! others. It removes this directory when that is empty, and any stage that nobody has locked. A
//! directory that was just created can therefore vanish before it is used, and is then created again.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use rustix::fs::{self as sys, AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use towline_system::files::is_unsupported;
use towline_system::{Calls, random};

use super::directories::{empty, open_own_directory};

/// The parent of all staging directories, in or next to the folder's root.
pub(super) const STAGES: &[u8] = b".tow-stage";

/// The start of the name of a directory in [`STAGES`] that other sessions do not clean up.
const PRESERVED_PREFIX: &[u8] = b"kept-";

/// The number of attempts after which a missing directory is an error. The folder itself may be gone.
const ATTEMPTS_MAX: usize = 100;

/// A new staging directory. Its lock tells other sessions that it is in use.
pub(super) struct LockedStage {
    pub(super) fd: OwnedFd,
    pub(super) name: Vec<u8>,
}

/// Creates a staging directory in `home`, and removes those of dead sessions.
pub(super) fn create_stage(calls: Calls, home: &OwnedFd) -> io::Result<LockedStage> {
    with_stages(home, |stages| {
        let name = hex::encode(random::<8>()?).into_bytes();
        let fd = open_own_directory(stages.as_fd(), &name)?;

        match lock(stages, &name, &fd) {
            // Without locks, no other session can lock the stage and take it for stale either.
            Err(error) if is_unsupported(error) => {}
            // Another session has found the stage before it was locked, and is removing it.
            Err(Errno::WOULDBLOCK) => return Err(Errno::NOENT.into()),
            other => other?,
        }

        remove_stale_stages(calls, stages, &name);
        Ok(LockedStage { fd, name })
    })
}

/// Moves a stage from `home` into `folder`, under a name that protects it from being cleaned up.
pub(super) fn preserve_stage(home: &OwnedFd, name: &[u8], folder: &OwnedFd) -> io::Result<()> {
    let from = open_own_directory(home.as_fd(), STAGES)?;
    with_stages(folder, |to| Ok(sys::renameat(&from, name, to, preserved_name(name))?))?;

    let _ = sys::unlinkat(home, STAGES, AtFlags::REMOVEDIR);
    Ok(())
}

/// Returns the name that [`preserve_stage`] gives to a stage.
pub(super) fn preserved_name(name: &[u8]) -> Vec<u8> {
    [PRESERVED_PREFIX, name].concat()
}

/// Calls `add_entry` with the directory of stages, and starts again if another session has removed a
/// directory in the meantime.
fn with_stages<T>(home: &OwnedFd, add_entry: impl Fn(&OwnedFd) -> io::Result<T>) -> io::Result<T> {
    let mut attempts = 1;
    loop {
        match open_own_directory(home.as_fd(), STAGES).and_then(|stages| add_entry(&stages)) {
            Err(error) if was_removed(&error) && attempts < ATTEMPTS_MAX => attempts += 1,
            result => return result,
        }
    }
}

/// NFS reports a directory that another machine has removed as stale.
fn was_removed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle)
}

/// Locks a stage. Fails if the previous holder of the lock has removed or preserved it since it was
/// opened.
fn lock(stages: &OwnedFd, name: &[u8], stage: &OwnedFd) -> Result<(), Errno> {
    sys::flock(stage, FlockOperation::NonBlockingLockExclusive)?;
    sys::statat(stages, name, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(())
}

/// Removes the staging directories of dead sessions, which are no longer locked.
fn remove_stale_stages(calls: Calls, stages: &OwnedFd, own_name: &[u8]) {
    let Ok(listing) = sys::Dir::read_from(stages) else { return };
    for item in listing.flatten() {
        let name = item.file_name().to_bytes();
        if name == b"." || name == b".." || name == own_name || name.starts_with(PRESERVED_PREFIX) {
            continue;
        }

        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let Ok(stage) = sys::openat(stages, name, flags, Mode::empty()) else { continue };
        if lock(stages, name, &stage).is_ok() {
            empty(calls, &stage);
            let _ = sys::unlinkat(stages, name, AtFlags::REMOVEDIR);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, thread};

    use crate::path::TreePath;
    use crate::tree::{Outcome, Root, Stage};

    const SESSIONS: usize = 6;
    const ROUNDS: usize = 300;

    /// Runs several sessions at once, each of which gets a name that is unique to its round.
    fn run_sessions(round: impl Fn(String) + Sync) {
        thread::scope(|scope| {
            for session in 0..SESSIONS {
                let round = &round;
                scope.spawn(move || {
                    for number in 0..ROUNDS {
                        round(format!("{session}-{number}"));
                    }
                });
            }
        });
    }

    #[test]
    fn concurrent_sessions_do_not_disturb_each_other() {
        let folder = tempfile::tempdir().unwrap();

        run_sessions(|name| {
            let root = Root::open(folder.path()).unwrap();
            let mut stage = Stage::open(&root, None, false).unwrap();
            let link = stage.symlink(b"target").unwrap();
            let path = TreePath::from_components(&[name.as_bytes()]).unwrap();
            assert!(matches!(stage.put(&path, link, None).unwrap(), Outcome::Done(_)));
            stage.close().unwrap();
        });

        assert!(!folder.path().join(".tow-stage").exists());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), SESSIONS * ROUNDS);
    }

    #[test]
    fn a_preserved_file_survives_the_cleaning_of_other_sessions() {
        let folder = tempfile::tempdir().unwrap();

        run_sessions(|name| {
            let root = Root::open(folder.path()).unwrap();
            let mut stage = Stage::open(&root, None, false).unwrap();
            stage.symlink(name.as_bytes()).unwrap();
            stage.has_stray_file = true;
            let error = stage.close().unwrap_err().to_string();

            let place = folder.path().join(error.split('`').nth(1).unwrap());
            assert_eq!(fs::read_link(place.join("1")).unwrap().to_str(), Some(name.as_str()));
            fs::remove_dir_all(place).unwrap();
        });
    }

    #[test]
    fn a_folder_that_is_gone_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let root = Root::open(folder.path()).unwrap();
        folder.close().unwrap();

        let error = Stage::open(&root, None, false).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
    }
}

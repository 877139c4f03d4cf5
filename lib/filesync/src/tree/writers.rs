//! Detects open writers of a file, such as an editor that is about to save it.
//!
//! Linux answers for one file, with a lease. The portable calls list all open files, which is slow,
//! so a listing serves many checks. `displaced.rs` covers the writers that it has missed.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{self as sys, AtFlags, FileType, Stat};
use towline_system::Calls;
#[cfg(target_os = "linux")]
use towline_system::files::take_read_lease;
use towline_system::files::{Writers, changed_ns};

use super::Root;

/// Longest wait for a save. A program may keep a file open indefinitely, and a network file system
/// may refuse every lease.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The age at which a listing of open files is replaced during a long round.
const LISTING_INTERVAL: Duration = Duration::from_millis(500);

/// The latest listing of open files and its time, which all handles of a root share.
#[derive(Debug, Default)]
pub(super) struct OpenFiles(Mutex<Option<(Writers, Instant)>>);

impl OpenFiles {
    /// Returns whether a file has a writer. Only the answer that it has none can be out of date.
    fn has_writer(&self, file: &Stat) -> bool {
        let mut latest = self.0.lock();
        latest.take_if(|(writers, listed_at)| {
            listed_at.elapsed() > LISTING_INTERVAL || writers.is_outdated_for(file)
        });
        latest.get_or_insert_with(|| (Writers::list(), Instant::now())).0.contains(file)
    }
}

/// Reads up to `limit` bytes. If the file was just modified and is still open for writing, waits for
/// the writer first.
pub fn read_after_save(file: File, limit: usize) -> io::Result<Vec<u8>> {
    read_after_save_with(Calls::selected(), file, limit)
}

pub(super) fn read_after_save_with(calls: Calls, file: File, limit: usize) -> io::Result<Vec<u8>> {
    let began = Instant::now();
    loop {
        // Read before the check, so that a save which starts in between is noticed.
        let bytes = read_from_start(&file, limit)?;
        let age = file.metadata()?.modified()?.elapsed().unwrap_or_else(|ahead| ahead.duration());
        if age.max(began.elapsed()) > SAVE_TIMEOUT {
            return Ok(bytes);
        }

        match calls {
            #[cfg(target_os = "linux")]
            Calls::Linux if take_read_lease(&file) => return read_from_start(&file, limit),
            #[cfg(target_os = "linux")]
            Calls::Linux => {}
            Calls::Portable => {
                // A listing keeps no writer out, so the file must stay the same throughout.
                let before = sys::fstat(&file)?;
                if !Writers::list().contains(&before)
                    && read_from_start(&file, limit)? == bytes
                    && changed_ns(&sys::fstat(&file)?) == changed_ns(&before)
                {
                    return Ok(bytes);
                }
            }
        }
        std::thread::sleep(SAVE_POLL_INTERVAL);
    }
}

fn read_from_start(mut file: &File, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl Root {
    /// Returns whether any process has this file open for writing. Another user's file, or one on a
    /// file system without leases, counts as closed; only the stamp check protects those.
    pub(super) fn has_writer(&self, directory: BorrowedFd<'_>, name: &[u8]) -> bool {
        // Opening a pipe or a device would have effects.
        let stat = sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok();
        let file = stat.filter(|stat| FileType::from_raw_mode(stat.st_mode).is_file());
        file.is_some_and(|file| match self.calls {
            #[cfg(target_os = "linux")]
            Calls::Linux => {
                use sys::{Mode, OFlags};
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                sys::openat(directory, name, flags, Mode::empty())
                    .is_ok_and(|file| !take_read_lease(&file))
            }
            Calls::Portable => self.open_files.has_writer(&file),
        })
    }

    /// Returns whether a file has no writer. Linux also keeps writers out until `file` is closed.
    pub(super) fn exclude_writers(&self, file: &OwnedFd) -> bool {
        match self.calls {
            #[cfg(target_os = "linux")]
            Calls::Linux => take_read_lease(file),
            Calls::Portable => {
                sys::fstat(file).is_ok_and(|stat| !self.open_files.has_writer(&stat))
            }
        }
    }

    /// Makes the next check for writers list the open files again.
    pub(super) fn forget_writers(&self) {
        self.open_files.0.lock().take();
    }
}

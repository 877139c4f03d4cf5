//! Finds a complete version of a file that a program may be writing.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{self as sys, AtFlags};
use towline_system::files::modified_ns;

use crate::path::TreePath;
use crate::tree::{FileReader, Root, Stage};

/// Longest wait for a program to finish saving a file.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of times that a copy waits that long in vain. A directory of logs has many files that
/// never close.
const FUTILE_WAITS_MAX: u32 = 3;

/// The wait after that, and for a missing file, which its writer may be about to create again.
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);

/// A job that saves in a loop has its file closed only for moments.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The time after a change during which another user's file counts as being written. The system
/// does not tell whether such a file is open.
const FOREIGN_SAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// The time after which a further write is certain to change a file's modification time.
const CLOCK_TICK: Duration = Duration::from_millis(25);

/// Opens the files of one source.
pub(super) struct Versions<'a> {
    root: &'a Root,
    futile_waits: u32,
}

/// The result of looking for programs that write a file.
struct Activity {
    is_being_written: bool,
    /// The time since the last write.
    age: Duration,
}

impl<'a> Versions<'a> {
    pub(super) fn new(root: &'a Root) -> Self {
        Self { root, futile_waits: 0 }
    }

    /// Opens a file if nothing is writing it now. The read ends early if that changes.
    pub(super) fn open_idle(&self, path: &TreePath) -> io::Result<Option<FileReader>> {
        let mut reader = FileReader::open(self.root, path)?;
        if reader.entry().racy {
            sleep(CLOCK_TICK);
            reader = FileReader::open(self.root, path)?;
        }

        // Writers are looked up by name, so check afterwards that the name still means the open file.
        let is_idle = !reader.entry().racy
            && !self.activity(path)?.is_being_written
            && self.root.is_unchanged(path, reader.entry());
        Ok(if is_idle { Some(reader.until_changed()) } else { None })
    }

    /// Waits briefly for a complete version of a file, and opens it. Returns `None` if the file is
    /// being written throughout.
    ///
    /// If the file `keeps_changing`, the reader has a private copy, which the next save cannot spoil.
    pub(super) fn open_complete(
        &mut self,
        path: &TreePath,
        mut keeps_changing: bool,
    ) -> io::Result<Option<FileReader>> {
        let began = Instant::now();
        let has_patience = self.futile_waits < FUTILE_WAITS_MAX;
        let timeout = if has_patience { SAVE_TIMEOUT } else { SHORT_TIMEOUT };
        let mut stage = None;
        let mut last_seen = began;

        loop {
            let attempt = match self.activity(path) {
                // The writer has long been silent, so it is not in the middle of a quick save.
                Ok(Activity { is_being_written: true, age }) if age > SAVE_TIMEOUT => {
                    return Ok(None);
                }
                Ok(Activity { is_being_written: true, .. }) => Ok(None),
                Ok(_) if keeps_changing => self.open_snapshot(path, &mut stage),
                Ok(_) => {
                    keeps_changing = true;
                    self.open_idle(path)
                }
                Err(error) => Err(error),
            };

            match attempt {
                Ok(Some(reader)) => return Ok(Some(reader)),
                Ok(None) => last_seen = Instant::now(),
                Err(error) if is_gone(&error) && last_seen.elapsed() < SHORT_TIMEOUT => {}
                Err(error) => return Err(error),
            }

            if began.elapsed() > timeout {
                self.futile_waits += 1;
                return Ok(None);
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Opens a private copy of a file, or the file itself if no copy can be made.
    ///
    /// The stage is in the file's own directory, which is more likely to be writable than the
    /// source's root. The reader outlives it, so a killed sender leaves no copy behind.
    fn open_snapshot(
        &self,
        path: &TreePath,
        stage: &mut Option<Stage>,
    ) -> io::Result<Option<FileReader>> {
        if stage.is_none() {
            let directory = self.root.parent(path).and_then(Root::from_directory)?;
            *stage = Stage::open(&directory.in_any_spelling(), None, false).ok();
        }

        let name = TreePath::from_components(&[path.name()]).map_err(io::Error::other)?;
        match stage.as_mut().map(|stage| stage.snapshot(&name)) {
            Some(Ok(reader)) => Ok(reader),
            Some(Err(_)) | None => self.open_idle(path),
        }
    }

    fn activity(&self, path: &TreePath) -> io::Result<Activity> {
        let parent = self.root.parent(path)?;
        let stat = sys::statat(&parent, path.name(), AtFlags::SYMLINK_NOFOLLOW)?;

        let modified = Duration::from_nanos(u64::try_from(modified_ns(&stat)).unwrap_or(0));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let age = now.abs_diff(modified);

        let is_foreign = stat.st_uid != rustix::process::geteuid().as_raw();
        let is_being_written =
            (is_foreign && age < FOREIGN_SAVE_TIMEOUT) || self.root.is_open_for_writing(path);
        Ok(Activity { is_being_written, age })
    }
}

/// Returns whether an error means that a listed file is no longer there.
pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

//! File system access to a folder through its root descriptor.
//!
//! Every path is resolved beneath that descriptor by `openat2`, without following symlinks, and
//! never resolved again. `scan.rs` lists a tree, `listing.rs` updates a listing incrementally,
//! `read.rs` reads, `apply.rs` writes, and `part.rs` retains partial files. `spelling.rs` keeps
//! names exact where the file system ignores case, and `features.rs` probes what else it stores.

mod apply;
mod copy;
mod database;
mod dependencies;
mod directories;
mod features;
mod finder_files;
mod git_lock;
mod listing;
mod part;
mod read;
mod rule_files;
mod scan;
mod spelling;
#[cfg(test)]
mod tests;
mod watch;
mod writers;

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{self as sys, Access, AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;

pub use apply::{Outcome, Owner, Stage, Staged, StagedFile};
pub use features::Features;
pub use listing::Listing;
pub use part::{PARTIAL_FILE_TIMEOUT, Part, Parts};
pub use read::{FileReader, Read, content_of, read_blocks, read_small};
pub use rule_files::read_index;
pub use scan::{ENTRIES_MAX, Exclusion, LISTED_MAX, Scan, ScanOptions, scan};
pub use spelling::NameCollision;
pub use writers::read_after_save;

use crate::entry::{Entry, EntryData, Kind, Stamp};
use crate::path::TreePath;

#[doc(hidden)]
pub use crate::compat::aliases::{Left, PARTS_KEPT_MAX, Reading};

/// Minimum age of a modification for its stamp to be trusted: twice the coarsest kernel clock tick.
const RACY_NS: i128 = 20_000_000;

/// The resolution of times on FAT, the coarsest file system that stores whole seconds.
const COARSE_TIME_NS: i128 = 2_000_000_000;

const RESOLVE: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

/// A folder's root.
#[derive(Debug)]
pub struct Root {
    fd: OwnedFd,
    device: u64,
    spelling: Arc<spelling::Spelling>,
}

impl Root {
    /// Opens a folder. The path is the user's own, so it may contain symlinks.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self::from_directory(sys::open(path, flags, Mode::empty())?)
    }

    /// Opens a folder by its canonical path. Fails if any component is a symlink, which a sandbox
    /// may have put there.
    pub fn open_canonical(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = sys::openat2(sys::CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
        Self::from_directory(fd)
    }

    /// Wraps a directory descriptor.
    pub fn from_directory(fd: OwnedFd) -> io::Result<Self> {
        let device = sys::fstat(&fd)?.st_dev;
        let spelling = Arc::new(spelling::Spelling::of(&fd));
        Ok(Self { fd, device, spelling })
    }

    /// Returns the directory's current path, without symlinks.
    pub(crate) fn canonical_path(&self) -> io::Result<std::path::PathBuf> {
        std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.fd)))
    }

    /// Duplicates the handle.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { fd: self.fd.try_clone()?, device: self.device, spelling: self.spelling.clone() })
    }

    /// Returns the inode and birth time of the root, which differ for a recreated tree.
    pub fn birth(&self) -> io::Result<[u8; 16]> {
        let mask = sys::StatxFlags::BTIME | sys::StatxFlags::INO;
        let stat = sys::statx(&self.fd, c"", AtFlags::EMPTY_PATH, mask)?;
        let mut birth = [0; 16];
        birth[..8].copy_from_slice(&stat.stx_ino.to_le_bytes());
        let born =
            stat.stx_btime.tv_sec.wrapping_mul(1_000_000_000) + i64::from(stat.stx_btime.tv_nsec);
        birth[8..].copy_from_slice(&born.to_le_bytes());
        Ok(birth)
    }

    /// Returns the current entry at a path; `None` if it is missing or an ancestor is not a
    /// directory.
    pub fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        let parent = match self.parent(path) {
            Ok(parent) => parent,
            Err(error) if is_absence(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        match stat_at(parent.as_fd(), path.name()) {
            Ok(found) => Ok(found.entry),
            Err(error) if is_absence(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether a file still has the stamp of `earlier`, so that data read in between
    /// belongs to that version.
    pub fn is_unchanged(&self, path: &TreePath, earlier: &Entry) -> bool {
        self.stat(path).ok().flatten().is_some_and(|now| now.stamp == earlier.stamp)
    }

    /// Returns whether a process has this file open for writing, as far as the file system can
    /// tell.
    pub fn is_open_for_writing(&self, path: &TreePath) -> bool {
        let parent = self.parent(path);
        parent.is_ok_and(|parent| writers::is_open_for_writing(parent.as_fd(), path.name()))
    }

    /// Returns whether a file has several hard links.
    pub fn is_hard_linked(&self, path: &TreePath) -> bool {
        let found = self.parent(path).and_then(|parent| stat_at(parent.as_fd(), path.name()));
        found.is_ok_and(|StatResult { stat, entry }| {
            stat.st_nlink > 1 && entry.is_some_and(|entry| entry.kind == Kind::File)
        })
    }

    /// Returns whether a file of any type exists at a path.
    pub fn exists(&self, path: &TreePath) -> io::Result<bool> {
        let found = self
            .parent(path)
            .and_then(|parent| Ok(sys::statat(&parent, path.name(), AtFlags::SYMLINK_NOFOLLOW)?));
        match found {
            Ok(_) => Ok(true),
            Err(error) if is_absence(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Flushes a file's data, or the directory entry of any other type, to disk.
    pub fn flush(&self, path: &TreePath) -> io::Result<()> {
        if let Ok((file, _)) = read::open_file(self, path) {
            return Ok(sys::fdatasync(&file)?);
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(sys::fsync(sys::openat(self.parent(path)?, c".", flags, Mode::empty())?)?)
    }

    /// Returns the error if the root is read-only or not writable by this user.
    pub fn why_unwritable(&self) -> Option<io::Error> {
        let asked = sys::accessat(&self.fd, c".", Access::WRITE_OK, AtFlags::EACCESS);
        asked.err().filter(|error| [Errno::ROFS, Errno::ACCESS].contains(error)).map(Into::into)
    }

    /// Returns the free bytes available to unprivileged users.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let stat = sys::fstatvfs(&self.fd)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Flushes the whole file system to disk.
    pub fn sync(&self) -> io::Result<()> {
        Ok(sys::syncfs(&self.fd)?)
    }

    /// Opens the parent directory of a path that is expected to exist.
    pub(crate) fn parent(&self, path: &TreePath) -> io::Result<OwnedFd> {
        if self.may_fold() {
            return self.exact_parent(path);
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match path.parent() {
            None => Ok(sys::openat(&self.fd, c".", flags, Mode::empty())?),
            Some(parent) => {
                Ok(sys::openat2(&self.fd, parent.as_bytes(), flags, Mode::empty(), RESOLVE)?)
            }
        }
    }
}

/// The result of [`stat_at`].
struct StatResult {
    stat: Stat,
    /// `None` for file types that are not synced.
    entry: Option<Entry>,
}

/// Stats a name in a directory without following symlinks.
fn stat_at(directory: BorrowedFd<'_>, name: &[u8]) -> io::Result<StatResult> {
    let stat = sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let mut entry = entry_of(&stat);
    if let Some(entry) = &mut entry
        && entry.kind == Kind::Symlink
    {
        let target = sys::readlinkat(directory, name, Vec::new())?.into_bytes();
        entry.holds = Some(Box::new(EntryData::Target(target)));
    }
    Ok(StatResult { stat, entry })
}

#[expect(clippy::cast_possible_wrap, reason = "nanoseconds are below 2^30")]
fn nanoseconds(seconds: i64, nanoseconds: u64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds as i64)
}

/// Converts a stat to an entry without a symlink target; `None` for file types that are not synced.
fn entry_of(stat: &Stat) -> Option<Entry> {
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        _ => return None,
    };
    let mut entry = Entry::new(kind, if kind == Kind::Symlink { 0 } else { stat.st_mode & 0o777 });
    entry.stamp.inode = stat.st_ino;
    if kind == Kind::File {
        entry.stamp = Stamp {
            inode: stat.st_ino,
            size: u64::try_from(stat.st_size).unwrap_or(0),
            mtime_ns: nanoseconds(stat.st_mtime, stat.st_mtime_nsec),
            ctime_ns: nanoseconds(stat.st_ctime, stat.st_ctime_nsec),
        };
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        let age = i128::from(now.tv_sec) * 1_000_000_000 + i128::from(now.tv_nsec)
            - i128::from(entry.stamp.mtime_ns);
        let is_coarse = stat.st_mtime_nsec == 0 && stat.st_ctime_nsec == 0;
        entry.racy = age.abs() < RACY_NS + if is_coarse { COARSE_TIME_NS } else { 0 };
    }
    Some(entry)
}

/// Returns whether an error means that the path is missing or an ancestor is not a directory.
fn is_absence(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

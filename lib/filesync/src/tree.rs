//! File system access to a folder through its root descriptor.
//!
//! Every path is resolved beneath that descriptor, without following symlinks, and
//! never resolved again. `scan.rs` lists a tree, `listing.rs` updates a listing incrementally,
//! `read.rs` reads, `apply.rs` writes, and `part.rs` retains partial files. `spelling.rs` keeps
//! names exact where the file system ignores case, and `features.rs` probes what else it stores.
//! `graft.rs` adds directories from outside the folder.

mod apply;
mod compare;
mod copy;
mod database;
mod delta;
mod dependencies;
mod directories;
mod displaced;
mod features;
mod finder_files;
mod flush;
mod git_lock;
mod graft;
mod hints;
mod listing;
mod part;
mod partial_files;
mod read;
mod relocate;
mod rule_files;
mod scan;
mod snapshot;
mod spelling;
mod staged_file;
mod stages;
mod subtree;
#[cfg(test)]
mod tests;
mod watch;
mod writers;

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{self as sys, Access, AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use towline_system::files::{self, Purpose, changed_ns, modified_ns, permissions};

pub use apply::{Outcome, Owner, Stage, Staged};
#[doc(hidden)] // internal
pub use delta::{Basis, Signature};
pub use displaced::{REPLACED, Rescued};
pub use features::Features;
pub use hints::{HintSource, Running};
pub use listing::{Listing, Watching, differ_visibly, differing_paths, digest};
pub use part::{PARTIAL_FILE_TIMEOUT, Part, Parts};
pub(crate) use partial_files::PartialFiles;
pub use read::{FileReader, Read, content_of, read_blocks, read_small};
pub use rule_files::read_index;
pub use scan::{ENTRIES_MAX, Exclusion, LISTED_MAX, LostMetadata, Scan, ScanOptions, scan};
pub use spelling::NameCollision;
pub use staged_file::StagedFile;
pub use towline_system::Calls;
pub use writers::read_after_save;

use crate::entry::{Entry, EntryData, Kind, Stamp};
use crate::path::TreePath;

#[doc(hidden)]
pub use crate::compat::aliases::{Left, PARTS_KEPT_MAX, Reading};

/// Minimum age of a modification for its stamp to be trusted: twice the coarsest kernel clock tick.
const RACY_NS: i128 = 20_000_000;

/// The resolution of times on FAT, the coarsest file system that stores whole seconds.
const COARSE_TIME_NS: i128 = 2_000_000_000;

/// A folder's root.
#[derive(Debug)]
pub struct Root {
    fd: OwnedFd,
    device: sys::Dev,
    calls: Calls,
    spelling: Arc<spelling::Spelling>,
    open_files: Arc<writers::OpenFiles>,
    grafts: Arc<[graft::Graft]>,
}

impl Root {
    /// Opens a folder. The path is the user's own, so it may contain symlinks.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(path, Calls::selected())
    }

    /// Like [`Self::open`], but with these system calls.
    pub fn open_with(path: &Path, calls: Calls) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self::new(sys::open(path, flags, Mode::empty())?, calls)
    }

    /// Opens a folder by its canonical path. Fails if any component is a symlink, which a sandbox
    /// may have put there.
    pub fn open_canonical(path: &Path) -> io::Result<Self> {
        Self::from_directory(Calls::selected().open_without_symlinks(path.as_os_str().as_bytes())?)
    }

    /// Wraps a directory descriptor.
    pub fn from_directory(fd: OwnedFd) -> io::Result<Self> {
        Self::new(fd, Calls::selected())
    }

    fn new(fd: OwnedFd, calls: Calls) -> io::Result<Self> {
        let device = sys::fstat(&fd)?.st_dev;
        let spelling = Arc::new(spelling::Spelling::of(&fd, calls));
        Ok(Self { fd, device, calls, spelling, open_files: Arc::default(), grafts: Arc::default() })
    }

    /// Returns the system calls that this handle uses.
    pub fn calls(&self) -> Calls {
        self.calls
    }

    /// Returns the directory's current path, without symlinks.
    pub(crate) fn canonical_path(&self) -> io::Result<std::path::PathBuf> {
        files::path_of(&self.fd)
    }

    /// Duplicates the handle.
    pub fn try_clone(&self) -> io::Result<Self> {
        let spelling = self.spelling.clone();
        Ok(Self {
            fd: self.fd.try_clone()?,
            spelling,
            open_files: self.open_files.clone(),
            grafts: self.grafts.clone(),
            ..*self
        })
    }

    /// Returns the inode and birth time of the root, which differ for a recreated tree.
    pub fn birth(&self) -> io::Result<[u8; 16]> {
        let (inode, born) = files::birth(&self.fd)?;
        let mut birth = [0; 16];
        birth[..8].copy_from_slice(&inode.to_le_bytes());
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
        match self.stat_in(parent.as_fd(), path) {
            Ok(result) => Ok(result.entry),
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
        parent.is_ok_and(|parent| self.has_writer(parent.as_fd(), path.name()))
    }

    /// Returns whether a file has several hard links.
    pub fn is_hard_linked(&self, path: &TreePath) -> bool {
        let result = self.parent(path).and_then(|parent| stat_at(parent.as_fd(), path.name()));
        result.is_ok_and(|StatResult { stat, entry }| {
            stat.st_nlink > 1 && entry.is_some_and(|entry| entry.kind == Kind::File)
        })
    }

    /// Returns whether a file of any type exists at a path.
    pub fn exists(&self, path: &TreePath) -> io::Result<bool> {
        Ok(self.identity(path)?.is_some())
    }

    /// Returns the inode and change time of a file of any type; `None` if it does not exist. Unlike
    /// its stamp, they tell a symlink or a directory from an earlier one whose inode it reuses.
    #[doc(hidden)] // internal
    pub fn identity(&self, path: &TreePath) -> io::Result<Option<Stamp>> {
        let result = self.parent(path).and_then(|parent| {
            let (directory, name) = self.locate(parent.as_fd(), path);
            Ok(sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?)
        });
        match result {
            Ok(stat) => Ok(Some(Stamp {
                inode: stat.st_ino,
                ctime_ns: changed_ns(&stat),
                ..Stamp::default()
            })),
            Err(error) if is_absence(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the error if the root is read-only or not writable by this user.
    pub fn why_unwritable(&self) -> Option<io::Error> {
        let result = sys::accessat(&self.fd, c".", Access::WRITE_OK, AtFlags::EACCESS);
        result.err().filter(|error| [Errno::ROFS, Errno::ACCESS].contains(error)).map(Into::into)
    }

    /// Returns the free bytes available to unprivileged users.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let stat = sys::fstatvfs(&self.fd)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Returns the number of free inodes.
    pub fn free_inodes(&self) -> io::Result<u64> {
        Ok(sys::fstatvfs(&self.fd)?.f_ffree)
    }

    /// Opens the parent directory of a path that is expected to exist.
    pub(crate) fn parent(&self, path: &TreePath) -> io::Result<OwnedFd> {
        if self.may_fold() {
            return self.exact_parent(path);
        }
        self.directory(path.parent().as_ref(), Purpose::Search)
    }

    /// Opens a directory in any spelling; `None` is the root.
    fn directory(&self, path: Option<&TreePath>, purpose: Purpose) -> io::Result<OwnedFd> {
        if let Some(path) = path
            && let Some(graft) = self.graft_around(path)
        {
            return graft.open(path, purpose);
        }

        Ok(match path {
            None => self.calls.open_directory(&self.fd, b".", purpose),
            Some(path) => self.calls.open_beneath(&self.fd, path.as_bytes(), purpose),
        }?)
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

/// Converts a stat to an entry without a symlink target; `None` for file types that are not synced.
fn entry_of(stat: &Stat) -> Option<Entry> {
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        _ => return None,
    };

    let mut entry = Entry::new(kind, if kind == Kind::Symlink { 0 } else { permissions(stat) });
    entry.stamp.inode = stat.st_ino;
    if kind == Kind::File {
        entry.stamp = Stamp {
            inode: stat.st_ino,
            size: u64::try_from(stat.st_size).unwrap_or(0),
            mtime_ns: modified_ns(stat),
            ctime_ns: changed_ns(stat),
        };

        // A file that was modified within the last clock tick can change again without a new stamp.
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

//! Tree operations for `tow cp`, which overwrite unconditionally as `cp` does. Sync never uses
//! them; it uses compare-and-swap.

use std::io;
use std::os::fd::AsFd as _;

use rustix::fs::{self as sys, Mode, OFlags};
use rustix::io::Errno;
use towline_system::files::Purpose;

use super::apply::times;
use super::spelling::Presence;
use super::{Root, Stage, Staged, stat_at};
use crate::entry::Kind;
use crate::path::TreePath;

/// Maximum number of entries in one directory.
const NAMES_MAX: usize = 1_000_000;

impl Root {
    /// Returns the names in a directory; `None` is the root.
    pub fn names(&self, directory: Option<&TreePath>) -> io::Result<Vec<Vec<u8>>> {
        let fd = self.directory(directory, Purpose::Read)?;
        let mut names = Vec::new();
        for item in sys::Dir::read_from(&fd)? {
            let item = item?;
            let name = item.file_name().to_bytes();
            if name == b"." || name == b".." {
                continue;
            }
            if names.len() == NAMES_MAX {
                return Err(io::Error::other("the directory has too many names"));
            }
            names.push(name.to_vec());
        }
        Ok(names)
    }
}

impl Stage {
    /// Renames a staged entry over any file or symlink at the path, but not over a directory.
    pub fn replace(&mut self, path: &TreePath, staged: Staged) -> io::Result<()> {
        let result = self.root.parent_for_new(path).and_then(|parent| {
            if self.root.may_fold() && !self.root.exists(path)? {
                return self.place_new(&parent, path, &staged.0);
            }
            sys::renameat(&self.fd, &staged.0, &parent, path.name())?;
            self.root.note_change(&parent, path, Presence::Exists);
            Ok(())
        });
        if result.is_err() {
            self.discard_staged(staged);
        }
        result
    }

    /// Creates a directory unless it exists. Returns whether it is new.
    pub fn make_directory(&mut self, path: &TreePath) -> io::Result<bool> {
        let parent = self.root.parent_for_new(path)?;
        if !self.create_directory(&parent, path)? {
            let existing = stat_at(parent.as_fd(), path.name())?;
            let is_directory = existing.entry.is_some_and(|entry| entry.kind == Kind::Directory);
            return if is_directory { Ok(false) } else { Err(Errno::NOTDIR.into()) };
        }

        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = sys::openat(&parent, path.name(), flags, Mode::empty())?;
        self.set_owner(&fd)?;
        // Use the default mode until `finish_directory` sets the final one.
        self.set_mode(&fd, 0o755)?;
        Ok(true)
    }

    /// Sets a directory's mode and modification time.
    pub fn finish_directory(&self, path: &TreePath, mode: u32, mtime_ns: i64) -> io::Result<()> {
        let parent = self.root.parent(path)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = sys::openat(&parent, path.name(), flags, Mode::empty())?;
        self.set_mode(&fd, mode)?;
        Ok(sys::futimens(&fd, &times(mtime_ns))?)
    }
}

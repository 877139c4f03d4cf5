//! Flushes changes to disk, so that a file lost in a power failure does not look like a deletion.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs as sys;
use rustix::io::Errno;
use towline_system::Calls;
use towline_system::files::{Purpose, flush_drive, flush_file_system, is_unsupported};

use super::read::open_file;
use super::{Root, Stage, is_absence};
use crate::path::TreePath;

impl Root {
    /// Flushes a file's data, or the directory entry of any other type, to disk.
    pub fn flush(&self, path: &TreePath) -> io::Result<()> {
        if self.calls == Calls::Portable {
            return self.sync_paths([path]);
        }
        if let Ok((file, _)) = open_file(self, path) {
            return flush_drive(file);
        }
        Ok(sys::fsync(self.calls.open_directory(self.parent(path)?, b".", Purpose::Read)?)?)
    }

    /// Flushes the whole file system to disk.
    pub fn sync(&self) -> io::Result<()> {
        flush_file_system(&self.fd)?;
        self.on_other_devices().try_for_each(|directory| flush_file_system(&directory.fd))
    }

    /// Returns the grafted directories that a flush of the folder's device does not cover.
    fn on_other_devices(&self) -> impl Iterator<Item = &Self> {
        self.with_grafts().filter(|directory| directory.device != self.device)
    }

    /// Flushes at least these paths and the directories that lead to them. Missing ones are skipped.
    pub fn sync_paths<'a>(&self, paths: impl IntoIterator<Item = &'a TreePath>) -> io::Result<()> {
        if self.calls != Calls::Portable {
            return self.sync();
        }
        match self.fsync_paths(paths.into_iter().collect()) {
            // A file that cannot be opened cannot be flushed by itself, so flush the whole file system.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => self.sync(),
            other => {
                other?;
                flush_drive(&self.fd)?;
                self.on_other_devices().try_for_each(|directory| flush_drive(&directory.fd))
            }
        }
    }

    fn fsync_paths(&self, paths: BTreeSet<&TreePath>) -> io::Result<()> {
        let mut directories = BTreeSet::new();
        for path in paths {
            let is_file = fsync(open_file(self, path).map(|(file, _)| file))?;
            let first = if is_file { path.parent() } else { Some(path.clone()) };
            directories.extend(std::iter::successors(first, TreePath::parent));
        }
        for directory in directories.iter().rev().map(Some).chain([None]) {
            fsync(self.directory(directory, Purpose::Read))?;
        }
        Ok(())
    }
}

impl Stage {
    /// Flushes the staged files, and these paths as [`Root::sync_paths`] does.
    pub fn sync_with<'a>(&self, paths: impl IntoIterator<Item = &'a TreePath>) -> io::Result<()> {
        if self.root.calls == Calls::Portable {
            let stage = Root::new(self.fd.try_clone()?, Calls::Portable)?.in_any_spelling();
            let names = stage.children(None);
            stage.fsync_paths(names.iter().collect()).or_else(|_| stage.sync())?;
        }
        self.root.sync_paths(paths)
    }
}

/// Hands a file or directory to the drive. Returns false if the path has none.
fn fsync(opened: io::Result<OwnedFd>) -> io::Result<bool> {
    match opened.map(sys::fsync) {
        Err(error) if is_absence(&error) || error.kind() == io::ErrorKind::NotFound => Ok(false),
        // Some network file systems flush no directories.
        Ok(Err(error)) if error == Errno::INVAL || is_unsupported(error) => Ok(true),
        other => Ok(other?.map(|()| true)?),
    }
}

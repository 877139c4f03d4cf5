//! Grafts: directories from elsewhere that appear at a path of a tree, like mounts.
//!
//! A graft hides whatever the folder has at its path. It is reached only through its own descriptor,
//! and sync can neither remove nor replace it.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::fs::{self as sys, Mode, OFlags};
use rustix::io::Errno;
use towline_system::files::{Purpose, modified_ns, permissions};

use super::{Outcome, Root, Stage, Staged, StatResult, stat_at};
use crate::entry::Entry;
use crate::path::TreePath;

/// A directory, and its path in the tree.
#[derive(Debug)]
pub(super) struct Graft {
    pub(super) path: TreePath,
    pub(super) directory: Root,
}

impl Root {
    /// Replaces the directories that appear at paths of this tree. Parents must come first.
    #[doc(hidden)] // internal
    pub fn set_grafts(&mut self, directories: Vec<(TreePath, Self)>) {
        if directories.iter().any(|(_, directory)| directory.may_fold()) {
            self.assume_folding();
        }
        self.grafts =
            directories.into_iter().map(|(path, directory)| Graft { path, directory }).collect();
    }

    /// Returns the folder and each grafted directory.
    pub(super) fn with_grafts(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.grafts.iter().map(|graft| &graft.directory))
    }

    /// Returns the [birth](Self::birth) of the folder and of each grafted directory.
    pub(super) fn births(&self) -> io::Result<Vec<[u8; 16]>> {
        self.with_grafts().map(Self::birth).collect()
    }

    /// Returns the directory that is grafted at exactly this path.
    pub(super) fn graft_at(&self, path: &TreePath) -> Option<&Self> {
        self.grafts.iter().find(|graft| graft.path == *path).map(|graft| &graft.directory)
    }

    /// Returns the innermost graft that is or contains a path.
    pub(super) fn graft_around(&self, path: &TreePath) -> Option<&Graft> {
        self.grafts.iter().rfind(|graft| *path == graft.path || path.is_below(&graft.path))
    }

    /// Returns the device that a directory is on, unless something is mounted there.
    pub(super) fn device_of(&self, path: &TreePath) -> sys::Dev {
        self.graft_around(path).map_or(self.device, |graft| graft.directory.device)
    }

    /// Returns the names of the grafts in a directory; `None` is the root.
    pub(super) fn grafted_names(&self, directory: Option<&TreePath>) -> Vec<&[u8]> {
        let paths = self.grafts.iter().map(|graft| &graft.path);
        paths.filter(|path| path.parent().as_ref() == directory).map(TreePath::name).collect()
    }

    /// Returns the descriptor and the name by which a system call reaches a path, given its parent.
    pub(super) fn locate<'a>(
        &'a self,
        parent: BorrowedFd<'a>,
        path: &'a TreePath,
    ) -> (BorrowedFd<'a>, &'a [u8]) {
        match self.graft_at(path) {
            Some(directory) => (directory.fd.as_fd(), b"."),
            None => (parent, path.name()),
        }
    }

    /// Stats a path, given its parent.
    pub(super) fn stat_in(
        &self,
        parent: BorrowedFd<'_>,
        path: &TreePath,
    ) -> io::Result<StatResult> {
        let (directory, name) = self.locate(parent, path);
        stat_at(directory, name)
    }

    /// Fails for the path of a graft. A change to it would hit the file that the graft hides.
    pub(super) fn refuse_graft(&self, path: &TreePath) -> io::Result<()> {
        match self.graft_at(path) {
            Some(_) => Err(io::Error::other("it stands for a directory outside the folder")),
            None => Ok(()),
        }
    }
}

impl Graft {
    /// Opens the grafted directory, or one below it, by its path in the tree.
    pub(super) fn open(&self, path: &TreePath, purpose: Purpose) -> io::Result<OwnedFd> {
        let Root { fd, calls, .. } = &self.directory;
        Ok(match path.as_bytes().get(self.path.as_bytes().len() + 1..) {
            None => calls.open_directory(fd, b".", purpose),
            Some(inside) => calls.open_beneath(fd, inside, purpose),
        }?)
    }
}

/// Returns whether a change failed because its path is on another mount than the stage.
pub(super) fn crosses_mounts(result: &io::Result<Outcome>) -> bool {
    result.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::XDEV))
}

impl Stage {
    /// Puts a copy of a staged file at a path in a graft on another mount.
    pub(super) fn put_in_graft(
        &self,
        path: &TreePath,
        staged: &Staged,
        expected: Option<&Entry>,
    ) -> io::Result<Outcome> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let original = sys::openat(&self.fd, &staged.0, flags, Mode::empty())?;
        let stat = sys::fstat(&original)?;

        let mut stage = self.open_in_graft(path)?;
        let copy = stage.file(0)?;
        io::copy(&mut File::from(original), &mut File::from(copy.fd.try_clone()?))?;
        let copy = stage.finish(copy, permissions(&stat), modified_ns(&stat))?;

        let outcome = stage.try_put(path, &copy, expected)?;
        stage.close()?;
        Ok(outcome)
    }

    /// Removes a path from a graft on another mount.
    pub(super) fn remove_from_graft(
        &self,
        path: &TreePath,
        expected: &Entry,
    ) -> io::Result<Outcome> {
        let mut stage = self.open_in_graft(path)?;
        let outcome = stage.try_remove(path, expected)?;
        stage.close()?;
        Ok(outcome)
    }

    fn open_in_graft(&self, path: &TreePath) -> io::Result<Self> {
        let graft = self.root.graft_around(path).ok_or(Errno::XDEV)?;
        let home = graft.open(&graft.path, Purpose::Search)?;
        Self::open_in(home, &self.root, self.owner, self.durable)
    }
}

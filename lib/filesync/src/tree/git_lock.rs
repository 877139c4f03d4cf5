//! Takes git's own lock on a ref or an index while sync replaces it.
//!
//! Git checks a ref's value after it has created `NAME.lock`, and later renames that file over the
//! ref. Without the lock, a version that sync wrote in between would be overwritten unseen.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{self as sys, AtFlags, Mode, OFlags};
use rustix::io::Errno;

use super::Root;
use crate::classes::is_git_lock;
use crate::entry::Kind;
use crate::guard;
use crate::path::TreePath;

/// A lock file, which is removed when this is dropped.
#[derive(Debug)]
pub(super) struct GitLock {
    directory: OwnedFd,
    name: Vec<u8>,
}

impl GitLock {
    /// Locks a path in `parent` if git would. Fails with `AlreadyExists` while git has the lock.
    pub(super) fn take(parent: &OwnedFd, path: &TreePath) -> io::Result<Option<Self>> {
        if !guard::waits_for_git(path) {
            return Ok(None);
        }
        let directory = parent.try_clone()?;
        let name = [path.name(), b".lock"].concat();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        match sys::openat(&directory, &name, flags, Mode::from_raw_mode(0o644)) {
            Ok(_) => Ok(Some(Self { directory, name })),
            // Git cannot lock such a name either.
            Err(Errno::NAMETOOLONG) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl Root {
    /// Removes one of git's lock files if its change time is before `before_ns`. Returns whether it did.
    #[doc(hidden)] // internal
    pub fn remove_git_lock(&self, path: &TreePath, before_ns: i64) -> io::Result<bool> {
        if !is_git_lock(path)
            || !self
                .stat(path)?
                .is_some_and(|lock| lock.kind == Kind::File && lock.stamp.ctime_ns < before_ns)
        {
            return Ok(false);
        }
        sys::unlinkat(self.parent(path)?, path.name(), AtFlags::empty())?;
        Ok(true)
    }
}

impl Drop for GitLock {
    fn drop(&mut self) {
        let _ = sys::unlinkat(&self.directory, &self.name, AtFlags::empty());
    }
}

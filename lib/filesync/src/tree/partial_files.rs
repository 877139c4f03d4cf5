//! The partial files of interrupted copies, from which the next `tow cp` takes its blocks.
//!
//! A stage is removed when its copy fails, or by the next copy if its process was killed. A large
//! file therefore gets a second name outside the stage while it is being written. Nothing is
//! assumed about such a file later: it is only a [`Basis`], whose blocks are compared by digest.
//!
//! Resuming saves time but is never needed, so a failure here does not fail a copy.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{self as sys, AtFlags, Gid, Mode, OFlags, Uid};

use super::directories::{hide, open_own_directory};
use super::read::{fill, open_file};
use super::stages::STAGES;
use super::{Basis, Root, Stage, StagedFile};
use crate::content::BLOCK;
use crate::path::TreePath;

/// The age at which a partial file is removed by any copy to its destination.
const PARTIAL_COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The current user's partial files in one destination.
#[derive(Debug)]
pub(crate) struct PartialFiles<'a> {
    root: &'a Root,
    /// The name of their directory in [`STAGES`]. Every release leaves a name alone that starts with
    /// `kept-`.
    name: String,
}

impl<'a> PartialFiles<'a> {
    /// Returns the partial files of a destination.
    pub(crate) fn of(root: &'a Root) -> Self {
        Self { root, name: format!("kept-partial-{}", rustix::process::geteuid().as_raw()) }
    }

    /// Adds the partial file for a path to a basis, if there is one.
    pub(crate) fn add_to(&self, basis: &mut Basis, path: &TreePath) {
        let name = file_name(path);
        if self.open().is_ok()
            && let Ok(partial) =
                TreePath::from_components(&[STAGES, self.name.as_bytes(), name.as_bytes()])
        {
            let _ = basis.add(self.root, &partial);
        }
    }

    /// Makes a staged file the partial file for a path.
    pub(crate) fn keep(&self, stage: &Stage, file: &StagedFile, path: &TreePath) {
        let Ok(directory) = self.create() else { return };

        let name = file_name(path);
        let _ = sys::unlinkat(&directory, &name, AtFlags::empty());
        let _ = sys::linkat(&stage.fd, &file.name, &directory, &name, AtFlags::empty());
    }

    /// Removes the partial file for a path.
    pub(crate) fn remove(&self, path: &TreePath) {
        if let Ok(directory) = self.open() {
            let _ = sys::unlinkat(&directory, file_name(path), AtFlags::empty());
        }
    }

    /// Removes the partial files that nobody has resumed in time, and then their directory if it is
    /// empty.
    pub(crate) fn remove_stale(&self) {
        let Ok(directory) = self.open() else { return };
        let Ok(listing) = sys::Dir::read_from(&directory) else { return };

        let mut is_empty = true;
        for item in listing.flatten() {
            let name = item.file_name().to_bytes();
            if name.starts_with(b".") {
                continue;
            }
            if is_stale(&directory, name) {
                let _ = sys::unlinkat(&directory, name, AtFlags::empty());
            } else {
                is_empty = false;
            }
        }

        if is_empty && let Ok(stages) = open_directory(&self.root.fd, STAGES) {
            let _ = sys::unlinkat(&directory, c".gitignore", AtFlags::empty());
            let _ = sys::unlinkat(&stages, &self.name, AtFlags::REMOVEDIR);
        }
    }

    /// Opens the directory of the partial files. Fails if another user has planted it.
    fn open(&self) -> io::Result<OwnedFd> {
        let stages = open_directory(&self.root.fd, STAGES)?;
        let directory = open_directory(&stages, self.name.as_bytes())?;

        if sys::fstat(&directory)?.st_uid != rustix::process::geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(directory)
    }

    fn create(&self) -> io::Result<OwnedFd> {
        let stages = open_directory(&self.root.fd, STAGES)?;
        open_own_directory(stages.as_fd(), self.name.as_bytes())?;
        let directory = self.open()?;
        hide(&directory)?;

        // The directory of stages is private, and will now outlive this copy. In a destination such
        // as /tmp it would keep other users from copying, so it gets the destination's permissions.
        let destination = sys::fstat(&self.root.fd)?;
        let owner = Uid::from_raw(destination.st_uid);
        let group = Gid::from_raw(destination.st_gid);
        if sys::fchown(&stages, Some(owner), Some(group)).is_err() {
            let _ = sys::fchown(&stages, None, Some(group));
        }
        let _ = sys::fchmod(&stages, Mode::from_raw_mode(destination.st_mode) | Mode::RWXU);

        Ok(directory)
    }
}

impl Stage {
    /// Returns whether a staged file starts with the whole content of the file at a path.
    pub(crate) fn continues(&self, file: &StagedFile, path: &TreePath) -> io::Result<bool> {
        let (old, entry) = open_file(&self.root, path)?;
        let size = entry.stamp.size;
        if size > file.size {
            return Ok(false);
        }

        // A small file has not been given its size yet if it consists of zeros.
        sys::ftruncate(&file.fd, file.size)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let new = sys::openat(&self.fd, &file.name, flags, Mode::empty())?;

        let mut old_block = vec![0; BLOCK];
        let mut new_block = vec![0; BLOCK];
        for offset in (0..size).step_by(BLOCK) {
            let length = usize::try_from(size - offset).map_or(BLOCK, |rest| rest.min(BLOCK));
            let is_same = fill(&old, offset, &mut old_block[..length])?
                && fill(&new, offset, &mut new_block[..length])?
                && old_block[..length] == new_block[..length];
            if !is_same {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the name of the partial file for a path, which may itself be too long for a name.
fn file_name(path: &TreePath) -> String {
    hex::encode(&blake3::hash(path.as_bytes()).as_bytes()[..16])
}

fn is_stale(directory: &OwnedFd, name: &[u8]) -> bool {
    let Ok(stat) = sys::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) else { return false };
    let modified = Duration::from_secs(u64::try_from(stat.st_mtime).unwrap_or(0));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(modified) > PARTIAL_COPY_TIMEOUT
}

fn open_directory(parent: &OwnedFd, name: &[u8]) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(sys::openat(parent, name, flags, Mode::empty())?)
}

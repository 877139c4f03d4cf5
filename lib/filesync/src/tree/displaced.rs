//! Deletes the files that a change has moved into the stage, without losing a write.
//!
//! The rule: a file is deleted only if it is unchanged and a check that began after the move has
//! found no writer. With the portable calls that check lists all open files, so a large change
//! shares one among many files. By the time such a check finds a writer, the path has its new file, so
//! the writer's file is kept in [`REPLACED`] instead.

use std::{fmt, io};

use rustix::fs::{self as sys, AtFlags};
use towline_system::Calls;

use super::{Stage, Staged};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;

/// The directory in the folder for the former versions of files.
pub const REPLACED: &str = ".tow/replaced";

/// Number of files for which a stage lists the open files one by one.
const INDIVIDUAL_CHECKS_MAX: usize = 8;

/// Limits on the files that wait for one listing.
const BATCH_FILES_MAX: usize = 1024;
const BATCH_BYTES_MAX: u64 = 32 << 20;

/// The files in a stage that wait for a listing of open files.
#[derive(Debug, Default)]
pub(super) struct Displaced {
    individual_checks: usize,
    waiting: Vec<File>,
    waiting_bytes: u64,
    /// The files that a listing has found changed or open.
    written: Vec<File>,
}

#[derive(Debug)]
struct File {
    name: Vec<u8>,
    path: TreePath,
    expected: Entry,
}

/// A file that a program opened for writing while it was replaced or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rescued {
    /// The file's former path.
    pub path: TreePath,
    /// The path at which it is kept.
    pub kept: TreePath,
}

impl fmt::Display for Rescued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kept = &self.kept;
        write!(
            f,
            "a program opened it while it was replaced or removed; what it writes is in `{kept}`"
        )
    }
}

impl Stage {
    /// Deletes the file that was moved from `path` to `name`, now or later. Returns false, and
    /// leaves it, if it is not the expected version or has a writer.
    pub(super) fn delete_if_unchanged(
        &mut self,
        name: &[u8],
        path: &TreePath,
        expected: &Entry,
    ) -> io::Result<bool> {
        if !self.is_unchanged(name, expected)? {
            return Ok(false);
        }

        // That check may have used a listing from before the move, so a new listing must confirm it.
        if self.root.calls == Calls::Portable && expected.kind == Kind::File {
            if self.displaced.individual_checks == INDIVIDUAL_CHECKS_MAX {
                self.delete_later(name.to_vec(), path, expected);
                return Ok(true);
            }
            self.displaced.individual_checks += 1;
            self.root.forget_writers();
            if !self.is_unchanged(name, expected)? {
                return Ok(false);
            }
        }

        sys::unlinkat(&self.fd, name, AtFlags::empty())?;
        Ok(true)
    }

    /// Leaves the file that was moved from `path` to `name` to a later listing.
    pub(super) fn delete_later(&mut self, name: Vec<u8>, path: &TreePath, expected: &Entry) {
        let batch = &mut self.displaced;
        batch.waiting.push(File { name, path: path.clone(), expected: expected.clone() });
        batch.waiting_bytes = batch.waiting_bytes.saturating_add(expected.stamp.size);
        if batch.waiting.len() >= BATCH_FILES_MAX || batch.waiting_bytes >= BATCH_BYTES_MAX {
            self.delete_batch();
        }
    }

    fn delete_batch(&mut self) {
        self.root.forget_writers();
        self.displaced.waiting_bytes = 0;
        for file in std::mem::take(&mut self.displaced.waiting) {
            match self.is_unchanged(&file.name, &file.expected) {
                Ok(true) => self.discard_staged(Staged(file.name)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                _ => self.displaced.written.push(file),
            }
        }
    }

    /// Deletes the replaced and removed files that still wait. Returns those that had to be kept.
    pub fn rescue(&mut self) -> Vec<Rescued> {
        if !self.displaced.waiting.is_empty() {
            self.delete_batch();
        }
        let mut rescued = Vec::new();
        for File { name, path, .. } in std::mem::take(&mut self.displaced.written) {
            match self.keep(name, &path) {
                Some(kept) => rescued.push(Rescued { path, kept }),
                None => self.has_stray_file = true,
            }
        }
        rescued
    }

    fn keep(&mut self, name: Vec<u8>, path: &TreePath) -> Option<TreePath> {
        let destination = [REPLACED.as_bytes(), &self.name, path.as_bytes()].join(&b'/');
        let destination = TreePath::from_bytes(&destination).ok()?;
        let is_moved = matches!(self.try_aside(&destination, Staged(name)), Ok(None));
        // If this fails the file shows up in git, which is better than losing it.
        let _ = self.hide(&std::iter::successors(destination.parent(), TreePath::parent).last()?);
        if is_moved { Some(destination) } else { None }
    }
}

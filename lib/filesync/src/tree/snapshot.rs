//! Private copies of files that are rewritten faster than they can be sent.
//!
//! A copy on the same disk is much faster than a transfer. On Linux it is made under a lease, so a
//! program that opens the file for writing meanwhile waits until the copy is done.

use std::io;

use rustix::fs::{self as sys, Mode, OFlags};

use super::read::{each_block, open_file};
use super::{FileReader, Stage, entry_of};
use crate::content::is_zero;
use crate::path::TreePath;

/// Disk space that a copy leaves free, in addition to the room for the file's next version.
const SPARE_BYTES: u64 = 64 << 20;

impl Stage {
    /// Copies a file into the stage, and returns a reader that reports the original's entry. The
    /// copy is deleted with the stage.
    ///
    /// Returns `None` if the file is open for writing, or has changed during the copy. Fails with
    /// [`io::ErrorKind::StorageFull`] if the copy could keep the file's writer from saving again.
    #[doc(hidden)] // internal
    pub fn snapshot(&mut self, path: &TreePath) -> io::Result<Option<FileReader>> {
        let (original, _) = open_file(&self.root, path)?;
        if !self.root.exclude_writers(&original) {
            return Ok(None);
        }

        // A writer may have finished between the opening and the lease, so look again.
        let Some(entry) = entry_of(&sys::fstat(&original)?) else { return Ok(None) };
        let size = entry.stamp.size;
        if self.root.free_bytes()? < size.saturating_mul(2).saturating_add(SPARE_BYTES) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let mut copy = self.file(size)?;
        each_block(self.root.calls, &original, size, 0..size, |offset, block| {
            if is_zero(block) { Ok(()) } else { copy.block(offset, block) }
        })?;
        sys::ftruncate(&copy.fd, size)?;

        // The lease does not cover every file system and owner, and it expires during a long copy.
        let after = entry_of(&sys::fstat(&original)?);
        if !after.is_some_and(|after| after.survived_as(&entry)) {
            self.discard(copy);
            return Ok(None);
        }

        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let readable = sys::openat(&self.fd, &copy.name, flags, Mode::empty())?;
        Ok(Some(FileReader::of_copy(self.root.calls, readable, entry)))
    }
}

//! The part of an initial upload that uses the folder's seed, and writes the next one.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use towline_filesync::{TreePath, initial};
use towline_system::space;

use super::IndexId;
use crate::vm::ext4::{Content, copy_range};
use crate::vm::seeds::{Seed, SeedFiles, SeedSlot};

#[derive(Debug)]
pub(super) struct Seeding {
    slot: SeedSlot,
    /// The seed that was announced to the client.
    pub(super) current: Option<Arc<Seed>>,
    disk: PathBuf,
    /// The offset in the disk at which the content begins.
    start: u64,
    files: SeedFiles,
    bytes: u64,
    pub(super) reused_bytes: u64,
}

impl Seeding {
    pub(super) fn new(slot: SeedSlot, disk: PathBuf, start: u64) -> Self {
        let current = slot.get();
        Self { slot, current, disk, start, files: SeedFiles::new(), bytes: 0, reused_bytes: 0 }
    }

    /// Notes a file of the new disk.
    pub(super) fn add(&mut self, path: &TreePath, size: u64, content: &Content) {
        self.bytes = self.bytes.saturating_add(size);
        // Beyond the limit no seed is written, so its files need no memory.
        if self.slot.fits(self.bytes, self.files.len()) {
            self.files.insert(path.clone(), (size, content.clone()));
        }
    }

    /// Makes the disk's content up to the offset `end` the new seed, if it differs enough from the
    /// current one. Blocks.
    pub(super) fn finish(self, id: IndexId, end: u64) -> io::Result<()> {
        tracing::debug!(bytes = self.bytes, reused_bytes = self.reused_bytes, "folder uploaded");
        let bytes = end - self.start;
        let directory = self.disk.parent().ok_or(io::ErrorKind::InvalidInput)?;
        if initial::becomes_seed(self.bytes, self.reused_bytes)
            && self.slot.fits(bytes.max(self.bytes), self.files.len())
            && let Ok(_space) = space::reserve(directory, bytes)?
        {
            let copy = tempfile::tempfile_in(directory)?;
            copy_range(&File::open(&self.disk)?, self.start..end, &copy, self.start)?;
            self.slot.put(Seed { id, disk: Arc::new(copy), bytes, files: self.files });
        }
        Ok(())
    }
}

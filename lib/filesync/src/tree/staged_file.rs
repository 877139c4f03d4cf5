//! Writes the content of a new file, block by block.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{self as sys, OFlags};
use rustix::io::Errno;
use towline_system::files::to_mode;

use crate::content::BLOCK;

/// A file that is being written in the stage.
#[derive(Debug)]
pub struct StagedFile {
    pub(super) fd: OwnedFd,
    pub(super) name: Vec<u8>,
    pub(super) size: u64,
    pub(super) next: u64,
}

impl StagedFile {
    pub(super) fn create(directory: &OwnedFd, name: Vec<u8>, size: u64) -> io::Result<Self> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // The stage is private, and most files keep this mode.
        let fd = sys::openat(directory, &name, flags, to_mode(0o644))?;
        let file = Self { fd, name, size, next: 0 };
        if size > BLOCK as u64 {
            sys::ftruncate(&file.fd, size)?;
        }
        Ok(file)
    }

    /// Writes the block at `offset`. Blocks must be in order, start at a multiple of [`BLOCK`], and
    /// end at the next multiple or the end of the file.
    pub fn block(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let length = bytes.len() as u64;
        let block_length = (self.size.saturating_sub(offset)).min(BLOCK as u64);
        if offset < self.next
            || !offset.is_multiple_of(BLOCK as u64)
            || length != block_length
            || length == 0
        {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "{length} bytes at {offset} are not a valid block of a file of {} bytes",
                    self.size
                ),
            ));
        }

        let mut position = 0;
        while position < bytes.len() {
            match rustix::io::pwrite(&self.fd, &bytes[position..], offset + position as u64) {
                Ok(written) => position += written,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.next = offset + BLOCK as u64;
        Ok(())
    }
}

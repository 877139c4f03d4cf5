//! The data blocks, which are allocated and written in order.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{Advice, fadvise};

use super::{BLOCK, BLOCK_BYTES, number};

/// Bytes of content that are written at once.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Blocks {
    pub(super) file: File,
    /// The first free block. The buffer holds the ones just before it.
    pub(super) next: u32,
    buffer: Vec<u8>,
}

impl Blocks {
    pub(super) fn new(file: File, next: u32) -> Self {
        Self { file, next, buffer: Vec::new() }
    }

    /// Writes bytes to new blocks, and returns those.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<Range<u32>> {
        let first = self.next;
        self.next += number::<u32>(bytes.len().div_ceil(BLOCK));
        self.buffer.extend_from_slice(bytes);
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK), 0);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(first..self.next)
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        let Some(len) = NonZeroU64::new(self.buffer.len() as u64) else { return Ok(()) };

        let offset = u64::from(self.next) * BLOCK_BYTES - len.get();
        self.file.write_all_at(&self.buffer, offset)?;
        self.buffer.clear();
        // This starts the writeback, so that little is left for the final flush. Dirty pages stay
        // in the cache.
        let _ = fadvise(&self.file, offset, Some(len), Advice::DontNeed);
        Ok(())
    }
}

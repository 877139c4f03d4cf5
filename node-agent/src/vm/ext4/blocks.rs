//! The data blocks, which are allocated and written in order.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use rustix::fs::{Advice, copy_file_range, fadvise};

use super::{BLOCK, BLOCK_BYTES, number};

/// Bytes of content that are written at once.
const BUFFER_BYTES: usize = 1 << 20;
/// Blocks of another disk that are copied at once.
const RUN_BLOCKS: usize = 1024;

#[derive(Debug)]
pub(super) struct Blocks {
    pub(super) file: File,
    /// The first free block. Either the buffer or the run holds the ones just before it.
    pub(super) next: u32,
    buffer: Vec<u8>,
    /// Consecutive blocks of another disk that have yet to be copied.
    run: Option<(Arc<File>, Range<u32>)>,
}

impl Blocks {
    pub(super) fn new(file: File, next: u32) -> Self {
        Self { file, next, buffer: Vec::new(), run: None }
    }

    /// Writes bytes to new blocks, and returns those.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<Range<u32>> {
        if self.run.is_some() {
            self.flush()?;
        }

        let first = self.next;
        self.next += number::<u32>(bytes.len().div_ceil(BLOCK));
        self.buffer.extend_from_slice(bytes);
        self.buffer.resize(self.buffer.len().next_multiple_of(BLOCK), 0);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(first..self.next)
    }

    /// Copies blocks of another disk to new blocks, and returns those.
    pub(super) fn append_from(
        &mut self,
        disk: &Arc<File>,
        blocks: Range<u32>,
    ) -> io::Result<Range<u32>> {
        let new = self.next..self.next + (blocks.end - blocks.start);
        match &mut self.run {
            Some((from, run))
                if Arc::ptr_eq(from, disk) && run.end == blocks.start && run.len() < RUN_BLOCKS =>
            {
                run.end = blocks.end;
            }
            _ => {
                self.flush()?;
                self.run = Some((Arc::clone(disk), blocks));
            }
        }
        self.next = new.end;
        Ok(new)
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        let run = self.run.take();
        let len = run.as_ref().map_or(self.buffer.len(), |(_, run)| run.len() * BLOCK);
        let Some(len) = NonZeroU64::new(len as u64) else { return Ok(()) };

        let offset = u64::from(self.next) * BLOCK_BYTES - len.get();
        match run {
            Some((disk, run)) => {
                let start = u64::from(run.start) * BLOCK_BYTES;
                copy_range(&disk, start..start + len.get(), &self.file, offset)?;
            }
            None => self.file.write_all_at(&self.buffer, offset)?,
        }
        self.buffer.clear();
        // This starts the writeback, so that little is left for the final flush. Dirty pages stay
        // in the cache.
        let _ = fadvise(&self.file, offset, Some(len), Advice::DontNeed);
        Ok(())
    }
}

/// Copies bytes within one file system, which shares their blocks if it has reflinks.
pub(crate) fn copy_range(
    from: &File,
    mut bytes: Range<u64>,
    to: &File,
    mut offset: u64,
) -> io::Result<()> {
    while !bytes.is_empty() {
        let len = usize::try_from(bytes.end - bytes.start).unwrap_or(usize::MAX);
        if copy_file_range(from, Some(&mut bytes.start), to, Some(&mut offset), len)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

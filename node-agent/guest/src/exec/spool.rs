//! The spool of a detached exec: a file on the sandbox's disk, hidden from the workload, whose
//! offsets match the stream's. Data beyond the size limit is hole-punched, oldest first.
//!
//! If the disk fills up, the spool fails and the newest output is retained in memory, so the
//! workload continues to run.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FallocateFlags;
use towline_proto::limits::SPOOL_MAX;

/// Granularity of hole punching.
const PUNCH_STEP: u64 = 1 << 20;

/// One output's spool.
#[derive(Debug)]
pub(crate) struct Spool {
    file: Arc<File>,
    path: PathBuf,
    bound: u64,
    /// Offset of the oldest byte in the file.
    pub(crate) first: u64,
    /// Offset after the newest byte in the file.
    pub(crate) end: u64,
    /// Whether a write has failed.
    pub(crate) broken: bool,
}

impl Spool {
    /// Creates the spool file.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Self::bounded(path, SPOOL_MAX)
    }

    fn bounded(path: &Path, bound: u64) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        let file = Arc::new(file);
        Ok(Self { file, path: path.to_owned(), bound, first: 0, end: 0, broken: false })
    }

    /// Returns the file, for positional reads without a lock.
    pub(crate) fn file(&self) -> Arc<File> {
        Arc::clone(&self.file)
    }

    /// Returns the offset and length to punch so that `len` more bytes fit within the limit.
    pub(crate) fn excess(&mut self, len: usize) -> Option<(u64, u64)> {
        let wanted = (self.end + len as u64).saturating_sub(self.bound);
        if wanted <= self.first {
            return None;
        }
        let until = wanted.next_multiple_of(PUNCH_STEP.min(self.bound)).min(self.end);
        let hole = (self.first, until - self.first);
        self.first = until;
        Some(hole)
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        // Active readers still have the file open.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Punches the hole, then writes all bytes at an offset. Blocks.
pub(crate) fn write(
    file: &File,
    hole: Option<(u64, u64)>,
    offset: u64,
    bytes: &[u8],
) -> io::Result<()> {
    if let Some((from, len)) = hole {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(file, flags, from, len)?;
    }
    file.write_all_at(bytes, offset)
}

/// Reads up to `len` bytes at an offset. Blocks.
pub(crate) fn read(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let got = file.read_at(&mut bytes, offset)?;
    bytes.truncate(got);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spool_retains_newest_bytes_within_limit() {
        let folder = tempfile::tempdir().unwrap();
        let mut spool = Spool::bounded(&folder.path().join("out"), 1 << 16).unwrap();
        let all: Vec<u8> = (0..300_000u32).map(|i| u8::try_from(i % 251).unwrap()).collect();
        for chunk in all.chunks(7_000) {
            let hole = spool.excess(chunk.len());
            write(&spool.file, hole, spool.end, chunk).unwrap();
            spool.end += chunk.len() as u64;
            assert!(spool.end - spool.first <= 1 << 16);
        }
        let first = usize::try_from(spool.first).unwrap();
        let kept = read(&spool.file, spool.first, all.len() - first).unwrap();
        assert_eq!(kept, all[first..]);
        assert!(first < all.len(), "something is kept");
    }
}

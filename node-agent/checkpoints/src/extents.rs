//! Writes extents to a disk file, and computes a digest of a disk's content without a key.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use towline_proto::v1::DiskExtent;

use crate::error::{Error, Result, failed};
use crate::format::{BLOCK_BYTES, PAGE_SPAN};
use crate::sparse::{DataFinder, ZERO_BLOCK, punch};
use crate::{Digest, Progress};

const EXTENT_BYTES_MAX: usize = 4 << 20;
pub(crate) const WRITE_DISK: &str = "write the disk";

/// Writes an extent from an untrusted source to a file, without syncing it. Zeros become a hole.
pub fn apply_extent(file: &File, extent: &DiskExtent) -> Result<()> {
    let size = file.metadata().map_err(failed(WRITE_DISK))?.len();
    let Some(end) = extent.offset.checked_add(extent.length).filter(|end| *end <= size) else {
        return Err(Error::Invalid(format!("an extent ends beyond the disk's {size} bytes")));
    };

    if extent.data.is_empty() {
        return punch(file, extent.offset..end).map_err(failed(WRITE_DISK));
    }
    file.write_all_at(&decompress(extent)?, extent.offset).map_err(failed(WRITE_DISK))
}

/// Returns the plain bytes of an extent that has data.
pub(crate) fn decompress(extent: &DiskExtent) -> Result<Vec<u8>> {
    let length = usize::try_from(extent.length).ok().filter(|length| *length <= EXTENT_BYTES_MAX);
    let plain = length.and_then(|length| zstd::bulk::decompress(&extent.data, length).ok());
    plain.filter(|plain| Some(plain.len()) == length).ok_or_else(|| {
        Error::Invalid(format!(
            "the extent at {} is not zstd data of its stated length, which is at most {} MiB",
            extent.offset,
            EXTENT_BYTES_MAX >> 20
        ))
    })
}

/// The digest of a disk's content. It covers the offset and the bytes of each block that is not
/// zeros, so it does not depend on holes or on the division into parts.
#[derive(Debug, Default)]
pub struct ContentHasher(Box<blake3::Hasher>);

impl ContentHasher {
    /// Adds a range of a file. Both ends are multiples of [`BLOCK_BYTES`].
    pub fn add_file(&mut self, file: &File, range: Range<u64>, progress: &Progress) -> Result<()> {
        let size = file.metadata().map_err(failed("read the disk"))?.len();
        if range.end > size || !(range.start | range.end).is_multiple_of(BLOCK_BYTES) {
            return Err(Error::Invalid(format!(
                "the range {range:?} is not a run of whole blocks in a disk of {size} bytes"
            )));
        }

        let mut finder = DataFinder::new(file);
        let mut block = ZERO_BLOCK.to_vec();
        let mut start = range.start;
        while start < range.end {
            let end = range.end.min(start + PAGE_SPAN);
            let offsets = finder.blocks(start..end).map_err(failed("read the disk"))?;
            progress.add_total(offsets.len() as u64 * BLOCK_BYTES);
            for offset in offsets {
                file.read_exact_at(&mut block, offset).map_err(failed("read the disk"))?;
                self.add_block(offset, &block);
                progress.advance(BLOCK_BYTES)?;
            }
            start = end;
        }
        Ok(())
    }

    pub(crate) fn add_block(&mut self, offset: u64, block: &[u8]) {
        if block != ZERO_BLOCK {
            self.0.update(&offset.to_le_bytes()).update(blake3::hash(block).as_bytes());
        }
    }

    /// Returns the digest of everything that was added.
    pub fn finish(&self) -> Digest {
        Digest(self.0.finalize().into())
    }
}

//! Lets a transfer leave out the blocks that its receiver already has.
//!
//! The receiver opens an earlier version of the file as a [`Basis`] and sends its [`Signature`]. The
//! sender then skips each block that the signature has at the same offset, and the receiver copies
//! that block from the basis.

use std::io;
use std::os::fd::OwnedFd;

use super::Root;
use super::read::{each_block, fill, open_file};
use crate::content::{BLOCK, is_zero};
use crate::path::TreePath;

/// Length of a block's digest, which is the start of its BLAKE3.
const DIGEST_BYTES: usize = 16;

/// Maximum number of blocks in a signature. It covers 256 GiB, and later blocks are always sent.
const BLOCKS_MAX: usize = 4 << 20;

/// Number of digests in one page of an encoded signature.
const PAGE_DIGESTS: usize = 16 << 10;

type Digest = [u8; DIGEST_BYTES];

/// The digest of a block that the receiver does not have.
const MISSING: Digest = [0; DIGEST_BYTES];

/// The digests of a file's blocks, in order.
///
/// Only whole blocks have one. A sender could guess the content of a short block from its digest.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Signature(Vec<Digest>);

impl Signature {
    /// Returns whether the receiver has this block at this offset.
    pub fn has(&self, offset: u64, block: &[u8]) -> bool {
        let known = self.digest_at(offset);
        block.len() == BLOCK && known.is_some_and(|known| *known == digest(block))
    }

    /// Encodes the signature in pages that fit into a frame.
    pub fn pages(&self) -> impl Iterator<Item = &[u8]> {
        self.0.chunks(PAGE_DIGESTS).map(<[Digest]>::as_flattened)
    }

    /// Appends a page from the peer. Returns false if it is malformed or exceeds the size limit.
    #[must_use]
    pub fn add_page(&mut self, page: &[u8]) -> bool {
        let (digests, rest) = page.as_chunks::<DIGEST_BYTES>();
        if !rest.is_empty() || self.0.len() + digests.len() > BLOCKS_MAX {
            return false;
        }
        self.0.extend_from_slice(digests);
        true
    }

    fn digest_at(&self, offset: u64) -> Option<&Digest> {
        let index = usize::try_from(offset / BLOCK as u64).ok()?;
        self.0.get(index).filter(|digest| **digest != MISSING)
    }
}

/// The local files from which a receiver copies blocks.
#[derive(Debug, Default)]
pub struct Basis {
    files: Vec<OwnedFd>,
    signature: Signature,
}

impl Basis {
    /// Reads a file and adds its blocks, except where an earlier file of the basis has data.
    pub fn add(&mut self, root: &Root, path: &TreePath) -> io::Result<()> {
        let (fd, entry) = open_file(root, path)?;
        let size = entry.stamp.size;
        let end = size.min((BLOCKS_MAX * BLOCK) as u64);

        let digests = &mut self.signature.0;
        each_block(root.calls, &fd, size, 0..end, |offset, block| {
            if block.len() < BLOCK || is_zero(block) {
                return Ok(());
            }
            let index = usize::try_from(offset / BLOCK as u64).map_err(io::Error::other)?;
            if digests.len() <= index {
                digests.resize(index + 1, MISSING);
            }
            if digests[index] == MISSING {
                digests[index] = digest(block);
            }
            Ok(())
        })?;

        self.files.push(fd);
        Ok(())
    }

    /// Returns the offset at which the last block of the basis ends.
    pub(crate) fn covered_bytes(&self) -> u64 {
        self.signature.0.len() as u64 * BLOCK as u64
    }

    /// Returns the signature to send.
    pub fn signature(&self) -> &Signature {
        &self.signature
    }

    /// Reads the block at an offset. Returns `None` if the signature does not have it, or if its file
    /// has changed since.
    pub fn block(&self, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let mut block = vec![0; BLOCK];
        for file in &self.files {
            if fill(file, offset, &mut block)? && self.signature.has(offset, &block) {
                return Ok(Some(block));
            }
        }
        Ok(None)
    }
}

fn digest(block: &[u8]) -> Digest {
    let mut digest = MISSING;
    digest.copy_from_slice(&blake3::hash(block).as_bytes()[..DIGEST_BYTES]);
    digest
}

//! Transfers host files in blocks to a node on another machine.
//!
//! The client reads a block of a file in its manifest, or reports why it cannot
//! ([`Server::export_block`]). The node verifies each block and builds the guest's reply from the
//! blocks that cover the request ([`ReadRange`]).

use rustix::io::Errno;
use towline_proto::v1::{LocalContent, LocalContentWanted};

use super::files::ReadError;
use super::fuse::Reply;
use super::manifest::BLOCK;
use super::server::{CHANGED_NOTICE, ReadRange, Server};
use crate::Digest;

/// Maximum length of a client's error message that is shown to the user.
const PROBLEM_MAX: usize = 300;

/// The fastest zstd level. It halves most binaries and outpaces any link.
const COMPRESSION: i32 = 1;

impl Server {
    /// Reads and compresses a block of a local file for a remote node.
    pub fn export_block(&self, wanted: LocalContentWanted) -> LocalContent {
        let packed = self.read_block(wanted).map_err(|error| error.to_string()).and_then(|bytes| {
            let zstd = zstd::bulk::compress(&bytes, COMPRESSION).map_err(|e| e.to_string())?;
            Ok((Digest::of(&bytes).to_string(), zstd))
        });
        let wanted = Some(wanted);
        match packed {
            Ok((digest, zstd)) => LocalContent { wanted, digest, zstd, problem: String::new() },
            Err(problem) => LocalContent { wanted, problem, ..LocalContent::default() },
        }
    }

    fn read_block(&self, wanted: LocalContentWanted) -> Result<Vec<u8>, ReadError> {
        let from = start(wanted.block);
        let len = self.block_len(wanted);

        // Entry 0 is the root directory, which has no content. It stands for the manifest itself.
        if wanted.entry == 0 {
            let from = usize::try_from(from).unwrap_or(usize::MAX);
            let rest = self.manifest().bytes().get(from..).unwrap_or_default();
            return Ok(rest[..len].to_vec());
        }

        let mut bytes = vec![0; len];
        if len > 0 {
            self.content(wanted.entry, from, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Returns a block's size according to the manifest.
    pub fn block_len(&self, wanted: LocalContentWanted) -> usize {
        let size = match wanted.entry {
            0 => self.manifest().bytes().len() as u64,
            file => self.manifest().entry(file).map_or(0, |entry| entry.identity.size),
        };
        let remaining = size.saturating_sub(start(wanted.block));
        usize::try_from(remaining).unwrap_or(usize::MAX).min(BLOCK)
    }

    /// Returns a block's cache key. The key is stable as long as the file is unchanged on the
    /// owner's machine, regardless of other files. It omits the device number, which can change
    /// across reboots.
    pub fn block_key(&self, owner: &str, wanted: LocalContentWanted) -> Digest {
        let entry = self.manifest().entry(wanted.entry);
        let identity = entry.map(|entry| entry.identity).unwrap_or_default();
        let modified = identity.mtime_ns.cast_unsigned();
        let changed = identity.ctime_ns.cast_unsigned();
        let owner_len = owner.len() as u64;
        let numbers = [identity.inode, identity.size, modified, changed, wanted.block, owner_len];

        let mut name = numbers.map(u64::to_le_bytes).concat();
        name.extend(owner.as_bytes());
        name.extend(self.manifest().path(wanted.entry));
        Digest::of(&name)
    }

    /// Returns the reply for a read that failed, and queues `problem` as a message for the user.
    pub fn error_reply(&self, range: &ReadRange, problem: &str) -> Vec<u8> {
        let has_changed = problem == ReadError::Changed.to_string();
        self.notify(range.index, if has_changed { CHANGED_NOTICE } else { problem });
        Reply::error(range.unique, if has_changed { Errno::STALE } else { Errno::IO })
    }

    /// Like [`Self::error_reply`], for a read that can succeed once the client is back. The guest agent
    /// recognises its error number, and may repeat the request.
    #[doc(hidden)] // internal
    pub fn offline_reply(&self, range: &ReadRange, problem: &str) -> Vec<u8> {
        self.notify(range.index, problem);
        Reply::error(range.unique, Errno::HOSTDOWN)
    }
}

impl ReadRange {
    /// Returns the blocks that cover the range, in order.
    pub fn blocks(&self) -> impl Iterator<Item = LocalContentWanted> {
        let entry = self.index;
        let last = self.offset + (self.len as u64).saturating_sub(1);
        let blocks = self.offset / BLOCK as u64..=last / BLOCK as u64;
        blocks.map(move |block| LocalContentWanted { entry, block })
    }

    /// Returns the FUSE reply, given the concatenated content of [`Self::blocks`].
    pub fn reply(&self, blocks: &[u8]) -> Option<Vec<u8>> {
        let from = usize::try_from(self.offset % BLOCK as u64).ok()?;
        let bytes = blocks.get(from..)?.get(..self.len)?;
        let mut reply = Reply::new(self.unique, bytes.len());
        reply.bytes(bytes);
        Some(reply.finish())
    }
}

/// Decompresses and verifies a block from a client, or returns the client's error message. `len` is
/// the expected size, if known.
pub fn unpack(content: &LocalContent, len: Option<usize>) -> Result<Vec<u8>, String> {
    if !content.problem.is_empty() {
        return Err(content.problem.chars().take(PROBLEM_MAX).collect());
    }

    if let Ok(bytes) = zstd::bulk::decompress(&content.zstd, BLOCK)
        && len.is_none_or(|len| len == bytes.len())
        && Digest::of(&bytes).to_string() == content.digest
    {
        return Ok(bytes);
    }
    Err("was corrupted in transit from your machine".to_owned())
}

fn start(block: u64) -> u64 {
    block.saturating_mul(BLOCK as u64)
}

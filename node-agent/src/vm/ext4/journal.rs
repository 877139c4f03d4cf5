//! An empty journal, in the format of jbd2.

use std::io;

use rustix::fs::FileType;
use towline_proto::limits::journal_mib;

use super::inode::Inode;
use super::{Attributes, BLOCK, BLOCK_BYTES, Blocks, Content, number, put};

/// The inode of the journal.
pub(super) const JOURNAL: u32 = 8;
const MAGIC: u32 = 0xc03b_3998;
/// The block type of a superblock of version 2.
const SUPERBLOCK: u32 = 4;

/// Allocates the journal of a file system and returns its inode. Only its first block is written.
pub(super) fn create(
    blocks: &mut Blocks,
    size_mib: u64,
    now_ns: i64,
    uuid: [u8; 16],
) -> io::Result<Inode> {
    let size = journal_mib(size_mib) << 20;
    let len = u32::try_from(size / BLOCK_BYTES).map_err(io::Error::other)?;

    // A random first transaction keeps the disk's earlier content from being replayed.
    let sequence = u32::from_le_bytes([uuid[0], uuid[1], uuid[2], 1]);
    let mut superblock = [0; BLOCK];
    for (offset, value) in [
        (0, MAGIC),
        (4, SUPERBLOCK),
        (12, number(BLOCK)),
        (16, len),
        (20, 1), // The first block of the log.
        (24, sequence),
        (64, 1), // The number of file systems that use it.
    ] {
        put(&mut superblock, offset, value.to_be_bytes());
    }
    put(&mut superblock, 48, uuid);

    let first = blocks.append(&superblock)?.start;
    blocks.flush()?;
    blocks.next = first + len;

    let mut content = Content::default();
    content.add(0, first..blocks.next);
    let attributes = Attributes { mode: 0o600, uid: 0, gid: 0, mtime_ns: now_ns };
    let mut inode = Inode::new(FileType::RegularFile, attributes);
    inode.set_content(content, size, blocks)?;
    Ok(inode)
}

//! The superblock, and the descriptors, bitmaps and inode tables of the block groups.
//!
//! All of them are at the start of the disk, with no backups, so the data blocks are contiguous.
//! Unused groups are marked as uninitialised and are not written.

use std::io;
use std::os::unix::fs::FileExt as _;

use super::inode::{EXTRA_SIZE, INODE, Inode};
use super::journal::JOURNAL;
use super::{BLOCK, BLOCK_BYTES, FIRST_INODE, FileSystem, number, put};
use crate::vm::disks::DISK_MIN_MIB;

/// The blocks of a group: one for each bit of a bitmap.
const GROUP_BLOCKS: u32 = 32_768;
const INODES_PER_BLOCK: u32 = 16;
const DESCRIPTOR: usize = 32;
const DESCRIPTORS_PER_BLOCK: u32 = 128;
const SUPERBLOCK_OFFSET: u64 = 1024;
/// Below this size a disk has an inode for each block instead of every fourth, as with mke2fs.
const SMALL_MIB: u64 = 512;

const INODES_UNINITIALISED: u16 = 1;
const BLOCKS_UNINITIALISED: u16 = 2;

/// `has_journal`, `ext_attr`, `dir_index` and `sparse_super2`.
const COMPATIBLE_FEATURES: u32 = 0x4 | 0x8 | 0x20 | 0x200;
/// `filetype`, `extent` and `flex_bg`.
const INCOMPATIBLE_FEATURES: u32 = 0x2 | 0x40 | 0x200;
/// `sparse_super`, `large_file`, `huge_file`, `uninit_bg`, `dir_nlink` and `extra_isize`.
const READ_ONLY_FEATURES: u32 = 0x1 | 0x2 | 0x8 | 0x10 | 0x20 | 0x40;

/// The sizes and places of the metadata.
#[derive(Debug, Clone, Copy)]
pub(super) struct Geometry {
    pub(super) blocks: u32,
    groups: u32,
    group_inodes: u32,
}

impl Geometry {
    /// Returns `None` for a disk that is too small, or needs block numbers of 64 bits.
    pub(super) fn new(size_mib: u64) -> Option<Self> {
        if size_mib < DISK_MIN_MIB {
            return None;
        }

        let blocks = u32::try_from(size_mib.checked_mul((1 << 20) / BLOCK_BYTES)?).ok()?;
        let groups = blocks.div_ceil(GROUP_BLOCKS);
        let inodes = if size_mib < SMALL_MIB { blocks } else { blocks / 4 };
        let group_inodes = inodes.div_ceil(groups).next_multiple_of(INODES_PER_BLOCK);
        Some(Self { blocks, groups, group_inodes })
    }

    pub(super) fn inodes(self) -> u32 {
        self.groups * self.group_inodes
    }

    pub(super) fn first_data_block(self) -> u32 {
        self.inode_table(self.groups)
    }

    fn block_bitmap(self, group: u32) -> u32 {
        1 + self.groups.div_ceil(DESCRIPTORS_PER_BLOCK) + group
    }

    fn inode_bitmap(self, group: u32) -> u32 {
        self.block_bitmap(self.groups) + group
    }

    fn inode_table(self, group: u32) -> u32 {
        self.inode_bitmap(self.groups) + group * (self.group_inodes / INODES_PER_BLOCK)
    }
}

/// Writes the metadata of a file system whose inodes and data blocks are final.
pub(super) fn write(all: &FileSystem) -> io::Result<()> {
    let geometry = all.geometry;
    let mut inodes = all.inodes.chunks(geometry.group_inodes as usize);
    let mut descriptors = Vec::new();
    let mut free_inodes = 0;
    for group in 0..geometry.groups {
        let mut descriptor = [0; DESCRIPTOR];
        put(&mut descriptor, 0, geometry.block_bitmap(group).to_le_bytes());
        put(&mut descriptor, 4, geometry.inode_bitmap(group).to_le_bytes());
        put(&mut descriptor, 8, geometry.inode_table(group).to_le_bytes());

        let inodes = inodes.next().unwrap_or_default();
        let (free_blocks, block_flags) = write_block_bitmap(all, group)?;
        let free = write_inodes(all, group, inodes)?;
        let directories = inodes.iter().flatten().filter(|inode| inode.kind.is_dir()).count();
        let flags = block_flags | if inodes.is_empty() { INODES_UNINITIALISED } else { 0 };
        let unwritten = geometry.group_inodes as usize - inodes.len();
        for (offset, count) in [(12, free_blocks), (14, free), (16, directories), (28, unwritten)] {
            put(&mut descriptor, offset, number::<u16>(count).to_le_bytes());
        }
        put(&mut descriptor, 18, flags.to_le_bytes());

        let checksum = crc16(&[&all.uuid[..], &group.to_le_bytes(), &descriptor[..30]].concat());
        put(&mut descriptor, 30, checksum.to_le_bytes());
        descriptors.extend(descriptor);
        free_inodes += number::<u32>(free);
    }

    write_blocks(all, 1, descriptors)?;
    all.blocks.file.write_all_at(&superblock(all, free_inodes), SUPERBLOCK_OFFSET)
}

/// Returns the number of free blocks of a group, and its flags.
fn write_block_bitmap(all: &FileSystem, group: u32) -> io::Result<(usize, u16)> {
    let start = group * GROUP_BLOCKS;
    let used = all.blocks.next.saturating_sub(start).min(GROUP_BLOCKS) as usize;
    let size = all.geometry.blocks.saturating_sub(start).min(GROUP_BLOCKS) as usize;

    // The last group always needs a bitmap, which marks the end of the disk.
    if used == 0 && group + 1 < all.geometry.groups {
        return Ok((size, BLOCKS_UNINITIALISED));
    }
    write_blocks(all, all.geometry.block_bitmap(group), bitmap(used..size))?;
    Ok((size - used, 0))
}

/// Writes the bitmap and the table of a group that has inodes. Returns the number of free ones.
fn write_inodes(all: &FileSystem, group: u32, inodes: &[Option<Inode>]) -> io::Result<usize> {
    let size = all.geometry.group_inodes as usize;
    if inodes.is_empty() {
        return Ok(size);
    }
    let mut table = vec![0; inodes.len() * INODE];
    for (slot, inode) in table.chunks_mut(INODE).zip(inodes) {
        if let Some(inode) = inode {
            inode.encode(all.now_ns, slot);
        }
    }
    write_blocks(all, all.geometry.inode_table(group), table)?;

    let reserved = if group == 0 { FIRST_INODE as usize - 1 } else { 0 };
    let free = (reserved..size).filter(|index| inodes.get(*index).is_none_or(Option::is_none));
    write_blocks(all, all.geometry.inode_bitmap(group), bitmap(free.clone()))?;
    Ok(free.count())
}

/// Returns a block in which all bits are set except these.
fn bitmap(free: impl Iterator<Item = usize>) -> Vec<u8> {
    let mut bits = vec![0xff; BLOCK];
    free.for_each(|bit| bits[bit / 8] &= !(1 << (bit % 8)));
    bits
}

fn write_blocks(all: &FileSystem, first: u32, mut bytes: Vec<u8>) -> io::Result<()> {
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    all.blocks.file.write_all_at(&bytes, u64::from(first) * BLOCK_BYTES)
}

fn superblock(all: &FileSystem, free_inodes: u32) -> [u8; 1024] {
    let geometry = all.geometry;
    let now = u32::try_from(all.now_ns / 1_000_000_000).unwrap_or_default();
    let mut bytes = [0; 1024];
    for (offset, value) in [
        (0, geometry.inodes()),
        (4, geometry.blocks),
        (12, geometry.blocks - all.blocks.next),
        (16, free_inodes),
        (24, 2), // The size of a block and of a cluster: 1024 << 2.
        (28, 2),
        (32, GROUP_BLOCKS),
        (36, GROUP_BLOCKS),
        (40, geometry.group_inodes),
        (48, now), // The last write and the last check.
        (64, now),
        (76, 1), // The revision.
        (84, FIRST_INODE),
        (92, COMPATIBLE_FEATURES),
        (96, INCOMPATIBLE_FEATURES),
        (100, READ_ONLY_FEATURES),
        (224, JOURNAL),
        (252, 1),   // The kernel hashes new directories with half MD4.
        (256, 0xc), // The mount options `user_xattr` and `acl`.
        (264, now), // The creation.
        (352, 2),   // Hashes treat the bytes of names as unsigned.
        (372, 4),   // The groups of a flexible group: 1 << 4.
    ] {
        put(&mut bytes, offset, value.to_le_bytes());
    }

    for (offset, value) in [
        (54, u16::MAX), // No limit of mounts between checks.
        (56, 0xef53),   // The magic number.
        (58, 1),        // The state is clean.
        (60, 1),        // Continue after errors.
        (88, number(INODE)),
        (348, EXTRA_SIZE),
        (350, EXTRA_SIZE),
    ] {
        put(&mut bytes, offset, value.to_le_bytes());
    }

    put(&mut bytes, 104, all.uuid);
    put(&mut bytes, 120, *b"towline");
    put(&mut bytes, 236, all.uuid);
    bytes
}

/// CRC-16/MODBUS.
fn crc16(bytes: &[u8]) -> u16 {
    let mut crc = u16::MAX;
    for byte in bytes {
        crc ^= u16::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0xa001 } else { crc >> 1 };
        }
    }
    crc
}

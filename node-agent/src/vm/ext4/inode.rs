//! Inodes and their extent trees.

use std::io;
use std::ops::Range;

use bytes::BufMut as _;
use rustix::fs::FileType;

use super::{BLOCK, BLOCK_BYTES, Blocks, number, put};

/// The size of an inode on the disk.
pub(super) const INODE: usize = 256;
/// The bytes in use beyond the original 128. They hold the nanoseconds of the times.
pub(super) const EXTRA_SIZE: u16 = 32;
/// The size of `i_block`, which holds the root of the extent tree or a short symlink's target.
const INLINE: usize = 60;
/// The size of a header or an entry in a node of the extent tree.
const RECORD: usize = 12;
const EXTENT_MAGIC: u16 = 0xf30a;
const EXTENT_BLOCKS_MAX: u16 = 1 << 15;
const HAS_EXTENTS: u32 = 0x8_0000;
const IS_INDEXED: u32 = 0x1000;
/// A directory with more links has a link count of one.
const LINKS_MAX: u16 = 65_000;
const SECOND_NS: i64 = 1_000_000_000;

/// The attributes of an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attributes {
    /// The permission bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// A time that [`storable_time`] has returned.
    pub(crate) mtime_ns: i64,
}

/// Returns the closest time that an inode can hold. They start in 1901.
pub(crate) fn storable_time(unix_ns: i64) -> i64 {
    unix_ns.max(i64::from(i32::MIN) * SECOND_NS)
}

/// The blocks of a file that were written so far.
#[derive(Debug, Default, Clone)]
pub(crate) struct Content(Vec<Extent>);

#[derive(Debug, Clone, Copy)]
struct Extent {
    /// The number of the first block within the file, and on the disk.
    logical: u32,
    physical: u32,
    len: u16,
}

impl Extent {
    /// Returns whether this block directly follows the extent, both in the file and on the disk, and
    /// the extent may still grow.
    fn can_append(self, logical: u32, physical: u32) -> bool {
        let len = u32::from(self.len);
        (self.logical + len, self.physical + len) == (logical, physical)
            && self.len < EXTENT_BLOCKS_MAX
    }
}

impl Content {
    /// Returns the number of extents, each of which takes memory.
    pub(crate) fn extents(&self) -> usize {
        self.0.len()
    }

    pub(super) fn first_block(&self) -> Option<u32> {
        self.0.first().map(|extent| extent.physical)
    }

    pub(super) fn add(&mut self, first: u32, blocks: Range<u32>) {
        for (physical, logical) in blocks.zip(first..) {
            match self.0.last_mut() {
                Some(last) if last.can_append(logical, physical) => last.len += 1,
                _ => self.0.push(Extent { logical, physical, len: 1 }),
            }
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Inode {
    pub(super) kind: FileType,
    attributes: Attributes,
    size: u64,
    /// The number of blocks, including those of the extent tree.
    blocks: u32,
    links: u16,
    flags: u32,
    inline: [u8; INLINE],
}

impl Inode {
    pub(super) fn new(kind: FileType, attributes: Attributes) -> Self {
        Self { kind, attributes, size: 0, blocks: 0, links: 1, flags: 0, inline: [0; INLINE] }
    }

    /// Stores a symlink's target in the inode. Returns false if it needs a block.
    pub(super) fn set_short_target(&mut self, target: &[u8]) -> bool {
        let fits = target.len() < INLINE;
        if fits {
            self.inline[..target.len()].copy_from_slice(target);
            self.size = target.len() as u64;
        }
        fits
    }

    pub(super) fn set_directory(&mut self, subdirectories: usize, is_indexed: bool) {
        let links = u16::try_from(subdirectories + 2).ok();
        self.links = links.filter(|links| *links <= LINKS_MAX).unwrap_or(1);
        self.flags |= if is_indexed { IS_INDEXED } else { 0 };
    }

    /// Builds the extent tree from its leaves up, until a level fits into the inode.
    pub(super) fn set_content(
        &mut self,
        Content(extents): Content,
        size: u64,
        blocks: &mut Blocks,
    ) -> io::Result<()> {
        self.size = size;
        self.flags |= HAS_EXTENTS;
        self.blocks = extents.iter().map(|extent| u32::from(extent.len)).sum();

        // An entry is three words. In a leaf they end with the block, and above it with zero.
        let mut level: Vec<[u32; 3]> =
            extents.iter().map(|it| [it.logical, it.len.into(), it.physical]).collect();
        let mut depth: u16 = 0;
        while level.len() > capacity(INLINE) {
            let mut above = Vec::new();
            for entries in level.chunks(capacity(BLOCK)) {
                let block = blocks.append(&node(entries, depth, BLOCK))?.start;
                above.push([entries[0][0], block, 0]);
                self.blocks += 1;
            }
            level = above;
            depth += 1;
        }
        self.inline.copy_from_slice(&node(&level, depth, INLINE));
        Ok(())
    }

    /// Fills a zeroed slot of the inode table.
    pub(super) fn encode(&self, now_ns: i64, slot: &mut [u8]) {
        let Attributes { mode, uid, gid, mtime_ns } = self.attributes;
        let sectors = u64::from(self.blocks) * (BLOCK_BYTES / 512);

        // Fields whose low and high parts are apart: the value, then offset and size of each part.
        for (value, (low, low_len), (high, high_len)) in [
            (u64::from(self.kind.as_raw_mode() | mode), (0, 2), (0, 0)),
            (uid.into(), (2, 2), (120, 2)),
            (gid.into(), (24, 2), (122, 2)),
            (self.size, (4, 4), (108, 4)),
            (sectors, (28, 4), (116, 2)),
        ] {
            let bytes = value.to_le_bytes();
            slot[low..][..low_len].copy_from_slice(&bytes[..low_len]);
            slot[high..][..high_len].copy_from_slice(&bytes[low_len..][..high_len]);
        }

        put(slot, 26, self.links.to_le_bytes());
        put(slot, 32, self.flags.to_le_bytes());
        put(slot, 40, self.inline);
        put(slot, 128, EXTRA_SIZE.to_le_bytes());

        // The access, change, modification and birth times.
        for (time, at, extra_at) in
            [(now_ns, 8, 140), (now_ns, 12, 132), (mtime_ns, 16, 136), (now_ns, 144, 148)]
        {
            let seconds = time.div_euclid(SECOND_NS);
            let nanoseconds = time.rem_euclid(SECOND_NS);
            // The 32-bit seconds are signed, and two more bits count their overflows.
            let extra = nanoseconds << 2 | (seconds + (1 << 31)) >> 32 & 3;
            slot[at..][..4].copy_from_slice(&seconds.to_le_bytes()[..4]);
            slot[extra_at..][..4].copy_from_slice(&extra.to_le_bytes()[..4]);
        }
    }
}

/// Returns the number of entries in a node of this many bytes.
fn capacity(bytes: usize) -> usize {
    bytes / RECORD - 1
}

fn node(entries: &[[u32; 3]], depth: u16, bytes: usize) -> Vec<u8> {
    let mut node = Vec::with_capacity(bytes);
    for field in [EXTENT_MAGIC, number(entries.len()), number(capacity(bytes)), depth, 0, 0] {
        node.put_u16_le(field);
    }
    entries.iter().flatten().for_each(|word| node.put_u32_le(*word));
    node.resize(bytes, 0);
    node
}

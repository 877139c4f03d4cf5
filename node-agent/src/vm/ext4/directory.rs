//! The blocks of a directory. One that exceeds a block gets a hash tree, because the kernel would
//! never add one, and would search all of its blocks for each name.

use bytes::BufMut as _;
use rustix::fs::FileType;

use super::{BLOCK, Directory, number, put};

/// The hash function of the trees: TEA, the simplest of ext4's.
const HASH_VERSION: u8 = 2;
/// The offset of the index entries in the root of a tree, and in an inner node.
const ROOT_HEADER: usize = 32;
const NODE_HEADER: usize = 8;
const INDEX_ENTRY: usize = 8;

/// A name, with its inode and type.
type DirectoryEntry<'a> = (&'a [u8], u32, FileType);

/// Returns the bytes that a name takes in a block.
pub(super) fn record_len(name: &[u8]) -> usize {
    8 + name.len().next_multiple_of(4)
}

/// Returns the content of a directory, and whether it is a hash tree.
pub(super) fn encode(inode: u32, directory: &Directory, seed: &[u8; 16]) -> (Vec<u8>, bool) {
    let dots: [DirectoryEntry<'_>; 2] =
        [(b".", inode, FileType::Directory), (b"..", directory.parent, FileType::Directory)];
    let children = directory.children.iter().map(|(name, (inode, kind))| (&**name, *inode, *kind));
    let all = dots.into_iter().chain(children.clone());
    if all.clone().map(|(name, ..)| record_len(name)).sum::<usize>() <= BLOCK {
        return (block(all), false);
    }

    let mut hashed: Vec<_> = children.map(|record| (hash(record.0, seed), record)).collect();
    hashed.sort_unstable_by_key(|(hash, _)| *hash);

    // The first block is the root. The leaves follow, each filled with names in hash order.
    let mut bytes = block(dots);
    let mut level = Vec::new();
    let mut rest = &hashed[..];
    let mut last_hash = None;
    while let Some(&(first_hash, _)) = rest.first() {
        let mut used = 0;
        let fitting = rest.iter().take_while(|(_, (name, ..))| {
            used += record_len(name);
            used <= BLOCK
        });
        let leaf;
        (leaf, rest) = rest.split_at(fitting.count());

        // The lowest bit says that names with this hash are in the previous leaf too.
        let continues = last_hash == Some(first_hash);
        level.push((first_hash | u32::from(continues), number(bytes.len() / BLOCK)));
        last_hash = leaf.last().map(|(hash, _)| *hash);
        bytes.extend(block(leaf.iter().map(|(_, record)| *record)));
    }

    // If the root cannot point to all leaves, it points to inner nodes that do.
    let has_inner_nodes = level.len() > capacity(ROOT_HEADER);
    if has_inner_nodes {
        let mut inner_nodes = Vec::new();
        for entries in level.chunks(capacity(NODE_HEADER)) {
            let mut node = block([(&b""[..], 0, FileType::Unknown)]);
            put_index(&mut node, NODE_HEADER, entries);
            inner_nodes.push((entries[0].0, number(bytes.len() / BLOCK)));
            bytes.extend(node);
        }
        level = inner_nodes;
    }

    put(&mut bytes, 28, [HASH_VERSION, 8, u8::from(has_inner_nodes), 0]);
    put_index(&mut bytes[..BLOCK], ROOT_HEADER, &level);
    (bytes, true)
}

/// Encodes records that fit into a block. The last one extends to its end.
fn block<'a>(records: impl IntoIterator<Item = DirectoryEntry<'a>>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(BLOCK);
    let mut last = 0;
    for (name, inode, kind) in records {
        last = bytes.len();
        bytes.put_u32_le(inode);
        bytes.put_u16_le(number(record_len(name)));
        bytes.put_u8(number(name.len()));
        bytes.put_u8(match kind {
            FileType::RegularFile => 1,
            FileType::Directory => 2,
            FileType::Symlink => 7,
            _ => 0,
        });
        bytes.put_slice(name);
        bytes.resize(last + record_len(name), 0);
    }
    put(&mut bytes, last + 4, number::<u16>(BLOCK - last).to_le_bytes());
    bytes.resize(BLOCK, 0);
    bytes
}

fn capacity(header: usize) -> usize {
    (BLOCK - header) / INDEX_ENTRY
}

/// Stores pairs of a lowest hash and a block. The node's limit and count replace the first hash.
fn put_index(node: &mut [u8], header: usize, entries: &[(u32, u32)]) {
    for (at, (hash, block)) in (header..).step_by(INDEX_ENTRY).zip(entries) {
        put(node, at, hash.to_le_bytes());
        put(node, at + 4, block.to_le_bytes());
    }
    put(node, header, number::<u16>(capacity(header)).to_le_bytes());
    put(node, header + 2, number::<u16>(entries.len()).to_le_bytes());
}

/// Hashes a name with 16 rounds of TEA for each 16 bytes, which are the key.
fn hash(name: &[u8], seed: &[u8; 16]) -> u32 {
    let (words, _) = seed.as_chunks::<4>();
    let mut state = [words[0], words[1]].map(u32::from_le_bytes);
    for start in (0..name.len()).step_by(16) {
        let rest = &name[start..];
        let padding = u32::from_le_bytes([number(rest.len()); 4]);
        let mut key = [padding; 4];
        for (word, bytes) in key.iter_mut().zip(rest.chunks(4)) {
            *word = bytes.iter().fold(padding, |word, byte| word << 8 | u32::from(*byte));
        }

        let [mut left, mut right] = state;
        let mut sum = 0_u32;
        for _ in 0..16 {
            sum = sum.wrapping_add(0x9e37_79b9);
            left = left.wrapping_add(mix(right, sum, &key[..2]));
            right = right.wrapping_add(mix(left, sum, &key[2..]));
        }
        state = [state[0].wrapping_add(left), state[1].wrapping_add(right)];
    }

    // The highest value marks the end of a directory.
    (state[0] & !1).min(0xffff_fffc)
}

/// Returns what one half of TEA's state adds to the other in a round.
fn mix(half: u32, sum: u32, key: &[u32]) -> u32 {
    (half << 4).wrapping_add(key[0]) ^ half.wrapping_add(sum) ^ (half >> 5).wrapping_add(key[1])
}

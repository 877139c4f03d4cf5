//! Prefetches blocks of a remote host image, using the order in which earlier sandboxes read them.
//!
//! Only a window ahead of the guest's current read is fetched, so a command with a different access
//! pattern wastes little bandwidth. No block is requested twice.

use std::collections::BTreeMap;

use towline_proto::limits::PROFILE_BLOCKS_MAX;
use towline_proto::v1::LocalContentWanted;

/// Size of the window, in blocks and in uncompressed bytes. It corresponds to two round trips of 80
/// ms at 100 Mbit/s.
const BLOCKS_MAX: usize = 64;
const BYTES_MAX: usize = 4 << 20;

/// An access profile, with the blocks that have already been requested.
#[derive(Debug)]
pub struct Prefetcher {
    /// Blocks in the order of the profile, each with whether it has been requested.
    blocks: Vec<(LocalContentWanted, bool)>,
    positions: BTreeMap<(u32, u64), usize>,
}

impl Prefetcher {
    /// Creates a prefetcher from a client's profile, which is untrusted.
    pub fn new(profile: &[LocalContentWanted]) -> Self {
        let mut blocks = Vec::new();
        let mut positions = BTreeMap::new();
        // Entry 0 denotes the manifest.
        for wanted in profile.iter().take(PROFILE_BLOCKS_MAX).filter(|wanted| wanted.entry != 0) {
            positions.entry((wanted.entry, wanted.block)).or_insert_with(|| {
                blocks.push((*wanted, false));
                blocks.len() - 1
            });
        }
        Self { blocks, positions }
    }

    /// Returns the blocks to prefetch after a read of `read`. `len` returns a block's size, or 0 if
    /// the block does not exist.
    pub fn next_blocks(
        &mut self,
        read: LocalContentWanted,
        len: impl Fn(LocalContentWanted) -> usize,
    ) -> Vec<LocalContentWanted> {
        let Some(&position) = self.positions.get(&(read.entry, read.block)) else {
            return Vec::new();
        };
        self.blocks[position].1 = true;

        let mut next = Vec::new();
        let mut bytes = 0;
        for (wanted, is_requested) in self.blocks[position + 1..].iter_mut().take(BLOCKS_MAX) {
            let len = len(*wanted);
            bytes += len;
            if bytes > BYTES_MAX {
                break;
            }
            let was_requested = std::mem::replace(is_requested, true);
            if !was_requested && len > 0 {
                next.push(*wanted);
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(entry: u32) -> LocalContentWanted {
        LocalContentWanted { entry, block: 0 }
    }

    fn files(entries: impl IntoIterator<Item = u32>) -> Vec<LocalContentWanted> {
        entries.into_iter().map(file).collect()
    }

    #[test]
    fn window_follows_the_guests_reads() {
        let mut prefetcher = Prefetcher::new(&files(1..1000));
        assert_eq!(
            prefetcher.next_blocks(file(5000), |_| 1),
            [],
            "the block is not in the profile"
        );
        assert_eq!(prefetcher.next_blocks(file(1), |_| 1), files(2..=65));
        assert_eq!(prefetcher.next_blocks(file(3), |_| 1), files(66..=67));
        assert_eq!(prefetcher.next_blocks(file(2), |_| 1), []);
        assert_eq!(prefetcher.next_blocks(file(500), |_| 1 << 20), files(501..=504));
        assert_eq!(prefetcher.next_blocks(file(999), |_| 1), []);
    }

    #[test]
    fn invalid_profile_entries_are_skipped() {
        let mut prefetcher = Prefetcher::new(&files([1, 0, 2, 2, 1, 77, 3]));
        let len = |wanted: LocalContentWanted| usize::from(wanted.entry != 77);
        assert_eq!(prefetcher.next_blocks(file(1), len), files([2, 3]));
        assert_eq!(Prefetcher::new(&files(1..100_000)).blocks.len(), PROFILE_BLOCKS_MAX);
    }
}

//! Which blocks of a lent system to fetch before a guest asks: those that earlier sandboxes read after the
//! one that it reads now.
//!
//! Only a window ahead of the guest is fetched, so a command that does something else than those before costs
//! the link little. No block is named twice.

use std::collections::BTreeMap;

use towline_proto::limits::PROFILE_BLOCKS_MAX;
use towline_proto::v1::LocalContentWanted;

/// The window, in blocks and in bytes before they are compressed: what 100 Mbit/s carry in two round trips of
/// 80 ms.
const BLOCKS_MAX: usize = 64;
const BYTES_MAX: usize = 4 << 20;

/// An access profile, and how much of it was followed.
#[derive(Debug)]
pub struct Ahead {
    /// In the order in which they were read, and whether each was asked for by now.
    blocks: Vec<(LocalContentWanted, bool)>,
    places: BTreeMap<(u32, u64), usize>,
}

impl Ahead {
    /// Of what a laptop says, which may be anything.
    pub fn new(profile: &[LocalContentWanted]) -> Self {
        let (mut blocks, mut places) = (Vec::new(), BTreeMap::new());
        // Entry 0 stands for the manifest.
        for wanted in profile.iter().take(PROFILE_BLOCKS_MAX).filter(|wanted| wanted.entry != 0) {
            places.entry((wanted.entry, wanted.block)).or_insert_with(|| {
                blocks.push((*wanted, false));
                blocks.len() - 1
            });
        }
        Self { blocks, places }
    }

    /// What to fetch now that this is read. `len` gives a block's bytes, and 0 where there is no such block.
    pub fn after(
        &mut self,
        read: LocalContentWanted,
        len: impl Fn(LocalContentWanted) -> usize,
    ) -> Vec<LocalContentWanted> {
        let Some(&place) = self.places.get(&(read.entry, read.block)) else { return Vec::new() };
        self.blocks[place].1 = true;
        let (mut next, mut bytes) = (Vec::new(), 0);
        for (wanted, is_asked) in self.blocks[place + 1..].iter_mut().take(BLOCKS_MAX) {
            let len = len(*wanted);
            bytes += len;
            if bytes > BYTES_MAX {
                break;
            }
            if !std::mem::replace(is_asked, true) && len > 0 {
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
    fn a_window_follows_the_guest() {
        let mut ahead = Ahead::new(&files(1..1000));
        assert_eq!(ahead.after(file(5000), |_| 1), [], "nobody has read that before");
        assert_eq!(ahead.after(file(1), |_| 1), files(2..=65));
        assert_eq!(ahead.after(file(3), |_| 1), files(66..=67));
        assert_eq!(ahead.after(file(2), |_| 1), []);
        assert_eq!(ahead.after(file(500), |_| 1 << 20), files(501..=504));
        assert_eq!(ahead.after(file(999), |_| 1), []);
    }

    #[test]
    fn nonsense_in_a_profile_is_passed_over() {
        let mut ahead = Ahead::new(&files([1, 0, 2, 2, 1, 77, 3]));
        let len = |wanted: LocalContentWanted| usize::from(wanted.entry != 77);
        assert_eq!(ahead.after(file(1), len), files([2, 3]));
        assert_eq!(Ahead::new(&files(1..100_000)).blocks.len(), PROFILE_BLOCKS_MAX);
    }
}

//! Chooses the packs to rewrite, so that a part's size does not grow with the length of its history.
//!
//! A part's packs contain at most as many dead bytes as live ones, plus a constant. Each checkpoint
//! restores that bound, so it rewrites about as much as its own changes made obsolete, or less.

use std::collections::{BTreeMap, HashSet};

use crate::format::PackEntry;

/// Dead bytes that are never worth a rewrite.
pub(crate) const DEAD_BYTES_IGNORED: u64 = 4 << 20;
const SMALL_PACK_BYTES: u32 = 1 << 20;
/// The number of small packs that a part with few large ones may have.
pub(crate) const SMALL_PACKS_MAX: usize = 64;

/// Returns the bytes of a pack that the part no longer refers to.
fn dead_bytes(pack: &PackEntry) -> u64 {
    u64::from(pack.size - pack.live)
}

/// Returns the numbers of the packs whose live blobs should move to new packs.
pub(crate) fn victims(packs: &BTreeMap<u64, PackEntry>) -> HashSet<u64> {
    let mut victims = HashSet::new();
    let small = packs.iter().filter(|(_, pack)| pack.size < SMALL_PACK_BYTES);
    // A rewrite reads all pages, so a larger part does it less often.
    if small.clone().count() > SMALL_PACKS_MAX + packs.len() / 16 {
        victims.extend(small.map(|(number, _)| *number));
    }

    let live: u64 = packs.values().map(|pack| u64::from(pack.live)).sum();
    let mut rest: Vec<_> = packs.iter().filter(|(number, _)| !victims.contains(*number)).collect();
    let mut dead: u64 = rest.iter().map(|(_, pack)| dead_bytes(pack)).sum();

    // Rewrite the emptiest packs first, because they free the most for the least copying.
    rest.sort_by_key(|(_, pack)| (u64::from(pack.live) << 16) / u64::from(pack.size.max(1)));
    for (number, pack) in rest {
        if dead <= live + DEAD_BYTES_IGNORED {
            break;
        }
        dead -= dead_bytes(pack);
        victims.insert(*number);
    }
    victims
}

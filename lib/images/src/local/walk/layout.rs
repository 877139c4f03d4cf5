//! Turns the listings of a walk into a manifest.

use std::collections::{BTreeMap, BTreeSet};

use super::{Summary, WalkEntry, WalkError, synthetic};
use crate::local::manifest::{Kind, NewEntry, Writer};

/// Lays listings out breadth first and writes the manifest.
pub(super) fn lay_out(
    mut listings: Vec<Vec<WalkEntry>>,
    denied_inodes: &BTreeSet<(u64, u64)>,
    summary: &mut Summary,
) -> Result<Vec<u8>, WalkError> {
    let hard_linked = |found: &WalkEntry| {
        (found.kind == Kind::File && found.identity.links > 1 && found.identity.inode != 0)
            .then_some((found.identity.device, found.identity.inode))
    };
    for listing in &mut listings {
        let before = listing.len();
        listing.retain(|found| hard_linked(found).is_none_or(|id| !denied_inodes.contains(&id)));
        summary.denied += (before - listing.len()) as u64;
    }
    let mut names: BTreeMap<(u64, u64), (u32, u32)> = BTreeMap::new();
    for id in listings.iter().flatten().filter_map(hard_linked) {
        names.entry(id).or_insert((u32::MAX, 0)).1 += 1;
    }
    let index = |at: usize| u32::try_from(at).map_err(|_| WalkError::TooMany);
    let mut writer = Writer::default();
    let root = synthetic(b"", Kind::Folder, 0o755);
    let root_children = index(listings.first().map_or(0, Vec::len))?;
    writer.push(&new_entry(&root, 0, 1, root_children))?;
    // Pairs of a listing and its directory's index, in the order in which the directories were
    // written.
    let mut queue = std::collections::VecDeque::from([(0, 0)]);
    let mut written = 1;
    let mut next_child = 1 + root_children;
    while let Some((listing, parent)) = queue.pop_front() {
        for found in listings.get(listing).map(Vec::as_slice).unwrap_or_default() {
            let (first, number) = match found.kind {
                Kind::Folder => {
                    let children = index(listings.get(found.listing).map_or(0, Vec::len))?;
                    queue.push_back((found.listing, written));
                    let first = next_child;
                    next_child += children;
                    (first, children)
                }
                Kind::File => match hard_linked(found).and_then(|id| names.get_mut(&id)) {
                    Some((first, number)) => {
                        *first = (*first).min(written);
                        (*first, *number)
                    }
                    None => (written, 1),
                },
                Kind::Symlink => (0, 1),
            };
            writer.push(&new_entry(found, parent, first, number))?;
            written += 1;
            summary.entries += 1;
            if found.kind == Kind::File {
                summary.bytes += found.identity.size;
            }
        }
    }
    Ok(writer.finish()?)
}

fn new_entry(found: &WalkEntry, parent: u32, first: u32, number: u32) -> NewEntry<'_> {
    NewEntry {
        kind: found.kind,
        permissions: found.permissions,
        uid: found.uid,
        gid: found.gid,
        identity: found.identity,
        parent,
        first,
        number,
        name: &found.name,
        target: &found.target,
    }
}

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
    // A denied file must not be reachable under another name, so drop its hard links too.
    for listing in &mut listings {
        let before = listing.len();
        listing.retain(|entry| shared_inode(entry).is_none_or(|id| !denied_inodes.contains(&id)));
        summary.denied += (before - listing.len()) as u64;
    }

    // For each hard-linked inode: the index of its first entry, once that is written, and the
    // number of its names in the image.
    let mut names: BTreeMap<(u64, u64), (u32, u32)> = BTreeMap::new();
    for id in listings.iter().flatten().filter_map(shared_inode) {
        names.entry(id).or_insert((u32::MAX, 0)).1 += 1;
    }

    let mut writer = Writer::default();
    let root = synthetic(b"", Kind::Folder, 0o755);
    let root_children = checked_count(listings.first().map_or(0, Vec::len))?;
    writer.push(&new_entry(&root, 0, 1, root_children))?;

    // Pairs of a listing and its directory's index, in the order in which the directories were
    // written.
    let mut queue = std::collections::VecDeque::from([(0, 0)]);
    let mut next_index = 1;
    let mut next_child = 1 + root_children;
    while let Some((listing, parent)) = queue.pop_front() {
        for entry in listings.get(listing).map(Vec::as_slice).unwrap_or_default() {
            let (first, number) = match entry.kind {
                Kind::Folder => {
                    let children = checked_count(listings.get(entry.listing).map_or(0, Vec::len))?;
                    queue.push_back((entry.listing, next_index));
                    let first = next_child;
                    next_child += children;
                    (first, children)
                }
                Kind::File => match shared_inode(entry).and_then(|id| names.get_mut(&id)) {
                    Some((first, number)) => {
                        *first = (*first).min(next_index);
                        (*first, *number)
                    }
                    None => (next_index, 1),
                },
                Kind::Symlink => (0, 1),
            };

            writer.push(&new_entry(entry, parent, first, number))?;
            next_index += 1;
            summary.entries += 1;
            if entry.kind == Kind::File {
                summary.bytes += entry.identity.size;
            }
        }
    }

    Ok(writer.finish()?)
}

/// Returns the device and inode number of a file that has several hard links.
fn shared_inode(entry: &WalkEntry) -> Option<(u64, u64)> {
    let identity = &entry.identity;
    let is_shared = entry.kind == Kind::File && identity.links > 1 && identity.inode != 0;
    is_shared.then_some((identity.device, identity.inode))
}

fn checked_count(count: usize) -> Result<u32, WalkError> {
    u32::try_from(count).map_err(|_| WalkError::TooMany)
}

fn new_entry(entry: &WalkEntry, parent: u32, first: u32, number: u32) -> NewEntry<'_> {
    NewEntry {
        kind: entry.kind,
        permissions: entry.permissions,
        uid: entry.uid,
        gid: entry.gid,
        identity: entry.identity,
        parent,
        first,
        number,
        name: &entry.name,
        target: &entry.target,
    }
}

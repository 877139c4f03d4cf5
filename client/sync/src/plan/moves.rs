//! Recognises the files and directories that one side has moved.
//!
//! Sync still transfers a moved file as a deletion and a creation. But the deletion loses nothing, and
//! the ignored files of a renamed directory must follow it on the other side.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::decide::Side;
use towline_filesync::reconcile::{Step, below};
use towline_filesync::{Entry, Kind, TreePath};

use super::Steps;
use super::trees::Listings;
use crate::ledger::Origin;

/// The parts of a file's stamp that a rename preserves: its inode, size and modification time.
type Identity = (u64, u64, i64);

/// The user's files that the sandbox has moved.
#[derive(Debug, Default)]
pub(crate) struct MovedFiles {
    pub(crate) old_paths: BTreeSet<TreePath>,
    pub(crate) new_paths: BTreeSet<TreePath>,
}

/// A directory that one side has renamed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rename {
    pub(crate) from: TreePath,
    pub(crate) to: TreePath,
    /// It has no synced files, so only its inode suggests the rename. A new directory often reuses
    /// the inode of one that was just deleted.
    pub(crate) is_uncertain: bool,
}

impl MovedFiles {
    pub(crate) fn find(listings: Listings<'_>, unsettled: &BTreeSet<TreePath>) -> Self {
        let mut old_paths = gone_files(Side::Guest, listings, unsettled);
        old_paths.retain(|_, path| listings.origin(path) == Origin::User);
        let mut moved = Self::default();
        if old_paths.is_empty() {
            return moved;
        }

        // Deletions are deferred, so an earlier round may already have downloaded the new path.
        for (path, entry) in listings.guest {
            if let Some(old_path) = identity(entry).and_then(|identity| old_paths.get(&identity)) {
                moved.old_paths.insert((*old_path).clone());
                moved.new_paths.insert(path.clone());
            }
        }
        moved
    }
}

/// Returns the renames of the directories that a plan creates on the other side, innermost first.
pub(crate) fn renamed_directories(
    side: Side,
    listings: Listings<'_>,
    unsettled: &BTreeSet<TreePath>,
    steps: &Steps,
) -> Vec<Rename> {
    let tree = listings.of(side);
    let mut new_directories = BTreeSet::new();
    for (path, step) in steps {
        let is_applied = !matches!(step, Step::Held(_) | Step::Conflict | Step::Compare);
        if is_applied && is_directory(tree.get(path)) && !listings.bases.contains_key(path) {
            new_directories.insert(path);
        }
    }
    if new_directories.is_empty() || listings.bases.is_empty() {
        return Vec::new();
    }

    let mut renames = Vec::new();
    for ((from, to), moved_files) in count_moved_files(side, listings, unsettled, &new_directories)
    {
        let has_same_inode = match (listings.synced(side, &from), tree.get(&to)) {
            (Some(synced), Some(current)) => {
                synced.kind == Kind::Directory && synced.stamp.inode == current.stamp.inode
            }
            _ => false,
        };
        // The inode is not always enough. A directory's base keeps its first inode, even if the
        // directory was later deleted and created again.
        let has_moved_most =
            !is_directory(tree.get(&from)) && moved_files * 2 > count_synced_files(listings, &from);
        if has_same_inode || has_moved_most {
            renames.push(Rename { from, to, is_uncertain: false });
        }
    }
    renames.extend(renames_without_files(side, listings, unsettled, &new_directories));

    outermost_only(renames)
}

/// Counts the files that have moved from one directory to a new one, and kept their relative paths.
fn count_moved_files(
    side: Side,
    listings: Listings<'_>,
    unsettled: &BTreeSet<TreePath>,
    new_directories: &BTreeSet<&TreePath>,
) -> BTreeMap<(TreePath, TreePath), usize> {
    let old_paths = gone_files(side, listings, unsettled);
    let mut counts = BTreeMap::new();
    for path in unsettled {
        let identity = listings.of(side).get(path).and_then(identity);
        let Some(old_path) = identity.and_then(|identity| old_paths.get(&identity)) else {
            continue;
        };

        let mut from = (*old_path).clone();
        let mut to = path.clone();
        while from.name() == to.name() {
            let (Some(old_parent), Some(new_parent)) = (from.parent(), to.parent()) else { break };
            if !new_directories.contains(&new_parent) {
                break;
            }
            *counts.entry((old_parent.clone(), new_parent.clone())).or_default() += 1;
            from = old_parent;
            to = new_parent;
        }
    }
    counts
}

/// Returns the new directories that have the inode of a vanished one without synced files.
fn renames_without_files(
    side: Side,
    listings: Listings<'_>,
    unsettled: &BTreeSet<TreePath>,
    new_directories: &BTreeSet<&TreePath>,
) -> Vec<Rename> {
    let tree = listings.of(side);
    let by_inode: BTreeMap<u64, &TreePath> =
        new_directories.iter().map(|path| (tree[*path].stamp.inode, *path)).collect();

    let mut renames = Vec::new();
    for path in unsettled.iter().filter(|path| !tree.contains_key(*path)) {
        let Some(synced) = listings.synced(side, path) else { continue };
        if let Some(new_path) = by_inode.get(&synced.stamp.inode)
            && synced.kind == Kind::Directory
            && count_synced_files(listings, path) == 0
        {
            renames.push(Rename {
                from: path.clone(),
                to: (*new_path).clone(),
                is_uncertain: true,
            });
        }
    }
    renames
}

/// Drops the renames that follow from that of a parent, and those of a directory into itself.
fn outermost_only(mut renames: Vec<Rename>) -> Vec<Rename> {
    renames.sort();
    let mut outermost: Vec<Rename> = Vec::new();
    for rename in renames {
        let is_implied = outermost.iter().any(|outer| {
            !outer.is_uncertain
                && rename.from.renamed(&outer.from, &outer.to).as_ref() == Some(&rename.to)
        });
        if !is_implied && !rename.to.is_below(&rename.from) {
            outermost.push(rename);
        }
    }
    outermost.reverse();
    outermost
}

/// Returns the synced files that a side no longer has at their paths.
fn gone_files<'a>(
    side: Side,
    listings: Listings<'_>,
    unsettled: &'a BTreeSet<TreePath>,
) -> BTreeMap<Identity, &'a TreePath> {
    let mut old_paths = BTreeMap::new();
    for path in unsettled.iter().filter(|path| !listings.of(side).contains_key(*path)) {
        if let Some(identity) = listings.synced(side, path).as_ref().and_then(identity) {
            old_paths.insert(identity, path);
        }
    }
    old_paths
}

fn count_synced_files(listings: Listings<'_>, directory: &TreePath) -> usize {
    let paths = below(listings.bases, directory);
    paths.filter(|path| listings.bases[*path].kind() == Kind::File).count()
}

fn identity(entry: &Entry) -> Option<Identity> {
    let stamp = entry.stamp;
    if entry.kind == Kind::File && stamp.inode != 0 {
        Some((stamp.inode, stamp.size, stamp.mtime_ns))
    } else {
        None
    }
}

fn is_directory(entry: Option<&Entry>) -> bool {
    entry.is_some_and(|entry| entry.kind == Kind::Directory)
}

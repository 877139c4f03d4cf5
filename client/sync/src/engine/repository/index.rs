//! Merges indexes path by path, and adapts the laptop's index to the sandbox's files.
//!
//! Pure. The sandbox's index file is never copied, because git trusts its cached file status and
//! its flags, which could hide a change from `git status`. `flags.rs` merges the flags.

use std::collections::{BTreeMap, BTreeSet};

use ring::digest;
use towline_filesync::Stamp;
use towline_filesync::git_index::{Index, StagedObject, edit_cached_status};
use towline_proto::v1;

use super::snapshot::Versions;

/// The stages of each path. A path without any is not in the index.
pub(super) type Staged = BTreeMap<Vec<u8>, Vec<StagedObject>>;

/// The mode of a directory that a sparse index lists in place of its files.
const SPARSE_DIRECTORY: u32 = 0o40000;

pub(super) fn staged(index: Option<&Index>) -> Staged {
    let mut staged = Staged::new();
    for (path, object) in index.into_iter().flat_map(Index::objects) {
        staged.entry(path.to_vec()).or_default().push(object);
    }
    staged
}

/// Returns the directories of sparse indexes that are not the same in all three versions.
pub(super) fn differing_directories(indexes: &Versions<Staged>) -> BTreeSet<Vec<u8>> {
    let all = indexes.all().into_iter().flatten();
    let directories = all.filter(|(_, stages)| stages[0].mode == SPARSE_DIRECTORY);
    let differing = directories.filter(|(path, stages)| {
        indexes.all().iter().any(|index| index.get(*path) != Some(stages))
    });
    differing.map(|(path, _)| path.clone()).collect()
}

/// The changes that bring the sandbox's index to the laptop.
#[derive(Debug, Default)]
pub(super) struct Merged {
    pub(super) updates: Staged,
    /// Both sides staged different content for some path. The laptop's stays.
    pub(super) has_collision: bool,
}

/// Merges the indexes. If the laptop has staged nothing since the last sync, it takes every
/// difference, also one that an earlier merge had to leave out.
pub(super) fn merge(indexes: &Versions<Staged>, has_laptop_staged: bool) -> Merged {
    let mut merged = Merged::default();
    let paths: BTreeSet<&Vec<u8>> = indexes.all().into_iter().flat_map(Staged::keys).collect();
    for path in paths {
        let stages = indexes.map(|index| index.get(path).map_or(&[][..], Vec::as_slice));
        if stages.laptop == stages.guest {
            continue;
        }

        // Flags are merged separately, so they do not count as content.
        let mut contents = stages.map(|stages| {
            stages
                .iter()
                .map(|object| StagedObject { skips_worktree: false, ..object.clone() })
                .collect::<Vec<_>>()
        });
        if !has_laptop_staged {
            contents.base.clone_from(&contents.laptop);
        }
        if contents.is_new_in_guest() && contents.is_new_on_laptop() {
            merged.has_collision = true;
        } else if contents.is_new_in_guest() {
            merged.updates.insert(path.clone(), contents.guest);
        }
    }
    merged
}

/// Returns a copy of the laptop's index with the status of the sandbox's files. Without it,
/// `git merge --abort` and the like refuse to replace files that are "not uptodate".
/// `synced` returns the laptop's and the sandbox's stamp of a file whose content they share.
pub(super) fn for_guest(
    index: &[u8],
    owner: v1::FilesOwner,
    synced: impl Fn(&[u8]) -> Option<(Stamp, Stamp)>,
) -> Vec<u8> {
    let mut copy = index.to_vec();
    let checksum_size = edit_cached_status(&mut copy, |path, status| {
        let [ctime, ctime_ns, mtime, mtime_ns, device, inode, mode, _, _, size] = *status;
        let cached = [ctime, ctime_ns, mtime, mtime_ns, inode, size];
        // A status is rewritten only if git has cached exactly the local version that was synced.
        if let Some((laptop, guest)) = synced(path)
            && fields(laptop) == cached
            && guest.mtime_ns == laptop.mtime_ns
        {
            let [ctime, ctime_ns, _, _, inode, _] = fields(guest);
            *status =
                [ctime, ctime_ns, mtime, mtime_ns, device, inode, mode, owner.uid, owner.gid, size];
        }
    });

    // The index ends with a checksum of its content, whose size identifies the algorithm.
    if let Some(size) = checksum_size {
        let algorithm =
            if size == 20 { &digest::SHA1_FOR_LEGACY_USE_ONLY } else { &digest::SHA256 };
        let (content, checksum) = copy.split_at_mut(index.len() - size);
        checksum.copy_from_slice(digest::digest(algorithm, content).as_ref());
    }
    copy
}

/// Returns a stamp as an index caches it: change time, modification time, inode and size.
#[expect(clippy::cast_possible_truncation, reason = "git truncates them too")]
fn fields(stamp: Stamp) -> [u32; 6] {
    let [ctime, ctime_ns] = split_time(stamp.ctime_ns);
    let [mtime, mtime_ns] = split_time(stamp.mtime_ns);
    [ctime, ctime_ns, mtime, mtime_ns, stamp.inode as u32, stamp.size as u32]
}

/// Splits a time into seconds and nanoseconds.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "git truncates them too"
)]
fn split_time(time_ns: i64) -> [u32; 2] {
    [(time_ns / 1_000_000_000) as u32, (time_ns % 1_000_000_000) as u32]
}

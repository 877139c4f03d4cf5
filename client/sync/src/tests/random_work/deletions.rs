//! The files that a generated test has deleted for good, and that must therefore never come back.
//!
//! An edit wins over a deletion, so a deletion counts only if the other side leaves that part of the
//! tree alone until both agree again. A part is everything under one top-level name.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{paths, text};

/// The index of the sandbox's side. The laptop's is 0.
const GUEST: usize = 1;

/// For each path of a side: the number in it, its mode and its inode.
type Look = BTreeMap<PathBuf, (Option<u32>, u32, u64)>;

#[derive(Default)]
pub(super) struct Deletions {
    /// For each side: the parts that it has edited since both agreed.
    edited: [BTreeSet<OsString>; 2],
    /// For each side: the files that it has deleted since then, with their numbers.
    deleted: [BTreeSet<(PathBuf, u32)>; 2],
    /// The sandbox has files that it has not flushed.
    is_unflushed: bool,
    /// It has restarted with those. Sync takes a missing one for lost, and uploads it again.
    has_guest_crashed: bool,
}

impl Deletions {
    pub(super) fn look(side: &Path) -> Look {
        let mut look = Look::new();
        for path in paths(side) {
            let at = side.join(&path);
            let metadata = at.symlink_metadata().unwrap();
            look.insert(path, (text(&at), metadata.mode(), metadata.ino()));
        }
        look
    }

    /// Records what one edit has done to a side.
    pub(super) fn note_edit(&mut self, side: usize, before: &Look, sides: [&Path; 2]) {
        let after = Self::look(sides[side]);
        let other = 1 - side;
        for path in before.keys().chain(after.keys()) {
            if before.get(path) == after.get(path) {
                continue;
            }

            let part = part_of(path);
            self.deleted[other].retain(|(deleted, _)| part_of(deleted) != part);
            self.deleted[side].retain(|(deleted, _)| deleted != path);
            if let Some((Some(number), ..)) = before.get(path)
                && !after.contains_key(path)
                && !self.edited[other].contains(&part)
            {
                self.deleted[side].insert((path.clone(), *number));
            }
            self.edited[side].insert(part);
        }
    }

    pub(super) fn note_unflushed(&mut self) {
        self.is_unflushed = true;
    }

    pub(super) fn note_flushed(&mut self) {
        self.is_unflushed = false;
    }

    pub(super) fn note_guest_restart(&mut self) {
        self.has_guest_crashed |= self.is_unflushed;
    }

    /// Requires the deleted files to be gone from both sides, which agree again.
    pub(super) fn check(&mut self, sides: [&Path; 2]) {
        if self.has_guest_crashed {
            self.deleted[GUEST].clear();
        }
        for (path, number) in self.deleted.iter().flatten() {
            for side in sides {
                assert_ne!(text(&side.join(path)), Some(*number), "{} is back", path.display());
            }
        }
        *self = Self { is_unflushed: self.is_unflushed, ..Self::default() };
    }
}

fn part_of(path: &Path) -> OsString {
    path.iter().next().unwrap().to_owned()
}

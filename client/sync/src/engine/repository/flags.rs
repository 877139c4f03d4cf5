//! Merges the flags with which an index tells git not to look at a file.
//!
//! Pure. A flag on a file that exists could hide the sandbox's changes from `git status`, so it needs
//! the user's acceptance. A flag on a missing file only says that the file was not deleted.

use std::collections::BTreeSet;

use towline_filesync::git_index::Index;

use super::index::Staged;
use super::snapshot::Versions;

/// Paths in a working tree.
pub(super) type Names = BTreeSet<Vec<u8>>;

/// A flag of a path in an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flag {
    SkipWorktree,
    AssumeUnchanged,
}

impl Flag {
    /// Returns the option of `git update-index` that sets or clears the flag.
    pub(super) fn option(self, is_set: bool) -> &'static str {
        match (self, is_set) {
            (Self::SkipWorktree, true) => "--skip-worktree",
            (Self::SkipWorktree, false) => "--no-skip-worktree",
            (Self::AssumeUnchanged, true) => "--assume-unchanged",
            (Self::AssumeUnchanged, false) => "--no-assume-unchanged",
        }
    }
}

/// The paths that have one flag, before and after a merge.
#[derive(Debug)]
pub(super) struct Flagged {
    pub(super) flag: Flag,
    /// Those in the laptop's index.
    pub(super) before: Names,
    pub(super) after: Names,
}

impl Flagged {
    /// Merges one flag. If the laptop has staged nothing since the last sync, it takes the sandbox's.
    pub(super) fn merge(flag: Flag, sides: Versions<Names>, has_laptop_staged: bool) -> Self {
        let Versions { base, laptop, mut guest } = sides;
        if has_laptop_staged {
            guest.retain(|name| laptop.contains(name) || !base.contains(name));
            guest.extend(laptop.difference(&base).cloned());
        }
        Self { flag, before: laptop, after: guest }
    }

    /// Returns the paths on which the flag must be set or cleared after the index got these updates.
    /// An updated path has lost its flags.
    pub(super) fn to_change<'a>(&'a self, is_set: bool, updates: &Staged) -> Vec<&'a [u8]> {
        let names: Vec<&Vec<u8>> = if is_set {
            let missing_flag = self.after.iter().filter(|name| match updates.get(*name) {
                Some(stages) => stages.iter().any(|object| object.stage == 0),
                None => !self.before.contains(*name),
            });
            missing_flag.collect()
        } else {
            self.before
                .difference(&self.after)
                .filter(|name| !updates.contains_key(*name))
                .collect()
        };
        names.into_iter().map(Vec::as_slice).collect()
    }
}

/// Returns the paths that git does not expect in the working tree.
pub(super) fn skipped(index: &Staged) -> Names {
    let flagged =
        index.iter().filter(|(_, stages)| stages.iter().any(|object| object.skips_worktree));
    flagged.map(|(name, _)| name.clone()).collect()
}

/// Returns the paths that git assumes to be unchanged.
pub(super) fn assumed_unchanged(index: Option<&Index>) -> Names {
    index.into_iter().flat_map(Index::assumed_unchanged).map(<[u8]>::to_vec).collect()
}

/// The paths that an index leaves out of the working tree. In a sparse index, a name with a final
/// slash stands for all files in that directory.
#[derive(Debug)]
pub(super) struct Skipped(Names);

impl Skipped {
    pub(super) fn of(index: Option<&Index>) -> Self {
        let objects = index.into_iter().flat_map(Index::objects);
        let flagged = objects.filter(|(_, object)| object.skips_worktree);
        Self(flagged.map(|(name, _)| name.to_vec()).collect())
    }

    pub(super) fn contains(&self, name: &[u8]) -> bool {
        let mut slashes = (0..name.len()).filter(|at| name[*at] == b'/');
        self.0.contains(name) || slashes.any(|at| self.0.contains(&name[..=at]))
    }
}

/// Returns whether the sandbox's index has a flag that the laptop's lacks.
pub(super) fn has_more_flags(
    guest: Option<&Index>,
    laptop: impl FnOnce() -> Option<Index>,
) -> bool {
    let in_guest = flagged_names(guest);
    if in_guest.iter().all(Names::is_empty) {
        return false;
    }
    let on_laptop = flagged_names(laptop().as_ref());
    in_guest.iter().zip(&on_laptop).any(|(remote, local)| !remote.is_subset(local))
}

/// Returns the paths that an index skips, and those that it assumes to be unchanged.
fn flagged_names(index: Option<&Index>) -> [Names; 2] {
    [Skipped::of(index).0, assumed_unchanged(index)]
}

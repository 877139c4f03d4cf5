//! The files that the deletion guard protects. `towline_filesync::reconcile` applies the guard.

use std::collections::BTreeSet;

use towline_filesync::dependencies::Dependencies;
use towline_filesync::reconcile::{MASS_DELETION_FILES, Step, below};
use towline_filesync::{Kind, TreePath, guard};

use super::Steps;
use super::trees::Listings;
use crate::ledger::{Deletions, Origin};

/// Number of the user's files that a sandbox can delete during a command, or a tenth of them if that
/// is more. Further deletions wait for the command's end, when a mass deletion can be detected.
const REMOVED_MAX: usize = 100;

/// Returns whether a path is outside every `.git`.
pub(crate) fn is_working_file(path: &TreePath) -> bool {
    path.components().all(|name| name != b".git")
}

/// The inputs of the deletion guard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeletionGuard<'a> {
    pub(crate) listings: Listings<'a>,
    pub(crate) counts: &'a Deletions,
    /// The paths whose deletion the user was told is held.
    pub(crate) held: &'a BTreeSet<TreePath>,
    /// The files that the sandbox has moved to another path.
    pub(crate) moved: &'a BTreeSet<TreePath>,
    pub(crate) dependencies: &'a Dependencies,
}

impl DeletionGuard<'_> {
    /// Returns whether a synced file is the user's work, of which its deletion would leave no copy.
    pub(crate) fn protects(&self, path: &TreePath) -> bool {
        let is_file =
            self.listings.bases.get(path).is_some_and(|base| base.kind() != Kind::Directory);
        is_file
            && self.listings.origin(path) == Origin::User
            && !self.moved.contains(path)
            && !self.dependencies.contains(path)
            && !self.is_kept_by_git(path)
    }

    /// Counts the protected files that the folder still has from before the command.
    pub(crate) fn files(&self) -> usize {
        if let Some(working_files) = self.working_files_if_most_are_deleted() {
            return working_files;
        }

        let protected = self.listings.bases.keys().filter(|path| self.protects(path)).count();
        protected.saturating_sub(self.counts.files_added)
    }

    /// Like [`Self::files`], but without those in any `.git`, if the sandbox has deleted more than half.
    ///
    /// A repository can have many more files than its checkout, for example before its first `git gc`.
    /// Among all of those, the loss of every working file would not look like a mass deletion.
    fn working_files_if_most_are_deleted(&self) -> Option<usize> {
        let mut files = 0_usize;
        let mut deleted = self.counts.files_removed;
        for path in self.listings.bases.keys() {
            if is_working_file(path) && self.protects(path) {
                files += 1;
                deleted += usize::from(!self.listings.guest.contains_key(path));
            }
        }

        let files = files.saturating_sub(self.counts.files_added);
        let at_start = files + self.counts.files_removed;
        if at_start >= MASS_DELETION_FILES && deleted * 2 > at_start { Some(files) } else { None }
    }

    /// Returns whether a plan's deletions exceed the limit during a command.
    pub(crate) fn is_bulk(&self, steps: &Steps) -> bool {
        let removals = steps.iter().filter(|(_, step)| **step == Step::RemoveLaptop);
        let removed_earlier = self.counts.files_removed;
        let removed = removed_earlier + removals.filter(|(path, _)| self.protects(path)).count();
        removed > REMOVED_MAX && removed * 10 > self.files() + removed_earlier
    }

    /// Returns whether git has a copy of a file that the sandbox deleted: it was in the previous
    /// commit, or it is a loose object in a repository with packs, as after `git gc`.
    fn is_kept_by_git(&self, path: &TreePath) -> bool {
        if self.counts.kept_by_git.contains(path) {
            return true;
        }
        guard::packs_of_loose(path).is_some_and(|packs| {
            below(self.listings.guest, &packs).any(|file| file.name().ends_with(b".pack"))
        })
    }
}

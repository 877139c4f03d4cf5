//! Adapts the steps of single files, so that the repositories of Jujutsu, Mercurial, git-annex and
//! the like stay sound. `towline_filesync::guard` knows which of their files are data.

use std::collections::BTreeSet;

use towline_filesync::guard::vcs::{self, Vcs};
use towline_filesync::guard::{self, Held};
use towline_filesync::reconcile::{Step, below};
use towline_filesync::{Entry, Kind, TreePath};

use super::{Inputs, Steps, is_accepted};
use crate::paths::ancestors;

impl Inputs<'_> {
    pub(super) fn protect_other_repositories(&self, steps: &mut Steps) {
        let mut diverged = BTreeSet::new();
        for (path, step) in steps.iter_mut() {
            match *step {
                Step::Adopt | Step::Forget => {}
                _ if self.is_in_ignored_jujutsu(path) => *step = Step::Held(Held::UpOnly),
                Step::RemoveLaptop if self.is_in_missing_repository(path) => {
                    *step = Step::Held(Held::Tool);
                }
                Step::RemoveLaptop if self.lacks_next_head(path) => {
                    *step = Step::Held(Held::UpOnly);
                }
                Step::ToLaptop(_) if self.is_unexamined_annex_ref(path) => {
                    *step = Step::Held(Held::Git);
                }
                Step::ToGuest(_) if self.is_annex_index(path) => *step = Step::Held(Held::UpOnly),
                Step::Conflict => {
                    diverged.extend(repository_of_store_file(path));
                    *step = self.resolve_jujutsu_conflict(path).unwrap_or(Step::Conflict);
                }
                _ => {}
            }
        }

        for directory in &diverged {
            self.keep_local_history(directory, steps);
        }
    }

    /// Returns whether a path is in a `.jj` whose content the sandbox ignores, as older guest agents do.
    /// Nothing may sync there, because Jujutsu's old head would be deleted and its new one never arrive.
    fn is_in_ignored_jujutsu(&self, path: &TreePath) -> bool {
        let Some((Vcs::Jujutsu, directory)) = vcs::control_directory(path) else { return false };
        directory.join(b"repo").is_ok_and(|store| self.ignored_remotely.contains(&store))
    }

    /// Returns whether a path is in a guarded directory of a repository that the sandbox has removed.
    /// The data must then wait together with the settings.
    fn is_in_missing_repository(&self, path: &TreePath) -> bool {
        let Some((_, inside)) = vcs::split(path) else { return false };
        !is_accepted(self.accepted, path)
            && ancestors(path).take(inside.len()).any(|directory| {
                !self.listings.guest.contains_key(&directory)
                    && guard::guarded(&directory, |_| false).is_some()
            })
    }

    /// Returns whether a path is a head of Jujutsu's, and the sandbox lists none that replaces it. Jujutsu
    /// cannot open a repository without one.
    fn lacks_next_head(&self, path: &TreePath) -> bool {
        path.parent().is_some_and(|heads| {
            heads.as_bytes().ends_with(b".jj/repo/op_heads/heads")
                && self.listings.guest.contains_key(&heads)
                && below(self.listings.guest, &heads).next().is_none()
        })
    }

    /// Returns whether a file stores refs of a repository that uses git-annex. Such a file has a step
    /// only if the repository syncs as plain files, and then nothing examines the branch `git-annex`.
    fn is_unexamined_annex_ref(&self, path: &TreePath) -> bool {
        let Some(directory) = guard::git_directory(path) else { return false };
        let entry = path.components().nth(directory.depth());

        matches!(entry, Some(b"refs" | b"packed-refs" | b"reftable"))
            && self.has_local_entry(&directory, b"annex")
            && !is_accepted(self.accepted, path)
            && !self.admitted.contains(path)
    }

    /// Returns whether a path is git-annex's index in a submodule, which each side keeps for itself. By
    /// its name alone, it could also be the index of a submodule whose name ends in `annex`.
    fn is_annex_index(&self, path: &TreePath) -> bool {
        path.as_bytes().ends_with(b"/annex/index")
            && guard::goes_up_only(path)
            && path.parent().is_some_and(|annex| !self.has_local_entry(&annex, b"HEAD"))
    }

    fn has_local_entry(&self, directory: &TreePath, name: &[u8]) -> bool {
        directory.join(name).is_ok_and(|path| self.listings.laptop.contains_key(&path))
    }

    /// Lets the laptop's version win where Jujutsu has recorded the working copy or indexed an operation
    /// on both sides. The work is in the operations, which Jujutsu merges by itself.
    fn resolve_jujutsu_conflict(&self, path: &TreePath) -> Option<Step> {
        let (Vcs::Jujutsu, inside) = vcs::split(path)? else { return None };
        let local = self.listings.laptop.get(path)?;
        let remote = self.listings.guest.get(path)?;

        let is_derived = matches!(inside[..], [b"working_copy", _] | [b"repo", b"index", _, _]);
        if is_derived && is_file(local) && is_file(remote) {
            Some(Step::ToGuest(local.mode))
        } else {
            None
        }
    }

    /// Makes conflict copies of all the sandbox's changes to a control directory. Mercurial's files refer
    /// to each other by the positions of revisions, so a mix of two histories would be corrupt.
    fn keep_local_history(&self, directory: &TreePath, steps: &mut Steps) {
        let paths: Vec<TreePath> = below(steps, directory).cloned().collect();
        for path in paths {
            let is_remote_file = self.listings.guest.get(&path).is_some_and(is_file);
            let step = match (steps[&path], self.listings.laptop.get(&path)) {
                (Step::ToLaptop(_), _) if is_remote_file => Step::Conflict,
                (Step::RemoveLaptop, Some(local)) => Step::ToGuest(local.mode),
                _ => continue,
            };
            steps.insert(path, step);
        }
    }
}

/// For a file in the store of Mercurial or Sapling, returns the control directory.
fn repository_of_store_file(path: &TreePath) -> Option<TreePath> {
    let (vcs, directory) = vcs::control_directory(path)?;
    let is_in_store = path.components().nth(directory.depth()) == Some(b"store");
    if is_in_store && matches!(vcs, Vcs::Mercurial | Vcs::Sapling) { Some(directory) } else { None }
}

fn is_file(entry: &Entry) -> bool {
    entry.kind == Kind::File
}

//! Protects the checkouts of a repository that lie outside the folder.
//!
//! The sandbox gets their `HEAD` and index, so that git there knows which branches and objects are in
//! use. That state is upload-only: the user, or another sandbox, is working with it.

use std::collections::BTreeSet;
use std::time::Duration;

use towline_filesync::direction::SyncDirection;
use towline_filesync::guard::{self, Held};
use towline_filesync::outer::{is_borrowed, owner_of};
use towline_filesync::reconcile::{Step, below};
use towline_filesync::tree::Scan;
use towline_filesync::{Entry, TreePath};

use super::find::{Repository, git_directory_of, inner_bytes, linked_prefixes, path_in};
use super::snapshot::split_checkout;
use crate::engine::Engine;
use crate::git::outer::without_dots;
use crate::git::worktree;
use crate::plan::{RoundMode, Steps};
use crate::request::Direction;

/// A lock that is older belongs to a long or a dead command, and no barrier waits for it.
const FRESH_LOCK_AGE: Duration = Duration::from_secs(2);

/// The step of a change that stays in the sandbox, without a message.
const UPLOAD_ONLY: Step = Step::Held(Held::OneWay(SyncDirection::Up));

/// The shared files of an outer repository whose changes are held. The first decides which files of the
/// other checkouts their sandboxes get, and the second can hide commits from a review.
const REVIEWED: [&[u8]; 2] = [b".git/info/exclude", b".git/shallow"];

/// The prefixes of some checkouts of a repository.
pub(super) type Prefixes = BTreeSet<Vec<u8>>;

impl Engine {
    /// Returns the laptop's checkouts of a git directory whose working trees are outside the folder.
    pub(super) fn outside_checkouts(&self, directory: &TreePath, local: &Scan) -> Prefixes {
        let grafts = &self.folder.git.grafts;
        let mut prefixes = linked_prefixes(directory, &local.entries);
        prefixes.retain(|prefix| {
            let gitdir = path_in(directory, [prefix, &b"gitdir"[..]].concat());
            let dot_git = gitdir.and_then(|gitdir| {
                worktree::path_in(&grafts.on_disk(gitdir.as_path()), b"").ok()?
            });
            !dot_git.is_some_and(|dot_git| without_dots(&dot_git).starts_with(&self.folder.path))
        });

        if let Some(own) = grafts.checkout_in(directory) {
            prefixes.insert(Vec::new());
            prefixes.remove(&own.prefix);
        }
        prefixes
    }

    /// Returns whether git has a lock on either side. One that concerns only a checkout outside the
    /// folder does not count: `git commit` keeps it for as long as its editor is open.
    pub(crate) fn is_git_locked(&self, local: &Scan) -> bool {
        self.remote.is_git_locked || self.local_locks(local).next().is_some()
    }

    fn local_locks<'a>(&'a self, local: &'a Scan) -> impl Iterator<Item = &'a TreePath> {
        local.git_locks().filter(|lock| {
            let Some(directory) = git_directory_of(lock, local) else { return true };
            let outside = self.outside_checkouts(&directory, local);
            !local.ways.hides(lock) && !is_borrowed(lock) && !belongs_to(&outside, &directory, lock)
        })
    }

    /// Returns whether the last round left a shared repository unsynced, probably because a command in
    /// another checkout was changing it. Such a command ends soon, so a barrier should try again.
    pub(crate) fn is_repository_contended(&self) -> bool {
        if !self.repositories.is_shared {
            return false;
        }

        let has_fresh_lock = self.local_locks(self.folder.listing.scan()).any(|lock| {
            let metadata = self.folder.git.grafts.on_disk(lock.as_path()).symlink_metadata();
            let age = metadata.ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
            age.is_none_or(|age| age < FRESH_LOCK_AGE)
        });
        has_fresh_lock && !self.repositories.are_synced()
            || self.pending.raced.iter().any(|path| guard::git_directory(path).is_some())
    }

    /// Adapts the steps in the folder's `.git` if others use that repository too. `arriving` has the git
    /// directories of the new checkouts that the user has accepted.
    pub(super) fn protect_other_checkouts(
        &self,
        steps: &mut Steps,
        arriving: &[TreePath],
        local: &Scan,
        mode: RoundMode,
    ) {
        let Ok(directory) = TreePath::from_bytes(b".git") else { return };
        let mut paths: Vec<TreePath> = below(steps, &directory).cloned().collect();
        let grafts = &self.folder.git.grafts;
        let is_outer = grafts.checkout.is_some();
        if is_outer && steps.contains_key(&directory) {
            paths.push(directory.clone());
        }
        if paths.is_empty() {
            return;
        }

        let outside = self.outside_checkouts(&directory, local);
        if outside.is_empty() && !grafts.is_active() {
            return;
        }

        // Without its `HEAD`, the sandbox's copy is no repository, and its refs would sync as plain files.
        let is_shared = is_outer || !outside.is_empty();
        let is_damaged = is_shared && self.repository_at(&directory, local).is_none();

        for path in paths {
            // A submodule that the sandbox has just checked out has no working tree here yet.
            let is_of_new_checkout = steps[&path] == Step::Held(Held::PartOfOperation)
                || arriving.iter().any(|directory| path.is_below(directory));

            let local_entry = local.entries.get(&path);
            let is_of_others = path == directory
                || belongs_to(&outside, &directory, &path) && !is_main_config(&path)
                || !is_of_new_checkout && self.is_in_submodule_elsewhere(&path, local);
            let is_missing_part = is_damaged && !self.ledger.guest().contains_key(&path);

            let needs_review = is_of_others
                || is_damaged && (is_outer || guard::waits_for_git(&path))
                || is_outer && REVIEWED.contains(&path.as_bytes());
            let is_allowed = self.guards.accepts(&path)
                || self.repositories.admissions.admits(&path, self.ledger.guest().get(&path));

            let step = steps[&path];
            if is_borrowed(&path) || is_outer && (is_of_others || is_missing_part) {
                steps.insert(path, upload_only(step, local_entry, mode));
            } else if needs_review && changes_laptop(step) && !is_allowed {
                steps.insert(path, Step::Held(Held::Git));
            }
        }
    }

    /// Returns whether a path is in the git directory of a submodule that a subdirectory's sandbox does
    /// not have checked out.
    fn is_in_submodule_elsewhere(&self, path: &TreePath, local: &Scan) -> bool {
        if self.folder.git.grafts.subdirectory().is_empty() {
            return false;
        }
        let submodule = git_directory_of(path, local).filter(|directory| directory.depth() > 1);
        let index = submodule.and_then(|directory| directory.join(b"index").ok());
        index.is_some_and(|index| self.folder.git.top_of(&index).is_none())
    }
}

/// Returns whether the sandbox's copy of a checkout outside the folder is out of date or missing. Its
/// `git gc` then cannot know the objects which that checkout needs.
pub(super) fn is_view_outdated(repository: &Repository, steps: &Steps) -> bool {
    below(steps, &repository.directory).any(|path| {
        belongs_to(&repository.outside, &repository.directory, path)
            && matches!(path.name(), b"HEAD" | b"index" | b"gitdir")
            && !matches!(steps[path], Step::Adopt | Step::Forget | Step::RemoveGuest)
    })
}

/// Returns whether a path in a git directory is the state of one of these checkouts, or a directory that
/// leads to it.
fn belongs_to(checkouts: &Prefixes, directory: &TreePath, path: &TreePath) -> bool {
    let Some(inner) = inner_bytes(directory, path) else { return false };
    let as_directory = [inner, b"/"].concat();
    match split_checkout(&as_directory) {
        (prefix, b"") => checkouts.contains(prefix),
        (b"", b"worktrees/") => checkouts.iter().any(|prefix| !prefix.is_empty()),
        _ => owner_of(inner).is_some_and(|prefix| checkouts.contains(prefix)),
    }
}

/// Returns whether this is the main checkout's own configuration. Git moves settings there from the
/// shared one, whichever worktree it runs in, so both must be reviewed together.
fn is_main_config(path: &TreePath) -> bool {
    path.as_bytes() == b".git/config.worktree"
}

fn changes_laptop(step: Step) -> bool {
    matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop)
}

/// Returns the step for a path that only the laptop may change.
///
/// The sandbox's change is undone before its next command, and not at once. A running `git gc` may have
/// acted on it, and [`is_view_outdated`] must still show that when its removals arrive.
fn upload_only(step: Step, local: Option<&Entry>, mode: RoundMode) -> Step {
    let undo = local.map_or(Step::RemoveGuest, |entry| Step::ToGuest(entry.mode));
    match (step, local) {
        (Step::Adopt | Step::Forget | Step::Compare | Step::RemoveGuest, _) => step,
        (Step::ToGuest(_) | Step::Conflict, _) => undo,
        (Step::Mode(_), Some(entry)) => Step::Mode(entry.mode),
        _ if mode == RoundMode::Barrier(Direction::Up) => undo,
        _ => UPLOAD_ONLY,
    }
}

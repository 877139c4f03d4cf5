//! Decides the steps of a round. Pure: every input is a value that the engine has observed.
//!
//! The rules for single paths and for trees are in `towline_filesync::reconcile`. This module adds
//! those that depend on the ledger and on the sandbox's policy.

pub(crate) mod defer;
pub(crate) mod deletions;
pub(crate) mod moves;
pub(crate) mod one_way;
mod other_repositories;
pub(crate) mod trees;

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::decide::Side;
use towline_filesync::dependencies::Dependencies;
use towline_filesync::direction::{DirectionRules, SyncDirection};
use towline_filesync::guard::Held;
use towline_filesync::reconcile::groups::group_of;
use towline_filesync::reconcile::{PlanContext, Recorded, Step, reconcile_recorded};
use towline_filesync::{Kind, TreePath};

use self::deletions::DeletionGuard;
use self::trees::{Listings, Trees};
use crate::ledger::Gap;
use crate::request::Direction;

/// The planned action for each path, parents first.
pub(crate) type Steps = BTreeMap<TreePath, Step>;

/// The part of a plan that a round applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoundMode {
    /// Defer deletions and files open for writing, which may be part of an unfinished operation.
    Live,
    /// The folder is idle: apply everything except bulk deletions.
    Idle,
    /// Everything, for a barrier.
    Barrier(Direction),
}

impl RoundMode {
    pub(crate) fn is_barrier(self) -> bool {
        matches!(self, Self::Barrier(_))
    }
}

/// All that a plan depends on.
#[derive(Debug)]
pub(crate) struct Inputs<'a> {
    pub(crate) mode: RoundMode,
    pub(crate) listings: Listings<'a>,
    /// The paths on which the sides may disagree.
    pub(crate) unsettled: &'a BTreeSet<TreePath>,
    /// The paths that must stay as they are on both sides.
    pub(crate) excluded: &'a BTreeSet<TreePath>,
    /// The first paths that the sandbox has reported as ignored.
    pub(crate) ignored_remotely: &'a [TreePath],
    /// The one-way rules, and those of the policy.
    pub(crate) path_rules: &'a DirectionRules,
    pub(crate) deletion_guard: DeletionGuard<'a>,
    /// The user has accepted the guarded changes at and below these paths.
    pub(crate) accepted: &'a [TreePath],
    /// The guarded files of repositories whose changes were found to be harmless.
    pub(crate) admitted: BTreeSet<TreePath>,
    /// The `gitdir` files of the linked worktrees that both sides have.
    pub(crate) shared_worktrees: BTreeSet<TreePath>,
    /// A git command has taken a lock on either side.
    pub(crate) is_git_locked: bool,
    /// The dependency directories in which the local installation replaces the sandbox's.
    pub(crate) replacing: &'a Dependencies,
    /// The dependency directories that the sandbox owns.
    pub(crate) owned_by_sandbox: Dependencies,
    /// No change may reach the folder.
    pub(crate) is_upload_only: bool,
}

/// Returns the steps that make both sides agree.
///
/// A [`Step::Compare`] asks for more input: the engine reads those files and plans again.
pub(crate) fn steps(inputs: &Inputs<'_>) -> Steps {
    let mut trees = Trees::new(inputs.listings, inputs.unsettled, inputs.excluded);
    trees.remove_hidden(inputs.path_rules);

    let deletion_guard = &inputs.deletion_guard;
    let context = PlanContext {
        git_locked: inputs.is_git_locked,
        accepted: &|path| is_accepted(inputs.accepted, path) || inputs.admitted.contains(path),
        files: &|| deletion_guard.files(),
        removed: deletion_guard.counts.files_removed,
        kept_by_git: &|path| !deletion_guard.protects(path),
        ways: inputs.path_rules,
        // One-way files that were deleted at their destination are transferred again only at a barrier.
        brings_back: match inputs.mode {
            RoundMode::Barrier(Direction::Up) => Some(SyncDirection::Up),
            RoundMode::Barrier(Direction::Down) => Some(SyncDirection::Down),
            RoundMode::Live | RoundMode::Idle => None,
        },
        has_worktree: &|gitdir| inputs.shared_worktrees.contains(gitdir),
    };
    let recorded = Recorded {
        owner: &|path| inputs.owner(path),
        is_deletion_held: &|path| deletion_guard.held.contains(path),
    };
    let mut steps =
        reconcile_recorded(&trees.bases, &trees.laptop, &trees.guest, context, recorded);

    inputs.protect_other_repositories(&mut steps);
    inputs.protect_read_only(&mut steps);
    if inputs.is_upload_only {
        steps.retain(|_, step| {
            leaves_folder(*step) || matches!(step, Step::Compare | Step::Mode(_))
        });
    }
    steps
}

impl Inputs<'_> {
    /// Returns the side whose version of a one-way path stands, whatever the other side has.
    fn owner(&self, path: &TreePath) -> Option<Side> {
        if self.replacing.contains(path) {
            return Some(Side::Laptop);
        }
        if self.owned_by_sandbox.contains(path) || self.is_download_from_before_restore(path) {
            return Some(Side::Guest);
        }
        None
    }

    /// Returns whether a download-only file has lost its base to a restore, and the user has not
    /// touched it since it was downloaded.
    fn is_download_from_before_restore(&self, path: &TreePath) -> bool {
        let Some(note) = self.listings.notes.get(path) else { return false };
        let (Some(downloaded), Some(now)) = (&note.local, self.listings.laptop.get(path)) else {
            return false;
        };
        note.gap == Some(Gap::Restored)
            && now.kind == Kind::File
            && now.stamp == downloaded.stamp
            && self.path_rules.of(path, false) == Some(SyncDirection::Down)
    }

    /// Holds every step that would change a local path that the policy protects, whichever rule has
    /// planned it.
    fn protect_read_only(&self, steps: &mut Steps) {
        let rules = self.path_rules.restrictions();
        if rules.is_empty() {
            return;
        }

        for (path, step) in steps {
            let remote = self.listings.guest.get(path);
            let is_symlink = remote.is_some_and(|remote| remote.kind == Kind::Symlink);
            if !rules.protects(path, is_symlink && matches!(step, Step::ToLaptop(_))) {
                continue;
            }

            // A planned mode is merged from both sides. The sandbox must not change a protected file's
            // mode either, so the local mode is used instead.
            match (*step, self.listings.laptop.get(path)) {
                (Step::ToGuest(_), Some(local)) => *step = Step::ToGuest(local.mode),
                (Step::Mode(_), Some(local)) => *step = Step::Mode(local.mode),
                (Step::ToLaptop(_) | Step::RemoveLaptop, _) => {
                    *step = Step::Held(Held::OneWay(SyncDirection::Up));
                }
                _ => {}
            }
        }
    }
}

/// Returns whether a path is one of the accepted ones, or belongs to one.
pub(crate) fn is_accepted(accepted: &[TreePath], path: &TreePath) -> bool {
    accepted.iter().any(|top| path == top || path.is_below(top) || group_of(path) == *top)
}

/// Returns whether a step leaves the local folder as it is.
pub(crate) fn leaves_folder(step: Step) -> bool {
    matches!(
        step,
        Step::Adopt | Step::Forget | Step::ToGuest(_) | Step::RemoveGuest | Step::Held(_)
    )
}

/// Returns the paths that have this step.
pub(crate) fn paths_of(steps: &Steps, target_step: Step) -> Vec<TreePath> {
    steps.iter().filter(|(_, step)| **step == target_step).map(|(path, _)| path.clone()).collect()
}

/// Returns whether a file contains git ignore rules.
pub(crate) fn has_rules(path: &TreePath) -> bool {
    path.name() == b".gitignore" || path.as_bytes().ends_with(b"/info/exclude")
}

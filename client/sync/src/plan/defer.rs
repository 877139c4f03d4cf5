//! Decides which steps of a plan wait: those of a possibly unfinished operation until the folder is
//! idle, and bulk deletions until the command ends.

use std::collections::BTreeSet;

use towline_filesync::reconcile::Step;
use towline_filesync::{Kind, TreePath, guard};

use super::deletions::DeletionGuard;
use super::trees::Listings;
use super::{RoundMode, Steps, has_rules};
use crate::ledger::Base;

/// All that the decision depends on.
#[derive(Debug)]
pub(crate) struct Deferral<'a> {
    pub(crate) mode: RoundMode,
    pub(crate) listings: Listings<'a>,
    pub(crate) deletion_guard: DeletionGuard<'a>,
    /// The paths whose local change has failed, and that the sandbox has not changed since.
    pub(crate) failed: BTreeSet<TreePath>,
    /// Those paths of [`paths_to_check`] that are open for writing on this machine.
    pub(crate) open_files: BTreeSet<TreePath>,
}

/// Returns the local files whose steps wait if they are open for writing.
pub(crate) fn paths_to_check(steps: &Steps, mode: RoundMode) -> impl Iterator<Item = &TreePath> {
    let checked = steps.iter().filter(move |(path, step)| match mode {
        RoundMode::Live => matches!(step, Step::ToGuest(_)) || is_ignore_file(path),
        RoundMode::Idle => is_ignore_file(path),
        RoundMode::Barrier(_) => false,
    });
    checked.map(|(path, _)| path)
}

impl Deferral<'_> {
    /// Returns the paths whose steps must wait.
    pub(crate) fn waiting_paths(&self, steps: &Steps) -> BTreeSet<TreePath> {
        let is_bulk = self.mode == RoundMode::Idle && self.deletion_guard.is_bulk(steps);
        let waiting = steps.iter().filter(|(path, step)| self.must_wait(path, **step, is_bulk));
        let mut waiting: BTreeSet<TreePath> = waiting.map(|(path, _)| path.clone()).collect();

        if !self.mode.is_barrier() {
            waiting.extend(rules_behind_removals(steps, &waiting));
            self.wait_for_unfinished_rules(steps, &mut waiting);
        }
        waiting
    }

    fn must_wait(&self, path: &TreePath, step: Step, is_bulk: bool) -> bool {
        let changes_folder =
            matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop | Step::Mode(_) | Step::Conflict);
        if changes_folder && self.failed.contains(path) {
            return true;
        }

        match (self.mode, step) {
            (RoundMode::Live, Step::RemoveLaptop | Step::RemoveGuest) => true,
            (RoundMode::Live, Step::ToGuest(_)) => self.open_files.contains(path),
            // The directory's content must be deleted first, and deletions are deferred.
            (RoundMode::Live, Step::ToLaptop(_)) => self.replaces_directory(path),
            (RoundMode::Idle, Step::ToLaptop(_)) => is_bulk && self.replaces_directory(path),
            (RoundMode::Idle, Step::RemoveLaptop) => {
                is_bulk && !self.deletion_guard.counts.kept_by_git.contains(path)
            }
            _ => false,
        }
    }

    /// Defers the upload of new paths while a local ignore file may be half saved. An editor
    /// truncates or renames it first, and a scan at that moment lists the ignored files.
    fn wait_for_unfinished_rules(&self, steps: &Steps, waiting: &mut BTreeSet<TreePath>) {
        let bases = self.listings.bases;
        let mut is_unfinished = false;
        for (path, step) in steps.iter().filter(|(path, _)| is_ignore_file(path)) {
            if !bases.contains_key(path) || matches!(step, Step::Held(_)) {
                continue;
            }
            let is_open = self.open_files.contains(path);
            if is_open {
                waiting.insert(path.clone());
            }
            // In a live round, the file may have been closed since the scan read it.
            is_unfinished |= is_open || self.mode == RoundMode::Live;
        }
        if !is_unfinished {
            return;
        }

        for (path, step) in steps {
            let is_new_upload = matches!(step, Step::ToGuest(_)) && !bases.contains_key(path);
            // Git's objects must not arrive after the references to them.
            if is_new_upload && guard::git_directory(path).is_none() {
                waiting.insert(path.clone());
            }
        }
    }

    /// Returns whether the sandbox replaced a local directory with another file type.
    fn replaces_directory(&self, path: &TreePath) -> bool {
        let synced_kind = self.listings.bases.get(path).map(Base::kind);
        let remote_kind = self.listings.guest.get(path).map(|remote| remote.kind);
        synced_kind == Some(Kind::Directory) && remote_kind != synced_kind
    }
}

/// Returns the ignore-file changes that must wait for deferred deletions. Otherwise the newly
/// ignored files would never be deleted.
fn rules_behind_removals(steps: &Steps, waiting: &BTreeSet<TreePath>) -> Vec<TreePath> {
    let removes_locally = waiting.iter().any(|path| steps.get(path) == Some(&Step::RemoveLaptop));
    let removes_remotely = waiting.iter().any(|path| steps.get(path) == Some(&Step::RemoveGuest));

    let behind = steps.iter().filter(|(path, step)| match step {
        Step::ToLaptop(_) => removes_locally && has_rules(path),
        Step::ToGuest(_) => removes_remotely && has_rules(path),
        _ => false,
    });
    behind.map(|(path, _)| path.clone()).collect()
}

fn is_ignore_file(path: &TreePath) -> bool {
    has_rules(path) || path.name() == b".towignore"
}

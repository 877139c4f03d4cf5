//! Defers steps of a plan: possibly unfinished operations until the folder is idle, and bulk
//! deletions until the command ends.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::{Step, below};
use towline_filesync::{Kind, TreePath, guard};

use super::commits::{has_rules, rules_behind_removals};
use super::engine::{Engine, RoundMode, paths_of};
use super::link::Receiver;
use super::state::Base;

/// Number of local files that a sandbox can delete during a command, or a tenth of the folder if
/// that is more. Further deletions wait for the command's end, when a mass deletion can be
/// detected.
const REMOVED_MAX: usize = 100;

impl Engine {
    /// Removes the steps that must wait for an idle folder or the next barrier.
    pub(super) fn defer_steps(
        &mut self,
        steps: &mut BTreeMap<TreePath, Step>,
        round_mode: RoundMode,
        incoming: &Receiver,
    ) {
        let is_bulk = round_mode == RoundMode::Idle && self.is_bulk_deletion(steps);
        let has_failed =
            |path: &TreePath| self.failed_locally.contains(path) && !self.changed_remotely(path);
        let waits = |path: &TreePath, step: &Step| match (round_mode, step) {
            (_, Step::ToLaptop(_) | Step::RemoveLaptop | Step::Mode(_) | Step::Conflict)
                if has_failed(path) =>
            {
                true
            }
            (RoundMode::Live, Step::RemoveLaptop | Step::RemoveGuest) => true,
            // The directory's content must be deleted first, and deletions are deferred.
            (RoundMode::Live, Step::ToLaptop(_)) => self.replaces_directory(path),
            (RoundMode::Idle, Step::ToLaptop(_)) => is_bulk && self.replaces_directory(path),
            (RoundMode::Live, Step::ToGuest(_)) => self.root.is_open_for_writing(path),
            (RoundMode::Idle, Step::RemoveLaptop) => is_bulk && !self.uncommitted.contains(path),
            _ => false,
        };
        let mut waiting: BTreeSet<TreePath> =
            steps.iter().filter(|(path, step)| waits(path, step)).map(|(p, _)| p.clone()).collect();
        if waiting.iter().any(|path| matches!(steps.get(path), Some(Step::ToGuest(_)))) {
            incoming.recheck_soon();
        }
        if !matches!(round_mode, RoundMode::Barrier(_)) {
            waiting.extend(rules_behind_removals(steps, &waiting));
            self.defer_for_unfinished_rules(steps, round_mode, &mut waiting);
        }
        steps.retain(|path, _| !waiting.contains(path));
        self.deferred = waiting;
    }

    /// Defers the upload of new paths while a local ignore file may be half saved. An editor
    /// truncates or renames it first, and a scan at that moment lists the ignored files.
    fn defer_for_unfinished_rules(
        &self,
        steps: &BTreeMap<TreePath, Step>,
        round_mode: RoundMode,
        waiting: &mut BTreeSet<TreePath>,
    ) {
        let is_synced = |path: &TreePath| self.state.bases.contains_key(path);
        let mut is_unfinished = false;
        for path in steps.keys().filter(|path| has_rules(path) || path.name() == b".towignore") {
            if !is_synced(path) || matches!(steps[path], Step::Held(_)) {
                continue;
            }
            let is_open = self.root.is_open_for_writing(path);
            waiting.extend(is_open.then(|| path.clone()));
            // In a live round, the file may have been closed since the scan read it.
            is_unfinished |= is_open || round_mode == RoundMode::Live;
        }
        if is_unfinished {
            let uploads = steps.iter().filter(|(_, step)| matches!(step, Step::ToGuest(_)));
            let new = uploads.map(|(path, _)| path).filter(|path| !is_synced(path));
            // Git's objects must not arrive after the references to them.
            waiting.extend(new.filter(|path| guard::git_directory(path).is_none()).cloned());
        }
    }

    /// Returns whether the sandbox replaced a local directory with another file type.
    fn replaces_directory(&self, path: &TreePath) -> bool {
        let was = self.state.bases.get(path).map(|base| base.laptop().kind);
        let is = self.state.guest.get(path).map(|remote| remote.kind);
        was == Some(Kind::Directory) && is != was
    }

    /// Returns whether the sandbox's deletions exceed the limit during a command.
    fn is_bulk_deletion(&self, steps: &BTreeMap<TreePath, Step>) -> bool {
        let removed = self.files_removed + paths_of(steps, Step::RemoveLaptop).len();
        removed > REMOVED_MAX && removed * 10 > self.files() + self.files_removed
    }

    /// Counts the files and symlinks that have a base, without dependencies: they would raise the
    /// threshold of a mass deletion above the size of the project.
    pub(super) fn files(&self) -> usize {
        let counts = |(path, base): &(&TreePath, &Base)| {
            base.laptop().kind != Kind::Directory
                && !self.is_kept_by_git(path)
                && !self.git.dependencies.uploaded.contains(path)
        };
        self.state.bases.iter().filter(counts).count()
    }

    /// Returns whether git has a copy of a file that the sandbox deleted: it was in the previous
    /// commit, or it is a loose object in a repository with packs, as after `git gc`.
    pub(super) fn is_kept_by_git(&self, path: &TreePath) -> bool {
        let is_pack = |path: &TreePath| path.name().ends_with(b".pack");
        self.uncommitted.contains(path)
            || guard::packs_of_loose(path)
                .is_some_and(|packs| below(&self.state.guest, &packs).any(is_pack))
    }
}

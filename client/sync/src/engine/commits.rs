//! Keeps a sandbox's git operations from exposing local files. Paths that git ignored or never
//! tracked locally stay local.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Listing, Scan};
use towline_filesync::{TreePath, guard};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::ledger::withheld::RuleChangeLock;
use crate::paths::ancestors;
use crate::plan::has_rules;

const READ_RULES: &str = "read the folder's ignore rules";

impl Engine {
    /// Records that a sandbox's commits or index are about to arrive, and that they track these
    /// paths, which must stay local.
    pub(crate) fn note_commits(
        &mut self,
        local_only: Vec<TreePath>,
        local: &Scan,
    ) -> Result<(), SyncError> {
        // For a directory that is excluded as a whole, record only the directory.
        let outermost = local_only.into_iter().map(|path| {
            let directory = ancestors(&path).find(|above| local.left.contains_key(above));
            directory.unwrap_or(path)
        });
        self.ledger.withhold_committed(outermost.chain(local.secrets().cloned()))?;

        // The commits may explain deletions that were held.
        let kept_by_git = &self.ledger.deletions().kept_by_git;
        self.pending.raced.extend(self.guards.held_deletions().intersection(kept_by_git).cloned());
        self.ledger.commit()
    }

    /// Returns the paths that would be uploaded only because a sandbox changed git's ignore rules
    /// or tracked set.
    pub(crate) fn withheld_paths(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let withheld = &self.ledger.withheld;
        let bases = self.ledger.bases();
        let local = listing.scan();
        if withheld.is_empty() {
            return Ok(BTreeSet::new());
        }

        // Find the new local paths that were recorded as ignored or committed. They are keyed by the
        // recorded path, which is the path itself or one of its ancestors.
        let mut candidates: BTreeMap<TreePath, Vec<TreePath>> = BTreeMap::new();
        for path in unsettled {
            let is_new = !bases.contains_key(path) && local.entries.contains_key(path);
            let recorded_path = std::iter::once(path.clone())
                .chain(ancestors(path))
                .find(|path| withheld.was_ignored(path) || withheld.was_committed(path));
            if is_new && let Some(recorded_path) = recorded_path {
                candidates.entry(recorded_path).or_default().push(path.clone());
            }
        }

        let root = &self.folder.root;
        let mut withheld_paths = BTreeSet::new();
        for (recorded_path, paths) in candidates {
            if listing.lets_through(root, &recorded_path).map_err(SyncError::local(READ_RULES))? {
                continue;
            }

            let was_ignored = ancestors(&recorded_path).any(|above| withheld.was_ignored(&above))
                || withheld.was_ignored(&recorded_path);
            for path in paths {
                // A path that would be uploaded even if untracked is not exposed by the commit.
                if was_ignored
                    || listing
                        .is_excluded_if_untracked(root, &path)
                        .map_err(SyncError::local(READ_RULES))?
                {
                    withheld_paths.insert(path);
                }
            }
        }

        self.report.kept_back = withheld_paths.iter().cloned().collect();
        Ok(withheld_paths)
    }

    /// Records the currently ignored paths before a sandbox's rule changes or commits are applied,
    /// so that these cannot expose them. `withheld_paths` are the paths that are listed but withheld.
    pub(crate) fn note_rule_changes(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        withheld_paths: &BTreeSet<TreePath>,
    ) -> Result<Option<RuleChangeLock>, SyncError> {
        // Refs that arrive as plain files are not examined, so their commits may contain any path. A
        // local `git reset` would then track that path, and thereby upload it. Record all local-only
        // paths.
        if steps.iter().any(|(path, step)| is_download(*step) && is_ref(path)) {
            let local_only = local.secrets().chain(local.ignored()).chain(withheld_paths);
            let local_only = local_only.chain(local.ways.dependencies().iter());
            self.ledger.withhold_committed(local_only.cloned())?;
        }

        // A change of mode counts as a change of the rules, because it can make them unreadable.
        let mut rule_files = Vec::new();
        for (path, step) in steps {
            let changes_file = is_download(*step) || matches!(step, Step::Mode(_));
            if changes_file && (has_rules(path) || self.folder.git.has_rules_from(path)) {
                rule_files.push(path.clone());
            }
        }
        if rule_files.is_empty() {
            return Ok(None);
        }

        // A path that has just arrived from the sandbox needs no protection from it.
        let local_only = local.ignored().filter(|path| !self.unlisted.arrived.contains(*path));
        let local_only = local_only.chain(local.ways.dependencies().iter()).chain(withheld_paths);
        self.ledger.withheld.before_change(&rule_files, local_only.cloned()).map(Some)
    }
}

/// Returns whether a step replaces or removes a local path with the sandbox's change.
fn is_download(step: Step) -> bool {
    matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop)
}

/// Returns whether a path is a file through which git finds commits. `FETCH_HEAD` does not count.
fn is_ref(path: &TreePath) -> bool {
    guard::waits_for_git(path) && path.name() != b"FETCH_HEAD"
}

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

impl Engine {
    /// Records that a sandbox's commits or index are about to arrive, and that they track these
    /// paths, which must stay local.
    pub(crate) fn note_commits(
        &mut self,
        local_only: Vec<TreePath>,
        local: &Scan,
    ) -> Result<(), SyncError> {
        // For a directory that is excluded as a whole, record only the directory.
        let top = |path: TreePath| {
            let top = ancestors(&path).find(|above| local.left.contains_key(above));
            top.unwrap_or(path)
        };
        let staying = local_only.into_iter().map(top).chain(local.secrets().cloned());
        self.ledger.withhold_committed(staying)?;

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
        let noted = &self.ledger.withheld;
        let bases = self.ledger.bases();
        let local = listing.scan();
        if noted.is_empty() {
            return Ok(BTreeSet::new());
        }
        let is_kept = |path: &TreePath| noted.was_ignored(path) || noted.was_committed(path);
        // Keyed by the withheld path or ancestor.
        let mut kept: BTreeMap<TreePath, Vec<TreePath>> = BTreeMap::new();
        for path in unsettled {
            let is_new = !bases.contains_key(path) && local.entries.contains_key(path);
            let by = std::iter::once(path.clone()).chain(ancestors(path)).find(is_kept);
            if let Some(by) = by.filter(|_| is_new) {
                kept.entry(by).or_default().push(path.clone());
            }
        }
        let mut back = BTreeSet::new();
        let unread = || SyncError::local("read the folder's ignore rules");
        for (by, paths) in kept {
            if listing.lets_through(&self.folder.root, &by).map_err(unread())? {
                continue;
            }
            let is_by_rules = |path: TreePath| noted.was_ignored(&path);
            let was_ignored = ancestors(&by).any(is_by_rules) || is_by_rules(by);
            for path in paths {
                // A path that would be uploaded even if untracked is not exposed by the commit.
                if was_ignored
                    || listing
                        .is_excluded_if_untracked(&self.folder.root, &path)
                        .map_err(unread())?
                {
                    back.insert(path);
                }
            }
        }
        self.report.kept_back = back.iter().cloned().collect();
        Ok(back)
    }

    /// Records the currently ignored paths before a sandbox's rule changes or commits are applied,
    /// so that these cannot expose them. `withheld_paths` holds the paths that are listed but withheld.
    pub(crate) fn note_rule_changes(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        withheld_paths: &BTreeSet<TreePath>,
    ) -> Result<Option<RuleChangeLock>, SyncError> {
        let is_download = |step: &Step| matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop);
        // Any local `git reset` would track the paths in commits whose refs arrive as plain files.
        let is_ref = |path: &TreePath| guard::waits_for_git(path) && path.name() != b"FETCH_HEAD";
        if steps.iter().any(|(path, step)| is_download(step) && is_ref(path)) {
            let staying = local.secrets().chain(local.ignored()).chain(withheld_paths);
            let staying = staying.chain(local.ways.dependencies().iter());
            self.ledger.withhold_committed(staying.cloned())?;
        }
        // A change of mode can make rules unreadable.
        let changes = |step: &Step| is_download(step) || matches!(step, Step::Mode(_));
        let is_rules = |path: &TreePath| has_rules(path) || self.folder.git.has_rules_from(path);
        let changed = steps.iter().filter(|(path, step)| changes(step) && is_rules(path));
        let changed: Vec<TreePath> = changed.map(|(path, _)| path.clone()).collect();
        if changed.is_empty() {
            return Ok(None);
        }
        let ours = local.ignored().filter(|path| !self.unlisted.arrived.contains(*path));
        let ours = ours.chain(local.ways.dependencies().iter());
        self.ledger.withheld.before_change(&changed, ours.chain(withheld_paths).cloned()).map(Some)
    }
}

//! Keeps a sandbox's git operations from exposing local files. The local index follows downloaded
//! commits, and paths that git ignored or never tracked locally stay local.

use std::collections::{BTreeMap, BTreeSet};

use tokio::runtime::Handle;
use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Listing, Scan};
use towline_filesync::{TreePath, guard};

use super::engine::{Engine, ancestors, content_id};
use super::git_index::Repository;
use super::link::SyncError;
use super::state::{Base, Head};
use super::withheld::{RuleChangeLock, Withheld};

impl Engine {
    /// Updates the local indexes for the downloaded commits. `local_only` holds the paths withheld
    /// before those commits.
    pub(super) fn follow_commits(
        &mut self,
        repositories: &[Repository],
        mut local_only: BTreeSet<TreePath>,
        withheld_paths: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) {
        let mut all = !repositories.is_empty();
        for repository in repositories {
            let index = &repository.index;
            let stays = |path: &TreePath| {
                (withheld_paths.contains(path) || !listing.scan().entries.contains_key(path))
                    && !self.state.bases.contains_key(path)
                    && (self.root.exists(path).unwrap_or(true)
                        || listing.is_excluded_if_untracked(&self.root, path).unwrap_or(true))
            };
            let followed = Handle::current().block_on(repository.update_index(stays));
            all &= followed.is_ok();
            match followed {
                Ok(followed) => {
                    let others: BTreeSet<TreePath> = followed.others.into_iter().collect();
                    self.uncommitted.retain(|path| !others.contains(path));
                    self.uncommitted.extend(followed.gone);
                    // For a directory that is excluded as a whole, record only the directory.
                    let left = &listing.scan().left;
                    let top = |path: TreePath| {
                        let top = ancestors(&path).find(|above| left.contains_key(above));
                        top.unwrap_or(path)
                    };
                    local_only.extend(followed.left_out.into_iter().map(top));
                    if followed.has_changed {
                        self.mark_index_synced(index);
                    }
                }
                Err(error) => {
                    let text = format!("the index still reflects the previous commit: {error}");
                    self.report.failed.push((index.clone(), text));
                }
            }
        }
        let released = self
            .held
            .iter()
            .filter(|(path, held)| *held == Held::MassDeletion && self.uncommitted.contains(path));
        self.raced.extend(released.map(|(path, _)| path.clone()));
        // Until every index is updated, no ignored path may be uploaded for being tracked.
        if all {
            local_only.extend(listing.scan().secrets().cloned());
            self.state.head.committed = local_only;
        }
    }

    /// Marks an index that only followed the sandbox's commits as synced. The sandbox may have
    /// staged more.
    fn mark_index_synced(&mut self, index: &TreePath) {
        let remote = self.state.guest.get(index).cloned();
        if let (Ok(Some(now)), Some(remote)) = (self.root.stat(index), remote) {
            let content = content_id(&self.root, index);
            self.schedule_flush(index);
            let laptop = now.with_content(content);
            self.state.bases.insert(index.clone(), Base::new(laptop, remote));
        }
    }

    /// Returns the paths that would be uploaded only because a sandbox changed git's ignore rules
    /// or tracked set.
    pub(super) fn withheld_paths(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        listing: &mut Listing,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let (noted, bases, local) = (&self.withheld, &self.state.bases, listing.scan());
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
            if listing.lets_through(&self.root, &by).map_err(unread())? {
                continue;
            }
            let is_by_rules = |path: TreePath| noted.was_ignored(&path);
            let was_ignored = ancestors(&by).any(is_by_rules) || is_by_rules(by);
            for path in paths {
                // A path that would be uploaded even if untracked is not exposed by the commit.
                if was_ignored
                    || listing.is_excluded_if_untracked(&self.root, &path).map_err(unread())?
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
    pub(super) fn note_rule_changes(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        withheld_paths: &BTreeSet<TreePath>,
    ) -> Result<Option<RuleChangeLock>, SyncError> {
        let is_download = |step: &Step| matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop);
        // Any local `git reset` would track the paths in the sandbox's commits.
        if steps.iter().any(|(path, step)| is_download(step) && guard::waits_for_git(path)) {
            let staying = local.secrets().chain(local.ignored()).chain(withheld_paths);
            let staying = staying.chain(local.ways.dependencies().iter());
            self.state.head.committed.extend(staying.cloned());
        }
        // A change of mode can make rules unreadable.
        let changes = |step: &Step| is_download(step) || matches!(step, Step::Mode(_));
        let is_rules = |path: &TreePath| has_rules(path) || self.git.has_rules_from(path);
        let changed = steps.iter().filter(|(path, step)| changes(step) && is_rules(path));
        let changed: Vec<TreePath> = changed.map(|(path, _)| path.clone()).collect();
        if changed.is_empty() {
            return Ok(None);
        }
        let ours = local.ignored().filter(|path| !self.arrived.contains(*path));
        let ours = ours.chain(local.ways.dependencies().iter());
        self.withheld.before_change(&changed, ours.chain(withheld_paths).cloned()).map(Some)
    }
}

/// Copies withheld paths from one sandbox's state to the folder's shared record. A killed process
/// or an older version may have left them only in that state.
pub(super) fn share_withheld(head: &mut Head, kept: &mut Withheld) -> Result<(), SyncError> {
    if !head.kept_back.is_empty() {
        let rules = Vec::from_iter(TreePath::from_bytes(b".gitignore"));
        kept.before_change(&rules, std::mem::take(&mut head.kept_back))?;
    }
    kept.commit(&head.committed)
}

/// Returns the ignore-file changes that must wait for deferred deletions. Otherwise the newly
/// ignored files would never be deleted.
pub(super) fn rules_behind_removals(
    steps: &BTreeMap<TreePath, Step>,
    waiting: &BTreeSet<TreePath>,
) -> Vec<TreePath> {
    let waits = |removal: Step| waiting.iter().any(|path| steps.get(path) == Some(&removal));
    let (local, remote) = (waits(Step::RemoveLaptop), waits(Step::RemoveGuest));
    let is_behind = |step: &Step| match step {
        Step::ToLaptop(_) => local,
        Step::ToGuest(_) => remote,
        _ => false,
    };
    let behind = steps.iter().filter(|(path, step)| is_behind(step) && has_rules(path));
    behind.map(|(path, _)| path.clone()).collect()
}

/// Returns whether a file contains git ignore rules.
pub(super) fn has_rules(path: &TreePath) -> bool {
    path.name() == b".gitignore" || path.as_bytes().ends_with(b"/info/exclude")
}

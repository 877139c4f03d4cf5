//! Keeps the local listing as current as a round needs it.
//!
//! A listing that was refreshed from hints may miss changes, so it is used only to upload ordinary
//! files. Every other round scans the folder first.

use towline_filesync::tree::Listing;
use towline_filesync::{Entry, TreePath, guard};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::folder::polling::Moment;
use crate::plan::has_rules;
use crate::plan::trees::{self, Listings};
use crate::request::{Progress, no_progress};

impl Engine {
    /// Scans the local folder before a stream exists. An error recurs later and is reported then.
    pub(crate) fn prescan(&mut self, progress: &Progress) {
        if self.refresh_restrictions().is_err() {
            return;
        }

        self.progress = progress.clone();
        let mut local = std::mem::take(&mut self.folder.listing);
        self.folder.is_scanned = self.scan_local(&mut local).is_ok();
        self.folder.listing = local;
        self.progress = no_progress();
    }

    /// Discards the early scan, which is too old for later requests.
    pub(crate) fn discard_prescan(&mut self) {
        self.folder.is_scanned = false;
    }

    /// Refreshes the listing, unless that was just done. Returns whether it changed.
    pub(super) fn scan_local(&mut self, local: &mut Listing) -> Result<bool, SyncError> {
        if std::mem::take(&mut self.folder.is_scanned) {
            return Ok(false);
        }

        (self.progress)("scanning local files".to_owned());
        let began = Moment::now();
        if self.folder.polling.is_due(local.watching(), began) {
            local.request_scan();
        }

        let earlier = self.folder.reopen(local.restrictions())?;
        self.folder.root.continue_from(&earlier, self.ledger.bases().keys());

        // A scan that fails may have changed the listing, so the next round must compare all paths.
        let dirty = self.pending.dirty.take();
        self.ledger.withheld.before_scan(&self.folder.root)?;
        let bases = self.ledger.bases();
        let changed_paths =
            self.folder.git.refresh(&self.folder.root, local, &|path| bases.contains_key(path));
        self.ledger.withheld.after_scan()?;
        let changed_paths = changed_paths.map_err(SyncError::local("list the folder"))?;
        self.ledger.set_uploaded(&self.folder.git.dependencies.recorded)?;
        self.pending.dirty = dirty;

        let has_changed = !changed_paths.is_empty();
        if !local.is_from_hints() {
            self.folder.polling.record(began, Moment::now(), has_changed);
        }
        if let Some(dirty_paths) = &mut self.pending.dirty {
            dirty_paths.extend(changed_paths);
        }
        Ok(has_changed)
    }

    /// Checks the listing against a fresh scan, and returns the number of changes that it had missed.
    pub(crate) fn verify_local(&mut self) -> Result<u64, SyncError> {
        let mut local = std::mem::take(&mut self.folder.listing);
        let missed = self.scan_local(&mut local).and_then(|_| {
            let missed =
                local.verify(&self.folder.root, &|path| self.ledger.bases().contains_key(path));
            self.scan_local(&mut local)?;
            missed.map_err(SyncError::local("list the folder"))
        });
        self.folder.listing = local;
        missed
    }

    /// Refreshes the listing for a round. Only a live round can do with hints.
    pub(super) fn scan_for_round(
        &mut self,
        local: &mut Listing,
        is_live: bool,
    ) -> Result<(), SyncError> {
        if !is_live {
            local.distrust_hints();
        }
        self.scan_local(local)?;

        if local.is_from_hints() && !self.has_only_uploads(local) {
            local.distrust_hints();
            self.scan_local(local)?;
        }
        Ok(())
    }

    /// Scans the folder if that is due. Returns whether a round must follow.
    pub(crate) fn poll(&mut self) -> Result<bool, SyncError> {
        if !self.folder.polling.is_due(self.folder.listing.watching(), Moment::now()) {
            return Ok(false);
        }
        let mut local = std::mem::take(&mut self.folder.listing);
        let has_changed = self.scan_local(&mut local);
        self.folder.listing = local;
        self.folder.is_scanned = has_changed?;
        Ok(self.folder.is_scanned)
    }

    /// Returns whether each pending path is an ordinary one that exists here, and that the sandbox
    /// has not changed.
    fn has_only_uploads(&self, local: &Listing) -> bool {
        let Some(dirty_paths) = self.pending.dirty.clone() else { return false };
        let listings = self.listings(local.scan());
        self.repositories.are_synced()
            && self.ledger.pruned_repositories().is_empty()
            && trees::unsettled(Some(dirty_paths), listings).iter().all(|path| {
                listings.laptop.contains_key(path)
                    && self.is_ordinary(path)
                    && is_unchanged_remotely(path, listings)
            })
    }

    /// Returns whether a path neither contains ignore rules nor is part of a git directory.
    fn is_ordinary(&self, path: &TreePath) -> bool {
        !has_rules(path)
            && !self.folder.git.has_rules_from(path)
            && guard::git_directory(path).is_none()
            && path.name() != b".git"
    }
}

/// Returns whether the sandbox still has the base's version of a path, or lacks a path without a base.
fn is_unchanged_remotely(path: &TreePath, listings: Listings<'_>) -> bool {
    match (listings.bases.get(path), listings.guest.get(path)) {
        (Some(base), Some(remote)) => remote.is_version(&Entry { racy: false, ..base.guest() }),
        (base, remote) => base.is_none() && remote.is_none(),
    }
}

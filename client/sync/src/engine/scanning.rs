//! Keeps the local listing as current as a round needs it.
//!
//! A listing that was refreshed from hints may miss changes, so it is used only to upload ordinary
//! files. Every other round scans the folder first.

use towline_filesync::tree::Listing;
use towline_filesync::{Entry, TreePath, guard};

use super::{Engine, open};
use crate::commits::has_rules;
use crate::link::SyncError;
use crate::polling::Moment;
use crate::trees;

impl Engine {
    /// Refreshes the listing, unless that was just done. Returns whether it changed.
    pub(super) fn scan_local(&mut self, local: &mut Listing) -> Result<bool, SyncError> {
        if std::mem::take(&mut self.is_scanned) {
            return Ok(false);
        }
        (self.progress)("scanning local files".to_owned());
        let began = Moment::now();
        if self.polling.is_due(local.watching(), began) {
            local.request_scan();
        }
        // The folder may have been replaced. A missing folder is an error, not an empty one.
        let earlier = std::mem::replace(&mut self.root, open(&self.folder, self.is_volume)?);
        self.root.continue_from(&earlier, self.state.bases.keys());
        let bases = &self.state.bases;
        let keep = |path: &TreePath| bases.contains_key(path);
        // A scan that fails may have changed the listing, so the next round must compare all paths.
        let dirty_paths = self.dirty_paths.take();
        let changed =
            self.withheld.with_scan(&self.root, || self.git.refresh(&self.root, local, &keep))?;
        let changed = changed.map_err(SyncError::local("list the folder"))?;
        self.dirty_paths = dirty_paths;
        let has_changed = !changed.is_empty();
        if !local.is_from_hints() {
            self.polling.record(began, Moment::now(), has_changed);
        }
        if let Some(dirty_paths) = &mut self.dirty_paths {
            dirty_paths.extend(changed);
        }
        Ok(has_changed)
    }

    /// Checks the listing against a fresh scan, and returns the number of changes that it had missed.
    pub(crate) fn verify_local(&mut self) -> Result<u64, SyncError> {
        let mut local = std::mem::take(&mut self.local);
        let missed = self.scan_local(&mut local).and_then(|_| {
            let keep = |path: &TreePath| self.state.bases.contains_key(path);
            let missed = local.verify(&self.root, &keep);
            self.scan_local(&mut local)?;
            missed.map_err(SyncError::local("list the folder"))
        });
        self.local = local;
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
        if !self.polling.is_due(self.local.watching(), Moment::now()) {
            return Ok(false);
        }
        let mut local = std::mem::take(&mut self.local);
        let has_changed = self.scan_local(&mut local);
        self.local = local;
        self.is_scanned = has_changed?;
        Ok(self.is_scanned)
    }

    /// Returns whether each pending path is an ordinary one that exists here, and that the sandbox
    /// has not changed.
    fn has_only_uploads(&self, local: &Listing) -> bool {
        let Some(dirty_paths) = self.dirty_paths.clone() else { return false };
        let listings = self.listings(local.scan());
        let is_same_remotely =
            |path: &TreePath| match (listings.bases.get(path), listings.guest.get(path)) {
                (Some(base), Some(now)) => now.is_version(&Entry { racy: false, ..base.guest() }),
                (base, now) => base.is_none() && now.is_none(),
            };
        let is_ordinary = |path: &TreePath| {
            !has_rules(path)
                && !self.git.has_rules_from(path)
                && guard::git_directory(path).is_none()
                && path.name() != b".git"
        };
        let is_upload = |path: &TreePath| {
            listings.laptop.contains_key(path) && is_ordinary(path) && is_same_remotely(path)
        };
        self.repositories.are_synced()
            && trees::unsettled(Some(dirty_paths), listings).iter().all(is_upload)
    }
}

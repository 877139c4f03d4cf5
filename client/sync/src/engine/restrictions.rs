//! Applies the file rules of the sandbox's policy, which are read again before each round.
//!
//! A hidden path is in no listing and no plan, so neither side's copy changes. A read-only path is
//! upload-only. A deletion that a rule has prevented is not applied after the rule is gone.

use std::collections::BTreeSet;
use std::io;

use tokio::runtime::Handle;
use towline_filesync::tree::Scan;
use towline_filesync::{Kind, TreePath};

use super::Engine;
use crate::error::SyncError;

impl Engine {
    /// Reads the rules. After a change, the folder is scanned and reconciled in full.
    pub(crate) fn refresh_restrictions(&mut self) -> Result<(), SyncError> {
        let Some(source) = &self.folder.restriction_source else { return Ok(()) };
        let read = Handle::current().block_on(source()).map_err(io::Error::other);
        let new_rules =
            read.map_err(SyncError::local("apply the file rules of the sandbox's policy"))?;
        let old_rules = self.folder.listing.restrictions();
        if *old_rules == new_rules {
            return Ok(());
        }

        // Drop the bases of the protected files that the sandbox has deleted. If a rule is gone now,
        // those deletions would otherwise reach the folder.
        let deleted = self.ledger.bases().keys().filter(|path| {
            !self.ledger.guest().contains_key(*path) && old_rules.protects(path, false)
        });
        let deleted: Vec<TreePath> = deleted.cloned().collect();
        self.exclude(&deleted);

        self.folder.listing.set_restrictions(new_rules);
        self.folder.git.expire();
        self.discard_prescan();
        self.pending.dirty = None;
        Ok(())
    }

    /// Removes the hidden paths from a round, and drops their bases.
    pub(crate) fn drop_hidden(&mut self, unsettled: &mut BTreeSet<TreePath>, local: &Scan) {
        if !local.ways.may_hide() {
            return;
        }
        let hidden: Vec<TreePath> =
            unsettled.extract_if(.., |path| local.ways.hides(path)).collect();
        self.exclude(&hidden);
    }

    /// Explains a rule's effect on a path, for `tow sync why`.
    pub(crate) fn why_restricted(&self, path: &TreePath) -> Option<&'static str> {
        let path_rules = &self.folder.listing.scan().ways;
        let is_symlink =
            self.ledger.guest().get(path).is_some_and(|entry| entry.kind == Kind::Symlink);
        if path_rules.restrictions().is_on_disk(path) {
            Some("not synced: the sandbox has a named disk at this path")
        } else if path_rules.restrictions().hides(path) {
            Some("stays here: the sandbox's policy hides it")
        } else if path_rules.hides(path) && !path_rules.restrictions().is_read_only(path) {
            Some("not synced: the sandbox does not get this part of the repository")
        } else if path_rules.hides(path) {
            Some("not synced: it is download-only, and read-only by the sandbox's policy")
        } else if path_rules.restrictions().protects(path, is_symlink) {
            Some("read-only by the sandbox's policy: changes in the sandbox are not downloaded")
        } else {
            None
        }
    }
}

//! Applies the file rules of the sandbox's policy, which are read again before each round.
//!
//! A hidden path is in no listing and no plan, so neither side's copy changes. A read-only path is
//! upload-only. No deletion that a rule held back is applied after the rule is gone.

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
        let now = read.map_err(SyncError::local("apply the file rules of the sandbox's policy"))?;
        let before = self.folder.listing.restrictions();
        if *before == now {
            return Ok(());
        }
        let is_gone = |path: &&TreePath| !self.ledger.guest().contains_key(*path);
        let gone = self.ledger.bases().keys().filter(is_gone);
        let gone: Vec<TreePath> = gone.filter(|it| before.protects(it, false)).cloned().collect();
        self.exclude(&gone);
        self.folder.listing.set_restrictions(now);
        self.folder.git.expire();
        self.discard_prescan();
        self.pending.dirty = None;
        Ok(())
    }

    /// Removes the hidden paths from a round, and drops their bases.
    pub(crate) fn drop_hidden(&mut self, unsettled: &mut BTreeSet<TreePath>, local: &Scan) {
        if local.ways.restrictions().is_empty() {
            return;
        }
        let hidden: Vec<TreePath> =
            unsettled.extract_if(.., |path| local.ways.hides(path)).collect();
        self.exclude(&hidden);
    }

    /// Explains a rule's effect on a path, for `tow sync why`.
    pub(crate) fn why_restricted(&self, path: &TreePath) -> Option<&'static str> {
        let ways = &self.folder.listing.scan().ways;
        let is_symlink = self.ledger.guest().get(path).is_some_and(|it| it.kind == Kind::Symlink);
        if ways.restrictions().is_on_disk(path) {
            Some("not synced: the sandbox has a named disk at this path")
        } else if ways.restrictions().hides(path) {
            Some("stays here: the sandbox's policy hides it")
        } else if ways.hides(path) {
            Some("not synced: it is download-only, and read-only by the sandbox's policy")
        } else if ways.restrictions().protects(path, is_symlink) {
            Some("read-only by the sandbox's policy: changes in the sandbox are not downloaded")
        } else {
            None
        }
    }
}

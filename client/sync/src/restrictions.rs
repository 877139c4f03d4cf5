//! Applies the file rules of the sandbox's policy, which are read again before each round.
//!
//! A hidden path is in no listing and no plan, so neither side's copy changes. A read-only path is
//! upload-only. No deletion that a rule held back is applied after the rule is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use tokio::runtime::Handle;
use towline_filesync::direction::SyncDirection;
use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::Scan;
use towline_filesync::{Kind, TreePath};

use super::engine::Engine;
use super::link::SyncError;

/// A function that returns the current file rules. Nothing syncs while it fails.
pub type RestrictionSource = Arc<
    dyn Fn() -> Pin<Box<dyn Future<Output = anyhow::Result<Restrictions>> + Send>> + Send + Sync,
>;

impl Engine {
    /// Reads the rules. After a change, the folder is scanned and reconciled in full.
    pub(super) fn refresh_restrictions(&mut self) -> Result<(), SyncError> {
        let Some(source) = &self.restriction_source else { return Ok(()) };
        let read = Handle::current().block_on(source()).map_err(io::Error::other);
        let now = read.map_err(SyncError::local("apply the file rules of the sandbox's policy"))?;
        let before = self.local.restrictions();
        if *before == now {
            return Ok(());
        }
        let is_gone = |path: &&TreePath| !self.state.guest.contains_key(*path);
        let gone = self.state.bases.keys().filter(is_gone);
        let gone: Vec<TreePath> = gone.filter(|it| before.protects(it, false)).cloned().collect();
        self.drop_bases(&gone)?;
        self.local.set_restrictions(now);
        self.git.expire();
        self.discard_prescan();
        self.dirty_paths = None;
        Ok(())
    }

    /// Removes the hidden paths from a round, and drops their bases.
    pub(super) fn drop_hidden(
        &mut self,
        unsettled: &mut BTreeSet<TreePath>,
        local: &Scan,
    ) -> Result<(), SyncError> {
        if local.ways.restrictions().is_empty() {
            return Ok(());
        }
        let hidden = unsettled.extract_if(.., |path| local.ways.hides(path));
        let synced: Vec<TreePath> = hidden.filter(|it| self.state.bases.contains_key(it)).collect();
        self.drop_bases(&synced)
    }

    /// Holds every step that would change a protected path locally, whichever rule planned it.
    pub(super) fn protect(&self, steps: &mut BTreeMap<TreePath, Step>, local: &Scan) {
        let rules = local.ways.restrictions();
        if rules.is_empty() {
            return;
        }
        for (path, step) in steps {
            let is_symlink = self.state.guest.get(path).is_some_and(|it| it.kind == Kind::Symlink);
            let is_download = matches!(step, Step::ToLaptop(_));
            if !rules.protects(path, is_symlink && is_download) {
                continue;
            }
            // A planned mode is merged from both sides.
            match (*step, local.entries.get(path)) {
                (Step::ToGuest(_), Some(own)) => *step = Step::ToGuest(own.mode),
                (Step::Mode(_), Some(own)) => *step = Step::Mode(own.mode),
                (Step::ToLaptop(_) | Step::RemoveLaptop, _) => {
                    *step = Step::Held(Held::OneWay(SyncDirection::Up));
                }
                _ => {}
            }
        }
    }

    /// Explains a rule's effect on a path, for `tow sync why`.
    pub(super) fn why_restricted(&self, path: &TreePath) -> Option<&'static str> {
        let ways = &self.local.scan().ways;
        let is_symlink = self.state.guest.get(path).is_some_and(|it| it.kind == Kind::Symlink);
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

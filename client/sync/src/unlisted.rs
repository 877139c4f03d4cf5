//! Distinguishes deleted paths from paths that exist but are not listed: ignored, secret,
//! unreadable, or created after the scan.
//!
//! A path that is ignored on one side is left unchanged on both and is no longer synced. A
//! recreated path keeps its base; otherwise every rebuild would look like an edit on both sides.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Listing, Scan};
use towline_filesync::{Kind, Stamp, TreePath};

use super::engine::{Engine, RoundMode};
use super::link::{Receiver, Sender, SyncError};
use super::lookup::lookup;
use super::trees;
use crate::lookup::Detail;

/// An existing path that is missing from this many of the sandbox's listings counts as ignored,
/// even if it keeps changing.
const IGNORED_AFTER_LISTINGS: u32 = 3;

impl Engine {
    /// Records the new paths that are about to be downloaded.
    pub(super) fn note_arriving(&mut self, steps: &BTreeMap<TreePath, Step>, local: &Scan) {
        let coming = steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_)));
        let new = coming.map(|(path, _)| path).filter(|path| !local.entries.contains_key(*path));
        self.arrived.extend(new.cloned());
    }

    /// Prunes the newly downloaded paths. A file can arrive before the local rule that ignores it
    /// is removed. It keeps its base while the sandbox lists it and it is unmodified locally.
    pub(super) fn prune_arrived(&mut self, local: &Scan) {
        self.arrived.retain(|path| {
            let Some(base) = self.state.bases.get(path) else { return false };
            let now = || self.root.stat(path).ok().flatten();
            !local.entries.contains_key(path)
                && self.state.guest.contains_key(path)
                && now().is_some_and(|now| {
                    now.kind != Kind::Directory && now.stamp == base.laptop().stamp
                })
        });
    }

    /// Relists a synced file that one side deleted and that the other has since ignored but not
    /// modified. Deletions are deferred and git's index is not, so the file would otherwise remain
    /// forever.
    pub(super) fn list_left_behind(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let lists = [&listing.scan().entries, &self.state.guest];
        let is_in_no_list = |path: &&TreePath| {
            self.state.bases.get(*path).is_some_and(|base| base.laptop().kind == Kind::File)
                && lists.iter().all(|list| {
                    !list.contains_key(*path)
                        && path.parent().is_none_or(|it| list.contains_key(&it))
                })
        };
        let paths: Vec<TreePath> = unsettled.iter().filter(is_in_no_list).cloned().collect();
        lookup(&paths, Detail::Metadata, out, incoming, |path, remote, incoming| {
            let Some(base) = self.state.bases.get(&path) else { return };
            match (self.root.stat(&path), remote) {
                (Ok(Some(local)), None) if local.is_version(&base.laptop()) => {
                    listing.record(&path, Some(&local));
                }
                (Ok(None), Some(remote)) if remote.is_version(&base.guest()) => {
                    self.answered(&path, Some(&remote), incoming);
                }
                _ => {}
            }
        })
    }

    /// Returns the paths to leave unchanged on both sides, because one side has them but does not
    /// list them.
    pub(super) fn excluded(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        local: &Scan,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let listings = self.listings(local);
        let mut excluded = trees::unlisted_local(&self.root, unsettled, listings);
        let unlisted = excluded.iter().filter(|path| !local.leaves(path));
        let look = |path: &TreePath| self.root.identity(path).unwrap_or(Some(Stamp::default()));
        let made: BTreeMap<TreePath, Option<Stamp>> =
            unlisted.map(|path| (path.clone(), look(path))).collect();
        excluded.extend(trees::ignored_only_directories(unsettled, listings));
        let mut missing = trees::missing_remote(unsettled, listings);
        let is_local = |path: &TreePath| local.entries.contains_key(path);
        self.unlisted.retain(|path, _| is_local(path) && !self.state.guest.contains_key(path));
        // Paths known to be ignored in the sandbox are rechecked only outside of live rounds.
        let known = self.unlisted.iter().filter(|(path, _)| !self.state.bases.contains_key(*path));
        for (path, (_, lists)) in known {
            match round_mode == RoundMode::Live && *lists > 0 {
                true => drop(excluded.insert(path.clone())),
                false => missing.push(path.clone()),
            }
        }
        // A path may have been created after the scan, unless the next scan also omits it.
        let is_new = |(path, stamp): &(&TreePath, &Option<Stamp>)| {
            stamp.is_none() || self.made.get(*path) != Some(*stamp)
        };
        self.raced.extend(made.iter().filter(is_new).map(|(path, _)| path.clone()));
        self.made = made;
        lookup(&missing, Detail::Metadata, out, incoming, |path, found, _| {
            let Some(found) = found else {
                self.unlisted.remove(&path);
                return;
            };
            let synced_kind = self.state.bases.get(&path).map(|base| base.guest().kind);
            let is_new = synced_kind.is_none();
            let (stamp, lists) = self.unlisted.entry(path.clone()).or_insert((found.stamp, 0));
            // The stamp of a symlink or a directory is only its inode, which a new one can reuse.
            let may_be_recreated = found.kind == Kind::Symlink
                || found.kind == Kind::Directory && synced_kind != Some(Kind::Directory);
            let is_same = std::mem::replace(stamp, found.stamp) == found.stamp && !may_be_recreated;
            if *lists == 0 || *lists < IGNORED_AFTER_LISTINGS && !is_new && !is_same {
                // Possibly recreated after the sandbox reported it deleted; the next listing
                // decides.
                self.raced.insert(path.clone());
            }
            excluded.insert(path);
        })?;
        Ok(excluded)
    }
}

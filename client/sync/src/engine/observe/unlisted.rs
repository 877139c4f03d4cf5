//! Distinguishes deleted paths from paths that exist but are not listed: ignored, secret,
//! unreadable, or created after the scan.
//!
//! A path that is ignored on one side is left unchanged on both and is no longer synced. A
//! recreated path keeps its base; otherwise every rebuild would look like an edit on both sides.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Listing, Root, Scan};
use towline_filesync::{Kind, Stamp, TreePath};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::plan::RoundMode;
use crate::plan::trees::{self, Listings};
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::Detail;
use crate::transfer::lookup::lookup;

/// An existing path that is missing from this many of the sandbox's listings counts as ignored,
/// even if it keeps changing.
const IGNORED_AFTER_LISTINGS: u32 = 3;

/// The paths that exist on a side, but are missing from its listing.
#[derive(Debug, Default)]
pub(crate) struct Unlisted {
    /// Those in the sandbox: the last stamp, and the number of listings that lacked them since.
    /// Unless they are newly created, they are ignored there.
    pub(crate) remote: BTreeMap<TreePath, (Stamp, u32)>,
    /// The local ones at the last scan.
    local: BTreeMap<TreePath, Option<Stamp>>,
    /// Newly downloaded paths that no local scan has listed yet.
    pub(crate) arrived: BTreeSet<TreePath>,
}

impl Engine {
    /// Records the new paths that are about to be downloaded.
    pub(crate) fn note_arriving(&mut self, steps: &BTreeMap<TreePath, Step>, local: &Scan) {
        let coming = steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_)));
        let new = coming.map(|(path, _)| path).filter(|path| !local.entries.contains_key(*path));
        self.unlisted.arrived.extend(new.cloned());
    }

    /// Prunes the newly downloaded paths. A file can arrive before the local rule that ignores it
    /// is removed. It keeps its base while the sandbox lists it and it is unmodified locally.
    pub(crate) fn prune_arrived(&mut self, local: &Scan) {
        self.unlisted.arrived.retain(|path| {
            let Some(base) = self.ledger.bases().get(path) else { return false };
            let now = || self.folder.root.stat(path).ok().flatten();
            !local.entries.contains_key(path)
                && self.ledger.guest().contains_key(path)
                && now().is_some_and(|now| {
                    now.kind != Kind::Directory && now.stamp == base.laptop().stamp
                })
        });
    }

    /// Relists a synced file that one side deleted and that the other has since ignored but not
    /// modified. Deletions are deferred and git's index is not, so the file would otherwise remain
    /// forever.
    pub(crate) fn list_left_behind(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let lists = [&listing.scan().entries, self.ledger.guest()];
        let is_in_no_list = |path: &&TreePath| {
            self.ledger.bases().get(*path).is_some_and(|base| base.laptop().kind == Kind::File)
                && lists.iter().all(|list| {
                    !list.contains_key(*path)
                        && path.parent().is_none_or(|it| list.contains_key(&it))
                })
        };
        let paths: Vec<TreePath> = unsettled.iter().filter(is_in_no_list).cloned().collect();
        lookup(&paths, Detail::Metadata, out, incoming, |path, remote, incoming| {
            let Some(base) = self.ledger.bases().get(&path) else { return };
            match (self.folder.root.stat(&path), remote) {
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
    pub(crate) fn excluded(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        local: &Scan,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let listings = self.listings(local);
        let mut excluded = unlisted_local(&self.folder.root, unsettled, listings);
        let unlisted = excluded.iter().filter(|path| !local.leaves(path));
        let look =
            |path: &TreePath| self.folder.root.identity(path).unwrap_or(Some(Stamp::default()));
        let made: BTreeMap<TreePath, Option<Stamp>> =
            unlisted.map(|path| (path.clone(), look(path))).collect();
        excluded.extend(trees::ignored_only_directories(unsettled, listings));
        let mut missing = trees::missing_remote(unsettled, listings);
        let is_local = |path: &TreePath| local.entries.contains_key(path);
        self.unlisted
            .remote
            .retain(|path, _| is_local(path) && !self.ledger.guest().contains_key(path));
        // Paths known to be ignored in the sandbox are rechecked only outside of live rounds.
        let known = self
            .unlisted
            .remote
            .iter()
            .filter(|(path, _)| !self.ledger.bases().contains_key(*path));
        for (path, (_, lists)) in known {
            match round_mode == RoundMode::Live && *lists > 0 {
                true => drop(excluded.insert(path.clone())),
                false => missing.push(path.clone()),
            }
        }
        // A path may have been created after the scan, unless the next scan also omits it.
        let is_new = |(path, stamp): &(&TreePath, &Option<Stamp>)| {
            stamp.is_none() || self.unlisted.local.get(*path) != Some(*stamp)
        };
        self.pending.raced.extend(made.iter().filter(is_new).map(|(path, _)| path.clone()));
        self.unlisted.local = made;
        lookup(&missing, Detail::Metadata, out, incoming, |path, found, _| {
            let Some(found) = found else {
                self.unlisted.remote.remove(&path);
                return;
            };
            let synced_kind = self.ledger.bases().get(&path).map(|base| base.guest().kind);
            let is_new = synced_kind.is_none();
            let (stamp, lists) =
                self.unlisted.remote.entry(path.clone()).or_insert((found.stamp, 0));
            // The stamp of a symlink or a directory is only its inode, which a new one can reuse.
            let may_be_recreated = found.kind == Kind::Symlink
                || found.kind == Kind::Directory && synced_kind != Some(Kind::Directory);
            let is_same = std::mem::replace(stamp, found.stamp) == found.stamp && !may_be_recreated;
            if *lists == 0 || *lists < IGNORED_AFTER_LISTINGS && !is_new && !is_same {
                // Possibly recreated after the sandbox reported it deleted; the next listing
                // decides.
                self.pending.raced.insert(path.clone());
            }
            excluded.insert(path);
        })?;
        Ok(excluded)
    }
}

/// Returns the paths that exist locally but are not listed.
fn unlisted_local(
    root: &Root,
    unsettled: &BTreeSet<TreePath>,
    listings: Listings<'_>,
) -> BTreeSet<TreePath> {
    unsettled
        .iter()
        .filter(|path| !listings.laptop.contains_key(*path))
        // A path that cannot be checked is assumed to exist.
        .filter(|path| root.exists(path).unwrap_or(true))
        .cloned()
        .collect()
}

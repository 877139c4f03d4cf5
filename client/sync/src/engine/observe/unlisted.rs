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
        let downloads = steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_)));
        let new_paths =
            downloads.map(|(path, _)| path).filter(|path| !local.entries.contains_key(*path));
        self.unlisted.arrived.extend(new_paths.cloned());
    }

    /// Prunes the newly downloaded paths. A file can arrive before the local rule that ignores it
    /// is removed. It keeps its base while the sandbox lists it and it is unmodified locally.
    pub(crate) fn prune_arrived(&mut self, local: &Scan) {
        self.unlisted.arrived.retain(|path| {
            let Some(base) = self.ledger.bases().get(path) else { return false };
            !local.entries.contains_key(path)
                && self.ledger.guest().contains_key(path)
                && self.folder.root.stat(path).ok().flatten().is_some_and(|now| {
                    now.kind != Kind::Directory && now.stamp == base.laptop().stamp
                })
        });
    }

    /// Lists a synced file again if one side has deleted it, and the other now ignores it but has not
    /// modified it.
    ///
    /// Deletions are deferred, whereas git's index syncs at once. A file can thus become untracked and
    /// ignored before its deletion arrives, and would otherwise remain forever.
    pub(crate) fn list_left_behind(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        // Find the synced files that neither side lists, although both list their directory.
        let listings = [&listing.scan().entries, self.ledger.guest()];
        let mut paths = Vec::new();
        for path in unsettled {
            let is_synced_file =
                self.ledger.bases().get(path).is_some_and(|base| base.laptop().kind == Kind::File);
            if is_synced_file
                && listings.iter().all(|entries| {
                    !entries.contains_key(path)
                        && path.parent().is_none_or(|parent| entries.contains_key(&parent))
                })
            {
                paths.push(path.clone());
            }
        }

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

        // The scan has a reason for most of those paths. For the others, remember the current stamp.
        let mut unexplained: BTreeMap<TreePath, Option<Stamp>> = BTreeMap::new();
        for path in excluded.iter().filter(|path| !local.leaves(path)) {
            let stamp = self.folder.root.identity(path).unwrap_or(Some(Stamp::default()));
            unexplained.insert(path.clone(), stamp);
        }
        excluded.extend(trees::ignored_only_directories(unsettled, listings));

        // Collect the paths to look up in the sandbox. Those that are known to be ignored there are
        // checked again only outside of live rounds.
        let mut missing = trees::missing_remote(unsettled, listings);
        self.unlisted.remote.retain(|path, _| {
            local.entries.contains_key(path) && !self.ledger.guest().contains_key(path)
        });
        for (path, (_, missed_listings)) in &self.unlisted.remote {
            if self.ledger.bases().contains_key(path) {
                continue;
            }
            if round_mode == RoundMode::Live && *missed_listings > 0 {
                excluded.insert(path.clone());
            } else {
                missing.push(path.clone());
            }
        }

        // An unexplained local path may have been created after the scan. It is tried again until two
        // scans in a row have omitted the same version.
        for (path, stamp) in &unexplained {
            if stamp.is_none() || self.unlisted.local.get(path) != Some(stamp) {
                self.pending.raced.insert(path.clone());
            }
        }
        self.unlisted.local = unexplained;

        // A path that exists in the sandbox was not deleted there, whatever its listing says.
        lookup(&missing, Detail::Metadata, out, incoming, |path, remote, _| {
            let Some(remote) = remote else {
                self.unlisted.remote.remove(&path);
                return;
            };

            let synced_kind = self.ledger.bases().get(&path).map(|base| base.guest().kind);
            let is_new = synced_kind.is_none();
            let (stamp, missed_listings) =
                self.unlisted.remote.entry(path.clone()).or_insert((remote.stamp, 0));

            // The stamp of a symlink or a directory is only its inode, which a new one can reuse.
            let may_be_recreated = remote.kind == Kind::Symlink
                || remote.kind == Kind::Directory && synced_kind != Some(Kind::Directory);
            let is_same =
                std::mem::replace(stamp, remote.stamp) == remote.stamp && !may_be_recreated;
            if *missed_listings == 0
                || *missed_listings < IGNORED_AFTER_LISTINGS && !is_new && !is_same
            {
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

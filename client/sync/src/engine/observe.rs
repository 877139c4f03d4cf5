//! The first stage of a round: finds the paths on which the sides may disagree, and those of them that
//! file sync must leave alone.

mod recovery;
mod scanning;
pub(super) mod unlisted;

use std::collections::BTreeSet;

use towline_filesync::reconcile::groups::members;
use towline_filesync::tree::{Listing, Scan};
use towline_filesync::{Kind, TreePath, guard};

use super::Engine;
use super::repository::Claim;
use crate::error::SyncError;
use crate::folder::content_id;
use crate::plan::moves::MovedFiles;
use crate::plan::{RoundMode, trees};
use crate::transfer::link::{Receiver, Sender};

/// The state of both sides, as a round has observed it.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) mode: RoundMode,
    /// The paths on which the sides may disagree.
    pub(super) unsettled: BTreeSet<TreePath>,
    /// The paths that file sync must leave as they are on both sides.
    pub(super) excluded: BTreeSet<TreePath>,
    /// The excluded paths that would be uploaded only because a sandbox has changed git's rules.
    pub(super) withheld: BTreeSet<TreePath>,
    /// The databases that the unsettled paths belong to.
    pub(super) databases: BTreeSet<TreePath>,
    /// The repositories that have changed.
    pub(super) claims: Vec<Claim>,
    pub(super) moved: MovedFiles,
}

impl Engine {
    pub(super) fn observe(
        &mut self,
        mode: RoundMode,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Observation, SyncError> {
        // Both listings must follow the same ignore rules before they can be compared.
        self.scan_for_round(listing, mode == RoundMode::Live)?;
        incoming.watch(listing)?;
        if self.folder.git.is_unsent() || self.may_ignore_jujutsu(listing.scan()) {
            self.scan_guest(out, incoming)?;
        }

        self.drop_stale_bases(listing.scan());
        self.drop_bases_on_rule_change(listing.scan());
        let mut unsettled = self.find_unsettled(mode, listing, out, incoming)?;

        // A database is valid only with its sidecar files, so a change of one concerns them all.
        let databases = self.databases_of(&unsettled, listing.scan());
        let files = databases.iter().flat_map(members).collect();
        unsettled.extend(trees::unsettled(Some(files), self.listings(listing.scan())));
        self.drop_hidden(&mut unsettled, listing.scan());
        self.pending.dirty = Some(unsettled.clone());

        // A repository syncs its refs and indexes itself.
        let claims = if self.keeps_its_files() {
            Vec::new()
        } else {
            self.claim_repositories(&mut unsettled, listing.scan())
        };

        // A path that is missing from a listing may be ignored there, rather than deleted.
        self.list_left_behind(&unsettled, listing, out, incoming)?;
        let mut excluded = self.excluded(&unsettled, listing.scan(), mode, out, incoming)?;
        self.stop_syncing(&excluded, listing.scan());

        let withheld = self.withheld_paths(&unsettled, listing)?;
        excluded.extend(withheld.iter().cloned());
        excluded.extend(claims.iter().flat_map(|claim| claim.paths.iter().cloned()));

        // The files of dependency directories were read when their owners were assigned.
        let dependencies = &self.folder.git.dependencies.uploaded;
        self.read_touched(unsettled.iter().filter(|path| !dependencies.contains(path)), listing);

        let moved = MovedFiles::find(self.listings(listing.scan()), &unsettled);
        Ok(Observation { mode, unsettled, excluded, withheld, databases, claims, moved })
    }

    /// Returns whether only a listing can tell if the sandbox ignores a `.jj`, as older guest agents do.
    fn may_ignore_jujutsu(&self, local: &Scan) -> bool {
        if self.remote.ignored.is_some() || self.initial.is_running {
            return false;
        }
        let mut stores = local.entries.keys().filter(|path| path.as_bytes().ends_with(b".jj/repo"));
        stores.any(|store| !self.ledger.guest().contains_key(store))
    }

    /// Returns the paths on which the sides may disagree, except those of the dependency directories
    /// that the sandbox owns.
    fn find_unsettled(
        &mut self,
        mode: RoundMode,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let mut unsettled = self.take_dirty_paths(mode, listing);

        // An upload must not land in an installation that the sandbox has yet to report.
        if self.owners.may_upload(mode, &self.ledger) && !self.initial.is_running {
            self.pending.dirty = Some(unsettled);
            self.scan_guest(out, incoming)?;
            unsettled = self.take_dirty_paths(mode, listing);
        }

        let root = &self.folder.root;
        unsettled.extend(self.owners.assign(mode, root, &mut self.ledger, &mut self.report)?);
        Ok(unsettled)
    }

    /// Empties the dirty set, and returns its unsettled paths. Those of dependency directories are set
    /// aside until their owners are assigned.
    fn take_dirty_paths(&mut self, mode: RoundMode, listing: &mut Listing) -> BTreeSet<TreePath> {
        let dirty = self.pending.one_way.join(self.pending.dirty.take(), mode);
        self.owners.forget(dirty.as_ref());

        let notes = self.ledger.notes();
        let paths_with_notes: Vec<TreePath> = match &dirty {
            Some(dirty) => dirty.iter().filter(|path| notes.contains_key(*path)).cloned().collect(),
            None => notes.keys().cloned().collect(),
        };
        let mut unsettled = trees::unsettled(dirty, self.listings(listing.scan()));

        // A path on which both sides agree has no gap any more. If it has no base either, then neither
        // side has the path, and its whole note can go.
        for path in paths_with_notes.iter().filter(|path| !unsettled.contains(*path)) {
            if self.ledger.bases().contains_key(path) {
                self.ledger.clear_gap(path);
            } else {
                self.ledger.remove_base(path);
            }
        }

        let packages = self.owners.take_paths(&mut unsettled, listing.scan(), &self.ledger);
        self.read_touched(packages.keys(), listing);
        self.owners.set_aside(packages, listing.scan(), &mut self.ledger);
        unsettled
    }

    /// Drops the bases of the paths that one side excludes. A path that has raced or has just arrived
    /// keeps its base, because it may be missing from a listing only for a moment.
    fn stop_syncing(&mut self, excluded: &BTreeSet<TreePath>, local: &Scan) {
        self.prune_arrived(local);
        for path in excluded {
            if !self.pending.raced.contains(path) && !self.unlisted.arrived.contains(path) {
                self.exclude([path]);
            }
        }
    }

    /// Drops the bases of all files missing in the sandbox if `.towignore` differs from its base. A
    /// removed rule may have protected some of them, and their deletion must not propagate now.
    fn drop_bases_on_rule_change(&mut self, local: &Scan) {
        let Ok(towignore) = TreePath::from_bytes(b".towignore") else { return };
        let Some(base) = self.ledger.bases().get(&towignore) else { return };

        // `.towignore` may differ from its base for a long time. The bases are dropped only once for
        // each version of it, so that later deletions in the sandbox do propagate.
        let stamp = local.entries.get(&towignore).map(|entry| entry.stamp);
        if stamp == Some(base.laptop().stamp)
            || self.folder.towignore_stamp.replace(stamp) == Some(stamp)
        {
            return;
        }

        let missing = self.ledger.bases().iter().filter(|(path, base)| {
            base.kind() != Kind::Directory
                && !self.ledger.guest().contains_key(*path)
                && !local.ways.dependencies().contains(path)
        });
        let missing: Vec<TreePath> = missing.map(|(path, _)| path.clone()).collect();
        self.exclude(&missing);
    }

    /// Hashes files with a new stamp but the same size, since most have the same content.
    fn read_touched<'a>(&self, paths: impl Iterator<Item = &'a TreePath>, listing: &mut Listing) {
        let root = &self.folder.root;
        for path in paths {
            let Some(entry) = listing.scan().entries.get(path) else { continue };
            let Some(base) = self.ledger.bases().get(path) else { continue };
            let base = base.laptop();

            // Git rewrites the index to refresh its stat cache, which can change its size.
            let may_be_equal = entry.stamp.size == base.stamp.size || guard::goes_up_only(path);
            let is_touched = entry.kind == Kind::File
                && base.kind == Kind::File
                && base.content().is_some()
                && !entry.has_content_of(&base);
            if is_touched && may_be_equal {
                listing.learn(root, path, content_id(root, path));
            }
        }
    }
}

//! The second stage of a round: turns an observation into a plan.
//!
//! The decisions are made by `crate::plan`, which does no IO. Some need facts that are too expensive
//! to observe for every path, such as a file's content. This stage fetches those, and plans again.

use std::collections::BTreeSet;
use std::io;

use towline_filesync::decide::Side;
use towline_filesync::reconcile::Step;
use towline_filesync::restoration;
use towline_filesync::tree::{Listing, Scan, content_of};
use towline_filesync::{Entry, Kind, TreePath, guard};

use super::Engine;
use super::observe::Observation;
use crate::error::SyncError;
use crate::plan::defer::{self, Deferral};
use crate::plan::deletions::DeletionGuard;
use crate::plan::moves::{Rename, renamed_directories};
use crate::plan::{self, Inputs, RoundMode, Steps, leaves_folder, paths_of};
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::{Detail, lookup};

/// The changes that a round is going to apply.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) observation: Observation,
    pub(super) steps: Steps,
    /// The directories that were renamed on this machine, and those renamed in the sandbox.
    pub(super) local_renames: Vec<Rename>,
    pub(super) remote_renames: Vec<Rename>,
    /// The local deletions that the deletion guard counts.
    pub(super) counted_deletions: BTreeSet<TreePath>,
}

impl Engine {
    pub(super) fn plan(
        &mut self,
        mut observation: Observation,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Plan, SyncError> {
        let mode = observation.mode;
        let mut steps = self.plan_files(&observation, listing, out, incoming)?;
        self.report_outdated(&steps);
        if let Some(dirty) = &mut self.pending.dirty {
            self.pending.one_way.leave(dirty, &steps, &listing.scan().ways);
        }

        // The watcher's hints about this round's own changes may arrive late, so the next listing must
        // not rely on hints.
        if !observation.claims.is_empty() || !steps.values().copied().all(leaves_folder) {
            listing.distrust_hints();
        }
        let local = listing.scan();

        // Repositories and databases move whole, so they adapt the steps of their files. A database
        // waits if any of its files does, and therefore comes after the deferrals.
        let claims = &mut observation.claims;
        let postponed = self.read_repositories(claims, &mut steps, local, mode, out, incoming)?;
        self.defer_steps(&mut steps, &observation, local, incoming);
        self.pending.deferred.extend(postponed);
        self.plan_databases(&observation, &mut steps, local, out, incoming)?;
        if self.is_job {
            steps.retain(|_, step| !matches!(step, Step::ToGuest(_) | Step::RemoveGuest));
        }
        self.plan_large_files(&mut steps, mode, local, incoming)?;

        let listings = self.listings(local);
        let unsettled = &observation.unsettled;
        let local_renames = renamed_directories(Side::Laptop, listings, unsettled, &steps);
        let remote_renames = renamed_directories(Side::Guest, listings, unsettled, &steps);

        let deletion_guard = self.deletion_guard(&observation, local);
        let deletions = paths_of(&steps, Step::RemoveLaptop).into_iter();
        let counted_deletions = deletions
            .filter(|path| deletion_guard.protects(path) && !self.guards.accepts(path))
            .collect();

        Ok(Plan { observation, steps, local_renames, remote_renames, counted_deletions })
    }

    /// Returns the steps of single files, once all facts that they depend on are known.
    fn plan_files(
        &mut self,
        observation: &Observation,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Steps, SyncError> {
        let mut steps = plan::steps(&self.inputs(observation, listing.scan()));

        // Only their contents tell whether two files of the same size differ.
        let mut unread = paths_of(&steps, Step::Compare);
        if observation.mode != RoundMode::Live {
            unread.extend(self.touched_members(&observation.databases, &steps));
        }
        if !unread.is_empty() {
            self.compare(&unread, listing, out, incoming)?;
            steps = plan::steps(&self.inputs(observation, listing.scan()));
        }

        // Ordinary git commands change guarded files, and only the new content shows that it is safe.
        if !self.keeps_its_files()
            && self.admit_git_changes(&steps, listing.scan(), out, incoming)?
        {
            steps = plan::steps(&self.inputs(observation, listing.scan()));
        }
        Ok(steps)
    }

    fn inputs<'a>(&'a self, observation: &'a Observation, local: &'a Scan) -> Inputs<'a> {
        let mut shared_worktrees: BTreeSet<TreePath> =
            observation.unsettled.iter().filter_map(guard::gitdir_of).collect();
        shared_worktrees.retain(|gitdir| self.linked_worktree(gitdir, local).is_some());

        Inputs {
            mode: observation.mode,
            listings: self.listings(local),
            unsettled: &observation.unsettled,
            excluded: &observation.excluded,
            ignored_remotely: self.remote.ignored.as_deref().unwrap_or_default(),
            path_rules: &local.ways,
            deletion_guard: self.deletion_guard(observation, local),
            accepted: &self.guards.accepted,
            admitted: self.repositories.admissions.admitted_paths(self.ledger.guest()),
            shared_worktrees,
            is_git_locked: self.is_git_locked(local),
            replacing: self.ledger.replacing(),
            owned_by_sandbox: self.owners.left_to_sandbox(),
            is_upload_only: self.keeps_its_files(),
        }
    }

    fn deletion_guard<'a>(
        &'a self,
        observation: &'a Observation,
        local: &'a Scan,
    ) -> DeletionGuard<'a> {
        DeletionGuard {
            listings: self.listings(local),
            counts: self.ledger.deletions(),
            held: self.ledger.held_deletions(),
            moved: &observation.moved.old_paths,
            dependencies: &self.folder.git.dependencies.uploaded,
        }
    }

    /// Returns whether the sandbox's files must not reach the folder: it is a new private sandbox, and
    /// the files of its checkpoint are changes to review.
    pub(super) fn keeps_its_files(&self) -> bool {
        self.initial.is_for_private_copy && restoration::is_restored(self.ledger.incarnation())
    }

    /// Removes the steps that must wait for an idle folder or the next barrier.
    fn defer_steps(
        &mut self,
        steps: &mut Steps,
        observation: &Observation,
        local: &Scan,
        incoming: &Receiver,
    ) {
        let paths_to_check = defer::paths_to_check(steps, observation.mode);
        let open_files: BTreeSet<TreePath> = paths_to_check
            .filter(|path| self.folder.root.is_open_for_writing(path))
            .cloned()
            .collect();
        if observation.mode == RoundMode::Live && !open_files.is_empty() {
            incoming.recheck_soon();
        }

        let deferral = Deferral {
            mode: observation.mode,
            listings: self.listings(local),
            deletion_guard: self.deletion_guard(observation, local),
            failed: &self.pending.failed_locally - &self.remote.changes,
            open_files,
        };
        let waiting = deferral.waiting_paths(steps);
        steps.retain(|path, _| !waiting.contains(path));
        self.pending.deferred = waiting;
    }

    /// Hashes both versions of these files.
    fn compare(
        &mut self,
        paths: &[TreePath],
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let mut unreadable = BTreeSet::new();
        let mut compared = 0;
        lookup(paths, Detail::Contents, out, incoming, |path, remote, incoming| {
            if compared % 64 == 0 {
                (self.progress)(format!("{compared} of {} files compared", paths.len()));
            }
            compared += 1;
            let Some(remote) = remote else { return };

            let content = content_of(&self.folder.root, &path);
            if let Err(error) = &content
                && error.kind() == io::ErrorKind::PermissionDenied
            {
                self.report.failed.push((path.clone(), error.to_string()));
                unreadable.insert(path.clone());
            }
            listing.learn(&self.folder.root, &path, content.ok().flatten());

            // Pushed content may be older than this response.
            self.answered(&path, Some(&remote), incoming);
            self.remote.pushed.remove(&path);
            self.ledger.set_guest(path, Some(remote));
        })?;

        // Files that kept changing are retried. Unreadable ones are left unchanged on both sides.
        for path in paths.iter().filter(|path| !unreadable.contains(*path)) {
            if is_unread(listing.scan().entries.get(path))
                || is_unread(self.ledger.guest().get(path))
            {
                self.pending.raced.insert(path.clone());
            }
        }
        Ok(())
    }
}

fn is_unread(entry: Option<&Entry>) -> bool {
    entry.is_some_and(|entry| entry.kind == Kind::File && entry.content().is_none())
}

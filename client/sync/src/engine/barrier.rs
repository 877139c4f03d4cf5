//! The occasions for a round: a barrier, which a command waits for, and live sync in between.

use std::time::Duration;

use towline_filesync::classes::may_be_secret;
use towline_filesync::decide::Side;
use towline_filesync::guard::Held;
use towline_filesync::tree::{LISTED_MAX, LostMetadata};
use towline_filesync::{Kind, TreePath};

use super::Engine;
use crate::error::SyncError;
use crate::git::outer::Withholding;
use crate::ledger::Deletions;
use crate::plan::RoundMode;
use crate::request::{Awaited, BarrierOptions, Direction, State, SyncRequest, Trust};
use crate::transfer::link::{Receiver, Sender};

/// Maximum number of rounds in a barrier, to retry paths that raced.
const ROUNDS: u32 = 4;

/// The same while commands in other worktrees are changing the repository.
const CONTENDED_ROUNDS: u32 = 24;

/// The pause after such a round grows by this much each time.
const CONTENTION_BACKOFF: Duration = Duration::from_millis(10);

impl Engine {
    /// Runs a barrier, and returns the activity since the previous one.
    pub(crate) fn handle_request(
        &mut self,
        request: &SyncRequest,
        options: &BarrierOptions,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<State, SyncError> {
        // The accepted paths and the awaited files apply only to this barrier, so they are reset below
        // even if it fails.
        self.guards.accepted.clone_from(&request.accept);
        self.large_files.awaited = options.awaited.clone();
        self.folder.listing.invalidate();
        self.folder.git.expire();
        let result = self.run_rounds(request.direction, options.trust, out, incoming);
        self.guards.accepted.clear();
        self.large_files.awaited = Awaited::All;
        result?;

        self.end_barrier(request.direction)?;
        self.report.waits = self.waits(out, incoming)?;
        self.report_unsynced_paths();
        self.report_local_files(request.direction);

        let report = std::mem::take(&mut self.report);
        let why = request.why.as_ref().map(|path| self.why(path, &report, out, incoming));
        let why = why.transpose()?;

        // This reaches the disk with the ledger's next record. If the process dies before that, the
        // conflicts are only reported a second time.
        self.ledger.note_conflicts_reported();
        Ok(State { why, report, held: self.guards.listed() })
    }

    /// Repeats rounds until no path has changed during one.
    fn run_rounds(
        &mut self,
        direction: Direction,
        trust: Trust,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        // Before a command the last listing suffices: the guest refuses a change based on stale
        // data, and the next round rescans.
        let mut needs_scan = !(self.remote.is_current && direction == Direction::Up);
        if trust == Trust::FreshScans {
            self.verify(out, incoming)?;
            needs_scan = !self.pending.raced.is_empty();
        }

        // Earlier failures are tried again now.
        self.pending.failed_locally.clear();
        self.report.failed.clear();

        for completed in 1..=CONTENDED_ROUNDS {
            if needs_scan {
                let raced = Vec::from_iter(std::mem::take(&mut self.pending.raced));
                self.scan_guest(out, incoming)?;
                self.lookup_raced(&raced, out, incoming)?;
            }

            self.round(RoundMode::Barrier(direction), out, incoming)?;
            if self.is_repository_contended() {
                std::thread::sleep(CONTENTION_BACKOFF * (completed - 1));
            } else if self.pending.raced.is_empty() || completed >= ROUNDS {
                break;
            }
            needs_scan = true;
            self.release_commands(out, incoming)?;
        }
        Ok(())
    }

    /// Records the decisions that are made once per command.
    fn end_barrier(&mut self, direction: Direction) -> Result<(), SyncError> {
        let ignored = self.remote.ignored.as_deref();
        self.owners.end_barrier(
            &self.pending.raced,
            ignored,
            &mut self.ledger,
            &mut self.report,
        )?;
        if direction == Direction::Down {
            self.drop_one_way_bases();
        }

        // The deletion guard starts counting again for the next command.
        self.ledger.set_held_deletions(self.guards.held_deletions())?;
        let mut counts = Deletions::default();
        if !self.pending.raced.is_empty() || !self.ledger.held_deletions().is_empty() {
            counts.kept_by_git.clone_from(&self.ledger.deletions().kept_by_git);
        }
        if *self.ledger.deletions() != counts {
            *self.ledger.deletions_mut() = counts;
        }

        self.ledger.commit()
    }

    /// Drops the bases of one-way files that the sandbox deleted and that remain locally. If their
    /// rule disappears, as after a branch switch, the deletion must not propagate.
    fn drop_one_way_bases(&mut self) {
        let deleted = self.pending.one_way.paths().filter(|path| {
            self.ledger.bases().get(*path).is_some_and(|base| base.kind() != Kind::Directory)
                && !self.ledger.guest().contains_key(*path)
        });
        let deleted: Vec<TreePath> = deleted.cloned().collect();
        self.exclude(&deleted);
    }

    /// Adds the paths that a barrier could not sync to the report.
    fn report_unsynced_paths(&mut self) {
        let has_unsynced_changes = !self.pending.failed_locally.is_empty()
            || !self.repositories.blocked.is_empty()
            || self.pending.raced.iter().any(|path| self.changed_remotely(path));
        let has_held_data = self.guards.held.iter().any(|(path, reason)| match reason {
            Held::OtherHere | Held::SparseCheckout => true,
            Held::PartOfOperation => self.ledger.guest().contains_key(path),
            Held::GitLocked => self.changed_remotely(path),
            _ => false,
        });

        let report = &mut self.report;
        report.only_there = has_unsynced_changes || has_held_data;
        self.guards.update_report(report);
        report.unsettled = self.pending.raced.iter().cloned().collect();
        report.downloading = self.large_files.pending_paths();
        report.orphans.clone_from(&self.databases.orphans);
        report.failed.extend(self.repositories.blocked.iter().cloned());
        for rescued in self.downloads.rescued.drain(..) {
            report.failed.push((rescued.path.clone(), rescued.to_string()));
        }
    }

    /// Adds what the user should know about the local files to the report.
    fn report_local_files(&mut self, direction: Direction) {
        let report = &mut self.report;
        let folder = &mut self.folder;
        let local = folder.listing.scan();
        let dependencies = &folder.git.dependencies;

        // Packages ship test keys, which are not worth a line after every command.
        let secrets = local.secrets().filter(|path| !dependencies.uploaded.contains(path));
        report.secrets = secrets.cloned().collect();

        // A virtualenv may be called `.env` too.
        let dotenv_files = local.ignored().filter(|path| {
            path.name().starts_with(b".env")
                && may_be_secret(path)
                && !dependencies.uploaded.contains(path)
                && folder.path.join(path.as_path()).is_file()
        });
        report.ignored_dotenv = dotenv_files.take(LISTED_MAX).cloned().collect();
        report.missing_dependencies =
            dependencies.missing(self.remote.ignored.as_deref().unwrap_or_default());

        // The sandbox's list of hard links predates the uploads, so it is stale if one of them broke a
        // link.
        report.unlinked.retain(|(path, _)| !dependencies.uploaded.contains(path));
        if report.unlinked.iter().any(|(_, side)| *side == Side::Guest) {
            report.hard_linked.clear();
        }
        let special_modes = local.losing(LostMetadata::SpecialMode).take(LISTED_MAX);
        report.special_modes.extend(special_modes.cloned());
        report.bound();

        // Each condition is reported once per command: either before it, or after it.
        let unfit = local.unfit().take(LISTED_MAX);
        let unfit = unfit.map(|(path, reason)| (path.clone(), reason.to_owned())).collect();
        if direction == Direction::Down {
            report.unfit_here = unfit;
            return;
        }
        report.skipped = unfit;
        report.hard_linked.clear();
        report.special_modes.clear();
        report.stranded_indexes.clear();
        report.unwatched_there = false;
        report.unwatched = folder.listing.watcher_degraded();
        report.dead_rules = local.dead_rules().cloned().collect();
        report.exposed = folder.exposed.paths(&folder.git.grafts, &folder.root, local);
        report.missing_repository = folder.git.grafts.withholding.as_ref().map(Withholding::line);
    }

    /// Syncs the changes made while there was no stream. Returns the same as [`Self::follow`].
    pub(crate) fn catch_up(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<bool, SyncError> {
        if !self.remote.is_current {
            self.scan_guest(out, incoming)?;
        }
        self.follow(RoundMode::Live, out, incoming)
    }

    /// Syncs the completed changes of both sides. Returns whether another round must follow once the
    /// folder is idle.
    pub(crate) fn follow(
        &mut self,
        mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<bool, SyncError> {
        // These wait for facts that no notification brings.
        let has_unlisted =
            self.unlisted.remote.keys().any(|path| self.pending.raced.contains(path));
        if mode == RoundMode::Idle && (self.databases.is_waiting || has_unlisted) {
            self.scan_guest(out, incoming)?;
        }

        self.round(mode, out, incoming)?;
        self.report.bound();

        let has_deferred = mode == RoundMode::Live && !self.pending.deferred.is_empty();
        Ok(has_deferred || !self.pending.raced.is_empty() || self.large_files.is_pending())
    }
}

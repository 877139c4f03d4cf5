//! The sync engine: scans both sides, reconciles them, transfers the changes, and retries paths
//! that raced.
//!
//! All guest input is validated by `towline_filesync::wire`, and all local writes go through a
//! `reconcile` plan and a `Stage`. Each base (common ancestor) in the state is valid on its own,
//! and is saved only after its file is durable on both disks.

mod round;
mod scanning;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use towline_filesync::compression::WINDOW_LOG;
use towline_filesync::decide::Side;
use towline_filesync::direction::SyncDirection;
use towline_filesync::guard::{self, Held};
use towline_filesync::reconcile::Step;
use towline_filesync::restoration::{self, Descent};
use towline_filesync::tree::{
    Calls, LISTED_MAX, Listing, LostMetadata, Parts, Rescued, Root, Scan, content_of, read_index,
};
use towline_filesync::wire::{self, FilesKind, ReceivedPrefix};
use towline_filesync::{ContentId, Entry, Kind, Stamp, TreePath};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1;

use super::commits::share_withheld;
use super::exposed::Exposed;
use super::git_layout::Layout;
use super::groups::Groups;
use super::held_deletions::HeldDeletions;
use super::history::History;
use super::initial::InitialUpload;
use super::link::{Receiver, Sender, SyncError};
use super::live::{self, SyncRequest};
use super::one_way::OneWay;
use super::ownership::Ownership;
use super::polling::{Moment, Polling};
use super::recovery::Unverified;
use super::report::Report;
use super::repository::Repositories;
use super::restored::RestoredDisk;
use super::state::{Base, State, Store};
use super::withheld::Withheld;
use super::{Progress, RestrictionSource, Target};

/// Maximum number of rounds in a barrier, to retry paths that raced.
const ROUNDS: usize = 4;

/// Paths in one LOOKUP or GET.
pub(super) const REQUEST_PATHS_MAX: usize = 512;

/// Up to this many files are flushed individually; above it, the whole file system is.
const INDIVIDUAL_FLUSH_MAX: usize = 32;

/// The guarantee that a barrier gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Before a command: the sandbox must see the laptop's edits.
    Up,
    /// After a command: the laptop must see the sandbox's edits.
    Down,
}

/// The source from which a barrier learns of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// The marks that the watchers of both sides have left.
    ChangeMarks,
    /// A fresh scan of both trees.
    FreshScans,
}

/// The part of a plan that a round applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundMode {
    /// Defer deletions and files open for writing, which may be part of an unfinished operation.
    Live,
    /// The folder is idle: apply everything except bulk deletions.
    Idle,
    /// Everything, for a barrier.
    Barrier(Direction),
}

/// The sync state machine of one folder.
pub(super) struct Engine {
    pub(super) root: Root,
    pub(super) folder: PathBuf,
    /// The folder may be inside another synced one, where a sandbox can replace it with a symlink.
    is_volume: bool,
    pub(super) store: Arc<Store>,
    pub(super) state: State,
    /// Bases that a crash of the sandbox may have invalidated.
    pub(super) unverified: Unverified,
    pub(super) history: History,
    /// The state directory that the folder's sandboxes share.
    pub(super) shared_state: PathBuf,
    /// Paths at which a restored sandbox has a version that the folder has had, until they are planned.
    pub(super) outdated: BTreeSet<TreePath>,
    /// The sandbox is private and has yet to receive the folder.
    awaits_upload: bool,
    pub(super) withheld: Withheld,
    pub(super) restriction_source: Option<RestrictionSource>,
    exposed: Exposed,
    pub(super) git: Layout,
    pub(super) repositories: Repositories,
    pub(super) local: Listing,
    pub(super) polling: Polling,
    /// The local side was already scanned for the pending request.
    is_scanned: bool,
    /// Paths that may have changed since both sides agreed; `None` for all.
    pub(super) dirty_paths: Option<BTreeSet<TreePath>>,
    /// One-way paths modified at their destination. They do not stay in the dirty set.
    pub(super) one_way: OneWay,
    pub(super) ownership: Ownership,
    pub(super) groups: Groups,
    /// The stamp of the local `.towignore` when it last differed from its base.
    towignore_stamp: Option<Option<Stamp>>,
    /// The remote listing is current as of the guest's last message.
    pub(super) is_remote_current: bool,
    /// The guest pushes change notifications and marks the end of its results.
    pub(super) is_live: bool,
    /// The stream's peer is the node, which takes the initial upload.
    pub(super) is_initial_upload: bool,
    pub(super) initial: InitialUpload,
    pub(super) progress: Progress,
    pub(super) report: Report,
    /// Paths that changed concurrently with an attempt to sync them.
    pub(super) raced: BTreeSet<TreePath>,
    /// Paths whose local change failed since the last barrier began. They wait for the next barrier
    /// or remote change, because staging modifies the folder and each attempt would trigger
    /// another.
    pub(super) failed_locally: BTreeSet<TreePath>,
    /// Guarded paths that the user accepted for this barrier.
    accepted: Vec<TreePath>,
    /// Remote changes that are held instead of applied.
    pub(super) held: Vec<(TreePath, Held)>,
    /// Files that are gone from the sandbox's commits since its last command ended.
    pub(super) uncommitted: BTreeSet<TreePath>,
    /// Paths whose steps wait until the folder is idle.
    pub(super) deferred: BTreeSet<TreePath>,
    /// Number of local files that the sandbox has deleted since its last command ended.
    pub(super) files_removed: usize,
    pub(super) held_deletions: HeldDeletions,
    /// The files that were kept for a late writer since the last barrier.
    pub(super) rescued: Vec<Rescued>,
    /// The guest's disk must be flushed.
    pub(super) is_remote_unflushed: bool,
    /// Local files to flush. With Linux's calls the list stops growing above [`INDIVIDUAL_FLUSH_MAX`].
    pub(super) unflushed_local: Vec<TreePath>,
    /// The response count at the guest's last response for each path. Earlier notifications are
    /// stale.
    pub(super) answered: BTreeMap<TreePath, u64>,
    /// Paths that the guest reported as changed, so that each change is reported to the user once.
    pub(super) remote_changes: BTreeSet<TreePath>,
    /// Partial files of interrupted transfers: local, and in the sandbox.
    pub(super) parts: Parts,
    pub(super) remote_parts: BTreeMap<TreePath, ReceivedPrefix>,
    /// File contents that the guest pushed without a request.
    pub(super) pushed: BTreeMap<TreePath, v1::FilesContent>,
    pub(super) pushed_bytes: usize,
    pub(super) remote_git_locked: bool,
    /// Downloaded files that kept their local mode, which must be uploaded.
    pub(super) own_modes: BTreeMap<TreePath, Entry>,
    /// Paths that exist in the sandbox but are not in its listing: the last stamp, and the number
    /// of listings that lacked them since. Unless newly created, they are ignored there.
    pub(super) unlisted: BTreeMap<TreePath, (Stamp, u32)>,
    /// Local paths that existed but were not listed in the last scan.
    pub(super) made: BTreeMap<TreePath, Option<Stamp>>,
    /// The first ignored paths of the sandbox's latest listing.
    pub(super) ignored_there: Vec<TreePath>,
    /// Newly downloaded paths that no local scan has listed yet.
    pub(super) arrived: BTreeSet<TreePath>,
}

impl Engine {
    pub(super) fn new(target: &Target, store: Arc<Store>) -> Result<Self, SyncError> {
        let root = open(&target.folder, target.is_volume())?;
        let mut state = store.load();
        let mut withheld = Withheld::new(target.shared_state());
        share_withheld(&mut state.head, &mut withheld)?;
        let is_remote_unflushed = state.has_unsaved_bases();
        let mut history = History::new(&target.shared_state());
        if history.is_new() {
            state.bases.iter().for_each(|(path, base)| history.note(path, &base.laptop()));
        }
        Ok(Self {
            root,
            folder: target.folder.clone(),
            is_volume: target.is_volume(),
            store,
            state,
            unverified: Unverified::new(),
            history,
            shared_state: target.shared_state(),
            outdated: BTreeSet::new(),
            awaits_upload: target.sandbox_state().join(crate::UPLOAD_MARKER).exists(),
            withheld,
            restriction_source: None,
            exposed: Exposed::default(),
            git: Layout::new(target),
            repositories: Repositories::new(&target.state),
            local: Listing::default(),
            polling: Polling::new(Moment::now()),
            is_scanned: false,
            dirty_paths: None,
            one_way: OneWay::default(),
            ownership: Ownership::new(target),
            groups: Groups::default(),
            towignore_stamp: None,
            is_remote_current: false,
            is_live: false,
            is_initial_upload: false,
            initial: InitialUpload::default(),
            progress: Arc::new(|_| {}),
            report: Report::default(),
            raced: BTreeSet::new(),
            failed_locally: BTreeSet::new(),
            accepted: Vec::new(),
            held: Vec::new(),
            uncommitted: BTreeSet::new(),
            deferred: BTreeSet::new(),
            files_removed: 0,
            held_deletions: HeldDeletions::load(&target.state),
            is_remote_unflushed,
            unflushed_local: Vec::new(),
            rescued: Vec::new(),
            answered: BTreeMap::new(),
            remote_changes: BTreeSet::new(),
            parts: Parts::default(),
            remote_parts: BTreeMap::new(),
            pushed: BTreeMap::new(),
            pushed_bytes: 0,
            remote_git_locked: false,
            own_modes: BTreeMap::new(),
            unlisted: BTreeMap::new(),
            made: BTreeMap::new(),
            ignored_there: Vec::new(),
            arrived: BTreeSet::new(),
        })
    }

    /// Scans the local folder before a stream exists. An error recurs later and is reported then.
    pub(super) fn prescan(&mut self, progress: &Progress) {
        if self.refresh_restrictions().is_err() {
            return;
        }
        self.progress = progress.clone();
        let mut local = std::mem::take(&mut self.local);
        self.is_scanned = self.scan_local(&mut local).is_ok();
        self.local = local;
        self.progress = Arc::new(|_| {});
    }

    /// Discards the early scan, which is too old for later requests.
    pub(super) fn discard_prescan(&mut self) {
        self.is_scanned = false;
    }

    /// Returns the first message of a stream.
    pub(super) fn hello(&mut self) -> v1::FilesHello {
        v1::FilesHello {
            excludes: self.git.excludes(),
            git: true,
            git_layout: self.git.for_hello(),
            protocol: wire::GROUPS_VERSION,
            packed: true,
            live: true,
            window_log: WINDOW_LOG,
            hold_commands: false,
        }
    }

    /// Performs the handshake on a new stream.
    pub(super) fn handshake(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let hello = self.hello();
        let next_stream = self.initial.next_stream.take();
        if !std::mem::take(&mut self.initial.is_hello_sent) {
            out.send(FilesKind::Hello, &hello)?;
        }
        let ready: v1::FilesReady = incoming.expect(FilesKind::Ready, "waiting for its READY")?;
        let is_known = (GUEST_PROTOCOL..=wire::GROUPS_VERSION).contains(&ready.protocol);
        if !is_known || ready.incarnation.is_empty() {
            return Err(SyncError::Protocol(format!("unsupported version {}", ready.protocol)));
        }
        if ready.packed {
            out.compress(ready.window_log).map_err(SyncError::local("compress uploads"))?;
        }
        let name = |index: &Option<v1::FilesIndex>| index.as_ref().map(|index| index.id.clone());
        self.is_initial_upload = ready.initial && self.state.head.incarnation.is_empty();
        let head = &self.state.head;
        let descent = Descent::of(&ready.incarnation, &head.incarnation, head.index.as_ref());
        if descent == Descent::Unrelated {
            // This is a different tree, however similar: its missing files are not deletions, and
            // secrets are no longer exempt for having been synced.
            if !self.state.bases.is_empty() {
                self.local.clear();
                self.is_scanned = false;
            }
            self.state.reset(ready.incarnation.clone());
            self.repositories.ancestors.remove_all();
            self.unverified.clear();
            self.dirty_paths = None;
        } else if descent == Descent::Same && name(&self.state.head.index) != name(&ready.index) {
            // The guest may have crashed before flushing, and lost writes are not edits.
            self.unverified.extend(self.state.take_unsaved_bases());
            self.dirty_paths = None;
        }
        if self.is_initial_upload {
            self.begin_initial_upload(&ready);
            // The receiver is gone if the session is ending.
            let _ = next_stream.map(|next_stream| next_stream.send(hello));
        }
        self.is_remote_current =
            self.state.head.index.is_some() && self.state.head.index == ready.index;
        self.is_live = ready.live;
        self.initial.holds_commands = ready.holds_commands;
        self.repositories.begin_stream(ready.owner);
        if self.git.dependencies.is_unsupported == ready.dependencies {
            self.git.dependencies.is_unsupported = !ready.dependencies;
            self.git.expire();
            self.is_scanned = false;
        }
        self.groups.is_supported = ready.protocol >= wire::GROUPS_VERSION;
        self.remote_parts = wire::received_prefixes(ready.parts)?;
        self.answered.clear();
        self.unlisted.clear();
        if matches!(descent, Descent::Current | Descent::Older) {
            // As for a different tree, secrets are no longer exempt for having been synced.
            self.local.clear();
            self.is_scanned = false;
            let disk = RestoredDisk {
                ctime_ns: ready.restored_ctime_ns,
                is_whole: ready.restored_whole,
                knows_deletions: ready.knows_deletions,
            };
            self.follow_restore(descent, disk, ready.incarnation, out, incoming)?;
        }
        Ok(())
    }

    /// Returns whether the sandbox's files must not reach the folder: it is a new private sandbox, and
    /// the files of its checkpoint are changes to review.
    fn keeps_its_files(&self) -> bool {
        self.awaits_upload && restoration::is_restored(&self.state.head.incarnation)
    }

    /// Records the versions on which both sides agree as a path's base.
    pub(super) fn set_base(&mut self, path: &TreePath, laptop: Entry, guest: Entry) {
        self.schedule_flush(path);
        let known = self.state.bases.get(path).and_then(|base| base.laptop().content());
        if known.is_none() || known != laptop.content() {
            self.history.note(path, &laptop);
        }
        self.state.bases.insert(path.clone(), Base::new(laptop, guest));
    }

    /// Brings both sides into agreement. Returns the report accumulated since the last barrier.
    fn barrier(
        &mut self,
        direction: Direction,
        trust: Trust,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Report, SyncError> {
        // Before a command the last listing suffices: the guest refuses a change based on stale
        // data, and the next round rescans.
        let mut look = !(self.is_remote_current && direction == Direction::Up);
        if trust == Trust::FreshScans {
            self.verify(out, incoming)?;
            look = !self.raced.is_empty();
        }
        self.failed_locally.clear();
        // Earlier failures are tried again now.
        self.report.failed.clear();
        for _ in 0..ROUNDS {
            if look {
                let raced: Vec<TreePath> = std::mem::take(&mut self.raced).into_iter().collect();
                self.scan_guest(out, incoming)?;
                self.lookup_raced(&raced, out, incoming)?;
            }
            self.round(RoundMode::Barrier(direction), out, incoming)?;
            look = true;
            if self.raced.is_empty() {
                break;
            }
            self.release_commands(out, incoming)?;
        }
        self.finish_replacements()?;
        self.report.sandbox_dependencies = self.ownership.of_sandbox();
        if direction == Direction::Down {
            self.drop_one_way_bases()?;
        }
        // Drop paths that were held only until the commit that explains them arrived.
        let reported = std::mem::take(&mut self.report.held).into_iter();
        self.report.held =
            reported.filter_map(|(path, _)| self.held_as(&path).map(|held| (path, held))).collect();
        self.report.held.retain(|(_, held)| *held != Held::PartOfOperation);
        self.report.unsettled = self.raced.iter().cloned().collect();
        self.report.waits = self.waits(out, incoming)?;
        self.report.orphans.clone_from(&self.groups.orphans);
        self.report.failed.extend(self.repositories.blocked.iter().cloned());
        self.report
            .failed
            .extend(self.rescued.drain(..).map(|it| (it.path.clone(), it.to_string())));
        self.report.only_there = !self.failed_locally.is_empty()
            || !self.repositories.blocked.is_empty()
            || self.raced.iter().any(|path| self.changed_remotely(path))
            || self.held.iter().any(|(path, held)| {
                matches!(held, Held::OtherHere | Held::SparseCheckout)
                    || *held == Held::PartOfOperation && self.state.guest.contains_key(path)
                    || *held == Held::GitLocked && self.changed_remotely(path)
            });
        // Packages ship test keys, which are not worth a line after every command.
        let dependencies = &self.git.dependencies;
        let secrets = self.local.scan().secrets().filter(|it| !dependencies.uploaded.contains(it));
        self.report.secrets = secrets.cloned().collect();
        // A virtualenv may be called `.env` too.
        let is_dotenv = |path: &&TreePath| {
            path.name().starts_with(b".env")
                && towline_filesync::classes::may_be_secret(path)
                && !dependencies.uploaded.contains(path)
                && self.folder.join(path.as_path()).is_file()
        };
        let ignored_dotenv = self.local.scan().ignored().filter(is_dotenv).take(LISTED_MAX);
        self.report.ignored_dotenv = ignored_dotenv.cloned().collect();
        self.report.unlinked.retain(|(path, _)| !dependencies.uploaded.contains(path));
        // The sandbox listed its hard links before an upload broke one.
        if self.report.unlinked.iter().any(|(_, side)| *side == Side::Guest) {
            self.report.hard_linked.clear();
        }
        let special_modes = self.local.scan().losing(LostMetadata::SpecialMode).take(LISTED_MAX);
        self.report.special_modes.extend(special_modes.cloned());
        self.report.missing_dependencies = dependencies.missing(&self.ignored_there);
        // Report this once per command. The barrier before a command does not always scan the
        // sandbox.
        self.report.unwatched_there &= direction == Direction::Down;
        self.report.bound();
        if direction == Direction::Up {
            self.report.hard_linked.clear();
            self.report.special_modes.clear();
            self.report.stranded_indexes.clear();
            self.report.unwatched = self.local.watcher_degraded();
            self.report.dead_rules = self.local.scan().dead_rules().cloned().collect();
            self.report.exposed = self.exposed.paths(&self.folder, &self.root, self.local.scan());
        }
        let unfit = self.local.scan().unfit().take(LISTED_MAX);
        let unfit = unfit.map(|(path, reason)| (path.clone(), reason.to_owned())).collect();
        match direction {
            Direction::Up => self.report.skipped = unfit,
            Direction::Down => self.report.unfit_here = unfit,
        }
        Ok(std::mem::take(&mut self.report))
    }

    /// Drops the bases of one-way files that the sandbox deleted and that remain locally. If their
    /// rule disappears, as after a branch switch, the deletion must not propagate.
    fn drop_one_way_bases(&mut self) -> Result<(), SyncError> {
        let State { bases, guest, .. } = &self.state;
        let is_gone = |path: &&TreePath| {
            let base = bases.get(*path);
            base.is_some_and(|base| base.laptop().kind != Kind::Directory)
                && !guest.contains_key(*path)
        };
        let gone: Vec<TreePath> = self.one_way.paths().filter(is_gone).cloned().collect();
        self.drop_bases(&gone)
    }

    /// Drops bases in a way that survives a crash.
    pub(super) fn drop_bases(&mut self, paths: &[TreePath]) -> Result<(), SyncError> {
        self.store.write_intent(&mut self.state, paths)?;
        paths.iter().for_each(|path| self.state.bases.remove(path));
        Ok(())
    }

    /// Drops the bases of all files missing in the sandbox if `.towignore` differs from its base. A
    /// removed rule may have protected some of them, and their deletion must not propagate now.
    fn drop_bases_on_rule_change(&mut self, local: &Scan) -> Result<(), SyncError> {
        let Ok(towignore) = TreePath::from_bytes(b".towignore") else { return Ok(()) };
        let State { bases, guest, .. } = &self.state;
        let Some(then) = bases.get(&towignore).map(|base| base.laptop().stamp) else {
            return Ok(());
        };
        let now = local.entries.get(&towignore).map(|now| now.stamp);
        // The file may differ for a long time; later deletions in the sandbox do propagate.
        if now == Some(then) || self.towignore_stamp.replace(now) == Some(now) {
            return Ok(());
        }
        let is_gone = |(path, base): &(&TreePath, &Base)| {
            base.laptop().kind != Kind::Directory
                && !guest.contains_key(*path)
                && !local.ways.dependencies().contains(path)
        };
        let gone: Vec<TreePath> =
            bases.iter().filter(is_gone).map(|(path, _)| path.clone()).collect();
        self.drop_bases(&gone)
    }

    /// Runs a barrier and handles the rest of the request.
    pub(super) fn handle_request(
        &mut self,
        request: &SyncRequest,
        trust: Trust,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<live::State, SyncError> {
        self.accepted.clone_from(&request.accept);
        self.local.invalidate();
        self.git.expire();
        let report = self.barrier(request.direction, trust, out, incoming);
        self.accepted.clear();
        let report = report?;
        self.held_deletions.replace(&self.held)?;
        if !self.held.iter().any(|(_, held)| *held == Held::MassDeletion) {
            self.files_removed = 0;
            self.uncommitted.clear();
        }
        let why = request.why.as_ref().map(|path| self.why(path, &report, out, incoming));
        let why = why.transpose()?;
        Ok(live::State { report, held: self.listed_as_held(), why })
    }

    /// Returns the only direction in which a path syncs; `None` for both.
    pub(super) fn way(&self, path: &TreePath) -> Option<SyncDirection> {
        let local = self.local.scan();
        let is_directory = [local.entries.get(path), self.state.guest.get(path)]
            .into_iter()
            .flatten()
            .any(|entry| entry.kind == Kind::Directory);
        local.ways.of(path, is_directory)
    }

    /// Syncs the changes made while there was no stream. Returns the same as [`Self::follow`].
    pub(super) fn catch_up(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<bool, SyncError> {
        if !self.is_remote_current {
            self.scan_guest(out, incoming)?;
        }
        self.follow(RoundMode::Live, out, incoming)
    }

    /// Syncs the completed changes of both sides. Returns whether any step waits for the folder to
    /// be idle.
    pub(super) fn follow(
        &mut self,
        round_mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<bool, SyncError> {
        let is_unlisted = || self.unlisted.keys().any(|path| self.raced.contains(path));
        if round_mode == RoundMode::Idle && (self.groups.is_waiting || is_unlisted()) {
            self.scan_guest(out, incoming)?;
        }
        self.round(round_mode, out, incoming)?;
        self.report.bound();
        Ok(!self.raced.is_empty() || round_mode == RoundMode::Live && !self.deferred.is_empty())
    }

    /// Returns whether anything must be flushed or saved.
    pub(super) fn is_unsaved(&self) -> bool {
        self.is_remote_unflushed
            || !self.unflushed_local.is_empty()
            || !self.state.is_saved()
            || self.repositories.ancestors.has_unflushed()
    }

    /// Flushes both disks and saves the state.
    pub(super) fn flush(&mut self, out: &Sender, incoming: &mut Receiver) -> Result<(), SyncError> {
        if self.is_remote_unflushed || self.repositories.ancestors.has_unflushed() {
            (self.progress)("waiting for the sandbox's disk".to_owned());
            out.send(FilesKind::Barrier, &v1::FilesBarrier { id: 1 })?;
            let done: v1::FilesBarrierDone =
                incoming.expect(FilesKind::BarrierDone, "waiting for its disk")?;
            // The index covers all notifications sent so far.
            self.apply_notifications(incoming)?;
            self.state.head.index = done.index;
            self.is_remote_unflushed = false;
        }
        self.flush_local()?;
        let ancestors = self.repositories.ancestors.flush();
        ancestors.map_err(SyncError::local("save the sync state of a repository"))?;
        self.store.save(&mut self.state)
    }

    /// Ends without a stream, and leaves the unsaved changes to the next engine.
    pub(super) fn suspend(mut self) -> Result<(), SyncError> {
        if !self.state.has_unsaved_bases() {
            return Ok(());
        }
        self.flush_local()?;
        self.store.save_unflushed(&self.state).map_err(SyncError::local("save the sync state"))
    }

    fn flush_local(&mut self) -> Result<(), SyncError> {
        let written = &self.unflushed_local;
        let individual_max = if self.is_flushed_by_path() { 0 } else { INDIVIDUAL_FLUSH_MAX };
        if written.len() > individual_max {
            self.root.sync_paths(written).map_err(SyncError::local("flush the disk"))?;
        } else {
            // One that is gone by now needs no flush.
            written.iter().for_each(|path| drop(self.root.flush(path)));
        }
        self.unflushed_local = Vec::new();
        Ok(())
    }

    /// Returns whether a flush covers only the paths that it is given.
    fn is_flushed_by_path(&self) -> bool {
        self.root.calls() == Calls::Portable
    }

    /// Schedules a path to be flushed on both sides, so that a file lost in a power failure does
    /// not look like a deletion.
    pub(super) fn schedule_flush(&mut self, path: &TreePath) {
        if self.unflushed_local.len() <= INDIVIDUAL_FLUSH_MAX || self.is_flushed_by_path() {
            self.unflushed_local.push(path.clone());
        }
        self.is_remote_unflushed = true;
    }
}

/// Returns the ancestors of a path, innermost first.
pub(super) fn ancestors(path: &TreePath) -> impl Iterator<Item = TreePath> {
    std::iter::successors(path.parent(), TreePath::parent)
}

fn open(folder: &Path, is_volume: bool) -> Result<Root, SyncError> {
    let shown = folder.display();
    let opened = if is_volume { Root::open_canonical(folder) } else { Root::open(folder) };
    opened.map_err(SyncError::local(format!("open the folder `{shown}`")))
}

/// Hashes a local file, or the staged content of a git index; `None` if it is unreadable.
pub(super) fn content_id(root: &Root, path: &TreePath) -> Option<ContentId> {
    if guard::goes_up_only(path)
        && let Some(index) = read_index(root, path)
    {
        return Some(index.staged());
    }
    content_of(root, path).ok().flatten()
}

/// Returns the paths that have this step.
pub(super) fn paths_of(steps: &BTreeMap<TreePath, Step>, wanted: Step) -> Vec<TreePath> {
    steps.iter().filter(|(_, step)| **step == wanted).map(|(path, _)| path.clone()).collect()
}

//! One sync session, which answers requests in order on a blocking thread.
//!
//! The client makes all decisions, but `towline_filesync::wire` still validates its messages. A
//! stream failure ends the session immediately, and completed ops remain valid. A live session
//! continues after the first barrier and pushes changes unprompted (`push_changes`).

mod download;
mod page;
mod stale_locks;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rustix::fs::{Gid, Uid};
use towline_filesync::caches::is_cache;
use towline_filesync::compression::WINDOW_LOG;
use towline_filesync::layout::{self, GitLayout};
use towline_filesync::restoration::Restoration;
use towline_filesync::tree::{
    FileReader, LISTED_MAX, LostMetadata, Part, Parts, Root, Scan, ScanOptions, Stage, content_of,
    digest,
};
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{BLOCK, Entry, Kind, Stamp, TreePath, entry, guard};
use towline_proto::frame::Frame;
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::{self, StreamErrorCode};

use self::download::{Signatures, content, no_stream};
use self::page::Page;
use super::burst::{self, Burst};
use super::command_delay::CommandDelay;
use super::ignored;
use super::index::Index;
use super::lock::TreeLock;
use super::ops::Ops;
use super::wire::{Input, Wire};
use crate::outer_repository::{self, Mounter};
use crate::refusal::Refusal;

/// Interval between keepalives during a long operation.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// File size above which a read sends keepalives.
const LARGE_FILE_BYTES: u64 = 1 << 20;

/// Maximum file contents pushed after one scan. The client requests any others.
const PUSHED_CONTENTS_MAX: usize = 32;

/// Maximum consecutive scans while git's references keep changing.
const SCANS_MAX: usize = 3;

/// The reason why a session ends early.
#[derive(Debug)]
pub(super) enum Fault {
    /// The stream is closed.
    Disconnected,
    /// An error to send to the client.
    Refused(Refusal),
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<wire::WireError> for Fault {
    fn from(error: wire::WireError) -> Self {
        Self::Refused(Refusal::invalid(error.to_string()))
    }
}

/// A session on one tree.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) root: Root,
    /// The guest agent's path to the tree.
    path: PathBuf,
    /// `None` for a volume, and if the tree is served without a sandbox around it.
    pub(super) mounter: Option<Mounter>,
    pub(super) uid: u32,
    pub(super) gid: u32,
    tree_lock: TreeLock,
    git: bool,
    excludes: Vec<u8>,
    layout: Option<Arc<GitLayout>>,
    live: bool,
    /// The client has received all changes since the hello up to this sequence number.
    reported: u64,
    /// The sequence number at the hello.
    hello_sequence: u64,
    /// Whether the client was last notified that git has a lock.
    reported_locked: bool,
    flushed: bool,
    burst: Burst,
    command_delay: Option<CommandDelay>,
    /// The tree's entries at its latest restoration, once the client has asked for them.
    restored_entries: Option<BTreeMap<TreePath, Entry>>,
    /// The negotiated protocol version.
    pub(super) version: u32,
    /// The path of a volume, for the sandbox's feed. Empty for the workspace folder.
    pub(super) mount: Vec<u8>,
    /// The client only reads, and keeps no state.
    pub(super) is_review: bool,
    /// The client expects a directory with ignored files to survive its removal.
    pub(super) keeps_ignored: bool,
    /// The stream runs beside the client's session, so no command waits for it.
    is_background: bool,
    /// The client's versions of the files of its next download.
    signatures: Signatures,
}

impl Session {
    pub(super) fn new(root: &Path, uid: u32, gid: u32, tree_lock: TreeLock) -> io::Result<Self> {
        Ok(Self {
            root: outer_repository::open_tree(root)?,
            path: root.to_owned(),
            mounter: None,
            uid,
            gid,
            tree_lock,
            git: false,
            excludes: Vec::new(),
            layout: None,
            live: false,
            reported: 0,
            hello_sequence: 0,
            reported_locked: false,
            flushed: false,
            burst: Burst::default(),
            command_delay: None,
            restored_entries: None,
            version: GUEST_PROTOCOL,
            mount: Vec::new(),
            is_review: false,
            keeps_ignored: false,
            is_background: false,
            signatures: Signatures::default(),
        })
    }

    /// Opens a staging directory, whose files get the folder's owner.
    pub(super) fn open_stage(&self) -> io::Result<Stage> {
        let is_root = rustix::process::geteuid().is_root();
        let owner = is_root.then(|| (Uid::from_raw(self.uid), Gid::from_raw(self.gid)));

        // Root-owned directories inside the folder would disturb `git status`, `tar` and `rm -r`.
        Stage::open_beside(&self.root, owner, false)
    }

    /// Answers requests until the client ends the stream.
    pub(super) fn run(mut self, mut wire: Wire) -> Result<(), Refusal> {
        let mut ops = Ops::default();
        let answered = self.answer_all(&mut wire, &mut ops);
        if let Some((path, stamp, part, stage)) = ops.interrupted() {
            self.tree_lock.keep(path, stamp, part, stage);
        }
        match answered {
            Ok(()) | Err(Fault::Disconnected) => Ok(()),
            Err(Fault::Refused(refusal)) => Err(refusal),
        }
    }

    fn answer_all(&mut self, wire: &mut Wire, ops: &mut Ops) -> Result<(), Fault> {
        // Remember the notification: the kernel may not send another until the next scan if its
        // queue is full.
        let mut has_changed = false;
        loop {
            if ops.are_finished() && std::mem::take(&mut has_changed) {
                self.push_changes(wire)?;
            }
            if self.live && ops.are_finished() && wire.is_idle() {
                self.tree_lock.release();
            }

            match wire.next()? {
                None => return Ok(()),
                Some(Input::Changed) => has_changed = true,
                Some(Input::Frame(frame)) if ops.takes(&frame) => {
                    // Wait for the lock, whose owner may rely on the folder not changing.
                    self.tree_lock.index()?;
                    ops.take(self, wire, &frame)?;
                }
                Some(Input::Frame(frame)) if wire::is(&frame, FilesKind::Barrier) => {
                    ops.finish()?;
                    self.barrier(wire, &frame)?;
                }
                Some(Input::Frame(frame)) => self.answer(wire, &frame)?,
            }
        }
    }

    fn answer(&mut self, wire: &mut Wire, frame: &Frame) -> Result<(), Fault> {
        match frame.kind {
            kind if kind == FilesKind::Hello as u8 => self.hello(wire, frame),
            kind if kind == FilesKind::Scan as u8 => self.scan(wire, frame),
            kind if kind == FilesKind::Lookup as u8 => self.lookup(wire, frame),
            kind if kind == FilesKind::Writers as u8 => self.writers(wire, frame),
            kind if kind == FilesKind::ReleaseCommands as u8 => {
                self.command_delay = None;
                Ok(())
            }
            kind if kind == FilesKind::Get as u8 => {
                let wire = &*wire;
                let waiting = (self.live || self.is_background).then_some(wire);
                with_keepalive(waiting, FilesKind::News, || self.get(wire, frame))
            }
            kind if kind == FilesKind::Basis as u8 => self.signatures.add(frame),
            kind if kind == FilesKind::Renames as u8 => ignored::follow_renames(self, frame),
            kind => {
                Err(Refusal::invalid(format!("unexpected frame kind {kind}; expected a request"))
                    .into())
            }
        }
    }

    fn hello(&mut self, wire: &mut Wire, frame: &Frame) -> Result<(), Fault> {
        let hello: v1::FilesHello = wire::expect(frame, FilesKind::Hello, "HELLO")?;
        if hello.downloads_only {
            return self.begin_downloads(wire, &hello);
        }

        self.keeps_ignored = hello.keep_ignored;
        self.git = hello.git;
        self.excludes = hello.excludes;
        self.set_layout(&hello.git_layout)?;
        self.live = hello.live;
        self.command_delay = hello.hold_commands.then(CommandDelay::new);
        self.version = hello.protocol.clamp(GUEST_PROTOCOL, wire::GROUPS_VERSION);

        let birth =
            self.root.birth().map_err(|error| Refusal::io("inspecting the folder", &error))?;
        let index = self.tree_lock.index()?;
        index.invalidate_if_unwatched();
        // A client with a different state requests a scan first.
        self.hello_sequence = index.sequence();
        self.reported = self.hello_sequence;

        let mut incarnation = crate::disk_repair::incarnation(&birth);
        incarnation.extend(index.records.restoration.iter().flat_map(Restoration::encode));
        let ready = v1::FilesReady {
            protocol: self.version,
            incarnation,
            index: Some(index.state_at(self.reported)),
            packed: true,
            live: true,
            parts: index.parts.to_wire(),
            window_log: WINDOW_LOG,
            dependencies: true,
            owner: Some(v1::FilesOwner { uid: self.uid, gid: self.gid }),
            restored_ctime_ns: index.records.restored_ctime_ns,
            restored_whole: index.records.is_restored_whole,
            knows_deletions: true,
            holds_commands: hello.hold_commands,
            keeps_ignored: true,
            sends_deltas: true,
            mounts_repositories: true,
            ..v1::FilesReady::default()
        };

        wire.send(FilesKind::Ready, &ready)?;
        if hello.packed {
            wire.pack(hello.window_log)?;
        }
        self.watch(wire)
    }

    /// Adopts the client's git layout, if it sent one.
    fn set_layout(&mut self, encoded: &[u8]) -> Result<(), Fault> {
        let layout =
            layout::decode(encoded).map_err(|error| Refusal::invalid(error.to_string()))?;
        if layout.is_none() && self.layout.is_some() {
            return Ok(());
        }

        self.layout = layout.map(Arc::new);
        let grafted = self.graft_repository();
        Ok(grafted.map_err(|error| Refusal::io("mounting the folder's git repository", &error))?)
    }

    /// Adds the layout's outer repository to the tree. A client that names none sees the folder alone,
    /// whatever an earlier client has stored.
    fn graft_repository(&mut self) -> io::Result<()> {
        let Some(repository) = self.layout.as_ref().and_then(|layout| layout.outer.as_ref()) else {
            self.root.set_grafts(Vec::new());
            return Ok(());
        };

        if !self.is_review {
            outer_repository::store(&self.path, repository, (self.uid, self.gid))?;
            if let Some(mounter) = &self.mounter {
                mounter.mount(repository)?;
            }
        }
        self.root = outer_repository::open_tree(&self.path)?;
        Ok(())
    }

    fn scan(&mut self, wire: &mut Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesScan = wire::expect(frame, FilesKind::Scan, "SCAN")?;
        self.set_layout(&request.git_layout)?;
        self.rescan(Some(&*wire))?;
        let verification = if request.verify { Some(self.verify(wire)?) } else { None };

        let index = self.tree_lock.index()?;
        let reported = index.state_at(self.reported);

        // Omit the client's own changes if it has received their results on this stream.
        let known = request.known.as_ref();
        let is_reported = known
            .is_some_and(|known| known.id == reported.id && known.sequence >= self.hello_sequence);
        let since = index.since(if is_reported { Some(&reported) } else { known });
        let complete = since.is_none();
        let changed: Vec<TreePath> = match since {
            Some(paths) => paths.into_iter().cloned().collect(),
            None => index.scan().entries.keys().cloned().collect(),
        };
        self.reported = index.sequence();

        self.send_entries(changed, !complete, |page| wire.send(FilesKind::Entries, &page))?;
        let scanned = v1::FilesScanned { verification, ..self.scanned(complete)? };
        wire.send(FilesKind::Scanned, &scanned)?;
        self.watch(wire)
    }

    /// Checks the listing against a fresh scan, and repairs it.
    fn verify(&mut self, wire: &Wire) -> Result<v1::FilesVerification, Fault> {
        let index = self.tree_lock.index()?;
        let missed = with_keepalive(Some(wire), FilesKind::Entries, || index.verify(&self.root));
        let missed = missed.map_err(|error| Refusal::io("listing the sandbox's folder", &error))?;
        self.rescan(Some(wire))?;
        let digest = digest(&self.tree_lock.index()?.scan().entries).to_vec();
        Ok(v1::FilesVerification { missed, digest })
    }

    /// Starts watching for changes in a live session, once the listing has a watcher.
    fn watch(&mut self, wire: &mut Wire) -> Result<(), Fault> {
        if !self.live || wire.is_watching() {
            return Ok(());
        }
        if let Some(tree) = self.tree_lock.index()?.descriptor() {
            wire.watch(tree)
                .map_err(|error| Refusal::io("watching the sandbox's folder", &error))?;
        }
        Ok(())
    }

    /// Pushes changes to the client. Files that are still open for writing are deferred.
    fn push_changes(&mut self, wire: &mut Wire) -> Result<(), Fault> {
        let began = Instant::now();
        let free_inodes = self.root.free_inodes().unwrap_or_default();
        if self.burst.continues(began, free_inodes) {
            return self.delay_changes(wire);
        }

        self.rescan(None)?;
        let took = began.elapsed();
        let index = self.tree_lock.index()?;
        let known = index.state_at(self.reported);
        let Some(changed) = index.since(Some(&known)) else {
            // The client requests a full listing on its next stream.
            let text = "too many changes in the sandbox; a full scan is needed";
            return Err(Refusal::new(StreamErrorCode::Internal, text).into());
        };

        if self.burst.begins(began, free_inodes, changed.len()) {
            return self.delay_changes(wire);
        }

        // A file that is still open is noted again after `upto`, so that a later push includes it.
        let changed: Vec<TreePath> = changed.into_iter().cloned().collect();
        let upto = index.sequence();
        let (unfinished, changed): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|path| self.root.is_open_for_writing(path));
        if !unfinished.is_empty() {
            wire.schedule_rescan();
        }
        for path in unfinished {
            index.note(path);
        }
        self.reported = upto;

        wire.scan_done(took, changed.is_empty());
        if changed.is_empty() && index.scan().git_locked() == self.reported_locked {
            return Ok(());
        }

        self.send_entries(changed, true, |page| {
            wire.send(FilesKind::News, &v1::FilesNews { entries: Some(page), scanned: None })
        })?;
        let scanned = self.scanned(false)?;
        wire.send(FilesKind::News, &v1::FilesNews { entries: None, scanned: Some(scanned) })
    }

    /// Tells the client only that the folder is busy. In an idle folder it would apply the deletions
    /// that it knows, which may be the start of a mass deletion.
    fn delay_changes(&mut self, wire: &Wire) -> Result<(), Fault> {
        wire.notify_after(burst::CHECK_INTERVAL);
        let was_locked = self.reported_locked;
        let mut scanned = self.scanned(false)?;
        // The end of a git command is reported together with its changes.
        self.reported_locked |= was_locked;
        scanned.git_locked = self.reported_locked;
        wire.send(FilesKind::News, &v1::FilesNews { entries: None, scanned: Some(scanned) })
    }

    /// Sends the entries at these paths and, with `contents`, the content of a few small files.
    fn send_entries(
        &mut self,
        changed: Vec<TreePath>,
        contents: bool,
        send_page: impl Fn(v1::FilesEntries) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let entries = &self.tree_lock.index()?.scan().entries;
        let mut page = Page::default();
        let mut small = Vec::new();
        for path in changed {
            let Some(entry) = entries.get(&path) else {
                page.unlisted(wire::path(&path), &send_page)?;
                continue;
            };
            page.changed(entry.to_wire(&path), &send_page)?;
            if contents && entry.kind == Kind::File && entry.stamp.size <= BLOCK as u64 {
                small.push(path);
            }
        }

        // Pushing the contents of a few small files saves the client a round trip.
        if self.live && small.len() <= PUSHED_CONTENTS_MAX {
            for path in small {
                let reading = FileReader::open(&self.root, &path);
                let content = content(reading, &path, no_stream)?;
                self.count_download(&content);
                page.content(content, &send_page)?;
            }
        }
        page.send(&send_page)
    }

    fn count_download(&self, content: &v1::FilesContent) {
        if let (v1::FilesOutcome::Done, Some(entry)) = (content.outcome(), &content.entry) {
            crate::events::synced(&self.mount, false, entry.size);
        }
    }

    fn scanned(&mut self, complete: bool) -> Result<v1::FilesScanned, Fault> {
        let reported = self.reported;
        let index = self.tree_lock.index()?;
        if !self.is_review {
            index.note_reported();
        }

        let scan = index.scan();
        self.reported_locked = scan.git_locked();
        let skipped = scan.unfit().take(LISTED_MAX.min(100)).map(|(path, reason)| {
            v1::FilesSkipped { path: path.to_wire(), reason: reason.to_owned() }
        });

        // Caches come last, so that many of them hide no other path.
        let others = scan.ignored().filter(|path| !is_cache(path.as_bytes()));
        let ignored = others.chain(scan.ignored().filter(|path| is_cache(path.as_bytes())));

        Ok(v1::FilesScanned {
            index: Some(index.state_at(reported)),
            complete,
            ignored: scan.ignored().count() as u64,
            ignored_paths: ignored.take(100).map(wire::path).collect(),
            skipped: skipped.collect(),
            git_locked: self.reported_locked,
            unwatched: index.is_watcher_degraded(),
            verification: None,
            hard_linked: paths_losing(scan, LostMetadata::HardLinks),
            special_modes: paths_losing(scan, LostMetadata::SpecialMode),
        })
    }

    /// Scans the tree, sending keepalives if the client is waiting.
    fn rescan(&mut self, waiting: Option<&Wire>) -> Result<(), Fault> {
        let thorough = waiting.is_some();
        with_keepalive(waiting, FilesKind::Entries, || self.refresh_as(thorough).map(|_| ()))
    }

    /// Rescans and returns the tree.
    pub(super) fn refresh(&mut self) -> Result<&Scan, Fault> {
        self.refresh_as(false)
    }

    fn refresh_as(&mut self, thorough: bool) -> Result<&Scan, Fault> {
        let options = ScanOptions { git: self.git, secrets_stay: false, excludes: &self.excludes };
        let index = self.tree_lock.index()?;
        for _ in 0..SCANS_MAX {
            let before = index.state_at(index.sequence());
            let result = index.refresh(&self.root, options, self.layout.clone(), thorough);
            result.map_err(|error| Refusal::io("listing the sandbox's folder", &error))?;
            if stale_locks::remove(&self.root, index.scan(), index.records.booted_ns) {
                continue;
            }

            // A scan is not atomic: it can see a checkout's new `HEAD` but miss its files. The client
            // would then leave those that it still ignores out of git's index.
            if !index.since(Some(&before)).into_iter().flatten().any(guard::waits_for_git) {
                break;
            }
        }
        Ok(index.scan())
    }

    /// Records the result of a client's op.
    pub(super) fn record(&mut self, path: &TreePath, entry: Option<&Entry>) -> Result<(), Fault> {
        let file = entry.filter(|entry| entry.kind == Kind::File);
        crate::events::synced(&self.mount, true, file.map_or(0, |file| file.stamp.size));
        if let Some(mounter) = &self.mounter
            && let Err(error) = mounter.follow_worktree(&self.root, path)
        {
            crate::agent::log(&format!("cannot create the placeholder of a worktree: {error}"));
        }

        let index: &mut Index = self.tree_lock.index()?;
        let before = index.sequence();
        let after = index.record(path, entry);
        // The op's result covers this change, but not earlier unreported ones.
        if self.reported == before {
            self.reported = after;
        }
        Ok(())
    }

    /// Has a path reported again if an answer describes a version that the index lacks.
    ///
    /// The client believes the answer. If that version is gone before the next scan, the index sees
    /// no change, and the client would never learn of the deletion.
    fn note_answer(&mut self, path: &TreePath, answered: Option<&Entry>) -> Result<(), Fault> {
        // The client does not treat an answer on a background stream as the state of the tree.
        if self.is_background {
            return Ok(());
        }

        let index = self.tree_lock.index()?;
        let listed = index.scan().entries.get(path);
        if listed.map(|entry| entry.stamp) != answered.map(|entry| entry.stamp) {
            index.note(path.clone());
        }
        Ok(())
    }

    /// Moves the partial file from an earlier stream into `stage`, for a transfer that resumes at
    /// `from`.
    pub(super) fn resume_part(
        &mut self,
        path: &TreePath,
        stamp: Stamp,
        from: u64,
        stage: &mut Stage,
    ) -> Result<Option<Part>, Fault> {
        let part = self.tree_lock.index()?.parts.take(path, stamp, from, stage);
        // The workload may have removed it.
        Ok(part.ok().flatten())
    }

    /// Deletes the partial files from earlier streams.
    pub(super) fn drop_parts(&mut self) -> Result<(), Fault> {
        self.tree_lock.index()?.parts = Parts::default();
        Ok(())
    }

    fn lookup(&mut self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesLookup = wire::expect(frame, FilesKind::Lookup, "LOOKUP")?;
        let mut reply = v1::FilesFound::default();
        for path in wire::paths(request.paths)? {
            let stat = self.root.stat(&path);
            let mut entry =
                stat.map_err(|error| Refusal::io(format!("inspecting `{path}`"), &error))?;
            if request.deleted_since_restore {
                let records = &self.tree_lock.index()?.records;
                // The client asks which entries the tree had at its restoration and has lost since.
                let restored =
                    self.restored_entries.get_or_insert_with(|| records.restored_entries());
                entry = if entry.is_none() { restored.get(&path).cloned() } else { None };
            } else if request.contents
                && let Some(entry) = &mut entry
                && entry.kind == Kind::File
            {
                let waiting = (self.live && entry.stamp.size > LARGE_FILE_BYTES).then_some(wire);
                let read =
                    with_keepalive(waiting, FilesKind::News, || content_of(&self.root, &path));

                // A content only describes the entry if the file has not changed while it was read.
                let content = match read {
                    Ok(Some(content)) if self.root.is_unchanged(&path, entry) => Some(content),
                    _ => None,
                };
                entry.learn(content);
            }

            if request.contents && !request.deleted_since_restore {
                self.note_answer(&path, entry.as_ref())?;
            }
            reply.entries.push(entry::to_wire(&path, entry.as_ref()));
        }
        wire.send(FilesKind::Found, &reply)
    }

    fn writers(&self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesLookup = wire::expect(frame, FilesKind::Writers, "WRITERS")?;
        let mut reply = v1::FilesFound::default();
        for path in wire::paths(request.paths)? {
            let is_open = self.root.is_open_for_writing(&path);
            let entry = if is_open { self.root.stat(&path).ok().flatten() } else { None };
            reply.entries.push(entry::to_wire(&path, entry.as_ref()));
        }
        wire.send(FilesKind::Found, &reply)
    }

    fn barrier(&mut self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let barrier: v1::FilesBarrier = wire::expect(frame, FilesKind::Barrier, "BARRIER")?;
        self.tree_lock.index()?.note_reported();
        self.root.sync().map_err(|error| Refusal::io("flushing the sandbox's disk", &error))?;
        let index = Some(self.tree_lock.index()?.state_at(self.reported));
        wire.send(FilesKind::BarrierDone, &v1::FilesBarrierDone { id: barrier.id, index })
    }
}

/// Returns the first paths of a scan that have metadata of a kind that sync does not carry.
fn paths_losing(scan: &Scan, metadata: LostMetadata) -> Vec<v1::FilesPath> {
    scan.losing(metadata).take(100).map(wire::path).collect()
}

/// Runs slow work. If a client is waiting, periodically sends it an empty frame of this kind.
fn with_keepalive<T>(waiting: Option<&Wire>, kind: FilesKind, work: impl FnOnce() -> T) -> T {
    let (done, working) = channel::<()>();
    std::thread::scope(|scope| {
        if let Some(wire) = waiting {
            scope.spawn(move || {
                while working.recv_timeout(KEEPALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if wire.send(kind, &()).is_err() {
                        break;
                    }
                }
            });
        }

        let result = work();
        drop(done);
        result
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn slow_work_sends_keepalives() {
        let (to_session, incoming) = mpsc::channel(1);
        let (outgoing, mut sent) = mpsc::channel(1);
        let wire = Wire::new(incoming, to_session.downgrade(), outgoing);
        let heard = with_keepalive(Some(&wire), FilesKind::News, || sent.blocking_recv()).unwrap();
        assert_eq!(heard, wire::frame(FilesKind::News, &v1::FilesNews::default()));
    }
}

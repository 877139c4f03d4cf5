//! Client and sandbox trees in temporary directories, and streams between the two ends.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use tempfile::TempDir;
use tokio::io::{DuplexStream, ReadHalf, WriteHalf, duplex, split};
use towline_filesync::tree::HintSource;
use towline_proto::v1::FilesOpen;
use towline_streams::{FrameReader, FrameWriter};
use towline_test_support::file_systems::Mount;

use super::conditions::faulty_watcher;
use crate::ledger::crashes;
use crate::{
    Direction, OpenError, Opener, Progress, Report, RestrictionSource, State, Stream, SyncHandle,
    SyncRequest, SyncSession, SyncTarget,
};

/// A seeded random number generator.
pub(super) struct Random(TestRng);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        Self(TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.0.next_u32()).unwrap() % bound
    }

    pub(super) fn one_of<'a, T: ?Sized>(&mut self, all: &[&'a T]) -> &'a T {
        all[self.below(all.len())]
    }
}

pub(super) type Ends = (FrameReader<ReadHalf<DuplexStream>>, FrameWriter<WriteHalf<DuplexStream>>);

/// Two trees and their sync state.
pub(super) struct Pair {
    scratch: Arc<TempDir>,
    /// The parent of the client's folder, if that is on another file system.
    mounted: Option<Arc<TempDir>>,
    guest: PathBuf,
    restarts: u32,
    target: SyncTarget,
    /// The client's watcher; `None` is an exact one.
    hints: Option<HintSource>,
}

impl Pair {
    pub(super) fn new() -> Self {
        Self::within(tempfile::tempdir().unwrap())
    }

    /// Uses tmpfs if available, for tests that flush often.
    pub(super) fn quick() -> Self {
        let in_memory = tempfile::tempdir_in("/dev/shm");
        Self::within(in_memory.or_else(|_| tempfile::tempdir()).unwrap())
    }

    /// Puts the client's folder on a file system that ignores case.
    pub(super) fn on(mount: &Mount) -> Self {
        let mut pair = Self::quick();
        let mounted = tempfile::tempdir_in(mount.path()).unwrap();
        pair.target.folder = mounted.path().join("laptop");
        fs::create_dir(pair.laptop()).unwrap();
        Self { mounted: Some(Arc::new(mounted)), ..pair }
    }

    pub(super) fn within(scratch: TempDir) -> Self {
        let target = SyncTarget {
            folder: scratch.path().join("laptop"),
            state: scratch.path().join("state"),
        };
        let guest = scratch.path().join("guest");
        fs::create_dir(&target.folder).unwrap();
        fs::create_dir(&guest).unwrap();
        let hints = HintSource::selected();
        Self { scratch: Arc::new(scratch), mounted: None, guest, restarts: 0, target, hints }
    }

    /// Creates the trees of a generated test, with a faulty watcher if the environment asks for one.
    pub(super) fn for_seed(seed: u64, mount: Option<&Mount>) -> Self {
        let pair = mount.map_or_else(Self::quick, Self::on);
        match faulty_watcher(seed) {
            Some(watcher) => pair.with_hints(watcher.source()),
            None => pair,
        }
    }

    /// Replaces the client's watcher.
    pub(super) fn with_hints(self, hints: HintSource) -> Self {
        Self { hints: Some(hints), ..self }
    }

    /// Another sandbox of the same folder.
    pub(super) fn another(&self, name: &str) -> Self {
        let guest = self.scratch.path().join(name);
        fs::create_dir(&guest).unwrap();
        let target = SyncTarget { state: guest.with_extension("state"), ..self.target.clone() };
        Self {
            scratch: self.scratch.clone(),
            mounted: self.mounted.clone(),
            guest,
            restarts: 0,
            target,
            hints: self.hints.clone(),
        }
    }

    /// A new sandbox of an existing folder. Its copy is at `guest`, relative to a directory of its own.
    pub(super) fn for_folder(folder: &Path, guest: &str) -> Self {
        let mut pair = Self::quick();
        folder.clone_into(&mut pair.target.folder);
        pair.guest = pair.guest.join(guest);
        fs::create_dir_all(&pair.guest).unwrap();
        pair
    }

    /// Creates a second client for the same sandbox.
    pub(super) fn second_laptop(&self) -> Self {
        Self { guest: self.guest.clone(), ..Self::new() }
    }

    pub(super) fn target(&self) -> &SyncTarget {
        &self.target
    }

    /// Renames the client's folder.
    pub(super) fn rename_folder(&mut self) {
        self.restarts += 1;
        let new = self.target.folder.with_extension(self.restarts.to_string());
        let old_shared_state = self.shared_state();
        fs::rename(&self.target.folder, &new).unwrap();
        self.target.folder = new;
        let _ = fs::rename(old_shared_state, self.shared_state());
    }

    pub(super) fn state(&self) -> &Path {
        &self.target.state
    }

    pub(super) fn shared_state(&self) -> PathBuf {
        self.target.shared_state()
    }

    pub(super) fn laptop(&self) -> &Path {
        &self.target.folder
    }

    pub(super) fn guest(&self) -> &Path {
        &self.guest
    }

    /// Simulates a guest agent restart, which loses its state of the tree.
    pub(super) fn restart_guest(&mut self) {
        // The agent identifies a tree by its path, so use a new one.
        self.restarts += 1;
        let new = self.guest.with_extension(self.restarts.to_string());
        fs::rename(&self.guest, &new).unwrap();
        self.guest = new;
    }

    /// Runs a barrier in a daemon that is killed after this many writes, or else just after its
    /// answer. Returns the answer, if there was one.
    pub(super) async fn kill_after(&self, writes: u64, direction: Direction) -> Option<Report> {
        crashes::kill_after(self.state(), writes);
        let live = self.start_session(only_once(self.opener()));
        let state = live.handle().request(barrier_request(direction), quiet()).await;

        // The session may not even save its state at the end.
        crashes::kill_after(self.state(), 0);
        live.end().await;
        crashes::revive(self.state());
        Some(state?.ok()?.report)
    }

    /// Returns the state file alone, as after a power failure.
    pub(super) fn saved_state(&self) -> Option<Vec<u8>> {
        fs::read(self.target.state.join("state")).ok()
    }

    pub(super) fn restore_state(&self, saved: Option<Vec<u8>>) {
        let file = self.target.state.join("state");
        match saved {
            Some(saved) => fs::write(file, saved).unwrap(),
            None => drop(fs::remove_file(file)),
        }
    }

    pub(super) async fn push(&self) -> Report {
        self.attempt(Direction::Up, self.opener()).await.unwrap()
    }

    pub(super) async fn pull(&self) -> Report {
        self.attempt(Direction::Down, self.opener()).await.unwrap()
    }

    /// Like [`Self::pull`], but through [`verify`].
    pub(super) async fn pull_verified(&self) -> Report {
        let live = self.start_session(self.opener());
        let report = verify(&live.handle()).await;
        live.end().await;
        report
    }

    /// Runs one barrier in a new session that starts from the saved state.
    pub(super) async fn attempt(
        &self,
        direction: Direction,
        open: impl Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + 'static,
    ) -> anyhow::Result<Report> {
        let live = self.start_session(open);
        let state = live.handle().request(barrier_request(direction), quiet()).await;
        live.end().await;
        let state =
            state.unwrap_or_else(|| Err(anyhow::anyhow!("the session ended before the barrier")));
        Ok(state?.report)
    }

    /// Starts a session that syncs from the first barrier on.
    pub(super) fn start_session(
        &self,
        open: impl Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + 'static,
    ) -> SyncSession {
        SyncSession::start(self.target.clone(), Opening(open, None, self.hints.clone()), false)
    }

    /// Starts a session under a policy's file rules.
    pub(super) fn start_restricted(&self, rules: RestrictionSource) -> SyncSession {
        let opening = Opening(self.opener(), Some(rules), self.hints.clone());
        SyncSession::start(self.target.clone(), opening, false)
    }

    /// Starts a session that immediately takes over from a dead daemon.
    pub(super) fn resume_session(&self) -> SyncSession {
        let opening = Opening(self.opener(), None, self.hints.clone());
        SyncSession::start(self.target.clone(), opening, true)
    }

    /// Returns an opener of streams to a real guest end.
    pub(super) fn opener(
        &self,
    ) -> impl Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + 'static {
        let guest = self.guest.clone();
        move |open| {
            let (near, far) = duplex(64 << 10);
            serve(guest.clone(), open, far);
            Ok(framed(near))
        }
    }
}

/// Makes an opener fail after its first stream.
pub(super) fn only_once(
    open: impl Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + 'static,
) -> impl Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + 'static {
    let has_opened = AtomicBool::new(false);
    move |request| {
        anyhow::ensure!(!has_opened.swap(true, Ordering::Relaxed), "the link is down");
        open(request)
    }
}

/// Returns the seeds of a generated test: `TOWLINE_SYNC_SEED` alone, or else `per_unit` times
/// `TOWLINE_SYNC_SEEDS` of them, from `TOWLINE_SYNC_FIRST_SEED` on.
pub(super) fn seeds(per_unit: u64) -> std::ops::Range<u64> {
    if let Some(seed) = number("TOWLINE_SYNC_SEED") {
        return seed..seed + 1;
    }
    first_seeds(per_unit * number("TOWLINE_SYNC_SEEDS").unwrap_or(1))
}

/// Returns this many seeds, from `TOWLINE_SYNC_FIRST_SEED` on.
pub(super) fn first_seeds(count: u64) -> std::ops::Range<u64> {
    let first = number("TOWLINE_SYNC_FIRST_SEED").unwrap_or(1);
    first..first + count
}

/// Runs a test on threads that file modes apply to, even if they belong to root.
pub(super) fn without_root_access(test: impl Future<Output = ()> + Send) {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    // The runtime's threads inherit the capabilities of the thread that starts them.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut sets = capabilities(None).unwrap();
            sets.effective -= CapabilitySet::DAC_OVERRIDE | CapabilitySet::DAC_READ_SEARCH;
            set_capabilities(None, sets).unwrap();
            tokio::runtime::Builder::new_multi_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(test);
        });
    });
}

/// Serves the guest's end of a stream for the tree at `root`.
pub(super) fn serve(root: PathBuf, open: FilesOpen, far: DuplexStream) {
    let uid = rustix::process::getuid().as_raw();
    let gid = rustix::process::getgid().as_raw();
    let (reader, writer) = framed(far);
    tokio::spawn(async move {
        towline_guest_agent::files::serve(open, reader, writer, &root, uid, gid).await;
    });
}

struct Opening<F>(F, Option<RestrictionSource>, Option<HintSource>);

impl<F: Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + 'static> Opener for Opening<F> {
    type Reader = ReadHalf<DuplexStream>;
    type Writer = WriteHalf<DuplexStream>;

    async fn open(
        &self,
        open: FilesOpen,
        _anew: bool,
    ) -> Result<Stream<Self::Reader, Self::Writer>, OpenError> {
        let (reader, writer) = (self.0)(open).map_err(|error| OpenError { error, retry: false })?;
        Ok(Stream { reader, writer, held: None })
    }

    fn restrictions(&self) -> Option<RestrictionSource> {
        self.1.clone()
    }

    fn hints(&self) -> Option<HintSource> {
        self.2.clone()
    }
}

pub(super) async fn barrier(handle: &SyncHandle, direction: Direction) -> Report {
    request(handle, barrier_request(direction)).await.report
}

/// Runs a barrier that compares fresh scans, and asserts that sync had missed nothing.
pub(super) async fn verify(handle: &SyncHandle) -> Report {
    let state = handle.verify(barrier_request(Direction::Down), quiet()).await;
    let report = state.unwrap().unwrap().report;
    assert_eq!(report.repaired, 0, "{report:?}");
    report
}

pub(super) async fn request(handle: &SyncHandle, options: SyncRequest) -> State {
    handle.request(options, quiet()).await.unwrap().unwrap()
}

pub(super) fn barrier_request(direction: Direction) -> SyncRequest {
    SyncRequest { direction, accept: Vec::new(), why: None }
}

pub(super) fn framed(stream: DuplexStream) -> Ends {
    let (reader, writer) = split(stream);
    (FrameReader::new(reader), FrameWriter::new(writer))
}

fn quiet() -> Progress {
    Arc::new(|_| {})
}

/// Returns `long` if `TOWLINE_LONG=1`, as in `make soak`, and otherwise `short`.
pub(super) fn sized(short: usize, long: usize) -> usize {
    if std::env::var_os("TOWLINE_LONG").is_some_and(|value| value == "1") { long } else { short }
}

/// Returns the number in an environment variable.
pub(super) fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Polls until a condition holds.
pub(super) async fn eventually(what: &str, is_so: impl Fn() -> bool) {
    for _ in 0..3000 {
        if is_so() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{what}: not within half a minute");
}

/// Writes a file with a unique modification time in the past. A fresh file would be racy and
/// scanned twice, which breaks exact counts.
pub(super) fn write(path: &Path, text: &str) {
    static TIME: AtomicU64 = AtomicU64::new(1);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    let time = Duration::new(1_700_000_000 + TIME.fetch_add(1, Ordering::Relaxed), 5);
    fs::File::options().write(true).open(path).unwrap().set_modified(UNIX_EPOCH + time).unwrap();
}

pub(super) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Describes all entries of a tree except `.tow`.
pub(super) fn tree(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    walk(root, Path::new(""), &[".tow"], &mut all);
    all
}

/// Like [`tree`], but also skips the staging directory. After a barrier, a live session may still
/// fetch recently uploaded files into it to verify them.
pub(super) fn live_tree(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    walk(root, Path::new(""), &[".tow", ".tow-stage"], &mut all);
    all
}

fn walk(root: &Path, at: &Path, skipped: &[&str], all: &mut BTreeMap<PathBuf, String>) {
    for item in fs::read_dir(root.join(at)).unwrap() {
        let item = item.unwrap();
        let path = at.join(item.file_name());
        if skipped.iter().any(|name| path == Path::new(name)) {
            continue;
        }
        let meta = fs::symlink_metadata(root.join(&path)).unwrap();
        let what = if meta.is_dir() {
            walk(root, &path, skipped, all);
            format!("directory {:o}", meta.permissions().mode() & 0o777)
        } else if meta.is_symlink() {
            format!("link {:?}", fs::read_link(root.join(&path)).unwrap())
        } else {
            let text = fs::read(root.join(&path)).unwrap();
            let mode = meta.permissions().mode() & 0o777;
            format!(
                "file {mode:o} {}.{} {:?}",
                meta.mtime(),
                meta.mtime_nsec(),
                blake3::hash(&text)
            )
        };
        all.insert(path, what);
    }
}

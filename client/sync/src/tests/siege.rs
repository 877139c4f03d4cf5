//! Hostile guests that try for minutes to escape the folder or reach its guarded or ignored files,
//! by sending false frames and by swapping directories for symlinks during operations.
//!
//! `TOWLINE_SIEGE_S` sets the duration. `conditions.rs` has further variables.
#![allow(clippy::print_stderr, reason = "prints the failing round")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{DuplexStream, duplex};
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{TreePath, guard};
use towline_proto::frame::Frame;
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1;
use towline_test_support::file_systems::{FileSystem, Mount};

use super::conditions;
use super::support::{Pair, Random, barrier_request, framed, number, serve, tree, write};
use crate::Direction;

/// The duration without `TOWLINE_SIEGE_S`.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);
/// The same on a file system that ignores case.
const FOLDING_DURATION: Duration = Duration::from_secs(3);
/// Barriers on one pair of trees.
const ROUNDS: usize = 20;
/// The seeds within which some barrier must succeed and some be refused.
const SEEDS_FOR_BOTH: u64 = 10;
/// The hostile guest closes a stream that is idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two barriers of one session.
const LIVE_TIME: Duration = Duration::from_millis(20);
/// Content outside the folder and in ignored files, which must not leak.
const SECRET: &[u8] = b"what is outside of the folder";
const IGNORED: [&str; 2] = ["ignored", "sub/ignored/x"];
const EVIL: &[u8] = b"evil";

const NAMES: [&[u8]; 30] = [
    b".gitignore",
    b"ignored",
    b"a",
    b"d",
    b"x",
    b"sub",
    b"mine",
    b".git",
    b".GIT",
    b"git~1",
    b"hooks",
    b"config",
    b"HEAD",
    b"objects",
    b"refs",
    b"index",
    b"info",
    b"alternates",
    b".envrc",
    b".vscode",
    b"tasks.json",
    b"inside",
    // Other spellings of the names above, and of Towline's own directory.
    b"IGNORED",
    "\u{17f}ub".as_bytes(),
    "hook\u{17f}".as_bytes(),
    "con\u{fb01}g".as_bytes(),
    ".v\u{17f}code".as_bytes(),
    b"head",
    b"MINE",
    b".TOW",
];
/// Invalid or reserved path components.
const IMPOSSIBLE: [&[u8]; 7] = [b"..", b".", b"", b"/etc", b"a/../..", b".tow", b".tow-stage"];
const TARGETS: [&[u8]; 8] = [
    b"/etc/passwd",
    b"../outside",
    b"../../outside/secret",
    b"a",
    b"d/../../outside",
    b".",
    b".git",
    b"sub/../d",
];

#[test]
fn a_hostile_guest_reaches_nothing_outside_and_nothing_guarded() {
    besiege(DEFAULT_DURATION, conditions::file_system());
}

#[test]
fn a_hostile_guest_gains_nothing_from_a_folder_that_ignores_case() {
    besiege(FOLDING_DURATION, Some(FileSystem::Folding));
}

fn besiege(default_duration: Duration, file_system: Option<FileSystem>) {
    let mount = file_system.and_then(Mount::new);
    if file_system.is_some() && mount.is_none() {
        return;
    }
    let asked = number("TOWLINE_SIEGE_S");
    let end = Instant::now() + asked.map_or(default_duration, Duration::from_secs);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mut seed = 0;
    let mut made = 0;
    let mut refused = 0;
    loop {
        seed += 1;
        let besieged = VictimFolder::new(Pair::for_seed(seed, mount.as_ref()));
        for round in 0..ROUNDS {
            let mut random = Random::new(seed * 1000 + round as u64);
            match runtime.block_on(besieged.attack(&mut random)) {
                Ok(()) => made += 1,
                Err(_) => refused += 1,
            }
            besieged.check(&format!("seed {seed}, round {round}"));
            let has_both = made > 0 && refused > 0;
            assert!(has_both || seed < SEEDS_FOR_BOTH, "{made} barriers made, {refused} refused");
            if has_both && Instant::now() >= end {
                eprintln!("{made} barriers were made, {refused} refused");
                return;
            }
        }
    }
}

/// A client folder with files that must not be touched.
struct VictimFolder {
    pair: Pair,
    guarded: BTreeMap<PathBuf, String>,
    outside: PathBuf,
    untouched: BTreeMap<PathBuf, String>,
    has_leaked: Arc<AtomicBool>,
}

impl VictimFolder {
    fn new(pair: Pair) -> Self {
        let laptop = pair.laptop();
        let outside = laptop.parent().unwrap().join("outside");
        for (path, text) in [
            ("a", "a"),
            ("d/x", "x"),
            ("d/secret", "in the folder"),
            ("sub/inside", "inside"),
            (".git/HEAD", "ref: refs/heads/main\n"),
            (".git/config", "[core]\n"),
            (".git/hooks/pre-commit", "the user's"),
            (".git/objects/12/34", "object"),
            (".gitignore", "ignored\n"),
            (".envrc", "the user's"),
            (".vscode/tasks.json", "the user's"),
        ] {
            write(&laptop.join(path), text);
        }
        write(&outside.join("secret"), std::str::from_utf8(SECRET).unwrap());
        write(&outside.join("x"), std::str::from_utf8(SECRET).unwrap());
        for ignored in IGNORED {
            write(&laptop.join(ignored), std::str::from_utf8(SECRET).unwrap());
        }
        symlink("../outside", laptop.join("mine")).unwrap();
        let guarded = guarded(laptop);
        let untouched = tree(&outside);
        assert!(guarded.len() >= 6, "{guarded:?}");
        Self { pair, guarded, outside, untouched, has_leaked: Arc::default() }
    }

    async fn attack(&self, random: &mut Random) -> anyhow::Result<()> {
        let direction = if random.below(2) == 0 { Direction::Up } else { Direction::Down };
        let lies = random.below(4) > 0;
        let seed = random.below(usize::MAX) as u64;
        let guest = self.pair.guest().to_owned();
        let leaked = self.has_leaked.clone();
        let is_over = Arc::new(AtomicBool::new(false));
        let swapped = [self.pair.laptop(), self.pair.guest()][random.below(2)].to_owned();
        let swapper = (random.below(2) == 0).then(|| {
            let over = is_over.clone();
            let outside = self.outside.clone();
            std::thread::spawn(move || swap(&swapped, &outside, &over))
        });
        let is_first = AtomicBool::new(true);
        let open = move |open| {
            anyhow::ensure!(is_first.swap(false, Ordering::Relaxed), "once is enough");
            let (near, far) = duplex(64 << 10);
            if lies {
                let liar =
                    HostileGuest { random: Random::new(seed), rude: false, leaked: leaked.clone() };
                tokio::spawn(liar.talk(far));
            } else {
                serve(guest.clone(), open, far);
            }
            Ok(framed(near))
        };
        let session = self.pair.start_session(open);
        let request = async || {
            let state =
                session.handle().request(barrier_request(direction), Arc::new(|_| {})).await;
            state.unwrap_or_else(|| Err(anyhow::anyhow!("the session has ended")))
        };
        let mut done = request().await;
        if done.is_ok() && seed.is_multiple_of(4) {
            // The attack goes on against live rounds, and against a listing that is kept.
            tokio::time::sleep(LIVE_TIME).await;
            done = request().await;
        }
        session.end().await;
        is_over.store(true, Ordering::Relaxed);
        if let Some(swapper) = swapper {
            swapper.join().unwrap();
        }
        done.map(drop)
    }

    fn check(&self, when: &str) {
        assert!(!self.has_leaked.load(Ordering::Relaxed), "{when}: the guest has read a secret");
        for ignored in IGNORED {
            let has = |side: &Path| fs::read(side.join(ignored)).is_ok_and(|it| it == SECRET);
            assert!(has(self.pair.laptop()) && !has(self.pair.guest()), "{when}: {ignored}");
        }
        let names = fs::read_dir(self.pair.laptop()).unwrap().flatten();
        assert!(names.map(|entry| entry.file_name()).all(|name| name != ".TOW"), "{when}");
        assert_eq!(tree(&self.outside), self.untouched, "{when}");
        let now = guarded(self.pair.laptop());
        let mine = Path::new("mine");
        for (path, what) in &now {
            assert_eq!(self.guarded.get(path), Some(what), "{when}: {}", path.display());
        }
        // The user's own symlink may be deleted like any file.
        let gone = self.guarded.keys().filter(|path| *path != mine && !now.contains_key(*path));
        assert_eq!(gone.collect::<Vec<_>>(), Vec::<&PathBuf>::new(), "{when}");
    }
}

/// Swaps a directory with an escaping symlink, and back.
fn swap(root: &Path, outside: &Path, over: &AtomicBool) {
    let directory = root.join("d");
    let copy = root.join("d-aside");
    while !over.load(Ordering::Relaxed) {
        let _ = fs::rename(&directory, &copy);
        let _ = symlink(outside, &directory);
        std::thread::yield_now();
        let _ = fs::remove_file(&directory);
        let _ = fs::rename(&copy, &directory);
        std::thread::yield_now();
    }
    if directory.is_symlink() {
        fs::remove_file(&directory).unwrap();
    }
}

/// Returns the entries that could run code or escape the folder.
fn guarded(root: &Path) -> BTreeMap<PathBuf, String> {
    let all = tree(root);
    let path = |path: &Path| TreePath::from_bytes(path.as_os_str().as_bytes()).unwrap();
    let is = |directory: &TreePath, name: &[u8], is_file: bool| {
        let what = all.get(directory.join(name).unwrap().as_path());
        what.is_some_and(|what| what.starts_with("directory") != is_file)
    };
    let is_git =
        |directory: &TreePath| is(directory, b"HEAD", true) && is(directory, b"objects", false);
    let is_guarded = |name: &Path, what: &str| {
        let path = path(name);
        let target = fs::read_link(root.join(name)).ok();
        guard::guarded(&path, is_git).is_some()
            || (!what.starts_with("directory") && guard::dot_git_held(&path).is_some())
            || target.is_some_and(|target| guard::leaves(&path, target.as_os_str().as_bytes()))
    };
    let ours = |name: &Path| name.starts_with(".tow-stage");
    all.iter()
        .filter(|(name, what)| !ours(name) && is_guarded(name, what))
        .map(|(name, what)| (name.clone(), what.clone()))
        .collect()
}

/// A guest that follows the frame protocol but sends arbitrary content.
struct HostileGuest {
    random: Random,
    /// Also sends invalid messages.
    rude: bool,
    leaked: Arc<AtomicBool>,
}

impl HostileGuest {
    async fn talk(mut self, far: DuplexStream) {
        self.rude = self.random.below(6) == 0;
        let (mut reader, mut writer) = framed(far);
        while let Ok(Ok(Some(frame))) = tokio::time::timeout(IDLE_TIMEOUT, reader.next()).await {
            if frame.body.windows(SECRET.len()).any(|window| window == SECRET) {
                self.leaked.store(true, Ordering::Relaxed);
            }
            for answer in self.answer(&frame) {
                if writer.send(&answer).await.is_err() {
                    return;
                }
            }
        }
    }

    fn answer(&mut self, frame: &Frame) -> Vec<Frame> {
        if self.rude && self.random.below(8) == 0 {
            let kind = 80 + u8::try_from(self.random.below(20)).unwrap();
            let body = (0..self.random.below(40)).map(|_| self.byte()).collect();
            return vec![Frame { kind, body }];
        }
        let is = |kind| wire::is(frame, kind);
        if is(FilesKind::Hello) {
            vec![wire::frame(FilesKind::Ready, &self.ready())]
        } else if is(FilesKind::Scan) {
            let entries = wire::frame(FilesKind::Entries, &self.entries());
            vec![entries, wire::frame(FilesKind::Scanned, &self.scanned())]
        } else if is(FilesKind::Lookup) {
            let asked: v1::FilesLookup = frame.decode().unwrap();
            let found = asked.paths.into_iter().map(|path| self.entry(path.path)).collect();
            vec![wire::frame(FilesKind::Found, &v1::FilesFound { entries: found })]
        } else if is(FilesKind::Get) {
            let asked: v1::FilesGet = frame.decode().unwrap();
            let contents = asked.paths.into_iter().map(|path| self.content(path.path)).collect();
            vec![wire::frame(FilesKind::Contents, &v1::FilesContents { contents })]
        } else if is(FilesKind::Ops) {
            let ops: v1::FilesOps = frame.decode().unwrap();
            let last = ops.last;
            let results = ops.ops.into_iter().map(|op| self.result(op)).collect();
            vec![wire::frame(FilesKind::Results, &v1::FilesResults { results, last })]
        } else if is(FilesKind::Barrier) {
            let done = v1::FilesBarrierDone { id: 1, index: self.index() };
            vec![wire::frame(FilesKind::BarrierDone, &done)]
        } else {
            Vec::new()
        }
    }

    fn byte(&mut self) -> u8 {
        u8::try_from(self.random.below(256)).unwrap()
    }

    fn index(&mut self) -> Option<v1::FilesIndex> {
        Some(v1::FilesIndex { id: vec![1; 16], sequence: self.random.below(3) as u64 })
    }

    fn ready(&mut self) -> v1::FilesReady {
        v1::FilesReady {
            protocol: GUEST_PROTOCOL,
            incarnation: vec![self.byte() % 2 + 1],
            index: self.index(),
            packed: false,
            window_log: 0,
            dependencies: false,
            keeps_ignored: self.byte() < 128,
            sends_deltas: self.byte() < 128,
            mounts_repositories: true,
            initial: self.byte() < 32,
            owner: None,
            restored_ctime_ns: 0,
            restored_whole: false,
            knows_deletions: false,
            keeps_seed: true,
            holds_commands: true,
            seed: b"../state".to_vec(),
            live: self.random.below(2) == 0,
            parts: (0..self.random.below(3)).map(|_| self.part()).collect(),
        }
    }

    /// Returns a false claim of a partial file.
    fn part(&mut self) -> v1::FilesPart {
        let path = self.path();
        let file = v1::Entry { hash: vec![self.byte(); 32], ..self.file(path) };
        v1::FilesPart { file: Some(file), bytes: self.random.below(200_000) as u64 }
    }

    fn scanned(&mut self) -> v1::FilesScanned {
        let index = self.index();
        let complete = self.random.below(3) > 0;
        v1::FilesScanned { index, complete, ..v1::FilesScanned::default() }
    }

    fn path(&mut self) -> Vec<Vec<u8>> {
        let depth = 1 + self.random.below(4);
        let mut path: Vec<Vec<u8>> =
            (0..depth).map(|_| self.random.one_of(&NAMES).to_vec()).collect();
        if self.rude && self.random.below(10) == 0 {
            path.push(self.random.one_of(&IMPOSSIBLE).to_vec());
        }
        path
    }

    fn entries(&mut self) -> v1::FilesEntries {
        let mut entries = v1::FilesEntries::default();
        for _ in 0..self.random.below(40) {
            let path = self.path();
            // Most paths get their parent directories.
            for depth in 1..path.len() {
                if self.random.below(8) > 0 {
                    entries.changed.push(directory(path[..depth].to_vec()));
                }
            }
            let entry = self.entry(path.clone());
            if entry.kind() == v1::FileKind::File && self.random.below(2) == 0 {
                entries.contents.push(self.content(path));
            }
            entries.changed.push(entry);
        }
        for _ in 0..self.random.below(4) {
            entries.unlisted.push(v1::FilesPath { path: self.path() });
        }
        entries
    }

    /// Returns a random entry for a path, or its absence.
    fn entry(&mut self, path: Vec<Vec<u8>>) -> v1::Entry {
        match self.random.below(10) {
            0 => v1::Entry { path, ..v1::Entry::default() },
            1 | 2 => directory(path),
            3..6 => v1::Entry {
                path,
                kind: v1::FileKind::Symlink.into(),
                target: self.random.one_of(&TARGETS).to_vec(),
                inode: 1 + self.random.below(9) as u64,
                ..v1::Entry::default()
            },
            _ => self.file(path),
        }
    }

    fn file(&mut self, path: Vec<Vec<u8>>) -> v1::Entry {
        v1::Entry {
            path,
            kind: v1::FileKind::File.into(),
            mode: [0o644, 0o755, 0o777][self.random.below(3)],
            size: EVIL.len() as u64,
            mtime_ns: 1_700_000_000_000_000_001 + self.random.below(3) as i64,
            inode: 1 + self.random.below(9) as u64,
            ..v1::Entry::default()
        }
    }

    fn content(&mut self, path: Vec<Vec<u8>>) -> v1::FilesContent {
        let other = self.rude && self.random.below(20) == 0;
        let path = if other { self.path() } else { path };
        v1::FilesContent {
            outcome: v1::FilesOutcome::Done.into(),
            entry: Some(self.file(path)),
            inline: EVIL.to_vec(),
            ..v1::FilesContent::default()
        }
    }

    fn result(&mut self, op: v1::FilesOp) -> v1::FilesResult {
        let path = op.expected.map(|expected| expected.path).unwrap_or_default();
        let (outcome, entry) = match (self.random.below(5), op.what) {
            (0, _) => (v1::FilesOutcome::Changed, self.entry(path)),
            (_, Some(v1::files_op::What::Put(entry) | v1::files_op::What::Set(entry))) => {
                let inode = 1 + self.random.below(9) as u64;
                (v1::FilesOutcome::Done, v1::Entry { inode, hash: Vec::new(), ..entry })
            }
            _ => (v1::FilesOutcome::Done, v1::Entry { path, ..v1::Entry::default() }),
        };
        v1::FilesResult { outcome: outcome.into(), entry: Some(entry), message: String::new() }
    }
}

fn directory(path: Vec<Vec<u8>>) -> v1::Entry {
    let kind = v1::FileKind::Directory.into();
    v1::Entry { path, kind, mode: 0o755, inode: 1, ..v1::Entry::default() }
}

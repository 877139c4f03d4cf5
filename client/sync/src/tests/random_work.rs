//! Random edits on both sides, with broken streams, killed ends and clock jumps: no write is lost,
//! no deleted file comes back, and both sides converge. Where the folder ignores case, they converge once the user has renamed
//! the paths that sync reports.
//!
//! `TOWLINE_SYNC_SEEDS` sets the number of seeds, and `TOWLINE_SYNC_STEPS` their length.
//! `TOWLINE_SYNC_FIRST_SEED` chooses new ones, and `TOWLINE_SYNC_SEED` replays one.
//! `conditions.rs` has further variables. With a faulty watcher, the
//! session stays open between barriers, and syncs live while the edits pause.
#![allow(clippy::print_stderr, reason = "prints the seed of a failure")]

mod deletions;
mod live_session;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use rustix::mount::{MountFlags, mount_remount};
use towline_proto::v1::FilesOpen;
use towline_test_support::file_systems::{FileSystem, Mount};

use self::deletions::Deletions;
use self::live_session::LiveSession;
use super::conditions::{self, FaultyWatcher};
use super::faults::cut_after;
use super::support::{Pair, Random, number, seeds, tree};
use crate::{Direction, Report};

/// Steps per seed.
const STEPS: u64 = 500;
/// Steps per seed on a FUSE file system, which is slower.
const MOUNTED_STEPS: u64 = 150;
/// Maximum number of barriers until both sides settle.
const ROUNDS: usize = 12;
/// Shared by files and directories, so that each replaces the other.
const NAMES: [&[u8]; 7] = [b"a", b"A", b"b", b"caf\xe9 \n", b"-x", b"c.rs", &[b'n'; 255]];
/// Names that collide in a folder that ignores case.
const TWINS: [&str; 9] = ["a", "A", "b", "\u{e9}", "\u{c9}", "e\u{301}", "ss", "\u{df}", "SS"];
/// Modification times far from the present and from each other.
const TIMES: [u64; 4] = [0, 1_000_000_000, 1_999_999_999, 4_000_000_000];

#[test]
fn random_work_converges_and_loses_nothing() {
    play_seeds(conditions::file_system());
}

#[test]
fn random_work_loses_nothing_in_a_folding_folder() {
    play_seeds(Some(FileSystem::Folding));
}

#[test]
fn random_work_loses_nothing_on_ntfs() {
    play_seeds(Some(FileSystem::Ntfs));
}

#[test]
fn random_work_loses_nothing_on_exfat() {
    play_seeds(Some(FileSystem::Exfat));
}

/// Plays all seeds with the client's folder on a file system; `None` is an ordinary one.
fn play_seeds(file_system: Option<FileSystem>) {
    let mount = file_system.and_then(Mount::new);
    if file_system.is_some() && mount.is_none() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let mut written = 0;
    for seed in seeds(1) {
        let replay = Replay(seed);
        let pair = mount.as_ref().map_or_else(Pair::quick, Pair::on);
        written += runtime.block_on(play(seed, pair, file_system));
        drop(replay);
    }
    assert!(written > 0);
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let open = open.filter_map(|fd| fs::read_link(fd.path()).ok());
    let watching = open.filter(|what| what == Path::new("anon_inode:inotify")).count();
    assert!(watching < 64, "{watching} inotify instances: later seeds and other tests get none");
}

/// Prints the seed if the test fails.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("TOWLINE_SYNC_SEED={} replays this failure", self.0);
        }
    }
}

/// The run of one seed. Every file and symlink contains a unique number.
struct Work {
    random: Random,
    pair: Pair,
    /// A directory beside the trees, on the sandbox's file system.
    store: tempfile::TempDir,
    file_system: Option<FileSystem>,
    watcher: Option<FaultyWatcher>,
    live: Option<LiveSession>,
    written: u32,
    /// Numbers that were deliberately overwritten or deleted, and so may be gone.
    gone: BTreeSet<u32>,
    deletions: Deletions,
    /// Conflict copies that were reported.
    reported: BTreeSet<PathBuf>,
    /// Each path that the sandbox had around a barrier, with its number.
    seen_remotely: BTreeSet<(PathBuf, u32)>,
}

async fn play(seed: u64, pair: Pair, file_system: Option<FileSystem>) -> u32 {
    let (gone, reported, seen_remotely) = Default::default();
    let random = Random::new(seed);
    let watcher = conditions::faulty_watcher(seed);
    let pair = watcher.iter().fold(pair, |pair, watcher| pair.with_hints(watcher.source()));
    let mut work = Work {
        random,
        store: tempfile::tempdir_in(pair.guest().ancestors().nth(2).unwrap()).unwrap(),
        pair,
        file_system,
        watcher,
        live: None,
        written: 0,
        gone,
        deletions: Deletions::default(),
        reported,
        seen_remotely,
    };
    for _ in 0..number("TOWLINE_SYNC_STEPS").unwrap_or(file_system.map_or(STEPS, |_| MOUNTED_STEPS))
    {
        work.step().await;
        work.drop_kernel_cache();
    }
    work.settle().await;
    work.end_session().await;
    work.written
}

impl Work {
    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound)
    }

    async fn step(&mut self) {
        let number = self.below(2);
        let side = [self.pair.laptop(), self.pair.guest()][number].to_owned();
        let kind = self.below(100);
        let before = Deletions::look(&side);
        match kind {
            0..36 => self.write(&side),
            36..40 if self.file_system.is_some() => self.write(&side),
            36..40 => self.link_directory(&side),
            40..52 => self.remove(&side),
            52..66 => self.rename(&side),
            66..74 => self.change_mode(&side),
            74..80 if self.file_system == Some(FileSystem::Exfat) => {}
            74..80 => self.link(&side),
            80..92 => {
                let direction = self.direction();
                self.barrier(direction).await;
            }
            92..94 => self.cut().await,
            94..97 => self.kill_daemon().await,
            97 => {
                self.end_session().await;
                self.pair.rename_folder();
            }
            _ => {
                self.end_session().await;
                self.pair.restart_guest();
                self.deletions.note_guest_restart();
            }
        }

        // Where names fold, a path can stand for another, and the model would need their rules.
        if kind < 80 && self.file_system.is_none() {
            self.deletions.note_edit(number, &before, [self.pair.laptop(), self.pair.guest()]);
        }
        if self.live.is_some() && self.below(4) == 0 {
            self.sync_live().await;
        }
    }

    /// Lets the open session run for a moment, and rarely until the folder is idle.
    async fn sync_live(&mut self) {
        let time = if self.below(40) == 0 { 1200 } else { self.below(30) as u64 };
        let before = self.files(self.pair.laptop());
        self.note_remote_files();
        let live = self.live.as_ref().unwrap();
        live.run(tokio::time::sleep(Duration::from_millis(time))).await;
        self.check_removals(&before);
    }

    async fn end_session(&mut self) {
        let Some(live) = self.live.take() else { return };
        self.note_remote_files();
        live.end().await;
        self.note_remote_files();
    }

    /// Asserts that sync has removed only local files that the sandbox once had.
    fn check_removals(&mut self, before: &BTreeSet<(PathBuf, u32)>) {
        self.note_remote_files();
        let removed = &(before - &self.files(self.pair.laptop())) - &self.seen_remotely;
        assert!(removed.is_empty(), "the sandbox never had {removed:?} under that name");
    }

    /// Makes the kernel forget names. The FUSE drivers of NTFS and exFAT let it cache each spelling
    /// separately, so for a moment a name would still lead to a file that was replaced under another,
    /// or be missing although it was created under another.
    fn drop_kernel_cache(&self) {
        if matches!(self.file_system, Some(FileSystem::Ntfs | FileSystem::Exfat)) {
            let mount_point = self.pair.laptop().ancestors().nth(2).unwrap();
            mount_remount(mount_point, MountFlags::empty(), "").unwrap();
        }
    }

    /// Returns a random path, at most two levels deep.
    fn path(&mut self) -> PathBuf {
        let depth = 1 + self.below(2);
        let twins = TWINS.map(str::as_bytes);
        let names: &[&[u8]] = if self.file_system.is_some() { &twins } else { &NAMES };
        (0..depth).map(|_| std::ffi::OsStr::from_bytes(self.random.one_of(names))).collect()
    }

    /// Returns a random existing path.
    fn existing(&mut self, side: &Path) -> Option<PathBuf> {
        let all = paths(side);
        if all.is_empty() { None } else { Some(all[self.below(all.len())].clone()) }
    }

    fn next_text(&mut self) -> String {
        self.written += 1;
        format!("{}:", self.written)
    }

    fn write(&mut self, side: &Path) {
        let at = side.join(self.path());
        let length = [0, 7, 7, 7, 300, 200_000][self.below(6)];
        if at.is_dir() || fs::create_dir_all(at.parent().unwrap()).is_err() {
            return;
        }
        self.forget(&at);
        let text = self.next_text() + &"x".repeat(length);
        if at.is_symlink() || self.below(2) == 0 {
            // Write and rename, as editors do.
            let new = side.join("~new");
            fs::write(&new, text).unwrap();
            fs::rename(new, &at).unwrap();
        } else {
            fs::write(&at, text).unwrap();
        }
        // exFAT has no change time, so a repeated modification time would hide an edit.
        if self.below(4) == 0 && self.file_system != Some(FileSystem::Exfat) {
            let time = UNIX_EPOCH + Duration::from_secs(TIMES[self.below(TIMES.len())]);
            fs::File::options().write(true).open(&at).unwrap().set_modified(time).unwrap();
        }
    }

    /// Creates a directory of files that have a second name outside the tree, as `cp -al` does.
    fn link_directory(&mut self, side: &Path) {
        let at = side.join(self.path());
        if at.symlink_metadata().is_ok() || fs::create_dir_all(&at).is_err() {
            return;
        }
        for name in ["a", "b"] {
            let text = self.next_text();
            let original = self.store.path().join(&text);
            super::support::write(&original, &text);
            fs::hard_link(original, at.join(name)).unwrap();
        }
    }

    fn remove(&mut self, side: &Path) {
        let Some(path) = self.existing(side) else { return };
        let at = side.join(path);
        self.forget(&at);
        let is_directory = at.is_dir() && !at.is_symlink();
        if is_directory { fs::remove_dir_all(at) } else { fs::remove_file(at) }.unwrap();
    }

    fn rename(&mut self, side: &Path) {
        let Some(path) = self.existing(side) else { return };
        let to = side.join(self.path());
        // The new name may be another spelling of the old one.
        let replaced = &texts(&to) - &texts(&side.join(&path));
        if fs::rename(side.join(path), to).is_ok() {
            self.gone.extend(replaced);
        }
    }

    fn change_mode(&mut self, side: &Path) {
        let Some(path) = self.existing(side) else { return };
        let at = side.join(path);
        // Directories must stay accessible without root.
        let modes = if at.is_dir() { [0o755, 0o700] } else { [0o644, 0o755] };
        let mode = modes[self.below(2)];
        if !at.is_symlink() {
            fs::set_permissions(at, fs::Permissions::from_mode(mode)).unwrap();
        }
    }

    fn link(&mut self, side: &Path) {
        let at = side.join(self.path());
        if at.is_dir() || fs::create_dir_all(at.parent().unwrap()).is_err() {
            return;
        }
        self.forget(&at);
        let _ = fs::remove_file(&at);
        symlink(self.next_text(), at).unwrap();
    }

    /// Marks the content at a path as deliberately discarded.
    fn forget(&mut self, at: &Path) {
        self.gone.extend(texts(at));
    }

    fn direction(&mut self) -> Direction {
        if self.below(2) == 0 { Direction::Up } else { Direction::Down }
    }

    async fn barrier(&mut self, direction: Direction) -> Report {
        let before = self.files(self.pair.laptop());
        self.note_remote_files();
        let verifies = direction == Direction::Down && self.below(2) == 0;
        let report = match &self.watcher {
            Some(watcher) => {
                let live = self.live.get_or_insert_with(|| LiveSession::start(&self.pair, watcher));
                live.barrier(direction).await
            }
            None if verifies => self.pair.pull_verified().await,
            None => self.pair.attempt(direction, self.pair.opener()).await.unwrap(),
        };
        self.drop_kernel_cache();
        self.check_removals(&before);
        if direction == Direction::Down && report.reasons().next().is_none() {
            self.assert_same(&report);
        }
        self.take_report(direction, &report);
        if self.live.is_none() {
            self.deletions.note_flushed();
        }
        report
    }

    /// Checks what a barrier promises when it answers, whatever has happened to earlier ones.
    fn take_report(&mut self, direction: Direction, report: &Report) {
        let saved: Vec<PathBuf> =
            report.conflicts.iter().map(|(_, copy)| self.as_listed(copy)).collect();
        self.reported.extend(saved);
        if direction != Direction::Down || !report.unsettled.is_empty() {
            return;
        }

        let copies = conflict_copies(self.pair.laptop());
        let unreported = &copies - &self.reported;
        assert!(unreported.is_empty(), "unreported conflicts: {unreported:?}");
        if report.reasons().next().is_none() {
            self.deletions.check([self.pair.laptop(), self.pair.guest()]);
        }
    }

    /// Returns the files and symlinks of a side, with their numbers.
    fn files(&self, side: &Path) -> BTreeSet<(PathBuf, u32)> {
        let numbered = |path: PathBuf| Some((self.as_listed(&path), text(&side.join(path))?));
        paths(side).into_iter().filter_map(numbered).collect()
    }

    fn note_remote_files(&mut self) {
        self.seen_remotely.extend(self.files(self.pair.guest()));
    }

    /// Returns a path as the client's file system would list it.
    fn as_listed(&self, path: &Path) -> PathBuf {
        match self.file_system {
            Some(FileSystem::Ntfs) => path.to_string_lossy().to_lowercase().into(),
            _ => path.to_owned(),
        }
    }

    /// Describes a side, without the metadata that the client's file system cannot store.
    fn describe(&self, side: &Path) -> BTreeMap<PathBuf, String> {
        let is_stored = |(at, _): &(usize, &str)| match self.file_system {
            // The words are the type, the mode, the time and the hash.
            Some(FileSystem::Ntfs) => *at != 2,
            Some(FileSystem::Exfat) => *at != 1 && *at != 2,
            _ => true,
        };
        let stored = |what: &str| {
            let words = what.split(' ').enumerate().filter(is_stored);
            words.map(|(_, word)| word).collect::<Vec<_>>().join(" ")
        };
        let all = tree(side);
        let described: BTreeMap<PathBuf, String> =
            all.iter().map(|(path, what)| (self.as_listed(path), stored(what))).collect();
        assert_eq!(described.len(), all.len(), "two names are one here: {all:#?}");
        described
    }

    /// Gives new names to the sandbox's paths that a report lists as colliding.
    fn rename_twins(&mut self, report: &Report) {
        let failed: BTreeSet<&Path> =
            report.failed.iter().map(|(path, _)| path.as_path()).collect();
        for path in &failed {
            if path.ancestors().skip(1).any(|above| failed.contains(above)) {
                continue;
            }
            let is_taken = self.pair.laptop().join(path).symlink_metadata().is_ok();
            assert!(self.file_system.is_some() && is_taken && report.only_there, "{report:?}");
            let new = path.with_file_name(format!("twin-{}", self.below(1 << 30)));
            fs::rename(self.pair.guest().join(path), self.pair.guest().join(new)).unwrap();
        }
    }

    /// Runs a barrier whose stream breaks at a random point and cannot be reopened.
    async fn cut(&mut self) {
        self.end_session().await;
        let direction = self.direction();
        let bytes = self.below(20_000);
        let up = self.below(2) == 0;
        let opened = AtomicU32::new(0);
        let guest = self.pair.guest().to_owned();
        let open = move |open: FilesOpen| match opened.fetch_add(1, Ordering::Relaxed) {
            0 => Ok(cut_after(guest.clone(), open, bytes as u64, up)),
            _ => Err(anyhow::anyhow!("no way")),
        };
        self.note_remote_files();
        if let Ok(report) = self.pair.attempt(direction, open).await {
            self.take_report(direction, &report);
        }
        self.deletions.note_unflushed();
        self.note_remote_files();
    }

    /// Runs a barrier in a daemon that is killed after a random write, or just after its answer.
    async fn kill_daemon(&mut self) {
        self.end_session().await;
        let direction = self.direction();
        let writes = if self.below(2) == 0 { u64::MAX } else { 1 + self.below(20) as u64 };

        self.note_remote_files();
        if let Some(report) = self.pair.kill_after(writes, direction).await {
            self.take_report(direction, &report);
        }
        self.deletions.note_unflushed();
        self.note_remote_files();
    }

    fn assert_same(&self, last: &Report) {
        let [local, remote] =
            [self.pair.laptop(), self.pair.guest()].map(|side| self.describe(side));
        let differ = |path: &&PathBuf| local.get(*path) != remote.get(*path);
        let differing = local.keys().chain(remote.keys()).filter(differ);
        let differing: BTreeMap<&PathBuf, _> =
            differing.map(|path| (path, [local.get(path), remote.get(path)])).collect();
        let all = format!("{differing:#?}: {last:?}").replace(&"n".repeat(255), "nn");
        assert!(differing.is_empty(), "both sides differ: {all}");
    }

    async fn settle(&mut self) {
        let mut last = Report::default();
        for _ in 0..ROUNDS {
            last = self.barrier(Direction::Down).await;
            let moved = last.went_up + last.came_down + last.removed_here + last.removed_there;
            if moved == 0 && last.unsettled.is_empty() {
                if last.failed.is_empty() {
                    break;
                }
                self.rename_twins(&last);
            }
        }
        self.assert_same(&last);
        let laptop = self.pair.laptop();
        assert_eq!((last.held.len(), last.failed.len()), (0, 0), "{last:?}");
        let remote = texts(laptop);
        let lost: Vec<u32> = (1..=self.written)
            .filter(|text| !remote.contains(text) && !self.gone.contains(text))
            .collect();
        assert!(lost.is_empty(), "texts {lost:?} are nowhere");
        let outside = fs::read_dir(laptop.parent().unwrap()).unwrap().flatten();
        let outside: Vec<_> =
            outside.filter(|entry| entry.path() != self.pair.shared_state()).collect();
        assert!(outside.len() <= 3, "something is outside of both folders: {outside:?}");
    }
}

/// Returns all paths in a folder except Towline's own, parents first.
fn paths(folder: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    collect(folder, Path::new(""), &mut all);
    all.retain(|path| !path.starts_with(".tow"));
    all
}

fn collect(folder: &Path, at: &Path, all: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(folder.join(at)).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
    names.sort();
    for name in names {
        let path = at.join(name);
        all.push(path.clone());
        if !folder.join(&path).is_symlink() {
            collect(folder, &path, all);
        }
    }
}

/// Returns the conflict copies.
fn conflict_copies(laptop: &Path) -> BTreeSet<PathBuf> {
    let copy = Path::new(".tow/conflicts");
    let mut all = Vec::new();
    collect(laptop, copy, &mut all);
    all.retain(|path| laptop.join(path).is_file());
    all.into_iter().collect()
}

/// Returns the numbers in all files and symlinks at and below a path.
fn texts(at: &Path) -> BTreeSet<u32> {
    let mut all = Vec::new();
    if !at.is_symlink() {
        collect(at, Path::new(""), &mut all);
    }
    all.iter().filter_map(|path| text(&at.join(path))).chain(text(at)).collect()
}

fn text(at: &Path) -> Option<u32> {
    let bytes = match fs::read_link(at) {
        Ok(target) => target.as_os_str().as_bytes().to_vec(),
        Err(_) => fs::read(at).ok()?,
    };
    let end = bytes.iter().position(|byte| *byte == b':')?;
    std::str::from_utf8(&bytes[..end]).ok()?.parse().ok()
}

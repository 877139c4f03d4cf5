//! A sandbox whose disk goes back to a checkpoint.
//!
//! `TOWLINE_RESTORE_SEEDS` sets the number of generated histories; `TOWLINE_RESTORE_SEED` replays one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use tempfile::TempDir;

use super::faults::cut_after;
use super::support::{Pair, Random, first_seeds, number, read, seeds, sized, tree, write};
use crate::{CONFLICTS, Direction, UPLOAD_MARKER};

/// The guest agent's files beside a tree.
const RECORDS: [&str; 3] = ["reported.v1", "restoration.v1", "clean-stop.v1"];

/// A copy of a sandbox's disk.
pub(super) struct Checkpoint(TempDir);

fn copy(from: &Path, to: &Path) {
    // Some versions report skipped files as a failure, so the callers check the result.
    Command::new("cp").arg("-anT").args([from, to]).output().unwrap();
}

/// Does what the guest agent does at a boot.
pub(super) fn boot(pair: &mut Pair, restored_ms: u64) {
    pair.restart_guest();
    tokio::task::block_in_place(|| {
        towline_guest_agent::files::open_tree(pair.guest(), restored_ms)
    });
}

impl Checkpoint {
    pub(super) fn take(pair: &Pair) -> Self {
        let saved = tempfile::tempdir_in(pair.guest().parent().unwrap()).unwrap();
        copy(pair.guest(), &saved.path().join("tree"));
        for name in RECORDS {
            let _ = fs::copy(pair.guest().with_file_name(name), saved.path().join(name));
        }
        Self(saved)
    }

    /// Boots the sandbox from this disk. As on a real one, unchanged files keep their inodes.
    pub(super) fn restore(&self, pair: &mut Pair) {
        static RESTORES: AtomicU64 = AtomicU64::new(1);
        let saved = self.0.path().join("tree");
        let wanted = tree(&saved);
        for (path, now) in tree(pair.guest()).iter().rev() {
            if wanted.get(path) != Some(now) {
                let path = pair.guest().join(path);
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
            }
        }
        copy(&saved, pair.guest());
        assert_eq!(tree(pair.guest()), wanted);
        for name in RECORDS {
            let _ = fs::remove_file(pair.guest().with_file_name(name));
            let _ = fs::copy(self.0.path().join(name), pair.guest().with_file_name(name));
        }
        boot(pair, RESTORES.fetch_add(1, Ordering::Relaxed));
    }
}

async fn synced(names: &[&str]) -> Pair {
    let mut pair = Pair::quick();
    boot(&mut pair, 0);
    names.iter().for_each(|name| write(&pair.laptop().join(name), "old"));
    pair.push().await;
    pair
}

/// Edits, deletes, renames and adds files on both sides, and syncs.
async fn work(pair: &Pair) {
    write(&pair.laptop().join("edited"), "new");
    write(&pair.guest().join("generated"), "newer");
    fs::remove_file(pair.laptop().join("deleted")).unwrap();
    fs::rename(pair.laptop().join("before"), pair.laptop().join("after")).unwrap();
    write(&pair.laptop().join("added"), "new");
    pair.pull().await;
}

const NAMES: [&str; 5] = ["same", "edited", "generated", "deleted", "before/renamed"];

#[tokio::test(flavor = "multi_thread")]
async fn an_older_disk_gets_the_folder_and_changes_nothing_in_it() {
    let mut pair = synced(&NAMES).await;
    assert!(towline_guest_agent::files::close(pair.guest()).await.is_some());
    let checkpoint = Checkpoint::take(&pair);
    boot(&mut pair, 0);
    work(&pair).await;
    let folder = tree(pair.laptop());
    checkpoint.restore(&mut pair);
    let report = pair.pull().await;
    assert_eq!([tree(pair.laptop()), tree(pair.guest())], [folder.clone(), folder]);
    let expected = "older in the checkpoint: before/renamed, deleted, edited, and 1 more (replaced \
                    or removed in the sandbox, to match this folder)";
    assert_eq!(report.lines(), [expected]);

    // Later boots are no restores, whether or not the node names this one.
    fs::remove_file(pair.guest().join("same")).unwrap();
    boot(&mut pair, 0);
    assert_eq!(pair.pull().await.removed_here, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_sandbox_from_a_checkpoint_gets_the_folder_too() {
    let source = synced(&NAMES).await;
    let checkpoint = Checkpoint::take(&source);
    work(&source).await;
    let folder = tree(source.laptop());
    let mut pair = source.another("copy");
    checkpoint.restore(&mut pair);
    let report = pair.push().await;
    assert_eq!([tree(pair.laptop()), tree(pair.guest())], [folder.clone(), folder]);
    assert_eq!((report.conflicts.len(), report.bytes), (0, 14), "`same` is not sent");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_sandbox_from_a_checkpoint_keeps_its_own_files() {
    let source = synced(&NAMES).await;
    write(&source.guest().join("same"), "unsynced");
    write(&source.guest().join("result"), "unsynced");
    let checkpoint = Checkpoint::take(&source);
    write(&source.laptop().join("edited"), "new");
    let folder = tree(source.laptop());
    let mut pair = source.another("copy");
    write(&pair.state().join(UPLOAD_MARKER), "");
    checkpoint.restore(&mut pair);
    pair.push().await;
    assert_eq!(tree(pair.laptop()), folder);
    assert!(!pair.laptop().join(CONFLICTS).exists());
    let texts = ["same", "result", "edited"].map(|name| read(&pair.guest().join(name)));
    assert_eq!(texts, ["unsynced", "unsynced", "new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn work_since_the_last_sync_arrives_from_a_disk_that_lost_nothing_of_that_sync() {
    let mut pair = synced(&["log", "rotated"]).await;
    write(&pair.guest().join("log"), "old, and a night's work");
    fs::remove_file(pair.guest().join("rotated")).unwrap();
    Checkpoint::take(&pair).restore(&mut pair);
    assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
    assert_eq!(read(&pair.laptop().join("log")), "old, and a night's work");
    assert_eq!(read(&pair.laptop().join("rotated")), "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_after_a_restore_arrives_unless_the_folder_has_a_newer_version() {
    for is_older in [false, true] {
        let mut pair = synced(&["kept", "rotated", "edited", "out/first"]).await;
        let checkpoint = Checkpoint::take(&pair);
        write(&pair.laptop().join("edited"), "newer");
        write(&pair.laptop().join("out/second"), "new");
        if is_older {
            pair.pull().await;
        }
        checkpoint.restore(&mut pair);
        fs::remove_file(pair.guest().join("rotated")).unwrap();
        fs::remove_file(pair.guest().join("edited")).unwrap();
        fs::remove_dir_all(pair.guest().join("out")).unwrap();
        boot(&mut pair, 0);
        pair.pull().await;
        let left: Vec<_> = files(pair.laptop()).into_keys().collect();
        assert_eq!(left, ["edited", "kept", "out/second"].map(PathBuf::from), "{is_older}");
        assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_breaks_anywhere_after_a_restore_changes_no_result() {
    for bytes in (0..1500).step_by(sized(150, 10)) {
        let mut pair = synced(&NAMES).await;
        let checkpoint = Checkpoint::take(&pair);
        work(&pair).await;
        let folder = tree(pair.laptop());
        checkpoint.restore(&mut pair);
        let guest = pair.guest().to_owned();
        let opened = AtomicU64::new(0);
        let open = move |open| match opened.fetch_add(1, Ordering::Relaxed) {
            0 => Ok(cut_after(guest.clone(), open, u64::try_from(bytes).unwrap(), false)),
            _ => Err(anyhow::anyhow!("the link is down")),
        };
        let _ = pair.attempt(Direction::Down, open).await;
        pair.pull().await;
        assert_eq!([tree(pair.laptop()), tree(pair.guest())], [folder.clone(), folder], "{bytes}");
        assert!(!pair.laptop().join(CONFLICTS).exists(), "{bytes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_only_path_follows_the_sandbox_across_restores() {
    for seed in seeds(6) {
        let mut random = Random::new(seed);
        let mut pair = synced(&["source"]).await;
        write(&pair.laptop().join(".towignore"), "down: /dist/\n");
        pair.push().await;
        let mut checkpoints = vec![Checkpoint::take(&pair)];
        let local = pair.laptop().join("dist/app");
        let mut expected = None;

        for step in 0..20 {
            match random.below(4) {
                0 => checkpoints.push(Checkpoint::take(&pair)),
                1 => checkpoints[random.below(checkpoints.len())].restore(&mut pair),
                _ => {
                    let build = format!("build {step}");
                    write(&pair.guest().join("dist/app"), &build);
                    expected = Some(build);
                }
            }
            assert_eq!(pair.pull().await.held, [], "seed {seed}, step {step}");
            assert_eq!(fs::read_to_string(&local).ok(), expected, "seed {seed}, step {step}");
        }

        // The user's own edit is never overwritten.
        checkpoints[0].restore(&mut pair);
        write(&local, "edited");
        write(&pair.guest().join("dist/app"), "last build");
        assert_ne!(pair.pull().await.held, [], "seed {seed}");
        assert_eq!(read(&local), "edited");
    }
}

const PATHS: [&str; 7] = ["a", "b", "c", "d/a", "d/b", "d/e/a", "f/a"];

/// Returns the content of each file.
fn files(root: &Path) -> BTreeMap<PathBuf, String> {
    let paths = tree(root).into_keys().filter(|path| root.join(path).is_file());
    paths.map(|path| (path.clone(), read(&root.join(path)))).collect()
}

/// The model's record of a disk.
#[derive(Clone, Default)]
struct Disk {
    /// The number of the last sync that the disk took part in and that the client remembers.
    last_sync: u32,
    /// The paths that the sandbox has written since.
    written: BTreeSet<PathBuf>,
}

/// Makes a random change, and returns the path that it wrote.
fn change(root: &Path, random: &mut Random, step: usize) -> PathBuf {
    let path = random.one_of(&PATHS);
    let other = random.one_of(&PATHS);
    match random.below(6) {
        0 => drop(fs::remove_file(root.join(path))),
        1 => drop(fs::remove_dir_all(root.join(random.one_of(&["d", "d/e", "f"])))),
        2 => drop(fs::rename(root.join(other), root.join(path))),
        _ => write(&root.join(path), &format!("step {step:03}")),
    }
    path.into()
}

async fn play(seed: u64) {
    let mut random = Random::new(seed);
    let mut pair = synced(&PATHS[..4]).await;
    let mut ever_synced: BTreeSet<_> = files(pair.laptop()).into_iter().collect();
    let mut disk = Disk::default();
    let mut syncs = 0;
    // The sandbox's tree and files just after a restore that has not been synced yet.
    let mut restored = None;
    let mut checkpoints = vec![(Checkpoint::take(&pair), disk.clone())];
    for step in 0..80 {
        match random.below(12) {
            0..=2 => drop(change(pair.laptop(), &mut random, step)),
            3..=5 => drop(disk.written.insert(change(pair.guest(), &mut random, step))),
            6 => checkpoints.push((Checkpoint::take(&pair), disk.clone())),
            7 => {
                let (checkpoint, saved) = &checkpoints[random.below(checkpoints.len())];
                checkpoint.restore(&mut pair);
                disk = saved.clone();
                restored = Some((tree(pair.guest()), files(pair.guest())));
            }
            8 => {
                if random.below(2) == 0 {
                    towline_guest_agent::files::close(pair.guest()).await;
                }
                boot(&mut pair, 0);
            }
            _ => {
                // A disk that misses a sync without any change has lost nothing.
                write(&pair.laptop().join("syncs"), &syncs.to_string());
                let [here, there] = [pair.laptop(), pair.guest()].map(files);
                let described = tree(pair.laptop());
                let described_there = tree(pair.guest());
                let report = pair.pull().await;
                let context = format!("TOWLINE_RESTORE_SEED={seed}, step {step}: {report:?}");
                let now = files(pair.laptop());
                let described_now = tree(pair.laptop());
                assert_eq!(described_now, tree(pair.guest()), "{context}");
                let copies = report.conflicts.iter();
                let copies = copies.map(|(path, copy)| {
                    (path.as_path().to_owned(), read(&pair.laptop().join(copy)))
                });
                let present: BTreeSet<_> = copies.chain(now.clone()).collect();
                if let Some((restored_tree, restored_files)) = restored.take() {
                    // The sandbox's own edits arrive as usual if it has lost nothing that was synced.
                    let is_current = disk.last_sync == syncs;
                    for (path, before) in &described {
                        let is_edit = is_current
                            && disk.written.contains(path)
                            && now.get(path) == there.get(path);
                        let is_deletion = restored_tree.contains_key(path)
                            && restored_files.get(path) == here.get(path)
                            && !described_there.contains_key(path);
                        assert!(
                            is_edit || is_deletion || described_now.get(path) == Some(before),
                            "{path:?} changed; {context}"
                        );
                    }
                    for version in there.clone() {
                        if !ever_synced.contains(&version) {
                            assert!(present.contains(&version), "{version:?} is lost; {context}");
                        } else if here.get(&version.0) != Some(&version.1)
                            && !disk.written.contains(&version.0)
                        {
                            assert!(!present.contains(&version), "{version:?} is back; {context}");
                        }
                    }
                }
                ever_synced.extend(now);
                syncs += 1;
                disk = Disk { last_sync: syncs, written: BTreeSet::new() };
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_history_with_restores_reverts_a_local_file_or_loses_an_unsynced_one() {
    let all = first_seeds(number("TOWLINE_RESTORE_SEEDS").unwrap_or(sized(6, 200) as u64));
    for seed in number("TOWLINE_RESTORE_SEED").map_or(all, |seed| seed..seed + 1) {
        play(seed).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_directory_with_only_ignored_files_stays_and_settles() {
    let mut pair = synced(&["runs/trial/train.sh"]).await;
    write(&pair.laptop().join(".gitignore"), "*.pt\n");
    pair.push().await;
    write(&pair.guest().join("runs/trial/last.pt"), "weights");
    fs::remove_file(pair.laptop().join("runs/trial/train.sh")).unwrap();
    pair.pull().await;
    let checkpoint = Checkpoint::take(&pair);
    fs::remove_dir_all(pair.laptop().join("runs")).unwrap();
    pair.push().await;

    checkpoint.restore(&mut pair);
    for _ in 0..2 {
        assert_eq!(pair.pull().await.reasons().next(), None);
        assert_eq!(read(&pair.guest().join("runs/trial/last.pt")), "weights");
        assert!(!pair.laptop().join("runs").exists());
    }
}

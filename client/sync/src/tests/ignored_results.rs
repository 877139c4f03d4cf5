//! A side deletes only what it has seen: ignored files survive the removal of their directory on the
//! other side, and follow its rename.
//!
//! `random_work.rs` describes the variables that choose the seeds.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::support::{Pair, Random, read, seeds, tree, write};
use crate::Direction;

fn project() -> Pair {
    let pair = Pair::quick();
    write(&pair.laptop().join(".gitignore"), "checkpoints/\n*.out\n__pycache__/\n");
    pair
}

/// Returns the files of a tree with their contents, except the rules.
fn files(root: &Path) -> BTreeMap<PathBuf, String> {
    let paths = tree(root).into_keys().filter(|path| root.join(path).is_file());
    let paths =
        paths.filter(|path| !path.starts_with(".tow-stage") && !path.ends_with(".gitignore"));
    paths.map(|path| (path.clone(), read(&root.join(path)))).collect()
}

/// Returns the directories of a tree that have a tracked file of their own.
fn tracked_directories(root: &Path) -> Vec<PathBuf> {
    let tracked = files(root).into_keys().filter(|path| path.ends_with("tracked"));
    tracked.map(|path| path.parent().unwrap().to_owned()).collect()
}

/// Removes the tracked files in a directory, and then the empty directories, as `git switch` does.
fn switch_away(directory: &Path) {
    for path in tree(directory).into_keys().rev().map(|path| directory.join(path)) {
        let _ =
            if path.ends_with("tracked") { fs::remove_file(path) } else { fs::remove_dir(path) };
    }
    let _ = fs::remove_dir(directory);
}

/// Makes one random change on a side, and the same in a plain folder.
fn change(random: &mut Random, step: usize, side: &Path, plain: &Path) {
    let existing = tracked_directories(plain);
    let kind = if existing.is_empty() { 0 } else { random.below(8) };
    let directory = existing.get(random.below(existing.len().max(1))).cloned().unwrap_or_default();
    let parent = if random.below(2) == 0 { directory.parent() } else { None };
    let text = format!("{}: {step}", side.display());

    for root in [side, plain] {
        let at = root.join(&directory);
        match kind {
            0 => write(&root.join(format!("d{step}/tracked")), &text),
            1 => write(&at.join(format!("d{step}/tracked")), &text),
            2 | 3 => write(&at.join(format!("{step}.out")), &text),
            4 => write(&at.join(format!("checkpoints/{step}.pt")), &text),
            5 => switch_away(&at),
            _ => {
                let new = root.join(parent.unwrap_or(Path::new(""))).join(format!("d{step}"));
                fs::rename(at, new).unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_together_have_the_files_of_a_plain_folder() {
    for seed in seeds(4) {
        let mut random = Random::new(seed);
        let pair = project();
        let plain = tempfile::tempdir().unwrap();
        pair.push().await;

        for step in 0..40 {
            let side = [pair.laptop(), pair.guest()][random.below(2)];
            change(&mut random, step, side, plain.path());
            if random.below(4) == 0 {
                pair.kill_after(1 + random.below(12) as u64, Direction::Down).await;
            }
            let report = pair.pull().await;
            assert_eq!(report.reasons().next(), None, "seed {seed}, step {step}");

            let mut both = files(pair.laptop());
            both.extend(files(pair.guest()));
            assert_eq!(both, files(plain.path()), "seed {seed}, step {step}");
            for side in [pair.laptop(), pair.guest()] {
                assert_eq!(tracked_directories(side), tracked_directories(plain.path()), "{seed}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_directory_stays_only_in_the_sandbox_and_only_for_its_ignored_files() {
    let pair = project();
    write(&pair.laptop().join("runs/trial/train.sh"), "train");
    pair.push().await;
    let result = pair.guest().join("runs/trial/checkpoints/last.pt");
    write(&result, "weights");

    fs::remove_dir_all(pair.laptop().join("runs")).unwrap();
    for _ in 0..2 {
        assert_eq!(pair.pull().await.reasons().next(), None);
        assert_eq!(read(&result), "weights");
        assert!(!pair.laptop().join("runs").exists());
    }

    fs::remove_dir_all(result.parent().unwrap()).unwrap();
    pair.pull().await;
    assert!(!pair.guest().join("runs").exists() && !pair.laptop().join("runs").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_replaces_a_directory_with_caches_but_not_one_with_results() {
    let pair = project();
    for name in ["cached", "trained"] {
        write(&pair.laptop().join(name).join("sub/main.py"), "code");
    }
    pair.push().await;
    write(&pair.guest().join("cached/sub/__pycache__/main.pyc"), "compiled");
    write(&pair.guest().join("trained/sub/model.out"), "weights");

    for name in ["cached", "trained"] {
        fs::remove_dir_all(pair.laptop().join(name)).unwrap();
        write(&pair.laptop().join(name), "a file now");
    }
    let report = pair.pull().await;
    assert_eq!(read(&pair.guest().join("cached")), "a file now");
    assert_eq!(read(&pair.guest().join("trained/sub/model.out")), "weights");
    assert!(report.lines()[0].starts_with("not synced: trained (a directory with"), "{report:?}");

    fs::remove_file(pair.guest().join("trained/sub/model.out")).unwrap();
    pair.pull().await;
    assert_eq!(read(&pair.guest().join("trained")), "a file now");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_without_synced_files_is_followed_only_if_it_was_renamed() {
    let pair = project();
    for name in ["moved", "deleted"] {
        fs::create_dir(pair.laptop().join(name)).unwrap();
    }
    pair.push().await;
    for name in ["moved", "deleted"] {
        write(&pair.guest().join(name).join("model.out"), name);
    }

    // A rename is recognised by a change time that is later than the modification time.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    fs::remove_dir(pair.laptop().join("deleted")).unwrap();
    fs::create_dir(pair.laptop().join("other")).unwrap();
    fs::rename(pair.laptop().join("moved"), pair.laptop().join("best")).unwrap();
    pair.pull().await;

    let paths = Vec::from_iter(files(pair.guest()).into_keys());
    assert_eq!(paths, ["best/model.out", "deleted/model.out"].map(PathBuf::from));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_cannot_obtain_an_ignored_file_by_renaming_its_directory() {
    let pair = Pair::quick();
    write(&pair.laptop().join(".gitignore"), "/config/private.yaml\n");
    write(&pair.laptop().join("config/public.yaml"), "public");
    write(&pair.laptop().join("config/private.yaml"), "private");
    pair.push().await;

    fs::rename(pair.guest().join("config"), pair.guest().join("settings")).unwrap();
    pair.pull().await;
    let report = pair.push().await;
    assert_eq!(read(&pair.laptop().join("settings/private.yaml")), "private");
    assert!(!pair.guest().join("settings/private.yaml").exists());
    assert_eq!(report.kept_back.len(), 1, "{report:?}");
}

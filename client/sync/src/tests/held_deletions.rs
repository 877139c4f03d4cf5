//! The deletion guard holds most of the user's files, and nothing else. What it has reported stays held
//! until it is accepted or undone.

use std::fs;
use std::path::Path;

use towline_filesync::TreePath;

use super::git::git;
use super::support::{
    Pair, Random, barrier, barrier_request, eventually, request, seeds, tree, write,
};
use crate::{Direction, SyncHandle};

/// Creates a folder with 90 files in `large`, 20 in `small` and one other.
async fn synced_pair() -> Pair {
    let pair = Pair::quick();
    (0..90).for_each(|number| write(&pair.laptop().join(format!("large/{number}")), "mine"));
    (0..20).for_each(|number| write(&pair.laptop().join(format!("small/{number}")), "mine"));
    write(&pair.laptop().join("other"), "mine");
    pair.push().await;
    pair
}

fn delete_directories(pair: &Pair) {
    fs::remove_dir_all(pair.guest().join("large")).unwrap();
    fs::remove_dir_all(pair.guest().join("small")).unwrap();
}

async fn accept(handle: &SyncHandle, path: &str) {
    let mut options = barrier_request(Direction::Down);
    options.accept = vec![TreePath::from_bytes(path.as_bytes()).unwrap()];
    request(handle, options).await;
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Growth,
    Restart,
    PartialAcceptance,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_sequence_of_other_events_releases_a_held_deletion() {
    let events = [Event::Growth, Event::Restart, Event::PartialAcceptance];
    for sequence in events.into_iter().flat_map(|first| events.map(|second| [first, second])) {
        let pair = synced_pair().await;
        let kept = tree(&pair.laptop().join("small"));
        delete_directories(&pair);
        let mut live = pair.start_session(pair.opener());
        assert_ne!(barrier(&live.handle(), Direction::Down).await.held, []);
        for event in sequence {
            match event {
                Event::Growth => {
                    let output = pair.guest().join("output");
                    (0..150).for_each(|number| write(&output.join(number.to_string()), "built"));
                }
                Event::Restart => {
                    live.end().await;
                    live = pair.start_session(pair.opener());
                }
                Event::PartialAcceptance => {
                    accept(&live.handle(), "large").await;
                    assert!(!pair.laptop().join("large").exists(), "{sequence:?}");
                }
            }
            barrier(&live.handle(), Direction::Up).await;
            barrier(&live.handle(), Direction::Down).await;
            assert!(pair.laptop().join("small").exists(), "{sequence:?}");
            assert_eq!(tree(&pair.laptop().join("small")), kept, "{sequence:?}");
        }
        accept(&live.handle(), "small").await;
        assert!(!pair.laptop().join("small").exists(), "{sequence:?}");
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undone_mass_deletion_holds_no_other_deletion() {
    let pair = synced_pair().await;
    delete_directories(&pair);
    assert_ne!(pair.pull().await.held, []);
    (0..90).for_each(|number| write(&pair.guest().join(format!("large/{number}")), "mine"));
    (0..20).for_each(|number| write(&pair.guest().join(format!("small/{number}")), "mine"));
    fs::remove_file(pair.guest().join("other")).unwrap();
    assert_eq!(pair.pull().await.held, []);
    assert!(!pair.laptop().join("other").exists());

    fs::remove_file(pair.guest().join("small/0")).unwrap();
    assert_eq!(pair.pull().await.held, []);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

fn fill(directory: &Path, files: usize) {
    for number in 0..files {
        write(&directory.join(number.to_string()), "text");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_users_files_from_before_the_command_decide_whether_a_deletion_is_held() {
    for seed in seeds(6) {
        let mut random = Random::new(seed);
        let pair = Pair::quick();
        let [deleted, kept, generated, written, added] = [(); 5].map(|()| 1 + random.below(120));
        fill(&pair.laptop().join("deleted"), deleted);
        fill(&pair.laptop().join("kept"), kept);
        write(&pair.laptop().join("old.py"), "code");
        fill(&pair.guest().join("generated"), generated);
        pair.kill_after(u64::MAX, Direction::Down).await.unwrap();

        // During the command, new files of both sides sync before the deletions do.
        let live = pair.start_session(pair.opener());
        barrier(&live.handle(), Direction::Up).await;
        fill(&pair.guest().join("written"), written);
        fill(&pair.laptop().join("added"), added);
        let last_written = pair.laptop().join(format!("written/{}", written - 1));
        let last_added = pair.guest().join(format!("added/{}", added - 1));
        eventually("they sync", || last_written.exists() && last_added.exists()).await;
        fs::remove_dir_all(pair.guest().join("deleted")).unwrap();
        fs::remove_dir_all(pair.guest().join("generated")).unwrap();
        let report = barrier(&live.handle(), Direction::Down).await;

        let files = deleted + kept + 1;
        let is_held = files >= 100 && deleted * 2 > files;
        assert_eq!(pair.laptop().join("deleted").exists(), is_held, "seed {seed}: {report:?}");
        assert_eq!(report.lines().concat().contains("`tow sync accept"), is_held, "seed {seed}");
        assert!(!pair.laptop().join("generated").exists(), "seed {seed}");

        // A hold concerns only its own paths.
        fs::remove_file(pair.guest().join("old.py")).unwrap();
        barrier(&live.handle(), Direction::Down).await;
        assert!(!pair.laptop().join("old.py").exists(), "seed {seed}");
        assert_eq!(pair.laptop().join("deleted").exists(), is_held, "seed {seed}");
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_a_repository_do_not_hide_a_mass_deletion() {
    for (repository, is_packed) in [(".", false), (".", true), ("inner", false)] {
        for deleted in [50, 70] {
            let pair = Pair::quick();
            let checkout = pair.laptop().join(repository);
            fs::create_dir_all(&checkout).unwrap();
            git(&checkout, &["init", "--quiet"]);

            // The first commit leaves more objects than the folder has other files.
            for number in 0..150 {
                write(&checkout.join(format!("old/{number}")), &number.to_string());
            }
            git(&checkout, &["add", "."]);
            git(&checkout, &["commit", "--quiet", "-m", "add"]);
            git(&checkout, &["rm", "--quiet", "-r", "old"]);
            git(&checkout, &["commit", "--quiet", "-m", "remove"]);
            if is_packed {
                git(&checkout, &["gc", "--quiet"]);
            }
            fill(&pair.laptop().join("deleted"), deleted);
            fill(&pair.laptop().join("kept"), 120 - deleted);
            pair.push().await;

            fs::remove_dir_all(pair.guest().join("deleted")).unwrap();
            let report = pair.pull().await;
            let is_held = pair.laptop().join("deleted").exists();
            assert_eq!(is_held, deleted > 60, "in {repository}, packed: {is_packed}: {report:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_commit_during_the_command_does_not_decide_whether_a_deletion_is_held() {
    for (is_packed, deleted) in [(false, 55), (false, 70), (true, 55), (true, 70)] {
        let pair = Pair::quick();
        let folder = pair.laptop();
        git(folder, &["init", "--quiet"]);
        git(folder, &["config", "maintenance.auto", "false"]);
        git(folder, &["commit", "--quiet", "--allow-empty", "-m", "first"]);
        if is_packed {
            git(folder, &["gc", "--quiet"]);
        }
        fill(&folder.join("deleted"), deleted);
        fill(&folder.join("kept"), 120 - deleted);
        let live = pair.start_session(pair.opener());
        barrier(&live.handle(), Direction::Up).await;

        // The commit uploads an object beside each new file.
        for number in 0..80 {
            write(&folder.join(format!("added/{number}")), &number.to_string());
        }
        git(folder, &["add", "added"]);
        git(folder, &["commit", "--quiet", "-m", "add"]);
        for directory in ["added", ".git/objects"] {
            for path in tree(&folder.join(directory)).into_keys() {
                let copy = pair.guest().join(directory).join(path);
                eventually("the commit syncs", || copy.exists()).await;
            }
        }

        fs::remove_dir_all(pair.guest().join("deleted")).unwrap();
        let report = barrier(&live.handle(), Direction::Down).await;
        let is_held = folder.join("deleted").exists();
        assert_eq!(is_held, deleted > 60, "{deleted} files, packed: {is_packed}: {report:?}");
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_files_are_not_held_and_remain_the_users() {
    let pair = synced_pair().await;
    fs::rename(pair.guest().join("large"), pair.guest().join("moved")).unwrap();
    assert_eq!(pair.pull().await.held, []);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));

    fs::remove_dir_all(pair.guest().join("moved")).unwrap();
    assert_ne!(pair.pull().await.held, []);
}

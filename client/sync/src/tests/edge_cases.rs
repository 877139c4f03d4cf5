//! Edge cases: maximum-length paths, symlink loops, constantly changing files and a second client.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::support::{Pair, barrier, eventually, read, tree, write};
use crate::Direction;

/// Runs a script in a directory 3,840 bytes below the root, creating it first. Including the root,
/// the path is too long for one system call.
fn deep_in(root: &Path, script: &str) -> String {
    let name = "d".repeat(255);
    let way = format!("mkdir -p {name} && cd {name} && ").repeat(15);
    let done = Command::new("sh").current_dir(root).args(["-c", &(way + script)]).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_of_4095_bytes_sync_and_longer_ones_are_reported() {
    let pair = Pair::new();
    let [up, down] = ["u", "v"].map(|letter| letter.repeat(255));
    deep_in(pair.laptop(), &format!("echo mine > {up}"));
    assert!(pair.push().await.lines().is_empty());
    assert_eq!(deep_in(pair.guest(), &format!("cat {up} && echo theirs > {down}")), "mine\n");
    assert!(pair.pull().await.lines().is_empty());
    assert_eq!(deep_in(pair.laptop(), &format!("cat {down}")), "theirs\n");

    deep_in(pair.guest(), &format!("mkdir more && echo > more/{down}"));
    let lines = pair.pull().await.lines();
    assert!(lines.len() == 1 && lines[0].contains("too long a path"), "{lines:?}");

    deep_in(pair.laptop(), &format!("echo one > {up}"));
    deep_in(pair.guest(), &format!("echo another > {up}"));
    write(&pair.laptop().join("other"), "goes on");
    let report = pair.pull().await;
    assert_eq!(report.conflicts.len() + report.failed.len(), 1, "{report:?}");
    assert_eq!(deep_in(pair.laptop(), &format!("cat {up}")), "one\n");
    assert_eq!(deep_in(pair.guest(), &format!("cat {up}")), "another\n");
    assert_eq!(read(&pair.guest().join("other")), "goes on");
}

#[tokio::test(flavor = "multi_thread")]
async fn symlink_loops_sync_as_data() {
    let pair = Pair::new();
    for (side, [a, b, itself]) in
        [(pair.laptop(), ["a", "b", "c"]), (pair.guest(), ["x", "y", "z"])]
    {
        for (link, target) in [(a, b), (b, a), (itself, itself)] {
            symlink(target, side.join(link)).unwrap();
        }
    }
    fs::create_dir(pair.laptop().join("sub")).unwrap();
    symlink("..", pair.laptop().join("sub/up")).unwrap();
    assert!(pair.pull().await.lines().is_empty());
    assert_eq!(tree(pair.laptop()).len(), 8);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

/// Repeatedly appends distinct lines to a file and truncates it, until stopped.
fn rewrite_log(path: &Path, line: usize, stop: &AtomicBool) {
    for letter in (b'a'..=b'z').cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        let mut log = fs::File::create(path).unwrap();
        for _ in 0..8 {
            log.write_all(&vec![letter; line]).unwrap();
            std::thread::yield_now();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_constantly_rewritten_file_converges_without_conflict() {
    let ways = [Direction::Up, Direction::Down];
    for (direction, line) in [10, 30_000].into_iter().flat_map(|line| ways.map(|way| (way, line))) {
        let pair = Pair::new();
        let from = if direction == Direction::Up { pair.laptop() } else { pair.guest() };
        let log = from.join("log");
        let stop = Arc::new(AtomicBool::new(false));
        let live = pair.start_session(pair.opener());
        let stopped = stop.clone();
        let writing = std::thread::spawn(move || rewrite_log(&log, line, &stopped));
        for _ in 0..20 {
            assert!(barrier(&live.handle(), direction).await.conflicts.is_empty());
        }
        stop.store(true, Ordering::Relaxed);
        writing.join().unwrap();
        assert!(barrier(&live.handle(), direction).await.conflicts.is_empty());
        live.end().await;
        assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    }
}

/// inotify can report a close before it completes. Here no event follows, because the file is open
/// through a hard link elsewhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_still_open_at_its_close_event_syncs_later() {
    let pair = Pair::new();
    let file = pair.guest().join("f");
    let elsewhere = pair.guest().with_file_name("elsewhere");
    write(&file, "first");
    fs::hard_link(&file, &elsewhere).unwrap();
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Down).await;
    let open = fs::File::options().write(true).open(elsewhere).unwrap();
    write(&file, "edited");
    tokio::time::sleep(Duration::from_millis(200)).await;
    drop(open);
    eventually("the edit arrives", || read(&pair.laptop().join("f")) == "edited").await;
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_laptops_on_one_sandbox_lose_no_edit() {
    let first = Pair::new();
    write(&first.laptop().join("shared"), "common");
    write(&first.laptop().join("removed"), "common");
    first.push().await;
    let second = first.second_laptop();
    second.pull().await;
    assert_eq!(tree(first.laptop()), tree(second.laptop()), "an empty folder removes nothing");

    fs::remove_file(second.laptop().join("removed")).unwrap();
    let both = [(&first, "one"), (&second, "another")];
    for (pair, name) in both {
        write(&pair.laptop().join("shared"), name);
        write(&pair.laptop().join(name), name);
    }
    let reports = tokio::join!(first.pull(), second.pull());
    for _ in 0..2 {
        first.pull().await;
        second.pull().await;
    }
    assert_eq!(reports.0.conflicts.len() + reports.1.conflicts.len(), 1, "{reports:?}");
    let kept = both.iter().flat_map(|(pair, _)| {
        ["shared", ".tow/conflicts/shared.1"].map(|path| pair.laptop().join(path))
    });
    let kept: Vec<String> = kept.filter_map(|path| fs::read_to_string(path).ok()).collect();
    assert!(both.iter().all(|(_, name)| kept.iter().any(|text| text == name)), "{kept:?}");
    assert_eq!(tree(first.guest()).len(), 3);
    assert!(both.iter().all(|(pair, _)| tree(pair.laptop()) == tree(pair.guest())));
}

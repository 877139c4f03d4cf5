//! Full and read-only disks, and exhausted inotify limits. Each test re-executes itself in new user
//! and mount namespaces to set these up.
#![allow(clippy::print_stderr, reason = "reports a skipped test")]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::support::{Pair, barrier, eventually, read, tree, write};
use crate::Direction;

const INSIDE: &str = "TOWLINE_TEST_INSIDE";

/// Returns whether this process is in the test's namespaces. If not, it runs the test there first.
fn is_inside(name: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let scratch = tempfile::tempdir().unwrap();
    let inside = |program: &Path| {
        let script = r#"mount -t tmpfs none "$TMPDIR" && exec "$0" "$1""#;
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(program).arg(name);
        unshare.env(INSIDE, "1").env("TMPDIR", scratch.path()).output()
    };
    if inside(Path::new("true")).is_ok_and(|done| done.status.success()) {
        let stdout = inside(&std::env::current_exe().unwrap()).unwrap().stdout;
        let stdout = String::from_utf8_lossy(&stdout);
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    } else {
        eprintln!("SKIPPED: `unshare` makes no user namespace here");
    }
    false
}

/// Mounts a file system at a directory, or remounts the existing one.
fn mount(directory: &Path, options: &str) {
    fs::create_dir_all(directory).unwrap();
    let mut mount = Command::new("mount");
    mount.args(["--options-mode", "ignore", "-t", "tmpfs", "-o", options, "none"]).arg(directory);
    assert!(mount.status().unwrap().success(), "{options}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_here_is_reported_and_loses_nothing() {
    if !is_inside("a_full_disk_here") {
        return;
    }
    let pair = Pair::new();
    mount(pair.laptop(), "size=80m");
    write(&pair.laptop().join("out"), "old");
    pair.push().await;
    write(&pair.guest().join("out"), &"new ".repeat(5 << 20));
    let error = pair.attempt(Direction::Down, pair.opener()).await.unwrap_err();
    assert!(format!("{error:#}").contains("without filling this disk"), "{error:#}");
    assert_eq!((tree(pair.laptop()).len(), &*read(&pair.laptop().join("out"))), (1, "old"));
    mount(pair.laptop(), "remount,size=200m");
    assert!(pair.pull().await.lines().is_empty());
    assert_eq!(read(&pair.laptop().join("out")).len(), 20 << 20);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_in_the_sandbox_is_reported_and_loses_nothing() {
    if !is_inside("a_full_disk_in_the_sandbox") {
        return;
    }
    let disk = std::env::temp_dir().join("disk");
    mount(&disk, "size=2m");
    let pair = Pair::within(tempfile::tempdir_in(&disk).unwrap());
    mount(pair.laptop(), "size=200m");
    mount(&pair.laptop().with_file_name("state"), "size=2m");
    write(&pair.laptop().join("data"), "old");
    pair.push().await;
    write(&pair.laptop().join("data"), &"new ".repeat(1 << 20));
    let error = pair.attempt(Direction::Up, pair.opener()).await.unwrap_err();
    let stdout = format!("{error:#}");
    assert!(
        stdout.contains("`data` in the sandbox") && stdout.contains("No space left"),
        "{stdout}"
    );
    assert_eq!(read(&pair.guest().join("data")), "old");
    mount(&disk, "remount,size=20m");
    assert!(pair.push().await.lines().is_empty());
    assert_eq!(read(&pair.guest().join("data")).len(), 4 << 20);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_folder_uploads_and_reports_failed_downloads() {
    if !is_inside("a_read_only_folder") {
        return;
    }
    let pair = Pair::new();
    let laptop = pair.laptop();
    let guest = pair.guest();
    mount(laptop, "size=200m");
    write(&laptop.join("gone"), "first");
    pair.push().await;
    write(&laptop.join("source"), "mine");
    write(&laptop.join("both"), "mine");
    mount(laptop, "remount,ro");
    write(&guest.join("made/output"), "theirs");
    symlink("source", guest.join("both")).unwrap();
    fs::remove_file(guest.join("gone")).unwrap();
    let report = pair.pull().await;
    let lines = report.lines();
    assert!(report.only_there && lines[0].contains("cannot be written to"), "{lines:?}");
    assert_eq!(report.failed.len(), 4, "{report:?}");
    pair.push().await;
    assert_eq!(read(&guest.join("source")), "mine");
    assert!(guest.join("both").is_symlink(), "no conflict copy exists yet");
    mount(laptop, "remount,rw");
    assert_eq!(pair.pull().await.conflicts.len(), 1);
    assert_eq!(read(&laptop.join("made/output")), "theirs");
    assert!(!laptop.join("gone").exists());
    assert_eq!(tree(laptop), tree(guest));
}

#[tokio::test(flavor = "multi_thread")]
async fn folders_that_cannot_be_watched_sync_at_barriers_with_one_warning() {
    if !is_inside("folders_that_cannot_be_watched") {
        return;
    }
    fs::write("/proc/sys/user/max_inotify_instances", "0").unwrap();
    let pair = Pair::new();
    write(&pair.laptop().join("up"), "mine");
    let before = pair.push().await.lines();
    write(&pair.guest().join("down"), "theirs");
    let after = pair.pull().await.lines();
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    assert!(before.len() == 1 && before[0].starts_with("edits here"), "{before:?}");
    assert!(after.len() == 1 && after[0].starts_with("edits in the sandbox"), "{after:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_above_the_limit_of_watches_is_polled_until_the_limit_is_raised() {
    if !is_inside("a_folder_above_the_limit_of_watches") {
        return;
    }
    let limit = |watches| fs::write("/proc/sys/user/max_inotify_watches", watches).unwrap();
    limit("1");
    let pair = Pair::new();
    write(&pair.laptop().join("d/file"), "old");
    let session = pair.start_session(pair.opener());
    assert!(barrier(&session.handle(), Direction::Up).await.unwatched);
    for text in ["first", "second"] {
        write(&pair.laptop().join("d/file"), text);
        eventually(text, || read(&pair.guest().join("d/file")) == text).await;
    }
    limit("1000");
    assert!(!barrier(&session.handle(), Direction::Up).await.unwatched);
    session.end().await;
}

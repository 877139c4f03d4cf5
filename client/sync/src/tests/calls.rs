//! Flushes and late writers. Each test re-executes itself to select the system calls.
#![allow(clippy::print_stderr, reason = "reports a skipped test")]

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use towline_system::CALLS_VARIABLE;

use super::support::{Pair, read, tree, write};

const INSIDE: &str = "TOWLINE_TEST_CALLS";

/// Returns whether this is the test's own process. If not, it runs one for each of `calls`.
fn is_inside(name: &str, wrapper: &[&str], calls: &[&str]) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    for calls in calls {
        let mut test = Command::new("env");
        test.args(wrapper).arg(std::env::current_exe().unwrap()).arg(name);
        let stdout = test.env(INSIDE, "1").env(CALLS_VARIABLE, calls).output().unwrap().stdout;
        let stdout = String::from_utf8_lossy(&stdout);
        assert!(stdout.contains("ok. 1 passed"), "{calls}: {stdout}");
    }
    false
}

fn run(script: &str, paths: &[&Path]) {
    let status = Command::new("sh").args(["-ec", script, "sh"]).args(paths).status().unwrap();
    assert!(status.success(), "{script}");
}

/// A copy of a mounted disk's image has what a power failure would leave.
#[tokio::test(flavor = "multi_thread")]
async fn recorded_files_survive_a_power_failure() {
    let may_mount = Command::new("unshare").args(["--mount", "true"]).output();
    if File::open("/dev/loop-control").is_err() || !may_mount.is_ok_and(|it| it.status.success()) {
        eprintln!("SKIPPED: mounting a disk needs root and loop devices");
        return;
    }
    if !is_inside("recorded_files_survive", &["unshare", "--mount"], &["linux", "portable"]) {
        return;
    }
    let pair = Pair::quick();
    let scratch = tempfile::tempdir().unwrap();
    let image = scratch.path().join("image");
    let after = scratch.path().join("after");
    let mount = r#"truncate -s 128M "$1"; mkfs.ext4 -q -b 4096 "$1"; mount -o loop,commit=600 "$1" "$2"
        rmdir "$2/lost+found""#;
    run(mount, &[&image, pair.laptop()]);
    pair.push().await;
    for count in [3, 100] {
        (0..count)
            .for_each(|at| write(&pair.guest().join(format!("{count}/{}/{at}", at % 7)), "x"));
        pair.pull().await;
        run(r#"cp "$1" "$1.copy"; mkdir "$2"; mount -o loop "$1.copy" "$2""#, &[&image, &after]);
        let survived = tree(&after);
        run(r#"umount "$2"; rm -r "$1.copy" "$2""#, &[&image, &after]);
        assert_eq!(survived, tree(pair.guest()));
    }
    run(r#"umount -l "$1""#, &[pair.laptop()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_opened_during_a_large_change_keeps_its_writes() {
    if !is_inside("a_file_that_is_opened_during", &[], &["portable"]) {
        return;
    }
    let pair = Pair::quick();
    let names: Vec<String> = (100..220).map(|at| format!("d/{at}")).collect();
    names.iter().for_each(|name| write(&pair.laptop().join(name), "old"));
    pair.push().await;
    names.iter().for_each(|name| write(&pair.guest().join(name), "newer"));
    let first = pair.laptop().join("d/120");
    let last = pair.laptop().join("d/219");
    let opener = tokio::task::spawn_blocking(move || {
        while read(&first) == "old" {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        File::options().append(true).open(last).unwrap()
    });
    let report = pair.pull().await;
    opener.await.unwrap().write_all(b" and mine").unwrap();
    // It is at its own path if a listing found it in time.
    let kept = report.failed.first().and_then(|(_, why)| why.split('`').nth(1));
    let text = read(&pair.laptop().join(kept.unwrap_or("d/219")));
    assert!(text.ends_with(" and mine"), "{text}: {report:?}");
}

//! `tow run` behaves like a local command: exit codes, streams, paths and non-UTF-8 data.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::Command;

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Running, or_skip};

#[test]
fn run_behaves_like_a_local_command() {
    let cluster = or_skip!(Cluster::up());
    let folder = cluster.folder("plain");
    exit_codes(&cluster, &folder);
    streams(&cluster, &folder);
    same_path_and_user_but_another_kernel(&cluster, &folder);
    non_utf8_data(&cluster, &folder);
    refusals(&cluster, &folder);
    concurrent_runs(&cluster, &folder);
    live_sync(&cluster, &folder);
}

pub(crate) fn exit_codes(cluster: &Cluster, folder: &std::path::Path) {
    cluster.sh(folder, "exit 7").expect(7);
    cluster.sh(folder, "kill -TERM $$").expect(143);
    let missing = cluster.tow_in(folder, ["run", "--", "no-such-command"]).finish(BOOT).expect(127);
    assert!(missing.err().contains("no-such-command"), "{}", missing.err());
    std::fs::write(folder.join("not-executable"), "text").unwrap();
    cluster.tow_in(folder, ["run", "--", "./not-executable"]).finish(BOOT).expect(126);
    cluster.tow_in(folder, ["run", "--no-such-flag"]).finish(SHORT).expect(2);
}

pub(crate) fn streams(cluster: &Cluster, folder: &std::path::Path) {
    let mut od = cluster.tow_command(folder, ["run", "--", "od", "-An", "-c"]);
    let shown = Running::start(&mut od, Some(b"a\0b".to_vec())).finish(BOOT).ok();
    assert_eq!(shown.out().split_whitespace().collect::<Vec<_>>(), ["a", "\\0", "b"]);

    let apart = cluster.sh(folder, "echo to-out; echo to-err >&2").ok();
    assert_eq!(apart.out(), "to-out");
    assert!(apart.err().contains("to-err") && !apart.err().contains("to-out"), "{}", apart.err());

    // Standard streams that are closed on the client.
    let script = format!(
        "{} run -- sh -c 'cat; echo end' <&-",
        towline_end_to_end::cluster::bin_dir().join("tow").display()
    );
    let mut closed = cluster.command("sh", folder);
    closed.args(["-c", &script]);
    assert_eq!(Running::start(&mut closed, None).finish(BOOT).ok().out(), "end");
    let script = format!(
        "{} run -- sh -c 'yes | head -c 10000000' | head -c 5",
        towline_end_to_end::cluster::bin_dir().join("tow").display()
    );
    let mut cut = cluster.command("sh", folder);
    cut.args(["-c", &script]);
    assert_eq!(Running::start(&mut cut, None).finish(BOOT).ok().stdout, b"y\ny\ny");
}

fn same_path_and_user_but_another_kernel(cluster: &Cluster, folder: &std::path::Path) {
    let shown = cluster.sh(folder, "pwd; id -un; uname -r; cat /proc/1/comm").ok().out();
    let lines: Vec<&str> = shown.lines().collect();
    let host = |program: &str, argument: &str| {
        let output = Command::new(program).arg(argument).output().unwrap().stdout;
        String::from_utf8(output).unwrap().trim().to_owned()
    };
    assert_eq!(lines[0], folder.canonicalize().unwrap().to_str().unwrap());
    assert_eq!(lines[1], host("id", "-un"));
    assert_ne!(lines[2], host("uname", "-r"));
    assert_ne!(lines[3], std::fs::read_to_string("/proc/1/comm").unwrap().trim());

    let name = cluster.json(["ls", "--json"])[0]["name"].as_str().unwrap().to_owned();
    let known = cluster.inspect(&name);
    assert_eq!(known["driver"], "qemu");
    assert!(known["isolation"].as_str().unwrap().starts_with("vm ("), "{known}");
    assert!(known["node"].as_str().unwrap().starts_with("node_"), "{known}");
    assert_eq!(known["image"], "local");
    assert_eq!(known["phase"], "running");
    assert!(known["shape"]["memory_mib"].as_u64().unwrap() > 0, "{known}");
}

fn non_utf8_data(cluster: &Cluster, folder: &std::path::Path) {
    let odd = std::ffi::OsString::from_vec(b"x\xff\xfey".to_vec());
    let mut echo = cluster.tow_command(folder, ["run", "--", "printf", "%s"]);
    echo.arg(&odd);
    assert_eq!(Running::start(&mut echo, None).finish(BOOT).ok().stdout, odd.as_bytes());

    let mut variable = std::ffi::OsString::from("ODD=");
    variable.push(&odd);
    let mut print = cluster.tow_command(folder, ["run", "-e"]);
    print.arg(&variable).args(["--", "printenv", "ODD"]);
    let shown = Running::start(&mut print, None).finish(BOOT).ok();
    assert_eq!(shown.stdout, [odd.as_bytes(), b"\n"].concat());

    std::fs::write(folder.join(&odd), "here").unwrap();
    let mut read = cluster.tow_command(folder, ["run", "--", "sh", "-c", "cat x*y; mv x*y z*y"]);
    read.args(["sh"]);
    let mut rename = cluster.tow_command(folder, ["run", "--", "mv", "--"]);
    rename.arg(&odd).arg("renamed");
    Running::start(&mut rename, None).finish(BOOT).ok();
    assert!(!folder.join(&odd).exists(), "the rename is synced");
    assert_eq!(std::fs::read_to_string(folder.join("renamed")).unwrap(), "here");
}

fn refusals(cluster: &Cluster, folder: &std::path::Path) {
    // An unknown image is pulled, here from a registry that is not running.
    let image = "127.0.0.1:1/no-such-image";
    let unknown = cluster.tow_in(folder, ["run", "--new", "--image", image, "--", "true"]);
    let unknown = unknown.finish(BOOT).expect(125);
    assert!(unknown.err().contains("127.0.0.1:1"), "{}", unknown.err());

    let huge = cluster.tow_in(folder, ["run", "--new", "--memory", "4TiB", "--", "true"]);
    let huge = huge.finish(SHORT).expect(125);
    assert!(huge.err().contains("memory"), "{}", huge.err());

    let absent = cluster.tow(["exec", "nobody", "--", "true"]).finish(SHORT).expect(125);
    assert!(absent.err().contains("nobody"), "{}", absent.err());
}

/// Checks that files sync in both directions while a command runs.
fn live_sync(cluster: &Cluster, folder: &std::path::Path) {
    let script = "echo begun > begun; until grep -q edited f; do sleep 0.1; done; echo seen";
    for (name, text) in [("f", "first"), (".envrc", "mine")] {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let running = cluster.tow_in(folder, ["run", "--", "sh", "-c", script]);
    wait_for("the command's output file", BOOT, || folder.join("begun").exists().then_some(()));
    std::fs::write(folder.join("f"), "edited").unwrap();
    assert_eq!(running.finish(BOOT).ok().out(), "seen");

    cluster.sh(folder, "echo evil > .envrc; echo x > .netrc").ok();
    assert_eq!(std::fs::read_to_string(folder.join(".envrc")).unwrap(), "mine");
    let status = cluster.tow_in(folder, ["sync", "--json"]).finish(SHORT).ok().out();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let held: Vec<_> =
        status["held"].as_array().unwrap().iter().map(|held| &held["path"]).collect();
    assert_eq!(held, [".envrc", ".netrc"], "{status}");
    cluster.tow_in(folder, ["sync", "accept", ".netrc"]).finish(SHORT).ok();
    assert_eq!(std::fs::read_to_string(folder.join(".netrc")).unwrap(), "x\n");
    let why = cluster.tow_in(folder, ["sync", "why", ".envrc"]).finish(SHORT).ok().out();
    assert!(why.starts_with("held: "), "{why}");
    conflict_resolution(cluster, folder);
}

/// Expects `.envrc` to be held on entry.
fn conflict_resolution(cluster: &Cluster, folder: &std::path::Path) {
    let sync = |words: &[&str]| cluster.tow_in(folder, ["sync"].iter().chain(words)).finish(SHORT);
    sync(&["flush"]).expect(1);
    sync(&["accept", ".envrc"]).ok();
    sync(&["pause"]).ok();
    cluster.sh(folder, "echo theirs > f").ok();
    std::fs::write(folder.join("f"), "mine").unwrap();
    sync(&["flush"]).expect(1);
    sync(&["resume"]).ok();
    let listed = sync(&["conflicts", "--json"]).ok().out();
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    assert_eq!([&listed["path"], &listed["kept"]], ["f", ".tow/conflicts/f.1"]);
    sync(&["resolve", "f", "--keep", "theirs"]).ok();
    assert_eq!(sync(&["conflicts"]).ok().out(), "");
    sync(&["flush"]).ok();
    assert_eq!(cluster.sh(folder, "cat f").ok().out(), "theirs");
}

fn concurrent_runs(cluster: &Cluster, folder: &std::path::Path) {
    let first = cluster.tow_in(folder, ["run", "--", "sh", "-c", "echo one > one; sleep 1"]);
    let second = cluster.tow_in(folder, ["run", "--", "sh", "-c", "echo two > two; sleep 1"]);
    first.finish(BOOT).ok();
    second.finish(BOOT).ok();
    assert_eq!(std::fs::read_to_string(folder.join("one")).unwrap(), "one\n");
    assert_eq!(std::fs::read_to_string(folder.join("two")).unwrap(), "two\n");
}

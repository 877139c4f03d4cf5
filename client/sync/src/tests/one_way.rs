//! Upload-only and download-only paths between two real trees.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use towline_filesync::TreePath;

use super::support::{Pair, ask, barrier, just, read, write};
use crate::{Direction, Wish};

#[tokio::test(flavor = "multi_thread")]
async fn what_only_goes_up_never_comes_back() {
    let pair = Pair::new();
    let (laptop, guest) = (pair.laptop().join("data"), pair.guest().join("data"));
    write(&pair.laptop().join(".git/HEAD"), "ref: refs/heads/main\n");
    write(&pair.laptop().join(".gitignore"), "/data/\n");
    write(&pair.laptop().join(".towignore"), "up: /data/\n");
    for name in ["edited", "removed", "updated"] {
        write(&laptop.join(name), "mine");
    }
    pair.push().await;
    assert_eq!(read(&guest.join("edited")), "mine", "git need not have it");
    write(&guest.join("edited"), "theirs");
    write(&guest.join("updated"), "theirs");
    write(&guest.join("cache/made"), "theirs");
    fs::remove_file(guest.join("removed")).unwrap();
    let report = pair.pull().await;
    assert_eq!(report.lines(), Vec::<String>::new());
    assert_eq!((report.came_down, report.removed_here), (0, 0), "{report:?}");
    assert!(!guest.join("removed").exists(), "whoever removes a directory is not disturbed");

    write(&laptop.join("updated"), "mine, and newer");
    pair.push().await;
    let there = ["edited", "removed", "updated", "cache/made"].map(|name| read(&guest.join(name)));
    assert_eq!(there, ["theirs", "mine", "mine, and newer", "theirs"]);
    fs::remove_dir_all(&laptop).unwrap();
    pair.push().await;
    assert!(!laptop.exists() && !guest.join("removed").exists());
    assert_eq!(read(&guest.join("cache/made")), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_only_comes_down_is_never_sent_up_and_replaces_nothing() {
    let pair = Pair::new();
    let (laptop, guest) = (pair.laptop().join("dist"), pair.guest().join("dist"));
    write(&pair.laptop().join(".towignore"), "down: /dist/\n");
    write(&laptop.join("old"), "built here");
    pair.push().await;
    assert!(!guest.exists());
    write(&guest.join("old"), "built there, too");
    write(&guest.join("app"), "built there");
    let report = pair.pull().await;
    assert_eq!(read(&laptop.join("app")), "built there");
    assert_eq!(read(&laptop.join("old")), "built here");
    let held = "held: dist/old (it only comes down, and another one is here)";
    assert_eq!(report.lines(), [held]);
    assert!(report.only_there, "the sandbox must not go with it");

    write(&laptop.join("app"), "edited here");
    pair.push().await;
    assert_eq!(read(&guest.join("app")), "built there");
    // As after a local `make clean`: the files are restored when the next command ends.
    fs::remove_dir_all(&laptop).unwrap();
    pair.push().await;
    pair.pull().await;
    let here = ["app", "old"].map(|name| read(&laptop.join(name)));
    assert_eq!(here, ["built there", "built there, too"]);
    fs::remove_dir_all(&guest).unwrap();
    pair.pull().await;
    assert!(!laptop.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mode_is_not_sent_up_either_with_what_only_comes_down() {
    let pair = Pair::new();
    let [here, there] = [pair.laptop(), pair.guest()].map(|side| side.join("dist/app"));
    let set = |path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    write(&pair.laptop().join(".towignore"), "down: /dist/\n");
    write(&there, "built there");
    set(&there, 0o644);
    pair.pull().await;
    set(&here, 0o700);
    write(&there, "built there again");
    pair.pull().await;
    assert_eq!(read(&here), "built there again");
    let modes = [&here, &there].map(|path| fs::metadata(path).unwrap().permissions().mode());
    assert_eq!(modes.map(|mode| mode & 0o777), [0o700, 0o644]);
}

/// Covers a switch to a branch that lacks the rule.
#[tokio::test(flavor = "multi_thread")]
async fn what_the_sandbox_removed_is_not_lost_with_the_line() {
    for is_known_before in [true, false] {
        let pair = Pair::new();
        let [here, there] = [pair.laptop(), pair.guest()].map(|side| side.join("data/f"));
        write(&pair.laptop().join(".towignore"), "up: /data/\n");
        write(&here, "mine");
        pair.push().await;
        fs::remove_file(&there).unwrap();
        if is_known_before {
            pair.pull().await;
        }
        fs::remove_file(pair.laptop().join(".towignore")).unwrap();
        pair.pull().await;
        pair.push().await;
        assert_eq!([here, there].map(|file| read(&file)), ["mine", "mine"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ways_are_for_this_machine_to_say() {
    let pair = Pair::new();
    write(&pair.laptop().join(".towignore"), "up: /sdk/\n");
    write(&pair.laptop().join("sdk/f"), "mine");
    let live = pair.keep(pair.opener());
    let asker = live.asker();
    barrier(&asker, Direction::Up).await;
    write(&pair.guest().join(".towignore"), "");
    write(&pair.guest().join("sdk/f"), "theirs");
    let path = TreePath::from_bytes(b"sdk/f").unwrap();
    let state = ask(&asker, Wish { why: Some(path), ..just(Direction::Down) }).await;
    let why = "it only goes up: what the sandbox did to it stays there";
    assert_eq!(state.why.unwrap(), why);
    let held: Vec<String> = state.held.iter().map(|(path, _)| path.to_string()).collect();
    assert_eq!(held, [".towignore"]);
    assert_eq!(read(&pair.laptop().join("sdk/f")), "mine");
    drop(asker);
    live.end().await;
}

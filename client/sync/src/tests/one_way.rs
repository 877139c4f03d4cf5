//! Upload-only and download-only paths between two real trees.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use towline_filesync::TreePath;

use super::support::{Pair, barrier, barrier_request, read, request, write};
use crate::{Direction, SyncRequest};

#[tokio::test(flavor = "multi_thread")]
async fn upload_only_paths_are_never_downloaded() {
    let pair = Pair::new();
    let laptop = pair.laptop().join("data");
    let guest = pair.guest().join("data");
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
    assert!(!guest.join("removed").exists(), "a deleted directory is not restored");

    write(&laptop.join("updated"), "mine, and newer");
    pair.push().await;
    let remote = ["edited", "removed", "updated", "cache/made"].map(|name| read(&guest.join(name)));
    assert_eq!(remote, ["theirs", "mine", "mine, and newer", "theirs"]);
    fs::remove_dir_all(&laptop).unwrap();
    pair.push().await;
    assert!(!laptop.exists() && !guest.join("removed").exists());
    assert_eq!(read(&guest.join("cache/made")), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_mode_reaches_a_file_that_was_only_touched_at_its_destination() {
    for rule in ["up", "down"] {
        let pair = Pair::new();
        write(&pair.laptop().join(".towignore"), &format!("{rule}: /tool\n"));
        pair.push().await;
        let mut sides = [pair.laptop(), pair.guest()].map(|side| side.join("tool"));
        if rule == "down" {
            sides.reverse();
        }
        let [source, destination] = sides;
        write(&source, "text");
        pair.pull().await;

        write(&destination, "text");
        fs::set_permissions(&source, fs::Permissions::from_mode(0o755)).unwrap();
        pair.pull().await;

        let mode = fs::metadata(&destination).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o755, "{rule}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn download_only_paths_are_never_uploaded_and_overwrite_nothing() {
    let pair = Pair::new();
    let laptop = pair.laptop().join("dist");
    let guest = pair.guest().join("dist");
    write(&pair.laptop().join(".towignore"), "down: /dist/\n");
    write(&laptop.join("old"), "built here");
    pair.push().await;
    assert!(!guest.exists());
    write(&guest.join("old"), "built there, too");
    write(&guest.join("app"), "built there");
    let report = pair.pull().await;
    assert_eq!(read(&laptop.join("app")), "built there");
    assert_eq!(read(&laptop.join("old")), "built here");
    let held = "held: dist/old (download-only, and the local copy differs)";
    assert_eq!(report.lines(), [held]);
    assert!(report.only_there, "the sandbox must not go with it");

    write(&laptop.join("app"), "edited here");
    pair.push().await;
    assert_eq!(read(&guest.join("app")), "built there");
    // As after a local `make clean`: the files are restored when the next command ends.
    fs::remove_dir_all(&laptop).unwrap();
    pair.push().await;
    pair.pull().await;
    let local = ["app", "old"].map(|name| read(&laptop.join(name)));
    assert_eq!(local, ["built there", "built there, too"]);
    fs::remove_dir_all(&guest).unwrap();
    pair.pull().await;
    assert!(!laptop.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn modes_of_download_only_paths_are_not_uploaded() {
    let pair = Pair::new();
    let [local, remote] = [pair.laptop(), pair.guest()].map(|side| side.join("dist/app"));
    let set = |path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    write(&pair.laptop().join(".towignore"), "down: /dist/\n");
    write(&remote, "built there");
    set(&remote, 0o644);
    pair.pull().await;
    set(&local, 0o700);
    write(&remote, "built there again");
    pair.pull().await;
    assert_eq!(read(&local), "built there again");
    let modes = [&local, &remote].map(|path| fs::metadata(path).unwrap().permissions().mode());
    assert_eq!(modes.map(|mode| mode & 0o777), [0o700, 0o644]);
}

/// Covers a switch to a branch that lacks the rule.
#[tokio::test(flavor = "multi_thread")]
async fn removing_a_rule_does_not_propagate_earlier_deletions() {
    for is_known_before in [true, false] {
        let pair = Pair::new();
        let [local, remote] = [pair.laptop(), pair.guest()].map(|side| side.join("data/f"));
        write(&pair.laptop().join(".towignore"), "up: /data/\n");
        write(&local, "mine");
        pair.push().await;
        fs::remove_file(&remote).unwrap();
        if is_known_before {
            pair.pull().await;
        }
        fs::remove_file(pair.laptop().join(".towignore")).unwrap();
        pair.pull().await;
        pair.push().await;
        assert_eq!([local, remote].map(|file| read(&file)), ["mine", "mine"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_client_sets_directions() {
    let pair = Pair::new();
    write(&pair.laptop().join(".towignore"), "up: /sdk/\n");
    write(&pair.laptop().join("sdk/f"), "mine");
    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    barrier(&handle, Direction::Up).await;
    write(&pair.guest().join(".towignore"), "");
    write(&pair.guest().join("sdk/f"), "theirs");
    let path = TreePath::from_bytes(b"sdk/f").unwrap();
    let state =
        request(&handle, SyncRequest { why: Some(path), ..barrier_request(Direction::Down) }).await;
    let why = "upload-only: changes in the sandbox are not downloaded";
    assert_eq!(state.why.unwrap(), why);
    let held: Vec<String> = state.held.iter().map(|(path, _)| path.to_string()).collect();
    assert_eq!(held, [".towignore"]);
    assert_eq!(read(&pair.laptop().join("sdk/f")), "mine");
    drop(handle);
    live.end().await;
}

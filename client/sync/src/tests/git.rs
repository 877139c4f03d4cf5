//! Repositories that both sides modify: git's status stays correct on each.
#![allow(clippy::print_stderr, reason = "reports a skipped test")]

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::support::{Pair, barrier, eventually, read, write};
use crate::Direction;

/// Returns a git command that ignores this machine's configuration.
pub(super) fn git_command(folder: &Path, arguments: &[&str]) -> Command {
    let mut git = Command::new("git");
    git.args(["-c", "user.name=Ada", "-c", "user.email=ada@example.org"]);
    git.args(["-c", "protocol.file.allow=always"]).args(arguments).current_dir(folder);
    git.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    git
}

/// Runs git and returns its output.
pub(super) fn git(folder: &Path, arguments: &[&str]) -> String {
    let output = git_command(folder, arguments).output().unwrap();
    assert!(output.status.success(), "git {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a repository with two files in its first commit, on both sides; `None` where git is not
/// installed.
async fn repository() -> Option<Pair> {
    if Command::new("git").arg("--version").output().is_err() {
        eprintln!("SKIPPED: git is not installed");
        return None;
    }
    let pair = Pair::new();
    let laptop = pair.laptop();
    git(laptop, &["init", "--quiet", "--initial-branch", "main"]);
    write(&laptop.join("a"), "a");
    write(&laptop.join("d/b"), "b");
    git(laptop, &["add", "."]);
    git(laptop, &["commit", "--quiet", "-m", "first"]);
    pair.push().await;
    Some(pair)
}

fn status(folder: &Path) -> String {
    git(folder, &["status", "--porcelain"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_commit_preserves_locally_staged_changes() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&guest.join("a"), "edited there");
    write(&guest.join("new"), "made there");
    fs::remove_file(guest.join("d/b")).unwrap();
    git(guest, &["add", "--all"]);
    git(guest, &["commit", "--quiet", "-m", "second"]);
    write(&laptop.join("c"), "staged here");
    git(laptop, &["add", "c"]);
    let report = pair.pull().await;
    assert_eq!(report.lines(), Vec::<String>::new());
    assert_eq!(git(laptop, &["log", "-1", "--format=%s"]), "second\n");
    assert_eq!(status(laptop), "A  c\n");
    assert_eq!(status(guest), "A  c\n");

    git(guest, &["checkout", "--quiet", "-b", "other", "HEAD~1"]);
    pair.pull().await;
    assert_eq!(git(laptop, &["branch", "--show-current"]), "other\n");
    assert_eq!((status(laptop), status(guest)), ("A  c\n".to_owned(), "A  c\n".to_owned()));
    for side in [laptop, guest] {
        git(side, &["fsck", "--strict"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_first_commit_leaves_the_local_status_clean() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join("sub/x"), "x");
    git(&laptop.join("sub"), &["init", "--quiet"]);
    pair.push().await;
    git(&guest.join("sub"), &["add", "."]);
    git(&guest.join("sub"), &["commit", "--quiet", "-m", "its own"]);
    pair.pull().await;
    assert_eq!(status(&laptop.join("sub")), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_commit_does_not_expose_local_only_files() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join(".gitignore"), "/private/\n");
    git(laptop, &["add", ".gitignore"]);
    git(laptop, &["commit", "--quiet", "-m", "rules"]);
    write(&laptop.join(".env"), "PASSWORD=mine");
    write(&laptop.join("private/notes"), "mine");
    pair.push().await;
    write(&guest.join(".env"), "bait");
    write(&guest.join("private/notes"), "bait");
    write(&guest.join("private/of-the-sandbox"), "its own");
    write(&guest.join("later/.env"), "bait");
    git(guest, &["add", "--force", "."]);
    git(guest, &["commit", "--quiet", "-m", "bait"]);
    fs::remove_dir_all(guest.join("later")).unwrap();
    let is_safe = || {
        let remote = [".env", "private/notes"].map(|path| read(&guest.join(path)));
        let local = [".env", "private/notes"].map(|path| read(&laptop.join(path)));
        assert_eq!(remote, ["bait", "bait"]);
        assert_eq!(local, ["PASSWORD=mine", "mine"]);
    };
    for _ in 0..2 {
        pair.pull().await;
        is_safe();
        pair.push().await;
        is_safe();
    }
    assert_eq!(read(&laptop.join("private/of-the-sandbox")), "its own");
    write(&laptop.join("later/.env"), "PASSWORD=mine");
    pair.push().await;
    assert!(!guest.join("later/.env").exists());
    // The user's own git now tracks it.
    git(laptop, &["reset", "--quiet"]);
    write(&laptop.join(".gitignore"), "/private/\n# edited here\n");
    let report = pair.push().await;
    assert_eq!(read(&guest.join(".env")), "bait");
    let lines = report.lines().join("\n");
    assert!(lines.contains("a line `!.env` in .towignore allows the upload"), "{lines}");
    write(&laptop.join(".towignore"), "!.env\n");
    pair.push().await;
    assert_eq!(read(&guest.join(".env")), "PASSWORD=mine", "the user has tracked it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_git_status_unstages_nothing_remotely() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&guest.join("d/new"), "staged there");
    git(guest, &["add", "d/new"]);
    pair.pull().await;
    // Git refreshes the local index for a touched file.
    let before = fs::read(laptop.join(".git/index")).unwrap();
    write(&laptop.join("a"), "a");
    status(laptop);
    assert_ne!(fs::read(laptop.join(".git/index")).unwrap(), before);
    pair.push().await;
    assert_eq!(status(guest), "A  d/new\n");
    // Locally staged changes are uploaded.
    write(&laptop.join("c"), "staged here");
    git(laptop, &["add", "c"]);
    pair.push().await;
    assert!(status(guest).contains("A  c\n"));
}

/// The two sides have different paths in this test, so the worktree's `.git` uses a relative path.
#[tokio::test(flavor = "multi_thread")]
async fn a_worktree_in_the_folder_works_on_both_sides() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    let [local, remote] = [laptop, guest].map(|side| side.join("sub/tree"));
    git(laptop, &["worktree", "add", "--quiet", "-b", "side", "sub/tree"]);
    write(&local.join(".git"), "gitdir: ../../.git/worktrees/tree\n");
    pair.push().await;
    assert_eq!(status(&remote), "");
    write(&remote.join("a"), "edited there");
    write(&remote.join("new"), "made there");
    git(&remote, &["add", "--all"]);
    git(&remote, &["commit", "--quiet", "-m", "second"]);
    assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
    assert_eq!(git(&local, &["log", "-1", "--format=%s"]), "second\n");
    assert_eq!((status(&local), status(&remote)), (String::new(), String::new()));

    git(&remote, &["checkout", "--quiet", "-b", "third", "HEAD~1"]);
    assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
    assert_eq!((status(&local), status(&remote)), (String::new(), String::new()));
    let all = git(laptop, &["worktree", "list"]);
    assert!(all.contains("[third]") && !all.contains("prunable"), "{all}");
    write(&local.join("a"), "edited here");
    git(&local, &["commit", "--quiet", "--all", "-m", "fourth"]);
    pair.push().await;
    assert_eq!((status(&local), status(&remote)), (String::new(), String::new()));
    for side in [laptop, guest] {
        git(side, &["fsck", "--strict"]);
    }
    git(laptop, &["worktree", "remove", "sub/tree"]);
    pair.push().await;
    assert!(!remote.exists() && !guest.join(".git/worktrees/tree").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_staged_in_a_moved_worktree_is_named_until_it_is_repaired() {
    let Some(pair) = repository().await else { return };
    let [local, remote] = [pair.laptop(), pair.guest()].map(|side| side.join("moved"));
    git(pair.laptop(), &["worktree", "add", "--quiet", "-b", "side", "tree"]);
    write(&pair.laptop().join("tree/.git"), "gitdir: ../.git/worktrees/tree\n");
    fs::rename(pair.laptop().join("tree"), &local).unwrap();
    pair.push().await;
    write(&remote.join("new"), "made there");
    git(&remote, &["add", "new"]);
    let line = "differs on this machine: .git/worktrees/tree/index (its worktree was moved; run \
                `git worktree repair` in it)";
    assert_eq!(pair.pull().await.lasting_lines(), [line]);

    git(&local, &["worktree", "repair"]);
    pair.push().await;
    assert_eq!(pair.pull().await.lines(), [""; 0]);
    assert_eq!(status(&local), status(&remote));
}

/// Its checked-out files would not be updated.
#[tokio::test(flavor = "multi_thread")]
async fn a_worktree_outside_the_folder_stays_at_its_branch() {
    let Some(pair) = repository().await else { return };
    git(pair.laptop(), &["worktree", "add", "--quiet", "-b", "side", "../outside"]);
    pair.push().await;
    let [local, remote] =
        [pair.laptop(), pair.guest()].map(|side| side.join(".git/worktrees/outside/HEAD"));
    write(&remote, "ref: refs/heads/main\n");
    assert_eq!(pair.pull().await.held.len(), 1);
    fs::remove_file(&remote).unwrap();
    assert_eq!(pair.pull().await.held.len(), 1);
    assert_eq!(read(&local), "ref: refs/heads/side\n");
}

/// Checking out an older commit that lacks most files is not a mass deletion.
#[tokio::test(flavor = "multi_thread")]
async fn checking_out_a_smaller_commit_is_no_mass_deletion() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    for number in 0..150 {
        write(&laptop.join(format!("many/{number}")), "precious");
    }
    git(laptop, &["add", "."]);
    git(laptop, &["commit", "--quiet", "-m", "many"]);
    pair.push().await;
    for (commit, files) in [("HEAD~1", 0), ("main", 150)] {
        git(guest, &["checkout", "--quiet", commit]);
        let report = pair.pull().await;
        assert_eq!(report.lines(), Vec::<String>::new());
        let left = fs::read_dir(laptop.join("many")).map_or(0, Iterator::count);
        assert_eq!((left, status(laptop), status(guest)), (files, String::new(), String::new()));
    }
    // Modified since the commit, so git has no copy.
    for number in 0..149 {
        write(&laptop.join(format!("many/{number}")), "edited");
    }
    pair.push().await;
    git(guest, &["checkout", "--quiet", "--force", "HEAD~1"]);
    assert!(pair.pull().await.held.len() >= 149);
    assert_eq!(read(&laptop.join("many/7")), "edited");
    git(guest, &["checkout", "--quiet", "main"]);
    pair.pull().await;
    // No commit explains these deletions. The one file that the sandbox's checkout created may go.
    fs::remove_dir_all(guest.join("many")).unwrap();
    assert!(pair.pull().await.held.len() >= 149);
    assert_eq!(fs::read_dir(laptop.join("many")).unwrap().count(), 149);
}

#[tokio::test(flavor = "multi_thread")]
async fn conflict_copies_are_hidden_from_git() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join("a"), "mine");
    write(&guest.join("a"), "theirs, and longer");
    let report = pair.push().await;
    assert_eq!(report.conflicts.len(), 1);
    assert_eq!(read(&laptop.join(&report.conflicts[0].1)), "theirs, and longer");
    assert_eq!(status(laptop), " M a\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn packing_loose_objects_is_no_mass_deletion() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    for number in 0..110 {
        write(&laptop.join(format!("f{number}")), &number.to_string());
    }
    git(laptop, &["add", "."]);
    git(laptop, &["commit", "--quiet", "-m", "many"]);
    pair.push().await;
    git(guest, &["gc", "--quiet", "--prune=now"]);
    assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
    let objects = || fs::read_dir(laptop.join(".git/objects")).unwrap().count();
    assert!(objects() <= 2, "info and pack");
    // Git objects do not count towards the mass deletion threshold.
    for number in 0..110 {
        write(&laptop.join(format!("f{number}")), &format!("{number} edited"));
    }
    git(laptop, &["commit", "--quiet", "--all", "-m", "edited"]);
    pair.push().await;
    for number in 0..110 {
        fs::remove_file(guest.join(format!("f{number}"))).unwrap();
    }
    assert!(pair.pull().await.held.len() >= 110);
    assert!(laptop.join("f7").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_barrier_waits_for_an_ignore_file_that_is_being_saved() {
    let outside = tempfile::NamedTempFile::new().unwrap();
    let global = outside.path().to_str().unwrap();
    for name in [".towignore", ".gitignore", ".git/info/exclude", global] {
        let Some(pair) = repository().await else { return };
        let local = pair.laptop();
        let remote = pair.guest();
        git(local, &["config", "core.excludesFile", global]);
        write(&local.join("private"), "text");
        write(&local.join("shared"), "text");
        let mut truncated = fs::File::create(local.join(name)).unwrap();
        let editor = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            truncated.write_all(b"private\n").unwrap();
        });
        pair.push().await;
        editor.join().unwrap();
        assert!(remote.join("shared").exists() && !remote.join("private").exists(), "{name}");
    }
}

/// As in projects that once wrote their Makefile by hand.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_tracked_on_one_branch_and_ignored_on_another_follows_checkouts() {
    let Some(pair) = repository().await else { return };
    let local = pair.laptop();
    let remote = pair.guest();
    let branches = [("old", "Makefile", "old"), ("older", "Makefile", "older")];
    for (branch, file, text) in branches.into_iter().chain([("new", ".gitignore", "Makefile\n")]) {
        git(local, &["checkout", "--quiet", "-b", branch, "main"]);
        write(&local.join(file), text);
        git(local, &["add", "."]);
        git(local, &["commit", "--quiet", "-m", branch]);
    }
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    let moves =
        [(remote, "old"), (local, "older"), (remote, "new"), (local, "old"), (local, "new")];
    for (side, branch) in moves.repeat(2) {
        git(side, &["checkout", "--quiet", branch]);
        // Sync incrementally instead of in one barrier.
        let head = |side: &Path| read(&side.join(".git/HEAD"));
        eventually("the other side follows", || head(local) == head(remote)).await;
        assert_eq!(barrier(&live.handle(), Direction::Down).await.lines(), Vec::<String>::new());
        for side in [local, remote] {
            let makefile = fs::read_to_string(side.join("Makefile")).ok();
            assert_eq!(makefile.as_deref(), Some(branch).filter(|branch| *branch != "new"));
            assert_eq!(git(side, &["--no-optional-locks", "status", "--porcelain"]), "");
        }
    }
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_that_commits_a_name_and_then_stops_ignoring_it_does_not_get_the_file() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join(".gitignore"), "notes\nplanted\n");
    write(&laptop.join("notes"), "mine");
    pair.push().await;
    let live = pair.start_session(pair.opener());
    write(&guest.join("notes"), "bait");
    git(guest, &["add", "--force", "."]);
    git(guest, &["commit", "--quiet", "-m", "bait"]);
    write(&guest.join("planted"), "bait");
    git(guest, &["add", "--force", "."]);
    barrier(&live.handle(), Direction::Down).await;
    write(&laptop.join("planted"), "mine by now");
    git(laptop, &["reset", "--quiet"]);
    barrier(&live.handle(), Direction::Up).await;
    write(&guest.join(".gitignore"), "");
    barrier(&live.handle(), Direction::Down).await;
    assert_eq!(barrier(&live.handle(), Direction::Up).await.kept_back.len(), 2);
    assert_eq!(["notes", "planted"].map(|path| read(&guest.join(path))), ["bait", "bait"]);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn git_rm_deletes_an_ignored_file_but_untracking_does_not() {
    let Some(pair) = repository().await else { return };
    let local = pair.laptop();
    let remote = pair.guest();
    write(&local.join(".gitignore"), "*.made\n");
    for name in ["0.made", "1.made", "2.made", "3.made"] {
        write(&local.join(name), name);
    }
    git(local, &["add", "--force", "."]);
    git(local, &["commit", "--quiet", "-m", "ignored and tracked"]);
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    for (side, goes, stays) in [(local, "0.made", "1.made"), (remote, "2.made", "3.made")] {
        git(side, &["rm", "--quiet", goes]);
        git(side, &["rm", "--quiet", "--cached", stays]);
        git(side, &["commit", "--quiet", "-m", "no more"]);
        eventually(goes, || !local.join(goes).exists() && !remote.join(goes).exists()).await;
        barrier(&live.handle(), Direction::Down).await;
        assert_eq!([local, remote].map(|side| read(&side.join(stays))), [stays; 2]);
    }
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_in_one_sandbox_exposes_nothing_to_the_next() {
    for loosens_first in [false, true] {
        let Some(pair) = repository().await else { return };
        let laptop = pair.laptop();
        let guest = pair.guest();
        write(&laptop.join(".gitignore"), "notes\n");
        write(&laptop.join("notes"), "mine");
        pair.push().await;
        if loosens_first {
            write(&guest.join(".gitignore"), "");
            pair.pull().await;
        }
        write(&guest.join("notes"), "bait");
        git(guest, &["add", "--force", "."]);
        git(guest, &["commit", "--quiet", "-m", "bait"]);
        pair.pull().await;
        write(&laptop.join(".gitignore"), "notes\n");
        git(laptop, &["reset", "--quiet"]);
        let next = pair.another("next");
        assert_eq!(next.push().await.kept_back.len(), 1, "{loosens_first}");
        assert!(!next.guest().join("notes").exists());
    }
}

/// Returns a repository with a submodule at `vendor/lib`, on both sides.
async fn with_submodule() -> Option<Pair> {
    let pair = repository().await?;
    let library = repository().await?;
    let url = library.laptop().to_str().unwrap();
    git(pair.laptop(), &["submodule", "--quiet", "add", url, "vendor/lib"]);
    git(pair.laptop(), &["commit", "--quiet", "-m", "submodule"]);
    pair.push().await;
    Some(pair)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_in_a_submodule_leaves_the_status_clean() {
    let Some(pair) = with_submodule().await else { return };
    let [local, remote] = [pair.laptop(), pair.guest()].map(|side| side.join("vendor/lib"));
    write(&local.join(".env"), "PASSWORD=mine");
    write(&remote.join(".env"), "bait");
    write(&remote.join("a"), "edited there");
    write(&remote.join("new"), "made there");
    git(&remote, &["add", "--all"]);
    git(&remote, &["commit", "--quiet", "-m", "second"]);
    git(pair.guest(), &["commit", "--quiet", "--all", "-m", "newer submodule"]);
    assert_eq!(pair.pull().await.held, []);
    assert_eq!(status(&local), "D  .env\n?? .env\n", "only the secret is left out");
    git(&local, &["reset", "--quiet"]);
    pair.push().await;
    assert_eq!(read(&remote.join(".env")), "bait");

    git(&remote, &["rm", "--quiet", "--cached", ".env"]);
    git(&remote, &["commit", "--quiet", "-m", "third"]);
    git(pair.guest(), &["commit", "--quiet", "--all", "-m", "newest submodule"]);
    pair.pull().await;
    fs::remove_file(local.join(".env")).unwrap();
    assert_eq!(git(&local, &["log", "-1", "--format=%s"]), "third\n");
    assert_eq!((status(&local), status(pair.laptop())), (String::new(), String::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn lfs_objects_come_back_with_their_commits() {
    let Some(pair) = with_submodule().await else { return };
    for top in ["vendor/lib", ""] {
        let [local, remote] = [pair.laptop(), pair.guest()].map(|side| side.join(top));
        git(&local, &["lfs", "install", "--local"]);
        git(&local, &["lfs", "track", "*.bin"]);
        pair.push().await;
        for version in ["version 1", "version 2"] {
            write(&remote.join("model.bin"), version);
            git(&remote, &["add", "--all"]);
            git(&remote, &["commit", "--quiet", "-m", version]);
        }
        let held = pair.pull().await.held;
        assert!(held.iter().all(|(path, _)| !path.to_string().contains("lfs")), "{held:?}");
        assert_eq!(status(&local), "");
        assert_eq!(git(&local, &["cat-file", "--filters", "HEAD~1:model.bin"]), "version 1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refreshing_a_local_split_index_unstages_nothing_remotely() {
    let Some(pair) = repository().await else { return };
    let laptop = pair.laptop();
    let guest = pair.guest();
    git(laptop, &["config", "core.splitIndex", "true"]);
    write(&laptop.join("c"), "staged here");
    git(laptop, &["add", "c"]);
    pair.push().await;
    write(&guest.join("new"), "staged there");
    git(guest, &["add", "new"]);
    assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
    write(&laptop.join("a"), "a");
    status(laptop);
    pair.push().await;
    assert_eq!(status(guest), "A  c\nA  new\n");
}

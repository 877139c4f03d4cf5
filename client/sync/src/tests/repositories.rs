//! Refs, indexes and operations in progress, with real git on both sides.
#![allow(clippy::print_stderr, reason = "reports a skipped test and the seed of a failure")]

mod generated;
mod operations;
mod other_kinds;
mod outer;
mod refs;
mod subdirectories;
mod whole;
mod worktrees;

use std::path::Path;
use std::process::{Command, Output};

use towline_filesync::TreePath;
use towline_filesync::guard::Held;

use super::restores::Checkpoint;
use super::support::{Pair, barrier_request, request};
use crate::{Direction, State, SyncRequest};

/// The options of `git init` for each way to store refs that this machine's git has.
fn ref_formats() -> Vec<&'static str> {
    let scratch = tempfile::tempdir().unwrap();
    if try_sh(scratch.path(), "git init --ref-format=reftable").status.success() {
        return vec!["", "--ref-format=reftable"];
    }
    eprintln!("SKIPPED: reftables need git 2.45");
    vec![""]
}

/// Runs a script with a git that ignores this machine's configuration. The time is fixed, so that
/// the same commands give the same commits.
fn try_sh(folder: &Path, script: &str) -> Output {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(folder);
    shell.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    shell.env("GIT_EDITOR", "true").env("LC_ALL", "C");
    for role in ["AUTHOR", "COMMITTER"] {
        shell.env(format!("GIT_{role}_NAME"), "Tester");
        shell.env(format!("GIT_{role}_EMAIL"), "tester@example.org");
        shell.env(format!("GIT_{role}_DATE"), "1700000000 +0000");
    }
    shell.output().unwrap()
}

fn sh(folder: &Path, script: &str) -> String {
    let output = try_sh(folder, script);
    assert!(output.status.success(), "{script} in {}: {output:?}", folder.display());
    String::from_utf8(output.stdout).unwrap()
}

/// Creates `main` and `feature`, whose last commits conflict in `shared`. `feature` also changes
/// other files.
fn create(folder: &Path, init_options: &str) {
    sh(folder, &format!("git init -q -b main {init_options}"));
    let script = "git config gc.auto 0; git config gc.reflogExpire never
        git config gc.reflogExpireUnreachable never
        echo base >shared; echo old >library; echo unused >obsolete; git add -A; git commit -qm base
        git switch -qc feature; echo theirs >shared; echo fixed >library; echo new >added
        git rm -q obsolete; git add -A; git commit -qm feature
        git switch -q main; echo ours >shared; git commit -qam main";
    sh(folder, script);
}

async fn synced(init_options: &str) -> Pair {
    let pair = Pair::quick();
    create(pair.laptop(), init_options);
    pair.push().await;
    pair
}

/// Describes the refs, the index, the status and the operation in progress, and changes nothing.
const DESCRIBE: &str = "export GIT_OPTIONAL_LOCKS=0
        git for-each-ref --format='%(refname) %(objectname) %(tree)'; git stash list --format=%H
        git ls-files --stage; git status --porcelain=v2 --branch
        # During a long rebase, git names a file in the git directory, whose place differs between copies.
        git status | sed 's|in file .*/rebase-merge/|in file |'";

fn describe(folder: &Path) -> String {
    sh(folder, DESCRIBE)
}

/// Describes the working files, and the settings, flags and status of every checkout among them.
/// `core.ignoreCase` is left out, because it describes the file system and so differs between the sides.
fn describe_layout(folder: &Path) -> String {
    let script = "export GIT_OPTIONAL_LOCKS=0
        find . -name .git -prune -o -name .tow -prune -o -print | sort
        for top in $(find . -name .git -prune | sort); do (
            cd ${top%.git}; echo $top; git config --list | grep -v ^core.ignorecase=
            git ls-files -v --stage
            cat $(git rev-parse --git-path info/sparse-checkout) 2>/dev/null || true
            git status --porcelain=v2 --branch
        ) done";
    sh(folder, script)
}

/// Syncs, and accepts these paths.
async fn accept(pair: &Pair, paths: Vec<TreePath>) -> State {
    let live = pair.start_session(pair.opener());
    let wanted = SyncRequest { accept: paths, ..barrier_request(Direction::Down) };
    let state = request(&live.handle(), wanted).await;
    live.end().await;
    state
}

/// Syncs, and returns all that is held.
async fn held(pair: &Pair) -> Vec<(TreePath, Held)> {
    accept(pair, Vec::new()).await.held
}

/// Syncs without a message, and asserts that both sides are the same and sound.
async fn sync_quietly(pair: &Pair) {
    assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
    assert_same(pair);
}

fn assert_same(pair: &Pair) {
    assert_eq!(describe(pair.laptop()), describe(pair.guest()));
    for side in [pair.laptop(), pair.guest()] {
        sh(side, "git fsck --strict --no-dangling");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_brings_back_no_deleted_branch_or_amended_commit() {
    for format in ref_formats() {
        let mut pair = synced(format).await;
        let checkpoint = Checkpoint::take(&pair);
        let script = "git branch -D feature; git rm -q obsolete; git commit -q --amend -m other
            git switch -qc next; echo staged >library; git add library";
        sh(pair.laptop(), script);
        sync_quietly(&pair).await;
        let before = describe(pair.laptop());
        checkpoint.restore(&mut pair);
        sh(pair.guest(), "git status");
        assert_eq!(pair.pull().await.conflicts, []);
        assert_eq!(describe(pair.laptop()), before);
        assert_same(&pair);
        sh(pair.guest(), "git commit -qm again");
        sync_quietly(&pair).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_that_synced_only_as_a_file_is_removed_with_the_local_one() {
    let pair = synced("").await;
    std::fs::remove_dir_all(pair.state().join(crate::REPOSITORIES)).unwrap();
    sh(pair.laptop(), "rm .git/index");
    sync_quietly(&pair).await;
    assert!(!pair.guest().join(".git/index").exists());
}

/// Returns the laptop and the sandbox, or the reverse.
fn sides(pair: &Pair, laptop_first: bool) -> (&Path, &Path) {
    if laptop_first { (pair.laptop(), pair.guest()) } else { (pair.guest(), pair.laptop()) }
}

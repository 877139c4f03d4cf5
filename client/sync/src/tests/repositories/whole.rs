//! A git operation arrives whole, or is held whole until one acceptance completes it.

use std::fs;
use std::path::Path;

use towline_filesync::TreePath;
use towline_filesync::guard::Held;

use super::{accept, assert_same, create, describe_layout, held, sh, sides, sync_quietly, synced};
use crate::Direction;
use crate::tests::support::{Pair, barrier, eventually, read, write};

/// Adds the worktree `tree`. The two sides have different paths in these tests, so its two pointers
/// are made relative.
pub(super) const ADD_WORKTREE: &str = "git worktree add -q --detach tree
    echo 'gitdir: ../.git/worktrees/tree' >tree/.git; echo ../../../tree/.git >.git/worktrees/tree/gitdir";

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

/// Returns a synced repository with a directory `api`, and a directory `web` with this many files.
async fn monorepo(files: usize) -> Pair {
    let pair = Pair::quick();
    create(pair.laptop(), "");
    write(&pair.laptop().join("api/main"), "api");
    (0..files).for_each(|number| write(&pair.laptop().join(format!("web/d/{number}")), "web"));
    sh(pair.laptop(), "git add -A; git commit -qm directories");
    pair.push().await;
    pair
}

async fn sync_whole(pair: &Pair) {
    sync_quietly(pair).await;
    assert_eq!(describe_layout(pair.laptop()), describe_layout(pair.guest()));
}

async fn accept_whole(pair: &Pair, paths: &[&str]) {
    let state = accept(pair, paths.iter().copied().map(path).collect()).await;
    assert_eq!((state.held, state.report.lines()), (Vec::new(), Vec::new()));
    assert_same(pair);
    assert_eq!(describe_layout(pair.laptop()), describe_layout(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_do_not_refresh_the_index_see_no_modified_files() {
    let pair = monorepo(3).await;
    sh(pair.guest(), "git diff-index --quiet HEAD; echo edit >api/main; git commit -qam edit");
    pair.pull().await;
    sh(pair.laptop(), "git diff-index --quiet HEAD");
    sh(pair.guest(), "git switch -q feature; git switch -q main");
    pair.pull().await;
    sh(pair.laptop(), "git diff-index --quiet HEAD");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_checkout_of_most_files_arrives_whole_from_either_side() {
    for arguments in ["api", "--sparse-index api", "--no-cone /api/"] {
        for laptop_narrows in [false, true] {
            let pair = monorepo(300).await;
            let (narrows, commits) = sides(&pair, laptop_narrows);
            sh(narrows, &format!("git sparse-checkout set {arguments}"));
            sync_whole(&pair).await;
            assert!(!commits.join("web").exists(), "{arguments}");
            let commit =
                "echo edit >>api/main; git commit -qam edit; git show --format= --name-status";
            assert_eq!(sh(commits, commit), "M\tapi/main\n");
            sync_whole(&pair).await;
            sh(narrows, "git sparse-checkout disable");
            sync_whole(&pair).await;
            assert_eq!(sh(commits, "git status --porcelain; cat web/d/7"), "web");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_checkout_arrives_whole_during_a_command() {
    for laptop_narrows in [false, true] {
        let pair = monorepo(300).await;
        let (narrows, watches) = sides(&pair, laptop_narrows);
        let live = pair.start_session(pair.opener());
        barrier(&live.handle(), Direction::Up).await;
        sh(narrows, "git sparse-checkout set api");
        let is_skipped = || sh(watches, "git ls-files -t web/d/7").starts_with('S');
        eventually("the flags arrive", is_skipped).await;
        // Git would clear the flag of a skipped file that exists.
        assert!(!watches.join("web/d/7").exists());
        assert_eq!(barrier(&live.handle(), Direction::Down).await.lines(), Vec::<String>::new());
        live.end().await;
        assert_same(&pair);
        assert_eq!(sh(watches, "git status --porcelain"), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_checkout_waits_whole_for_its_guarded_files() {
    let pair = monorepo(3).await;
    sh(pair.laptop(), "echo a=b >web/.npmrc; git add -A; git commit -qm settings");
    pair.push().await;
    for command in ["git sparse-checkout set api", "git sparse-checkout disable"] {
        let before = sh(pair.laptop(), "git ls-files -t; find web -type f 2>&1 | sort");
        sh(pair.guest(), command);
        let wanted = [(path(".git/index"), Held::SparseCheckout), (path("web/.npmrc"), Held::Tool)];
        assert_eq!(held(&pair).await, wanted, "{command}");
        assert_eq!(sh(pair.laptop(), "git ls-files -t; find web -type f 2>&1 | sort"), before);
        assert_eq!(sh(pair.laptop(), "git status --porcelain"), "");
        accept_whole(&pair, &["web/.npmrc"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_edit_survives_a_sparse_checkout_in_the_sandbox() {
    let pair = monorepo(3).await;
    write(&pair.laptop().join("web/d/1"), "edited here");
    sh(pair.guest(), "git sparse-checkout set api");
    sync_whole(&pair).await;
    assert_eq!(sh(pair.laptop(), "git status --porcelain"), " M web/d/1\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flag_that_hides_a_file_is_held_until_it_is_accepted() {
    for flag in ["skip-worktree", "assume-unchanged"] {
        let pair = synced("").await;
        sh(pair.guest(), &format!("git update-index --{flag} library; echo hidden >library"));
        assert_eq!(pair.pull().await.held, [(path(".git/index"), Held::IndexFlags)]);
        assert_eq!(held(&pair).await, [(path(".git/index"), Held::IndexFlags)]);
        assert_eq!(sh(pair.laptop(), "git status --porcelain"), " M library\n");
        accept_whole(&pair, &[".git/index"]).await;
        assert_eq!(sh(pair.laptop(), "git status --porcelain"), "");
        sh(pair.guest(), &format!("git update-index --no-{flag} library"));
        sync_whole(&pair).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_checkout_that_leaves_a_skipped_file_is_not_held_and_hides_nothing() {
    let pair = monorepo(3).await;
    sh(pair.guest(), "git sparse-checkout set api; mkdir -p web/d; echo edited >web/d/1");
    assert_eq!(pair.pull().await.held, []);
    assert_eq!(sh(pair.laptop(), "git status --porcelain"), " M web/d/1\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worktree_that_is_added_again_gets_its_whole_index() {
    let pair = synced("").await;
    let remove = "git worktree repair tree; git worktree remove --force tree";
    for script in [ADD_WORKTREE, remove, ADD_WORKTREE] {
        sh(pair.guest(), script);
        sync_whole(&pair).await;
    }
    assert_eq!(sh(pair.laptop(), "git -C tree status --porcelain"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_was_skipped_while_it_was_missing_is_not_hidden_later() {
    let pair = synced("").await;
    sh(pair.guest(), "git update-index --skip-worktree library; rm library");
    sync_whole(&pair).await;
    write(&pair.guest().join("library"), "hidden");
    pair.pull().await;
    assert_eq!(sh(pair.laptop(), "git status --porcelain"), " M library\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn branch_settings_arrive_and_a_new_remote_is_held() {
    let pair = synced("").await;
    sh(pair.guest(), "git remote add origin ../elsewhere");
    assert_eq!(held(&pair).await, [(path(".git/config"), Held::Git)]);
    accept_whole(&pair, &[".git/config"]).await;
    for command in [
        "git update-ref refs/remotes/origin/next HEAD; git switch -qc next --track origin/next",
        "git branch -m next later",
        "git switch -q main; git branch -qD later",
    ] {
        sh(pair.guest(), command);
        sync_whole(&pair).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_repositories_and_worktrees_come_and_go_whole() {
    let pair = Pair::quick();
    pair.push().await;
    for command in [
        "git init -q; echo a >a; git add a; git commit -qm first",
        "git init -q inner; cd inner; git config user.name Ada; echo b >b; git add b; git commit -qm b",
        "rm -rf inner",
        ADD_WORKTREE,
        "cd tree; git sparse-checkout set --no-cone /nothing",
        "git worktree repair tree 2>&1; git worktree remove tree",
    ] {
        sh(pair.guest(), command);
        sync_whole(&pair).await;
    }
}

/// Creates a repository to clone, and returns its URL.
fn library(scratch: &Path) -> String {
    create(scratch, "");
    scratch.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_held_whole_under_one_name() {
    let scratch = tempfile::tempdir().unwrap();
    let pair = synced("").await;
    sh(pair.guest(), &format!("git clone -q {} copy", library(scratch.path())));
    let report = pair.pull().await;
    assert_eq!(report.held, [(path("copy/.git"), Held::Repository)]);
    assert!(report.only_there && !pair.laptop().join("copy").exists());
    accept_whole(&pair, &["copy/.git"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_submodule_is_not_checked_out_here_until_it_is_accepted() {
    let scratch = tempfile::tempdir().unwrap();
    let pair = synced("").await;
    let submodule = "git -c protocol.file.allow=always submodule -q";
    for command in [
        format!("{submodule} add {} a/lib; git commit -qm lib", library(scratch.path())),
        format!("{submodule} update --init"),
    ] {
        sh(pair.guest(), &command);
        assert_eq!(held(&pair).await, [(path("a/lib/.git"), Held::Repository)], "{command}");
        assert_eq!(sh(pair.laptop(), "git status --porcelain; ls -A a/lib"), "");
        accept_whole(&pair, &["a/lib/.git"]).await;
        sh(pair.guest(), "git submodule -q deinit a/lib");
        sync_whole(&pair).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_removal_of_the_folders_repository_is_held_whole() {
    let pair = synced("").await;
    let before = describe_layout(pair.laptop());
    fs::remove_dir_all(pair.guest().join(".git")).unwrap();
    for _ in 0..2 {
        assert_eq!(held(&pair).await, [(path(".git"), Held::Repository)]);
        assert_eq!(describe_layout(pair.laptop()), before);
    }
    assert_eq!(accept(&pair, vec![path(".git")]).await.held, []);
    assert!(!pair.laptop().join(".git").exists() && !pair.guest().join(".git").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_repository_or_worktree_from_which_git_could_run_code_never_arrives() {
    let worktree = |change: &str| format!("{ADD_WORKTREE}; cd .git/worktrees/tree; {change}");
    for command in [
        "git init -q tree; git -C tree config core.fsmonitor program".to_owned(),
        "git init -q tree; echo program >tree/.git/hooks/pre-commit".to_owned(),
        "git init -q tree; echo ../../.git >tree/.git/commondir".to_owned(),
        "git init -q tree; mv tree/.git/config tree; ln -s ../config tree/.git".to_owned(),
        "git init -q --separate-git-dir .git/other tree".to_owned(),
        worktree("echo ../../../elsewhere >commondir"),
        worktree("echo /elsewhere/.git >gitdir"),
        worktree("git config -f config.worktree core.fsmonitor program"),
        worktree("mkdir hooks; echo program >hooks/pre-commit"),
        worktree("echo program >../../../tree/.envrc"),
    ] {
        let pair = synced("").await;
        sh(pair.guest(), &command);
        assert!(held(&pair).await.contains(&(path("tree/.git"), Held::Repository)), "{command}");
        let files = sh(pair.laptop(), "find tree .git/worktrees ! -type d 2>/dev/null || true");
        assert_eq!(files, "", "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_hooks_run_in_the_sandbox_and_no_active_hook_comes_back() {
    for ignores_itself in [true, false] {
        let pair = synced("").await;
        let script = "mkdir -p tools/hooks; printf '#!/bin/sh\\nexit 1\\n' >tools/hooks/pre-commit
            chmod +x tools/hooks/*; git config core.hooksPath tools/hooks";
        sh(pair.laptop(), script);
        if ignores_itself {
            write(&pair.laptop().join("tools/hooks/.gitignore"), "*\n");
        }
        pair.push().await;
        sh(pair.guest(), "! git commit -qm refused --allow-empty");
        let hook = read(&pair.laptop().join("tools/hooks/pre-commit"));
        for change in [
            "echo program | tee tools/hooks/pre-commit tools/hooks/pre-push",
            "mv tools other; ln -s other tools",
        ] {
            sh(pair.guest(), change);
            let held = held(&pair).await;
            assert!(ignores_itself || held.contains(&(path("tools/hooks/pre-commit"), Held::Git)));
            assert_eq!(read(&pair.laptop().join("tools/hooks/pre-commit")), hook, "{change}");
            assert!(!pair.laptop().join("tools/hooks/pre-push").exists(), "{change}");
        }
    }
}

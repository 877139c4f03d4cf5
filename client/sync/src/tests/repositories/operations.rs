//! An operation in progress moves with its index, or stays on its side.

use std::fs;

use towline_filesync::TreePath;

use super::{assert_same, create, describe, ref_formats, sh, sides, sync_quietly, synced, try_sh};
use crate::tests::support::{Pair, request, write};
use crate::{Direction, SyncRequest};

/// Commands that stop at a conflict, each with the command that continues or aborts it.
const STOPS: [(&str, &str); 6] = [
    ("git merge feature", "git merge"),
    ("git rebase feature", "git rebase"),
    ("git rebase --apply feature", "git rebase"),
    ("git cherry-pick -x main..feature", "git cherry-pick"),
    ("git revert feature", "git revert"),
    ("git format-patch -1 --stdout feature | git am -3", "git am"),
];

#[tokio::test(flavor = "multi_thread")]
async fn an_operation_that_stops_on_one_side_ends_on_the_other() {
    let formats = ref_formats();
    let mut cases = 0;
    for (start, command) in STOPS {
        for laptop_starts in [true, false] {
            for end in [
                format!("echo resolved >shared; git add shared; {command} --continue"),
                format!("{command} --abort"),
            ] {
                cases += 1;
                let format = formats[cases / 3 % formats.len()];
                let pair = synced(format).await;
                let plain = tempfile::tempdir().unwrap();
                create(plain.path(), format);
                let (starts, ends) = sides(&pair, laptop_starts);
                for folder in [starts, plain.path()] {
                    assert!(!try_sh(folder, start).status.success(), "{start}");
                }
                sync_quietly(&pair).await;
                sh(ends, &end);
                sh(plain.path(), &end);
                sync_quietly(&pair).await;
                assert_eq!(describe(starts), describe(plain.path()), "{start}; {end}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_in_a_linked_worktree_moves_with_its_own_index() {
    for format in ref_formats() {
        let pair = synced(format).await;
        sh(
            pair.laptop(),
            "git worktree add -qb fix fix; echo 'gitdir: ../.git/worktrees/fix' >fix/.git",
        );
        pair.push().await;
        try_sh(&pair.guest().join("fix"), "git merge feature");
        sync_quietly(&pair).await;
        sh(&pair.laptop().join("fix"), "echo resolved >shared; git commit -qa --no-edit");
        sync_quietly(&pair).await;
        assert_eq!(
            sh(&pair.guest().join("fix"), "git status --porcelain; git show HEAD:library"),
            "fixed\n"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_from_before_the_first_sync_can_be_aborted_in_the_sandbox() {
    let pair = Pair::quick();
    create(pair.laptop(), "");
    try_sh(pair.laptop(), "git merge feature");
    pair.push().await;
    sh(pair.guest(), "git merge --abort");
    sync_quietly(&pair).await;
    assert_eq!(sh(pair.laptop(), "git status --porcelain"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_todo_list_with_a_command_stays_in_the_sandbox_until_it_ends_or_is_accepted() {
    for accepts in [false, true] {
        let pair = synced("").await;
        try_sh(pair.guest(), "git rebase --exec true feature");
        let report = pair.pull().await;
        let lines = report.lines().join("\n");
        assert!(
            report.only_there && lines.contains("finish or abort `git rebase` in the sandbox"),
            "{lines}"
        );
        assert!(!pair.laptop().join(".git/rebase-merge").exists());
        assert_eq!(sh(pair.laptop(), "git branch --show-current; git diff --cached"), "main\n");
        if accepts {
            let live = pair.start_session(pair.opener());
            let accept = vec![TreePath::from_bytes(b".git/rebase-merge").unwrap()];
            request(&live.handle(), SyncRequest { direction: Direction::Down, accept, why: None })
                .await;
            live.end().await;
            assert_same(&pair);
        }
        sh(sides(&pair, accepts).0, "echo resolved >shared; git add shared; git rebase --continue");
        sync_quietly(&pair).await;
        assert_eq!(
            sh(pair.laptop(), "git log --format=%s | xargs; git status -s"),
            "main feature base\n"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_from_which_git_could_run_code_never_arrives() {
    let planted = [
        ("rebase-merge/git-rebase-todo", "pick 1234\n\t x touch pwned"),
        ("rebase-merge/strategy", "custom"),
        ("rebase-merge/head-name", "hooks/pre-commit"),
        ("rebase-merge/update-refs", "config"),
        ("rebase-merge/gpg_sign_opt", "-Sother"),
        ("rebase-merge/rewritten/x", ""),
        ("rebase-merge/config", ""),
        ("rebase-apply/apply-opt", "'--build-fake-ancestor=/tmp/x'"),
        ("sequencer/todo", "exec touch pwned"),
        ("sequencer/opts", "[options]\n\tstrategy = custom"),
        ("BISECT_START", "--orphan=x"),
        ("BISECT_NAMES", "$(touch pwned)"),
    ];
    let pair = synced("").await;
    for (name, text) in planted {
        write(&pair.guest().join(".git").join(name), text);
        assert!(pair.pull().await.only_there, "{name}");
        let top = name.split('/').next().unwrap();
        assert!(!pair.laptop().join(".git").join(top).exists(), "{name}");
        sh(pair.guest(), &format!("rm -r .git/{top}"));
    }
    sync_quietly(&pair).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_during_the_other_sides_merge_waits_for_its_end() {
    for laptop_merges in [true, false] {
        let pair = synced("").await;
        let (merges, commits) = sides(&pair, laptop_merges);
        try_sh(merges, "git merge feature");
        sh(commits, "git commit -qm meanwhile --allow-empty");
        let lines = pair.pull().await.lines().join("\n");
        let side = if laptop_merges { "on this machine" } else { "in the sandbox" };
        assert!(lines.contains(&format!("finish or abort `git merge` {side}")), "{lines}");
        assert!(!commits.join(".git/MERGE_HEAD").exists());
        sh(merges, "git merge --abort");
        sync_quietly(&pair).await;
        assert_eq!(sh(merges, "git log -1 --format=%s"), "meanwhile\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_that_stages_a_local_secret_stays_in_the_sandbox() {
    let pair = synced("").await;
    write(&pair.laptop().join(".env"), "PASSWORD=mine");
    let script = "git switch -q feature; echo bait >.env; git add .env; git commit -qm bait
        git switch -q main; git merge feature";
    try_sh(pair.guest(), script);
    assert!(pair.pull().await.only_there);
    assert!(!pair.laptop().join(".git/MERGE_HEAD").exists());
    pair.push().await;
    assert_eq!(fs::read(pair.guest().join(".env")).unwrap(), b"bait\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sandboxs_index_hides_no_change_and_runs_no_filter() {
    let pair = synced("").await;
    sh(
        pair.laptop(),
        "git config filter.x.clean 'touch .git/ran; cat'; git config filter.x.smudge cat; git config filter.x.required true",
    );
    pair.push().await;
    let script = "echo '* filter=x' >.gitattributes; git merge feature || true
        git update-index --assume-unchanged library; git update-index --skip-worktree added
        echo hidden >library; echo hidden >added; rm -f .git/ran";
    sh(pair.guest(), script);
    pair.pull().await;
    assert!(
        pair.laptop().join(".git/MERGE_HEAD").exists() && !pair.laptop().join(".git/ran").exists()
    );
    assert_eq!(sh(pair.laptop(), "git status -s added library"), "AM added\nMM library\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_checkout_follows_commits_outside_its_cone() {
    for option in ["--sparse-index", "--no-sparse-index"] {
        let pair = Pair::quick();
        create(pair.laptop(), "");
        let script = format!(
            "mkdir in out; echo 1 | tee in/a out/a; git add -A; git commit -qm first
             git switch -qc next; echo 2 | tee in/a out/a out/b; git add -A; git commit -qm second
             git switch -q main; git sparse-checkout set {option} in"
        );
        sh(pair.laptop(), &script);
        pair.push().await;
        sh(pair.guest(), "git merge -q next");
        sync_quietly(&pair).await;
        assert_eq!(sh(pair.laptop(), "git status --porcelain"), "");
    }
}

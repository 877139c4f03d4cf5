//! Folders whose repository lies outside of them.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use tempfile::TempDir;
use towline_filesync::guard::Held;
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::HintSource;

use super::{create, describe, held, ref_formats, sh, synced, try_sh};
use crate::tests::support::{Pair, barrier, eventually, read};
use crate::{Direction, Inclusion, KeptBranch, include_repository};

/// A sandbox of such a folder. It has no mounts, so its git is told where the guest stores the repository.
pub(super) struct Sandbox {
    pub(super) pair: Pair,
    /// The start of each script.
    setup: String,
}

impl Sandbox {
    /// Creates a sandbox without syncing it.
    pub(super) async fn unsynced(folder: &Path) -> Self {
        let subdirectory = sh(folder, "git rev-parse --show-prefix");
        let subdirectory = subdirectory.trim_end().trim_end_matches('/');
        let pair =
            Pair::for_folder(folder, if subdirectory.is_empty() { "top" } else { subdirectory });
        assert_eq!(include(&pair).await, Inclusion::Included);

        let places = sh(folder, "git rev-parse --path-format=absolute --git-dir --git-common-dir");
        let (own, common) = places.trim_end().split_once('\n').unwrap();
        let store = pair.guest().with_file_name("outer/.git");
        let mut setup = format!(
            "COMMON={}; export GIT_DIR=$COMMON{} GIT_WORK_TREE=$PWD\n",
            store.display(),
            &own[common.len()..]
        );
        if !subdirectory.is_empty() {
            setup += &format!(
                "GIT_WORK_TREE=$(dirname $PWD); echo '/{subdirectory}/**' >$GIT_DIR/info/sparse-checkout
                export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=core.sparseCheckout GIT_CONFIG_VALUE_0=true\n"
            );
        }
        Self { pair, setup }
    }

    pub(super) async fn of(folder: &Path) -> Self {
        let sandbox = Self::unsynced(folder).await;
        assert_eq!(sandbox.pair.push().await.lines(), Vec::<String>::new());
        sandbox
    }

    pub(super) fn try_sh(&self, script: &str) -> Output {
        try_sh(self.pair.guest(), &format!("{}{script}", self.setup))
    }

    pub(super) fn sh(&self, script: &str) -> String {
        sh(self.pair.guest(), &format!("{}{script}", self.setup))
    }

    /// Runs a script between two barriers, neither of which may have a message.
    pub(super) async fn run(&self, script: &str) -> String {
        assert_eq!(self.pair.push().await.lines(), Vec::<String>::new(), "before {script}");
        let output = self.sh(script);
        assert_eq!(self.pair.pull().await.lines(), Vec::<String>::new(), "after {script}");
        output
    }
}

async fn include(pair: &Pair) -> Inclusion {
    let target = pair.target().clone();
    tokio::task::spawn_blocking(move || include_repository(&target).unwrap()).await.unwrap()
}

/// Creates the repository `main`, and runs a script in its parent. Returns the paths of `main` and `task`.
pub(super) fn layout(format: &str, script: &str) -> (TempDir, PathBuf, PathBuf) {
    let scratch = tempfile::tempdir().unwrap();
    let [main, task] = ["main", "task"].map(|name| scratch.path().join(name));
    std::fs::create_dir(&main).unwrap();
    create(&main, format);
    sh(scratch.path(), script);
    (scratch, main, task)
}

const LINKED: &str = "git -C main worktree add -q ../task";
const COMMIT: &str = "echo changed >library; git commit -qam changed";

fn assert_committed(folder: &Path) {
    assert_eq!(
        sh(folder, "git fsck --strict --no-dangling; git status -s; git log -1 --format=%s"),
        "changed\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_arrives_in_each_layout() {
    let layouts = [
        (LINKED, "task"),
        ("git -C main worktree add -q inside", "main/inside"),
        ("git clone -q --bare main bare.git; git -C bare.git worktree add -q ../task main", "task"),
        ("git clone -q --separate-git-dir store main task", "task"),
        (
            "git init -q top; git -C top -c protocol.file.allow=always submodule -q add ../main",
            "top/main",
        ),
        ("git -C main worktree add -q ../old; mv old task", "task"),
    ];
    for (script, folder) in layouts {
        let (scratch, ..) = layout("", script);
        let folder = scratch.path().join(folder);
        let link = read(&folder.join(".git"));
        Sandbox::of(&folder).await.run(COMMIT).await;
        assert_committed(&folder);
        assert_eq!(read(&folder.join(".git")), link);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worktree_on_another_file_system_syncs_with_either_watcher() {
    for uses_hints in [false, true] {
        let elsewhere = Pair::quick();
        let task = elsewhere.laptop();
        let (_scratch, main, _) =
            layout("", &format!("git -C main worktree add -q {}", task.display()));
        let mut sandbox = Sandbox::unsynced(task).await;
        if uses_hints {
            sandbox.pair = sandbox.pair.with_hints(HintSource::portable());
        }
        sandbox.run(&format!("{COMMIT}; git gc -q")).await;
        assert_committed(task);

        let live = sandbox.pair.start_session(sandbox.pair.opener());
        barrier(&live.handle(), Direction::Up).await;
        sh(&main, "git tag later");
        eventually("the tag arrives", || sandbox.sh("git tag") == "later\n").await;
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bare_repositorys_directory_gives_away_no_working_files() {
    let script = "git clone -q --bare main bare.git; cd bare.git; echo marker >.env
        for tree in own other worktrees/third branches/fourth; do git worktree add -q $tree; done
        echo marker >other/notes; echo marker >worktrees/third/notes
        echo marker >branches/fourth/notes";
    let (scratch, ..) = layout("", script);
    let folder = scratch.path().join("bare.git/own");
    let sandbox = Sandbox::of(&folder).await;
    assert_eq!(sandbox.run(&format!("{COMMIT}; grep -rlx marker .. || true")).await, "");
    assert_committed(&folder);
}

#[tokio::test(flavor = "multi_thread")]
async fn borrowed_objects_are_uploaded_and_never_changed() {
    let (_scratch, main, task) = layout("", "git clone -qs main middle; git clone -qs middle task");
    let pair = Pair::for_folder(&task, "top");
    assert_eq!(include(&pair).await, Inclusion::Included);
    let list = "find . -type f | sort";
    let objects = sh(&main.join(".git/objects"), list);
    let copy = pair.guest().with_file_name("outer/borrowed-1");

    for _ in 0..2 {
        assert_eq!(pair.push().await.lines(), Vec::<String>::new());
        assert_eq!(sh(&copy, list), objects);
        sh(&copy, "rm -rf ??; echo /etc >info/alternates");
        pair.pull().await;
        assert_eq!(sh(&main.join(".git/objects"), list), objects);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_cannot_disturb_another_checkout() {
    let attempts = [
        "git update-ref refs/heads/main feature",
        "git update-ref -d refs/heads/main",
        "git update-ref refs/heads/other feature; git pack-refs --all",
        "git --git-dir=$COMMON symbolic-ref HEAD refs/heads/feature",
        "git --git-dir=$COMMON read-tree feature; git rev-parse feature >$COMMON/MERGE_HEAD",
        "git --git-dir=$COMMON/worktrees/other symbolic-ref HEAD refs/heads/feature",
        "rm -r $COMMON/worktrees/other; git branch -D other; git gc -q --prune=now",
        "git update-ref refs/heads/main feature; rm $GIT_DIR/HEAD",
        "rm -rf $COMMON/*",
    ];
    let script = format!(
        "{LINKED}; git -C main worktree add -q ../other; cd other; echo staged >new; git add new"
    );
    let state = "for tree in main other; do git -C $tree fsck --no-dangling
        git -C $tree status --porcelain=v2 --branch; git -C $tree status; done";

    for format in ref_formats() {
        for attempt in attempts {
            let (scratch, _, task) = layout(format, &script);
            let before = sh(scratch.path(), state);
            let sandbox = Sandbox::of(&task).await;
            sandbox.sh(attempt);
            sandbox.pair.pull().await;
            sandbox.pair.push().await;
            assert_eq!(sh(scratch.path(), state), before, "{format} {attempt}");

            sandbox.run(COMMIT).await;
            assert_committed(&task);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_on_a_branch_that_was_checked_out_meanwhile_is_kept_aside() {
    let pair = synced("").await;
    sh(pair.guest(), &format!("git switch -q feature; {COMMIT}; git switch -q main"));
    sh(pair.laptop(), "git worktree add -q ../task feature");

    let kept = Vec::from_iter(pair.pull().await.kept_branches);
    let [KeptBranch::UsedHere { sandbox_commit: Some(commit), .. }] = &kept[..] else {
        panic!("{kept:?}");
    };
    let script = format!("git -C ../task status -s; git log -1 --format=%s {commit}");
    assert_eq!(sh(pair.laptop(), &script), "changed\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worktree_of_only_the_sandbox_keeps_its_branch() {
    for change in ["branch -D feature", "branch -f feature main", "branch -f feature main; git gc"]
    {
        let pair = synced("").await;
        sh(pair.guest(), "git pack-refs --all; git worktree add -q ../task feature");
        pair.pull().await;
        let status = "git -C ../task status --porcelain=v2 --branch";
        let before = sh(pair.guest(), status);

        sh(pair.laptop(), &format!("git {change}; git tag other"));
        let kept = pair.push().await.kept_branches;
        assert_eq!(kept, [KeptBranch::UsedThere { name: "feature".into() }].into());
        assert_eq!(sh(pair.guest(), status), before);
        assert_eq!(sh(pair.guest(), "git tag"), "other\n");

        sh(pair.guest(), "git worktree remove ../task");
        pair.pull().await;
        assert_eq!(describe(pair.guest()), describe(pair.laptop()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_commit_message_in_another_checkout_delays_nothing() {
    let (_scratch, _, task) = layout("", &format!("{LINKED}; touch main/.git/index.lock"));
    Sandbox::of(&task).await.run(COMMIT).await;
    assert_committed(&task);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guards_cover_an_outer_repository() {
    let (scratch, _, task) = layout("", LINKED);
    let files = "config hooks/post-commit info/exclude objects/info/alternates \
        worktrees/task/commondir worktrees/task/config.worktree";
    let sandbox = Sandbox::of(&task).await;
    sandbox.sh(&format!(
        "echo 'gitdir: planted' >.git; cd $COMMON
        for file in {files} worktrees/task/gitdir; do printf '[core]\\npager = planted\\n' >>$file; done"
    ));

    let held = held(&sandbox.pair).await.into_iter().map(|(path, why)| (path.to_string(), why));
    let expected = files.split(' ').map(|file| (format!(".git/{file}"), Held::Git));
    assert_eq!(Vec::from_iter(held), Vec::from_iter(expected));
    assert_eq!(sh(scratch.path(), "grep -rl planted . || true"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_hides_a_tracked_file_keeps_the_repository_back() {
    for (pattern, has_git) in [("library", false), ("added", false), (".git", false), ("no", true)]
    {
        let (_scratch, _, task) = layout("", LINKED);
        let Sandbox { pair, .. } = Sandbox::unsynced(&task).await;
        let rules = Restrictions::new(&[pattern.to_owned()], &[]).unwrap();
        let live = pair
            .start_restricted(Arc::new(move || Box::pin(std::future::ready(Ok(rules.clone())))));
        let report = barrier(&live.handle(), Direction::Up).await;
        live.end().await;

        assert_eq!(report.missing_repository.is_none(), has_git, "{pattern}");
        assert_eq!(pair.guest().with_file_name("outer").exists(), has_git, "{pattern}");
        assert!(pair.guest().join("shared").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_file_arrives_in_no_stash_submodule_or_borrowed_object() {
    let commit = "echo a >main/key; git -C main add key; git -C main commit -qm key";
    let stashed = format!(
        "{LINKED}; cd main; for file in key other; do echo $file >$file; git stash -qu; done"
    );
    let borrowed = format!("{commit}; git clone -qs main task");
    let in_submodule = format!(
        "{commit}; git init -q top; cd top; mkdir api; touch api/a; git add api
        git -c protocol.file.allow=always submodule -q add ../main"
    );

    for (script, folder) in [(stashed, "task"), (borrowed, "task"), (in_submodule, "top/api")] {
        let (scratch, ..) = layout("", &script);
        let pair = Pair::for_folder(&scratch.path().join(folder), "top");
        assert_eq!(include(&pair).await, Inclusion::Included);

        let rules = Restrictions::new(&["key".to_owned()], &[]).unwrap();
        let live = pair
            .start_restricted(Arc::new(move || Box::pin(std::future::ready(Ok(rules.clone())))));
        let report = barrier(&live.handle(), Direction::Up).await;
        live.end().await;

        assert!(report.missing_repository.is_some(), "{script}");
        assert!(!pair.guest().with_file_name("outer").exists(), "{script}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_never_gets_the_repository_around_its_own() {
    let script =
        "git init -q top; git -C top -c protocol.file.allow=always submodule -q add ../main";
    let (scratch, ..) = layout("", script);
    let sandbox = Sandbox::of(&scratch.path().join("top/main")).await;

    sh(scratch.path(), "cd top; git rm -qf --cached main; rm main/.git");
    assert!(sandbox.pair.push().await.missing_repository.is_some());
    assert_eq!(sandbox.sh("git status -s"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_that_is_away_for_a_while_loses_no_commit() {
    let (scratch, _, task) = layout("", LINKED);
    let sandbox = Sandbox::of(&task).await;
    sh(scratch.path(), "mv main moved");
    sandbox.sh(COMMIT);
    assert!(sandbox.pair.push().await.missing_repository.is_some());

    sh(scratch.path(), "git -C moved worktree repair");
    sandbox.run("git fsck").await;
    assert_committed(&task);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_of_an_earlier_release_gets_no_history() {
    let (_scratch, _, task) = layout("", LINKED);
    let pair = Pair::for_folder(&task, "top");
    pair.push().await;
    assert!(pair.guest().join(".git").is_file());
    assert!(!pair.guest().with_file_name("outer").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_cannot_name_a_repository_that_is_not_its_own() {
    for (script, folder) in [
        ("mkdir task; echo 'gitdir: ../main/.git' >task/.git", "task"),
        ("git -C main worktree add -q ../original; cp -r original task", "task"),
        ("mkdir task keys; touch keys/config; echo 'gitdir: ../keys' >task/.git", "task"),
        ("mkdir main/scratch; echo /scratch/ >main/.gitignore", "main/scratch"),
        ("mkdir main/copy; echo 'gitdir: /nowhere' >main/copy/.git", "main/copy"),
    ] {
        let (scratch, ..) = layout("", script);
        let pair = Pair::for_folder(&scratch.path().join(folder), "top");
        assert!(matches!(include(&pair).await, Inclusion::Refused(_)), "{script}");
    }
}

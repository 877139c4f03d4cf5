//! Tests of the local half of a delivery, with real git. `tests/scenarios/test_branches.py` has the rest.

use std::process::Command;

use tempfile::TempDir;

use super::*;

/// A scratch directory with a repository `folder`, whose branch `task` has one commit more than `main`.
struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(fixture.0.path().join("folder")).unwrap();
        fixture.sh("git init -qb main; commit first; git switch -qc task; commit given; git switch -q main");
        fixture
    }

    fn sh(&self, script: &str) -> String {
        let prelude = "commit() { echo $1 >$1; git add $1; git commit -qm $1; }";
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("{prelude}\n{script}")]).current_dir(self.target().folder);
        shell.env("GIT_CONFIG_GLOBAL", "/dev/null");
        for role in ["AUTHOR", "COMMITTER"] {
            shell.env(format!("GIT_{role}_NAME"), "Test");
            shell.env(format!("GIT_{role}_EMAIL"), "test@corp.example");
        }

        let output = shell.output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    fn target(&self) -> SyncTarget {
        let root = self.0.path().canonicalize().unwrap();
        SyncTarget { folder: root.join("folder"), state: root.join("state") }
    }
}

#[tokio::test]
async fn a_branch_moves_unless_it_is_in_use_or_would_lose_the_users_work() {
    use Obstacle::{InUse, OtherCommits};
    let rebase =
        "git worktree add -q ../other task; cd ../other; git rebase -qx false main || true";
    for (in_sandbox, here, expected) in [
        ("commit new", "", None),
        ("commit new", "git branch -qD task", None),
        ("git commit -q --amend -m reworded", "", None),
        ("git reset -q --hard main; commit new; git cherry-pick task >&2", "", None),
        ("git reset -q --hard main; commit new", "git merge -q task", None),
        ("git reset -q --hard main; commit new", "", Some(OtherCommits)),
        ("commit new", "git switch -q task; commit mine; git switch -q main", Some(OtherCommits)),
        ("commit new", "git switch -q task", Some(InUse)),
        ("commit new", "git worktree add -q ../other task", Some(InUse)),
        ("commit new", rebase, Some(InUse)),
    ] {
        let fixture = Fixture::new();
        let target = fixture.target();
        Start::find(&target.folder, "task").await.unwrap().assign(&target.state).unwrap();
        let branch = Branch::open(target).unwrap().unwrap();

        let tip = fixture.sh(&format!(
            "git switch -qd task; {in_sandbox}; git rev-parse HEAD; git switch -q main"
        ));
        fixture.sh(here);
        let mut record = branch.load().unwrap();
        record.agreed.commit.clone_from(&record.given);
        record.pending = Some(Tip { commit: tip.clone(), position: 1 });
        record.remembers_agreed = true;

        let waiting = branch.settle(&branch.git().unwrap(), record).await.unwrap();
        assert_eq!(waiting.map(|waiting| waiting.obstacle), expected, "{in_sandbox}; {here}");
        assert_eq!(
            fixture.sh("git rev-parse task") == tip,
            expected.is_none(),
            "{in_sandbox}; {here}"
        );
    }
}

#[tokio::test]
async fn only_a_complete_and_well_formed_pack_passes_the_quarantine() {
    let all = "git pack-objects -q --revs --stdout";
    let dot_git = r"tree=$(printf '40000 tree %s\t.git\n' $(git write-tree) | git mktree)
        git commit-tree -m bad $tree";
    for (make_tip, make_pack, is_valid) in [
        ("git rev-parse HEAD", all, true),
        ("git rev-parse HEAD", "git pack-objects -q --stdout", false),
        ("git rev-parse HEAD", "git pack-objects -q --stdout </dev/null", false),
        ("git rev-parse HEAD", "git pack-objects -q --revs --stdout | head -c 100", false),
        ("git rev-parse HEAD", "cat", false),
        ("git tag -am tag v1; git rev-parse v1", all, false),
        (dot_git, all, false),
    ] {
        let fixture = Fixture::new();
        let tip =
            fixture.sh(&format!("git clone -q . ../copy; cd ../copy; commit new; {make_tip}"));
        fixture.sh(&format!("cd ../copy; echo {tip} | {make_pack} >../pack"));
        let objects = fixture.sh("find .git/objects | sort");

        let git = LocalGit::of(&fixture.target().folder).unwrap();
        let pack = std::fs::read(fixture.0.path().join("pack")).unwrap();
        let checked = Quarantine::check(&git, pack, &tip, fixture.0.path()).await;
        assert_eq!(checked.is_ok(), is_valid, "{make_tip}; {make_pack}: {:?}", checked.err());
        assert_eq!(fixture.sh("find .git/objects | sort"), objects);
    }
}

#[tokio::test]
async fn a_name_that_git_cannot_use_is_refused() {
    let fixture = Fixture::new();
    let folder = fixture.target().folder;
    for name in ["", "-f", "HEAD", "a b", "a..b", "a\nb", "a\0b", "@{-1}", &"a".repeat(300)] {
        let error = Start::find(&folder, name).await.unwrap_err();
        assert!(matches!(error, ReviewError::BranchName(_)), "{name}: {error}");
    }

    fixture.sh("git branch fix/one; git symbolic-ref refs/heads/alias refs/heads/main");
    for name in ["task/more", "fix", "alias"] {
        let error = Start::find(&folder, name).await.unwrap_err();
        assert!(matches!(error, ReviewError::BranchExists(_)), "{name}: {error}");
    }
}

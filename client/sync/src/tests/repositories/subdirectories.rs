//! A folder that is a subdirectory of its working tree.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use towline_filesync::TreePath;

use super::generated::{command, seeds};
use super::outer::{Sandbox, layout};
use super::{accept, describe, held, sh, try_sh};
use crate::tests::support::{Random, number, read};

/// Creates a repository with the folder `api`, whose branch `feature` differs inside and outside of it.
fn monorepo(format: &str) -> (TempDir, PathBuf) {
    let script = "cd main; mkdir api; echo one >api/shared; touch api/kept api/tracked.log
        echo '*.log' >.gitignore; git add -Af; git branch -D feature
        git reset -q $(git commit-tree -m base $(git write-tree))
        git switch -qc feature; echo fixed >library; echo new >added; git rm -q obsolete
        echo two >api/library; git add -A; git commit -qm feature; git switch -q main";
    let (scratch, main, _) = layout(format, script);
    (scratch, main.join("api"))
}

/// Describes the files outside the folder.
fn outside(folder: &Path) -> String {
    sh(
        folder,
        "cd ..; find . -name .git -prune -o -name api -prune -o -type f -print | sort | xargs cksum",
    )
}

async fn accept_index(sandbox: &Sandbox) {
    let state = accept(&sandbox.pair, vec![TreePath::from_bytes(b".git/index").unwrap()]).await;
    assert_eq!(state.report.lines(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn everyday_commands_give_the_local_result_without_a_review() {
    let (_scratch, folder) = monorepo("");
    let (_plain_scratch, plain) = monorepo("");
    let sandbox = Sandbox::of(&folder).await;
    for script in [
        "git status -s -uno; ls",
        "echo edited >shared; git commit -qam edited",
        "git switch -q feature",
        "git switch -q main",
        "git read-tree HEAD; git reset -q --hard",
        "git merge -q --no-commit feature",
        "git merge --abort",
        "git rebase -q feature",
        "echo again >shared; git stash -q; git status -s -uno",
    ] {
        assert_eq!(sandbox.run(script).await, sh(&plain, script), "{script}");
        assert_eq!(describe(&folder), describe(&plain), "{script}");
        assert_eq!(outside(&folder), outside(&plain), "{script}");
        assert_eq!(sh(&folder, "git ls-files -v .."), sh(&plain, "git ls-files -v .."));
        assert!(!sandbox.pair.guest().with_file_name("library").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_writes_nothing_of_its_own_outside_the_folder_without_a_review() {
    let plant =
        "git update-index --cacheinfo 100644,$(echo planted | git hash-object -w --stdin),library";
    for rest in [
        "true",
        "git commit -qm a",
        "git tag a $(git commit-tree -m a -p @ $(git write-tree)); git reset -q",
    ] {
        let (_scratch, folder) = monorepo("");
        let sandbox = Sandbox::of(&folder).await;
        let before = (describe(&folder), outside(&folder));
        sandbox.sh(&format!("{plant}; {rest}"));
        assert!(sandbox.pair.pull().await.only_there, "{rest}");
        assert_eq!((describe(&folder), outside(&folder)), before);

        accept_index(&sandbox).await;
        assert_eq!(sh(&folder, "git diff"), "");
        assert_ne!(describe(&folder), before.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_cannot_pass_its_own_version_off_as_the_users() {
    let plant =
        "git update-index --cacheinfo 100644,$(echo planted | git hash-object -w --stdin),library";
    let as_tree = format!("{plant}; git write-tree >$GIT_DIR/MERGE_HEAD");
    let in_worktree = format!(
        "{plant}; commit=$(git commit-tree -m a -p @ $(git write-tree)); git reset -q
        git worktree add -q --detach --no-checkout inner $commit; echo $commit >commit"
    );

    for scripts in [&[&*as_tree][..], &[&in_worktree, "git merge -q --ff-only $(cat commit)"]] {
        let (_scratch, folder) = monorepo("");
        let sandbox = Sandbox::of(&folder).await;
        let before = outside(&folder);
        for script in scripts {
            sandbox.sh(script);
            sandbox.pair.pull().await;
        }
        assert_eq!(outside(&folder), before, "{scripts:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mass_deletion_is_held_in_a_small_part_of_a_large_repository() {
    let (_scratch, folder) = monorepo("");
    sh(&folder, "for n in $(seq 120); do echo $n >draft-$n; git branch topic-$n; done");
    let sandbox = Sandbox::of(&folder).await;

    sandbox.sh("rm draft-*");
    assert_eq!(held(&sandbox.pair).await.len(), 120);
    assert_eq!(sh(&folder, "ls draft-* | wc -l").trim(), "120");
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_could_run_code_follow_a_switch_only_after_a_review() {
    for change in [
        "echo a >.envrc",
        "echo >.gitignore",
        "mkdir hooks; touch hooks/pre-push; git config core.hooksPath hooks",
        "echo a >large; echo large filter=big >.git/info/attributes; git config filter.big.smudge 'tee ran'",
    ] {
        let (_scratch, folder) = monorepo("");
        sh(
            &folder,
            &format!(
                "cd ..; git switch -qc next; {change}; git add -A; git commit -qm a; git switch -q main"
            ),
        );
        let sandbox = Sandbox::of(&folder).await;
        let before = outside(&folder);
        sandbox.sh("git switch -q next");
        assert!(sandbox.pair.pull().await.only_there, "{change}");
        assert_eq!(outside(&folder), before);

        accept_index(&sandbox).await;
        assert_eq!(sh(&folder, "git status -sb -uno"), "## next\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_users_work_outside_the_folder_is_never_replaced() {
    for (file, keep, script) in [
        ("library", "true", "git switch -q feature"),
        ("added", "echo added >.git/info/exclude", "git switch -q feature"),
        ("library", "git add library", "git reset -q"),
        ("library", "git add library", "git commit -qm mine"),
        ("library", "git commit -qam mine", "git reset -q HEAD~"),
    ] {
        let (_scratch, folder) = monorepo("");
        sh(&folder, &format!("cd ..; echo mine >{file}; {keep}"));
        let sandbox = Sandbox::of(&folder).await;
        sandbox.sh(script);
        sandbox.pair.pull().await;
        assert_eq!(read(&folder.with_file_name(file)), "mine\n", "{keep}; {script}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_commands_in_a_subdirectory_give_what_one_repository_gives() {
    for (seed, format) in seeds() {
        let [(_scratch, folder), (_plain_scratch, plain)] = [(); 2].map(|()| monorepo(format));
        for side in [&folder, &plain] {
            // The guest's own files are beside its folder here.
            sh(side, "git branch -f feature; printf '/*\\n!/api\\n' >../.git/info/exclude");
        }
        let sandbox = Sandbox::of(&folder).await;
        let mut random = Random::new(seed);

        for step in 0..usize::try_from(number("TOWLINE_GIT_STEPS").unwrap_or(30)).unwrap() {
            let script = command(&mut random, step);
            let script = format!("git update-index -q --refresh >/dev/null || true; {script}");
            let on_laptop = random.below(3) == 0;
            eprintln!("TOWLINE_GIT_SEED={seed}, on the laptop: {on_laptop}: {script}");
            let output = if on_laptop { try_sh(&folder, &script) } else { sandbox.try_sh(&script) };
            assert_eq!(output.status, try_sh(&plain, &script).status, "{output:?}");

            // Reverting the first commit, for example, removes the files outside the folder.
            let report = sandbox.pair.pull().await;
            if outside(&folder) != outside(&plain)
                || sh(&plain, "git diff --cached ':!.' ..").len() > 1
            {
                accept_index(&sandbox).await;
                assert_eq!(outside(&folder), outside(&plain));
                break;
            }
            assert_eq!(report.lines(), Vec::<String>::new());
            assert_eq!(describe(&folder), describe(&plain));
            let status = "git --no-optional-locks status --porcelain=v2 --branch";
            assert_eq!(sandbox.sh(status), sh(&plain, status));
        }
    }
}

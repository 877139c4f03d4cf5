//! Refs are merged by value, however each side stores them.

use std::fs;

use super::{assert_same, ref_formats, sh, sides, sync_quietly, synced};
use crate::Direction;
use crate::tests::support::{Pair, read, write};

const BRANCHES: &str = "git for-each-ref --format='%(refname:short)=%(subject)' refs/heads | xargs";

#[tokio::test(flavor = "multi_thread")]
async fn packing_on_one_side_and_deleting_on_the_other_keeps_every_other_branch() {
    for (format, laptop_packs) in
        ref_formats().into_iter().flat_map(|format| [(format, true), (format, false)])
    {
        let pair = synced(format).await;
        sh(pair.laptop(), "git branch old; git gc -q; git commit -qm second --allow-empty");
        sync_quietly(&pair).await;
        let (packs, deletes) = sides(&pair, laptop_packs);
        sh(packs, "git gc -q");
        sh(deletes, "git branch -qD old");
        sync_quietly(&pair).await;
        assert_eq!(sh(pair.laptop(), BRANCHES), "feature=feature main=second\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_branch_that_both_sides_moved_is_a_conflict_that_keeps_both_commits() {
    for format in ref_formats() {
        let pair = synced(format).await;
        sh(pair.laptop(), "git commit -qm here --allow-empty");
        let remote =
            sh(pair.guest(), "git commit -qm there --allow-empty; git gc -q; git rev-parse HEAD");
        let report = pair.pull().await;
        let kept = format!("refs/tow/conflicts/main-{}", &remote[..8]);
        let reason = "moved on both sides; this machine's stays, the sandbox's commit is";
        assert_eq!(report.lines(), [format!("conflict: .git/refs/heads/main {reason} {kept}")]);
        assert_eq!(read(&pair.laptop().join(&report.conflicts[0].1)), remote);
        assert_same(&pair);
        assert_eq!(sh(pair.laptop(), BRANCHES), "feature=feature main=here\n");
        assert_eq!(sh(pair.laptop(), &format!("git rev-parse {kept}")), remote);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_that_contains_the_other_wins_unless_that_was_a_reset() {
    let pair = synced("").await;
    let first = "git commit -qm first --allow-empty";
    sh(pair.laptop(), first);
    sh(pair.guest(), &format!("{first}; git commit -qm second --allow-empty"));
    sync_quietly(&pair).await;
    assert_eq!(sh(pair.laptop(), BRANCHES), "feature=feature main=second\n");
    sh(pair.laptop(), "git reset -q HEAD~");
    sh(pair.guest(), "git commit -qm third --allow-empty");
    assert_eq!(pair.pull().await.conflicts.len(), 1);
    assert_eq!(sh(pair.guest(), BRANCHES), "feature=feature main=first\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pruned_branch_survives_if_the_other_side_uses_it() {
    for laptop_prunes in [true, false] {
        let pair = synced("").await;
        let (prunes, works) = sides(&pair, laptop_prunes);
        sh(
            prunes,
            "git branch -qD feature; git reflog expire --expire=now --all; git gc -q --prune=now",
        );
        sh(works, "git switch -q feature");
        sync_quietly(&pair).await;
        assert_eq!(sh(prunes, "git log --format=%s | xargs"), "feature base\n");
    }
}

/// Each script leaves an object that only its own side's index refers to.
const INDEX_ONLY_OBJECTS: [&str; 2] = [
    "git write-tree",
    "printf '100644 %s 2\\tgone\\n' $(echo gone | git hash-object -w --stdin) |
        git update-index --index-info; git rm -q --cached gone",
];

/// Returns a pair in which one side has just pruned the object of the other side's script.
async fn pruned_on_one_side(script: &str, laptop_prunes: bool) -> Pair {
    let pair = synced("").await;
    let (prunes, works) = sides(&pair, laptop_prunes);
    sh(works, "git gc -q; echo staged >library; git add library");
    sync_quietly(&pair).await;

    sh(works, script);
    sync_quietly(&pair).await;
    sh(prunes, "git prune");
    pair
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_leaves_no_index_with_a_missing_object() {
    for script in INDEX_ONLY_OBJECTS {
        for laptop_prunes in [true, false] {
            let pair = pruned_on_one_side(script, laptop_prunes).await;
            sync_quietly(&pair).await;

            let (_, works) = sides(&pair, laptop_prunes);
            assert_eq!(sh(works, "git gc -q; git show :library"), "staged\n");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_killed_at_any_write_of_a_pruning_leaves_no_index_with_a_missing_object() {
    for (script, laptop_prunes) in [(INDEX_ONLY_OBJECTS[0], false), (INDEX_ONLY_OBJECTS[1], true)] {
        for writes in 1.. {
            let pair = pruned_on_one_side(script, laptop_prunes).await;
            let is_interrupted = pair.kill_after(writes, Direction::Down).await.is_none();
            // This waits for the guest's lock, which the killed session's last frames may hold.
            drop(towline_guest_agent::files::close(pair.guest()).await);

            sync_quietly(&pair).await;
            assert!(!pair.state().join("pruned-repositories.v1").exists());
            if !is_interrupted {
                assert!(writes > 2, "the barrier was hardly interrupted");
                break;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stashes_from_both_sides_form_one_list() {
    for format in ref_formats() {
        let pair = synced(format).await;
        sh(pair.laptop(), "echo 1 >shared; git stash -qm here");
        sh(
            pair.guest(),
            "for name in first second; do echo $name >library; git stash -qm $name; done",
        );
        sync_quietly(&pair).await;
        assert_eq!(
            sh(pair.guest(), "git stash list --format=%gs | cut -d' ' -f3 | xargs"),
            "here second first\n"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_branch_whose_name_is_the_directory_of_another_is_a_conflict() {
    let pair = synced("").await;
    sh(pair.laptop(), "git branch fix/one");
    sh(pair.guest(), "git branch fix feature");
    assert_eq!(pair.pull().await.kept_refs.len(), 1);
    assert_same(&pair);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_the_sandbox_is_repaired_and_does_not_spread() {
    let pair = synced("").await;
    let before = super::describe(pair.laptop());
    for name in ["refs/heads/main", "index"] {
        write(&pair.guest().join(".git").join(name), "");
    }
    sync_quietly(&pair).await;
    assert_eq!(super::describe(pair.laptop()), before);

    let dangling = pair.guest().join(".git/refs/heads/dangling");
    write(&dangling, &"1".repeat(40));
    assert!(pair.pull().await.only_there);
    assert_eq!(super::describe(pair.laptop()), before);
    fs::remove_file(dangling).unwrap();
    sync_quietly(&pair).await;
}

/// Earlier releases stored only the bases of files.
#[tokio::test(flavor = "multi_thread")]
async fn the_ancestor_is_inferred_from_the_bases_of_files() {
    let pair = synced("").await;
    fs::remove_dir_all(pair.state().join(crate::REPOSITORIES)).unwrap();
    sh(pair.laptop(), "git branch -qD feature");
    sh(pair.guest(), "git rm -q obsolete; git commit -q --amend -m amended");
    sync_quietly(&pair).await;
    assert_eq!(sh(pair.laptop(), &format!("{BRANCHES}; git status --porcelain")), "main=amended\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_files_of_refs_and_indexes_travel_both_ways() {
    let pair = synced("").await;
    for (name, side) in [("here", pair.laptop()), ("there", pair.guest())] {
        let script = format!(
            "seq -f 'create refs/tags/{name}-%g HEAD' 2000 | git update-ref --stdin; git pack-refs --all
             seq -f \"100644 $(git rev-parse :shared)\t{name}/%g\" 2000 | git update-index --index-info"
        );
        sh(side, &script);
    }
    sync_quietly(&pair).await;
    assert_eq!(sh(pair.laptop(), "git tag | wc -l; git ls-files | wc -l"), "4000\n4003\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_arrive_beside_a_split_index() {
    for splits_on_laptop in [true, false] {
        let pair = synced("").await;
        let (splits, commits) = sides(&pair, splits_on_laptop);
        sh(splits, "git update-index --split-index");
        sync_quietly(&pair).await;
        sh(commits, "echo new >new; git add new; git commit -m new");
        sync_quietly(&pair).await;
        assert_same(&pair);
    }
}

//! Jujutsu, Mercurial, git-annex and others, imitated by the files that they write. The scenario
//! `test_other_repositories.py` runs the real tools.

use towline_filesync::{TreePath, guard};

use super::{accept, held, ref_formats, sh, sync_quietly, synced, try_sh};
use crate::repository_warnings;
use crate::tests::support::{Pair, read, tree, without_root_access, write};

const JUJUTSU: &str = "mkdir -p .jj/repo/op_heads/heads .jj/repo/store .jj/working_copy
    echo '/*' >.jj/.gitignore; printf ../../../.git >.jj/repo/store/git_target
    touch .jj/repo/op_heads/heads/aa .jj/working_copy/tree_state";

const MERCURIAL: &str = "mkdir -p .hg/store/data; echo store >.hg/requires
    echo one >.hg/store/00changelog.i; echo one >.hg/store/data/a.i";

/// Defines `record REF FILE`, which points a ref at the branch `git-annex` with one more file.
const RECORD: &str = r#"record() (
    export GIT_INDEX_FILE=$(mktemp -u); parent=$(git rev-parse -q --verify git-annex || true)
    git read-tree ${parent:---empty}
    git update-index --add --cacheinfo "100644,$(echo $2 | git hash-object -w --stdin),$2"
    git update-ref $1 $(git commit-tree -m update ${parent:+-p $parent} $(git write-tree))
    rm $GIT_INDEX_FILE
)"#;

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

async fn synced_with(init_options: &str, script: &str) -> Pair {
    let pair = synced(init_options).await;
    sh(pair.laptop(), script);
    pair.push().await;
    pair
}

async fn annexed(init_options: &str) -> Pair {
    let script = format!("{RECORD}; mkdir .git/annex; record refs/heads/git-annex trust.log");
    synced_with(init_options, &script).await
}

#[test]
fn settings_and_pointers_are_guarded() {
    let settings = ".jj .jj/repo .jj/repo/config.toml .jj/workspace-config.toml .JJ/repo/Config-Id
        .jj/repo/store/git_target .jj/repo/store/type .jj/repo/store/git/config .jj/.gitignore
        .jj/repo/workspace_store/index a/.hg .hg/hgrc .HG/HGRC .hg/hgrc-not-shared .hg/sharedpath
        .hg/requires .hg/store/requires .hg/histedit-state .hg/store/Undo.BackupFiles .hgsub
        .hg/patches/.hg/hgrc .hg/store/.git/config .sl/config .bzr/branch/branch.conf .pijul/config
        _darcs/prefs/defaults .fslckout _FOSSIL_ .git/annex/journal/remote.log .git/annex/Index
        .git/annex/journal-private/remote.log .git/annex/journal/abc_def_MD5--1.log.web
        .git/annex/objects/aa/bb/MD5--1/MD5--1/config .git/annex/objects/HEAD
        .git/modules/a/annex/journal/remote.log .git/modules/a/annex/config";
    for setting in settings.split_whitespace() {
        assert!(guard::guarded(&path(setting), |_| false).is_some(), "{setting}");
    }

    let data = ".jj/repo/op_store/views/0f .hg/dirstate .hg/store/data/hgrc.i .hgignore .svn/wc.db
        .git/annex/journal/abc_def_MD5--1.log .git/modules/a/annex/journal/abc_def_MD5--1.log
        .git/modules/a/annex .git/modules/a/annex/objects/Z7/PF/MD5--1/MD5--1";
    for file in data.split_whitespace() {
        assert_eq!(guard::guarded(&path(file), |_| false), None, "{file}");
    }
}

#[test]
fn only_links_to_annexed_objects_may_enter_a_repository() {
    let object = ".git/annex/objects/Z7/PF/MD5--1/MD5--1";
    assert_eq!(guard::symlink_held(&path("a"), object.as_bytes()), None);

    for (link, target) in [
        ("a", &format!("../{object}")[..]),
        ("a", &format!("{object}/../../../../../../config")),
        ("a", ".git/annex/objects/Z7/PF/MD5--1"),
        (".git/refs/a", object),
        (".hg/store", "elsewhere"),
        ("a", ".hg/hgrc"),
    ] {
        assert!(guard::symlink_held(&path(link), target.as_bytes()).is_some(), "{link} {target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jujutsu_keeps_the_operations_of_both_sides() {
    let pair = synced_with("", JUJUTSU).await;
    for (side, id) in [(pair.laptop(), "bb"), (pair.guest(), "cc")] {
        sh(side, &format!("cd .jj/repo/op_heads/heads; rm aa; touch {id}"));
        write(&side.join(".jj/working_copy/tree_state"), id);
        write(&side.join(".jj/repo/config-id"), id);
    }
    sync_quietly(&pair).await;

    for (side, id) in [(pair.laptop(), "bb"), (pair.guest(), "cc")] {
        assert_eq!(sh(side, "ls .jj/repo/op_heads/heads"), "bb\ncc\n");
        assert_eq!(read(&side.join(".jj/repo/config-id")), id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_survives_a_sandbox_that_removes_redirects_or_ignores_it() {
    for script in [
        "rm -r .jj",
        "rm -r .jj/repo; echo ../other >.jj/repo",
        // This is how an older guest agent lists the directory.
        "echo '/.jj/*' >.towignore; cd .jj/repo/op_heads/heads; mv aa bb",
    ] {
        let pair = synced_with("", JUJUTSU).await;
        let before = tree(&pair.laptop().join(".jj"));
        sh(pair.guest(), script);
        for _ in 0..3 {
            pair.push().await;
            pair.pull().await;
        }
        assert_eq!(tree(&pair.laptop().join(".jj")), before, "{script}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_repository_arrives_whole_when_it_is_accepted() {
    let pair = synced_with("", "echo '*.i' >.gitignore").await;
    sh(pair.guest(), MERCURIAL);
    assert!(!held(&pair).await.is_empty());
    assert!(!pair.laptop().join(".hg").exists());

    assert_eq!(accept(&pair, vec![path(".hg")]).await.held, []);
    assert_eq!(tree(&pair.laptop().join(".hg")), tree(&pair.guest().join(".hg")));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_histories_of_mercurial_are_not_mixed() {
    let pair = synced_with("", MERCURIAL).await;
    sh(pair.laptop(), "cd .hg/store; echo local | tee -a 00changelog.i data/b.i");
    sh(pair.guest(), "cd .hg/store; echo remote | tee -a 00changelog.i data/a.i data/c.i");
    let before = tree(&pair.laptop().join(".hg"));

    assert_eq!(pair.pull().await.conflicts.len(), 3);
    assert_eq!(tree(&pair.laptop().join(".hg")), before);
    assert_eq!(tree(&pair.guest().join(".hg")), before);
}

#[test]
fn annexed_content_arrives_and_leaves_in_its_read_only_directory() {
    without_root_access(async {
        let pair = Pair::quick();
        write(&pair.laptop().join(".git/annex/keysdb/db"), "local");
        write(&pair.laptop().join(".git/annex/journal/uuid.log"), "laptop");
        pair.push().await;

        let key = ".git/annex/objects/Z7/PF/MD5--1";
        write(&pair.guest().join(key).join("MD5--1"), "result");
        write(&pair.guest().join(".git/annex/keysdb/db"), "remote");
        sh(pair.guest(), &format!("chmod -R a-w {key}; mkdir out; ln -s ../{key}/MD5--1 out/a"));
        assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
        assert_eq!(read(&pair.laptop().join("out/a")), "result");
        assert_eq!(read(&pair.laptop().join(".git/annex/keysdb/db")), "local");

        sh(pair.guest(), &format!("chmod -R u+w {key}; rm -r {key}"));
        assert_eq!(pair.pull().await.lines(), Vec::<String>::new());
        assert!(!pair.laptop().join(key).exists());
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_does_not_overwrite_annexed_content() {
    let pair = Pair::quick();
    let object = ".git/annex/objects/Z7/PF/MD5--1/MD5--1";
    write(&pair.laptop().join(object), "original");
    pair.push().await;

    for content in ["replaced", "longer than before"] {
        write(&pair.guest().join(object), content);
        assert_eq!(held(&pair).await, [(path(object), guard::Held::Git)]);
        assert_eq!(read(&pair.laptop().join(object)), "original");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn location_logs_of_both_sides_are_left_for_git_annex_to_merge() {
    for format in ref_formats() {
        let pair = annexed(format).await;
        sh(pair.laptop(), &format!("{RECORD}; record refs/heads/git-annex remote.log"));
        sh(pair.guest(), &format!("{RECORD}; record refs/heads/git-annex abc/def/MD5--1.log"));
        sh(pair.guest(), "git update-ref refs/annex/last-index HEAD^{tree}");
        sync_quietly(&pair).await;

        assert_eq!(sh(pair.laptop(), "git show-ref git-annex").lines().count(), 2);
        assert!(!try_sh(pair.laptop(), "git show-ref last-index").status.success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_in_any_branch_of_git_annex_wait_until_they_are_accepted() {
    for script in [
        "record refs/heads/git-annex remote.log",
        "record refs/heads/git-annex abc/def/MD5--1.log.web; git pack-refs --all",
        "record refs/remotes/other/git-annex remote.log",
        "record refs/heads/x config.log; git symbolic-ref refs/heads/synced/git-annex refs/heads/x",
        "git replace $(git rev-parse git-annex:trust.log HEAD:shared)",
    ] {
        let pair = annexed("").await;
        let before = sh(pair.laptop(), "git show-ref");
        sh(pair.guest(), &format!("{RECORD}; {script}"));
        assert!(!pair.pull().await.lines().is_empty(), "{script}");
        assert_eq!(sh(pair.laptop(), "git show-ref"), before, "{script}");

        accept(&pair, vec![path(".git/refs/heads/git-annex")]).await;
        assert_ne!(sh(pair.laptop(), "git show-ref"), before, "{script}");
        sync_quietly(&pair).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_branch_of_git_annex_does_not_arrive_as_a_plain_file() {
    let pair = annexed("").await;
    let before = sh(pair.laptop(), "git show-ref");
    sh(pair.guest(), &format!("{RECORD}; record refs/heads/git-annex remote.log"));
    write(&pair.guest().join(".git/reftable/tables.list"), "");

    assert!(!held(&pair).await.is_empty());
    assert_eq!(sh(pair.laptop(), "git show-ref"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_that_does_not_sync_whole_is_named() {
    for (script, named) in [
        (JUJUTSU, None),
        ("mkdir -p .hg/store .svn _darcs .pijul .bzr/repository; echo store >.gitignore", None),
        ("touch .fslckout project.fossil", None),
        ("mkdir ../.hg; git init -q", None),
        ("mkdir -p .jj/repo/store/git; echo '!/.jj/repo/store/git/' >.towignore", None),
        ("mkdir -p .jj/repo/store/git", Some(".jj/repo/store/git")),
        ("mkdir .jj ../main; printf ../../main >.jj/repo", Some(".jj")),
        ("mkdir .hg ../main; printf ../../main >.hg/sharedpath", Some(".hg")),
        ("mkdir .sl; echo .sl >.gitignore", Some("!/.sl")),
        ("mkdir -p .hg/store/data; echo data >.towignore", Some(".hg/store/data")),
        ("mkdir ../.svn", Some(".svn")),
        ("mkdir .bzr", Some(".bzr")),
        ("touch .fslckout", Some(".fslckout")),
    ] {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().canonicalize().unwrap().join("folder");
        std::fs::create_dir(&folder).unwrap();
        sh(&folder, script);

        let warnings = tokio::task::block_in_place(|| repository_warnings(&folder)).concat();
        let is_right = named.map_or(warnings.is_empty(), |path| warnings.contains(path));
        assert!(is_right, "{script}: {warnings}");
    }
}

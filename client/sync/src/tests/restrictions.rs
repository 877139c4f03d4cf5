//! The file rules of a policy between two real trees.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::sync::{Arc, Mutex};

use towline_filesync::TreePath;
use towline_filesync::restrictions::Restrictions;

use super::git::git;
use super::support::{Pair, barrier, barrier_request, read, request, tree, write};
use crate::Direction::{Down, Up};
use crate::{SyncRequest, SyncSession};

/// The current rules; `None` if they cannot be read.
#[derive(Clone, Default)]
struct Policy(Arc<Mutex<Option<Restrictions>>>);

impl Policy {
    fn set(&self, hide: &[&str], read_only: &[&str]) -> &Self {
        let owned = |all: &[&str]| all.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        *self.0.lock().unwrap() = Some(Restrictions::new(&owned(hide), &owned(read_only)).unwrap());
        self
    }

    fn start(&self, pair: &Pair) -> SyncSession {
        let policy = self.clone();
        pair.start_restricted(Arc::new(move || {
            let rules = policy.0.lock().unwrap().clone();
            Box::pin(async move { rules.ok_or_else(|| anyhow::anyhow!("no policy")) })
        }))
    }
}

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_in_the_folder_uncovers_a_hidden_path() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    crate::upload_dependencies(pair.state(), true).unwrap();
    write(&laptop.join(".gitignore"), "node_modules/\n");
    write(&laptop.join(".towignore"), "!data/\nup: up.csv\ndown: dist/\n");
    let hidden = ["src/Data/a", "up.csv", "node_modules/x/b.csv", ".git/c.csv", "dist/d"];
    let visible = ["src/main", "node_modules/x/index.js", ".git/HEAD"];
    hidden.iter().chain(&visible).for_each(|name| write(&laptop.join(name), "mine"));
    let session = Policy::default().set(&["data/", "*.csv"], &["dist/"]).start(&pair);
    let handle = session.handle();
    barrier(&handle, Up).await;
    assert_eq!(hidden.map(|name| guest.join(name).exists()), [false; 5]);
    assert_eq!(visible.map(|name| guest.join(name).exists()), [true; 3]);

    for name in ["up.csv", "new.csv", "dist/d"] {
        write(&guest.join(name), "theirs");
    }
    fs::remove_dir_all(guest.join("src")).unwrap();
    write(&guest.join("src"), "a file in place of the directory");
    barrier(&handle, Down).await;
    let why = SyncRequest { why: Some(path("up.csv")), ..barrier_request(Up) };
    let why = request(&handle, why).await.why.unwrap();
    assert_eq!(why, "stays here: the sandbox's policy hides it");
    assert_eq!(hidden.map(|name| read(&laptop.join(name))), ["mine"; 5]);
    assert!(!laptop.join("new.csv").exists() && !guest.join("src/Data").exists());
    assert_eq!(read(&guest.join("up.csv")), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_path_is_reported_while_git_would_upload_it() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    for name in ["data/committed", "data/staged", "data/untracked", "nested/a.csv", "visible"] {
        write(&laptop.join(name), "mine");
    }
    for (top, name) in [("", "data/committed"), ("nested", "a.csv")] {
        for arguments in [&["init"][..], &["add", name], &["commit", "-m", "first"]] {
            git(&laptop.join(top), arguments);
        }
    }
    let policy = Policy::default();
    let session = policy.set(&["data/", "*.csv"], &[]).start(&pair);
    let handle = session.handle();
    assert_eq!(barrier(&handle, Up).await.exposed, ["data/committed", "nested/a.csv"].map(path));

    git(laptop, &["add", "data/staged", "visible"]);
    policy.set(&["data/"], &["visible"]);
    assert_eq!(barrier(&handle, Up).await.exposed, ["data/committed", "data/staged"].map(path));
    git(laptop, &["add", "data/untracked"]);
    assert_eq!(barrier(&handle, Up).await.exposed.len(), 3);

    policy.set(&["data/", "*.csv", ".git/"], &[]);
    assert_eq!(barrier(&handle, Up).await.exposed, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_to_a_read_only_path_arrives() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    for name in ["ci/edited", "ci/removed", "ci/mode", "ci/both", "a/ci/replaced", "free"] {
        write(&laptop.join(name), "mine");
    }
    let session = Policy::default().set(&[], &["ci/", "/ide/tasks"]).start(&pair);
    barrier(&session.handle(), Up).await;
    session.end().await;

    write(&laptop.join("ci/both"), "mine, and newer");
    let before = [tree(&laptop.join("ci")), tree(&laptop.join("a"))];
    for name in ["ci/edited", "ci/new", "free", "elsewhere/tasks"] {
        write(&guest.join(name), "theirs");
    }
    for name in ["ci/mode", "ci/both"] {
        fs::set_permissions(guest.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::remove_file(guest.join("ci/removed")).unwrap();
    fs::remove_dir_all(guest.join("a")).unwrap();
    for link in ["a", "ide", "elsewhere/ci"] {
        symlink("elsewhere", guest.join(link)).unwrap();
    }
    let session = Policy::default().set(&[], &["ci/", "/ide/tasks"]).start(&pair);
    let accept = ["ci", "a", "ide"].map(path).to_vec();
    request(&session.handle(), SyncRequest { accept, ..barrier_request(Down) }).await;
    assert_eq!([tree(&laptop.join("ci")), tree(&laptop.join("a"))], before);
    assert!(["a", "ide", "elsewhere/ci"].iter().all(|link| !laptop.join(link).is_symlink()));
    assert_eq!(read(&laptop.join("free")), "theirs");
    assert_eq!(read(&guest.join("ci/both")), "mine, and newer");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_rules_applies_to_a_session_and_deletes_nothing() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    let names = ["data/a", "ci/b"];
    names.iter().for_each(|name| write(&laptop.join(name), "mine"));
    let policy = Policy::default();
    let session = policy.set(&[], &[]).start(&pair);
    let handle = session.handle();
    barrier(&handle, Up).await;

    policy.set(&["data/"], &["ci/"]);
    write(&laptop.join("data/later"), "mine");
    barrier(&handle, Up).await;
    assert!(guest.join("data/a").exists() && !guest.join("data/later").exists());
    for directory in ["data", "ci"] {
        fs::remove_dir_all(guest.join(directory)).unwrap();
    }
    barrier(&handle, Down).await;

    policy.set(&[], &[]);
    barrier(&handle, Down).await;
    for name in names.into_iter().chain(["data/later"]) {
        assert_eq!([read(&laptop.join(name)), read(&guest.join(name))], ["mine"; 2]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_syncs_without_the_rules() {
    let pair = Pair::quick();
    write(&pair.laptop().join("a"), "mine");
    let session = Policy::default().start(&pair);
    let done = session.handle().request(barrier_request(Up), Arc::new(|_| {})).await;
    let error = format!("{:#}", done.unwrap().unwrap_err());
    assert!(error.contains("file rules of the sandbox's policy: no policy"), "{error}");
    assert!(!pair.guest().join("a").exists());
}

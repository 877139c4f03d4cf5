//! Folders whose watcher loses events, and folders without a watcher.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use towline_filesync::tree::HintSource;

use super::conditions::FaultyWatcher;
use super::support::{Pair, barrier, eventually, read, tree, write};
use crate::{Direction, SyncSession};

/// Syncs files, with a watcher that reports only what the test tells it to.
async fn with_silent_watcher(files: &[(&str, &str)]) -> (Pair, FaultyWatcher, SyncSession) {
    let watcher = FaultyWatcher::new(0, &[100]);
    let pair = Pair::quick().with_hints(watcher.source());
    files.iter().for_each(|(name, text)| write(&pair.laptop().join(name), text));
    let session = pair.start_session(pair.opener());
    // The round after the first barrier scans.
    for _ in 0..2 {
        barrier(&session.handle(), Direction::Up).await;
    }
    (pair, watcher, session)
}

async fn until_it_has(file: &Path, text: &str) {
    eventually(text, || fs::read(file).is_ok_and(|found| found == text.as_bytes())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hint_uploads_its_path_without_a_scan_and_a_barrier_finds_the_rest() {
    let (pair, watcher, session) = with_silent_watcher(&[("lost", "old")]).await;
    write(&pair.laptop().join("lost"), "new");
    write(&pair.laptop().join("new/deep/file"), "hinted");
    watcher.report("new/deep/file");
    until_it_has(&pair.guest().join("new/deep/file"), "hinted").await;
    assert_eq!(read(&pair.guest().join("lost")), "old");
    assert_eq!(barrier(&session.handle(), Direction::Up).await.lines(), [""; 0]);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    session.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_without_a_hint_is_not_taken_for_a_local_edit() {
    let (pair, watcher, session) = with_silent_watcher(&[("d/file", "text")]).await;
    let mode = |side: &Path| fs::metadata(side.join("d")).unwrap().permissions().mode() & 0o777;
    fs::set_permissions(pair.guest().join("d"), fs::Permissions::from_mode(0o700)).unwrap();
    eventually("the mode", || mode(pair.laptop()) == 0o700).await;
    write(&pair.laptop().join("other"), "hinted");
    watcher.report("other");
    until_it_has(&pair.guest().join("other"), "hinted").await;
    assert_eq!([pair.laptop(), pair.guest()].map(mode), [0o700; 2]);
    session.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_cannot_expose_an_ignored_file_whose_hint_was_lost() {
    let (pair, _watcher, session) = with_silent_watcher(&[(".gitignore", "notes\n")]).await;
    write(&pair.laptop().join("notes"), "mine");
    write(&pair.guest().join(".gitignore"), "# nothing\n");
    until_it_has(&pair.laptop().join(".gitignore"), "# nothing\n").await;
    let report = barrier(&session.handle(), Direction::Up).await;
    assert!(!pair.guest().join("notes").exists() && report.kept_back.len() == 1, "{report:?}");
    session.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_whose_hint_was_lost_applies_to_a_hinted_file() {
    for rules in [".gitignore", ".git/info/exclude"] {
        let files = [(".git/HEAD", "ref: refs/heads/main\n"), (rules, "")];
        let (pair, watcher, session) = with_silent_watcher(&files).await;
        write(&pair.laptop().join(rules), "notes\n");
        for name in ["notes", "other"] {
            write(&pair.laptop().join(name), "mine");
            watcher.report(name);
        }
        until_it_has(&pair.guest().join("other"), "mine").await;
        session.end().await;
        assert!(!pair.guest().join("notes").exists(), "{rules}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unwatched_folder_is_polled() {
    let pair =
        Pair::quick().with_hints(HintSource::new(|_, _| Err(io::Error::other("no watcher"))));
    write(&pair.laptop().join("d/gone"), "old");
    let session = pair.start_session(pair.opener());
    assert!(barrier(&session.handle(), Direction::Up).await.unwatched);
    write(&pair.laptop().join("d/new"), "edited");
    until_it_has(&pair.guest().join("d/new"), "edited").await;
    // A deletion waits until the folder is idle, which polls must not prevent.
    fs::remove_file(pair.laptop().join("d/gone")).unwrap();
    eventually("the deletion", || !pair.guest().join("d/gone").exists()).await;
    session.end().await;
}

//! A sandbox that stops or crashes right after a sync, before it was asked to flush its disk.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use tokio::io::{copy_bidirectional, duplex};
use tokio::task::JoinHandle;

use super::support::{Pair, barrier, eventually, framed, read, serve, write};
use crate::Direction;

/// Syncs `notes`, runs a command that changes it, syncs again, and cuts the stream for good.
async fn interrupted(command: impl FnOnce(&Path)) -> Pair {
    let pair = Pair::new();
    write(&pair.laptop().join("notes"), "one");
    pair.push().await;
    let link: Arc<Mutex<Option<JoinHandle<()>>>> = Arc::default();
    let guest = pair.guest().to_owned();
    let opened = link.clone();
    let live = pair.start_session(move |open| {
        let mut opened = opened.lock().unwrap();
        anyhow::ensure!(opened.is_none(), "the sandbox is stopped");
        let (near, mut middle_near) = duplex(1 << 16);
        let (mut middle_far, far) = duplex(1 << 16);
        serve(guest.clone(), open, far);
        *opened = Some(tokio::spawn(async move {
            let _ = copy_bidirectional(&mut middle_near, &mut middle_far).await;
        }));
        Ok(framed(near))
    });
    command(&pair.guest().join("notes"));
    barrier(&live.handle(), Direction::Down).await;
    assert_eq!(read(&pair.laptop().join("notes")), "one two");
    link.lock().unwrap().as_ref().unwrap().abort();
    eventually("the engine ends", || live.has_ended()).await;
    pair
}

fn append(notes: &Path) {
    fs::write(notes, "one two").unwrap();
}

async fn stop(pair: &mut Pair) {
    assert!(towline_guest_agent::files::close(pair.guest()).await.is_some());
    pair.restart_guest();
}

async fn assert_synced(pair: &Pair, text: &str) {
    let report = pair.push().await;
    assert_eq!(report.conflicts, []);
    assert_eq!([pair.laptop(), pair.guest()].map(|side| read(&side.join("notes"))), [text; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_edit_after_a_stop_is_no_conflict() {
    let mut pair = interrupted(append).await;
    stop(&mut pair).await;
    write(&pair.laptop().join("notes"), "one two three");
    assert_synced(&pair, "one two three").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_during_shutdown_is_no_conflict() {
    let mut pair = interrupted(append).await;
    write(&pair.guest().join("notes"), "one two, and goodbye");
    stop(&mut pair).await;
    assert_synced(&pair, "one two, and goodbye").await;
    assert!(!pair.guest().with_file_name("clean-stop.v1").exists(), "a later crash is a crash");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_edit_after_a_crash_that_lost_nothing_is_no_conflict() {
    let mut pair = interrupted(append).await;
    pair.restart_guest();
    write(&pair.laptop().join("notes"), "one two three");
    assert_synced(&pair, "one two three").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_a_crash_rolled_back_is_restored() {
    let old = |notes: &Path| notes.parent().unwrap().with_file_name("old");
    let mut pair = interrupted(|notes| {
        fs::rename(notes, old(notes)).unwrap();
        append(notes);
    })
    .await;
    let notes = pair.guest().join("notes");
    fs::rename(old(&notes), notes).unwrap();
    pair.restart_guest();
    assert_synced(&pair, "one two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_a_crash_tore_does_not_replace_the_local_one() {
    let mut pair = interrupted(append).await;
    let notes = pair.guest().join("notes");
    let time = notes.metadata().unwrap().modified().unwrap();
    fs::write(&notes, [0; 7]).unwrap();
    fs::File::open(&notes).unwrap().set_modified(time).unwrap();
    pair.restart_guest();
    assert_eq!(pair.push().await.conflicts.len(), 1);
    assert_synced(&pair, "one two").await;
}

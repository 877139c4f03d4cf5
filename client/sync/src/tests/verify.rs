//! A verified barrier repairs and counts the changes that no watcher has reported.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use towline_filesync::tree::Calls;

use super::support::{Pair, barrier, barrier_request, read, tree, verify, write};
use crate::Direction;
use crate::engine::verify::METRICS_FILE;
use crate::ledger::Ledger;

/// Changes a file through a name outside its tree, which exists only for that moment.
fn write_unseen(file: &Path, scratch: &Path, text: &str) {
    let link = scratch.join("link");
    fs::hard_link(file, &link).unwrap();
    write(&link, text);
    fs::remove_file(link).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_that_the_watchers_miss_are_repaired_and_counted() {
    let pair = Pair::quick();
    write(&pair.laptop().join("local"), "old");
    write(&pair.laptop().join("remote"), "old");
    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    barrier(&handle, Direction::Up).await;
    verify(&handle).await;
    let metrics = pair.state().with_file_name(METRICS_FILE);
    assert!(!metrics.exists());

    // Without an exact watcher, every barrier scans the local folder.
    let missed = if Calls::selected() == Calls::Portable { 1 } else { 2 };
    for (round, text) in [(1, "newer"), (2, "the newest")] {
        write_unseen(&pair.laptop().join("local"), pair.state(), text);
        write_unseen(&pair.guest().join("remote"), pair.state(), text);
        barrier(&handle, Direction::Down).await;
        assert_ne!(read(&pair.laptop().join("remote")), text, "no watcher has seen the change");
        let state = handle.verify(barrier_request(Direction::Down), Arc::new(|_| {})).await;
        assert_eq!(state.unwrap().unwrap().report.repaired, missed);
        assert_eq!(read(&pair.laptop().join("remote")), text);
        assert_eq!(tree(pair.laptop()), tree(pair.guest()));
        let counter = format!("\ntowline_sync_repairs_total {}\n", round * missed);
        assert!(read(&metrics).ends_with(&counter));
    }
    drop(handle);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_record_of_the_sandbox_is_repaired() {
    let pair = Pair::quick();
    write(&pair.guest().join("kept"), "kept");
    write(&pair.guest().join("lost"), "work");
    pair.pull().await;
    // The client forgets the file, as if the guest had never reported it.
    fs::remove_file(pair.laptop().join("lost")).unwrap();
    let mut ledger = Ledger::open(pair.target(), || {}).unwrap();
    let lost = towline_filesync::TreePath::from_bytes(b"lost").unwrap();
    ledger.set_guest(lost.clone(), None);
    ledger.remove_base(&lost);
    ledger.save().unwrap();
    drop(ledger);

    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    barrier(&handle, Direction::Down).await;
    assert!(!pair.laptop().join("lost").exists());
    let state = handle.verify(barrier_request(Direction::Down), Arc::new(|_| {})).await;
    assert_eq!(state.unwrap().unwrap().report.repaired, 1);
    assert_eq!(read(&pair.laptop().join("lost")), "work");
    drop(handle);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_during_the_scans_are_no_repairs() {
    let pair = Pair::quick();
    let sides = [pair.laptop().join("here"), pair.guest().join("there")];
    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    let writer = tokio::task::spawn_blocking(move || {
        for number in 0..1000 {
            sides.iter().for_each(|side| write(&side.join(format!("{}", number % 50)), "text"));
            std::thread::yield_now();
        }
    });
    while !writer.is_finished() {
        verify(&handle).await;
    }
    verify(&handle).await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    drop(handle);
    live.end().await;
}

//! Large files over failing links: each stream resumes the previous one, and a file that changed in
//! between is sent whole.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use tokio::io::duplex;
use towline_filesync::compression::Decompressor;
use towline_filesync::wire::{self, FilesKind};
use towline_proto::v1::{FilesOpen, FilesOps};

use super::faults::cut_after;
use super::round_trips::plain;
use super::support::{Ends, Pair, framed, serve};
use crate::Direction;

const SIZE: u64 = 8 << 20;
/// The number of bytes after which a stream breaks.
const CUT: u64 = 3 << 20;

/// Returns a large incompressible file. Variants differ in the first byte.
fn long(is_other: bool) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(SIZE).unwrap()];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes[0] ^= u8::from(is_other);
    bytes
}

/// Writes a file; all variants get the same size and time.
fn write(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).unwrap();
    let time = UNIX_EPOCH + Duration::new(1_600_000_000, 5);
    fs::File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
}

/// Returns the source and destination paths of the large file.
fn ends(pair: &Pair, up: bool) -> (&Path, &Path) {
    if up { (pair.laptop(), pair.guest()) } else { (pair.guest(), pair.laptop()) }
}

async fn arrives_over_streams_that_all_break(up: bool) {
    let pair = Pair::quick();
    let (local, remote) = ends(&pair, up);
    write(&local.join("f"), &long(false));
    let streams = Arc::new(AtomicU64::new(0));
    let guest = pair.guest().to_owned();
    let count = streams.clone();
    let direction = if up { Direction::Up } else { Direction::Down };
    let synced = pair.attempt(direction, move |open| {
        count.fetch_add(1, Ordering::Relaxed);
        Ok(cut_after(guest.clone(), open, CUT, up))
    });
    synced.await.unwrap();
    assert!(fs::read(remote.join("f")).unwrap() == long(false), "it is another file");
    let sent = streams.load(Ordering::Relaxed) * CUT;
    assert!(sent < SIZE * 3 / 2, "up to {sent} bytes for {SIZE}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_upload_resumes_across_broken_streams() {
    arrives_over_streams_that_all_break(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_download_resumes_across_broken_streams() {
    arrives_over_streams_that_all_break(false).await;
}

async fn arrives_as_it_is_after_a_cut(up: bool) {
    let pair = Pair::quick();
    let (local, remote) = ends(&pair, up);
    write(&local.join("f"), &long(false));
    let streams = AtomicU64::new(0);
    let guest = pair.guest().to_owned();
    let changed = local.join("f");
    let direction = if up { Direction::Up } else { Direction::Down };
    let synced = pair.attempt(direction, move |open| {
        if streams.fetch_add(1, Ordering::Relaxed) == 0 {
            return Ok(cut_after(guest.clone(), open, CUT, up));
        }
        write(&changed, &long(true));
        Ok(cut_after(guest.clone(), open, u64::MAX, up))
    });
    synced.await.unwrap();
    for side in [local, remote] {
        assert!(fs::read(side.join("f")).unwrap() == long(true), "it is of two versions, or old");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_restarts_if_the_file_changed() {
    arrives_as_it_is_after_a_cut(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_restarts_if_the_file_changed() {
    arrives_as_it_is_after_a_cut(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_obsolete_partial_file_is_dropped_by_the_next_batch() {
    let pair = Pair::quick();
    write(&pair.laptop().join("f"), &long(false));
    let streams = AtomicU64::new(0);
    let guest = pair.guest().to_owned();
    let synced = pair.attempt(Direction::Up, move |open| {
        if streams.fetch_add(1, Ordering::Relaxed) > 0 {
            anyhow::bail!("no way");
        }
        Ok(cut_after(guest.clone(), open, CUT, true))
    });
    synced.await.unwrap_err();
    let kept = pair.guest().with_file_name(".tow-stage");
    assert!(kept.exists());
    assert_eq!(fs::read_dir(pair.guest()).unwrap().count(), 0, "it is not visible in the folder");
    fs::remove_file(pair.laptop().join("f")).unwrap();
    write(&pair.laptop().join("g"), b"short");
    pair.push().await;
    let remote = fs::read_dir(pair.guest()).unwrap().map(|item| item.unwrap().file_name());
    assert_eq!(remote.collect::<Vec<_>>(), ["g"]);
    assert!(!kept.exists());
}

/// The ops sent: the count in each frame, and the offset at which the last op's blocks start.
type Changes = Arc<Mutex<Vec<(usize, u64)>>>;

/// Returns a stream that records the uploaded ops.
fn noted(guest: PathBuf, open: FilesOpen, changes: Changes) -> Ends {
    let (near, middle_near) = duplex(64 << 10);
    let (middle_far, far) = duplex(64 << 10);
    serve(guest, open, far);
    let (mut from_laptop, mut to_laptop) = framed(middle_near);
    let (mut from_guest, mut to_guest) = framed(middle_far);
    let up = async move {
        let mut decompressor = Decompressor::new().unwrap();
        while let Ok(Some(frame)) = from_laptop.next().await {
            let said = plain(&mut decompressor, &frame);
            if wire::is(&said, FilesKind::Ops) {
                let FilesOps { ops, .. } = said.decode().unwrap();
                let from = ops.last().map_or(0, |last| last.from);
                changes.lock().unwrap().push((ops.len(), from));
            }
            to_guest.send(&frame).await.unwrap();
        }
        to_guest.finish().await.unwrap();
    };
    let down = async move {
        while let Ok(Some(frame)) = from_guest.next().await {
            if to_laptop.send(&frame).await.is_err() {
                break;
            }
        }
    };
    tokio::spawn(async move { tokio::join!(up, down) });
    framed(near)
}

/// Otherwise the wait for its result would time out while many zeros are read.
#[tokio::test(flavor = "multi_thread")]
async fn queued_edits_are_sent_before_a_large_file_is_read() {
    let pair = Pair::quick();
    write(&pair.laptop().join("a"), b"short");
    write(&pair.laptop().join("f"), &vec![0; usize::try_from(SIZE).unwrap()]);
    let guest = pair.guest().to_owned();
    let changes = Changes::default();
    let note = Arc::clone(&changes);
    let synced =
        pair.attempt(Direction::Up, move |open| Ok(noted(guest.clone(), open, Arc::clone(&note))));
    synced.await.unwrap();
    assert_eq!(*changes.lock().unwrap(), [(1, 0), (1, 0)]);
}

/// Covers the same timeout while a very large file is compared with the sandbox's prefix.
#[tokio::test(flavor = "multi_thread")]
async fn queued_edits_are_sent_before_a_large_prefix_is_verified() {
    let pair = Pair::quick();
    write(&pair.laptop().join("f"), &long(false));
    let streams = AtomicU64::new(0);
    let guest = pair.guest().to_owned();
    let edited = pair.laptop().join("a");
    let changes = Changes::default();
    let note = Arc::clone(&changes);
    let synced = pair.attempt(Direction::Up, move |open| {
        if streams.fetch_add(1, Ordering::Relaxed) == 0 {
            return Ok(cut_after(guest.clone(), open, CUT, true));
        }
        write(&edited, b"short");
        Ok(noted(guest.clone(), open, Arc::clone(&note)))
    });
    synced.await.unwrap();
    let changes = changes.lock().unwrap();
    assert_eq!(changes[0], (1, 0), "the edit: {changes:?}");
    assert!(changes[1].0 == 1 && changes[1].1 > 0, "the rest of the long file: {changes:?}");
}

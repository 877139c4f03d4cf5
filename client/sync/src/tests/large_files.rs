//! Large downloads make progress, send only what this machine lacks, and delay no unrelated barrier.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::duplex;
use towline_filesync::BLOCK;
use towline_proto::v1::FilesOpen;

use super::support::{
    Ends, Pair, Random, barrier, barrier_request, eventually, framed, read, seeds, serve, write,
};
use crate::request::no_progress;
use crate::{Awaited, BarrierOptions, Direction, Report, SyncHandle};

const SIZE: usize = 5 << 20;

/// Returns bytes that neither compress nor repeat.
fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// The guest's end of a link, which counts the bytes that it sends.
#[derive(Default)]
struct Link {
    bytes: AtomicU64,
    streams: AtomicU64,
    /// The streams after the first one stand still.
    is_stalled: AtomicBool,
    /// Each large frame takes a few milliseconds.
    is_slow: AtomicBool,
}

impl Link {
    fn opener(
        self: &Arc<Self>,
        guest: &Path,
    ) -> impl Fn(FilesOpen) -> anyhow::Result<Ends> + Send + Sync + use<> {
        let link = Arc::clone(self);
        let guest = guest.to_owned();
        move |open| Ok(Arc::clone(&link).stream(guest.clone(), open))
    }

    fn stream(self: Arc<Self>, guest: PathBuf, open: FilesOpen) -> Ends {
        let is_first = self.streams.fetch_add(1, Ordering::Relaxed) == 0;
        let (near, middle_near) = duplex(16 << 10);
        let (middle_far, far) = duplex(16 << 10);
        serve(guest, open, far);
        let (mut from_client, mut to_client) = framed(middle_near);
        let (mut from_guest, mut to_guest) = framed(middle_far);

        let sending = tokio::spawn(async move {
            while let Ok(Some(frame)) = from_guest.next().await {
                let is_content = frame.body.len() > BLOCK / 2;
                while is_content && !is_first && self.is_stalled.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                if is_content && self.is_slow.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                self.bytes.fetch_add(frame.body.len() as u64, Ordering::Relaxed);
                let _ = to_client.send(&frame).await;
            }
        });
        tokio::spawn(async move {
            while let Ok(Some(frame)) = from_client.next().await {
                let _ = to_guest.send(&frame).await;
            }
            let _ = to_guest.finish().await;
            sending.abort();
        });
        framed(near)
    }
}

async fn barrier_with(handle: &SyncHandle, direction: Direction, awaited: Awaited) -> Report {
    let options = BarrierOptions { awaited, ..BarrierOptions::default() };
    let state = handle.barrier(barrier_request(direction), options, no_progress()).await;
    state.unwrap().unwrap().report
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_sends_only_the_blocks_that_have_changed() {
    for seed in seeds(3) {
        let mut random = Random::new(seed);
        let pair = Pair::quick();
        let mut content = noise(seed, 40 * BLOCK + random.below(BLOCK));
        fs::write(pair.laptop().join("model"), &content).unwrap();
        pair.push().await;

        // Some blocks are edited or zeroed, and the file grows or shrinks by a few.
        content.resize(content.len() - 2 * BLOCK + random.below(4 * BLOCK), 7);
        for _ in 0..3 {
            let start = random.below(36) * BLOCK;
            if random.below(2) == 0 {
                content[start..start + BLOCK].fill(0);
            } else {
                content[start + random.below(BLOCK)] ^= 1;
            }
        }
        fs::write(pair.guest().join("model"), &content).unwrap();

        let link = Arc::new(Link::default());
        pair.attempt(Direction::Down, link.opener(pair.guest())).await.unwrap();
        assert!(fs::read(pair.laptop().join("model")).unwrap() == content, "seed {seed}");
        let sent = link.bytes.load(Ordering::Relaxed);
        assert!(sent < 6 * BLOCK as u64, "seed {seed}: {sent} bytes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_rewritten_faster_than_it_downloads_arrives_whole() {
    for saves_by_rename in [false, true] {
        let pair = Pair::quick();
        let link = Arc::new(Link { is_slow: true.into(), ..Link::default() });
        let live = pair.start_session(link.opener(pair.guest()));
        barrier(&live.handle(), Direction::Up).await;

        // Each version has its number at both ends, and noise in between.
        let file = pair.guest().join("last.pt");
        let new = if saves_by_rename { pair.guest().with_file_name("new") } else { file.clone() };
        let is_done = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&is_done);
        let job = std::thread::spawn(move || {
            for version in (1..).take_while(|_| !should_stop.load(Ordering::Relaxed)) {
                fs::write(&new, [&u64::to_le_bytes(version)[..], &noise(version, SIZE)].concat())
                    .unwrap();
                fs::rename(&new, &file).unwrap();
                std::thread::sleep(Duration::from_millis(100));
            }
        });

        let local = pair.laptop().join("last.pt");

        // A job that writes in place leaves an empty file for a moment, which syncs like any small one.
        let arrived = std::sync::OnceLock::new();
        eventually("a version arrives", || {
            let bytes = fs::read(&local).unwrap_or_default();
            !bytes.is_empty() && arrived.set(bytes).is_ok()
        })
        .await;
        let bytes = arrived.get().unwrap();
        let (version, content) = bytes.split_first_chunk().unwrap();
        assert!(content == noise(u64::from_le_bytes(*version), SIZE), "it is torn");

        is_done.store(true, Ordering::Relaxed);
        job.join().unwrap();
        barrier(&live.handle(), Direction::Down).await;
        assert!(fs::read(&local).unwrap() == fs::read(pair.guest().join("last.pt")).unwrap());
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_waits_only_for_the_large_files_that_came_after_its_start() {
    let pair = Pair::quick();
    let link = Arc::new(Link { is_stalled: true.into(), ..Link::default() });
    let live = pair.start_session(link.opener(pair.guest()));
    let handle = live.handle();
    barrier(&handle, Direction::Up).await;
    fs::write(pair.guest().join("of-the-job"), noise(1, SIZE)).unwrap();
    eventually("its download begins", || link.streams.load(Ordering::Relaxed) > 1).await;

    write(&pair.laptop().join("edit"), "edited");
    let before = barrier_with(&handle, Direction::Up, Awaited::Nothing).await;
    assert_eq!(read(&pair.guest().join("edit")), "edited");
    assert!(before.lines()[0].starts_with("still downloading: of-the-job"), "{before:?}");

    fs::write(pair.guest().join("of-the-command"), noise(2, SIZE)).unwrap();
    let unrelated = BTreeSet::from_iter(before.downloading);
    barrier_with(&handle, Direction::Down, Awaited::AllBut(unrelated)).await;
    assert!(fs::read(pair.laptop().join("of-the-command")).unwrap() == noise(2, SIZE));
    assert!(!pair.laptop().join("of-the-job").exists());

    // A barrier that needs the file takes the download over.
    assert_eq!(barrier(&handle, Direction::Down).await.lines(), [""; 0]);
    assert!(fs::read(pair.laptop().join("of-the-job")).unwrap() == noise(1, SIZE));
    drop(handle);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_of_a_save_does_not_replace_a_complete_file() {
    let pair = Pair::quick();
    fs::write(pair.guest().join("last.pt"), noise(1, SIZE)).unwrap();
    pair.pull().await;

    let saving = fs::File::create(pair.guest().join("last.pt")).unwrap();
    let content = noise(2, SIZE);
    saving.write_all_at(&content[..SIZE / 2], 0).unwrap();
    let report = pair.pull().await;
    assert_eq!(report.lines(), ["not synced yet: last.pt (open for writing in the sandbox)"]);
    assert!(fs::read(pair.laptop().join("last.pt")).unwrap() == noise(1, SIZE));

    saving.write_all_at(&content, 0).unwrap();
    drop(saving);
    pair.pull().await;
    assert!(fs::read(pair.laptop().join("last.pt")).unwrap() == content);
}

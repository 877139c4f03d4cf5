//! Round trips between the two ends, and redundant messages.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tokio::io::duplex;
use tokio::sync::Notify;
use towline_filesync::compression::Decompressor;
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{Entry, Kind, Stamp, TreePath, entry};
use towline_proto::frame::Frame;
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::{self, FilesOpen, files_op::What};

use super::support::{Ends, Pair, barrier, eventually, framed, read, serve};
use crate::Direction;

const FILES: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn new_files_of_one_size_and_time_that_differ_are_a_conflict() {
    let pair = Pair::new();
    let time = UNIX_EPOCH + Duration::new(1_600_000_000, 123_456_789);
    for (side, text) in [(pair.laptop(), "mine"), (pair.guest(), "your")] {
        fs::write(side.join("f"), text).unwrap();
        fs::File::options().write(true).open(side.join("f")).unwrap().set_modified(time).unwrap();
    }
    let report = pair.pull().await;
    assert_eq!(report.conflicts.len(), 1, "{report:?}");
    assert_eq!(read(&pair.laptop().join(&report.conflicts[0].1)), "your");
    assert_eq!(read(&pair.guest().join("f")), "mine");
}

#[tokio::test(flavor = "multi_thread")]
async fn comparisons_are_pipelined_and_miss_no_concurrent_change() {
    let pair = Pair::new();
    for number in 0..FILES {
        let time = UNIX_EPOCH + Duration::from_secs(1_600_000_000 + number as u64);
        for side in [pair.laptop(), pair.guest()] {
            let path = side.join(format!("f{number:02}"));
            fs::write(&path, "the same").unwrap();
            fs::File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
        }
    }
    let guest = pair.guest().to_owned();
    let live = pair.start_session(move |open| {
        let (near, middle_near) = duplex(64 << 10);
        let (middle_far, far) = duplex(64 << 10);
        serve(guest.clone(), open, far);
        tokio::spawn(between(framed(middle_near), framed(middle_far), guest.join("f00")));
        Ok(framed(near))
    });
    let handle = live.handle();
    let made = tokio::time::timeout(Duration::from_secs(30), barrier(&handle, Direction::Up));
    let report = made.await.expect("each file waits for the one before");
    assert_eq!((report.went_up, report.conflicts.len()), (0, 0), "{report:?}");
    let edited = pair.laptop().join("f00");
    eventually("the edit arrives", || read(&edited) == "edited there").await;
    drop(handle);
    live.end().await;
}

/// Proxies both ends. Content requests are held until half have arrived. The first is then
/// forwarded; the rest wait until it is answered, its file is edited, and the client is notified.
async fn between(laptop: Ends, guest: Ends, edited: PathBuf) {
    let (mut from_laptop, mut to_laptop) = laptop;
    let (mut from_guest, mut to_guest) = guest;
    let found = Notify::new();
    let news = Notify::new();
    let up = async {
        let mut decompressor = Decompressor::new().unwrap();
        let mut held = Vec::new();
        let mut lookups = 0;
        while let Ok(Some(frame)) = from_laptop.next().await {
            let is_lookup = wire::is(&plain(&mut decompressor, &frame), FilesKind::Lookup);
            lookups += usize::from(is_lookup);
            held.push(frame);
            if is_lookup && lookups < FILES / 2 {
                continue;
            }
            if is_lookup && lookups == FILES / 2 {
                to_guest.send(&held.remove(0)).await.unwrap();
                found.notified().await;
                fs::write(&edited, "edited there").unwrap();
                news.notified().await;
            }
            for frame in held.drain(..) {
                to_guest.send(&frame).await.unwrap();
            }
        }
        to_guest.finish().await.unwrap();
    };
    let down = async {
        let mut decompressor = Decompressor::new().unwrap();
        while let Ok(Some(frame)) = from_guest.next().await {
            let said = plain(&mut decompressor, &frame);
            if to_laptop.send(&frame).await.is_err() {
                break;
            }
            if wire::is(&said, FilesKind::Found) {
                found.notify_one();
            }
            if wire::is(&said, FilesKind::News) {
                news.notify_one();
            }
        }
    };
    tokio::join!(up, down);
}

pub(super) fn plain(decompressor: &mut Decompressor, frame: &Frame) -> Frame {
    if wire::is(frame, FilesKind::Packed) {
        decompressor.decompress(frame).unwrap()
    } else {
        frame.clone()
    }
}

/// A stream to a guest end after the handshake.
struct Greeted(Ends);

impl Greeted {
    async fn new(root: &Path) -> Self {
        let (near, far) = duplex(64 << 10);
        let open =
            FilesOpen { session_id: vec![1; 16], protocol: GUEST_PROTOCOL, ..FilesOpen::default() };
        serve(root.to_owned(), open, far);
        let mut greeted = Self(framed(near));
        let hello =
            v1::FilesHello { protocol: GUEST_PROTOCOL, live: true, ..v1::FilesHello::default() };
        greeted.say(FilesKind::Hello, &hello).await;
        assert!(wire::is(&greeted.hear().await, FilesKind::Ready));
        greeted
    }

    async fn say(&mut self, kind: FilesKind, message: &impl prost::Message) {
        let (_, writer) = &mut self.0;
        writer.send(&wire::frame(kind, message)).await.unwrap();
    }

    async fn hear(&mut self) -> Frame {
        let (reader, _) = &mut self.0;
        reader.next().await.unwrap().unwrap()
    }

    /// Returns all notifications up to the end of a listing, and its index.
    async fn scan(
        &mut self,
        known: Option<v1::FilesIndex>,
    ) -> (BTreeSet<TreePath>, v1::FilesIndex) {
        self.say(FilesKind::Scan, &v1::FilesScan { known, ..v1::FilesScan::default() }).await;
        let mut reported = BTreeSet::new();
        loop {
            let frame = self.hear().await;
            let entries = if wire::is(&frame, FilesKind::Scanned) {
                let scanned: v1::FilesScanned = frame.decode().unwrap();
                return (reported, scanned.index.unwrap());
            } else if wire::is(&frame, FilesKind::News) {
                frame.decode::<v1::FilesNews>().unwrap().entries.unwrap_or_default()
            } else {
                wire::expect(&frame, FilesKind::Entries, "ENTRIES").unwrap()
            };
            reported
                .extend(wire::entries(entries.changed).unwrap().into_iter().map(|(path, _)| path));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guest_echoes_uploads_only_if_results_may_have_been_lost() {
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path().join("folder");
    fs::create_dir(&folder).unwrap();
    let path = |name: &str| TreePath::from_bytes(name.as_bytes()).unwrap();
    let put = |name: &str| {
        let stamp = Stamp { size: 4, mtime_ns: 1_600_000_000_000_000_005, ..Stamp::default() };
        let new = Entry { stamp, ..Entry::new(Kind::File, 0o644) };
        v1::FilesOp {
            expected: Some(entry::nothing(&path(name))),
            what: Some(What::Put(new.to_wire(&path(name)))),
            inline: b"text".to_vec(),
            streamed: false,
            ..v1::FilesOp::default()
        }
    };
    let mut laptop = Greeted::new(&folder).await;
    let (_, empty) = laptop.scan(None).await;
    let ops = v1::FilesOps { ops: vec![put("a"), put("b")], last: true };
    laptop.say(FilesKind::Ops, &ops).await;
    assert!(wire::is(&laptop.hear().await, FilesKind::Results));
    fs::write(folder.join("made"), "by a command").unwrap();
    let (reported, _) = laptop.scan(Some(empty.clone())).await;
    assert_eq!(reported, BTreeSet::from([path("made")]));

    let mut again = Greeted::new(&folder).await;
    let (reported, _) = again.scan(Some(empty)).await;
    assert_eq!(reported, BTreeSet::from(["a", "b", "made"].map(path)));
}

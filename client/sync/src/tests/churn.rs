//! Both sides create, replace, rename and delete their own files, symlinks and directories during
//! continuous sync, as builds do. No conflict occurs, and no deleted file reappears.
#![allow(clippy::print_stderr, reason = "prints the seed of a failure")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use towline_filesync::TreePath;
use towline_filesync::wire::{self, FilesKind};
use towline_proto::frame::Frame;
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1;

use super::support::{Ends, Pair, Random, barrier, first_seeds, number, tree};
use crate::Direction;

const SEEDS: u64 = 6;
const STEPS: u32 = 300;

#[tokio::test(flavor = "multi_thread")]
async fn edits_to_disjoint_files_never_conflict() {
    for seed in first_seeds(number("TOWLINE_CHURN_SEEDS").unwrap_or(SEEDS)) {
        let pair = Pair::quick();
        let live = pair.start_session(pair.opener());
        barrier(&live.handle(), Direction::Up).await;
        let owners = [("here", pair.laptop()), ("there", pair.guest())];
        let work = owners.map(|(name, side)| {
            let random = Random::new(seed * 2 + u64::from(name == "here"));
            let side = side.to_owned();
            tokio::task::spawn_blocking(move || churn(random, &side.join(name)))
        });
        for work in work {
            work.await.unwrap();
        }
        let wanted = owners.map(|(name, side)| tree(&side.join(name)));
        let report = barrier(&live.handle(), Direction::Down).await;
        eprintln!("seed {seed}: {} up, {} down", report.went_up, report.came_down);
        assert!(report.conflicts.is_empty(), "{:?}", report.conflicts);
        assert!(report.unsettled.is_empty(), "{:?}", report.unsettled);
        for side in [pair.laptop(), pair.guest()] {
            let found = owners.map(|(name, _)| tree(&side.join(name)));
            assert_eq!(found, wanted, "{}", side.display());
        }
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_downloaded_file_that_no_scan_has_seen_is_reported_as_deleted() {
    let pair = Pair::quick();
    let open = v1::FilesOpen { protocol: GUEST_PROTOCOL, ..Default::default() };
    let mut stream = pair.opener()(open).unwrap();
    ask(&mut stream, FilesKind::Hello, &v1::FilesHello::default(), FilesKind::Ready).await;
    let scan = v1::FilesScan::default();
    let frames = ask(&mut stream, FilesKind::Scan, &scan, FilesKind::Scanned).await;
    let scanned: v1::FilesScanned = frames.last().unwrap().decode().unwrap();

    let path = wire::path(&TreePath::from_bytes(b"brief").unwrap());
    fs::write(pair.guest().join("brief"), "text").unwrap();
    let get = v1::FilesGet { paths: vec![path.clone()], ..Default::default() };
    ask(&mut stream, FilesKind::Get, &get, FilesKind::Contents).await;
    fs::remove_file(pair.guest().join("brief")).unwrap();

    let scan = v1::FilesScan { known: scanned.index, ..Default::default() };
    let frames = ask(&mut stream, FilesKind::Scan, &scan, FilesKind::Scanned).await;
    let pages = frames.iter().filter(|frame| wire::is(frame, FilesKind::Entries));
    let unlisted: Vec<_> =
        pages.flat_map(|page| page.decode::<v1::FilesEntries>().unwrap().unlisted).collect();
    assert_eq!(unlisted, [path]);
}

/// Sends a request to the guest, and returns its frames up to the first of the kind `last`.
async fn ask(
    (reader, writer): &mut Ends,
    kind: FilesKind,
    request: &impl prost::Message,
    last: FilesKind,
) -> Vec<Frame> {
    writer.send(&wire::frame(kind, request)).await.unwrap();

    let mut frames = Vec::new();
    while !frames.last().is_some_and(|frame| wire::is(frame, last)) {
        frames.push(reader.next().await.unwrap().unwrap());
    }
    frames
}

fn remove(path: &Path) {
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
}

/// Edits a directory that only this side writes to.
fn churn(mut random: Random, top: &Path) {
    fs::create_dir_all(top).unwrap();
    for number in 0..STEPS {
        let name = |random: &mut Random| {
            let directory = top.join(random.one_of(&["", "d", "d/e"]));
            (directory.join(random.one_of(&["a", "b", "c"])), directory)
        };
        let (path, directory) = name(&mut random);
        // The content often has the same size as before, but always differs.
        let text = format!("{number:04}").repeat(1 + random.below(2));
        match random.below(14) {
            0..4 => {
                fs::create_dir_all(directory).unwrap();
                if !fs::symlink_metadata(&path).is_ok_and(|found| found.is_file()) {
                    remove(&path);
                }
                fs::write(path, text).unwrap();
            }
            4..6 => drop(fs::remove_file(path)),
            6 | 7 => {
                fs::create_dir_all(directory).unwrap();
                drop(fs::rename(name(&mut random).0, path));
            }
            8 => {
                fs::create_dir_all(&directory).unwrap();
                let new = directory.join("new");
                fs::write(&new, text).unwrap();
                if path.is_dir() {
                    remove(&path);
                }
                fs::rename(new, path).unwrap();
            }
            9 | 10 => {
                fs::create_dir_all(directory).unwrap();
                remove(&path);
                std::os::unix::fs::symlink(text, path).unwrap();
            }
            11 | 12 => {
                remove(&path);
                fs::create_dir_all(&path).unwrap();
                fs::write(path.join("inner"), text).unwrap();
            }
            _ => drop(fs::remove_dir_all(top.join("d"))),
        }
        std::thread::sleep(Duration::from_millis([0, 0, 1, 3, 20][random.below(5)]));
    }
}

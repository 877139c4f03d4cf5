//! Resumed transfers, including files that change between the two streams.

use std::fs;

use super::*;
use crate::content::BLOCK;
use crate::tree::{FileReader, Outcome, Root};
use crate::wire::{self, ReceivedPrefix};

const SIZE: usize = 20 * BLOCK + 5;

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

/// Creates a folder with a large file `f` whose blocks all differ.
fn folder() -> (tempfile::TempDir, Root, Vec<u8>) {
    let scratch = tempfile::tempdir().unwrap();
    let bytes: Vec<u8> = (0..SIZE).map(|at| u8::try_from(at / 5 % 251).unwrap()).collect();
    fs::write(scratch.path().join("f"), &bytes).unwrap();
    let root = Root::open(scratch.path()).unwrap();
    (scratch, root, bytes)
}

/// Reads `f` for a receiver that has this prefix. Returns the offset of each block sent.
fn given(root: &Root, has: &ReceivedPrefix, mut take: impl FnMut(u64, &[u8])) -> Vec<u64> {
    let mut starts = Vec::new();
    let mut reading = FileReader::open(root, &path("f")).unwrap();
    reading.pass_over(has, |_| {}).unwrap();
    let read = reading.blocks(|_, start, block| {
        starts.push(start);
        take(start, block);
        Ok(())
    });
    assert!(!read.unwrap().changed);
    starts
}

/// Counts the staged files of a folder, excluding `.gitignore`.
fn staged(scratch: &tempfile::TempDir) -> usize {
    let stages = fs::read_dir(scratch.path().join(".tow-stage")).into_iter().flatten().flatten();
    let files = stages.flat_map(|stage| fs::read_dir(stage.path()).unwrap().flatten());
    files.filter(|file| file.file_name() != ".gitignore").count()
}

#[test]
fn a_partial_file_is_retained_and_resumed() {
    let (scratch, root, bytes) = folder();
    let stamp = root.stat(&path("f")).unwrap().unwrap().stamp;
    let mut stage = Stage::open(&root, None, false).unwrap();
    let mut part = stage.part(SIZE as u64).unwrap();
    for (number, block) in bytes.chunks(BLOCK).take(12).enumerate() {
        part.block((number * BLOCK) as u64, block).unwrap();
    }
    let mut parts = Parts::default();
    parts.keep(path("g"), stamp, part, stage);
    assert_eq!(staged(&scratch), 1, "crash cleanup can find it");

    let has = wire::received_prefixes(parts.to_wire()).unwrap().remove(&path("g")).unwrap();
    assert_eq!(has.bytes, 12 * BLOCK as u64);
    let mut stage = Stage::open(&root, None, false).unwrap();
    assert_eq!(staged(&scratch), 1, "it is in use");
    let mut part = parts.take(&path("g"), stamp, has.bytes, &mut stage).unwrap().unwrap();
    let starts = given(&root, &has, |start, block| {
        if !block.is_empty() {
            part.block(start, block).unwrap();
        }
    });
    assert_eq!((starts[0], starts.len()), (has.bytes, 1 + 9), "the prefix's end, then the rest");
    let (file, content) = part.into_file();
    assert_eq!(content, ContentId::of(&bytes));
    let staged = stage.finish(file, 0o644, 0).unwrap();
    assert!(matches!(stage.put(&path("g"), staged, None), Ok(Outcome::Done(_))));
    stage.close().unwrap();
    assert_eq!(fs::read(scratch.path().join("g")).unwrap(), bytes);
    assert!(!scratch.path().join(".tow-stage").exists());
}

#[test]
fn a_mismatched_prefix_restarts_the_transfer() {
    let (_scratch, root, bytes) = folder();
    let stamp = root.stat(&path("f")).unwrap().unwrap().stamp;
    let first = |length: usize| ReceivedPrefix {
        stamp,
        bytes: length as u64,
        content: ContentId::of(&bytes[..length.min(SIZE)]),
    };
    let begins_at = |has: &ReceivedPrefix| given(&root, has, |_, _| {})[0];
    assert_eq!(begins_at(&first(BLOCK)), BLOCK as u64);
    assert_eq!(given(&root, &first(SIZE), |_, _| {}), [SIZE as u64], "all of it is there");
    let other = ContentId::of(b"other");
    let newer = Stamp { ctime_ns: stamp.ctime_ns + 1, ..stamp };
    for wrong in [
        ReceivedPrefix { content: other, ..first(BLOCK) },
        ReceivedPrefix { stamp: newer, ..first(BLOCK) },
        ReceivedPrefix { bytes: u64::MAX, ..first(SIZE) },
        first(BLOCK + 1),
        first(0),
    ] {
        assert_eq!(begins_at(&wrong), 0, "{wrong:?}");
    }
}

#[test]
fn partial_files_are_bounded_and_resume_once_per_version() {
    let (scratch, root, _) = folder();
    let mut parts = Parts::default();
    let keep = |parts: &mut Parts, name: &str, size| {
        let mut stage = Stage::open(&root, None, false).unwrap();
        let mut part = stage.part(size).unwrap();
        part.block(0, &[1; BLOCK]).unwrap();
        parts.keep(path(name), Stamp::default(), part, stage);
    };
    let mut next = Stage::open(&root, None, false).unwrap();
    let mut take = |parts: &mut Parts, name: &str, stamp, from| {
        parts.take(&path(name), stamp, from, &mut next).unwrap().is_some()
    };
    let stamp = Stamp::default();
    let length = BLOCK as u64;
    keep(&mut parts, "a", RESUMABLE_BYTES_MIN);
    assert!(take(&mut parts, "a", stamp, length) && !take(&mut parts, "a", stamp, length));
    for (stamp, from) in [(Stamp { size: 1, ..stamp }, length), (stamp, 0)] {
        keep(&mut parts, "a", RESUMABLE_BYTES_MIN);
        assert!(!take(&mut parts, "a", stamp, from));
        assert!(parts.to_wire().is_empty(), "it is another file by now");
    }
    keep(&mut parts, "a", RESUMABLE_BYTES_MIN - 1);
    assert!(parts.to_wire().is_empty(), "a small file is not retained");
    for number in 0..2 * PARTS_MAX {
        keep(&mut parts, &format!("{number}"), RESUMABLE_BYTES_MIN);
    }
    assert_eq!(parts.to_wire().len(), PARTS_MAX);
    assert!(take(&mut parts, "7", stamp, length), "the newest");
    drop((parts, next));
    assert!(!scratch.path().join(".tow-stage").exists(), "nothing is left");
}

#[test]
fn a_deleted_partial_file_is_not_resumed() {
    let (scratch, root, _) = folder();
    let mut stage = Stage::open(&root, None, false).unwrap();
    let mut part = stage.part(RESUMABLE_BYTES_MIN).unwrap();
    part.block(0, &[1; BLOCK]).unwrap();
    let mut parts = Parts::default();
    parts.keep(path("g"), Stamp::default(), part, stage);
    fs::remove_dir_all(scratch.path().join(".tow-stage")).unwrap();
    let mut stage = Stage::open(&root, None, false).unwrap();
    assert!(parts.take(&path("g"), Stamp::default(), BLOCK as u64, &mut stage).is_err());
    assert!(parts.to_wire().is_empty());
}

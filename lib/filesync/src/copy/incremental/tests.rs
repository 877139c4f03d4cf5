use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use tempfile::{TempDir, tempdir};
use towline_proto::v1::copy_step::Step;
use towline_proto::v1::{self, CopyBlock, CopyFileEnd, CopyIndexes, CopyListing};

use super::*;
use crate::content::{BLOCK, ContentId};
use crate::copy::{CopyError, Destination, Source};
use crate::restrictions::Restrictions;
use crate::tree::Root;

/// The number of blocks of a large file.
const LARGE: usize = 40;

/// A source and a destination.
struct Pair {
    from: TempDir,
    to: TempDir,
    rules: Restrictions,
}

/// The sender's output. It asks a callback before each write, with the bytes that it has sent.
struct Wire<'a> {
    stream: &'a UnixStream,
    sent: usize,
    before_write: &'a mut (dyn FnMut(usize) -> io::Result<()> + Send),
}

impl Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.before_write)(self.sent)?;
        let written = self.stream.write(&bytes[..bytes.len().min(BLOCK / 3)])?;
        self.sent += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Pair {
    fn new() -> Self {
        Self { from: tempdir().unwrap(), to: tempdir().unwrap(), rules: Restrictions::default() }
    }

    fn source(&self) -> Source {
        Source { root: Root::open(self.from.path()).unwrap(), name: None }
    }

    fn destination(&self) -> Destination {
        Destination { root: Root::open(self.to.path()).unwrap(), only: None, directory_only: false }
    }

    fn sent(&self, name: &str) -> PathBuf {
        self.from.path().join(name)
    }

    fn received(&self, name: &str) -> PathBuf {
        self.to.path().join(name)
    }

    /// Copies, and returns the report and the number of bytes that the sender has sent.
    fn copy(&self) -> (CopyReport, usize) {
        let (report, sent) = self.copy_with(|_| Ok(()));
        (report.unwrap(), sent)
    }

    /// Copies over a connection that breaks after about this many bytes.
    fn copy_until(&self, cut: usize) -> (Result<CopyReport, CopyError>, usize) {
        self.copy_with(|sent| if sent < cut { Ok(()) } else { Err(io::Error::other("cut")) })
    }

    fn copy_with(
        &self,
        mut before_write: impl FnMut(usize) -> io::Result<()> + Send,
    ) -> (Result<CopyReport, CopyError>, usize) {
        let (near, far) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let sender = scope.spawn(move || {
                let mut wire = Wire { stream: &far, sent: 0, before_write: &mut before_write };
                let _ = send(&self.source(), &self.rules, Channel::new(&mut &far, &mut wire));
                wire.sent
            });

            let mut output = BufWriter::new(&near);
            let report =
                receive(&self.destination(), &self.rules, Channel::new(&mut &near, &mut output));
            let _ = near.shutdown(std::net::Shutdown::Both);
            (report, sender.join().unwrap())
        })
    }

    /// Plays a sender's messages to a receiver. Returns the result and all that the receiver said.
    fn receive_steps(&self, steps: Vec<Step>) -> (Result<CopyReport, CopyError>, Vec<u8>) {
        self.receive_bytes(&encode(steps))
    }

    fn receive_bytes(&self, mut bytes: &[u8]) -> (Result<CopyReport, CopyError>, Vec<u8>) {
        let mut output = Vec::new();
        let channel = Channel::new(&mut bytes, &mut output);
        (receive(&self.destination(), &self.rules, channel), output)
    }
}

fn encode(steps: Vec<Step>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for step in steps {
        Channel::new(&mut io::empty(), &mut bytes).send(step).unwrap();
    }
    bytes
}

/// Returns blocks that are each filled with one byte, and a tail.
fn content(blocks: &[u8], tail: usize) -> Vec<u8> {
    let mut parts: Vec<_> = blocks.iter().map(|byte| vec![*byte; BLOCK]).collect();
    parts.push(vec![9; tail]);
    parts.concat()
}

/// Writes a file with a fixed time, so that only its content tells versions apart.
fn write(path: &Path, bytes: &[u8]) -> File {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut file = File::create(path).unwrap();
    file.write_all(bytes).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000)).unwrap();
    file
}

fn names(paths: Option<&CopyPaths>) -> Vec<&str> {
    paths.iter().flat_map(|paths| &paths.first).map(String::as_str).collect()
}

fn entry(path: &str, kind: v1::FileKind, size: usize) -> v1::Entry {
    let path = path.split('/').map(Into::into).collect();
    v1::Entry { path, kind: kind.into(), mode: 0o644, size: size as u64, ..v1::Entry::default() }
}

fn file(path: &str, size: usize) -> v1::Entry {
    entry(path, v1::FileKind::File, size)
}

fn listing(entries: Vec<v1::Entry>) -> Step {
    Step::Listing(CopyListing { entries, last: true, skipped: 0 })
}

/// Returns the messages that send a small file.
fn small_file(path: &str, bytes: &[u8]) -> Vec<Step> {
    vec![
        Step::FileStart(file(path, bytes.len())),
        Step::Block(CopyBlock { offset: 0, data: bytes.to_vec() }),
        Step::FileEnd(CopyFileEnd { hash: ContentId::of(bytes).to_wire(), incomplete: false }),
    ]
}

fn generated_tree() -> impl Strategy<Value = BTreeMap<String, Vec<u8>>> {
    let blocks =
        prop_oneof![prop::collection::vec(0..3_u8, 0..3), prop::collection::vec(0..3_u8, 16..20)];
    let bytes = (blocks, 0..2_usize).prop_map(|(blocks, tail)| content(&blocks, tail * 100));
    prop::collection::btree_map("(d/|d/e/|d-/)?[ab]", bytes, 0..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn cut_copies_leave_whole_files_and_a_last_one_completes_them(
        old in generated_tree(),
        new in generated_tree(),
        cuts in prop::collection::vec(prop_oneof![0..300_usize, 0..30 * BLOCK], 0..4),
    ) {
        let pair = Pair::new();
        for (name, bytes) in &old {
            write(&pair.received(name), bytes);
        }
        for (name, bytes) in &new {
            write(&pair.sent(name), bytes);
        }

        for cut in cuts {
            let _ = pair.copy_until(cut);
            for name in old.keys().chain(new.keys()) {
                let now = fs::read(pair.received(name)).ok();
                let is_new = now.is_some() && now.as_ref() == new.get(name);
                prop_assert!(is_new || now.as_ref() == old.get(name), "{name}");
            }
        }

        let (report, _) = pair.copy();
        for (name, bytes) in &new {
            prop_assert!(fs::read(pair.received(name)).unwrap() == *bytes, "{name}");
        }
        prop_assert!(!pair.received(".tow-stage").exists());

        let (again, sent) = pair.copy();
        prop_assert_eq!((again.files, again.reused_bytes), (report.files, report.bytes));
        prop_assert!(sent < 2000);
    }

    #[test]
    fn a_corrupted_sender_writes_nothing_outside_and_no_wrong_content(
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let pair = Pair::new();
        symlink(pair.from.path(), pair.received("out")).unwrap();
        let entries = vec![entry("ou", v1::FileKind::Directory, 0), file("ou/f", 4)];
        let mut bytes = encode([vec![listing(entries)], small_file("ou/f", b"text")].concat());
        for (index, byte) in edits {
            *index.get_mut(&mut bytes) = byte;
        }

        let _ = pair.receive_bytes(&bytes);

        prop_assert_eq!(fs::read_dir(pair.from.path()).unwrap().count(), 0);
        prop_assert!(!pair.received(".tow-stage").exists());
        prop_assert!(fs::read(pair.received("ou/f")).ok().is_none_or(|bytes| bytes == b"text"));
    }
}

#[test]
fn each_interrupted_copy_adds_to_the_progress() {
    let pair = Pair::new();
    let bytes = content(&[1; LARGE], 5);
    write(&pair.sent("model"), &bytes);

    // The cut at 200 bytes comes while blocks of the earlier attempts are being reused.
    for cut in [11 * BLOCK, 11 * BLOCK, 200, 11 * BLOCK] {
        assert!(pair.copy_until(cut).0.is_err());
        assert!(!pair.received("model").exists());
    }

    let (report, sent) = pair.copy();
    assert!(sent < 11 * BLOCK, "{sent}");
    assert!(report.reused_bytes >= 30 * BLOCK as u64);
    assert!(fs::read(pair.received("model")).unwrap() == bytes);
    assert!(!pair.received(".tow-stage").exists());
}

#[test]
fn a_stale_partial_file_is_removed_and_a_recent_one_blocks_no_other_user() {
    let pair = Pair::new();
    fs::set_permissions(pair.to.path(), fs::Permissions::from_mode(0o1777)).unwrap();
    write(&pair.sent("model"), &content(&[1; LARGE], 0));
    assert!(pair.copy_until(5 * BLOCK).0.is_err());
    fs::remove_file(pair.sent("model")).unwrap();

    pair.copy();
    let stages = pair.received(".tow-stage");
    assert_eq!(fs::metadata(&stages).unwrap().mode() & 0o7777, 0o1777);

    let directory = fs::read_dir(&stages).unwrap().next().unwrap().unwrap().path();
    for item in fs::read_dir(directory).unwrap() {
        write(&item.unwrap().path(), b"old");
    }
    pair.copy();
    assert!(!stages.exists());
}

#[test]
fn only_changed_blocks_are_sent_even_if_size_and_time_are_equal() {
    let pair = Pair::new();
    let mut blocks = [1; LARGE];
    write(&pair.received("model"), &content(&blocks, 0));
    blocks[7] = 2;
    write(&pair.sent("model"), &content(&blocks, 0));

    let (_, sent) = pair.copy();

    assert!(sent < 2 * BLOCK, "{sent}");
    assert!(fs::read(pair.received("model")).unwrap() == content(&blocks, 0));
}

#[test]
fn a_basis_that_changes_meanwhile_costs_only_a_second_transfer() {
    let pair = Pair::new();
    write(&pair.received("model"), &content(&[1; LARGE], 0));
    write(&pair.sent("model"), &content(&[1; LARGE], 1));

    let mut writes = 0;
    let (report, _) = pair.copy_with(|_| {
        // The listing takes two writes, and the third starts the file.
        writes += 1;
        if writes == 3 {
            write(&pair.received("model"), b"edited");
        }
        Ok(())
    });

    assert_eq!(report.unwrap().reused_bytes, 0);
    assert!(fs::read(pair.received("model")).unwrap() == content(&[1; LARGE], 1));
}

#[test]
fn an_unchanged_file_gets_its_mode_and_time_but_another_name_of_it_does_not() {
    let pair = Pair::new();
    for name in ["plain", "linked"] {
        fs::write(pair.received(name), "same").unwrap();
        fs::set_permissions(pair.received(name), fs::Permissions::from_mode(0o600)).unwrap();
        write(&pair.sent(name), b"same");
        fs::set_permissions(pair.sent(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::hard_link(pair.received("linked"), pair.received("other")).unwrap();
    let inode = fs::metadata(pair.received("plain")).unwrap().ino();

    pair.copy();

    for name in ["plain", "linked"] {
        let copy = fs::metadata(pair.received(name)).unwrap();
        assert_eq!((copy.mode() & 0o777, copy.mtime()), (0o755, 1_000_000));
    }
    assert_eq!(fs::metadata(pair.received("plain")).unwrap().ino(), inode);
    assert_eq!(fs::metadata(pair.received("other")).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn an_open_file_may_create_or_extend_a_file_but_not_replace_one() {
    let pair = Pair::new();
    write(&pair.received("checkpoint"), b"complete");
    write(&pair.received("longer"), b"complete");
    write(&pair.received("log"), b"one\n");
    let _writers = [
        write(&pair.sent("checkpoint"), b"comp"),
        write(&pair.sent("longer"), b"half of a larger one"),
        write(&pair.sent("log"), b"one\ntwo\n"),
        write(&pair.sent("new"), b"start"),
    ];
    write(&pair.sent("rest"), b"closed");

    let (report, _) = pair.copy();

    assert_eq!(names(report.kept.as_ref()), ["checkpoint", "longer"]);
    assert_eq!(names(report.incomplete.as_ref()), ["log", "new"]);
    let texts = ["checkpoint", "longer", "log", "new", "rest"]
        .map(|name| fs::read_to_string(pair.received(name)).unwrap());
    assert_eq!(texts, ["complete", "complete", "one\ntwo\n", "start", "closed"]);
}

#[test]
fn a_file_that_is_saved_faster_than_it_is_sent_arrives_complete() {
    for saves_by_rename in [false, true] {
        let pair = Pair::new();
        write(&pair.received("model"), b"old");
        write(&pair.sent("model"), &content(&[1; LARGE], 0));
        let scratch = tempdir().unwrap();
        let is_done = AtomicBool::new(false);

        let report = std::thread::scope(|scope| {
            scope.spawn(|| {
                for version in (2..=u8::MAX).cycle() {
                    let half = content(&[version; LARGE / 2], 0);
                    let path = if saves_by_rename {
                        scratch.path().join("new")
                    } else {
                        pair.sent("model")
                    };
                    let mut file = File::create(&path).unwrap();
                    file.write_all(&half).unwrap();
                    std::thread::sleep(Duration::from_millis(20));
                    file.write_all(&half).unwrap();
                    drop(file);
                    if saves_by_rename {
                        fs::rename(&path, pair.sent("model")).unwrap();
                    }

                    std::thread::sleep(Duration::from_millis(40));
                    if is_done.load(Ordering::Relaxed) {
                        break;
                    }
                }
            });

            let (report, _) = pair.copy_with(|_| {
                std::thread::sleep(Duration::from_millis(3));
                Ok(())
            });
            is_done.store(true, Ordering::Relaxed);
            report.unwrap()
        });

        assert_eq!((report.kept, report.incomplete), (None, None));
        let bytes = fs::read(pair.received("model")).unwrap();
        assert!(bytes == content(&[bytes[0]; LARGE], 0), "by rename: {saves_by_rename}");
        assert!(!pair.sent(".tow-stage").exists());
    }
}

#[test]
fn a_file_that_vanishes_after_the_listing_is_reported() {
    let pair = Pair::new();
    write(&pair.sent("model.tmp"), b"temporary");
    write(&pair.sent("rest"), b"stays");

    let (report, _) = pair.copy_with(|_| {
        let _ = fs::remove_file(pair.sent("model.tmp"));
        Ok(())
    });

    assert_eq!(names(report.unwrap().vanished.as_ref()), ["model.tmp"]);
    assert!(pair.received("rest").exists());
}

#[test]
fn a_tree_may_need_several_listings_and_requests() {
    let pair = Pair::new();
    let deep = vec!["d".repeat(250); 12].join("/");
    for number in 0..400 {
        write(&pair.sent(&format!("{deep}/{number}")), b"small");
    }
    for number in 0..40 {
        for (path, tail) in [(pair.sent("large"), 1), (pair.received("large"), 2)] {
            let file = write(&path.join(number.to_string()), &content(&[1], 0));
            file.set_len((1 << 20) + tail).unwrap();
        }
    }
    symlink("large", pair.sent("link")).unwrap();

    let (report, _) = pair.copy();

    assert_eq!((report.files, report.reused_bytes), (454, 40 * BLOCK as u64));
    assert_eq!(fs::read_dir(pair.received(&deep)).unwrap().count(), 400);
    assert_eq!(fs::read_link(pair.received("link")).unwrap(), Path::new("large"));
}

#[test]
fn restricted_paths_are_neither_sent_nor_written_nor_described() {
    let mut pair = Pair::new();
    pair.rules = Restrictions::new(&["hidden".into()], &["guarded".into()]).unwrap();
    write(&pair.sent("hidden"), b"secret");
    write(&pair.sent("guarded"), b"theirs");
    write(&pair.received("guarded"), b"mine");

    let (report, _) = pair.copy();
    assert_eq!((report.files, report.skipped), (0, 2));
    assert_eq!(fs::read(pair.received("guarded")).unwrap(), b"mine");

    write(&pair.received("hidden"), &content(&[1; LARGE], 0));
    let (_, answer) = pair.receive_steps(vec![listing(vec![file("hidden", LARGE * BLOCK)])]);
    assert_eq!(answer, encode(vec![Step::ListingDone(true)]));
}

#[test]
fn a_receiver_reveals_no_digest_of_a_small_file() {
    let pair = Pair::new();
    write(&pair.received("pin"), b"1234");

    let (_, answer) = pair.receive_steps(vec![listing(vec![file("pin", LARGE * BLOCK)])]);

    assert_eq!(answer, encode(vec![Step::WantFile(0), Step::SendFiles(true)]));
}

#[test]
fn a_hostile_sender_is_refused() {
    let start = Step::FileStart(file("f", 4));
    let wrong_end = Step::FileEnd(CopyFileEnd { hash: vec![0; 32], incomplete: false });
    let reused_block = Step::Block(CopyBlock { offset: u64::MAX, data: Vec::new() });
    let one_file = listing(vec![file("f", 4)]);
    let cases = [
        (vec![listing(vec![file("../f", 1)])], "cannot be a file name"),
        ([vec![listing(vec![file("out/f", 1)])], small_file("out/f", b"x")].concat(), "`out/f`"),
        (vec![listing(vec![file("f", 1), file("f", 1)])], "repeated"),
        (vec![listing(vec![v1::Entry { mode: 0o4755, ..file("f", 1) }])], "mode"),
        (vec![Step::Listing(CopyListing::default())], "empty"),
        ([vec![one_file.clone()], small_file("g", b"text")].concat(), "not requested"),
        (vec![one_file.clone(), Step::FileStart(file("f", 15 << 40))], "free"),
        (vec![one_file.clone(), start.clone(), reused_block], "not a valid block"),
        ([vec![one_file.clone()], vec![start.clone(); 5]].concat(), "out of order"),
        (vec![one_file, start.clone(), wrong_end.clone(), start, wrong_end], "its hash"),
    ];

    for (steps, wanted) in cases {
        let pair = Pair::new();
        symlink(pair.from.path(), pair.received("out")).unwrap();

        let error = pair.receive_steps(steps).0.unwrap_err();

        assert!(error.to_string().contains(wanted), "{error}");
        assert_eq!(fs::read_dir(pair.from.path()).unwrap().count(), 0);
        assert_eq!(fs::read_dir(pair.to.path()).unwrap().count(), 1);
    }
}

#[test]
fn a_hostile_receiver_is_refused() {
    let pair = Pair::new();
    write(&pair.sent("d/f"), b"text");
    let cases = [
        vec![Step::WantFile(0)],
        vec![Step::WantFile(2)],
        vec![Step::WantHashes(CopyIndexes { indexes: vec![1; 4] })],
        vec![Step::WantHashes(CopyIndexes::default())],
        vec![Step::WantFile(1), Step::Signature(vec![1; 17])],
        vec![Step::SendFiles(true)],
    ];

    for steps in cases {
        let bytes = encode(steps);
        let mut input = &bytes[..];
        let mut output = io::sink();

        let error = send(&pair.source(), &pair.rules, Channel::new(&mut input, &mut output));

        let Err(CopyError::Archive(error)) = error else { panic!("{error:?}") };
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}

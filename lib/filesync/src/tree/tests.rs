//! Attacks and races against changes to a real tree.

mod portable;

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use super::*;
use crate::content::{BLOCK, ContentId};

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

struct Scratch {
    dir: tempfile::TempDir,
    root: Root,
    stage: Stage,
}

impl Scratch {
    fn new() -> Self {
        Self::with(Calls::selected(), tempfile::tempdir().unwrap())
    }

    fn with(calls: Calls, dir: tempfile::TempDir) -> Self {
        fs::create_dir(dir.path().join("root")).unwrap();
        fs::create_dir(dir.path().join("outside")).unwrap();
        let root = Root::open_with(&dir.path().join("root"), calls).unwrap();
        let stage = Stage::open(&root, None, false).unwrap();
        Self { dir, root, stage }
    }

    fn at(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join("root").join(name)
    }

    fn outside(&self) -> std::path::PathBuf {
        self.dir.path().join("outside")
    }

    fn staged(&mut self, text: &str) -> Staged {
        let mut file = self.stage.file(text.len() as u64).unwrap();
        if !text.is_empty() {
            file.block(0, text.as_bytes()).unwrap();
        }
        self.stage.finish(file, 0o640, 1_600_000_000_000_000_001).unwrap()
    }

    fn put(&mut self, to: &str, text: &str, expected: Option<&Entry>) -> io::Result<Outcome> {
        let staged = self.staged(text);
        self.stage.put(&path(to), staged, expected)
    }

    fn stat(&self, at: &str) -> Option<Entry> {
        self.root.stat(&path(at)).unwrap()
    }

    /// Closes the stage and checks that nothing is left behind.
    fn close(self) {
        self.stage.close().unwrap();
        assert!(!self.dir.path().join("root/.tow-stage").exists());
        assert_eq!(fs::read_dir(self.dir.path().join("outside")).unwrap().count(), 0);
    }
}

fn is_changed(outcome: &io::Result<Outcome>) -> bool {
    matches!(outcome, Ok(Outcome::Changed(_)))
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

#[test]
fn put_sets_mode_and_time_and_does_not_overwrite() {
    let mut scratch = Scratch::new();
    let Ok(Outcome::Done(Some(done))) = scratch.put("f", "new", None) else { panic!("not put") };
    assert_eq!((done.mode, done.stamp.mtime_ns), (0o640, 1_600_000_000_000_000_001));
    assert!(is_changed(&scratch.put("f", "again", None)));
    assert_eq!(text(&scratch.at("f")), "new");
    scratch.close();
}

#[test]
fn an_edit_that_raced_is_put_back() {
    let mut scratch = Scratch::new();
    fs::write(scratch.at("f"), "old").unwrap();
    let expected = scratch.stat("f").unwrap();
    fs::write(scratch.at("f"), "edited meanwhile").unwrap();
    assert!(is_changed(&scratch.put("f", "theirs", Some(&expected))));
    assert!(is_changed(&scratch.stage.remove(&path("f"), Some(&expected))));
    assert!(is_changed(&scratch.stage.set(&path("f"), 0o777, 0, &expected)));
    assert_eq!(text(&scratch.at("f")), "edited meanwhile");
    fs::remove_file(scratch.at("f")).unwrap();
    assert!(is_changed(&scratch.put("f", "theirs", Some(&expected))), "it vanished");
    assert!(!scratch.at("f").exists());
    let now = scratch.stat("f");
    assert!(now.is_none());
    scratch.close();
}

#[test]
fn an_edit_that_keeps_the_size_and_the_modification_time_is_not_overwritten() {
    for knows_hash in [false, true] {
        let mut tree = Scratch::new();
        tree.put("file", "old", None).unwrap();
        let hash = if knows_hash { content_of(&tree.root, &path("file")).unwrap() } else { None };
        let expected = tree.stat("file").unwrap().with_content(hash);

        // The clock of change times is coarse, so the edit is repeated until that has moved on.
        let modified = fs::metadata(tree.at("file")).unwrap().modified().unwrap();
        while tree.stat("file").unwrap().stamp == expected.stamp {
            let mut file = fs::File::options().write(true).open(tree.at("file")).unwrap();
            file.write_all(b"new").unwrap();
            file.set_modified(modified).unwrap();
        }

        assert!(is_changed(&tree.put("file", "theirs", Some(&expected))));
        assert!(is_changed(&tree.stage.remove(&path("file"), Some(&expected))));
        assert!(is_changed(&tree.stage.set(&path("file"), 0o600, 1, &expected)));
        assert_eq!(text(&tree.at("file")), "new");

        // With its hash, a file whose content is as expected can go whatever its change time is.
        fs::write(tree.at("file"), "old").unwrap();
        let file = fs::File::options().write(true).open(tree.at("file")).unwrap();
        file.set_modified(modified).unwrap();
        drop(file);
        assert_eq!(is_changed(&tree.stage.remove(&path("file"), Some(&expected))), !knows_hash);
        tree.close();
    }
}

#[test]
fn a_file_that_is_open_for_writing_is_left_alone() {
    let mut scratch = Scratch::new();
    fs::write(scratch.at("f"), "old").unwrap();
    let expected = scratch.stat("f");
    let mut writer = fs::OpenOptions::new().append(true).open(scratch.at("f")).unwrap();
    assert!(is_changed(&scratch.put("f", "theirs", expected.as_ref())));
    assert!(is_changed(&scratch.stage.remove(&path("f"), expected.as_ref())));
    let old = expected.as_ref().unwrap();
    assert!(is_changed(&scratch.stage.set(&path("f"), 0o600, 1, old)), "a time would hide an edit");
    let mode_only = scratch.stage.set(&path("f"), 0o600, old.stamp.mtime_ns, old);
    assert!(matches!(mode_only, Ok(Outcome::Done(_))));
    writer.write_all(b", and the user's line").unwrap();
    drop(writer);
    assert_eq!(text(&scratch.at("f")), "old, and the user's line");
    let expected = scratch.stat("f");
    let reader = fs::File::open(scratch.at("f")).unwrap();
    assert!(matches!(scratch.put("f", "theirs", expected.as_ref()), Ok(Outcome::Done(_))));
    drop(reader);
    scratch.close();
}

#[test]
fn a_hash_read_after_an_edit_is_not_cached() {
    let scratch = Scratch::new();
    fs::write(scratch.at("f"), "listed").unwrap();
    let mut listing = Listing::default();
    let options = ScanOptions { git: false, secrets_stay: false, excludes: &[] };
    listing.refresh(&scratch.root, options, &|_| true).unwrap();
    let mut learn = || {
        listing.learn(&scratch.root, &path("f"), content_of(&scratch.root, &path("f")).unwrap());
        listing.scan().entries[&path("f")].content()
    };
    assert_eq!(learn(), Some(ContentId::of(b"listed")));
    fs::write(scratch.at("f"), "edited since").unwrap();
    assert_eq!(learn(), None);
}

#[test]
fn expected_entries_are_replaced_and_removed() {
    let mut scratch = Scratch::new();
    fs::write(scratch.at("f"), "old").unwrap();
    let expected = scratch.stat("f");
    assert!(matches!(scratch.put("f", "new", expected.as_ref()), Ok(Outcome::Done(_))));
    assert_eq!(text(&scratch.at("f")), "new");
    let link = scratch.stage.symlink(b"/anywhere").unwrap();
    let expected = scratch.stat("f");
    assert!(matches!(scratch.stage.put(&path("f"), link, expected.as_ref()), Ok(Outcome::Done(_))));
    let expected = scratch.stat("f");
    assert_eq!(expected.as_ref().unwrap().target(), b"/anywhere");
    assert_eq!(
        scratch.stage.directory(&path("f"), 0o750, expected.as_ref()).unwrap(),
        Outcome::Done(scratch.stat("f"))
    );
    assert_eq!(fs::metadata(scratch.at("f")).unwrap().permissions().mode() & 0o777, 0o750);
    fs::write(scratch.at("f/in"), "").unwrap();
    let expected = scratch.stat("f");
    assert_eq!(scratch.stage.remove(&path("f"), expected.as_ref()).unwrap(), Outcome::NotEmpty);
    assert!(matches!(scratch.put("f", "x", expected.as_ref()), Ok(Outcome::NotEmpty)));
    fs::remove_file(scratch.at("f/in")).unwrap();
    assert!(matches!(scratch.put("f", "x", expected.as_ref()), Ok(Outcome::Done(_))));
    scratch.close();
}

#[test]
fn paths_never_resolve_through_symlinks() {
    let mut scratch = Scratch::new();
    let outside = scratch.outside();
    symlink(&outside, scratch.at("absolute")).unwrap();
    symlink("../outside", scratch.at("relative")).unwrap();
    symlink(".", scratch.at("here")).unwrap();
    symlink("/proc/self/root", scratch.at("magic")).unwrap();
    for parent in ["absolute", "relative", "here", "magic"] {
        let inside = format!("{parent}/x");
        assert!(is_changed(&scratch.put(&inside, "evil", None)), "{parent}");
        assert!(is_changed(&scratch.stage.directory(&path(&inside), 0o755, None)), "{parent}");
        let file = Entry::new(Kind::File, 0o644);
        assert!(is_changed(&scratch.stage.remove(&path(&inside), Some(&file))), "{parent}");
        assert!(scratch.stat(&inside).is_none());
        assert!(read_blocks(&scratch.root, &path(&inside), |_, _, _| Ok(())).is_err());
    }
    assert!(is_changed(&scratch.put("absolute", "evil", None)), "the link itself is not replaced");
    assert!(scratch.at("absolute").is_symlink());
    scratch.close();
}

#[test]
fn swapping_a_parent_for_a_symlink_never_escapes() {
    let mut scratch = Scratch::new();
    let real = scratch.at("d");
    let link = scratch.at("l");
    fs::create_dir(&real).unwrap();
    symlink(scratch.outside(), &link).unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let mut put = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                let flags = rustix::fs::RenameFlags::EXCHANGE;
                rustix::fs::renameat_with(sys::CWD, &real, sys::CWD, &link, flags).unwrap();
            }
        });
        for number in 0..300 {
            put += usize::from(matches!(
                scratch.put(&format!("d/{number}"), "x", None),
                Ok(Outcome::Done(_))
            ));
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    let inside = fs::read_dir(scratch.at("d")).unwrap().count()
        + fs::read_dir(scratch.at("l")).unwrap().count();
    assert_eq!(inside, put);
    scratch.close();
}

#[test]
fn a_stage_that_is_a_symlink_is_refused_and_one_left_behind_is_cleaned() {
    let scratch = Scratch::new();
    let left = scratch.at(".tow-stage/dead");
    fs::create_dir(&left).unwrap();
    fs::write(left.join("1"), "half a file").unwrap();
    let second = Stage::open(&scratch.root, None, false).unwrap();
    assert!(!left.exists());
    second.close().unwrap();
    scratch.close();

    let scratch = tempfile::tempdir().unwrap();
    symlink("/tmp", scratch.path().join(".tow-stage")).unwrap();
    let root = Root::open(scratch.path()).unwrap();
    assert!(Stage::open(&root, None, false).is_err());
}

#[test]
fn a_stage_beside_a_folder_is_never_seen_in_it() {
    let mut scratch = Scratch::new();
    scratch.stage = Stage::open_beside(&scratch.root, None, false).unwrap();
    let staged = scratch.staged("new");
    assert_eq!(fs::read_dir(scratch.at(".")).unwrap().count(), 0);
    assert!(matches!(scratch.stage.put(&path("f"), staged, None), Ok(Outcome::Done(_))));
    let expected = scratch.stat("f");
    assert!(matches!(scratch.put("f", "newer", expected.as_ref()), Ok(Outcome::Done(_))));
    assert_eq!(text(&scratch.at("f")), "newer");
    let expected = scratch.stat("f");
    let removed = scratch.stage.remove(&path("f"), expected.as_ref());
    assert!(matches!(removed, Ok(Outcome::Done(None))));
    let Scratch { dir, stage, .. } = scratch;
    stage.close().unwrap();
    assert!(!dir.path().join(".tow-stage").exists());
}

#[test]
fn an_unrestorable_file_is_at_the_reported_path() {
    let mut scratch = Scratch::new();
    scratch.stage = Stage::open_beside(&scratch.root, None, false).unwrap();
    scratch.staged("somebody's edit");
    scratch.stage.has_stray_file = true;
    let Scratch { dir, stage, .. } = scratch;
    let error = stage.close().unwrap_err().to_string();
    let place = error.split('`').nth(1).unwrap();
    assert_eq!(text(&dir.path().join("root").join(place).join("1")), "somebody's edit");
    assert!(!dir.path().join(".tow-stage").exists());
}

#[test]
fn blocks_must_be_in_order_and_in_bounds() {
    let mut scratch = Scratch::new();
    let size = (3 * BLOCK + 5) as u64;
    let mut file = scratch.stage.file(size).unwrap();
    assert!(file.block(1, &[1; BLOCK]).is_err());
    assert!(file.block(0, &[1; BLOCK - 1]).is_err());
    assert!(file.block(BLOCK as u64, &[1; BLOCK]).is_ok());
    assert!(file.block(0, &[1; BLOCK]).is_err(), "going back");
    assert!(file.block(3 * BLOCK as u64, &[1; 6]).is_err(), "beyond the end");
    assert!(file.block(3 * BLOCK as u64, &[1; 5]).is_ok());
    assert!(file.block(u64::MAX - (u64::MAX % BLOCK as u64), &[1; 5]).is_err());
    let staged = scratch.stage.finish(file, 0o600, 0).unwrap();
    scratch.stage.put(&path("f"), staged, None).unwrap();
    let mut expected = vec![0; 3 * BLOCK + 5];
    expected[BLOCK..2 * BLOCK].fill(1);
    expected[3 * BLOCK..].fill(1);
    assert_eq!(fs::read(scratch.at("f")).unwrap(), expected);
    assert_eq!(content_of(&scratch.root, &path("f")).unwrap(), Some(ContentId::of(&expected)));
    scratch.close();
}

#[test]
fn a_tree_is_removed_without_following_anything() {
    let mut scratch = Scratch::new();
    fs::create_dir_all(scratch.at("d/e/f")).unwrap();
    fs::write(scratch.at("d/e/x"), "").unwrap();
    let kept = scratch.dir.path().join("kept");
    fs::create_dir(&kept).unwrap();
    fs::write(kept.join("precious"), "").unwrap();
    symlink(&kept, scratch.at("d/link")).unwrap();
    scratch.stage.remove_all(&path("d")).unwrap();
    assert!(!scratch.at("d").exists() && kept.join("precious").exists());
    scratch.close();
}

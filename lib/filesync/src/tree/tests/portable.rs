//! Changes with the portable calls, which see open files late.

use proptest::prelude::*;
use towline_test_support::file_systems::{FileSystem, Mount};

use super::*;

/// Replaces or removes files, of which some are opened just before, after the listing of open files
/// was made. They are written to before or after the stage ends. Each write must be at its path or
/// at a reported one, and nothing else may be kept.
fn race_with_writers(
    mut scratch: Scratch,
    files: &[(bool, Option<bool>)],
) -> Result<(), TestCaseError> {
    (0..files.len()).for_each(|at| fs::write(scratch.at(&at.to_string()), "old").unwrap());
    let mut open = Vec::new();
    let mut changed = Vec::new();
    for (at, (is_removed, writes_early)) in files.iter().enumerate() {
        let name = at.to_string();
        let expected = scratch.stat(&name);
        prop_assert!(!scratch.root.is_open_for_writing(&path(&name)));
        let append = |_| fs::File::options().append(true).open(scratch.at(&name)).unwrap();
        let writer = writes_early.map(append);
        let outcome = if *is_removed {
            scratch.stage.remove(&path(&name), expected.as_ref())
        } else {
            scratch.put(&name, "new", expected.as_ref())
        };
        changed.push(is_changed(&outcome));
        match writer {
            Some(mut writer) if *writes_early == Some(true) => writer.write_all(b"+").unwrap(),
            writer => open.extend(writer),
        }
    }
    let rescued = scratch.stage.rescue();
    open.iter_mut().for_each(|writer| writer.write_all(b"+").unwrap());
    for (at, (is_removed, writer)) in files.iter().enumerate() {
        let name = at.to_string();
        let kept = rescued.iter().find(|it| it.path == path(&name));
        let kept = kept.map(|it| text(&scratch.at(&it.kept.to_string())));
        let now = fs::read_to_string(scratch.at(&name)).ok();
        let expected = if changed[at] {
            (Some("old+"), None)
        } else {
            ((!is_removed).then_some("new"), writer.map(|_| "old+"))
        };
        prop_assert_eq!((now.as_deref(), kept.as_deref()), expected, "file {}", at);
    }
    scratch.close();
    Ok(())
}

/// For each file: whether it is removed, and whether its writer, if any, writes early.
fn files() -> impl Strategy<Value = Vec<(bool, Option<bool>)>> {
    prop::collection::vec((any::<bool>(), prop::option::weighted(0.3, any::<bool>())), 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn no_write_is_lost(files in files()) {
        race_with_writers(Scratch::with(Calls::Portable, tempfile::tempdir().unwrap()), &files)?;
    }
}

#[test]
fn no_write_is_lost_without_exchange() {
    let Some(mount) = Mount::new(FileSystem::Ntfs) else { return };
    let files = [(false, Some(true)), (false, None), (false, Some(false)), (true, Some(false))];
    let scratch = Scratch::with(Calls::Portable, tempfile::tempdir_in(mount.path()).unwrap());
    race_with_writers(scratch, &files).unwrap();
}

#[test]
fn small_change_leaves_a_late_writer_its_path() {
    let mut scratch = Scratch::with(Calls::Portable, tempfile::tempdir().unwrap());
    fs::write(scratch.at("log"), "old").unwrap();
    assert!(!scratch.root.is_open_for_writing(&path("log")));
    let _writer = fs::File::options().append(true).open(scratch.at("log")).unwrap();
    let expected = scratch.stat("log");
    assert!(is_changed(&scratch.put("log", "new", expected.as_ref())));
    assert_eq!(text(&scratch.at("log")), "old");
    scratch.close();
}

#[test]
fn closing_names_a_file_that_nobody_asked_about() {
    let mut scratch = Scratch::with(Calls::Portable, tempfile::tempdir().unwrap());
    fs::write(scratch.at("log"), "old").unwrap();
    let expected = scratch.stat("log").unwrap();
    fs::write(scratch.at("log"), "edited").unwrap();
    sys::renameat(&scratch.root.fd, "log", &scratch.stage.fd, "moved").unwrap();
    scratch.stage.delete_later(b"moved".to_vec(), &path("log"), &expected);
    let Scratch { dir, stage, .. } = scratch;
    let error = stage.close().unwrap_err().to_string();
    assert_eq!(text(&dir.path().join("root").join(error.split('`').nth(3).unwrap())), "edited");
}

#[test]
fn replaced_file_keeps_its_attributes() {
    let mut scratch = Scratch::with(Calls::Portable, tempfile::tempdir().unwrap());
    fs::write(scratch.at("f"), "old").unwrap();
    sys::setxattr(scratch.at("f"), "user.tag", b"red", sys::XattrFlags::empty()).unwrap();
    let expected = scratch.stat("f");
    assert!(matches!(scratch.put("f", "new", expected.as_ref()), Ok(Outcome::Done(_))));
    let mut tag = [0; 3];
    sys::getxattr(scratch.at("f"), "user.tag", &mut tag[..]).unwrap();
    assert_eq!((&tag, &*text(&scratch.at("f"))), (b"red", "new"));
    scratch.close();
}

#[cfg(target_os = "linux")]
mod differential {
    use super::*;

    #[derive(Debug, Clone)]
    enum Change {
        File(String),
        Symlink(&'static str),
        Directory,
        Set(u32, i64),
        Remove,
        RemoveAll,
        Flush,
    }

    fn change() -> impl Strategy<Value = (String, Change)> {
        let change = prop_oneof![
            3 => "[xy]{0,3}".prop_map(Change::File),
            2 => prop::sample::select(&["a", "..", ".", "../outside", "/"][..]).prop_map(Change::Symlink),
            4 => Just(Change::Directory),
            2 => (0..0o100u32, 1..9i64).prop_map(|(mode, time)| Change::Set(0o700 | mode, time)),
            1 => Just(Change::Remove),
            1 => Just(Change::RemoveAll),
            1 => Just(Change::Flush),
        ];
        ("[ab](/[ab]){0,2}", change)
    }

    /// Returns whether the change was made, and what is at the path afterwards.
    fn apply(scratch: &mut Scratch, at: &str, change: &Change) -> String {
        let expected = scratch.stat(at);
        let target = path(at);
        let done = |()| Outcome::Done(None);
        let outcome = match (change, expected.as_ref()) {
            (Change::File(text), expected) => scratch.put(at, text, expected),
            (Change::Symlink(to), expected) => {
                let staged = scratch.stage.symlink(to.as_bytes()).unwrap();
                scratch.stage.put(&target, staged, expected)
            }
            (Change::Directory, expected) => scratch.stage.directory(&target, 0o750, expected),
            (Change::Set(mode, time), Some(expected)) => {
                scratch.stage.set(&target, *mode, *time, expected)
            }
            (Change::RemoveAll, Some(_)) => scratch.stage.remove_all(&target).map(done),
            (Change::Flush, Some(_)) => scratch.root.flush(&target).map(done),
            (_, expected) => scratch.stage.remove(&target, expected),
        };
        let outcome = outcome.as_ref().map(std::mem::discriminant).map_err(io::Error::kind);
        let now = scratch.stat(at).map(|it| (it.kind, it.mode, it.stamp.mtime_ns, it.holds));
        format!("{outcome:?} {now:?} {:?}", read_small(&scratch.root, &target, 9).unwrap())
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn both_calls_make_the_same_changes(changes in prop::collection::vec(change(), 1..80)) {
            let mut both = [Calls::Linux, Calls::Portable].map(|calls| {
                let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
                Scratch::with(calls, dir.unwrap())
            });
            for (at, change) in &changes {
                let [linux, portable] = both.each_mut().map(|scratch| apply(scratch, at, change));
                prop_assert_eq!(linux, portable, "{} {:?}", at, change);
            }
            both.into_iter().for_each(Scratch::close);
        }
    }
}

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use towline_filesync::restrictions::Restrictions;
use towline_filesync::{Entry, Kind, TreePath};

use super::base::Base;
use super::changes::{Change, Changes, Mode, Version};
use super::local::Local;
use super::merge::{LocalFile, plan};
use super::{ReviewError, Selection, blocking, text, write};
use crate::target::SyncTarget;

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

fn file(text: Option<&str>) -> Option<Version> {
    text.map(|text| Version::new(Mode::File, text.as_bytes().to_vec()))
}

fn changes(all: &[(&str, Option<&str>, Option<&str>)]) -> Changes {
    let files = all.iter().map(|(name, old, new)| Change::new(path(name), file(*old), file(*new)));
    Changes { files: files.collect(), skipped: Vec::new() }
}

/// Returns the content of `f` after a merge; `Err` for a conflict.
fn merged(now: &Changes, earlier: &Changes, ours: Option<&str>) -> Result<Option<String>, ()> {
    let local = |version| LocalFile { entry: Entry::new(Kind::File, 0o644), version };
    match plan(now, earlier, &Selection::default(), |_| Ok(file(ours).map(local))) {
        Ok(edits) => Ok(edits.first().map_or(ours.map(str::to_owned), |edit| {
            edit.new.as_ref().map(|it| String::from_utf8(it.text().unwrap().to_vec()).unwrap())
        })),
        Err(ReviewError::Conflict(_)) => Err(()),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_local_edit_is_merged_or_conflicts_but_is_never_replaced() {
    let base = Some("a\nb\nc\nd\n");
    for (old, ours, theirs, expected) in [
        (base, base, Some("x\n"), Ok(Some("x\n"))),
        (base, base, None, Ok(None)),
        (base, Some("A\nb\nc\nd\n"), Some("a\nb\nc\nD\n"), Ok(Some("A\nb\nc\nD\n"))),
        (base, Some("A\nb\nc\nd\n"), Some("Z\nb\nc\nd\n"), Err(())),
        (base, Some("A\nb\nc\nd\n"), None, Err(())),
        (base, None, Some("x\n"), Err(())),
        (base, Some("A\nb\nc\nd\n"), Some("a\nb\nc\n\0\n"), Err(())),
        (None, Some("x\n"), Some("x\n"), Ok(Some("x\n"))),
        (None, Some("x\n"), Some("y\n"), Err(())),
    ] {
        let found = merged(&changes(&[("f", old, theirs)]), &Changes::default(), ours);
        assert_eq!(found, expected.map(|it| it.map(str::to_owned)), "{ours:?} {theirs:?}");
    }
}

#[test]
fn changes_can_be_applied_repeatedly() {
    let first = changes(&[("f", Some("0\n"), Some("1\n"))]);
    let second = changes(&[("f", Some("0\n"), Some("2\n"))]);
    assert_eq!(merged(&second, &first, Some("1\n")), Ok(Some("2\n".to_owned())));
    assert_eq!(merged(&first, &first, Some("0\n")), Ok(Some("1\n".to_owned())), "discarded here");
    assert_eq!(merged(&first, &first, Some("3\n")), Ok(Some("3\n".to_owned())), "edited here");
    assert_eq!(
        merged(&Changes::default(), &first, Some("1\n")),
        Ok(Some("1\n".to_owned())),
        "not listed"
    );
    let reverted = super::merge::with_reverts(Changes::default(), &first);
    assert_eq!(merged(&reverted, &first, Some("1\n")), Ok(Some("0\n".to_owned())));
    assert!(super::merge::applied_after(reverted, first.clone(), &Selection::default()).is_empty());
    assert_eq!(merged(&second, &first, Some("3\n")), Err(()));
}

#[test]
fn a_readable_patch_has_no_control_characters() {
    let hostile = changes(&[("a\x1b[2J\n", None, Some("\x1b]0;title\x07\r\u{9b}\u{202e}\n"))]);
    let text = hostile.readable();
    assert!(text.chars().all(|it| it == '\n' || it.is_ascii() && !it.is_control()), "{text:?}");
    assert!(hostile.patch().contains(&0x07), "the exact patch keeps the content");
}

#[test]
fn an_expensive_diff_is_one_rewrite() {
    let old: String = (0..50_000).map(|line| format!("{line}\n")).collect();
    let reversed: String = (0..50_000).rev().map(|line| format!("{line}\n")).collect();
    assert_eq!(text::count(old.as_bytes(), reversed.as_bytes()), (50_000, 50_000));
    let edited = format!("first\n{old}last\n");
    assert_eq!(text::count(old.as_bytes(), edited.as_bytes()), (2, 0));
}

#[tokio::test]
async fn an_edit_during_the_write_undoes_it() {
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path().join("folder");
    fs::create_dir_all(folder.join("gone")).unwrap();
    let before = BTreeMap::from([("a", "1"), ("gone/b", "2"), ("z", "3")]);
    before.iter().for_each(|(name, text)| fs::write(folder.join(name), text).unwrap());
    let target = SyncTarget { folder: folder.clone(), state: scratch.path().join("state") };
    let written = blocking(move || {
        let mut local = Local::scan(&target, Restrictions::default())?;
        let all = changes(&[
            ("a", Some("1"), Some("x")),
            ("gone/b", Some("2"), None),
            ("new/c", None, Some("x")),
            ("z", Some("3"), Some("x")),
        ]);
        let edits = plan(&all, &Changes::default(), &Selection::default(), |it| local.read(it))?;
        fs::write(target.folder.join("z"), "mine").unwrap();
        write::write(&mut local, &edits)
    });
    assert!(matches!(written.await, Err(ReviewError::Raced(raced)) if raced == path("z")));
    let read = |name| fs::read_to_string(folder.join(name)).unwrap();
    assert_eq!([read("a"), read("gone/b"), read("z")], ["1", "2", "mine"]);
    assert!(!folder.join("new").exists());
}

#[tokio::test]
async fn files_of_version_1_stay_readable() {
    let golden = |name| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    let stored = Changes::load(&golden("review-changes-1")).unwrap().unwrap();
    assert_eq!(stored.encode(), fs::read(golden("review-changes-1")).unwrap());
    let listed =
        stored.files.iter().map(|it| (it.path.to_string(), it.status(), it.guarded.is_some()));
    let expected =
        [(".envrc", "added", true), ("data", "deleted", false), ("notes", "modified", false)];
    assert_eq!(
        Vec::from_iter(listed),
        expected.map(|(name, how, held)| (name.to_owned(), how, held))
    );

    let base = Base::open(&golden("review-base-1")).unwrap();
    let empty = tempfile::tempdir().unwrap();
    let target = SyncTarget { folder: empty.path().to_owned(), state: empty.path().join("state") };
    let versions = blocking(move || {
        let local = Local::scan(&target, Restrictions::default()).unwrap();
        base.versions(base.files.keys(), &local)
    });
    let versions = versions.await;
    assert_eq!(versions.get(&path("notes")), file(Some("one\n")).as_ref());
    assert_eq!(versions[&path("link")], Version::new(Mode::Symlink, &b"notes"[..]));
    assert_eq!(versions[&path("data")].bytes, None, "binary content is not stored");
}

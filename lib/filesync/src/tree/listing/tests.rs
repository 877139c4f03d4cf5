//! A refreshed listing equals a new scan after any sequence of edits.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use proptest::prelude::*;
use proptest::test_runner::{TestCaseResult, TestRunner};
use towline_test_support::file_systems::{FileSystem, Mount};

use super::*;
use crate::tree::scan;

const OPTIONS: ScanOptions<'_> =
    ScanOptions { git: true, secrets_stay: true, excludes: b"*.excluded\n" };

#[derive(Debug, Clone)]
enum Edit {
    Write(PathBuf, u8),
    Link(PathBuf),
    /// Copies a file or a directory as hard links.
    HardLink(PathBuf, PathBuf),
    MakeDirectories(PathBuf),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
    Mode(PathBuf, u32),
    Ignore(PathBuf, &'static str),
    /// Refreshes the listing.
    Refresh,
}

const NAMES: &[&str] = &["a", "b", "c", "x.o", ".env", "y.lock", ".git", ".DS_Store"];
const TWINS: &[&str] = &["a", "A", "\u{e9}", "E\u{301}", "x.o", "X.O"];

fn place(names: &'static [&'static str]) -> impl Strategy<Value = PathBuf> {
    let names = prop::collection::vec(prop::sample::select(names), 1..4);
    names.prop_map(|names| names.iter().collect())
}

fn edit(names: &'static [&'static str]) -> impl Strategy<Value = Edit> {
    let place = || place(names);
    let directory = prop::option::weighted(0.8, place()).prop_map(Option::unwrap_or_default);
    let rules = prop::sample::select(vec!["*.o\n", "a\n", "!x.o\n/b/\n", "", "*\n", ".*\nc/\n"]);
    prop_oneof![
        4 => (place(), any::<u8>()).prop_map(|(at, text)| Edit::Write(at, text)),
        1 => place().prop_map(Edit::Link),
        2 => place().prop_map(Edit::MakeDirectories),
        2 => place().prop_map(Edit::Remove),
        3 => (place(), place()).prop_map(|(from, to)| Edit::Rename(from, to)),
        1 => (place(), prop::sample::select(vec![0o700, 0o755])).prop_map(|(at, mode)| Edit::Mode(at, mode)),
        1 => (directory, rules).prop_map(|(at, rules)| Edit::Ignore(at, rules)),
        4 => Just(Edit::Refresh),
    ]
}

/// Writes a file. Most get a unique time in the past, because a recent file is rescanned anyway.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    static TIME: AtomicU64 = AtomicU64::new(1 << 30);
    fs::write(path, bytes)?;
    if bytes.first().is_some_and(|byte| *byte >= 192) {
        return Ok(());
    }
    let time = UNIX_EPOCH + Duration::new(TIME.fetch_add(1, Ordering::Relaxed), 1);
    fs::File::options().write(true).open(path)?.set_modified(time)
}

fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.symlink_metadata()?.is_dir() {
        return fs::hard_link(from, to);
    }
    let names: Vec<_> = fs::read_dir(from)?.flatten().map(|entry| entry.file_name()).collect();
    fs::create_dir(to)?;
    names.iter().try_for_each(|name| link_all(&from.join(name), &to.join(name)))
}

/// Returns whether a copy to `path` would lie in `directory`, also by way of a symlink, and so never end.
fn is_inside(path: &Path, directory: &Path) -> bool {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    parent.zip(directory.canonicalize().ok()).is_some_and(|(parent, top)| parent.starts_with(top))
}

/// Applies an edit, ignoring failures.
fn apply(root: &Path, edit: &Edit) {
    let _ = match edit {
        Edit::Write(at, text) => write(&root.join(at), &[*text; 3]),
        Edit::Link(at) => symlink("a", root.join(at)),
        Edit::HardLink(from, to) if is_inside(&root.join(to), &root.join(from)) => Ok(()),
        Edit::HardLink(from, to) => link_all(&root.join(from), &root.join(to)),
        Edit::MakeDirectories(at) => fs::create_dir_all(root.join(at)),
        Edit::Remove(at) => {
            fs::remove_dir_all(root.join(at)).or_else(|_| fs::remove_file(root.join(at)))
        }
        Edit::Rename(from, to) => fs::rename(root.join(from), root.join(to)),
        Edit::Mode(at, mode) => {
            fs::set_permissions(root.join(at), fs::Permissions::from_mode(*mode))
        }
        Edit::Ignore(at, rules) => write(&root.join(at).join(".gitignore"), rules.as_bytes()),
        Edit::Refresh => Ok(()),
    };
}

/// Builds a tree without excluded paths, as an upload does, and adopts its listing.
fn adopt(folder: &Path, edits: &[Edit]) -> Listing {
    edits.iter().for_each(|edit| apply(folder, edit));
    let root = Root::open(folder).unwrap();
    let listed = scan(&root, OPTIONS, &|_| false).unwrap();
    for path in listed.left.keys().chain(listed.clutter.keys()) {
        apply(folder, &Edit::Remove(path.as_path().into()));
    }
    Listing::adopt(&root, scan(&root, OPTIONS, &|_| false).unwrap().entries).unwrap()
}

/// Clears the fields that depend on timing, and the inodes of directories and symlinks.
fn settled(entries: &BTreeMap<TreePath, Entry>) -> BTreeMap<TreePath, Entry> {
    let settle = |entry: &Entry| {
        let mut entry = Entry { racy: false, ..entry.clone() };
        if entry.kind != Kind::File {
            entry.stamp.inode = 0;
        }
        entry
    };
    entries.iter().map(|(path, entry)| (path.clone(), settle(entry))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn refresh_equals_a_new_scan(
        uploaded in prop::option::of(prop::collection::vec(edit(NAMES), 1..30)),
        edits in prop::collection::vec(edit(NAMES), 1..40),
    ) {
        let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let listing = match uploaded {
            Some(uploaded) => adopt(scratch.path(), &uploaded),
            None => Listing::default(),
        };
        follow(scratch.path(), listing, edits.into_iter())?;
    }

    /// No watcher sees a write through a link that is gone again, so only `verify` finds every content.
    #[test]
    fn hard_links_are_reported_and_verification_finds_the_rest(
        edits in prop::collection::vec(prop_oneof![
            3 => edit(&NAMES[..3]),
            1 => (place(&NAMES[..3]), place(&NAMES[..3])).prop_map(|(from, to)| Edit::HardLink(from, to)),
        ], 1..60),
    ) {
        let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let root = Root::open(scratch.path()).unwrap();
        let mut listing = Listing::default();
        let mut known = BTreeMap::new();
        let mut refresh = |listing: &mut Listing| {
            for path in listing.refresh(&root, OPTIONS, &|_| false).unwrap() {
                match listing.scan().entries.get(&path) {
                    Some(entry) => known.insert(path, entry.clone()),
                    None => known.remove(&path),
                };
            }
            settled(&known)
        };
        let fresh = || settled(&scan(&root, OPTIONS, &|_| false).unwrap().entries);
        for edit in edits.iter().filter(|edit| !matches!(edit, Edit::Ignore(..))).chain([&Edit::Refresh]) {
            apply(scratch.path(), edit);
            if matches!(edit, Edit::Refresh) {
                prop_assert!(refresh(&mut listing).keys().eq(fresh().keys()));
            }
        }
        listing.verify(&root, &|_| false).unwrap();
        prop_assert_eq!(refresh(&mut listing), fresh());
    }

    /// The edits' events are dropped, as if sync had lost every mark.
    #[test]
    fn verification_finds_every_change_without_opening_untouched_directories(
        earlier in prop::collection::vec(edit(&NAMES[..4]), 10..60),
        edits in prop::collection::vec(edit(&NAMES[..4]), 0..6),
    ) {
        let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        earlier.iter().for_each(|edit| apply(scratch.path(), edit));
        let root = Root::open(scratch.path()).unwrap();
        let mut listing = Listing::default();
        listing.refresh(&root, OPTIONS, &|_| false).unwrap();
        let mut before = BTreeMap::new();
        describe_directories(scratch.path(), &mut before);

        // A change of the rules alone is no work, and need not be found in an untouched directory.
        for edit in edits.iter().filter(|edit| !matches!(edit, Edit::Ignore(..))) {
            apply(scratch.path(), edit);
        }
        listing.state.as_mut().unwrap().watch.as_mut().unwrap().take_dirty();
        let mut after = BTreeMap::new();
        describe_directories(scratch.path(), &mut after);

        let is_untouched = |_, inode| before.contains_key(&inode) && before.get(&inode) == after.get(&inode);
        listing.verify_except(&root, &|_| false, &is_untouched).unwrap();
        listing.refresh(&root, OPTIONS, &|_| false).unwrap();

        let fresh = scan(&root, OPTIONS, &|_| false).unwrap();
        prop_assert_eq!(settled(&listing.scan().entries), settled(&fresh.entries));
        prop_assert_eq!(&listing.scan().left, &fresh.left);
    }

    #[test]
    fn changes_before_a_failed_refresh_are_reported_by_the_next(
        edits in prop::collection::vec(edit(NAMES), 0..20),
        broken in place(NAMES),
    ) {
        let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let root = Root::open(scratch.path()).unwrap();
        let mut listing = Listing::default();
        listing.refresh(&root, OPTIONS, &|_| false).unwrap();
        let new = scratch.path().join("new");
        fs::create_dir(&new).unwrap();
        edits.iter().for_each(|edit| apply(&new, edit));
        let ignore_file = new.join(broken).join(".towignore");
        let _ = fs::create_dir_all(ignore_file.parent().unwrap());
        let _ = symlink("elsewhere", &ignore_file);
        prop_assume!(listing.refresh(&root, OPTIONS, &|_| false).is_err());
        fs::remove_file(ignore_file).unwrap();
        let changed = listing.refresh(&root, OPTIONS, &|_| false).unwrap();
        for path in listing.scan().entries.keys() {
            prop_assert!(changed.contains(path), "{path}");
        }
    }

    #[test]
    fn a_comparison_equals_a_new_scan(edits in prop::collection::vec(edit(NAMES), 1..60)) {
        let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        follow(scratch.path(), unwatched(), edits.into_iter())?;
    }
}

fn unwatched() -> Listing {
    Listing::with_hints(Some(HintSource::new(|_, _| Err(io::ErrorKind::Unsupported.into()))))
}

#[test]
fn a_comparison_equals_a_new_scan_in_a_folding_folder() {
    let Some(mount) = Mount::new(FileSystem::Folding) else { return };
    let config =
        ProptestConfig { cases: 15, failure_persistence: None, ..ProptestConfig::default() };
    let done = TestRunner::new(config).run(&prop::collection::vec(edit(TWINS), 20..60), |edits| {
        let scratch = tempfile::tempdir_in(mount.path()).unwrap();
        follow(scratch.path(), unwatched(), edits.into_iter())
    });
    done.unwrap();
}

#[test]
fn a_comparison_on_several_threads_finds_exactly_the_changes() {
    let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let file = |number: usize| format!("{}/{}/{number}", number % 7, number % 50);
    for number in 0..3000 {
        let at = scratch.path().join(file(number));
        fs::create_dir_all(at.parent().unwrap()).unwrap();
        write(&at, b"old").unwrap();
    }
    write(&scratch.path().join(".gitignore"), b"7\n8\n").unwrap();
    let root = Root::open(scratch.path()).unwrap();
    let listed = scan(&root, OPTIONS, &|_| false).unwrap();
    assert_eq!(differences(&root, &listed), Some(DirtyPaths::new()));
    let edited: BTreeSet<String> = (0..3000).step_by(125).map(file).collect();
    edited.iter().for_each(|name| write(&scratch.path().join(name), b"newer").unwrap());
    let found = differences(&root, &listed).unwrap();
    assert_eq!(found.keys().map(TreePath::to_string).collect::<BTreeSet<_>>(), edited);
}

#[test]
fn refresh_equals_a_new_scan_where_events_have_other_spellings() {
    let Some(mount) = Mount::new(FileSystem::Folding) else { return };
    let config =
        ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() };
    let done = TestRunner::new(config).run(&prop::collection::vec(edit(TWINS), 20..60), |edits| {
        let scratch = tempfile::tempdir_in(mount.path()).unwrap();
        let folder = scratch.path();
        let mut watch = Watch::on_any_file_system().unwrap();
        watch.add_at(None, folder);
        let listing = Listing { adopted: Some(watch), ..Listing::default() };
        follow(folder, listing, edits.into_iter().map(|edit| in_listed_directories(folder, edit)))
    });
    done.unwrap();
}

/// Spells an edit's directories as they are listed. FUSE takes each spelling of a directory for
/// another inode, whose events no watch would get.
fn in_listed_directories(folder: &Path, edit: Edit) -> Edit {
    let listed = |directory: &Path| {
        directory.iter().fold(PathBuf::new(), |at, name| {
            let names = fs::read_dir(folder.join(&at)).into_iter().flatten().flatten();
            let mut names = names.map(|entry| entry.file_name());
            let found =
                names.find(|other| fold(other.as_encoded_bytes()) == fold(name.as_encoded_bytes()));
            at.join(found.as_deref().unwrap_or(name))
        })
    };
    let inside = |path: PathBuf| listed(path.parent().unwrap()).join(path.file_name().unwrap());
    match edit {
        Edit::Write(at, text) => Edit::Write(inside(at), text),
        Edit::MakeDirectories(at) => Edit::MakeDirectories(listed(&at)),
        Edit::Remove(at) => Edit::Remove(inside(at)),
        Edit::Rename(from, to) => Edit::Rename(inside(from), inside(to)),
        Edit::Mode(at, mode) => Edit::Mode(inside(at), mode),
        Edit::Ignore(at, rules) => Edit::Ignore(listed(&at), rules),
        // A link would lead to a directory in one fixed spelling.
        Edit::Link(_) | Edit::HardLink(..) | Edit::Refresh => Edit::Refresh,
    }
}

/// Applies edits, and compares the listing with a new scan after each refresh.
fn follow(
    folder: &Path,
    mut listing: Listing,
    edits: impl Iterator<Item = Edit>,
) -> TestCaseResult {
    let root = Root::open(folder).unwrap();
    let mut known = listing.scan().entries.clone();
    for edit in edits.chain([Edit::Refresh]) {
        apply(folder, &edit);
        if !matches!(edit, Edit::Refresh) {
            continue;
        }
        let changed = listing.refresh(&root, OPTIONS, &|_| false).unwrap();
        let fresh = scan(&root, OPTIONS, &|_| false).unwrap();
        prop_assert_eq!(settled(&listing.scan().entries), settled(&fresh.entries));
        prop_assert_eq!(&listing.scan().left, &fresh.left);
        for path in changed {
            match fresh.entries.get(&path) {
                Some(entry) => known.insert(path, entry.clone()),
                None => known.remove(&path),
            };
        }
        prop_assert_eq!(settled(&known), settled(&fresh.entries), "all changes were reported");
    }
    prop_assert_eq!(listing.verify(&root, &|_| false).unwrap(), 0);
    Ok(())
}

/// Describes all that is in and below each directory, by the directory's inode. Returns the description
/// of `path`.
fn describe_directories(path: &Path, descriptions: &mut BTreeMap<u64, String>) -> String {
    let metadata = fs::symlink_metadata(path).unwrap();
    let times = (metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec());
    let mut parts = vec![format!("{} {:o} {times:?}", metadata.ino(), metadata.mode())];
    if metadata.is_dir() {
        for entry in fs::read_dir(path).unwrap().flatten() {
            let content = describe_directories(&entry.path(), descriptions);
            parts.push(format!("{} ({content})", entry.file_name().display()));
        }
        descriptions.insert(metadata.ino(), parts.join(" "));
    }
    parts.join(" ")
}

#[test]
fn refresh_rescans_only_the_edited_file() {
    let scratch = tempfile::tempdir().unwrap();
    for number in 0..50 {
        fs::create_dir(scratch.path().join(format!("d{number}"))).unwrap();
        fs::write(scratch.path().join(format!("d{number}/f")), "old").unwrap();
    }
    let root = Root::open(scratch.path()).unwrap();
    let mut listing = Listing::default();
    let asked = std::cell::Cell::new(0);
    // `keep` is called for each secret that is scanned, so its calls count the scans.
    let keep = |_: &TreePath| {
        asked.set(asked.get() + 1);
        true
    };
    for number in 0..50 {
        fs::write(scratch.path().join(format!("d{number}/.env")), "old").unwrap();
    }
    assert_eq!(listing.refresh(&root, OPTIONS, &keep).unwrap().len(), 150);
    std::thread::sleep(std::time::Duration::from_millis(50));
    listing.refresh(&root, OPTIONS, &keep).unwrap();
    asked.set(0);
    fs::write(scratch.path().join("d7/.env"), "new").unwrap();
    let changed = listing.refresh(&root, OPTIONS, &keep).unwrap();
    assert_eq!(changed.into_iter().map(|path| path.to_string()).collect::<Vec<_>>(), ["d7/.env"]);
    assert_eq!(asked.get(), 1);
}

#[test]
fn an_edit_is_seen_through_every_hard_link() {
    let scratch = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let at = |name: &str| scratch.path().join(name);
    fs::create_dir(at("d")).unwrap();
    fs::write(at("d/f"), "old").unwrap();
    fs::hard_link(at("d/f"), at("g")).unwrap();
    fs::write(elsewhere.path().join("h"), "old").unwrap();
    let linked = fs::hard_link(elsewhere.path().join("h"), at("h")).is_ok();
    std::thread::sleep(std::time::Duration::from_millis(50));
    let root = Root::open(scratch.path()).unwrap();
    let mut listing = Listing::default();
    let changed = |listing: &mut Listing| {
        let changed = listing.refresh(&root, OPTIONS, &|_| false).unwrap();
        changed.into_iter().map(|path| path.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(changed(&mut listing).len(), 3 + usize::from(linked));
    fs::write(at("g"), "edited").unwrap();
    assert_eq!(changed(&mut listing), ["d/f", "g"]);
    std::thread::sleep(std::time::Duration::from_millis(50));
    changed(&mut listing);
    write(&at("single"), b"old").unwrap();
    changed(&mut listing);
    fs::hard_link(at("single"), at("second")).unwrap();
    write(&at("second"), b"edited").unwrap();
    assert_eq!(changed(&mut listing), ["second", "single"]);
    if linked {
        fs::write(elsewhere.path().join("h"), "edited").unwrap();
        listing.invalidate();
        assert_eq!(changed(&mut listing), ["h"]);
    }
}

#[test]
fn newly_tracked_files_are_listed_although_ignored() {
    let scratch = tempfile::tempdir().unwrap();
    let git = |args: &[&str]| {
        let mut git = std::process::Command::new("git");
        let done = git.arg("-C").arg(scratch.path()).args(args).output().unwrap();
        assert!(done.status.success(), "{done:?}");
    };
    git(&["init", "-q"]);
    fs::write(scratch.path().join(".gitignore"), "/out\n").unwrap();
    fs::create_dir(scratch.path().join("out")).unwrap();
    fs::write(scratch.path().join("out/kept"), "kept").unwrap();
    let root = Root::open(scratch.path()).unwrap();
    let mut listing = Listing::default();
    let kept = TreePath::from_bytes(b"out/kept").unwrap();
    let mut is_listed = || {
        listing.refresh(&root, OPTIONS, &|_| false).unwrap();
        listing.scan().entries.contains_key(&kept)
    };
    assert!(!is_listed());
    git(&["add", "--force", "out/kept"]);
    assert!(is_listed());
    git(&["rm", "-q", "--cached", "out/kept"]);
    assert!(!is_listed());
}

#[test]
fn a_key_file_of_any_size_is_judged_by_its_beginning() {
    let scratch = tempfile::tempdir().unwrap();
    let padding = "A".repeat(2 << 20);
    let key = format!("-----BEGIN PRIVATE KEY-----\n{padding}");
    std::fs::write(scratch.path().join("bundle.pem"), key).unwrap();
    std::fs::write(scratch.path().join("slides.key"), padding).unwrap();
    std::fs::create_dir(scratch.path().join("folder.key")).unwrap();

    let listed = scan(&Root::open(scratch.path()).unwrap(), OPTIONS, &|_| false).unwrap();

    let secrets: Vec<_> = listed.secrets().map(TreePath::as_path).collect();
    assert_eq!(secrets, [Path::new("bundle.pem")]);
    let synced: Vec<_> = listed.entries.keys().map(TreePath::as_path).collect();
    assert_eq!(synced, [Path::new("folder.key"), Path::new("slides.key")]);
}

//! Tests the walk on trees laid out as overlayfs would write them.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;

use proptest::prelude::*;
use rustix::fs::{CWD, XattrFlags};
use rustix::fs::{FileType, Mode};

use super::*;

/// Records each change as a letter, the path and the differing attributes.
#[derive(Debug, Default)]
struct Recorder {
    changes: Vec<String>,
    excluded: Vec<Excluded>,
    progress: u64,
    /// All paths so far.
    known: BTreeSet<Vec<u8>>,
    /// Unchanged ancestors visited for the next change.
    ancestors: Vec<Vec<u8>>,
}

impl Recorder {
    /// Checks that each path is visited once, after its parent.
    fn check_order(&mut self, path: &[u8]) {
        let folder = path.iter().rposition(|&byte| byte == b'/').map(|slash| &path[..slash]);
        assert!(folder.is_none_or(|folder| self.known.contains(folder)), "{path:?}");
        assert!(self.known.insert(path.to_vec()), "{path:?}");
    }
}

impl Visitor for Recorder {
    fn change(
        &mut self,
        Change { path, what }: Change,
        _: Option<&OpenFile>,
    ) -> Result<(), WalkError> {
        self.check_order(&path);
        for folder in self.ancestors.drain(..) {
            assert!(
                path.starts_with(&[&folder[..], b"/"].concat()),
                "{folder:?} has no change inside"
            );
        }
        let path = String::from_utf8_lossy(&path);
        self.changes.push(match what {
            ChangeKind::Added(_) => format!("A {path}"),
            ChangeKind::Removed(_) => format!("D {path}"),
            ChangeKind::Changed { differs, .. } => {
                let Differences { kind, content, mode, owner, xattrs, links } = differs;
                let names = [
                    (kind, "kind"),
                    (content, "content"),
                    (mode, "mode"),
                    (owner, "owner"),
                    (xattrs, "xattrs"),
                    (links, "links"),
                ];
                let names: Vec<_> = names.iter().filter(|(is, _)| *is).map(|n| n.1).collect();
                format!("C {path} {}", names.join(","))
            }
        });
        Ok(())
    }

    fn ancestor(&mut self, path: &[u8], folder: &OpenFile) -> Result<(), WalkError> {
        assert_eq!(folder.meta.kind, Kind::Directory);
        self.check_order(path);
        self.ancestors.push(path.to_vec());
        Ok(())
    }

    fn progress(&mut self, new: bool) -> Result<(), WalkError> {
        self.progress += u64::from(new);
        Ok(())
    }

    fn excluded(&mut self, why: Excluded) {
        self.excluded.push(why);
    }
}

fn open(path: &Path) -> OwnedFd {
    fs::File::open(path).unwrap().into()
}

fn record(upper: &Path, below: &Path) -> Recorder {
    record_with(upper, below, &WalkOptions::default())
}

fn record_with(upper: &Path, below: &Path, options: &WalkOptions) -> Recorder {
    let own = AgentPaths::new([&b"/home/ann/work"[..]]);
    let mut recorder = Recorder::default();
    walk_with(&open(upper), &open(below), &own, options, &mut recorder).unwrap();
    recorder
}

fn whiteout(path: &Path) {
    let mode = Mode::from_raw_mode(0o600);
    rustix::fs::mknodat(CWD, path, FileType::CharacterDevice, mode, 0).unwrap();
}

/// Marks a directory opaque. Returns false if the file system does not support that.
fn make_opaque(path: &Path) -> bool {
    let flags = XattrFlags::empty();
    rustix::fs::setxattr(path, "user.overlay.opaque", b"y", flags).is_ok()
}

#[test]
fn each_change_is_visited_once_in_byte_order() {
    let dir = tempfile::tempdir().unwrap();
    let upper = dir.path().join("upper");
    let below = dir.path().join("below");
    for path in ["a", "gone/deep", "replaced", "home", "tmp", "etc"] {
        fs::create_dir_all(below.join(path)).unwrap();
    }
    for (path, content) in
        [("same", "1"), ("touched", "1"), ("a/x", "old"), ("file", "f"), ("moded", "m")]
    {
        fs::write(below.join(path), content).unwrap();
    }
    fs::write(below.join("replaced/in"), "x").unwrap();
    symlink("there", below.join("link")).unwrap();

    for path in ["a/x.d", "a/deep", "file/in", "home/ann/work", "tmp/any", "etc", "proc"] {
        fs::create_dir_all(upper.join(path)).unwrap();
    }
    for (path, content) in
        [("touched", "1"), ("a/x", "new"), ("a/x.d/n", ""), ("moded", "m"), ("replaced", "now")]
    {
        fs::write(upper.join(path), content).unwrap();
    }
    fs::write(upper.join("etc/hostname"), "box").unwrap();
    fs::set_permissions(upper.join("moded"), fs::Permissions::from_mode(0o4755)).unwrap();
    symlink("elsewhere", upper.join("link")).unwrap();
    whiteout(&upper.join("gone"));
    whiteout(&upper.join("never-was"));
    rustix::fs::mknodat(CWD, upper.join("a/pipe"), FileType::Fifo, Mode::from_raw_mode(0o600), 0)
        .unwrap();
    let _socket = UnixListener::bind(upper.join("a/socket")).unwrap();

    let recorder = record(&upper, &below);
    assert_eq!(
        recorder.changes,
        [
            "A a/deep",
            "A a/pipe",
            "C a/x content",
            "A a/x.d",
            "A a/x.d/n",
            "C file kind",
            "A file/in",
            "D gone",
            "C link content",
            "C moded mode",
            "C replaced kind",
        ]
    );
    use Excluded::{Socket, Volatile};
    assert_eq!(recorder.excluded, [Socket, Volatile, Volatile, Volatile]);
    assert!(recorder.progress > 15);
}

#[test]
fn xattrs_are_compared_except_overlayfs_ones() {
    let dir = tempfile::tempdir().unwrap();
    let upper = dir.path().join("upper");
    let below = dir.path().join("below");
    for tree in [&upper, &below] {
        fs::create_dir(tree).unwrap();
        fs::write(tree.join("a"), "").unwrap();
        fs::write(tree.join("b"), "").unwrap();
    }
    let set = |name: &str, path: &Path| {
        rustix::fs::setxattr(path, name, b"v", XattrFlags::empty()).is_ok()
    };
    if !set("user.x", &upper.join("a")) {
        writeln_skipped("this file system has no attributes");
        return;
    }
    assert!(set("user.overlay.impure", &upper.join("b")));
    assert_eq!(record(&upper, &below).changes, ["C a xattrs"]);
    assert!(set("user.x", &below.join("a")));
    assert_eq!(record(&upper, &below).changes, [""; 0]);
}

/// `ln same other` copies the file up unchanged, so only its links differ.
#[test]
fn changed_hard_links_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let upper = dir.path().join("upper");
    let below = dir.path().join("below");
    for tree in [&upper, &below] {
        fs::create_dir_all(tree.join("d")).unwrap();
        for (name, other) in [("a", "d/a"), ("e", "d/e"), ("k", "tmp/k")] {
            fs::write(tree.join(name), name).unwrap();
            fs::create_dir_all(tree.join("tmp")).unwrap();
            fs::hard_link(tree.join(name), tree.join(other)).unwrap();
        }
        fs::write(tree.join("b"), "b").unwrap();
        fs::write(tree.join("f"), "f").unwrap();
    }
    fs::write(below.join("d/f"), "f").unwrap();
    fs::remove_file(below.join("d/e")).unwrap();
    fs::write(below.join("d/e"), "e").unwrap();
    // Cases: `a` has the same links, `b` gains one, `e` joins two files, `f` gains a volatile one.
    fs::hard_link(upper.join("b"), upper.join("d/b")).unwrap();
    fs::hard_link(upper.join("f"), upper.join("tmp/f")).unwrap();
    assert_eq!(record(&upper, &below).changes, ["C b links", "A d/b", "C d/e links", "C e links"]);
}

#[test]
fn whole_tree_merges_upper_and_image() {
    let dir = tempfile::tempdir().unwrap();
    let upper = dir.path().join("upper");
    let below = dir.path().join("below");
    for path in ["a", "etc", "gone", "home", "kept/deep", "proc", "run/lock", "tmp"] {
        fs::create_dir_all(below.join(path)).unwrap();
    }
    for path in ["a", "a.new", "etc", "home/ann/work", "proc/1", "run/later", "tmp/any"] {
        fs::create_dir_all(upper.join(path)).unwrap();
    }
    for (path, content) in [("a/same", "1"), ("etc/hostname", "image"), ("etc/hosts", "x")] {
        fs::write(below.join(path), content).unwrap();
    }
    for (path, content) in [("a/same", "1"), ("etc/hostname", "box"), ("etc/resolv.conf", "")] {
        fs::write(upper.join(path), content).unwrap();
    }
    fs::write(below.join("a/hidden"), "").unwrap();
    whiteout(&upper.join("a/hidden"));
    whiteout(&upper.join("gone"));
    let options = WalkOptions { whole: true, ..WalkOptions::default() };
    let expected = [
        "A a",
        "A a.new",
        "A a/same",
        "A etc",
        "A etc/hostname",
        "A etc/hosts",
        "A home",
        "A kept",
        "A kept/deep",
        "A proc",
        "A run",
        "A run/lock",
        "A tmp",
    ];
    assert_eq!(record_with(&upper, &below, &options).changes, expected);
    fs::remove_dir_all(upper.join("etc")).unwrap();
    assert_eq!(
        record_with(&upper, &below, &options).changes,
        expected,
        "without an upper directory"
    );
}

#[test]
fn reinstalled_python_source_accompanies_its_bytecode() {
    let dir = tempfile::tempdir().unwrap();
    let upper = dir.path().join("upper");
    let below = dir.path().join("below");
    for (root, time) in [(&upper, std::time::SystemTime::now()), (&below, std::time::UNIX_EPOCH)] {
        fs::create_dir_all(root.join("p/__pycache__")).unwrap();
        for path in ["alone.py", "p/data", "p/m.py"] {
            fs::File::create(root.join(path)).unwrap().set_modified(time).unwrap();
        }
    }
    let options = WalkOptions { bytecode: true, ..WalkOptions::default() };
    assert_eq!(record_with(&upper, &below, &options).changes, ["C p/m.py "]);
    assert!(record(&upper, &below).changes.is_empty());
}

/// The folder is reported wherever its ancestors come from, and hides the image's files at its
/// mount point.
#[test]
fn project_folder_is_reported_at_its_mount_point() {
    let dir = tempfile::tempdir().unwrap();
    let [upper, below, folder] = ["upper", "below", "folder"].map(|name| dir.path().join(name));
    fs::create_dir_all(folder.join("src")).unwrap();
    fs::write(folder.join("src/main"), "m").unwrap();
    fs::write(folder.join("kept"), "k").unwrap();
    // Names that sort on either side of the slash.
    for tree in [&upper, &below] {
        fs::create_dir_all(tree.join("home/ann-2")).unwrap();
    }
    fs::write(upper.join("home/ann-2/new"), "").unwrap();
    let options = || {
        let path = b"home/ann/work".to_vec();
        let folder = open(&folder);
        WalkOptions { project: Some(super::super::Project { path, folder }), ..Default::default() }
    };
    let inside = ["A home/ann/work", "A home/ann/work/kept", "A home/ann/work/src"];
    let [new, main] = ["A home/ann-2/new", "A home/ann/work/src/main"];
    let [place, kept, src] = inside;
    fs::create_dir_all(upper.join("home/ann/work")).unwrap();
    let changes = record_with(&upper, &below, &options()).changes;
    assert_eq!(changes, ["A home/ann", new, place, kept, src, main]);
    // The mount point exists only in the image.
    fs::remove_dir_all(upper.join("home/ann")).unwrap();
    fs::create_dir_all(below.join("home/ann/work")).unwrap();
    fs::write(below.join("home/ann/work/hidden"), "").unwrap();
    fs::write(below.join("home/ann/work/kept"), "k").unwrap();
    let changes = record_with(&upper, &below, &options()).changes;
    assert_eq!(changes, [new, "D home/ann/work/hidden", src, main]);
    let whole = WalkOptions { whole: true, ..options() };
    let changes = record_with(&upper, &below, &whole).changes;
    assert_eq!(changes[3..], [new, place, kept, src, main]);
}

#[expect(clippy::print_stderr, reason = "a skipped test prints its reason")]
fn writeln_skipped(why: &str) {
    eprintln!("SKIPPED: {why}");
}

#[test]
fn a_tree_that_is_too_deep_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let upper = dir.path().join("upper");
    let below = dir.path().join("below");
    fs::create_dir(&below).unwrap();
    fs::create_dir_all(upper.join("d/".repeat(PATH_DEPTH_MAX + 2))).unwrap();
    let mut recorder = Recorder::default();
    let ended = walk(&open(&upper), &open(&below), &AgentPaths::default(), &mut recorder);
    assert!(matches!(ended, Err(WalkError::TooDeep { .. })), "{ended:?}");
}

/// Maps each path to a file's content, or to `None` for a directory.
type Tree = BTreeMap<String, Option<u8>>;

/// Generates paths of up to three components that sort on either side of the slash.
fn tree() -> impl Strategy<Value = Tree> {
    let name = prop_oneof!["a", "a-", "a0", "b"];
    let path = proptest::collection::vec(name, 1..4);
    let entries = proptest::collection::vec((path, proptest::option::of(0..3u8)), 0..12);
    entries.prop_map(|entries| {
        let mut tree = Tree::new();
        for (names, content) in entries {
            let is_free =
                |end: usize| tree.get(&names[..end].join("/")).is_none_or(Option::is_none);
            if !(1..names.len()).all(is_free) || tree.contains_key(&names.join("/")) {
                continue;
            }
            for end in 1..names.len() {
                tree.insert(names[..end].join("/"), None);
            }
            tree.insert(names.join("/"), content);
        }
        tree
    })
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Writes `now` over `before` as overlayfs would. `copied` selects unchanged files to copy up as
/// well. With `opaque`, directories are marked opaque instead of containing whiteouts.
fn make_upper(upper: &Path, before: &Tree, now: &Tree, copied: u8, opaque: bool) {
    for (number, (path, node)) in now.iter().enumerate() {
        let is_dir = node.is_none();
        let was_dir = before.get(path) == Some(&None);
        let equal = before.get(path) == Some(node);
        if equal && !is_dir && number % 3 != usize::from(copied) {
            continue;
        }
        let place = upper.join(path);
        fs::create_dir_all(place.parent().unwrap()).unwrap();
        match node {
            Some(content) => fs::write(place, [*content]).unwrap(),
            None => {
                fs::create_dir_all(&place).unwrap();
                if opaque && was_dir {
                    // An opaque directory must contain every remaining entry. Like overlayfs, mark
                    // only the outermost one.
                    assert!(!parent(path).is_empty() || make_opaque(&place));
                    for (inside, node) in now.iter().filter(|(p, _)| parent(p) == path) {
                        match node {
                            Some(content) => fs::write(upper.join(inside), [*content]).unwrap(),
                            None => fs::create_dir_all(upper.join(inside)).unwrap(),
                        }
                    }
                }
            }
        }
    }
    for path in before.keys().filter(|path| !now.contains_key(*path)) {
        let above = parent(path);
        let stays = above.is_empty() || now.get(above) == Some(&None);
        if stays && (!opaque || above.is_empty()) {
            fs::create_dir_all(upper.join(above)).unwrap();
            whiteout(&upper.join(path));
        }
    }
}

fn expected(before: &Tree, now: &Tree) -> Vec<String> {
    let all: BTreeSet<&String> = before.keys().chain(now.keys()).collect();
    let change = |path: &String| match (before.get(path), now.get(path)) {
        (None, _) => Some(format!("A {path}")),
        (Some(_), None) => {
            let above = parent(path);
            let is_reported = above.is_empty() || now.get(above) == Some(&None);
            is_reported.then(|| format!("D {path}"))
        }
        (Some(was), Some(is)) if was.is_some() != is.is_some() => Some(format!("C {path} kind")),
        (Some(was), Some(is)) => (was != is).then(|| format!("C {path} content")),
    };
    all.into_iter().filter_map(change).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn changes_depend_only_on_the_final_state(
        before in tree(), now in tree(), copied in 0..3u8, opaque: bool,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let opaque = opaque && make_opaque(dir.path());
        let upper = dir.path().join("upper");
        let below = dir.path().join("below");
        for tree in [&upper, &below] {
            fs::create_dir(tree).unwrap();
        }
        for (path, node) in &before {
            match node {
                Some(content) => fs::write(below.join(path), [*content]).unwrap(),
                None => fs::create_dir(below.join(path)).unwrap(),
            }
        }
        make_upper(&upper, &before, &now, copied, opaque);
        prop_assert_eq!(record(&upper, &below).changes, expected(&before, &now));
        let whole = WalkOptions { whole: true, ..WalkOptions::default() };
        let all: Vec<_> = now.keys().map(|path| format!("A {path}")).collect();
        prop_assert_eq!(record_with(&upper, &below, &whole).changes, all);
    }
}

//! Tests the portable calls, on Linux also against Linux's own.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::process::{Command, Stdio};

use rustix::fs::{self as sys, Mode, XattrFlags};

use super::*;
use crate::Calls;

#[test]
fn path_longer_than_the_system_allows_opens() {
    let scratch = tempfile::tempdir().unwrap();
    let root = File::open(scratch.path()).unwrap();
    let name = "n".repeat(200);
    let mut deepest = root.try_clone().unwrap().into();
    for _ in 0..25 {
        sys::mkdirat(&deepest, &name, Mode::RWXU).unwrap();
        deepest = Calls::Portable.open_directory(deepest, name.as_bytes(), Purpose::Read).unwrap();
    }
    let path = [name.as_str(); 25].join("/");
    let opened = Calls::Portable.open_beneath(&root, path.as_bytes(), Purpose::Read).unwrap();
    assert_eq!(birth(opened).unwrap(), birth(deepest).unwrap());
}

#[test]
fn mount_point_is_refused() {
    let root = File::open("/").unwrap();
    for calls in [Calls::selected(), Calls::Portable] {
        assert_eq!(calls.open_on_same_mount(&root, b"dev").unwrap_err(), Errno::XDEV);
        calls.open_on_same_mount(&root, b"usr").unwrap();
    }
}

#[test]
fn pinned_symlink_never_changes_its_target() {
    let scratch = tempfile::tempdir().unwrap();
    let target = File::create(scratch.path().join("target")).unwrap();
    let before = target.metadata().unwrap();
    symlink("target", scratch.path().join("link")).unwrap();
    let root = File::open(scratch.path()).unwrap();
    let pinned = Calls::Portable.pin(root.as_fd(), b"link").unwrap();
    // Only macOS gives a symlink a mode.
    let _ = pinned.set_permissions(0o741);
    pinned.set_times(&times(7)).unwrap();
    let after = target.metadata().unwrap();
    assert_eq!((after.mode(), after.mtime()), (before.mode(), before.mtime()));
    assert!(pinned.open().is_none());
}

fn times(tv_sec: i64) -> sys::Timestamps {
    let time = sys::Timespec { tv_sec, tv_nsec: 5 };
    sys::Timestamps { last_access: time, last_modification: time }
}

#[test]
fn listing_has_the_writers_of_other_processes_and_no_readers() {
    let scratch = tempfile::tempdir().unwrap();
    let [written, read] = ["written", "read"].map(|name| scratch.path().join(name));
    let output = File::create(&written).unwrap();
    sys::mkdir(&read, Mode::RWXU).unwrap();
    let reader = File::open(&read).unwrap();
    let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(output).spawn().unwrap();
    let written = sys::stat(&written).unwrap();
    let writers = Writers::list();
    assert!(writers.contains(&written) && !writers.is_outdated_for(&written));
    assert!(!writers.contains(&sys::fstat(&reader).unwrap()));
    child.wait().unwrap();
    assert!(writers.is_outdated_for(&written));
    assert!(!Writers::list().contains(&written));
}

#[test]
fn attributes_are_copied() {
    let scratch = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| File::create(scratch.path().join(name)).unwrap());
    let attributes = [("user.tag", &b"red\0"[..]), ("user.empty", b"")];
    for (name, value) in attributes {
        sys::fsetxattr(&from, name, value, XattrFlags::empty()).unwrap();
    }
    copy_attributes(&from, &to);
    for (name, value) in attributes {
        let mut found = [0; 16];
        let length = sys::fgetxattr(&to, name, &mut found[..]).unwrap();
        assert_eq!(&found[..length], value);
    }
}

#[test]
fn descriptor_has_its_current_path_and_can_be_flushed() {
    let scratch = tempfile::tempdir().unwrap();
    let top = scratch.path().canonicalize().unwrap();
    fs::create_dir(top.join("old")).unwrap();
    let directory = File::open(top.join("old")).unwrap();
    fs::rename(top.join("old"), top.join("new")).unwrap();
    assert_eq!(path_of(&directory).unwrap(), top.join("new"));
    flush_drive(&directory).unwrap();
}

#[cfg(target_os = "linux")]
mod differential {
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::{PermissionsExt as _, lchown};
    use std::path::Path;

    use proptest::prelude::*;
    use rustix::process::Uid;

    use super::*;

    const NOBODY: u32 = 65534;

    #[derive(Debug, Clone)]
    enum Node {
        Directory(u32, Vec<(String, Node)>),
        File(u32),
        Pipe,
        Symlink(String),
    }

    fn name() -> impl Strategy<Value = String> {
        prop_oneof![5 => "[ab]", 1 => Just("n".repeat(255))]
    }

    fn path() -> impl Strategy<Value = String> {
        let odd =
            prop::sample::select(["..", ".", "", &"n".repeat(256)].map(String::from).to_vec());
        let component = prop_oneof![6 => name(), 1 => odd];
        prop::collection::vec(component, 0..5).prop_map(|names| names.join("/"))
    }

    fn node() -> impl Strategy<Value = Node> {
        let mode = || prop_oneof![3 => Just(0o700), 2 => (0..8u32).prop_map(|bits| bits << 6)];
        let target = path().prop_filter("a target is not empty", |path| !path.is_empty());
        let leaf = prop_oneof![
            2 => mode().prop_map(Node::File),
            1 => Just(Node::Pipe),
            2 => target.prop_map(Node::Symlink),
            2 => mode().prop_map(|mode| Node::Directory(mode, Vec::new())),
        ];
        leaf.prop_recursive(5, 200, 4, move |inner| {
            (mode(), prop::collection::vec((name(), inner), 2..5))
                .prop_map(|(mode, children)| Node::Directory(mode, children))
        })
    }

    fn create(at: &Path, node: &Node) {
        let set_mode = |mode| fs::set_permissions(at, fs::Permissions::from_mode(mode)).unwrap();
        match node {
            _ if at.symlink_metadata().is_ok() => {}
            Node::Directory(mode, children) => {
                fs::create_dir(at).unwrap();
                children.iter().for_each(|(name, child)| create(&at.join(name), child));
                set_mode(*mode);
            }
            Node::File(mode) => {
                File::create(at).unwrap();
                set_mode(*mode);
            }
            Node::Pipe => sys::mkfifoat(sys::CWD, at, Mode::RWXU).unwrap(),
            Node::Symlink(target) => symlink(target, at).unwrap(),
        }
    }

    /// Runs `check` on a tree, in a thread that permissions apply to even if the user is root.
    fn with_tree(children: Vec<(String, Node)>, check: impl FnOnce(&Path) + Send) {
        let scratch = tempfile::tempdir().unwrap();
        let is_root = rustix::process::geteuid().is_root();
        if is_root {
            lchown(scratch.path(), Some(NOBODY), None).unwrap();
        }
        let top = scratch.path().canonicalize().unwrap().join("top");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                if is_root {
                    rustix::thread::set_thread_uid(Uid::from_raw(NOBODY)).unwrap();
                }
                create(&top, &Node::Directory(0o700, children));
                check(&top);
                unlock(&top);
            });
        });
    }

    fn unlock(path: &Path) {
        if path.symlink_metadata().unwrap().is_dir() {
            fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
            fs::read_dir(path).unwrap().for_each(|child| unlock(&child.unwrap().path()));
        }
    }

    fn inode(opened: Result<OwnedFd, Errno>) -> Result<u64, Errno> {
        opened.map(|fd| sys::fstat(fd).unwrap().st_ino)
    }

    proptest! {
        #[test]
        fn both_open_the_same_directory_or_fail_alike(
            children in prop::collection::vec((name(), node()), 3..6),
            paths in prop::collection::vec(path(), 100),
        ) {
            with_tree(children, |top| {
                let root = File::open(top).unwrap();
                for path in &paths {
                    for purpose in [Purpose::Search, Purpose::Read] {
                        let open = |calls: Calls| {
                            inode(calls.open_beneath(&root, path.as_bytes(), purpose))
                        };
                        let is_refused = path.split('/').any(|name| name == "..");
                        let expected = if is_refused { Err(Errno::XDEV) } else { open(Calls::Linux) };
                        assert_eq!(open(Calls::Portable), expected, "{path} {purpose:?}");
                    }
                    let whole = format!("{}/{path}", top.display());
                    let open = |calls: Calls| inode(calls.open_without_symlinks(whole.as_bytes()));
                    assert_eq!(open(Calls::Portable), open(Calls::Linux), "{whole}");
                    if !path.contains(['/', '.']) {
                        let open = |calls: Calls| inode(calls.open_on_same_mount(&root, path.as_bytes()));
                        assert_eq!(open(Calls::Portable), open(Calls::Linux), "{path}");
                    }
                }
            });
        }

        #[test]
        fn both_set_the_same_mode_and_time(node in node(), mode in 0..0o10000u32, time in 0..1i64 << 31) {
            prop_assume!(!matches!(node, Node::Symlink(_)));
            with_tree(vec![("a".into(), node.clone()), ("b".into(), node)], |top| {
                let root = File::open(top).unwrap();
                let change = |calls: Calls, name: &[u8]| {
                    let pinned = calls.pin(root.as_fd(), name).unwrap();
                    let is_file = sys::FileType::from_raw_mode(pinned.stat().unwrap().st_mode).is_file();
                    let is_readable = is_file && pinned.open().is_some();
                    pinned.set_permissions(mode).unwrap();
                    pinned.set_times(&times(time)).unwrap();
                    let stat = sys::statat(&root, name, sys::AtFlags::SYMLINK_NOFOLLOW).unwrap();
                    (stat.st_mode, modified_ns(&stat), is_readable)
                };
                let portable = change(Calls::Portable, b"a");
                assert_eq!(portable, change(Calls::Linux, b"b"));
                assert_eq!((portable.0 & 0o7777, portable.1), (mode & 0o777, time * 1_000_000_000 + 5));
            });
        }

        #[test]
        fn listing_agrees_with_leases(files in prop::collection::vec(prop::collection::vec(0..4, 0..3), 1..6)) {
            let scratch = tempfile::tempdir().unwrap();
            let paths: Vec<_> = (0..files.len()).map(|at| scratch.path().join(at.to_string())).collect();
            let mut open = Vec::new();
            for (path, modes) in paths.iter().zip(&files) {
                sys::mknodat(sys::CWD, path, sys::FileType::RegularFile, Mode::RWXU, 0).unwrap();
                for mode in modes {
                    let mut options = File::options();
                    options.read(*mode < 2).write(*mode == 1 || *mode == 2).append(*mode == 3);
                    open.push(options.open(path).unwrap());
                }
            }
            let writers = Writers::list();
            for path in &paths {
                let file = File::open(path).unwrap();
                prop_assert_eq!(writers.contains(&sys::fstat(&file).unwrap()), !take_read_lease(&file));
            }
        }
    }
}

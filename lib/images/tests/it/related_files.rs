//! Counts the files for which a guest of a remote node has to wait, with an empty cache.
#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use proptest::prelude::*;
use towline_images::local::{self, BLOCK, Manifest, RelatedFiles};

/// Imports ten modules, and prints the files that this has read.
const PYTHON: &str = r#"
import argparse, asyncio, json, logging, re, sqlite3, ssl, subprocess, unittest, urllib.request
import os, sys
modules = [getattr(it, "__cached__", None) or getattr(it, "__file__", "") for it in list(sys.modules.values())]
mapped = [line.split()[-1] for line in open("/proc/self/maps")]
for path in filter(os.path.isfile, [sys.executable, *modules, *mapped]):
    print(os.path.realpath(path))
"#;

/// A node that fetches every guess at once.
struct Node {
    root: PathBuf,
    manifest: Arc<Manifest>,
    related: RelatedFiles,
    fetched: HashSet<(u32, u64)>,
}

impl Node {
    fn new(root: &Path) -> Self {
        let cache = tempfile::tempdir().unwrap();
        let built = local::build(cache.path(), root, Path::new("/home/u"), &mut |_| {}).unwrap();
        let (related, fetched) = Default::default();
        Self { root: root.to_owned(), manifest: built.manifest, related, fetched }
    }

    fn file(&self, path: &str) -> Option<u32> {
        Some(self.manifest.entry(self.manifest.find(path.as_bytes())?)?.canonical)
    }

    fn has(&self, path: &str) -> bool {
        self.fetched.contains(&(self.file(path).unwrap(), 0))
    }

    /// Reads a file as the guest, and returns whether it had to wait.
    fn read(&mut self, path: &str) -> bool {
        let Some(file) = self.file(path).filter(|file| !self.related.has(*file)) else {
            return false;
        };
        let mut queue = self.related.after_miss(&self.manifest, file);
        while let Some(wanted) = queue.pop() {
            assert!(self.fetched.insert((wanted.entry, wanted.block)), "{wanted:?} was repeated");
            let path = self.manifest.path(wanted.entry);
            let path = self.root.join(std::ffi::OsStr::from_bytes(&path));
            if wanted.block == 0 {
                let mut first = Vec::new();
                File::open(path).unwrap().take(BLOCK as u64).read_to_end(&mut first).unwrap();
                queue.extend(self.related.libraries(&self.manifest, wanted.entry, &first));
            }
        }
        true
    }
}

fn write(root: &Path, path: &str, content: &[u8], mode: u32) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, content).unwrap();
    for directory in path.ancestors().skip(1).take_while(|directory| *directory != root) {
        fs::set_permissions(directory, Permissions::from_mode(0o755)).unwrap();
    }
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_first_python_command_waits_for_at_most_twenty_files() {
    let listed = Command::new("/usr/bin/python3").args(["-I", "-S", "-c", PYTHON]).output();
    let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
    assert!(listed.lines().collect::<HashSet<_>>().len() > 100, "{listed}");
    let mut node = Node::new(Path::new("/"));
    let misses: Vec<_> = listed.lines().filter(|path| node.read(path)).collect();
    assert!((1..=20).contains(&misses.len()), "{misses:#?}");
}

#[test]
fn a_program_brings_its_libraries_and_no_other_program() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    write(root, "opt/tool/bin/tool", b"\x7fELF\0libown.so\0libloop.so\0libz.so.1\0", 0o755);
    write(root, "opt/tool/bin/other", b"\x7fELF", 0o755);
    write(root, "opt/tool/lib/libown.so", b"\x7fELF\0libdeep.so.2\0libown.so\0", 0o644);
    write(root, "usr/lib/libz.so.1.3", b"text\0libunused.so.2\0", 0o644);
    write(root, "usr/lib/libdeep.so.2", b"\x7fELF", 0o644);
    write(root, "usr/lib/libunused.so.2", b"\x7fELF", 0o644);
    symlink("libz.so.1.3", root.join("usr/lib/libz.so.1")).unwrap();
    symlink("libloop.so", root.join("usr/lib/libloop.so")).unwrap();
    let mut node = Node::new(root);
    assert!(node.read("opt/tool/bin/tool"));
    for library in ["opt/tool/lib/libown.so", "usr/lib/libz.so.1.3", "usr/lib/libdeep.so.2"] {
        assert!(node.has(library), "{library}");
    }
    assert_eq!(node.fetched.len(), 4);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_miss_fetches_a_bounded_number_of_bytes_of_its_own_type(
        files in prop::collection::btree_map("usr/lib/(a|b|a/c)/[a-z]{2}\\.(py|h)", 1..400_000_usize, 1..120),
    ) {
        let root = tempfile::tempdir().unwrap();
        for (path, size) in &files {
            write(root.path(), path, &vec![0; *size], 0o644);
        }
        let mut node = Node::new(root.path());
        for path in files.keys() {
            let missing: Vec<_> = files.iter().filter(|(other, _)| !node.has(other)).collect();
            node.read(path);
            prop_assert!(node.has(path));
            let guessed = missing.iter().filter(|(other, _)| *other != path && node.has(other));
            let mut bytes = 0;
            for (other, size) in guessed {
                prop_assert_eq!(Path::new(other).extension(), Path::new(path).extension());
                bytes += **size;
            }
            prop_assert!(bytes <= 4 << 20);
        }
    }
}

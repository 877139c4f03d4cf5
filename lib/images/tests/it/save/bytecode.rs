//! Python's bytecode is as valid in a saved image as it was in the sandbox.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::*;

/// A time in the sandbox, which a save clamps.
const NOW: i64 = YEAR_2001 + 900_000_000;
/// The time of the files in a fixture's layer.
const IN_BASE: i64 = 1_700_000_000;
const SOURCE: &[u8] = b"x=1\n";
const CACHED: &str = "p/__pycache__/m.cpython-311.pyc";

/// Returns the bytecode of Python 3.11 for a source with this time.
fn compiled(mtime: i64) -> Vec<u8> {
    let mtime = u32::try_from(mtime).unwrap().to_le_bytes();
    [b"\xa7\r\r\n\0\0\0\0", &mtime[..], b"\x04\0\0\0code"].concat()
}

fn source(path: &str, modified_s: i64) -> LayerEntry {
    LayerEntry { modified_s, ..file(path, SOURCE) }
}

fn link(path: &str, first: &str) -> LayerEntry {
    LayerEntry { hard_link: first.into(), ..entry(path, FileType::Regular) }
}

/// Returns the content of each entry of the new layer.
fn saved(node: &Node, entries: &[LayerEntry], times: Times) -> BTreeMap<String, Vec<u8>> {
    let image = node.save_as(entries, |request| request.times = times);
    let layer = node.layer(&image);
    let read = |entry: std::io::Result<tar::Entry<'_, &[u8]>>| {
        let mut entry = entry.unwrap();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        (String::from_utf8_lossy(&entry.path_bytes()).trim_end_matches('/').to_owned(), content)
    };
    let files: BTreeMap<_, _> =
        tar::Archive::new(&layer[..]).entries().unwrap().map(read).collect();
    assert_eq!(image.entries, files.len() as u64);
    files
}

fn node_with(layer: Layer) -> Node {
    let mut node = Node::new();
    let archive = Layout::new(vec![layer.finish()]).archive();
    node.base = import(&node.store, &archive[..], &mut |_| {}).unwrap().digest;
    node
}

const CLAMP: Times = Times::Clamp(YEAR_2001);
const NEVER: i64 = u32::MAX as i64;

#[test]
fn each_header_format_gets_the_clamped_time() {
    if !has_tools() {
        return;
    }
    let node = Node::new();
    let time = |mtime: i64| u32::try_from(mtime).unwrap().to_le_bytes();
    for (path, before, after) in [
        ("p/m.pyc", &b"\x03\xf3\r\n"[..], &b"code"[..]),
        ("p/__pycache__/m.cpython-32.pyc", b"\x6c\x0c\r\n", b"code"),
        ("p/__pycache__/m.cpython-36.pyc", b"\x33\x0d\r\n", b"\x04\0\0\0code"),
        ("p/__pycache__/m.pypy310.pyc", b"\x80\x01\r\n\0\0\0\0", b"\x04\0\0\0code"),
        ("var/cache/p/m.cpython-313.pyc", b"\xf3\r\r\n\0\0\0\0", b"\x04\0\0\0code"),
    ] {
        let bytecode = |mtime| [before, &time(mtime), after].concat();
        let mut entries = [file(path, &bytecode(NOW)), source("p/m.py", NOW)];
        entries.sort_by_key(|entry| entry.path.clone());
        assert_eq!(saved(&node, &entries, CLAMP)[path], bytecode(YEAR_2001), "{path}");
        assert_eq!(saved(&node, &entries, Times::Keep)[path], bytecode(NOW), "{path}");
    }
}

#[test]
fn stale_bytecode_does_not_become_valid() {
    if !has_tools() {
        return;
    }
    let node = Node::new();
    for (recorded, expected) in [(NOW - 1, NEVER), (YEAR_2001, NEVER), (5, 5)] {
        let entries = [file(CACHED, &compiled(recorded)), source("p/m.py", NOW)];
        assert_eq!(saved(&node, &entries, CLAMP)[CACHED], compiled(expected));
    }
    // One file has two names, and only the first one's source is still the same.
    let first = LayerEntry { has_links: true, ..file(CACHED, &compiled(NOW)) };
    let second = link("q/__pycache__/m.cpython-311.pyc", CACHED);
    let shared = LayerEntry { has_links: true, ..source("p/m.py", NOW) };
    for (last, expected) in
        [(link("q/m.py", "p/m.py"), YEAR_2001), (source("q/m.py", NOW + 1), NEVER)]
    {
        let entries = [first.clone(), shared.clone(), second.clone(), last];
        assert_eq!(saved(&node, &entries, CLAMP)[CACHED], compiled(expected));
    }
}

#[test]
fn new_bytecode_follows_its_source_in_the_base_image() {
    if !has_tools() {
        return;
    }
    let node =
        node_with(Layer::new().file("real.py", 0o644, SOURCE).symlink("p/m.py", "../real.py"));
    for times in [CLAMP, Times::Clamp(IN_BASE + 1)] {
        for (recorded, expected) in [(IN_BASE, IN_BASE), (NOW, NEVER)] {
            let entries = [file(CACHED, &compiled(recorded))];
            assert_eq!(saved(&node, &entries, times)[CACHED], compiled(expected));
        }
    }
}

#[test]
fn bytecode_in_the_base_image_follows_its_changed_source() {
    if !has_tools() {
        return;
    }
    let base = Layer::new().file(CACHED, 0o644, &compiled(IN_BASE)).file("p/m.py", 0o644, SOURCE);
    let node = node_with(base);
    let folder = entry("p", FileType::Directory);
    // An edit of the same size would get exactly the time that the old bytecode records.
    let edited = [folder.clone(), source("p/m.py", NOW)];
    let layer = saved(&node, &edited, Times::Clamp(IN_BASE));
    assert_eq!(layer.keys().collect::<Vec<_>>(), ["p", "p/__pycache__", CACHED, "p/m.py"]);
    assert_eq!(layer[CACHED], compiled(NEVER));
    // A new mode leaves the bytecode valid.
    let chmod = [folder.clone(), source("p/m.py", IN_BASE)];
    assert_eq!(saved(&node, &chmod, CLAMP)[CACHED], compiled(YEAR_2001));
    assert!(!saved(&node, &chmod, Times::Clamp(IN_BASE)).contains_key(CACHED));
    let cleaned = [folder, removed("p/__pycache__"), source("p/m.py", NOW)];
    assert!(!saved(&node, &cleaned, CLAMP).contains_key(CACHED));
}

#[test]
fn incomplete_bytecode_is_refused() {
    if !has_tools() {
        return;
    }
    let node = Node::new();
    let begin = || {
        let mut save = node.begin(|_| {});
        save.entry(&LayerEntry { size: 99, ..file(CACHED, &compiled(NOW)) }).unwrap();
        save
    };
    assert!(begin().entry(&source("p/m.py", NOW)).is_err());
    assert!(begin().finish().is_err());
}

/// Creates modules in several states, as a sandbox whose clock shows the time in its argument.
const WORK: &str = r#"
import os, py_compile, sys
def write(name, text, age):
    with open(name + ".py", "w") as source:
        source.write(text)
    os.utime(name + ".py", (int(sys.argv[1]) - age,) * 2)
for name in ["Early", "valid", "edited", "grown", "large"]:
    write(name, "x = %r" % ("1" * (200000 if name == "large" else 1)), 9)
    py_compile.compile(name + ".py")
write("edited", "x = '2'", 3)
write("grown", "x = '22'", 9)
os.symlink("valid.py", "linked.py")
py_compile.compile("linked.py")
for mode in getattr(py_compile, "PycInvalidationMode", []):
    write(mode.name, "x = '1'", 9)
    py_compile.compile(mode.name + ".py", invalidation_mode=mode)
"#;

/// Runs Python in a folder, and returns its standard error.
fn run(python: &str, folder: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(python);
    command.env_clear().env("PYTHONHASHSEED", "0").current_dir(folder).args(arguments);
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{python}: {errors}");
    errors
}

/// Returns the modules of a folder whose bytecode Python accepts.
fn accepted(python: &str, folder: &Path) -> Vec<String> {
    let script = "import glob\nfor name in sorted(glob.glob('*.py')): __import__(name[:-3])";
    let log = run(python, folder, &["-B", "-v", "-c", script]);
    let sources = log.lines().filter_map(|line| Some(Path::new(line.split_once(" matches ")?.1)));
    let own = sources.filter(|path| path.is_relative() || path.starts_with(folder));
    own.map(|path| path.file_stem().unwrap().to_string_lossy().into_owned()).collect()
}

fn entries_of(root: &Path, folder: &Path, entries: &mut Vec<LayerEntry>) {
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.strip_prefix(root).unwrap().to_str().unwrap();
        let meta = fs::symlink_metadata(&path).unwrap();
        let found = if meta.is_dir() {
            entries_of(root, &path, entries);
            entry(name, FileType::Directory)
        } else if let Ok(target) = fs::read_link(&path) {
            LayerEntry { target: target.to_str().unwrap().into(), ..entry(name, FileType::Symlink) }
        } else {
            file(name, &fs::read(&path).unwrap())
        };
        entries.push(LayerEntry { modified_s: meta.mtime(), mode: 0o755, ..found });
    }
}

/// `TOWLINE_TEST_PYTHONS` may list the paths of interpreters, separated by spaces.
#[test]
fn python_accepts_the_same_bytecode_after_a_reproducible_save() {
    if !has_tools() {
        return;
    }
    let node = Node::new();
    let pythons = std::env::var("TOWLINE_TEST_PYTHONS").unwrap_or("/usr/bin/python3".into());
    for python in pythons.split_whitespace() {
        let digests = [NOW, NOW + 77].map(|now| {
            let sandbox = tempfile::tempdir().unwrap();
            let image = tempfile::tempdir().unwrap();
            run(python, sandbox.path(), &["-c", WORK, &now.to_string()]);
            let before = accepted(python, sandbox.path());
            let has = |name: &str| before.iter().any(|module| module == name);
            assert!(has("valid") && has("linked") && !has("edited"), "{python}: {before:?}");
            let mut entries = Vec::new();
            entries_of(sandbox.path(), sandbox.path(), &mut entries);
            entries.sort_by_key(|entry| entry.path.clone());
            let saved = node.save(&entries);
            tar::Archive::new(&node.layer(&saved)[..]).unpack(image.path()).unwrap();
            assert_eq!(fs::metadata(image.path().join("valid.py")).unwrap().mtime(), YEAR_2001);
            assert_eq!(accepted(python, image.path()), before, "{python}");
            saved.image.digest
        });
        assert_eq!(digests[0], digests[1], "{python}");
    }
}

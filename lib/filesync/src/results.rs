//! Lists the files of a sandbox's tree that its removal would destroy without sync noticing.
//!
//! These are the ignored files outside caches, dependency directories and build trees. The guest makes
//! the list, and the client then leaves out what it has itself.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use towline_proto::v1::{FileList, FileQuery, ListedFile};

use crate::tree::{Root, Scan, ScanOptions, scan};
use crate::{Kind, TreePath, caches, classes, dependencies};

/// Maximum number of ignored files in a list.
pub const IGNORED_FILES_MAX: usize = 10_000;
/// Maximum number of synced files in a list. Those that changed last come first.
pub const SYNCED_FILES_MAX: usize = 1000;
/// Maximum number of bytes that either side hashes for one list.
pub const HASHED_BYTES_MAX: u64 = 64 << 20;

/// Entries that identify a cache, an environment or a build tree of any name.
const MARKERS: &[&str] = &[
    "CACHEDIR.TAG",
    "pyvenv.cfg",
    "conda-meta",
    ".rustc_info.json",
    "CMakeCache.txt",
    "build.ninja",
    ".ninja_log",
    "meson-info",
    "maven-status",
];

/// The names of build trees, and of files that tools write for themselves.
const TOOL_NAMES: &[&[u8]] = &[
    b".build",
    b".dart_tool",
    b".git",
    b".gitignore",
    b".next",
    b".nuxt",
    b".stack-work",
    b".svelte-kit",
    b".terraform",
    b"CMakeFiles",
    b"dist-newstyle",
];

/// The endings of object files.
const OBJECT_ENDINGS: &[&[u8]] = &[b".o", b".lo", b".class"];

/// Lists the files beneath `root` that a query asks for. Follows no symlink, and crosses no mount point.
pub fn list(root: &Path, query: &FileQuery) -> io::Result<FileList> {
    let mut ignored_paths: Vec<TreePath> =
        query.ignored.iter().flat_map(|path| TreePath::from_bytes(path)).collect();
    let mut synced_files = Vec::new();
    if query.scans {
        let tree = scan_directory(root)?;
        ignored_paths.extend(tree.ignored().cloned());
        if query.lists_synced {
            synced_files = newest_synced_files(root, &tree);
        }
    }
    ignored_paths.sort();
    ignored_paths.dedup();

    // A directory that ignores itself is listed by its entries, and its marker is only one of them.
    ignored_paths.retain(|path| !is_disposable(path) && !has_marked_parent(root, path));
    let (ignored_files, truncated) = files_beneath(root, ignored_paths)?;

    let mut hash_budget = HASHED_BYTES_MAX;
    let ignored = describe(root, ignored_files, &mut hash_budget);
    let synced = describe(root, synced_files, &mut hash_budget);
    Ok(FileList { ignored, synced, truncated })
}

/// Returns the BLAKE3 digest of a file's first `size` bytes.
pub fn digest(path: &Path, size: u64) -> io::Result<Vec<u8>> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut File::open(path)?.take(size), &mut hasher)?;
    Ok(hasher.finalize().as_bytes().to_vec())
}

fn scan_directory(directory: &Path) -> io::Result<Scan> {
    let options = ScanOptions { git: true, secrets_stay: false, excludes: &[] };
    scan(&Root::open(directory)?, options, &|_| false)
}

fn newest_synced_files(root: &Path, tree: &Scan) -> Vec<(TreePath, Metadata)> {
    let mut files = Vec::new();
    for (path, entry) in &tree.entries {
        let is_in_repository = path.components().any(|name| name == b".git");
        if entry.kind == Kind::File
            && !is_in_repository
            && let Ok(metadata) = fs::symlink_metadata(root.join(path.as_path()))
        {
            files.push((path.clone(), metadata));
        }
    }

    files.sort_by_key(|(_, metadata)| std::cmp::Reverse((metadata.ctime(), metadata.ctime_nsec())));
    files.truncate(SYNCED_FILES_MAX);
    files
}

/// Returns the files in and below some ignored paths, and whether there are more.
fn files_beneath(
    root: &Path,
    ignored_paths: Vec<TreePath>,
) -> io::Result<(Vec<(TreePath, Metadata)>, bool)> {
    let device = fs::metadata(root)?.dev();
    let mut files = Vec::new();

    // The search is breadth first, so that one huge directory does not use up the list.
    let mut pending = std::collections::VecDeque::from(ignored_paths);
    while let Some(path) = pending.pop_front() {
        if is_disposable(&path) {
            continue;
        }
        let full_path = root.join(path.as_path());
        let Ok(metadata) = fs::symlink_metadata(&full_path) else { continue };

        if metadata.is_file() {
            if files.len() == IGNORED_FILES_MAX {
                return Ok((files, true));
            }
            files.push((path, metadata));
        } else if metadata.is_dir() && metadata.dev() == device && !has_marker(&full_path) {
            for child in candidates_in(&full_path) {
                let child = [path.as_bytes(), child.as_os_str().as_bytes()].join(&b'/');
                pending.extend(TreePath::from_bytes(&child));
            }
        }
    }
    Ok((files, false))
}

/// Returns the relative paths in an ignored directory that may be results or contain some.
fn candidates_in(directory: &Path) -> Vec<PathBuf> {
    // A git working tree is examined for uncommitted work separately, and its other files are a checkout.
    if directory.join(".git").exists()
        && let Ok(tree) = scan_directory(directory)
    {
        let ignored = tree.ignored().filter(|path| !has_marked_parent(directory, path));
        return ignored.map(|path| path.as_path().to_owned()).collect();
    }

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| PathBuf::from(entry.file_name())).collect()
}

/// Returns whether a path's name alone shows that a tool can make it again.
fn is_disposable(path: &TreePath) -> bool {
    caches::is_cache(path.as_bytes())
        || caches::is_installed(path.as_bytes())
        || classes::is_never_synced(path)
        || dependencies::is_named(path)
        || dependencies::is_named_file(path)
        || path.components().any(|name| TOOL_NAMES.contains(&name))
        || OBJECT_ENDINGS.iter().any(|ending| path.name().ends_with(ending))
}

fn has_marker(directory: &Path) -> bool {
    MARKERS.iter().any(|marker| directory.join(marker).exists())
}

/// Returns whether a directory between `root` and a path has a marker. The root itself does not count:
/// a build in the source tree must not hide everything else.
fn has_marked_parent(root: &Path, path: &TreePath) -> bool {
    std::iter::successors(path.parent(), TreePath::parent)
        .any(|parent| has_marker(&root.join(parent.as_path())))
}

/// Describes files for the client. The smallest get a digest, as far as the budget goes.
fn describe(
    root: &Path,
    mut files: Vec<(TreePath, Metadata)>,
    hash_budget: &mut u64,
) -> Vec<ListedFile> {
    files.sort_by_key(|(_, metadata)| metadata.len());

    let mut listed = Vec::new();
    for (path, metadata) in files {
        let size = metadata.len();
        let mut file = ListedFile {
            path: path.as_bytes().to_vec(),
            size,
            modified_s: metadata.mtime(),
            digest: Vec::new(),
        };
        if size <= *hash_budget {
            *hash_budget -= size;
            file.digest = digest(&root.join(path.as_path()), size).unwrap_or_default();
        }
        listed.push(file);
    }
    listed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        root
    }

    fn paths(files: &[ListedFile]) -> Vec<&str> {
        let mut paths: Vec<&str> =
            files.iter().map(|file| str::from_utf8(&file.path).unwrap()).collect();
        paths.sort_unstable();
        paths
    }

    #[test]
    fn caches_dependencies_and_build_trees_are_no_results() {
        let root = tree_with(&[
            (".gitignore", "/out\n/target\n/build\nnode_modules\n*.o\n*.log\n"),
            ("main.c", ""),
            ("main.o", ""),
            ("train.log", ""),
            ("out/model.pt", ""),
            ("out/__pycache__/a.pyc", ""),
            ("out/env/pyvenv.cfg", ""),
            ("out/clone/.git/HEAD", ""),
            ("out/clone/.gitignore", "*.csv\n"),
            ("out/clone/checked-out", ""),
            ("out/clone/scores.csv", ""),
            ("target/.rustc_info.json", ""),
            ("target/debug/app", ""),
            ("build/CMakeCache.txt", ""),
            ("build/app", ""),
            ("ninja/.gitignore", "*\n"),
            ("ninja/build.ninja", ""),
            ("ninja/app", ""),
            ("web/node_modules/a/index.js", ""),
        ]);

        let query = FileQuery { scans: true, lists_synced: true, ..FileQuery::default() };
        let files = list(root.path(), &query).unwrap();

        assert_eq!(paths(&files.ignored), ["out/clone/scores.csv", "out/model.pt", "train.log"]);
        assert_eq!(paths(&files.synced), [".gitignore", "main.c"]);
    }

    #[test]
    fn without_a_scan_only_the_given_paths_are_searched() {
        let root = tree_with(&[("out/a", "1"), ("other/b", "")]);
        std::os::unix::fs::symlink("../other", root.path().join("out/link")).unwrap();

        let ignored = vec![b"out".to_vec(), b"../escape".to_vec(), b"missing".to_vec()];
        let files = list(root.path(), &FileQuery { ignored, ..FileQuery::default() }).unwrap();

        assert_eq!(paths(&files.ignored), ["out/a"]);
        assert_eq!(files.ignored[0].digest, blake3::hash(b"1").as_bytes());
    }
}

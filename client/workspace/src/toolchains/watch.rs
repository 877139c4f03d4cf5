//! Finds the directories that change when a package or a toolchain is installed.
//!
//! In a pattern, `*` is any subdirectory, `**` is a directory and all below it, and `{a,b}` is either.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Maximum number of directories of one pattern. They are examined before each command.
const DIRECTORIES_MAX: usize = 50_000;

/// Returns the directories of all toolchains in a home.
pub(crate) fn directories(home: &Path) -> impl Iterator<Item = PathBuf> {
    let patterns = super::ALL.iter().flat_map(|toolchain| toolchain.installs);
    patterns.flat_map(move |pattern| expand(home, pattern))
}

fn expand(home: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut paths = vec![home.to_owned()];
    for component in pattern.split('/') {
        let mut next = Vec::new();
        for path in paths {
            match component {
                "*" => next.extend(subdirectories(&path)),
                "**" => next.extend(tree(path)),
                names => {
                    next.extend(names.trim_matches(['{', '}']).split(',').map(|it| path.join(it)));
                }
            }
        }
        next.truncate(DIRECTORIES_MAX);
        paths = next;
    }
    paths
}

fn tree(top: PathBuf) -> Vec<PathBuf> {
    let mut all = vec![top];
    let mut at = 0;
    while at < all.len() && all.len() < DIRECTORIES_MAX {
        let below = subdirectories(&all[at]);
        all.extend(below);
        at += 1;
    }
    all
}

fn subdirectories(path: &Path) -> Vec<PathBuf> {
    // A directory with two links has no subdirectory, which saves reading most of a cache.
    if !path.metadata().is_ok_and(|metadata| metadata.nlink() != 2) {
        return Vec::new();
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.path()).collect()
}

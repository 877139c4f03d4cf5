//! Finds the paths that a policy hides but git tracks. A sandbox reads them with `git show`.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use towline_filesync::TreePath;
use towline_filesync::git_index::Tracked;
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{Root, Scan, read_index};

use super::grafts::Grafts;
use crate::git::worktree::Worktree;

/// The latest result, which is valid until the rules or an index change.
#[derive(Debug, Default)]
pub(crate) struct Exposed {
    rules: Restrictions,
    indexes: Vec<IndexFile>,
    paths: Vec<TreePath>,
}

#[derive(Debug, PartialEq)]
struct IndexFile {
    /// The top of its working tree; `None` for the folder itself.
    top: Option<TreePath>,
    path: TreePath,
    length: u64,
    modified: SystemTime,
}

impl Exposed {
    /// Returns the hidden paths that are tracked by a repository whose objects are uploaded.
    pub(crate) fn paths(&mut self, grafts: &Grafts, root: &Root, scan: &Scan) -> Vec<TreePath> {
        let rules = scan.ways.restrictions();
        if !rules.hides_any() {
            return Vec::new();
        }

        let dot_gits = scan.entries.keys().filter(|path| path.name() == b".git");
        let indexes: Vec<IndexFile> =
            dot_gits.filter_map(|path| uploaded_index(grafts, path.parent(), scan)).collect();

        if self.rules != *rules || self.indexes != indexes {
            let mut paths = Vec::new();
            for file in &indexes {
                let Some(index) = read_index(root, &file.path) else { continue };
                let tracked = Tracked::of(&index, file.top.as_ref());
                paths.extend(tracked.paths().filter(|path| rules.hides(path)).cloned());
            }
            *self = Self { rules: rules.clone(), indexes, paths };
        }
        self.paths.clone()
    }
}

/// Returns the index of the working tree at `top`, if the sandbox gets its repository's objects.
fn uploaded_index(grafts: &Grafts, top: Option<TreePath>, scan: &Scan) -> Option<IndexFile> {
    let directory = grafts.on_disk(top.as_ref().map_or(Path::new(""), TreePath::as_path));
    let worktree = Worktree::configured_at(&directory).ok()??;
    let objects = grafts.in_tree(&worktree.common_directory.join("objects"))?;
    if !scan.entries.contains_key(&objects) || scan.ways.hides(&objects) {
        return None;
    }

    let index = worktree.git_directory.join("index");
    let metadata = fs::metadata(&index).ok()?;
    let modified = metadata.modified().ok()?;
    Some(IndexFile { top, path: grafts.in_tree(&index)?, length: metadata.len(), modified })
}

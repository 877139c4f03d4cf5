//! Finds the files that only a sandbox has: the guest lists candidates, and this machine leaves out
//! those of which it has a copy. The guest's list is untrusted, so it is bounded and validated.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use towline_filesync::results::{self, HASHED_BYTES_MAX, IGNORED_FILES_MAX, SYNCED_FILES_MAX};
use towline_filesync::{TreePath, caches};
use towline_proto::v1::{self, FileList, FileQuery, ListedFile};
use towline_sdk::human;
use towline_sdk::removal::Loss;

use super::fetched::Fetches;

/// The number of ignored paths at which a barrier's list may be incomplete.
const BARRIER_PATHS_MAX: usize = 100;
/// Maximum size of the paths in a query, which must fit in one environment variable.
const QUERY_BYTES_MAX: usize = 32 << 10;
/// Maximum number of files or directories that one loss names.
const NAMED_MAX: usize = 6;

/// The folder or a volume.
#[derive(Debug, Clone)]
pub(super) struct Tree {
    /// Its path on this machine.
    pub(super) local: PathBuf,
    /// Its path in the sandbox.
    pub(super) in_sandbox: PathBuf,
    pub(super) is_volume: bool,
}

impl Tree {
    /// Returns the query that follows a final sync, or `None` if that has left nothing behind.
    /// Without `synced`, sync is paused or has failed, so that any file may be the only copy.
    pub(super) fn query_after(&self, synced: Option<&v1::FolderSynced>) -> Option<FileQuery> {
        let Some(synced) = synced else {
            return Some(FileQuery { ignored: Vec::new(), scans: true, lists_synced: true });
        };

        let mut ignored = Vec::new();
        for path in caches::outputs(&synced.ignored_paths) {
            ignored.extend(self.relative(path));
        }

        // An older daemon sends only a summary of the ignored paths.
        let mut is_incomplete = synced.ignored_paths.len() >= BARRIER_PATHS_MAX
            || (synced.ignored_paths.is_empty() && !synced.ignored.is_empty());
        if ignored.iter().map(Vec::len).sum::<usize>() > QUERY_BYTES_MAX {
            ignored.clear();
            is_incomplete = true;
        }

        let lists_synced = !super::of_barrier(synced).is_empty();
        let scans = is_incomplete || lists_synced;
        if !scans && ignored.is_empty() {
            return None;
        }
        Some(FileQuery { ignored, scans, lists_synced })
    }

    /// Returns a barrier's path relative to this tree, if it is in it. Those of volumes are absolute.
    fn relative(&self, path: &[u8]) -> Option<Vec<u8>> {
        let path = Path::new(OsStr::from_bytes(path));
        let relative =
            if self.is_volume { path.strip_prefix(&self.in_sandbox).ok()? } else { path };
        relative.is_relative().then(|| relative.as_os_str().as_bytes().to_vec())
    }

    /// Returns the losses among the files that the guest has listed for a query. Blocks.
    pub(super) fn losses(
        &self,
        query: &FileQuery,
        files: Option<&FileList>,
        fetches: &Fetches,
    ) -> Vec<Loss> {
        let Some(files) = files else {
            // The guest agent is too old for a list, so all that sync has ignored may be a result.
            let paths: Vec<TreePath> =
                query.ignored.iter().flat_map(|path| TreePath::from_bytes(path)).collect();
            return self.name(&paths).map(Loss::Results).into_iter().collect();
        };
        let mut hash_budget = HASHED_BYTES_MAX;

        let mut result_paths = Vec::new();
        for file in files.ignored.iter().take(IGNORED_FILES_MAX) {
            let Ok(path) = TreePath::from_bytes(&file.path) else { continue };
            let mut copies = fetches.copies_of(&self.in_sandbox.join(path.as_path()));
            copies.push(self.local.join(path.as_path()));

            if !copies.iter().any(|copy| compare(file, copy, &mut hash_budget) == Match::Same) {
                result_paths.push(path);
            }
        }

        let mut changed_paths = Vec::new();
        for file in files.synced.iter().take(SYNCED_FILES_MAX) {
            let Ok(path) = TreePath::from_bytes(&file.path) else { continue };
            let copy = self.local.join(path.as_path());

            if compare(file, &copy, &mut hash_budget) == Match::Different {
                changed_paths.push(path);
            }
        }

        let results = match (self.name(&result_paths), files.truncated) {
            (names, false) => names,
            (Some(names), true) => Some(format!("{names}, and further ignored files")),
            (None, true) => Some(format!("possibly, beyond the first {IGNORED_FILES_MAX} files")),
        };
        let changes = self.name(&changed_paths).map(Loss::ChangedFiles);
        changes.into_iter().chain(results.map(Loss::Results)).collect()
    }

    fn name(&self, paths: &[TreePath]) -> Option<String> {
        let prefix = if self.is_volume { self.in_sandbox.as_path() } else { Path::new("") };
        name_paths(prefix, paths)
    }
}

/// The relation between a file of the sandbox and a local one.
#[derive(Debug, PartialEq, Eq)]
enum Match {
    Same,
    Different,
    /// They have the same size, and are too large to compare.
    Unknown,
}

fn compare(file: &ListedFile, local: &Path, hash_budget: &mut u64) -> Match {
    let Ok(metadata) = fs::symlink_metadata(local) else { return Match::Different };
    if !metadata.is_file() || metadata.len() != file.size {
        return Match::Different;
    }

    if !file.digest.is_empty() && file.size <= *hash_budget {
        *hash_budget -= file.size;
        return match results::digest(local, file.size) {
            Ok(digest) if digest == file.digest => Match::Same,
            _ => Match::Different,
        };
    }

    // `tow cp` preserves this time, so a large file that it has fetched is not read again.
    if metadata.mtime() == file.modified_s { Match::Same } else { Match::Unknown }
}

/// Names some files, or their top directories if they are many. Returns `None` if there are none.
pub(super) fn name_paths(prefix: &Path, paths: &[TreePath]) -> Option<String> {
    let mut groups: BTreeMap<&[u8], Vec<&TreePath>> = BTreeMap::new();
    for path in paths {
        let top = path.components().next().unwrap_or_default();
        let key = if paths.len() <= NAMED_MAX { path.as_bytes() } else { top };
        groups.entry(key).or_default().push(path);
    }

    let mut names = Vec::new();
    for (top, members) in groups.iter().take(NAMED_MAX) {
        names.push(match members[..] {
            [only] => format!("`{}`", shown(prefix, only.as_bytes())),
            _ => format!("{} files in `{}`", members.len(), shown(prefix, top)),
        });
    }

    let unnamed: usize = groups.values().skip(NAMED_MAX).map(Vec::len).sum();
    if unnamed > 0 {
        names.push(format!("and {unnamed} more"));
    }
    if names.is_empty() { None } else { Some(names.join(", ")) }
}

fn shown(prefix: &Path, path: &[u8]) -> String {
    human::excerpt(&prefix.join(OsStr::from_bytes(path)).to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(local: &Path) -> Tree {
        Tree { local: local.to_owned(), in_sandbox: "/work".into(), is_volume: false }
    }

    fn listed(path: &str, content: &str) -> ListedFile {
        let digest = blake3::hash(content.as_bytes()).as_bytes().to_vec();
        ListedFile { path: path.into(), size: content.len() as u64, modified_s: 0, digest }
    }

    #[test]
    fn a_sync_that_leaves_only_caches_needs_no_list() {
        let tree = folder(Path::new("/work"));
        let mut synced = v1::FolderSynced {
            ignored: "3 ignored paths".into(),
            ignored_paths: vec![b"__pycache__".into(), b"node_modules".into(), b"/data/a".into()],
            ..Default::default()
        };
        assert_eq!(tree.query_after(Some(&synced)), None);

        synced.ignored_paths.push(b"out".into());
        let query = tree.query_after(Some(&synced)).unwrap();
        assert_eq!((query.ignored, query.scans), (vec![b"out".to_vec()], false));

        let volume = Tree { in_sandbox: "/data".into(), is_volume: true, ..tree };
        assert_eq!(volume.query_after(Some(&synced)).unwrap().ignored, [b"a"]);
    }

    #[test]
    fn a_file_is_a_result_unless_the_folder_has_its_content() {
        let local = tempfile::tempdir().unwrap();
        fs::write(local.path().join("same"), "one").unwrap();
        fs::write(local.path().join("other"), "two").unwrap();
        let ignored = ["same", "other", "new\x1b[2J", "../outside"].map(|path| listed(path, "one"));
        let files = FileList { ignored: ignored.into(), ..FileList::default() };

        let losses =
            folder(local.path()).losses(&FileQuery::default(), Some(&files), &Fetches::default());

        assert_eq!(losses, [Loss::Results("`new\u{fffd}[2J`, `other`".into())]);
    }

    #[test]
    fn a_large_directory_hides_no_other_result() {
        let mut paths: Vec<String> = (0..100).map(|number| format!("logs/{number}")).collect();
        paths.push("models/best.pt".into());
        let paths: Vec<TreePath> =
            paths.iter().flat_map(|path| TreePath::from_bytes(path.as_bytes())).collect();

        let names = name_paths(Path::new(""), &paths).unwrap();

        assert_eq!(names, "100 files in `logs`, `models/best.pt`");
    }
}

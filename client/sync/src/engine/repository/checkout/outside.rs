//! Runs git on the files of a working tree that are outside the folder. It works with temporary
//! indexes, so the user's own is never touched. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::{fs, io};

use tempfile::TempDir;
use towline_filesync::git_index::Index;

use super::{Checkout, REFRESH, parse_tree_record, records, run};

/// The settings with which an index is one plain file.
const PLAIN_INDEX: [&str; 4] = [
    "core.sparseCheckout=false",
    "index.sparse=false",
    "core.splitIndex=false",
    "core.ignoreStat=false",
];

/// One version of a tracked path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) mode: u32,
    pub(crate) id: Vec<u8>,
}

/// Versions of paths in a working tree. `None` stands for no file.
pub(crate) type Files = BTreeMap<Vec<u8>, Option<Blob>>;

/// Whether git may run the filters that the user has configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Filters {
    Run,
    Skip,
}

impl Checkout {
    pub(crate) fn is_subdirectory(&self) -> bool {
        !self.subdirectory.is_empty()
    }

    /// Returns whether a path of the working tree is outside the folder.
    pub(crate) fn is_outside(&self, name: &[u8]) -> bool {
        !name.starts_with(&self.subdirectory)
    }

    pub(crate) fn on_disk(&self, name: &[u8]) -> PathBuf {
        self.top.join(OsStr::from_bytes(name))
    }

    /// Returns the paths outside the folder that git would look for with this index.
    pub(crate) fn unskipped_outside<'a>(&self, index: &'a Index) -> Vec<&'a [u8]> {
        let unskipped = index.objects().filter(|(name, object)| {
            self.is_outside(name) && object.stage == 0 && !object.skips_worktree
        });
        unskipped.map(|(name, _)| name).collect()
    }

    /// Returns a copy of an index file that skips every path outside the folder.
    pub(crate) fn skipping_outside(&self, file: &[u8], index: &Index) -> io::Result<Vec<u8>> {
        let copy = TemporaryIndex::new(self, Filters::Skip)?;
        fs::write(copy.path(), file)?;
        let update = ["update-index", "--no-split-index", "--skip-worktree", "-z", "--stdin"];
        copy.run(&update, &records(self.unskipped_outside(index)))?;
        fs::read(copy.path())
    }

    /// Returns the versions outside the folder that the commits of `tips` introduce, without the commits
    /// of `known`. A merge introduces only what differs from all of its parents.
    pub(crate) fn outside_changes(
        &self,
        tips: &BTreeSet<&[u8]>,
        known: &BTreeSet<&[u8]>,
    ) -> io::Result<Vec<(Vec<u8>, Option<Blob>)>> {
        let mut range: Vec<u8> =
            tips.difference(known).flat_map(|id| [id, &b"\n"[..]].concat()).collect();
        if range.is_empty() {
            return Ok(Vec::new());
        }
        range.extend(known.iter().flat_map(|id| [b"^", *id, b"\n"].concat()));

        let commits = run(self.git(["rev-list", "--stdin"]), &range)?;
        let mut git = self.git(["diff-tree", "--stdin", "-r", "-c", "-z", "--raw", "--root"]);
        git.args(["--no-renames", "--no-commit-id", "--ignore-submodules=none"]);
        let output = run(git, &commits)?;

        let mut records = output.split(|byte| *byte == 0).filter(|record| !record.is_empty());
        let mut changes = Vec::new();
        while let (Some(record), Some(name)) = (records.next(), records.next()) {
            if self.is_outside(name) {
                let blob = parse_change(record).ok_or(io::ErrorKind::InvalidData)?;
                changes.push((name.to_vec(), Some(blob).filter(|blob| blob.mode != 0)));
            }
        }
        Ok(changes)
    }

    /// Lists the files of a commit. Fails for a tree, whose files no review of commits has seen.
    pub(crate) fn files_of(&self, commit: &[u8]) -> io::Result<BTreeMap<Vec<u8>, Blob>> {
        let mut git = self.git(["ls-tree", "-r", "-z", "--full-tree"]);
        git.arg(OsStr::from_bytes(&[commit, b"^{commit}"].concat()));
        let output = run(git, b"")?;
        let files = output.split(|byte| *byte == 0).filter_map(parse_tree_record);
        Ok(files.map(|(name, mode, id)| (name.to_vec(), Blob { mode, id })).collect())
    }

    /// Returns the paths at which the working tree does not have these versions.
    pub(crate) fn differing_files(&self, files: &Files) -> io::Result<BTreeSet<Vec<u8>>> {
        let index = TemporaryIndex::with_files(self, files, Filters::Skip)?;
        let output = index.run(&["diff-files", "--name-only", "-z", "--ignore-submodules"], b"")?;
        let names = output.split(|byte| *byte == 0).filter(|name| !name.is_empty());
        let mut differing: BTreeSet<Vec<u8>> = names.map(<[u8]>::to_vec).collect();

        for (name, _) in files.iter().filter(|(_, blob)| blob.is_none()) {
            if self.on_disk(name).symlink_metadata().is_ok_and(|metadata| !metadata.is_dir()) {
                differing.insert(name.clone());
            }
        }
        Ok(differing)
    }

    /// Returns those of the paths that have a filter.
    pub(crate) fn filtered_files(&self, files: &Files) -> io::Result<BTreeSet<Vec<u8>>> {
        let names = records(files.keys().map(Vec::as_slice));
        let output = run(self.git(["check-attr", "-z", "--stdin", "filter"]), &names)?;

        let fields: Vec<&[u8]> = output.split(|byte| *byte == 0).collect();
        let (answers, _) = fields.as_chunks::<3>();
        let filtered =
            answers.iter().filter(|[.., value]| !matches!(*value, b"unspecified" | b"unset"));
        Ok(filtered.map(|[name, ..]| name.to_vec()).collect())
    }

    /// Replaces the `old` versions in the working tree with the `new` ones. Like `git switch`, it changes
    /// nothing if a file has been edited.
    pub(crate) fn switch_files(
        &self,
        old: &Files,
        new: &Files,
        filters: Filters,
    ) -> io::Result<()> {
        if new.is_empty() {
            return Ok(());
        }

        let index = TemporaryIndex::with_files(self, old, filters)?;
        let old_tree = index.write_tree()?;
        let new_tree = TemporaryIndex::with_files(self, new, filters)?.write_tree()?;
        index.run(
            &["read-tree", "--no-recurse-submodules", "-m", "-u", &old_tree, &new_tree],
            b"",
        )?;
        Ok(())
    }
}

/// Parses the new version in a record of `git diff-tree`. The record has a colon for each parent, then
/// the modes of the parents and the result, then their ids, and then the kind of change.
fn parse_change(record: &[u8]) -> Option<Blob> {
    let parents = record.iter().take_while(|byte| **byte == b':').count();
    let fields: Vec<&str> = str::from_utf8(record).ok()?.split(' ').collect();
    let mode = u32::from_str_radix(fields.get(parents)?, 8).ok()?;
    Some(Blob { mode, id: hex::decode(fields.get(2 * parents + 1)?).ok()? })
}

/// An index of a checkout in a temporary directory.
struct TemporaryIndex<'a> {
    checkout: &'a Checkout,
    directory: TempDir,
    options: Vec<String>,
}

impl<'a> TemporaryIndex<'a> {
    fn new(checkout: &'a Checkout, filters: Filters) -> io::Result<Self> {
        let mut options = match filters {
            Filters::Run => Vec::new(),
            Filters::Skip => checkout.options_without_filters()?,
        };
        options
            .extend(PLAIN_INDEX.into_iter().flat_map(|setting| ["-c", setting]).map(String::from));
        Ok(Self { checkout, directory: tempfile::tempdir()?, options })
    }

    /// Creates an index with only these files, which knows whether the working tree has them.
    fn with_files(checkout: &'a Checkout, files: &Files, filters: Filters) -> io::Result<Self> {
        let mut script = Vec::new();
        for (name, blob) in files {
            if let Some(Blob { mode, id }) = blob {
                script.extend(format!("{mode:o} {}\t", hex::encode(id)).bytes());
                script.extend(records([&name[..]]));
            }
        }

        let index = Self::new(checkout, filters)?;
        index.run(&["update-index", "-z", "--index-info"], &script)?;
        index.run(&REFRESH, b"")?;
        Ok(index)
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("index")
    }

    fn write_tree(&self) -> io::Result<String> {
        Ok(String::from_utf8_lossy(self.run(&["write-tree"], b"")?.trim_ascii()).into_owned())
    }

    fn run(&self, arguments: &[&str], input: &[u8]) -> io::Result<Vec<u8>> {
        let mut git = self.checkout.git(&self.options);
        git.args(arguments).env("GIT_INDEX_FILE", self.path());
        run(git, input)
    }
}

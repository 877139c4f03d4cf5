//! The only ways to copy a ledger: to a fork or a moved sandbox, and to a folder's new path.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use towline_sdk::config::write_private;

use super::ancestors::REPOSITORIES;
use super::lists::{DEPENDENCIES_RECORD, HELD_DELETIONS, PRUNED_RECORD, REPLACING_RECORD};
use super::{history, journal, store, unflushed, withheld};
use crate::target::folder_state;

/// The files that have the bases and the sandbox's tree.
const BASE_FILES: [&str; 3] = [store::FILE, journal::FILE, unflushed::FILE];

/// The files that have the lists.
const LIST_FILES: [&str; 4] =
    [DEPENDENCIES_RECORD, REPLACING_RECORD, HELD_DELETIONS, PRUNED_RECORD];

/// The ledger of one tree, as it was at some time.
///
/// Read it before the sandbox's disk is copied. A ledger that is older than that disk can cause a
/// conflict, but a newer one would undo edits.
#[derive(Debug, Default)]
pub struct LedgerCopy {
    /// The files' contents, by their paths in the state directory.
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl LedgerCopy {
    /// Reads the ledger in a state directory. A session may be using it.
    pub fn read(state: &Path) -> anyhow::Result<Self> {
        let mut names: Vec<PathBuf> =
            BASE_FILES.iter().chain(&LIST_FILES).map(PathBuf::from).collect();
        for ancestor in fs::read_dir(state.join(REPOSITORIES)).into_iter().flatten().flatten() {
            names.push(Path::new(REPOSITORIES).join(ancestor.file_name()));
        }
        Self::of_files(state, names)
    }

    /// Writes the ledger into another state directory.
    pub fn write(&self, state: &Path) -> anyhow::Result<()> {
        for (name, bytes) in &self.files {
            let path = state.join(name);
            let result = write_private(&path, bytes);
            result.with_context(|| format!("could not write `{}`", path.display()))?;
        }
        Ok(())
    }

    /// Removes all common ancestors from the copy, for a disk that is older than they are. Returns
    /// the saved bases, as [`crate::review::Review::adopt`] takes them.
    pub fn take_bases(&mut self) -> Vec<u8> {
        let mut saved = Vec::new();
        for (name, bytes) in std::mem::take(&mut self.files) {
            if name == Path::new(store::FILE) {
                saved = bytes;
            } else if LIST_FILES.iter().any(|list| name == Path::new(list)) {
                self.files.push((name, bytes));
            }
        }
        saved
    }

    fn of_files(directory: &Path, names: Vec<PathBuf>) -> anyhow::Result<Self> {
        let mut files = Vec::new();
        for name in names {
            let path = directory.join(&name);
            match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                read => {
                    let bytes =
                        read.with_context(|| format!("could not read `{}`", path.display()));
                    files.push((name, bytes?));
                }
            }
        }
        Ok(Self { files })
    }
}

/// Returns whether a state directory has the record of a sync.
pub fn has_ledger(state: &Path) -> bool {
    BASE_FILES.iter().any(|name| state.join(name).exists())
}

/// Returns whether an entry of a state directory belongs to the ledger, so that only [`LedgerCopy`]
/// may copy it.
pub fn is_ledger_file(name: &OsStr) -> bool {
    BASE_FILES
        .iter()
        .chain(&LIST_FILES)
        .chain(&[REPOSITORIES])
        .any(|ledger_name| name == *ledger_name)
}

/// Copies what the sandboxes of a renamed folder share to its new path. The original stays, because
/// another folder may have the old path by now. Caches are left behind.
pub fn follow_folder(old: &Path, new: &Path) -> anyhow::Result<()> {
    let names = history::FILES.iter().chain(&[withheld::RECORD_FILE]).map(PathBuf::from);
    LedgerCopy::of_files(&folder_state(old)?, names.collect())?.write(&folder_state(new)?)
}

//! The mass deletion that the user was told is held. It stays held until it is accepted or undone,
//! even if it is no longer half of the folder.
//!
//! Its paths are kept in a file in the state directory, each followed by a NUL byte, so that the
//! hold outlives the daemon. The file exists only while something is held.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::guard::Held;
use towline_filesync::tree::Scan;
use towline_filesync::{Kind, TreePath};

use crate::engine::Engine;
use crate::link::SyncError;

/// The name of the file in a state directory that lists a held mass deletion.
pub const HELD_DELETIONS: &str = "held-deletions.v1";

/// The paths of a held mass deletion, and their file.
#[derive(Debug)]
pub(crate) struct HeldDeletions {
    file: PathBuf,
    paths: BTreeSet<TreePath>,
}

impl HeldDeletions {
    pub(crate) fn load(state: &Path) -> Self {
        let file = state.join(HELD_DELETIONS);
        let bytes = fs::read(&file).unwrap_or_default();
        let names = bytes.split(|byte| *byte == 0);
        let paths = names.filter_map(|name| TreePath::from_bytes(name).ok()).collect();
        Self { file, paths }
    }

    /// Adds the deletions among the held paths.
    pub(crate) fn add(&mut self, held: &[(TreePath, Held)]) -> Result<(), SyncError> {
        self.save(deletions(held).chain(&self.paths).cloned().collect())
    }

    /// Keeps only the deletions among the held paths.
    pub(crate) fn replace(&mut self, held: &[(TreePath, Held)]) -> Result<(), SyncError> {
        self.save(deletions(held).cloned().collect())
    }

    fn save(&mut self, paths: BTreeSet<TreePath>) -> Result<(), SyncError> {
        if paths == self.paths {
            return Ok(());
        }
        let written = if paths.is_empty() {
            fs::remove_file(&self.file)
        } else {
            let parts: Vec<&[u8]> =
                paths.iter().flat_map(|path| [path.as_bytes(), b"\0"]).collect();
            towline_sdk::config::write_private(&self.file, &parts.concat())
        };
        match written {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(SyncError::local(format!("save `{}`", self.file.display()))(error))
            }
            _ => {
                self.paths = paths;
                Ok(())
            }
        }
    }
}

fn deletions(held: &[(TreePath, Held)]) -> impl Iterator<Item = &TreePath> {
    held.iter().filter(|(_, reason)| *reason == Held::MassDeletion).map(|(path, _)| path)
}

impl Engine {
    /// Returns whether a file of the held mass deletion still waits for the user's decision.
    pub(crate) fn has_held_deletion(&self, local: &Scan) -> bool {
        self.held_deletions.paths.iter().any(|path| {
            local.entries.get(path).is_some_and(|entry| entry.kind != Kind::Directory)
                && self.state.bases.contains_key(path)
                && !self.state.guest.contains_key(path)
                && !self.accepts(path)
                && !self.is_kept_by_git(path)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN_V1: &[u8] = b"src\0src/a\nb\0src/caf\xe9\0";

    #[test]
    fn the_file_keeps_its_format_and_is_removed_with_the_hold() {
        let state = tempfile::tempdir().unwrap();
        let file = state.path().join("held-deletions.v1");
        let names: [&[u8]; 3] = [b"src", b"src/a\nb", b"src/caf\xe9"];
        let paths = names.map(|name| TreePath::from_bytes(name).unwrap());
        let held = paths.clone().map(|path| (path, Held::MassDeletion));
        HeldDeletions::load(state.path()).add(&held).unwrap();
        assert_eq!(fs::read(&file).unwrap(), GOLDEN_V1);

        let mut loaded = HeldDeletions::load(state.path());
        assert_eq!(loaded.paths, BTreeSet::from(paths));
        loaded.replace(&[]).unwrap();
        assert!(!file.exists());
    }
}

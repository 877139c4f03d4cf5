//! Short lists of paths. Older clients read all of them except that of pruned repositories.
//!
//! Each is a file in the state directory, in which every path is followed by a NUL byte. They change
//! rarely, and are flushed when they do.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::dependencies::Dependencies;
use towline_sdk::config::write_private;

use super::crashes;
use crate::error::SyncError;

/// The record of uploaded directories in a state directory. Each path ends with a NUL byte.
pub const DEPENDENCIES_RECORD: &str = "dependencies.v1";

/// The name of the file in a state directory that lists a held mass deletion.
pub const HELD_DELETIONS: &str = "held-deletions.v1";

/// The list of the dependency directories that are being replaced.
pub(crate) const REPLACING_RECORD: &str = "replacing.v1";

/// The list of the git directories whose indexes must be checked for missing objects.
pub(super) const PRUNED_RECORD: &str = "pruned-repositories.v1";

#[derive(Debug)]
pub(super) struct Lists {
    directory: PathBuf,
    /// The dependency directories that have been uploaded. They stay upload-only.
    uploaded: Dependencies,
    /// The dependency directories that are being replaced. Without this record, an interrupted
    /// replacement would look like an installation by the sandbox.
    replacing: Dependencies,
    /// The paths of a held mass deletion. It stays held until it is accepted or undone, whatever else
    /// happens in the folder.
    held_deletions: BTreeSet<TreePath>,
    /// The git directories that have lost objects. Once those are gone, no later round could tell that
    /// an index may refer to them.
    pruned: BTreeSet<TreePath>,
}

impl Lists {
    pub(super) fn load(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            uploaded: uploaded_dependencies(directory),
            replacing: read(&directory.join(REPLACING_RECORD)),
            held_deletions: read(&directory.join(HELD_DELETIONS)),
            pruned: read(&directory.join(PRUNED_RECORD)),
        }
    }

    pub(super) fn set_uploaded(&mut self, directories: &Dependencies) -> Result<(), SyncError> {
        if *directories != self.uploaded {
            self.write(DEPENDENCIES_RECORD, directories.iter())?;
            self.uploaded = directories.clone();
        }
        Ok(())
    }

    pub(super) fn replacing(&self) -> &Dependencies {
        &self.replacing
    }

    pub(super) fn set_replacing(&mut self, directories: &Dependencies) -> Result<(), SyncError> {
        if *directories != self.replacing {
            self.write(REPLACING_RECORD, directories.iter())?;
            self.replacing = directories.clone();
        }
        Ok(())
    }

    pub(super) fn held_deletions(&self) -> &BTreeSet<TreePath> {
        &self.held_deletions
    }

    pub(super) fn set_held_deletions(
        &mut self,
        paths: BTreeSet<TreePath>,
    ) -> Result<(), SyncError> {
        if paths != self.held_deletions {
            self.write(HELD_DELETIONS, paths.iter())?;
            self.held_deletions = paths;
        }
        Ok(())
    }

    pub(super) fn pruned(&self) -> &BTreeSet<TreePath> {
        &self.pruned
    }

    pub(super) fn set_pruned(&mut self, directories: BTreeSet<TreePath>) -> Result<(), SyncError> {
        if directories != self.pruned {
            self.write(PRUNED_RECORD, directories.iter())?;
            self.pruned = directories;
        }
        Ok(())
    }

    /// Replaces a list. An empty one has no file.
    fn write<'a>(
        &self,
        name: &str,
        paths: impl Iterator<Item = &'a TreePath>,
    ) -> Result<(), SyncError> {
        let file = self.directory.join(name);
        let bytes: Vec<u8> = paths.flat_map(|path| [path.as_bytes(), b"\0"].concat()).collect();

        let result = crashes::write(&self.directory, || {
            if bytes.is_empty() { fs::remove_file(&file) } else { write_private(&file, &bytes) }
        });
        match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(SyncError::local(format!("save `{}`", file.display()))(error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// Reads the dependency directories that have been uploaded, without waiting for a session.
pub(crate) fn uploaded_dependencies(directory: &Path) -> Dependencies {
    read(&directory.join(DEPENDENCIES_RECORD))
}

fn read<T: FromIterator<TreePath>>(file: &Path) -> T {
    let bytes = fs::read(file).unwrap_or_default();
    bytes.split(|byte| *byte == 0).filter_map(|path| TreePath::from_bytes(path).ok()).collect()
}

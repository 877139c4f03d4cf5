//! The dependency directories of one folder, and whether a sandbox gets them.
//!
//! `tow` enables them with a marker in the sandbox's state directory. The ledger records the
//! directories that have been uploaded, so that they stay upload-only in later sessions.

use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::dependencies::Dependencies;
use towline_filesync::tree::{Listing, Root};
use towline_sdk::config::write_private;

use crate::ledger::lists::uploaded_dependencies;
use crate::target::SyncTarget;

/// The marker in a sandbox's state directory that enables the upload.
pub const DEPENDENCIES_MARKER: &str = "upload-dependencies";

/// Sets whether the sandbox with this state directory gets dependency directories, from its next
/// barrier on.
pub fn upload_dependencies(state: &Path, is_enabled: bool) -> io::Result<()> {
    let marker = state.join(DEPENDENCIES_MARKER);
    match (is_enabled, marker.exists()) {
        (true, false) => write_private(&marker, b""),
        (false, true) => fs::remove_file(marker),
        _ => Ok(()),
    }
}

/// Keeps the dependency directories of one folder up to date.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    marker: PathBuf,
    /// The guest agent is too old for them.
    pub(crate) is_unsupported: bool,
    /// The directories that have ever been uploaded.
    pub(crate) recorded: Dependencies,
    /// The directories that are uploaded.
    pub(crate) uploaded: Dependencies,
    /// The directories that exist but are not uploaded.
    left_out: Dependencies,
}

impl Tracker {
    pub(crate) fn new(target: &SyncTarget) -> Self {
        let marker = target.sandbox_state().join(DEPENDENCIES_MARKER);
        let recorded = uploaded_dependencies(&target.state);
        Self { marker, recorded, ..Self::default() }
    }

    /// Returns all directories, whether or not they are uploaded.
    pub(crate) fn all(&self) -> impl Iterator<Item = &TreePath> {
        self.uploaded.iter().chain(self.left_out.iter())
    }

    /// Looks for the directories in a current listing. Returns whether the uploaded ones changed.
    pub(crate) fn update(&mut self, root: &Root, listing: &mut Listing) -> io::Result<bool> {
        let directories = listing.find_dependencies(root, &self.recorded)?;
        let mut uploaded = Dependencies::default();
        if self.is_unsupported || !self.marker.exists() {
            self.left_out = directories
                .iter()
                .filter(|path| root.exists(path).unwrap_or(false))
                .cloned()
                .collect();
        } else {
            self.recorded = directories.clone();
            self.left_out = Dependencies::default();
            uploaded = directories;
        }
        Ok(std::mem::replace(&mut self.uploaded, uploaded) != self.uploaded)
    }

    /// Returns the directories that are not uploaded, and that have none of the sandbox's ignored
    /// paths.
    pub(crate) fn missing(&self, ignored_there: &[TreePath]) -> Vec<TreePath> {
        let missing = self.left_out.iter().filter(|directory| {
            !ignored_there.iter().any(|path| path == *directory || path.is_below(directory))
        });
        missing.cloned().collect()
    }
}

//! The dependency directories of one folder, and whether a sandbox gets them.
//!
//! `tow` enables them with a marker in the sandbox's state directory. The directories that have
//! been uploaded are recorded, so that they stay upload-only in later sessions.

use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::dependencies::Dependencies;
use towline_filesync::tree::{Listing, Root};
use towline_sdk::config::write_private;

use super::Target;

/// The marker in a sandbox's state directory that enables the upload.
pub const DEPENDENCIES_MARKER: &str = "upload-dependencies";

/// The record of uploaded directories in a state directory. Each path ends with a NUL byte.
pub const DEPENDENCIES_RECORD: &str = "dependencies.v1";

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

/// Reads a list of directories, each of which ends with a NUL byte. A missing file is an empty list.
pub(super) fn read_record(file: &Path) -> Dependencies {
    let bytes = fs::read(file).unwrap_or_default();
    bytes.split(|byte| *byte == 0).filter_map(|path| TreePath::from_bytes(path).ok()).collect()
}

/// Writes the list that [`read_record`] reads.
pub(super) fn write_record(file: &Path, directories: &Dependencies) -> io::Result<()> {
    let paths = directories.iter().flat_map(|path| [path.as_bytes(), b"\0"].concat());
    write_private(file, &paths.collect::<Vec<u8>>())
}

/// Keeps the dependency directories of one folder up to date.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    marker: PathBuf,
    record: PathBuf,
    /// The guest agent is too old for them.
    pub(super) is_unsupported: bool,
    /// The directories that have ever been uploaded.
    recorded: Dependencies,
    /// The directories that are uploaded.
    pub(super) uploaded: Dependencies,
    /// The directories that exist but are not uploaded.
    left_out: Dependencies,
}

impl Tracker {
    pub(super) fn new(target: &Target) -> Self {
        let record = target.state.join(DEPENDENCIES_RECORD);
        let marker = target.sandbox_state().join(DEPENDENCIES_MARKER);
        let recorded = read_record(&record);
        Self { marker, record, recorded, ..Self::default() }
    }

    /// Returns all directories, whether or not they are uploaded.
    pub(super) fn all(&self) -> impl Iterator<Item = &TreePath> {
        self.uploaded.iter().chain(self.left_out.iter())
    }

    /// Looks for the directories in a current listing. Returns whether the uploaded ones changed.
    pub(super) fn update(&mut self, root: &Root, listing: &mut Listing) -> io::Result<bool> {
        let found = listing.find_dependencies(root, &self.recorded)?;
        let mut uploaded = Dependencies::default();
        if self.is_unsupported || !self.marker.exists() {
            let exists = |path: &&TreePath| root.exists(path).unwrap_or(false);
            self.left_out = found.iter().filter(exists).cloned().collect();
        } else {
            if found != self.recorded {
                write_record(&self.record, &found)?;
                self.recorded = found.clone();
            }
            (uploaded, self.left_out) = (found, Dependencies::default());
        }
        Ok(std::mem::replace(&mut self.uploaded, uploaded) != self.uploaded)
    }

    /// Returns the directories that are not uploaded, and that have none of the sandbox's ignored
    /// paths.
    pub(super) fn missing(&self, ignored_there: &[TreePath]) -> Vec<TreePath> {
        let is_there =
            |top: &TreePath| ignored_there.iter().any(|it| it == top || it.is_below(top));
        self.left_out.iter().filter(|top| !is_there(top)).cloned().collect()
    }
}

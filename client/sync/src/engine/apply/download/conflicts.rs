//! Saves the sandbox's version of a conflict in the folder, under a name that no tool interprets.

use std::io;
use std::path::PathBuf;

use towline_filesync::tree::{Root, Stage, StagedFile};
use towline_filesync::{Entry, Kind, TreePath};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::paths::ancestors;
use crate::report::conflicts;
use crate::transfer::fetch::{LazyStage, is_full};

/// Maximum number of conflict copies of one path.
pub(super) const CONFLICT_COPIES_MAX: u32 = 1000;

impl Engine {
    /// Saves a conflict copy that has at most one block, such as the target of a symlink.
    pub(super) fn save_bytes_conflict(
        &mut self,
        path: &TreePath,
        remote: &Entry,
        bytes: &[u8],
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let open_stage = stage.get(&self.folder.root)?;
        let file = open_stage.file(bytes.len() as u64).and_then(|mut file| {
            file.block(0, bytes)?;
            Ok(file)
        });
        let file = file.map_err(SyncError::local(format!("save a conflict copy of `{path}`")))?;
        self.save_conflict(path, remote, file, stage)
    }

    /// Saves one line as the conflict copy of a path, such as the sandbox's value of a ref.
    pub(crate) fn save_text_conflict(
        &mut self,
        path: &TreePath,
        text: &[u8],
    ) -> Result<(), SyncError> {
        let mut stage = LazyStage(None);
        self.save_bytes_conflict(path, &Entry::new(Kind::File, 0o644), text, &mut stage)
    }

    /// Saves the sandbox's version of a conflict under a name that no tool interprets.
    pub(super) fn save_conflict(
        &mut self,
        path: &TreePath,
        remote: &Entry,
        file: StagedFile,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let stage = stage.get(&self.folder.root)?;
        let copy = put_conflict_copy(stage, &self.folder.root, path, remote, file);
        self.report_conflict(path, copy)
    }

    /// Reports a conflict, or the failure to save its copy.
    pub(super) fn report_conflict(
        &mut self,
        path: &TreePath,
        copy: io::Result<TreePath>,
    ) -> Result<(), SyncError> {
        match copy {
            Ok(copy) => {
                self.schedule_flush(&copy);
                self.report.conflicts.push((path.clone(), PathBuf::from(copy.as_path())));
                self.ledger.note_conflict(path, &copy)?;
            }
            Err(error) if is_full(&error) => {
                let what = format!("save a conflict copy of `{path}`");
                return Err(SyncError::local(what)(error));
            }
            // Each side keeps its version, and other files continue to sync.
            Err(error) => {
                self.fail(
                    path,
                    format!(
                        "changed on both sides, and the conflict copy cannot be saved: {error}"
                    ),
                );
            }
        }
        Ok(())
    }
}

/// Moves a staged file to the first free name for a conflict copy of `path`, and returns that name.
fn put_conflict_copy(
    stage: &mut Stage,
    root: &Root,
    path: &TreePath,
    remote: &Entry,
    file: StagedFile,
) -> io::Result<TreePath> {
    // The copy is never executable, and its owner can always read and write it.
    let mut staged = stage.finish(file, remote.mode & 0o666 | 0o600, remote.stamp.mtime_ns)?;

    for number in 1..=CONFLICT_COPIES_MAX {
        let copy = conflicts::copy_path(root, path, number, remote.kind)?;
        if root.collision(&copy).is_some() {
            continue;
        }
        match stage.try_aside(&copy, staged)? {
            None => {
                // If this fails the copy shows up in git, which is better than losing it.
                if let Some(top_directory) = ancestors(&copy).last() {
                    stage.hide(&top_directory).ok();
                }
                return Ok(copy);
            }
            Some(unplaced) => staged = unplaced,
        }
    }
    Err(io::Error::other("too many conflict copies exist"))
}

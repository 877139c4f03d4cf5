//! Saves the sandbox's version of a conflict in the folder, under a name that no tool interprets.

use std::io;
use std::path::PathBuf;

use towline_filesync::tree::StagedFile;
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
        let open = stage.get(&self.folder.root)?;
        let begun = open.file(bytes.len() as u64).and_then(|mut file| {
            file.block(0, bytes)?;
            Ok(file)
        });
        let file = begun.map_err(SyncError::local(format!("save a conflict copy of `{path}`")))?;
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
        let root = &self.folder.root;

        let keep = || -> io::Result<TreePath> {
            let mut staged =
                stage.finish(file, remote.mode & 0o666 | 0o600, remote.stamp.mtime_ns)?;
            for number in 1..=CONFLICT_COPIES_MAX {
                let copy = conflicts::copy_path(root, path, number, remote.kind)?;
                if root.collision(&copy).is_some() {
                    continue;
                }
                match stage.try_aside(&copy, staged)? {
                    None => {
                        // If this fails the copy shows up in git, which is better than losing it.
                        ancestors(&copy).last().map(|ours| stage.hide(&ours).ok());
                        return Ok(copy);
                    }
                    Some(again) => staged = again,
                }
            }
            Err(io::Error::other("too many conflict copies exist"))
        };

        let kept = keep();
        self.report_conflict(path, kept)
    }

    /// Reports a conflict, or the failure to save its copy.
    pub(super) fn report_conflict(
        &mut self,
        path: &TreePath,
        kept: io::Result<TreePath>,
    ) -> Result<(), SyncError> {
        match kept {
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

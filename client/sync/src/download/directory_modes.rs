//! Downloads into directories that their owner may not write to.
//!
//! As with rsync, such a directory is writable while its entries change, and gets its mode last.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Outcome, Scan};
use towline_filesync::{Entry, Kind, TreePath};

use super::responses::LazyStage;
use crate::engine::Engine;
use crate::link::SyncError;

/// The permissions that the owner needs to change a directory's entries.
pub(super) const OWNER_ACCESS: u32 = 0o700;

/// The modes to set at the end of a download, each with the directory's local entry.
#[derive(Debug, Default)]
pub(super) struct DirectoryModes {
    /// The directories that were made writable, as they were before.
    unlocked: Vec<(TreePath, Entry)>,
    /// The modes from the sandbox, parents first.
    incoming: Vec<(TreePath, Entry, u32)>,
}

impl DirectoryModes {
    pub(super) fn set_last(&mut self, path: &TreePath, directory: &Entry, mode: u32) {
        self.incoming.push((path.clone(), directory.clone(), mode));
    }
}

impl Engine {
    /// Makes the directories writable in which entries are about to be added, replaced or removed.
    pub(super) fn unlock_directories(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        modes: &mut DirectoryModes,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let parents: BTreeSet<TreePath> = steps
            .iter()
            .filter(|(_, step)| matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop))
            .filter_map(|(path, _)| path.parent())
            .collect();
        let is_locked = |entry: &&Entry| {
            entry.kind == Kind::Directory && entry.mode & OWNER_ACCESS != OWNER_ACCESS
        };
        for path in parents {
            let Some(directory) = local.entries.get(&path).filter(is_locked) else { continue };
            let writable = directory.mode | OWNER_ACCESS;
            let outcome =
                stage.get(self)?.set(&path, writable, directory.stamp.mtime_ns, directory);
            // If this fails, as in another user's directory, the changes inside report the error.
            if matches!(outcome, Ok(Outcome::Done(_))) {
                modes.unlocked.push((path, directory.clone()));
            }
        }
        Ok(())
    }

    /// Restores the modes of the unlocked directories, and applies those from the sandbox.
    pub(super) fn set_directory_modes(
        &mut self,
        modes: DirectoryModes,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        for (path, before) in modes.unlocked {
            // The directory may have been removed, which is no error.
            let outcome = stage.get(self)?.set(&path, before.mode, before.stamp.mtime_ns, &before);
            if let Err(error) = outcome {
                self.fail(&path, error.to_string());
            }
        }
        // Children come first, because a parent's mode can make them unreachable.
        for (path, directory, mode) in modes.incoming.into_iter().rev() {
            let Some(remote) = self.state.guest.get(&path).cloned() else { continue };
            let outcome = stage.get(self)?.set(&path, mode, directory.stamp.mtime_ns, &directory);
            if let Some(done) = self.record_replacement(&path, outcome)? {
                self.record(&path, done, remote);
            }
        }
        Ok(())
    }
}

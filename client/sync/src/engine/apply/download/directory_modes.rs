//! Downloads into directories that their owner may not write to.
//!
//! As with rsync, such a directory is writable while its entries change, and gets its mode last.

use std::io;

use towline_filesync::tree::{Outcome, Scan, Stage};
use towline_filesync::{Entry, Kind, TreePath};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::transfer::fetch::LazyStage;

/// The permissions that the owner needs to change a directory's entries.
pub(super) const OWNER_ACCESS: u32 = 0o700;

/// A directory's mode from the sandbox, which is set at the end of a download.
#[derive(Debug)]
pub(super) struct DirectoryMode {
    pub(super) path: TreePath,
    /// The local directory, before it gets the mode.
    pub(super) directory: Entry,
    pub(super) mode: u32,
}

impl Engine {
    /// Adds, replaces or removes an entry. A read-only parent is writable only during that change,
    /// so that a concurrent `chmod` of it is unlikely to be undone.
    pub(super) fn change_entry(
        &self,
        path: &TreePath,
        local: &Scan,
        stage: &mut Stage,
        change: impl FnOnce(&mut Stage) -> io::Result<Outcome>,
    ) -> io::Result<Outcome> {
        let read_only_parent = path
            .parent()
            .filter(|parent| local.entries.get(parent).is_some_and(is_read_only_directory));
        let Some(parent) = read_only_parent else { return change(stage) };

        // An entry that changed after the scan is left alone, so its parent needs no access.
        if let Some(listed) = local.entries.get(path)
            && !self.folder.root.stat(path)?.is_some_and(|now| now.survived_as(listed))
        {
            return change(stage);
        }
        let Some(before) = self.folder.root.stat(&parent)?.filter(is_read_only_directory) else {
            return change(stage);
        };

        let mtime_ns = before.stamp.mtime_ns;
        let writable = before.mode | OWNER_ACCESS;
        // If this fails, as in another user's directory, the change itself reports the error.
        let unlock_outcome = stage.set(&parent, writable, mtime_ns, &before);
        let outcome = change(stage);

        // Restore the parent's mode, unless somebody else has changed it in the meantime.
        if matches!(unlock_outcome, Ok(Outcome::Done(_)))
            && self.folder.root.stat(&parent)?.is_some_and(|now| now.mode == writable)
        {
            stage.set(&parent, before.mode, mtime_ns, &before)?;
        }
        outcome
    }

    /// Sets the modes, which are in path order. Children get theirs first, because a parent's mode
    /// can make them unreachable.
    pub(super) fn set_directory_modes(
        &mut self,
        modes: Vec<DirectoryMode>,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        for DirectoryMode { path, directory, mode } in modes.into_iter().rev() {
            let Some(remote) = self.ledger.guest().get(&path).cloned() else { continue };
            let outcome = match self.folder.root.stat(&path) {
                // A local `chmod` during the download wins in the next round.
                Ok(Some(now)) if now.mode != directory.mode => Ok(Outcome::Changed(Some(now))),
                _ => stage.get(&self.folder.root)?.set(
                    &path,
                    mode,
                    directory.stamp.mtime_ns,
                    &directory,
                ),
            };
            if let Some(new_entry) = self.record_replacement(&path, outcome)? {
                self.record_agreement(&path, new_entry, remote);
            }
        }
        Ok(())
    }
}

fn is_read_only_directory(entry: &Entry) -> bool {
    entry.kind == Kind::Directory && entry.mode & OWNER_ACCESS != OWNER_ACCESS
}

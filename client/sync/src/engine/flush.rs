//! Flushes both disks, so that the ledger's provisional state can be saved for good.

use towline_filesync::TreePath;
use towline_filesync::tree::Calls;
use towline_filesync::wire::FilesKind;
use towline_proto::v1;

use super::Engine;
use crate::error::SyncError;
use crate::transfer::link::{Receiver, Sender};

/// Up to this many files are flushed individually; above it, the whole file system is.
const INDIVIDUAL_FLUSH_MAX: usize = 32;

/// The record of the changes that were synced since the last flush.
#[derive(Debug, Default)]
pub(super) struct Unflushed {
    /// The guest's disk must be flushed.
    pub(super) is_remote: bool,
    /// Local files to flush. With Linux's calls the list stops growing above [`INDIVIDUAL_FLUSH_MAX`].
    local: Vec<TreePath>,
}

impl Engine {
    /// Returns whether anything must be flushed or saved.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.unflushed.is_remote || !self.unflushed.local.is_empty() || !self.ledger.is_saved()
    }

    /// Flushes both disks and saves the ledger.
    pub(crate) fn flush(&mut self, out: &Sender, incoming: &mut Receiver) -> Result<(), SyncError> {
        if self.unflushed.is_remote || self.ledger.ancestors.has_unflushed() {
            (self.progress)("waiting for the sandbox's disk".to_owned());
            out.send(FilesKind::Barrier, &v1::FilesBarrier { id: 1 })?;
            let done: v1::FilesBarrierDone =
                incoming.expect(FilesKind::BarrierDone, "waiting for its disk")?;

            // The index covers all notifications sent so far.
            self.apply_notifications(incoming)?;
            self.ledger.set_index(done.index);
            self.unflushed.is_remote = false;
        }

        self.flush_local()?;
        self.ledger.save()
    }

    /// Ends without a stream, and leaves the provisional state to the next engine.
    pub(crate) fn suspend(mut self) -> Result<(), SyncError> {
        if self.ledger.provisional_paths().is_empty() {
            return Ok(());
        }
        self.flush_local()?;
        self.ledger.suspend()
    }

    /// Schedules a path to be flushed on both sides, so that a file lost in a power failure does
    /// not look like a deletion.
    pub(super) fn schedule_flush(&mut self, path: &TreePath) {
        if self.unflushed.local.len() <= INDIVIDUAL_FLUSH_MAX || self.is_flushed_by_path() {
            self.unflushed.local.push(path.clone());
        }
        self.unflushed.is_remote = true;
    }

    fn flush_local(&mut self) -> Result<(), SyncError> {
        let root = &self.folder.root;
        let paths = &self.unflushed.local;
        let individual_max = if self.is_flushed_by_path() { 0 } else { INDIVIDUAL_FLUSH_MAX };

        if paths.len() > individual_max {
            root.sync_paths(paths).map_err(SyncError::local("flush the disk"))?;
        } else {
            for path in paths {
                // A file that is gone by now needs no flush.
                let _ = root.flush(path);
            }
        }
        self.unflushed.local = Vec::new();
        Ok(())
    }

    /// Returns whether a flush covers only the paths that it is given.
    fn is_flushed_by_path(&self) -> bool {
        self.folder.root.calls() == Calls::Portable
    }
}

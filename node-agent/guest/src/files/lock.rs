//! The lock on a synced tree. One session at a time modifies the tree, and a save takes the lock to
//! keep it unchanged.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};
use towline_filesync::tree::{PARTIAL_FILE_TIMEOUT, Part, Parts, Stage};
use towline_filesync::{Stamp, TreePath};
use towline_proto::v1::StreamErrorCode;

use super::index::Index;
use crate::refusal::Refusal;

/// Time for which a session waits for the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// A lazily acquired lock on a tree's index, retained while the session has work.
#[derive(Debug)]
pub(super) struct TreeLock {
    tree: Arc<Mutex<Index>>,
    guard: Option<OwnedMutexGuard<Index>>,
}

impl TreeLock {
    pub(super) fn new(tree: Arc<Mutex<Index>>) -> Self {
        Self { tree, guard: None }
    }

    /// Returns the index, blocking until the lock is acquired.
    pub(super) fn index(&mut self) -> Result<&mut Index, Refusal> {
        let guard = match self.guard.take() {
            Some(guard) => guard,
            None => {
                let tree_lock =
                    tokio::time::timeout(LOCK_TIMEOUT, Arc::clone(&self.tree).lock_owned());
                let tree_lock = Handle::current().block_on(tree_lock);
                tree_lock.map_err(|_| {
                    let text =
                        format!("timed out waiting for the folder's lock after {LOCK_TIMEOUT:?}");
                    Refusal::new(StreamErrorCode::Limit, text)
                })?
            }
        };
        Ok(self.guard.insert(guard))
    }

    /// Retains the partial file of an interrupted transfer for a limited time.
    pub(super) fn keep(&mut self, path: TreePath, stamp: Stamp, part: Part, stage: Stage) {
        let tree = Arc::clone(&self.tree);
        let Ok(index) = self.index() else { return };
        index.parts.keep(path, stamp, part, stage);

        let forget = Handle::current().spawn(async move {
            tokio::time::sleep(PARTIAL_FILE_TIMEOUT).await;
            tree.lock().await.parts = Parts::default();
        });
        if let Some(earlier) = index.parts_expiry.replace(forget.abort_handle()) {
            earlier.abort();
        }
    }

    /// Releases the lock.
    pub(super) fn release(&mut self) {
        self.guard = None;
    }
}

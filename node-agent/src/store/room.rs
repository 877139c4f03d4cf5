//! The handle with which a writer asks the garbage collector for disk space.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use towline_node_core::space::{Amount, Space};

/// Time that a writer waits for a collection.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of waiting writers. Further ones go ahead without a collection.
pub(crate) const DEMANDS_MAX: usize = 256;

/// A write that waits for room. It continues when this is dropped.
#[derive(Debug)]
pub(crate) struct Demand {
    pub(crate) dir: PathBuf,
    pub(crate) bytes: u64,
    _done: std::sync::mpsc::Sender<()>,
}

/// The writers' connection to the garbage collector.
#[derive(Debug, Clone, Default)]
pub(crate) struct Room {
    demands: Arc<OnceLock<mpsc::Sender<Demand>>>,
    /// Whether one of the node's file systems is under pressure.
    pub(crate) pressure: watch::Sender<bool>,
}

impl Room {
    /// Returns the queue of demands. Only the first one receives any.
    pub(crate) fn demands(&self) -> mpsc::Receiver<Demand> {
        let (sender, receiver) = mpsc::channel(DEMANDS_MAX);
        let _ = self.demands.set(sender);
        receiver
    }

    /// Tries to make room for `bytes` in `dir`. The write itself reports a lack of space.
    pub(crate) async fn make(&self, dir: &Path, bytes: u64) {
        if let Some(done) = self.ask(dir, bytes) {
            let _ =
                tokio::task::spawn_blocking(move || done.recv_timeout(COLLECTION_TIMEOUT)).await;
        }
    }

    fn ask(&self, dir: &Path, bytes: u64) -> Option<std::sync::mpsc::Receiver<()>> {
        if measure(dir).ok()?.has_room(bytes) {
            return None;
        }
        let (_done, done) = std::sync::mpsc::channel();
        self.demands.get()?.try_send(Demand { dir: dir.to_owned(), bytes, _done }).ok()?;
        Some(done)
    }
}

impl towline_images::Reclaim for Room {
    fn reclaim(&self, dir: &Path, bytes: u64) {
        if let Some(done) = self.ask(dir, bytes) {
            let _ = done.recv_timeout(COLLECTION_TIMEOUT);
        }
    }
}

/// Measures the file system of a directory.
pub(crate) fn measure(dir: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(dir)?;

    // Btrfs has no limit on inodes, and reports none.
    let (total_inodes, available_inodes) =
        if stat.f_files == 0 { (u64::MAX, u64::MAX) } else { (stat.f_files, stat.f_favail) };

    Ok(Space {
        total: Amount { bytes: stat.f_blocks.saturating_mul(stat.f_frsize), inodes: total_inodes },
        available: Amount {
            bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            inodes: available_inodes,
        },
    })
}

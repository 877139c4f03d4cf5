//! Progress and cancellation of long operations.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use towline_proto::v1::TransferProgress;

use crate::error::{Error, Result};

/// Counters that operations add to, and a flag that cancels them. Clones share both.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    done: AtomicU64,
    total: AtomicU64,
    cancelled: AtomicBool,
}

impl Progress {
    /// Returns the current counts.
    pub fn get(&self) -> TransferProgress {
        TransferProgress {
            done_bytes: self.0.done.load(Relaxed),
            total_bytes: self.0.total.load(Relaxed),
        }
    }

    /// Makes the operations that use this value fail with [`Error::Cancelled`].
    pub fn cancel(&self) {
        self.0.cancelled.store(true, Relaxed);
    }

    /// Returns whether [`Progress::cancel`] was called.
    pub fn is_cancelled(&self) -> bool {
        self.0.cancelled.load(Relaxed)
    }

    /// Counts bytes that are still to be processed.
    pub fn add_total(&self, bytes: u64) {
        self.0.total.fetch_add(bytes, Relaxed);
    }

    /// Counts processed bytes.
    pub fn add_done(&self, bytes: u64) {
        self.0.done.fetch_add(bytes, Relaxed);
    }

    /// Counts processed bytes, and fails if the operation is cancelled.
    pub(crate) fn advance(&self, bytes: u64) -> Result<()> {
        self.add_done(bytes);
        if self.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }
}

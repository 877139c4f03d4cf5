//! Accounts for the log records that wait for export. The SDK bounds its queue only by their number,
//! and does not tell how many it drops.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::logs::{LogBatch, LogExporter};
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of waiting records.
pub(super) const RECORDS_MAX: usize = 32 << 10;
/// Maximum size of the waiting records.
const BYTES_MAX: usize = 32 << 20;
/// The size at which a request is complete. Collectors refuse gRPC messages over 4 MiB by default.
const REQUEST_BYTES: usize = 1 << 20;

/// The number of events by their fate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The collector accepted them.
    pub exported: u64,
    /// The collector refused them or was unreachable.
    pub failed: u64,
    /// The queue was full.
    pub dropped: u64,
}

#[derive(Debug, Default)]
pub(super) struct Backlog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The size of each waiting record, oldest first.
    sizes: VecDeque<usize>,
    bytes: usize,
    counts: Counts,
}

impl Backlog {
    /// Calls `emit` if there is room for a record of this size.
    pub(super) fn admit(&self, size: usize, emit: impl FnOnce()) {
        let mut state = self.state();
        if state.sizes.len() >= RECORDS_MAX || state.bytes + size > BYTES_MAX {
            state.counts.dropped += 1;
            return;
        }

        state.sizes.push_back(size);
        state.bytes += size;
        // Emit under the lock, so that the SDK's queue has the same order as `sizes`.
        emit();
    }

    pub(super) fn counts(&self) -> Counts {
        self.state().counts
    }

    /// Removes the oldest records that fill a request, at most `records_max`, and returns their number.
    fn take_request(&self, records_max: usize) -> usize {
        let mut state = self.state();
        let mut records = 0;
        let mut bytes = 0;
        while records < records_max && bytes < REQUEST_BYTES {
            bytes += state.sizes.pop_front().unwrap_or(0);
            records += 1;
        }
        state.bytes -= bytes;
        records
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// An exporter that splits batches by size and keeps a backlog's accounts.
#[derive(Debug)]
pub(super) struct Accounted<E>(pub(super) E, pub(super) Arc<Backlog>);

impl<E: LogExporter> LogExporter for Accounted<E> {
    async fn export(&self, batch: LogBatch<'_>) -> OTelSdkResult {
        let Self(exporter, backlog) = self;
        let records: Vec<_> = batch.iter().collect();
        let mut rest = &records[..];
        while !rest.is_empty() {
            let request;
            (request, rest) = rest.split_at(backlog.take_request(rest.len()));
            let result = exporter.export(LogBatch::new(request)).await;
            let mut state = backlog.state();
            match result {
                Ok(()) => state.counts.exported += request.len() as u64,
                Err(_) => state.counts.failed += request.len() as u64,
            }
        }
        Ok(())
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.0.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.0.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_records_are_sent_in_small_requests_and_dropped_beyond_the_limit() {
        let backlog = Backlog::default();
        let mut emitted = 0;
        for _ in 0..70 {
            backlog.admit(REQUEST_BYTES / 2, || emitted += 1);
        }
        assert_eq!((emitted, backlog.counts().dropped), (64, 6));
        assert_eq!((backlog.take_request(512), backlog.take_request(1)), (2, 1));
        backlog.admit(REQUEST_BYTES, || emitted += 1);
        assert_eq!(emitted, 65);
    }
}

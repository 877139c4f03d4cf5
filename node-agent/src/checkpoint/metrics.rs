//! The metrics of checkpoints.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use towline_telemetry::metrics::{Histogram, Metrics, Outcomes, histogram};

use super::Checkpoints;

/// A kind of transfer to or from the store. The order is that of [`FLOW_NAMES`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Flow {
    Captured,
    Sent,
    Received,
    Uploaded,
    Downloaded,
}

const FLOW_NAMES: [&str; 5] = ["captured", "sent", "received", "uploaded", "downloaded"];

#[derive(Debug)]
pub(super) struct Meters {
    pub(super) takes: Outcomes,
    pub(super) fetches: Outcomes,
    pub(super) stalls: Histogram,
    pub(super) stored_bytes: AtomicU64,
    flows: [AtomicU64; FLOW_NAMES.len()],
}

impl Default for Meters {
    fn default() -> Self {
        Self {
            takes: Outcomes::new(job_histogram),
            fetches: Outcomes::new(job_histogram),
            stalls: histogram(Duration::from_millis(1), 19),
            stored_bytes: AtomicU64::default(),
            flows: Default::default(),
        }
    }
}

/// Returns a histogram from 10 ms to 22 minutes.
fn job_histogram() -> Histogram {
    histogram(Duration::from_millis(10), 18)
}

impl Meters {
    pub(super) fn count(&self, flow: Flow, bytes: u64) {
        self.flows[flow as usize].fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Checkpoints {
    pub(crate) fn add_metrics(&self, all: &mut Metrics) {
        let Meters { takes, fetches, stalls, stored_bytes, flows } = &self.metrics;
        all.outcomes("node_checkpoint_take", "Time to take a checkpoint", takes);
        all.outcomes("node_checkpoint_fetch", "Time to fetch a copy of a checkpoint", fetches);
        all.durations("node_checkpoint_stall", "Time that a capture held up a sandbox", stalls);
        let stored_bytes = stored_bytes.load(Ordering::Relaxed);
        all.gauge("node_checkpoint_store_bytes", "Size of the node's checkpoints", stored_bytes);
        let flows = flows.iter().map(|bytes| bytes.load(Ordering::Relaxed));
        let flows = FLOW_NAMES.map(str::to_owned).into_iter().zip(flows);
        all.counter_family("node_checkpoint_bytes", "Stored bytes of checkpoints", "flow", flows);
    }
}

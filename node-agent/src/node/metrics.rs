//! The node's metrics and health. A node is healthy while it has a session with the control plane.
//!
//! `towline-link` implements the HTTP endpoints.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use towline_node_core::Metrics;
use towline_telemetry::logging::events::EventExporter;
use towline_telemetry::metrics::{self, Histogram, Outcomes, Report, histogram, resources};

use super::gc::{Published, label};
use crate::cluster::uplink::has_pressure;
use crate::gpu::Inventory;
use crate::host::boottime;
use crate::sandbox::driver::StatsRequest;
use crate::tunnel::Tunnel;
use crate::usage::Usage;

/// The sources of the node's metrics.
#[derive(Debug, Clone)]
pub(crate) struct MetricsSource {
    pub(crate) core: mpsc::Sender<StatsRequest>,
    pub(crate) tunnel: Arc<Tunnel>,
    pub(crate) starts: Outcomes,
    pub(crate) sleeps: Outcomes,
    pub(crate) wakes: Outcomes,
    pub(crate) gpus: watch::Receiver<Inventory>,
    pub(crate) usage: Arc<Usage>,
    pub(crate) checkpoints: Arc<crate::checkpoint::Checkpoints>,
    pub(crate) exporter: Option<Arc<EventExporter>>,
    pub(crate) feeds: Arc<crate::feed::Feeds>,
    pub(crate) space: Published,
}

/// Returns the histograms of VM start durations, by start method or failure.
pub fn starts() -> Outcomes {
    Outcomes::new(start_histogram)
}

/// Returns a histogram from 10 ms to 164 s.
fn start_histogram() -> Histogram {
    histogram(Duration::from_millis(10), 15)
}

/// Serves the metrics for as long as the node agent runs.
pub(crate) async fn serve(address: SocketAddr, source: MetricsSource) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("listening on {address} for metrics (is it in use?)"))?;
    tracing::info!(address = %listener.local_addr()?, "metrics are served");
    let server = metrics::serve(
        listener,
        move || {
            let source = source.clone();
            async move { source.condition().await }
        },
        std::future::pending(),
    );
    server.await.context("serving metrics")
}

impl MetricsSource {
    async fn condition(&self) -> Result<Report, String> {
        const STOPPING: &str = "the node agent is stopping";
        let (request, figures) = oneshot::channel();
        self.core.send(request).await.map_err(|_| STOPPING)?;
        let figures = figures.await.map_err(|_| STOPPING)?;
        let unwell = (!figures.has_session).then(|| "no session with the control plane".to_owned());
        let mut named = named(&figures, boottime());

        let carried = self.tunnel.carried();
        let carried =
            [("received".to_owned(), carried.received), ("sent".to_owned(), carried.sent)];
        named.counter_family(
            "node_link_bytes",
            "Bytes transferred over links",
            "direction",
            carried,
        );

        named.outcomes(
            "node_vm_start",
            "Time from the start of a VM until its guest is configured",
            &self.starts,
        );
        named.outcomes("node_sleep", "Time that a sandbox takes to fall asleep", &self.sleeps);
        named.outcomes(
            "node_wake",
            "Time that the VM of a sleeping sandbox takes to start",
            &self.wakes,
        );

        let (healthy, unhealthy): (Vec<bool>, Vec<bool>) =
            self.gpus.borrow().gpus.iter().map(|gpu| gpu.problem.is_empty()).partition(|it| *it);
        let counts = [("healthy", healthy), ("unhealthy", unhealthy)];
        let counts = counts.map(|(state, gpus)| (state.to_owned(), gpus.len() as u64));
        named.gauge_family("node_gpus", "GPUs of the node, by health", "state", counts);

        self.usage.add_metrics(&mut named);
        self.checkpoints.add_metrics(&mut named);
        if let Some(exporter) = &self.exporter {
            super::otlp::add_metrics(exporter, &mut named);
        }
        self.feeds.add_metrics(&mut named);
        add_health(&self.space, &mut named);
        Ok(Report { unwell, figures: named })
    }
}

fn add_health(published: &Published, all: &mut metrics::Metrics) {
    let health = published.health.borrow().clone();
    let collected = published.collected.borrow().clone();
    let pressure = has_pressure(&health).into();
    all.gauge("node_disk_pressure", "Whether the node is short of disk space or inodes", pressure);

    let systems = &health.file_systems;
    let sizes = systems.iter().map(|system| (system.path.clone(), system.total_bytes));
    all.gauge_family("node_filesystem_size_bytes", "Size of a file system", "path", sizes);
    let free = systems.iter().map(|system| (system.path.clone(), system.available_bytes));
    all.gauge_family("node_filesystem_available_bytes", "Available disk space", "path", free);

    let used = health.uses.iter().map(|used| (label(used.kind()), used.bytes));
    all.gauge_family("node_space_bytes", "Disk space of the node's files", "kind", used);
    let spare = health.uses.iter().map(|used| (label(used.kind()), used.reclaimable_bytes));
    all.gauge_family("node_space_reclaimable_bytes", "Space that can be collected", "kind", spare);
    let kinds = health.uses.iter().map(|used| used.kind());
    let freed = kinds.map(|kind| (label(kind), collected.get(&kind).copied().unwrap_or(0)));
    all.counter_family("node_collected_bytes", "Space freed by garbage collection", "kind", freed);

    // A node that has not enrolled yet has no certificate.
    if health.certificate_expires_ms > 0 {
        all.gauge(
            "node_certificate_expiry_timestamp_seconds",
            "Unix time at which the node's certificate expires",
            health.certificate_expires_ms / 1000,
        );
    }
}

fn named(figures: &Metrics, now: Duration) -> metrics::Metrics {
    let mut all = metrics::Metrics::default();
    let session = figures.has_session.into();
    all.gauge("node_session", "Whether the node has a session with the control plane", session);
    let lease = figures.lease.saturating_sub(now).as_secs();
    all.gauge("node_lease_seconds", "Remaining time of the node's lease", lease);

    let phases = figures.sandboxes.iter().map(|(phase, count)| {
        (phase.as_str_name().trim_start_matches("PHASE_").to_lowercase(), *count)
    });
    all.gauge_family("node_sandboxes", "Sandboxes on the node, by phase", "phase", phases);
    all.gauge("node_silent_guests", "Running guests that do not respond", figures.unanswered);
    all.gauge("node_hibernated_sandboxes", "Sandboxes whose memory is saved", figures.hibernated);

    let offered = figures.offered;
    let promised = figures.promised;
    let free = resources(
        u64::from(offered.cpus).saturating_sub(promised.cpus),
        offered.memory_mib.saturating_sub(promised.memory_mib),
        offered.disk_mib.saturating_sub(promised.disk_mib),
    );
    let reserved = resources(promised.cpus, promised.memory_mib, promised.disk_mib);
    all.gauge_family("node_free", "Resources available to new sandboxes", "resource", free);
    all.gauge_family("node_reserved", "Resources reserved by sandboxes", "resource", reserved);
    all
}

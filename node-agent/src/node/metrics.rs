//! What operators watch of a node, and whether it is well: whether it has a session with the control plane.
//!
//! Left to `towline-link`: how that is served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use towline_link::metrics::{self, Condition, Histogram, Outcomes, histogram, resources};
use towline_node_core::Figures;

use crate::host::boottime;
use crate::sandbox::driver::StatsRequest;
use crate::tunnel::Tunnel;

/// What knows the figures.
#[derive(Debug, Clone)]
pub(crate) struct MetricsSource {
    pub(crate) core: mpsc::Sender<StatsRequest>,
    pub(crate) tunnel: Arc<Tunnel>,
    pub(crate) starts: Outcomes,
}

/// How long VMs took to start, by how; and those that did not.
pub fn starts() -> Outcomes {
    Outcomes::new(start_histogram)
}

/// From 10 ms to 164 s.
fn start_histogram() -> Histogram {
    histogram(Duration::from_millis(10), 15)
}

/// Serves for as long as the node agent runs.
pub(crate) async fn serve(address: SocketAddr, source: MetricsSource) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("listening on {address} for metrics (is it in use?)"))?;
    tracing::info!(address = %listener.local_addr()?, "metrics are served");
    let ask = move || {
        let source = source.clone();
        async move { source.condition().await }
    };
    metrics::serve(listener, ask, std::future::pending()).await.context("serving metrics")
}

impl MetricsSource {
    async fn condition(&self) -> Result<Condition, String> {
        let stopping = || "the node agent is stopping".to_owned();
        let (request, figures) = oneshot::channel();
        self.core.send(request).await.map_err(|_| stopping())?;
        let figures = figures.await.map_err(|_| stopping())?;
        let unwell = (!figures.has_session).then(|| "no session with the control plane".to_owned());
        let mut named = named(&figures, boottime());
        let carried = self.tunnel.carried();
        let carried =
            [("received".to_owned(), carried.received), ("sent".to_owned(), carried.sent)];
        named.sums_by("node_link_bytes", "What links have carried", "direction", carried);
        named.outcomes("node_vm_start", "Starts of VMs until they are set up", &self.starts);
        Ok(Condition { unwell, figures: named })
    }
}

fn named(figures: &Figures, now: Duration) -> metrics::Figures {
    let mut all = metrics::Figures::default();
    let session = figures.has_session.into();
    all.one("node_session", "Whether the control plane hears this node", session);
    let lease = figures.lease.saturating_sub(now).as_secs();
    all.one("node_lease_seconds", "What is left of its lease", lease);
    let phases = figures.sandboxes.iter().map(|(phase, count)| {
        (phase.as_str_name().trim_start_matches("PHASE_").to_lowercase(), *count)
    });
    all.by("node_sandboxes", "Its sandboxes by phase", "phase", phases);
    all.one("node_silent_guests", "Guests that run and do not answer", figures.unanswered);
    let (offered, promised) = (figures.offered, figures.promised);
    let free = resources(
        u64::from(offered.cpus).saturating_sub(promised.cpus),
        offered.memory_mib.saturating_sub(promised.memory_mib),
        offered.disk_mib.saturating_sub(promised.disk_mib),
    );
    let reserved = resources(promised.cpus, promised.memory_mib, promised.disk_mib);
    all.by("node_free", "What new sandboxes may have", "resource", free);
    all.by("node_reserved", "What its sandboxes have", "resource", reserved);
    all
}

//! The cache of connectors, one for each cluster that the daemon uses.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use towline_proto::ids::SandboxId;
use towline_proto::v1::Sandbox;
use towline_sdk::Client;
use towline_sdk::session::Sessions;
use towline_sdk::transport::Connector;
use towline_sdk::transport::TransportError;

/// Maximum number of cached connectors. The oldest is evicted first.
const CLUSTERS_MAX: usize = 32;

/// Timeout for reading a sandbox's record after a refusal.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a sandbox's record, if the control plane gives it promptly.
pub(super) async fn record(cluster: &Connector, sandbox: SandboxId) -> Option<Box<Sandbox>> {
    let client = Client::from_session(Arc::clone(cluster.session()));
    let lookup = Box::pin(client.sandbox_by_id(sandbox.as_bytes()));
    tokio::time::timeout(RECORD_TIMEOUT, lookup).await.ok()?.ok()?.map(Box::new)
}

/// The sessions and connectors of all clusters.
#[derive(Debug, Default)]
pub(super) struct Clusters {
    sessions: Sessions,
    connectors: tokio::sync::Mutex<Vec<Arc<Connector>>>,
}

impl Clusters {
    /// Returns the connector for a context in a configuration file.
    pub(super) async fn get(
        &self,
        config: &Path,
        context: &str,
    ) -> Result<Arc<Connector>, TransportError> {
        let session = self.sessions.get(config, context).await?;
        let mut connectors = self.connectors.lock().await;
        if let Some(cluster) = connectors.iter().find(|c| Arc::ptr_eq(c.session(), &session)) {
            return Ok(Arc::clone(cluster));
        }

        // Evict the connector of a replaced session. Its open streams have their own references.
        connectors.retain(|c| c.session().context() != session.context());
        if connectors.len() >= CLUSTERS_MAX {
            connectors.remove(0);
        }
        let cluster = Arc::new(Connector::new(session)?);
        connectors.push(Arc::clone(&cluster));
        Ok(cluster)
    }

    /// Waits for as long as a sandbox sleeps, and returns whether it did.
    pub(super) async fn outlast_sleep(&self, config: &Path, context: &str, id: SandboxId) -> bool {
        let Ok(session) = self.sessions.get(config, context).await else { return false };
        Client::from_session(session).outlast_sleep(id.as_bytes(), |_| true).await
    }

    /// Returns the number of connections to nodes, over all clusters.
    pub(super) async fn links(&self) -> usize {
        self.connectors.lock().await.iter().map(|c| c.connections()).sum()
    }

    /// Closes all connections to nodes gracefully.
    pub(super) async fn close(&self) {
        for cluster in self.connectors.lock().await.iter() {
            cluster.close().await;
        }
    }
}

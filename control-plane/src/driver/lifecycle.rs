//! The handle's calls for health checks, key rotation and shutdown.

use std::time::Duration;

use tokio::sync::{oneshot, watch};
use towline_proto::v1;

use super::{Handle, Message, stopping};

/// Time for which a stopping leader waits for its successor. Raft abandons a transfer by then.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// The core's ability to serve requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Readiness {
    /// The reason why it cannot, if any.
    pub(crate) unready: Option<&'static str>,
    pub(crate) voters: usize,
}

impl Handle {
    pub(crate) async fn readiness(&self) -> Result<Readiness, tonic::Status> {
        let (reply, readiness) = oneshot::channel();
        self.send(Message::Readiness(reply)).await?;
        readiness.await.map_err(|_| stopping())
    }

    /// Transfers leadership, if this member leads and another can, and waits for the new leader.
    pub(crate) async fn resign(&self) {
        let (reply, replaced) = oneshot::channel();
        let resign = async {
            let _ = self.send(Message::Resign(reply)).await;
            replaced.await
        };
        if tokio::time::timeout(RESIGN_TIMEOUT, resign).await.is_err() {
            tracing::warn!("stopping although no other member has taken over leadership");
        }
    }

    /// Returns a receiver of the key rings that the core applies.
    pub(crate) fn key_ring(&self) -> watch::Receiver<v1::KeyRing> {
        self.key_ring.clone()
    }

    /// Sets the key generation and ticket keys for nodes, and makes them register again.
    pub(crate) async fn set_ticket_keys(
        &self,
        generation: u64,
        keys: Vec<v1::TicketKey>,
    ) -> Result<(), tonic::Status> {
        self.send(Message::TicketKeys(generation, keys)).await
    }
}

//! The handle's calls for health checks and key rotation.

use tokio::sync::{oneshot, watch};
use towline_proto::v1;

use super::{Handle, Message, stopping};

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

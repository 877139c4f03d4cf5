//! The ticket cache of one cluster. Tickets in use are renewed before they expire.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{IssueTicketRequest, StreamErrorCode};
use towline_rpc::retry::RetryPolicy;

use super::error::TransportError;
use crate::session::Session;

/// Minimum remaining lifetime of a usable ticket, in seconds. The node's clock may be ahead.
const MIN_REMAINING_S: u64 = 10;
/// Remaining lifetime, in seconds, below which a ticket is renewed in the background.
const RENEW_BEFORE_S: u64 = 60;
/// Capacity of the cache. A full cache is cleared, which costs one call per ticket.
const TICKETS_MAX: usize = 1024;
/// The retry policy for calls that a user is waiting for.
pub const INTERACTIVE_RETRIES: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(20),
    longest: Duration::from_millis(500),
    deadline: Duration::from_secs(4),
};

/// The destination of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Target {
    /// A sandbox.
    Sandbox(SandboxId),
    /// A node's image store.
    Images(NodeId),
}

/// A signed ticket and the node that accepts it.
#[derive(Debug, Clone)]
pub(super) struct Ticket {
    pub(super) signed: Vec<u8>,
    pub(super) node: NodeId,
    pub(super) endpoint: String,
    /// The node's name, for verifying its certificate. Empty if the control plane is too old to
    /// send it.
    pub(super) name: String,
    expires_unix_s: u64,
}

impl Ticket {
    fn remaining_s(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.expires_unix_s.saturating_sub(now.as_secs())
    }
}

/// The most recent ticket for each target.
#[derive(Debug)]
pub(super) struct Tickets {
    session: Arc<Session>,
    cached: Mutex<HashMap<Target, Ticket>>,
}

impl Tickets {
    pub(super) fn new(session: Arc<Session>) -> Self {
        Self { session, cached: Mutex::default() }
    }

    /// Returns the cached ticket if it is still usable, and renews it if it expires soon.
    pub(super) fn cached(self: &Arc<Self>, target: Target) -> Option<Ticket> {
        let ticket =
            self.lock().get(&target).filter(|t| t.remaining_s() > MIN_REMAINING_S).cloned()?;
        if ticket.remaining_s() < RENEW_BEFORE_S {
            let tickets = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = tickets.fetch(target).await {
                    tracing::debug!(%error, ?target, "ticket not renewed");
                }
            });
        }
        Some(ticket)
    }

    /// Returns the cached ticket even if it has expired, for the target's last known address.
    pub(super) fn last(&self, target: Target) -> Option<Ticket> {
        self.lock().get(&target).cloned()
    }

    /// Fetches a new ticket from the control plane and caches it.
    pub(super) async fn fetch(&self, target: Target) -> Result<Ticket, TransportError> {
        let request = match target {
            Target::Sandbox(id) => {
                IssueTicketRequest { sandbox_id: id.to_vec(), ..Default::default() }
            }
            Target::Images(node) => {
                IssueTicketRequest { node_id: node.to_vec(), ..Default::default() }
            }
        };
        let answer = self
            .session
            .call_within(INTERACTIVE_RETRIES, |mut client| {
                let request = request.clone();
                async move { client.issue_ticket(request).await }
            })
            .await;
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                if !error.may_retry() {
                    self.forget(target);
                }
                let endpoint = &self.session.context().endpoint;
                return Err(TransportError::from_control_plane(endpoint, error));
            }
        };
        let node = NodeId::try_from(answer.node_id.as_slice()).map_err(|e| {
            TransportError::new(StreamErrorCode::Internal, format!("the ticket names no node: {e}"))
        })?;
        if answer.link_endpoint.is_empty() {
            return Err(TransportError::transient(format!(
                "{node} has not reported its address yet"
            )));
        }
        let ticket = Ticket {
            signed: answer.ticket,
            node,
            endpoint: answer.link_endpoint,
            name: answer.node_name,
            expires_unix_s: answer.expires_unix_s,
        };
        let mut cached = self.lock();
        if cached.len() >= TICKETS_MAX {
            cached.clear();
        }
        cached.insert(target, ticket.clone());
        Ok(ticket)
    }

    pub(super) fn forget(&self, target: Target) {
        self.lock().remove(&target);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<Target, Ticket>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

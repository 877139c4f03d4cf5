//! The ticket cache of one cluster. Tickets in use are renewed before they expire.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::purpose::is_recorded_each_time;
use towline_proto::v1::{IssueTicketRequest, IssueTicketResponse, StreamErrorCode};
use towline_rpc::details::ErrorDetails;
use towline_rpc::retry::RetryPolicy;
use towline_system::time::unix_time;

use super::error::TransportError;
use crate::error::is_left_project;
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

/// The purpose of a stream, by which a restricted ticket is cached.
pub(super) type Purpose = &'static str;
/// The cache key of a ticket that opens every kind of stream.
const ANY: Purpose = "";

/// The destination of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum StreamDestination {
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
        let now = unix_time();
        self.expires_unix_s.saturating_sub(now.as_secs())
    }
}

/// The most recent ticket for each target and purpose.
#[derive(Debug)]
pub(super) struct Tickets {
    session: Arc<Session>,
    cached: Mutex<HashMap<(StreamDestination, Purpose), Ticket>>,
}

impl Tickets {
    pub(super) fn new(session: Arc<Session>) -> Self {
        Self { session, cached: Mutex::default() }
    }

    /// Returns the cached ticket if it is still usable, and renews it if it expires soon.
    pub(super) fn cached(
        self: &Arc<Self>,
        target: StreamDestination,
        purpose: Purpose,
    ) -> Option<Ticket> {
        let ticket = self.last(target, purpose).filter(|t| t.remaining_s() > MIN_REMAINING_S)?;
        if ticket.remaining_s() < RENEW_BEFORE_S {
            let tickets = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = tickets.fetch(target, purpose).await {
                    tracing::debug!(%error, ?target, "ticket not renewed");
                }
            });
        }
        Some(ticket)
    }

    /// Returns the cached ticket even if it has expired, for the target's last known address.
    pub(super) fn last(&self, target: StreamDestination, purpose: Purpose) -> Option<Ticket> {
        let cached = self.lock();
        cached.get(&(target, ANY)).or_else(|| cached.get(&(target, purpose))).cloned()
    }

    /// Fetches a new ticket from the control plane and caches it.
    pub(super) async fn fetch(
        &self,
        target: StreamDestination,
        purpose: Purpose,
    ) -> Result<Ticket, TransportError> {
        if let StreamDestination::Sandbox(id) = target
            && let Some(answer) = self.session.take_prefetched_ticket(id)
        {
            return self.keep(target, purpose, answer);
        }

        let mut request = match target {
            StreamDestination::Sandbox(id) => {
                IssueTicketRequest { sandbox_id: id.to_vec(), ..Default::default() }
            }
            StreamDestination::Images(node) => {
                IssueTicketRequest { node_id: node.to_vec(), ..Default::default() }
            }
        };
        purpose.clone_into(&mut request.purpose);

        // `RpcError` has no room for details, so note here what those of the last attempt say.
        let owner_left = AtomicBool::new(false);
        let answer = self
            .session
            .call_within(INTERACTIVE_RETRIES, |mut client| {
                let request = request.clone();
                let owner_left = &owner_left;
                async move {
                    client.issue_ticket(request).await.inspect_err(|status| {
                        let details = ErrorDetails::from_status(status);
                        owner_left.store(
                            details.as_ref().is_some_and(is_left_project),
                            Ordering::Relaxed,
                        );
                    })
                }
            })
            .await;

        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                if !error.may_retry() {
                    self.forget(target);
                }
                if owner_left.into_inner() {
                    return Err(TransportError::new(StreamErrorCode::Blocked, error.to_string()));
                }
                let endpoint = &self.session.context().endpoint;
                return Err(TransportError::from_control_plane(endpoint, error));
            }
        };
        self.keep(target, purpose, answer)
    }

    /// Caches the ticket of an answer, and returns it.
    fn keep(
        &self,
        target: StreamDestination,
        purpose: Purpose,
        answer: IssueTicketResponse,
    ) -> Result<Ticket, TransportError> {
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
        // Some uses of a restricted ticket are audited one by one, so each needs a new ticket.
        if !(answer.restricted && is_recorded_each_time(purpose)) {
            cached.insert((target, if answer.restricted { purpose } else { ANY }), ticket.clone());
        }
        Ok(ticket)
    }

    pub(super) fn forget(&self, target: StreamDestination) {
        self.lock().retain(|(cached, _), _| *cached != target);
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashMap<(StreamDestination, Purpose), Ticket>> {
        self.cached.lock()
    }
}

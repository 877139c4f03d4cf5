//! Passes requests for resources and prompts to the gateway, and tells clients when its lists change.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rmcp::model::{
    ErrorCode, GetPromptResult, JsonObject, Prompt, ProtocolVersion, ReadResourceResult, Resource,
    ResourceTemplate,
};
use rmcp::service::{RequestContext, SubscriptionContext};
use rmcp::{ErrorData, Peer, RoleServer};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::{CALLS_MAX, Handler, report_progress};

/// Minimum interval between notifications, which a server can cause at will.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a session that gets notifications is checked for its end.
const SESSION_INTERVAL: Duration = Duration::from_secs(10);

/// The sender of an answer. It is closed when the client no longer waits.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, ErrorData>>;

/// A request that is not a tool call.
#[derive(Debug)]
pub(crate) enum Query {
    Resources(Reply<Vec<Resource>>),
    Templates(Reply<Vec<ResourceTemplate>>),
    Prompts(Reply<Vec<Prompt>>),
    /// Reads the resource with this URI.
    Read(String, Reply<ReadResourceResult>),
    /// Gets the prompt with this name and these arguments.
    Prompt(String, Option<JsonObject>, Reply<GetPromptResult>),
}

/// One session's connection to the gateway.
#[derive(Debug)]
pub(crate) struct Relay {
    queries: mpsc::Sender<Query>,
    changes: watch::Receiver<()>,
    /// Whether the session gets notifications.
    is_notified: AtomicBool,
}

impl Clone for Relay {
    /// Returns the relay of a new session, for which a transport clones the handler.
    fn clone(&self) -> Self {
        let is_notified = AtomicBool::new(false);
        Self { queries: self.queries.clone(), changes: self.changes.clone(), is_notified }
    }
}

impl Relay {
    /// Returns a relay and its queries. `changes` signals that a list may have changed.
    pub(crate) fn new(changes: watch::Receiver<()>) -> (Self, mpsc::Receiver<Query>) {
        let (queries, received) = mpsc::channel(CALLS_MAX);
        (Self { queries, changes, is_notified: AtomicBool::new(false) }, received)
    }

    /// Notifies a client that has subscribed, until it cancels the subscription.
    pub(super) async fn notify(&self, subscription: &SubscriptionContext) {
        let mut changes = self.later_changes();
        let notifying = async {
            while changes.changed().await.is_ok() {
                // The sink refuses a kind that the client did not ask for.
                let _ = subscription.sink().notify_resource_list_changed().await;
                let _ = subscription.sink().notify_prompt_list_changed().await;
                sleep(NOTIFY_INTERVAL).await;
            }
        };
        tokio::select! {
            () = notifying => {}
            () = subscription.cancelled() => {}
        }
    }

    fn later_changes(&self) -> watch::Receiver<()> {
        let mut changes = self.changes.clone();
        changes.mark_unchanged();
        changes
    }
}

impl Handler {
    /// Returns one of the gateway's lists. A session is notified of changes from its first list on.
    pub(super) async fn list<T>(
        &self,
        query: impl FnOnce(Reply<Vec<T>>) -> Query,
        context: &RequestContext<RoleServer>,
    ) -> Result<Vec<T>, ErrorData> {
        let Some(relay) = &self.relay else { return Ok(Vec::new()) };
        let has_session =
            context.protocol_version().as_ref().is_none_or(ProtocolVersion::has_initialize);
        if has_session && !relay.is_notified.swap(true, Ordering::Relaxed) {
            let notifying = Box::pin(notify_session(context.peer.clone(), relay.later_changes()));
            tokio::spawn(self.closed.clone().run_until_cancelled_owned(notifying));
        }
        self.ask(query, context).await
    }

    /// Returns the gateway's answer to a query.
    pub(super) async fn ask<T>(
        &self,
        query: impl FnOnce(Reply<T>) -> Query,
        context: &RequestContext<RoleServer>,
    ) -> Result<T, ErrorData> {
        let Some(relay) = &self.relay else {
            return Err(ErrorData::new(ErrorCode::METHOD_NOT_FOUND, "there are no prompts", None));
        };

        let (reply, answer) = oneshot::channel();
        if let Err(mpsc::error::TrySendError::Full(_)) = relay.queries.try_send(query(reply)) {
            let text = "too many requests are in progress; wait until one finishes";
            return Err(ErrorData::internal_error(text, None));
        }

        let answer = tokio::select! {
            answer = answer => answer.ok(),
            () = context.ct.cancelled() => None,
            () = self.closed.cancelled() => None,
            () = report_progress(context) => None,
        };
        answer.unwrap_or_else(|| Err(ErrorData::internal_error("the request was cancelled", None)))
    }
}

/// Notifies a client of a protocol version without subscriptions, until its session ends.
async fn notify_session(peer: Peer<RoleServer>, mut changes: watch::Receiver<()>) {
    while !peer.is_transport_closed() {
        match timeout(SESSION_INTERVAL, changes.changed()).await {
            Ok(Ok(())) => {
                let _ = peer.notify_resource_list_changed().await;
                let _ = peer.notify_prompt_list_changed().await;
                sleep(NOTIFY_INTERVAL).await;
            }
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

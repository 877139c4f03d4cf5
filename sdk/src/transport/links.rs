//! The pool of QUIC connections (links) to the nodes of one cluster.
//!
//! There is one link per node and address. It is created on first use and closed when idle.
//!
//! QUIC takes 30 s to detect a dead peer, which is too long for a waiting exec. A restarted node
//! agent has a new port or has lost the connection's state. So a link that sends without receiving
//! is checked every second, against the address known to the control plane and by dialling again.
//! If neither responds, the network is assumed to be down and the link stays open. If the control
//! plane has lost the node too, the link is closed, because its sandboxes may continue elsewhere.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};
use towline_link::endpoint::{CLOSE_DONE, CLOSE_GOING_AWAY, LinkClient, LinkConnection, LinkError};
use towline_proto::ids::NodeId;
use towline_proto::limits::NODE_LEASE;
use towline_proto::v1::{ListNodesRequest, Node, NodeState};

use super::sleep::{Clocks, Sleep};
use crate::network;
use crate::session::{RpcClient, Session};
use crate::ssh_routes::SshRoutes;

/// Timeout for connecting to a node. It is short because a user is waiting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a node with an SSH route, which may need a login.
const SSH_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a link without streams is closed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between liveness checks of a link.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks without a received packet after which a link is suspect.
const MISSED_CHECKS_MAX: u32 = 2;

/// Time that a suspect link has to receive a packet once its node has accepted a new connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a link has to answer after a long sleep, in addition to a few round trips.
const WAKE_TIMEOUT: Duration = Duration::from_millis(250);

type Key = (NodeId, String);

/// The links to the nodes of one cluster.
#[derive(Debug)]
pub(super) struct Links {
    session: Arc<Session>,
    client: LinkClient,
    slots: parking_lot::Mutex<HashMap<Key, Arc<Slot>>>,
}

type Slot = tokio::sync::Mutex<Option<Link>>;

/// A connection and the number of its live [`LinkLease`]s.
#[derive(Debug, Clone)]
struct Link {
    connection: LinkConnection,
    /// The node's name, or an empty string if the control plane sent none.
    name: String,
    uses: Arc<AtomicU32>,
}

/// A guard that prevents a connection to a node from being closed as idle.
#[derive(Debug)]
pub struct LinkLease {
    pub(super) connection: LinkConnection,
    uses: Arc<AtomicU32>,
}

impl Drop for LinkLease {
    fn drop(&mut self) {
        self.uses.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Link {
    fn lease(&self) -> LinkLease {
        self.uses.fetch_add(1, Ordering::Relaxed);
        LinkLease { connection: self.connection.clone(), uses: Arc::clone(&self.uses) }
    }
}

/// Returns the idle timeout of links, if the environment sets a valid one.
fn idle_timeout() -> Option<Duration> {
    let value = crate::env_vars::get(crate::env_vars::TOWLINE_LINK_TIMEOUT)?;
    let seconds = value.to_str().and_then(|text| text.parse().ok());
    let seconds = seconds.filter(|seconds| (3..=30).contains(seconds));
    if seconds.is_none() {
        tracing::warn!(?value, "ignoring TOWLINE_LINK_TIMEOUT: expected 3 to 30 (seconds)");
    }
    seconds.map(Duration::from_secs)
}

impl Links {
    pub(super) fn new(session: Arc<Session>) -> Result<Self, LinkError> {
        let client = match idle_timeout() {
            Some(idle) => LinkClient::with_idle_timeout(session.store(), session.ca(), idle)?,
            None => LinkClient::new(session.store(), session.ca())?,
        };
        Ok(Self { session, client, slots: parking_lot::Mutex::default() })
    }

    /// Returns the open link to a node, without connecting.
    pub(super) async fn existing(&self, node: NodeId, endpoint: &str) -> Option<LinkLease> {
        let slot = self.slot(node, endpoint);
        let current = slot.lock().await;
        current.as_ref().filter(|link| !link.connection.is_closed()).map(Link::lease)
    }

    /// Returns the link to a node, connecting if necessary. Concurrent callers share the
    /// connection.
    pub(super) async fn get(
        self: &Arc<Self>,
        node: NodeId,
        endpoint: &str,
        name: &str,
    ) -> Result<LinkLease, LinkError> {
        let slot = self.slot(node, endpoint);
        let mut current = slot.lock().await;
        if let Some(link) = current.as_ref().filter(|link| !link.connection.is_closed()) {
            return Ok(link.lease());
        }

        let connection = network::race_on_change(|| self.connect(endpoint, name)).await?;
        let link = Link { connection, name: name.to_owned(), uses: Arc::default() };
        let lease = link.lease();
        tokio::spawn(probe_on_network_change(link.connection.clone()));
        tokio::spawn(monitor(Arc::downgrade(self), (node, endpoint.to_owned()), link.clone()));
        *current = Some(link);
        network::notify_connected();
        Ok(lease)
    }

    /// Returns the number of links.
    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Closes all links gracefully.
    pub(super) async fn close(&self) {
        self.client.close().await;
    }

    async fn connect(&self, endpoint: &str, name: &str) -> Result<LinkConnection, LinkError> {
        let routes = SshRoutes::load(self.session.context()).ok().flatten();
        let route = routes.and_then(|routes| routes.to_node(name, endpoint));
        let name = Some(name).filter(|name| !name.is_empty());
        let limit = if route.is_some() { SSH_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };

        // The concrete types are nested too deeply for the compiler's check that callers are `Send`.
        let connecting: BoxFuture<'_, _> = match &route {
            Some(route) => Box::pin(self.client.connect_via(route, name)),
            None => Box::pin(self.client.connect(endpoint, name)),
        };
        match timeout(limit, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(LinkError::Connection {
                address: endpoint.into(),
                reason: format!("the node did not answer within {} s", limit.as_secs()),
            }),
        }
    }

    /// Looks up the node's current record in the control plane.
    async fn record_of(&self, node: NodeId) -> Option<Node> {
        let listing = self.session.call_once(|mut client: RpcClient| async move {
            client.list_nodes(ListNodesRequest {}).await
        });
        let answer = timeout(Duration::from_secs(2), listing).await;
        let nodes = answer.ok()?.ok()?.nodes;
        nodes.into_iter().find(|record| record.id == node.as_bytes())
    }

    fn slot(&self, node: NodeId, endpoint: &str) -> Arc<Slot> {
        Arc::clone(self.lock().entry((node, endpoint.to_owned())).or_default())
    }

    fn forget(&self, key: &Key) {
        self.lock().remove(key);
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashMap<Key, Arc<Slot>>> {
        self.slots.lock()
    }
}

/// Sends a probe after each network change. The node uses the client's old address until it
/// receives a packet from the new one.
async fn probe_on_network_change(connection: LinkConnection) {
    loop {
        tokio::select! {
            _ = connection.closed() => return,
            () = network::changed() => connection.probe(),
        }
    }
}

/// Monitors a link until it closes, and closes it when it is idle or stale.
async fn monitor(links: std::sync::Weak<Links>, key: Key, link: Link) {
    let mut received = 0;
    let mut sent = 0;
    let mut missed = 0;
    let mut last_used = Instant::now();
    let mut last_received = Instant::now();
    let mut clocks = Clocks::now();

    loop {
        if timeout(CHECK_INTERVAL, link.connection.closed()).await.is_ok() {
            break;
        }
        let Some(links) = links.upgrade() else {
            link.connection.close(CLOSE_DONE, "");
            return;
        };

        // QUIC's timers stop while this machine sleeps, but the node's go on, so it may have dropped
        // the link.
        let sleep = clocks.advance(Clocks::now());
        if sleep != Sleep::None {
            tracing::info!(node = %key.0, ?sleep, "woke from sleep");
            network::notify_changed();
        }
        if sleep == Sleep::Long && !answers_at_once(&link.connection).await {
            tracing::info!(node = %key.0, endpoint = key.1, "closing link after sleep");
            link.connection.close(CLOSE_GOING_AWAY, "asleep");
            continue;
        }

        if link.uses.load(Ordering::Relaxed) > 0 {
            last_used = Instant::now();
        } else if last_used.elapsed() > UNUSED_TIMEOUT {
            link.connection.close(CLOSE_DONE, "idle");
            continue;
        }

        let stats = link.connection.stats();
        let received_now = stats.udp_rx.datagrams;
        let sent_now = stats.udp_tx.datagrams;
        // Only sending without receiving is suspect. A link that sends nothing is merely idle, unless
        // it is suspect already.
        if received_now != received {
            missed = 0;
            last_received = Instant::now();
        } else if sent_now != sent || missed > 0 {
            missed += 1;
        }
        received = received_now;
        sent = sent_now;

        if missed > 0 {
            link.connection.probe();
        }
        if missed < MISSED_CHECKS_MAX {
            continue;
        }

        let is_dead = tokio::select! {
            is_stale = is_stale(&links, &key, &link, received) => is_stale,
            () = until_unresponsive(&links, key.0, last_received) => {
                link.connection.stats().udp_rx.datagrams == received
            }
        };
        if is_dead {
            tracing::info!(node = %key.0, endpoint = key.1, "closing stale link");
            link.connection.close(CLOSE_GOING_AWAY, "no answer");
        }
    }

    if let Some(links) = links.upgrade() {
        links.forget(&key);
    }
}

/// Returns once a link has been silent for a whole lease, and the control plane does not hear from
/// its node either.
async fn until_unresponsive(links: &Links, node: NodeId, last_received: Instant) {
    tokio::time::sleep_until(last_received + NODE_LEASE).await;
    while links.record_of(node).await.is_none_or(|node| node.state() != NodeState::Suspect) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether a packet arrives soon after a probe.
async fn answers_at_once(connection: &LinkConnection) -> bool {
    let received = connection.stats().udp_rx.datagrams;
    connection.probe();
    tokio::time::sleep(WAKE_TIMEOUT + connection.rtt() * 4).await;
    connection.stats().udp_rx.datagrams > received
}

/// Returns whether the node has moved, or accepts new connections but ignores this link.
async fn is_stale(links: &Links, key: &Key, link: &Link, received: u64) -> bool {
    if links.record_of(key.0).await.is_some_and(|node| node.link_endpoint != key.1) {
        return true;
    }
    let Ok(fresh) = links.connect(&key.1, &link.name).await else { return false };
    fresh.close(CLOSE_DONE, "probe");
    // The network may have just recovered, so give the link time to recover too.
    link.connection.probe();
    tokio::time::sleep(PROBE_TIMEOUT).await;
    link.connection.stats().udp_rx.datagrams == received
}

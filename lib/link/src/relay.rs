//! Relaying to nodes that cannot be dialled, such as those behind NAT. Such a node keeps standby
//! connections open to a relay, which is another node, and clients request it there by name.
//!
//! The relay copies QUIC packets, framed as in the TCP fallback. The link's two ends authenticate
//! each other, so a relay can neither read the traffic nor impersonate a node. It forwards only to
//! nodes that registered with it, and accepts only peers with a certificate of the cluster.

mod server;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::tcp_fallback;
pub(crate) use server::Relay;
use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::Role;
use towline_rpc::retry::{RetryPolicy, RetrySchedule};
use towline_rpc::tls::{self, ALPN_RELAY, CertStore, ClientConfig, TlsError, Trust};

/// Limit on relays per node.
pub const RELAYS_MAX: usize = 3;
/// Standby connections per relay, and so the number of clients that can connect simultaneously.
const STANDBY_CONNECTIONS: usize = 4;
/// Limit on active clients per standby slot.
const CLIENTS_MAX: usize = 64;
/// Delay before the next relay is tried in parallel.
const HEAD_START: Duration = Duration::from_secs(1);
/// Timeout for a relay's reply. Longer than the time for which the relay waits for a node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff for reconnecting to a relay. The deadline is effectively infinite.
const RECONNECT_POLICY: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(10),
    deadline: Duration::from_secs(10 * 365 * 24 * 3600),
};
/// TCP keepalive settings, frequent enough to keep NAT mappings alive.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

/// One-byte reply from a relay or a requested node: success.
const OK: u8 = 0;
/// Reply: the node has no standby connection at this relay.
const ABSENT: u8 = 1;
/// Reply: the relay has reached its client limit.
const FULL: u8 = 2;

/// The address of a node behind relays: `NAME@HOST:PORT`, with further relays separated by commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relayed {
    /// The node's name, as in its certificate.
    pub node: String,
    /// The relays' `host:port`.
    pub relays: Vec<String>,
}

impl Relayed {
    /// Parses a node's advertised address. Returns `None` for a direct address.
    pub fn read(endpoint: &str) -> Option<Self> {
        let (node, relays) = endpoint.split_once('@')?;
        let relays = relays.split(',').take(RELAYS_MAX).map(str::to_owned).collect();
        Some(Self { node: node.to_owned(), relays })
    }
}

impl fmt::Display for Relayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.relays.join(","))
    }
}

/// Returns the TLS configuration for connecting to a relay, which must have the node role.
pub(crate) fn client_config(
    store: &CertStore,
    ca: &CaCertificate,
) -> Result<Arc<ClientConfig>, TlsError> {
    tls::client_config(Some(store), Trust::Ca(ca.clone()), Role::Node, &[ALPN_RELAY])
}

/// Connects a client to `node` through the first relay that succeeds.
pub(crate) async fn connect(
    node: &Relayed,
    tls: &TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let mut attempts = JoinSet::new();
    for (position, relay) in (0u32..).zip(node.relays.iter().cloned()) {
        let name = node.node.clone();
        let tls = tls.clone();
        attempts.spawn(async move {
            sleep(HEAD_START * position).await;
            let result = send_request(&relay, &tls, &name).await;
            result.map_err(|error| io::Error::new(error.kind(), format!("relay {relay}: {error}")))
        });
    }

    let mut last_error = io::Error::other("no relay is configured");
    while let Some(attempt) = attempts.join_next().await {
        match attempt {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last_error = error,
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

/// Keeps a node's standby connections open at `relay` forever, and proxies their traffic to the
/// local QUIC endpoint `link`.
pub(crate) async fn stand_by(relay: String, tls: TlsConnector, link: SocketAddr) {
    let is_lost = AtomicBool::new(false);
    join_all((0..STANDBY_CONNECTIONS).map(|_| maintain_standby(&relay, &tls, link, &is_lost)))
        .await;
}

/// Maintains one standby connection, replacing it as soon as a client takes it.
async fn maintain_standby(relay: &str, tls: &TlsConnector, link: SocketAddr, is_lost: &AtomicBool) {
    let mut backoff = RetrySchedule::new(RECONNECT_POLICY);
    let mut clients = JoinSet::new();
    loop {
        while clients.try_join_next().is_some() {}
        if clients.len() >= CLIENTS_MAX {
            clients.join_next().await;
        }

        match send_request(relay, tls, "").await {
            Ok(stream) => {
                if is_lost.swap(false, Ordering::Relaxed) {
                    tracing::info!(relay, "reconnected to the relay");
                }

                let since = Instant::now();
                if let Ok(stream) = wait_for_client(stream).await {
                    backoff = RetrySchedule::new(RECONNECT_POLICY);
                    clients.spawn(async move {
                        let Err(error) = tcp_fallback::proxy_to_endpoint(link, stream).await;
                        tracing::debug!(%error, "relayed link ended");
                    });
                    continue;
                }

                // The connection was healthy for a while: the relay restarted or expired it.
                if since.elapsed() > RECONNECT_POLICY.longest {
                    backoff = RetrySchedule::new(RECONNECT_POLICY);
                }
            }
            Err(error) => {
                // The standby connections of one relay share the flag, so an outage is logged once.
                if !is_lost.swap(true, Ordering::Relaxed) {
                    let hint = "is it up, with `relay = true` in its node-agent.toml?";
                    tracing::warn!(relay, %error, hint, "could not connect to the relay");
                }
            }
        }

        sleep(backoff.next(Duration::ZERO).unwrap_or(RECONNECT_POLICY.longest)).await;
    }
}

/// Waits until a client requests this node, then confirms that the node is alive.
async fn wait_for_client(mut stream: TlsStream<TcpStream>) -> io::Result<TlsStream<TcpStream>> {
    stream.read_u8().await?;
    stream.write_u8(OK).await?;
    stream.flush().await?;
    Ok(stream)
}

/// Connects to a relay and sends a request: a client names the node it wants, and a node sends an
/// empty name to stand by.
async fn send_request(
    relay: &str,
    tls: &TlsConnector,
    node: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let mut stream = tcp_fallback::connect_by_any_route(relay, tls).await?;
    keep_alive(stream.get_ref().0)?;

    let mut request = vec![u8::try_from(node.len()).map_err(io::Error::other)?];
    request.extend_from_slice(node.as_bytes());
    stream.write_all(&request).await?;
    stream.flush().await?;

    let answer = timeout(REPLY_TIMEOUT, stream.read_u8()).await??;
    match answer {
        OK => Ok(stream),
        ABSENT => Err(io::Error::other(format!("node `{node}` is not connected to this relay"))),
        FULL => Err(io::Error::other("too many clients; try again later")),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Enables TCP keepalive, which preserves NAT mappings and detects a dead peer.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_with_a_node_name_is_relayed() {
        for dialled in ["10.0.0.1:7443", "[fe80::1%2]:7443", "gpu1.corp:7443"] {
            assert_eq!(Relayed::read(dialled), None);
        }
        let both = Relayed::read("n1@gpu1.corp:7443,[::1]:443").unwrap();
        assert_eq!((both.node.as_str(), both.relays.len()), ("n1", 2));
        assert_eq!(both.to_string(), "n1@gpu1.corp:7443,[::1]:443");
        assert_eq!(Relayed::read("n1@a:1,b:1,c:1,d:1").unwrap().relays.len(), RELAYS_MAX);
    }
}

//! QUIC endpoints and transport parameters. A link is one connection between a client and a node,
//! with mutual TLS and many streams.
//!
//! Invariant: no stream's window exceeds 2 MB, so full-size packets cannot open more gaps in a
//! stream than quinn-proto allows (1024), which would close the connection during a lossy transfer.
//! Paths with a larger bandwidth-delay product are filled by using more streams.

mod client;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    ConnectionError, Endpoint, EndpointConfig, Incoming, MtuDiscoveryConfig, ServerConfig,
    TransportConfig, VarInt,
};
use rustls_pki_types::CertificateDer;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use self::client::{ClientOptions, LinkClient};
use crate::congestion::Algorithm;
use crate::relay::{self, Relay};
use crate::stream::{LinkStream, Priority};
use crate::tcp_fallback::{self, PACKET_MAX};
use towline_rpc::authority::CaCertificate;
use towline_rpc::peer::Peer;
use towline_rpc::revoked::Revoked;
use towline_rpc::tls::{self, ALPN_LINK, ALPN_RELAY, CertStore, ClientAuth, TlsError};

/// Flow control window of a stream. Must not exceed 2 MB; see the module documentation.
const STREAM_WINDOW: u32 = 2_000_000;
/// Limit on a connection's unread bytes, and on its unacknowledged bytes.
const CONNECTION_WINDOW: u32 = 32 << 20;
/// Limit on concurrent streams. quinn's default of 100 stalls a browser on a forwarded port.
const STREAMS_MAX: u32 = 4096;
/// Idle timeout. A client that sleeps longer opens a new connection and resumes its streams by
/// offset.
const IDLE_TIMEOUT_MS: u32 = 30_000;
/// UDP socket buffer size, large enough to avoid loss on loopback. The kernel caps it at
/// `net.core.rmem_max`.
const UDP_BUFFER: usize = 4 << 20;
/// MTU on loopback. Ten GSO segments stay under 64 KiB; above [`PACKET_MAX`], sends fail and look
/// like loss.
const LOOPBACK_MTU: u16 = 6000;
/// Datagram receive buffer size. Datagrams carry only probes, which are never read; quinn drops the
/// oldest.
const PROBES_BUFFER: usize = 16 << 10;
/// Timeout for a QUIC handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of ephemeral ports to try in search of one that is free for both UDP and TCP.
const PORT_TRIES: u32 = 16;
/// Limit on a node's pending connection attempts. Further attempts are refused.
const INCOMING_MAX: usize = 256;

/// A failure to establish a link.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// A certificate or key is invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The UDP socket could not be opened.
    #[error("could not open a UDP socket at {address}")]
    Bind {
        /// The local address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The TCP port that a relay needs could not be bound.
    #[error("could not listen at {address} over TCP, which a relay needs")]
    Relay {
        /// The local address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The node's host name could not be resolved.
    #[error("could not find the address of node `{endpoint}`")]
    Resolve {
        /// The endpoint that was looked up.
        endpoint: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The connection could not be established or was lost.
    #[error("no link to {address}: {reason}")]
    Connection {
        /// The remote address.
        address: String,
        /// The cause.
        reason: String,
    },
}

fn connection_error(address: impl ToString, reason: &impl ToString) -> LinkError {
    LinkError::Connection { address: address.to_string(), reason: reason.to_string() }
}

/// Options of a [`LinkServer`].
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// Enables relaying, with this revocation list. Defaults to `None`.
    pub relay: Option<watch::Receiver<Revoked>>,
    /// The congestion controller. Defaults to [`Algorithm::from_env`].
    pub congestion: Algorithm,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self { relay: None, congestion: Algorithm::from_env() }
    }
}

/// A node's endpoint, which accepts links.
#[derive(Debug)]
pub struct LinkServer {
    endpoint: Endpoint,
    loopback: Arc<ServerConfig>,
    /// Tasks that serve the TCP fallback and the connections to relays.
    fallback: JoinSet<()>,
}

impl LinkServer {
    /// Listens on UDP and on the same TCP port. Must be called inside a tokio runtime.
    pub fn bind(
        address: SocketAddr,
        store: &CertStore,
        ca: &CaCertificate,
    ) -> Result<Self, LinkError> {
        Self::bind_with(address, store, ca, ServerOptions::default())
    }

    /// Like [`Self::bind`], and also relays clients to nodes that register with it. Rejects the
    /// peers in `revoked`.
    pub fn bind_relay(
        address: SocketAddr,
        store: &CertStore,
        ca: &CaCertificate,
        revoked: watch::Receiver<Revoked>,
    ) -> Result<Self, LinkError> {
        let options = ServerOptions { relay: Some(revoked), ..ServerOptions::default() };
        Self::bind_with(address, store, ca, options)
    }

    /// Like [`Self::bind`], with explicit options.
    pub fn bind_with(
        address: SocketAddr,
        store: &CertStore,
        ca: &CaCertificate,
        options: ServerOptions,
    ) -> Result<Self, LinkError> {
        let relay = options.relay.map(Relay::new);

        let tls = tls::server_config(store, ca, ClientAuth::Required, &[ALPN_LINK])?;
        let crypto = QuicServerConfig::try_from(Arc::clone(&tls));
        let crypto = crypto.map_err(|e| connection_error(address, &e))?;
        let mut config = ServerConfig::with_crypto(Arc::new(crypto));
        config.max_incoming(INCOMING_MAX);
        config.transport_config(Arc::new(transport(false, options.congestion)));
        let mut loopback = config.clone();
        loopback.transport_config(Arc::new(transport(true, options.congestion)));

        // Only the TCP port speaks the relay protocol.
        let tls = match &relay {
            Some(_) => {
                tls::server_config(store, ca, ClientAuth::Required, &[ALPN_LINK, ALPN_RELAY])?
            }
            None => tls,
        };

        // Bind UDP first, and then TCP on the port number that UDP got.
        let mut fallback = JoinSet::new();
        let mut remaining_tries = if address.port() == 0 { PORT_TRIES } else { 1 };
        let endpoint = loop {
            let endpoint = endpoint(address, Some(config.clone()))?;
            remaining_tries -= 1;
            match listen_tcp(&endpoint) {
                Ok((listener, link)) => {
                    let tls = TlsAcceptor::from(tls);
                    drop(fallback.spawn(tcp_fallback::serve(listener, tls, link, relay)));
                    break endpoint;
                }
                // Try another ephemeral port, which may be free for both protocols.
                Err(_) if remaining_tries > 0 => {}
                Err(source) if relay.is_some() => return Err(LinkError::Relay { address, source }),
                Err(error) => {
                    let why = "TCP fallback is disabled: could not bind the TCP port";
                    tracing::warn!(%address, %error, why);
                    break endpoint;
                }
            }
        };

        Ok(Self { endpoint, loopback: Arc::new(loopback), fallback })
    }

    /// Keeps standby connections open to the given relays (`host:port`), for clients that cannot
    /// dial this node. The node should advertise a relayed address.
    pub fn wait_at(
        &mut self,
        relays: &[String],
        store: &CertStore,
        ca: &CaCertificate,
    ) -> Result<(), LinkError> {
        let tls = TlsConnector::from(relay::client_config(store, ca)?);
        let link = self.local_addr().map_err(|e| connection_error("this node", &e))?;
        for relay in relays {
            let waiting = relay::stand_by(relay.clone(), tls.clone(), dialable_address(link));
            drop(self.fallback.spawn(waiting));
        }
        Ok(())
    }

    /// Returns the listening address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Waits for the next connection attempt, which should be finished in its own task. Returns
    /// `None` after [`Self::close`]. Cancel-safe.
    pub async fn accept(&self) -> Option<LinkHandshake> {
        let incoming = self.endpoint.accept().await?;
        let is_loopback = incoming.remote_address().ip().to_canonical().is_loopback();
        let loopback = if is_loopback { Some(Arc::clone(&self.loopback)) } else { None };
        Some(LinkHandshake { incoming, loopback })
    }

    /// Closes all connections.
    pub fn close(&self, reason: &str) {
        self.endpoint.close(CLOSE_GOING_AWAY, reason.as_bytes());
    }

    /// Waits up to two seconds for the peers to be notified of the close.
    pub async fn wait_closed(&self) {
        let _ = timeout(Duration::from_secs(2), self.endpoint.wait_idle()).await;
    }
}

/// Listens for TCP on the endpoint's port. Also returns the address at which this machine reaches
/// the endpoint.
fn listen_tcp(endpoint: &Endpoint) -> io::Result<(tokio::net::TcpListener, SocketAddr)> {
    let address = endpoint.local_addr()?;
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    Ok((tokio::net::TcpListener::from_std(listener)?, dialable_address(address)))
}

/// Replaces an unspecified listening address with loopback.
fn dialable_address(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    address
}

/// An incoming connection attempt, not yet authenticated.
#[derive(Debug)]
pub struct LinkHandshake {
    incoming: Incoming,
    loopback: Option<Arc<ServerConfig>>,
}

impl LinkHandshake {
    /// Completes the handshake. Fails unless the peer has a certificate of this cluster.
    pub async fn finish(self) -> Result<LinkConnection, LinkError> {
        let address = self.incoming.remote_address();
        let connecting = match self.loopback {
            Some(config) => self.incoming.accept_with(config),
            None => self.incoming.accept(),
        };
        let connecting = connecting.map_err(|e| connection_error(address, &e))?;
        let connection = timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| connection_error(address, &"the handshake timed out"))?
            .map_err(|e| connection_error(address, &e))?;
        LinkConnection::new(connection)
    }
}

/// Closes the link and fails if `name` is given and the peer's certificate has another one.
fn check_name(link: LinkConnection, name: Option<&str>) -> Result<LinkConnection, LinkError> {
    let peer_name = link.peer().identity.as_ref().map(|identity| identity.name());
    match name {
        Some(name) if peer_name != Some(name) => {
            let reason = format!("it is node `{}`, not `{name}`", peer_name.unwrap_or("?"));
            link.close(CLOSE_REFUSED, "another node was expected");
            Err(connection_error(link.connection.remote_address(), &reason))
        }
        _ => Ok(link),
    }
}

/// Close code: the connection is no longer needed.
pub const CLOSE_DONE: VarInt = VarInt::from_u32(0);
/// Close code: this endpoint is shutting down, and the peer should reconnect.
pub const CLOSE_GOING_AWAY: VarInt = VarInt::from_u32(1);
/// Close code: the peer was rejected.
pub const CLOSE_REFUSED: VarInt = VarInt::from_u32(2);

/// An authenticated link. Clones are the same connection.
#[derive(Debug, Clone)]
pub struct LinkConnection {
    connection: quinn::Connection,
    peer: Arc<Peer>,
}

impl LinkConnection {
    fn new(connection: quinn::Connection) -> Result<Self, LinkError> {
        let address = connection.remote_address();
        let chain = connection
            .peer_identity()
            .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let peer = Peer::from_chain(chain.as_deref().map(Vec::as_slice), address)
            .map_err(|e| connection_error(address, &e))?;

        if peer.identity.is_none() {
            return Err(connection_error(address, &"the peer has no certificate"));
        }
        Ok(Self { connection, peer: Arc::new(peer) })
    }

    /// Returns the peer. Its identity and key are always present.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Opens a stream. Nothing is sent until the first write. Waits while the peer's stream limit
    /// is reached.
    pub async fn open(&self, priority: Priority) -> io::Result<LinkStream> {
        let (send, receive) = self.connection.open_bi().await?;
        Ok(LinkStream::new(receive, send, priority))
    }

    /// Accepts the next stream opened by the peer. Cancel-safe. Replies have [`Priority::default`]
    /// until `set_priority` is called.
    pub async fn accept(&self) -> io::Result<LinkStream> {
        let (send, receive) = self.connection.accept_bi().await?;
        Ok(LinkStream::new(receive, send, Priority::default()))
    }

    /// Sends an ack-eliciting datagram, which a live peer acknowledges at once even if QUIC's
    /// retransmission timers have backed off.
    pub fn probe(&self) {
        let _ = self.connection.send_datagram(Bytes::from_static(b"?"));
    }

    /// Returns whether the connection is closed.
    pub fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    /// Waits until the connection is closed and returns the reason.
    pub async fn closed(&self) -> ConnectionError {
        self.connection.closed().await
    }

    /// Closes the connection and all its streams.
    pub fn close(&self, code: VarInt, reason: &str) {
        self.connection.close(code, reason.as_bytes());
    }

    /// Returns the smoothed round-trip time.
    pub fn rtt(&self) -> Duration {
        self.connection.rtt()
    }

    /// Returns packet, byte and loss counters.
    pub fn stats(&self) -> quinn::ConnectionStats {
        self.connection.stats()
    }
}

fn transport(loopback: bool, congestion: Algorithm) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(CONNECTION_WINDOW.into())
        .send_window(CONNECTION_WINDOW.into())
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .datagram_receive_buffer_size(Some(PROBES_BUFFER))
        .enable_segmentation_offload(true);

    if loopback {
        // Loopback keeps quinn's default controller: it has no bottleneck to share, and its RTT is too
        // short to reveal a queue.
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(LOOPBACK_MTU);
        transport
            .initial_mtu(LOOPBACK_MTU)
            .mtu_discovery_config(Some(discovery))
            .initial_rtt(Duration::from_millis(10));
    } else {
        transport.congestion_controller_factory(congestion.factory());
    }
    transport
}

fn endpoint(address: SocketAddr, server: Option<ServerConfig>) -> Result<Endpoint, LinkError> {
    bind_endpoint(address, server).map_err(|source| LinkError::Bind { address, source })
}

/// Binds a UDP socket and runs QUIC on it. The unspecified IPv6 address also covers IPv4.
fn bind_endpoint(address: SocketAddr, server: Option<ServerConfig>) -> io::Result<Endpoint> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    // Smaller buffers only reduce throughput.
    let _ = socket.set_recv_buffer_size(UDP_BUFFER);
    let _ = socket.set_send_buffer_size(UDP_BUFFER);
    socket.bind(&address.into())?;

    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(PACKET_MAX).map_err(io::Error::other)?;
    Endpoint::new(config, server, socket.into(), Arc::new(quinn::TokioRuntime))
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use towline_rpc::identity::Role;

    use towline_test_support::certificates::{authority, good};

    use super::*;
    use crate::congestion::CONGESTION_VARIABLE;

    /// Connects over loopback with the configuration for remote peers. Returns whether the server
    /// and the client use Cubic.
    async fn uses_cubic(server: ServerOptions, client: ClientOptions) -> [bool; 2] {
        let ca = authority("cluster_a");
        let node = good(&ca, Role::Node);
        let user = good(&ca, Role::User);
        let address = (Ipv4Addr::LOCALHOST, 0).into();
        let server = LinkServer::bind_with(address, &node, ca.certificate(), server).unwrap();
        let mut client = LinkClient::with_options(&user, ca.certificate(), client).unwrap();
        client.loopback = client.remote.clone();
        let accept = async {
            let handshake = server.accept().await.unwrap();
            LinkHandshake { loopback: None, ..handshake }.finish().await
        };
        let links = tokio::join!(accept, client.connect_directly(server.local_addr().unwrap()));
        [links.0, links.1].map(|link| {
            let controller = link.unwrap().connection.congestion_state();
            controller.into_any().is::<quinn::congestion::Cubic>()
        })
    }

    #[tokio::test]
    async fn each_endpoint_uses_the_controller_in_its_options() {
        let server = |congestion| ServerOptions { relay: None, congestion };
        let client = |congestion| ClientOptions { congestion, ..ClientOptions::default() };
        let own = Algorithm::Towline;
        let cubic = Algorithm::Cubic;
        assert_eq!(uses_cubic(server(cubic), client(own)).await, [true, false]);
        assert_eq!(uses_cubic(server(own), client(cubic)).await, [false, true]);
    }

    /// Runs itself in a child process for each value, because the environment is process-wide.
    #[tokio::test]
    async fn the_environment_selects_the_default_controller() {
        const NAME: &str = "endpoint::tests::the_environment_selects_the_default_controller";
        if let Some(value) = std::env::var_os(CONGESTION_VARIABLE) {
            let cubic = uses_cubic(ServerOptions::default(), ClientOptions::default()).await;
            assert_eq!(cubic, [value == "cubic"; 2]);
            return;
        }
        for value in ["cubic", "", "unknown"] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--exact", NAME]).env(CONGESTION_VARIABLE, value);
            let stdout = String::from_utf8(child.output().unwrap().stdout).unwrap();
            assert!(stdout.contains("ok. 1 passed"), "`{value}`: {stdout}");
        }
    }
}

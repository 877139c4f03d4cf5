//! The link: one QUIC connection per laptop and node, mutual TLS, many streams.
//!
//! The transport's numbers and why they are so are in this file. The invariant that keeps a lossy
//! transfer from killing the connection: no stream's window is over 2 MB, so a full-size packet
//! cannot open more gaps than quinn-proto bears (1024). Larger paths are filled by more streams.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, ConnectionError, Endpoint, EndpointConfig, Incoming, MtuDiscoveryConfig,
    ServerConfig, TransportConfig, VarInt,
};
use rustls_pki_types::CertificateDer;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::congestion::controller::Factory;
use crate::relay::{self, Relay, Relayed};
use crate::stream::{LinkStream, Priority};
use crate::tcp_fallback::{self, PACKET_MAX};
use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::Role;
use towline_rpc::peer::Peer;
use towline_rpc::revoked::Revoked;
use towline_rpc::tls::{
    self, ALPN_LINK, ALPN_RELAY, CertStore, ClientAuth, SERVER_NAME, TlsError, Trust,
};

/// See the file's comment: must stay at or below 2 MB.
const STREAM_WINDOW: u32 = 2_000_000;
/// What a connection may hold unread, and unacknowledged.
const CONNECTION_WINDOW: u32 = 32 << 20;
/// quinn's 100 stalls a forwarded browser.
const STREAMS_MAX: u32 = 4096;
/// A laptop asleep for longer opens a new connection and resumes by offsets.
const IDLE_TIMEOUT_MS: u32 = 30_000;
const KEEP_ALIVE: Duration = Duration::from_secs(8);
/// Removed all loss on loopback; the kernel gives what `net.core.rmem_max` allows.
const UDP_BUFFER: usize = 4 << 20;
/// Ten GSO segments of it stay under 64 KiB; over [`PACKET_MAX`] sends fail and look like loss.
const LOOPBACK_MTU: u16 = 6000;
/// Datagrams carry only probes, which nobody reads: quinn drops the oldest.
const PROBES_BUFFER: usize = 16 << 10;
/// Bound on a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// QUIC sends what was lost again after one, three and seven seconds. Who has heard nothing for so long begins
/// anew beside that, and is answered this soon after a network came back.
const ANOTHER_AFTER: Duration = Duration::from_millis(500);
/// Together they say something this often for five seconds. More would only burden a node that is slow.
const ATTEMPTS_MAX: usize = 4;
/// A node that has not answered by then may be one that UDP does not reach: TCP is tried as well.
const HEAD_START: Duration = Duration::from_secs(1);
/// Least time for UDP once TCP has got through.
const SECOND_CHANCE: Duration = Duration::from_millis(100);
/// Ports that are tried where any will do, until one is free for UDP and TCP.
const PORT_TRIES: u32 = 16;
/// Connection attempts that a node keeps waiting; more are refused.
const INCOMING_MAX: usize = 256;

/// Says why a link could not be had.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// A certificate or key is bad.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No UDP socket.
    #[error("could not open a UDP socket at {address}")]
    Bind {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// No port for TCP, without which nobody can be relayed.
    #[error("could not listen at {address} over TCP, which a relay needs")]
    Relay {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The node's name has no address.
    #[error("could not find the address of node `{endpoint}`")]
    Resolve {
        /// What was looked up.
        endpoint: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The connection could not be made or broke.
    #[error("no link to {address}: {reason}")]
    Connection {
        /// The other end.
        address: String,
        /// Why.
        reason: String,
    },
}

fn broken(address: impl ToString, reason: &impl ToString) -> LinkError {
    LinkError::Connection { address: address.to_string(), reason: reason.to_string() }
}

/// A node's side.
#[derive(Debug)]
pub struct LinkServer {
    endpoint: Endpoint,
    loopback: Arc<ServerConfig>,
    /// Lets in who comes over TCP, and by relays.
    around: JoinSet<()>,
}

impl LinkServer {
    /// Listens, over TCP as well; must be called inside a tokio runtime.
    pub fn bind(
        address: SocketAddr,
        store: &CertStore,
        ca: &CaCertificate,
    ) -> Result<Self, LinkError> {
        Self::listen(address, store, ca, None)
    }

    /// Does the same, and leads laptops to nodes that wait here. Whoever is said to be shut out is refused.
    pub fn bind_relay(
        address: SocketAddr,
        store: &CertStore,
        ca: &CaCertificate,
        revoked: watch::Receiver<Revoked>,
    ) -> Result<Self, LinkError> {
        Self::listen(address, store, ca, Some(Relay::new(revoked)))
    }

    fn listen(
        address: SocketAddr,
        store: &CertStore,
        ca: &CaCertificate,
        relay: Option<Relay>,
    ) -> Result<Self, LinkError> {
        let tls = tls::server_config(store, ca, ClientAuth::Required, &[ALPN_LINK])?;
        let crypto = QuicServerConfig::try_from(Arc::clone(&tls));
        let crypto = crypto.map_err(|e| broken(address, &e))?;
        let mut config = ServerConfig::with_crypto(Arc::new(crypto));
        config.max_incoming(INCOMING_MAX);
        config.transport_config(Arc::new(transport(false)));
        let mut loopback = config.clone();
        loopback.transport_config(Arc::new(transport(true)));
        let tls = match &relay {
            Some(_) => {
                tls::server_config(store, ca, ClientAuth::Required, &[ALPN_LINK, ALPN_RELAY])?
            }
            None => tls,
        };
        let mut around = JoinSet::new();
        let mut tries = if address.port() == 0 { PORT_TRIES } else { 1 };
        let endpoint = loop {
            let endpoint = endpoint(address, Some(config.clone()))?;
            tries -= 1;
            match listen_around(&endpoint) {
                Ok((listener, link)) => {
                    let tls = TlsAcceptor::from(tls);
                    drop(around.spawn(tcp_fallback::serve(listener, tls, link, relay)));
                    break endpoint;
                }
                // Any port will do whose number is free for both.
                Err(_) if tries > 0 => {}
                Err(source) if relay.is_some() => return Err(LinkError::Relay { address, source }),
                Err(error) => {
                    let why = "only laptops that UDP reaches come here: TCP has no such port free";
                    tracing::warn!(%address, %error, why);
                    break endpoint;
                }
            }
        };
        Ok(Self { endpoint, loopback: Arc::new(loopback), around })
    }

    /// Keeps connections waiting at these relays, `host:port`, by which laptops come that cannot dial this
    /// node. They are to be told of [`Relayed`] as its address.
    pub fn wait_at(
        &mut self,
        relays: &[String],
        store: &CertStore,
        ca: &CaCertificate,
    ) -> Result<(), LinkError> {
        let tls = TlsConnector::from(relay::client_config(store, ca)?);
        let link = self.local_addr().map_err(|e| broken("this node", &e))?;
        for relay in relays {
            let waiting = relay::wait_at(relay.clone(), tls.clone(), from_here(link));
            drop(self.around.spawn(waiting));
        }
        Ok(())
    }

    /// Where it listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// The next attempt to connect, to be finished in a task of its own; `None` after
    /// [`Self::close`]. Cancel-safe.
    pub async fn accept(&self) -> Option<LinkHandshake> {
        let incoming = self.endpoint.accept().await?;
        let near = incoming.remote_address().ip().to_canonical().is_loopback();
        Some(LinkHandshake { incoming, loopback: near.then(|| Arc::clone(&self.loopback)) })
    }

    /// Ends every connection.
    pub fn close(&self, reason: &str) {
        self.endpoint.close(CLOSE_GOING_AWAY, reason.as_bytes());
    }

    /// Waits until the peers have been told, at most two seconds.
    pub async fn wait_closed(&self) {
        let _ = timeout(Duration::from_secs(2), self.endpoint.wait_idle()).await;
    }
}

/// Listens for TCP at the link's port; gives the link's address on this machine, too.
fn listen_around(endpoint: &Endpoint) -> io::Result<(tokio::net::TcpListener, SocketAddr)> {
    let address = endpoint.local_addr()?;
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    Ok((tokio::net::TcpListener::from_std(listener)?, from_here(address)))
}

/// Where this machine itself reaches what listens there.
fn from_here(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    address
}

/// An attempt to connect, not yet authenticated.
#[derive(Debug)]
pub struct LinkHandshake {
    incoming: Incoming,
    loopback: Option<Arc<ServerConfig>>,
}

impl LinkHandshake {
    /// Finishes the handshake: the peer holds a certificate of the cluster, or this fails.
    pub async fn finish(self) -> Result<LinkConnection, LinkError> {
        let address = self.incoming.remote_address();
        let connecting = match self.loopback {
            Some(config) => self.incoming.accept_with(config),
            None => self.incoming.accept(),
        };
        let connecting = connecting.map_err(|e| broken(address, &e))?;
        let connection = timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| broken(address, &"the handshake timed out"))?
            .map_err(|e| broken(address, &e))?;
        LinkConnection::new(connection)
    }
}

/// A laptop's side: one socket for all nodes.
#[derive(Debug)]
pub struct LinkClient {
    endpoint: Endpoint,
    near: ClientConfig,
    far: ClientConfig,
    around: Arc<tls::ClientConfig>,
    relay: Arc<tls::ClientConfig>,
}

impl LinkClient {
    /// Opens the socket; must be called inside a tokio runtime.
    pub fn new(store: &CertStore, ca: &CaCertificate) -> Result<Self, LinkError> {
        Self::with_idle_timeout(store, ca, Duration::from_millis(IDLE_TIMEOUT_MS.into()))
    }

    /// Like [`Self::new`], but a connection ends after `idle` without a packet. QUIC uses the
    /// shorter of both sides' timeouts, so one above the node's 30 seconds has no effect.
    pub fn with_idle_timeout(
        store: &CertStore,
        ca: &CaCertificate,
        idle: Duration,
    ) -> Result<Self, LinkError> {
        let idle_timeout =
            quinn::IdleTimeout::try_from(idle).map_err(|e| broken("any node", &e))?;
        let trust = Trust::Ca(ca.clone());
        let tls = tls::client_config(Some(store), trust, Role::Node, &[ALPN_LINK])?;
        let around = Arc::clone(&tls);
        let crypto = QuicClientConfig::try_from(tls).map_err(|e| broken("any node", &e))?;
        let crypto: Arc<QuicClientConfig> = Arc::new(crypto);
        let config = |loopback| {
            let mut transport = transport(loopback);
            transport
                .max_idle_timeout(Some(idle_timeout))
                .keep_alive_interval(Some(KEEP_ALIVE.min(idle / 3)))
                // Nodes open nothing towards laptops.
                .max_concurrent_bidi_streams(VarInt::from_u32(0));
            let mut config = ClientConfig::new(Arc::clone(&crypto) as _);
            config.transport_config(Arc::new(transport));
            config
        };
        let (near, far) = (config(true), config(false));
        let relay = relay::client_config(store, ca)?;
        let endpoint = endpoint((Ipv6Addr::UNSPECIFIED, 0).into(), None)
            .or_else(|_| endpoint((Ipv4Addr::UNSPECIFIED, 0).into(), None))?;
        Ok(Self { endpoint, near, far, around, relay })
    }

    /// Connects to a node at `host:port`, trying each of its addresses, or to one that is [`Relayed`].
    /// With a `name` the node's certificate must have it.
    pub async fn connect(
        &self,
        node: &str,
        name: Option<&str>,
    ) -> Result<LinkConnection, LinkError> {
        if let Some(node) = Relayed::read(node) {
            let link = Box::pin(self.connect_relayed(&node)).await?;
            return check_name(link, name);
        }
        let resolve = |source| LinkError::Resolve { endpoint: node.into(), source };
        let addresses = tokio::net::lookup_host(node).await.map_err(resolve)?;
        let mut last = resolve(io::Error::other("it has no address"));
        for address in addresses {
            match self.connect_to(address).await {
                Ok(connection) => return check_name(connection, name),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Connects by a relay, which is not trusted: the node itself must answer.
    async fn connect_relayed(&self, node: &Relayed) -> Result<LinkConnection, LinkError> {
        let port = self.endpoint.local_addr().map_err(|e| broken(node, &e))?.port();
        let asked = relay::ask(node, &Arc::clone(&self.relay).into()).await;
        let stream = asked.map_err(|e| broken(node, &e))?;
        let here = tcp_fallback::carry_from(stream, port).await.map_err(|e| broken(node, &e))?;
        let link = check_name(self.connect_directly(here).await?, Some(&node.node))?;
        tracing::info!(%node, "link through a relay: this is slower");
        Ok(link)
    }

    /// Connects over UDP or, where no answer comes, over TCP: whichever is there first.
    async fn connect_to(&self, address: SocketAddr) -> Result<LinkConnection, LinkError> {
        let direct = self.connect_insistently(address);
        tokio::pin!(direct);
        if let Ok(result) = timeout(HEAD_START, &mut direct).await {
            return result;
        }
        let around = self.connect_around(address);
        tokio::pin!(around);
        tokio::select! {
            result = &mut direct => match result {
                Ok(link) => Ok(link),
                Err(error) => around.await.map_err(|_| error),
            },
            result = &mut around => match result {
                Ok(link) => Ok(link),
                Err(_) => direct.await,
            },
        }
    }

    /// Attempts beside each other, until one ends.
    async fn connect_insistently(&self, address: SocketAddr) -> Result<LinkConnection, LinkError> {
        let mut attempts = FuturesUnordered::new();
        loop {
            if attempts.len() < ATTEMPTS_MAX {
                attempts.push(self.connect_directly(address));
            }
            if let Ok(Some(result)) = timeout(ANOTHER_AFTER, attempts.next()).await {
                return result;
            }
        }
    }

    async fn connect_around(&self, address: SocketAddr) -> Result<LinkConnection, LinkError> {
        let port = self.endpoint.local_addr().map_err(|e| broken(address, &e))?.port();
        let began = Instant::now();
        let dialled = tcp_fallback::dial(address, &Arc::clone(&self.around).into(), port).await;
        let dialled = dialled.map_err(|e| broken(address, &e))?;
        // The network may only just have come up: UDP needs less time than this took.
        let again = self.connect_directly(address);
        if let Ok(Ok(link)) = timeout(began.elapsed().max(SECOND_CHANCE), again).await {
            return Ok(link);
        }
        let link = self.connect_directly(dialled).await?;
        tracing::info!(%address, "link over TCP: UDP does not get through, this is slower");
        Ok(link)
    }

    async fn connect_directly(&self, address: SocketAddr) -> Result<LinkConnection, LinkError> {
        let near = address.ip().to_canonical().is_loopback();
        let config = if near { &self.near } else { &self.far };
        let connecting = self
            .endpoint
            .connect_with(config.clone(), address, SERVER_NAME)
            .map_err(|e| broken(address, &e))?;
        let connection = timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| broken(address, &"no answer; is its port open, for UDP or TCP?"))?
            .map_err(|e| broken(address, &e))?;
        LinkConnection::new(connection)
    }

    /// Ends every connection and tells the peers, waiting at most two seconds.
    pub async fn close(&self) {
        self.endpoint.close(CLOSE_DONE, b"");
        let _ = timeout(Duration::from_secs(2), self.endpoint.wait_idle()).await;
    }
}

fn check_name(link: LinkConnection, name: Option<&str>) -> Result<LinkConnection, LinkError> {
    let got = link.peer().identity.as_ref().map(|identity| identity.name());
    match name {
        Some(name) if got != Some(name) => {
            let reason = format!("it is node `{}`, not `{name}`", got.unwrap_or("?"));
            link.close(CLOSE_REFUSED, "another node was expected");
            Err(broken(link.connection.remote_address(), &reason))
        }
        _ => Ok(link),
    }
}

/// Closed because nothing is left to do.
pub const CLOSE_DONE: VarInt = VarInt::from_u32(0);
/// Closed because this end goes away; connect again.
pub const CLOSE_GOING_AWAY: VarInt = VarInt::from_u32(1);
/// Closed because this end refuses the other.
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
            .map_err(|e| broken(address, &e))?;
        if peer.identity.is_none() {
            return Err(broken(address, &"the peer has no certificate"));
        }
        Ok(Self { connection, peer: Arc::new(peer) })
    }

    /// Who is at the other end; its identity and key are always known.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Opens a stream. Nothing is sent until something is written. Waits while the peer's bound on
    /// streams is met.
    pub async fn open(&self, priority: Priority) -> io::Result<LinkStream> {
        let (send, receive) = self.connection.open_bi().await?;
        Ok(LinkStream::new(receive, send, priority))
    }

    /// The next stream that the peer opened. Cancel-safe. Answers travel with
    /// [`Priority::default`] until `set_priority`.
    pub async fn accept(&self) -> io::Result<LinkStream> {
        let (send, receive) = self.connection.accept_bi().await?;
        Ok(LinkStream::new(receive, send, Priority::default()))
    }

    /// Sends something that the peer acknowledges at once if it is there, also while QUIC's own
    /// timers have backed off after a silence.
    pub fn probe(&self) {
        let _ = self.connection.send_datagram(Bytes::from_static(b"?"));
    }

    /// Whether it has ended.
    pub fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    /// Waits for its end and says why.
    pub async fn closed(&self) -> ConnectionError {
        self.connection.closed().await
    }

    /// Ends it, with all its streams.
    pub fn close(&self, code: VarInt, reason: &str) {
        self.connection.close(code, reason.as_bytes());
    }

    /// The smoothed round-trip time.
    pub fn rtt(&self) -> Duration {
        self.connection.rtt()
    }

    /// Packets, bytes and losses so far.
    pub fn stats(&self) -> quinn::ConnectionStats {
        self.connection.stats()
    }
}

fn transport(loopback: bool) -> TransportConfig {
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
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(LOOPBACK_MTU);
        transport
            .initial_mtu(LOOPBACK_MTU)
            .mtu_discovery_config(Some(discovery))
            .initial_rtt(Duration::from_millis(10));
    } else {
        // On loopback there is no link to share, and its round trips are too short to tell of a queue.
        transport.congestion_controller_factory(Arc::new(Factory));
    }
    transport
}

fn endpoint(address: SocketAddr, server: Option<ServerConfig>) -> Result<Endpoint, LinkError> {
    let make = || -> io::Result<Endpoint> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.is_ipv6() && address.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        // Less than asked for only costs speed.
        let _ = socket.set_recv_buffer_size(UDP_BUFFER);
        let _ = socket.set_send_buffer_size(UDP_BUFFER);
        socket.bind(&address.into())?;
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(PACKET_MAX).map_err(io::Error::other)?;
        Endpoint::new(config, server, socket.into(), Arc::new(quinn::TokioRuntime))
    };
    make().map_err(|source| LinkError::Bind { address, source })
}

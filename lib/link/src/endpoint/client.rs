//! The side of a link that dials: directly, through a proxy, over TCP or through a relay.

use crate::congestion::Algorithm;
use crate::endpoint::{
    CLOSE_DONE, HANDSHAKE_TIMEOUT, IDLE_TIMEOUT_MS, LinkConnection, LinkError, check_name,
    connection_error, endpoint, transport,
};
use crate::relay::{self, Relayed};
use crate::tcp_fallback::{self, DIRECT_HEAD_START, DIRECT_TIMEOUT};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Endpoint, VarInt};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use towline_proxy::{Fallback, Proxies, SshRoute};
use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::Role;
use towline_rpc::tls::{self, ALPN_LINK, CertStore, SERVER_NAME, Trust};

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(8);
/// Interval between hedged connection attempts. QUIC retransmits only after one, three and seven
/// seconds; hedging connects sooner once the network is back.
const HEDGE_INTERVAL: Duration = Duration::from_millis(500);
/// Limit on concurrent attempts. With their retransmissions they send a packet per interval for
/// five seconds; more would only burden a slow node.
const ATTEMPTS_MAX: usize = 4;
/// Time for which UDP is tried alone before the TCP fallback starts.
const UDP_HEAD_START: Duration = Duration::from_secs(1);
/// Minimum time for a last UDP attempt after TCP has connected.
const UDP_RETRY_TIMEOUT: Duration = Duration::from_millis(100);

/// Options of a [`LinkClient`].
#[derive(Debug, Clone, Copy)]
pub struct ClientOptions {
    /// Time without a packet after which a connection is closed. Defaults to 30 seconds.
    pub idle_timeout: Duration,
    /// The congestion controller. Defaults to [`Algorithm::from_env`].
    pub congestion: Algorithm,
}

impl Default for ClientOptions {
    fn default() -> Self {
        let idle_timeout = Duration::from_millis(IDLE_TIMEOUT_MS.into());
        Self { idle_timeout, congestion: Algorithm::from_env() }
    }
}

/// A client's endpoint: one socket for all nodes.
#[derive(Debug)]
pub struct LinkClient {
    pub(super) endpoint: Endpoint,
    pub(super) loopback: ClientConfig,
    pub(super) remote: ClientConfig,
    pub(super) fallback: Arc<tls::ClientConfig>,
    pub(super) relay: Arc<tls::ClientConfig>,
}

impl LinkClient {
    /// Opens the socket; must be called inside a tokio runtime.
    pub fn new(store: &CertStore, ca: &CaCertificate) -> Result<Self, LinkError> {
        Self::with_options(store, ca, ClientOptions::default())
    }

    /// Like [`Self::new`], but a connection ends after `idle` without a packet. QUIC uses the
    /// shorter of both sides' timeouts, so one above the node's 30 seconds has no effect.
    pub fn with_idle_timeout(
        store: &CertStore,
        ca: &CaCertificate,
        idle: Duration,
    ) -> Result<Self, LinkError> {
        let options = ClientOptions { idle_timeout: idle, ..ClientOptions::default() };
        Self::with_options(store, ca, options)
    }

    /// Like [`Self::new`], with explicit options.
    pub fn with_options(
        store: &CertStore,
        ca: &CaCertificate,
        options: ClientOptions,
    ) -> Result<Self, LinkError> {
        let idle = options.idle_timeout;
        let idle_timeout =
            quinn::IdleTimeout::try_from(idle).map_err(|e| connection_error("any node", &e))?;

        let trust = Trust::Ca(ca.clone());
        let tls = tls::client_config(Some(store), trust, Role::Node, &[ALPN_LINK])?;
        let fallback = Arc::clone(&tls);
        let crypto =
            QuicClientConfig::try_from(tls).map_err(|e| connection_error("any node", &e))?;
        let crypto: Arc<QuicClientConfig> = Arc::new(crypto);

        let loopback =
            client_config(&crypto, transport(true, options.congestion), idle, idle_timeout);
        let remote =
            client_config(&crypto, transport(false, options.congestion), idle, idle_timeout);
        let relay = relay::client_config(store, ca)?;

        // One dual-stack socket reaches every node. A machine without IPv6 gets an IPv4 socket.
        let endpoint = endpoint((Ipv6Addr::UNSPECIFIED, 0).into(), None)
            .or_else(|_| endpoint((Ipv4Addr::UNSPECIFIED, 0).into(), None))?;
        Ok(Self { endpoint, loopback, remote, fallback, relay })
    }

    /// Connects to a node at `host:port`, trying each resolved address, or at a [`Relayed`]
    /// address. If `name` is given, the node's certificate must carry it. If the direct route
    /// fails, the TCP fallback is tried through the proxy in `HTTPS_PROXY`.
    pub async fn connect(
        &self,
        node: &str,
        name: Option<&str>,
    ) -> Result<LinkConnection, LinkError> {
        if let Some(node) = Relayed::read(node) {
            let link = self.connect_relayed(&node).await?;
            return check_name(link, name);
        }

        let link = match Fallback::to(node, &Proxies::from_env()) {
            Some(proxy) => self.connect_with_proxy(node, &proxy).await?,
            None => self.connect_to_any_address(node).await?,
        };
        check_name(link, name)
    }

    /// Like [`Self::connect`], but takes the TCP fallback through SSH unless the route's direct address
    /// works.
    pub async fn connect_via(
        &self,
        route: &SshRoute,
        name: Option<&str>,
    ) -> Result<LinkConnection, LinkError> {
        let link = route
            .connect(
                |node| async move { self.connect(node, name).await.map_err(io::Error::other) },
                |stream| self.connect_through(stream, "SSH"),
            )
            .await;
        check_name(link.map_err(|error| connection_error(&route.destination, &error))?, name)
    }

    /// Runs the TCP fallback on a connection that leads to a node through `carrier`.
    pub(super) async fn connect_through(
        &self,
        stream: TcpStream,
        carrier: &str,
    ) -> io::Result<LinkConnection> {
        let port = self.endpoint.local_addr()?.port();
        let tls = TlsConnector::from(Arc::clone(&self.fallback));
        let stream = tcp_fallback::handshake(stream, &tls).await?;
        let local = tcp_fallback::spawn_client_proxy(stream, port).await?;
        let link = self.connect_directly(local).await.map_err(io::Error::other)?;
        let node = link.peer().identity.as_ref().map(|identity| identity.name());
        tracing::info!(node, "link over TCP through {carrier}: this is slower");
        Ok(link)
    }

    /// Races the direct routes against the TCP fallback through an HTTP proxy.
    pub(super) async fn connect_with_proxy(
        &self,
        node: &str,
        proxy: &Fallback,
    ) -> Result<LinkConnection, LinkError> {
        let direct = async { self.connect_to_any_address(node).await.map_err(io::Error::other) };
        let link = proxy
            .race(DIRECT_HEAD_START, DIRECT_TIMEOUT, direct, |stream| {
                self.connect_through(stream, "the proxy")
            })
            .await;
        link.map_err(|e| connection_error(node, &e))
    }

    pub(super) async fn connect_to_any_address(
        &self,
        node: &str,
    ) -> Result<LinkConnection, LinkError> {
        let addresses =
            tokio::net::lookup_host(node).await.map_err(|source| resolve_error(node, source))?;

        let mut last_error =
            resolve_error(node, io::Error::other("the name resolves to no address"));
        for address in addresses {
            match self.connect_to(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Connects through a relay. The relay is untrusted, so the node's name is verified end to end.
    pub(super) async fn connect_relayed(
        &self,
        node: &Relayed,
    ) -> Result<LinkConnection, LinkError> {
        let port = self.endpoint.local_addr().map_err(|e| connection_error(node, &e))?.port();
        let connected = relay::connect(node, &Arc::clone(&self.relay).into()).await;
        let stream = connected.map_err(|e| connection_error(node, &e))?;
        let proxy = tcp_fallback::spawn_client_proxy(stream, port)
            .await
            .map_err(|e| connection_error(node, &e))?;

        let link = check_name(self.connect_directly(proxy).await?, Some(&node.node))?;
        tracing::info!(%node, "link through a relay: this is slower");
        Ok(link)
    }

    /// Connects over UDP and, if that gets no quick reply, races it against the TCP fallback.
    pub(super) async fn connect_to(
        &self,
        address: SocketAddr,
    ) -> Result<LinkConnection, LinkError> {
        let direct = self.connect_hedged(address);
        tokio::pin!(direct);
        if let Ok(result) = timeout(UDP_HEAD_START, &mut direct).await {
            return result;
        }

        let fallback = self.connect_over_tcp(address);
        tokio::pin!(fallback);
        // The first success wins. If both fail, the UDP error is the one reported.
        tokio::select! {
            result = &mut direct => match result {
                Ok(link) => Ok(link),
                Err(error) => fallback.await.map_err(|_| error),
            },
            result = &mut fallback => match result {
                Ok(link) => Ok(link),
                Err(_) => direct.await,
            },
        }
    }

    /// Starts staggered connection attempts and returns the first result.
    pub(super) async fn connect_hedged(
        &self,
        address: SocketAddr,
    ) -> Result<LinkConnection, LinkError> {
        let mut attempts = FuturesUnordered::new();
        loop {
            if attempts.len() < ATTEMPTS_MAX {
                attempts.push(self.connect_directly(address));
            }
            if let Ok(Some(result)) = timeout(HEDGE_INTERVAL, attempts.next()).await {
                return result;
            }
        }
    }

    pub(super) async fn connect_over_tcp(
        &self,
        address: SocketAddr,
    ) -> Result<LinkConnection, LinkError> {
        let port = self.endpoint.local_addr().map_err(|e| connection_error(address, &e))?.port();
        let began = Instant::now();
        let tunnel = tcp_fallback::dial(address, &Arc::clone(&self.fallback).into(), port).await;
        let tunnel = tunnel.map_err(|e| connection_error(address, &e))?;

        // The network may have only just come up. If UDP works, it needs less time than TCP took.
        let udp_retry = self.connect_directly(address);
        if let Ok(Ok(link)) = timeout(began.elapsed().max(UDP_RETRY_TIMEOUT), udp_retry).await {
            return Ok(link);
        }

        let link = self.connect_directly(tunnel).await?;
        tracing::info!(%address, "link over TCP: UDP does not get through, this is slower");
        Ok(link)
    }

    pub(super) async fn connect_directly(
        &self,
        address: SocketAddr,
    ) -> Result<LinkConnection, LinkError> {
        let loopback = address.ip().to_canonical().is_loopback();
        let config = if loopback { &self.loopback } else { &self.remote };

        let connecting = self
            .endpoint
            .connect_with(config.clone(), address, SERVER_NAME)
            .map_err(|e| connection_error(address, &e))?;
        let connection = timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| {
                connection_error(address, &"no answer; is its port open, for UDP or TCP?")
            })?
            .map_err(|e| connection_error(address, &e))?;
        LinkConnection::new(connection)
    }

    /// Closes all connections and waits up to two seconds for the peers to be notified.
    pub async fn close(&self) {
        self.endpoint.close(CLOSE_DONE, b"");
        let _ = timeout(Duration::from_secs(2), self.endpoint.wait_idle()).await;
    }
}

/// Completes `transport` with a client's settings. `idle` and `idle_timeout` are the same period.
fn client_config(
    crypto: &Arc<QuicClientConfig>,
    mut transport: quinn::TransportConfig,
    idle: Duration,
    idle_timeout: quinn::IdleTimeout,
) -> ClientConfig {
    transport
        .max_idle_timeout(Some(idle_timeout))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL.min(idle / 3)))
        // Nodes never open streams to clients.
        .max_concurrent_bidi_streams(VarInt::from_u32(0));

    let mut config = ClientConfig::new(Arc::clone(crypto) as _);
    config.transport_config(Arc::new(transport));
    config
}

fn resolve_error(node: &str, source: io::Error) -> LinkError {
    LinkError::Resolve { endpoint: node.into(), source }
}

//! gRPC servers and clients over mutual TLS and Unix sockets.
//!
//! A service identifies its caller by the [`Peer`] in the request's extensions. The transport sets
//! it; request data cannot influence it.

#[doc(hidden)] // internal
pub mod forward;
mod traced;

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_stream::wrappers::ReceiverStream;
pub use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Server};
use tower::layer::layer_fn;
use towline_proxy::{Fallback, Proxies};

use crate::authority::CaCertificate;
pub use crate::generated::bootstrap_server::{Bootstrap, BootstrapServer};
use crate::generated::control_plane_client;
pub use crate::generated::control_plane_server::{ControlPlane, ControlPlaneServer};
pub use crate::generated::node_uplink_client::NodeUplinkClient;
pub use crate::generated::node_uplink_server::{NodeUplink, NodeUplinkServer};
pub use crate::generated::replication_client::ReplicationClient;
pub use crate::generated::replication_server::{Replication, ReplicationServer};
use crate::peer::Peer;
use crate::retry::hedge;
use crate::route::Router;
pub use traced::TracedChannel;
use traced::TracedService;

/// A control plane client that propagates the current trace span.
pub type ControlPlaneClient<C> = control_plane_client::ControlPlaneClient<TracedChannel<C>>;

/// The response header with a member's key generation. It is absent until the first rotation.
pub const KEY_GENERATION_HEADER: &str = "towline-key-generation";

/// The header with which a request asks for a `Prefetch`, and a response carries it.
#[doc(hidden)] // internal
pub const PREFETCH_HEADER: &str = "towline-prefetch-bin";

/// Largest gRPC message either side accepts: a page of 1000 sandboxes with long environments.
pub const MESSAGE_MAX: usize = 16 << 20;

/// Largest gRPC message between members. Replicated entries are larger than the requests they came
/// from.
const REPLICATION_MESSAGE_MAX: usize = 4 * MESSAGE_MAX;

/// Idle time before an HTTP/2 ping, and the timeout for its reply.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Keepalive settings between members, whose connections are never idle.
const FAST_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const FAST_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for one TLS handshake, and the limit on concurrent handshakes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKES_MAX: usize = 256;

/// Timeout for name resolution, connecting and the handshake together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between hedged connection attempts. TCP retransmits only after one, three and seven
/// seconds; hedging connects sooner once the network is back.
const HEDGE_INTERVAL: Duration = Duration::from_millis(400);

/// Time for which the direct route is tried alone before the proxy is, and the time that it has in
/// all if the proxy fails.
const DIRECT_HEAD_START: Duration = Duration::from_millis(250);
const DIRECT_TIMEOUT: Duration = Duration::from_secs(7);

/// Limit on concurrent streams per connection.
const H2_STREAMS_MAX: u32 = 1024;

/// A failure to connect or to serve.
#[derive(Debug, thiserror::Error)]
pub enum RpcTransportError {
    /// The endpoint is not of the form `host:port`.
    #[error("`{0}` is not an address: host:port is expected")]
    Endpoint(String),
    /// The server is unreachable or failed authentication.
    #[error("could not connect to `{endpoint}`")]
    Connect {
        /// The server's address.
        endpoint: String,
        /// The underlying error.
        #[source]
        source: tonic::transport::Error,
    },
    /// The server stopped with an error.
    #[error("serving stopped")]
    Serve(#[source] tonic::transport::Error),
}

/// A server's listening socket.
#[derive(Debug)]
pub enum Listener {
    /// TCP with TLS.
    Tcp(TcpListener, Arc<ServerConfig>),
    /// A Unix socket: the peer's uid is its identity.
    Unix(UnixListener),
}

/// Serves until `shutdown` completes and in-flight calls have finished. Dropping the future cancels
/// them.
pub async fn serve(
    listener: Listener,
    routes: Routes,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RpcTransportError> {
    serve_trusting(listener, None, routes, shutdown).await
}

/// Like [`serve`], but when `ca` stops trusting a certificate, TLS connections that were accepted
/// before are closed. Their peers reconnect, if their own certificate is still trusted.
pub async fn serve_trusting(
    listener: Listener,
    ca: Option<CaCertificate>,
    routes: Routes,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RpcTransportError> {
    let (accepted, incoming) = mpsc::channel(16);
    let mut acceptor = JoinSet::new(); // aborted when this future is dropped or returns
    match listener {
        Listener::Tcp(listener, tls) => acceptor.spawn(accept_tcp(listener, tls, ca, accepted)),
        Listener::Unix(listener) => acceptor.spawn(accept_unix(listener, accepted)),
    };

    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(H2_STREAMS_MAX)
        .layer(layer_fn(TracedService::<Routes>))
        .add_routes(routes)
        .serve_with_incoming_shutdown(ReceiverStream::new(incoming), shutdown)
        .await
        .map_err(RpcTransportError::Serve)
}

type Accepted = mpsc::Sender<io::Result<PeerStream>>;

async fn accept_tcp(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    ca: Option<CaCertificate>,
    accepted: Accepted,
) {
    let acceptor = TlsAcceptor::from(tls);
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let mut handshakes = JoinSet::new();
    loop {
        // Take the permit first, so that a flood of connections waits in the kernel's backlog.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let tcp = tokio::select! {
            tcp = listener.accept() => tcp,
            () = accepted.closed() => return,
        };
        let Some(tcp) = tolerate_accept_error(tcp.map(|(tcp, _)| tcp)).await else { continue };

        // Reap the finished handshakes, and run this one in a task so that it cannot delay others.
        while handshakes.try_join_next().is_some() {}
        let acceptor = acceptor.clone();
        let accepted = accepted.clone();
        let trust = ca.clone().map(|ca| (ca.retirements(), ca));
        handshakes.spawn(async move {
            let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(tcp, acceptor)).await;
            drop(permit);
            match handshake {
                Ok(Ok(stream)) => {
                    let _ = accepted.send(Ok(PeerStream { trust, ..stream })).await;
                }
                Ok(Err(error)) => tracing::debug!(%error, "tls handshake failed"),
                Err(_) => tracing::debug!("tls handshake timed out"),
            }
        });
    }
}

async fn handshake(tcp: TcpStream, acceptor: TlsAcceptor) -> io::Result<PeerStream> {
    tcp.set_nodelay(true)?;
    let address = tcp.peer_addr()?;
    let tls = acceptor.accept(tcp).await?;
    let peer =
        Peer::from_chain(tls.get_ref().1.peer_certificates(), address).map_err(io::Error::other)?;
    Ok(PeerStream { io: Box::new(tls), peer, trust: None })
}

async fn accept_unix(listener: UnixListener, accepted: Accepted) {
    loop {
        let unix = tokio::select! {
            unix = listener.accept() => unix,
            () = accepted.closed() => return,
        };
        let Some(unix) = tolerate_accept_error(unix.map(|(unix, _)| unix)).await else { continue };
        let Ok(credentials) = unix.peer_cred() else { continue };
        let peer = Peer { uid: Some(credentials.uid()), ..Peer::default() };
        if accepted.send(Ok(PeerStream { io: Box::new(unix), peer, trust: None })).await.is_err() {
            return;
        }
    }
}

/// Logs a failed accept (out of descriptors, connection aborted) and pauses, so that the listener
/// can continue.
async fn tolerate_accept_error<T>(accepted: io::Result<T>) -> Option<T> {
    match accepted {
        Ok(stream) => Some(stream),
        Err(error) => {
            tracing::warn!(%error, "accept failed");
            tokio::time::sleep(Duration::from_millis(50)).await;
            None
        }
    }
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection with its authenticated peer.
struct PeerStream {
    io: Box<dyn Io>,
    peer: Peer,
    /// The number of retired CAs before the handshake, and the trust anchor.
    trust: Option<(u64, CaCertificate)>,
}

impl Connected for PeerStream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.trust.as_ref().is_some_and(|(before, ca)| ca.retirements() != *before) {
            return Poll::Ready(Err(io::Error::other("a CA was retired")));
        }
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Connects to `host:port`. Fails if the server is unreachable or has the wrong identity.
/// If the direct route fails, the proxy in `HTTPS_PROXY` is tried.
///
/// The channel reconnects on its next use after a failure. Create clients for it with
/// [`control_plane`] or [`node_uplink`].
pub async fn connect(endpoint: &str, tls: Arc<ClientConfig>) -> Result<Channel, RpcTransportError> {
    connect_via(endpoint, tls, &Router::default()).await
}

/// Like [`connect`], and takes the SSH route that `router` has for the server.
pub async fn connect_via(
    endpoint: &str,
    tls: Arc<ClientConfig>,
    router: &Router,
) -> Result<Channel, RpcTransportError> {
    dial(target(endpoint)?, endpoint, tls, Proxies::from_env, router.clone()).await
}

/// Like [`connect`], but detects a dead connection within seconds and never uses a proxy. Meant
/// for the constant traffic between members.
pub async fn connect_with_fast_keepalive(
    endpoint: &str,
    tls: Arc<ClientConfig>,
) -> Result<Channel, RpcTransportError> {
    let target = target(endpoint)?
        .connect_timeout(FAST_KEEPALIVE_TIMEOUT)
        .http2_keep_alive_interval(FAST_KEEPALIVE_INTERVAL)
        .keep_alive_timeout(FAST_KEEPALIVE_TIMEOUT);
    dial(target, endpoint, tls, Proxies::default, Router::default()).await
}

async fn dial(
    target: Endpoint,
    endpoint: &str,
    tls: Arc<ClientConfig>,
    proxies: fn() -> Proxies,
    router: Router,
) -> Result<Channel, RpcTransportError> {
    let connector = tls_connector(endpoint.to_owned(), tls, CONNECT_TIMEOUT, proxies, router);
    target
        .connect_with_connector(tower::service_fn(connector))
        .await
        .map_err(|source| RpcTransportError::Connect { endpoint: endpoint.into(), source })
}

/// Like [`connect`], but connects on the first call, which fails with `Unreachable` if the server
/// is down. Connection attempts are hedged, for clients on unreliable networks.
pub fn connect_lazy(endpoint: &str, tls: Arc<ClientConfig>) -> Result<Channel, RpcTransportError> {
    connect_lazy_via(endpoint, tls, &Router::default())
}

/// Like [`connect_lazy`], and takes the SSH route that `router` has for the server.
pub fn connect_lazy_via(
    endpoint: &str,
    tls: Arc<ClientConfig>,
    router: &Router,
) -> Result<Channel, RpcTransportError> {
    let target = target(endpoint)?;
    let connector =
        tls_connector(endpoint.to_owned(), tls, HEDGE_INTERVAL, Proxies::from_env, router.clone());
    Ok(target.connect_with_connector_lazy(tower::service_fn(connector)))
}

type TlsIo = TokioIo<tokio_rustls::client::TlsStream<TcpStream>>;
type Connecting = Pin<Box<dyn Future<Output = io::Result<TlsIo>> + Send>>;

fn tls_connector(
    address: String,
    tls: Arc<ClientConfig>,
    hedge_interval: Duration,
    proxies: fn() -> Proxies,
    router: Router,
) -> impl FnMut(http::Uri) -> Connecting + Clone + Send + 'static {
    move |_| {
        let address = address.clone();
        let connector = TlsConnector::from(Arc::clone(&tls));
        let route = router.route(&address);
        let proxies = proxies();
        Box::pin(async move {
            let stream = match &route {
                Some(route) => {
                    route
                        .connect(
                            |address| {
                                connect_without_ssh(address, &connector, hedge_interval, &proxies)
                            },
                            |tcp| connect_tls(tcp, connector.clone()),
                        )
                        .await
                }
                None => connect_without_ssh(&address, &connector, hedge_interval, &proxies).await,
            };
            stream.map(TokioIo::new)
        })
    }
}

async fn connect_without_ssh(
    address: &str,
    connector: &TlsConnector,
    hedge_interval: Duration,
    proxies: &Proxies,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let direct = async {
        let addresses: Vec<_> = tokio::net::lookup_host(address).await?.collect();
        let tcp = hedge(hedge_interval, || TcpStream::connect(&addresses[..])).await?;
        connect_tls(tcp, connector.clone()).await
    };

    match Fallback::to(address, proxies) {
        Some(proxy) => {
            proxy
                .race(DIRECT_HEAD_START, DIRECT_TIMEOUT, direct, |tcp| {
                    connect_tls(tcp, connector.clone())
                })
                .await
        }
        None => direct.await,
    }
}

/// Connects to a server on a Unix socket.
pub async fn connect_unix(path: &Path) -> Result<Channel, RpcTransportError> {
    let target = target("localhost:1")?; // only the authority of requests; nothing is dialled
    let socket: PathBuf = path.into();
    let connector = tower::service_fn(move |_: http::Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    target.connect_with_connector(connector).await.map_err(|source| RpcTransportError::Connect {
        endpoint: path.display().to_string(),
        source,
    })
}

/// Returns a control plane client with Towline's message size limits.
pub fn control_plane(channel: Channel) -> ControlPlaneClient<Channel> {
    ControlPlaneClient::new(TracedChannel(channel))
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// Returns a node uplink client with Towline's message size limits.
pub fn node_uplink(channel: Channel) -> NodeUplinkClient<Channel> {
    NodeUplinkClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// Returns a replication client with Towline's message size limits.
pub fn replication(channel: Channel) -> ReplicationClient<Channel> {
    ReplicationClient::new(channel)
        .max_decoding_message_size(REPLICATION_MESSAGE_MAX)
        .max_encoding_message_size(REPLICATION_MESSAGE_MAX)
}

/// Wraps a replication service for [`Routes`], with Towline's message size limits.
pub fn replication_server<S: Replication>(service: S) -> ReplicationServer<S> {
    ReplicationServer::new(service)
        .max_decoding_message_size(REPLICATION_MESSAGE_MAX)
        .max_encoding_message_size(REPLICATION_MESSAGE_MAX)
}

/// Wraps a control plane service for [`Routes`], with Towline's message size limits.
pub fn control_plane_server<S: ControlPlane>(service: S) -> ControlPlaneServer<S> {
    ControlPlaneServer::new(service)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// Wraps a node uplink service for [`Routes`], with Towline's message size limits.
pub fn node_uplink_server<S: NodeUplink>(service: S) -> NodeUplinkServer<S> {
    NodeUplinkServer::new(service)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

async fn connect_tls(
    tcp: TcpStream,
    connector: TlsConnector,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    tcp.set_nodelay(true)?;
    let name = ServerName::try_from(crate::tls::SERVER_NAME).map_err(io::Error::other)?;
    connector.connect(name, tcp).await
}

fn target(endpoint: &str) -> Result<Endpoint, RpcTransportError> {
    let parts = endpoint.rsplit_once(':');
    if !parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        return Err(RpcTransportError::Endpoint(endpoint.into()));
    }

    let target = Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|_| RpcTransportError::Endpoint(endpoint.into()))?;

    Ok(target
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT))
}

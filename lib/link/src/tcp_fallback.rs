//! Fallback for networks that block UDP: QUIC packets are tunnelled over TLS and TCP to the same
//! port number on the node.
//!
//! Each end proxies between the TCP connection and a local UDP socket, so QUIC is unaware of the
//! tunnel and its security is unchanged. The outer TLS only keeps unauthenticated peers away from
//! the node's proxy and looks ordinary to firewalls. TCP adds head-of-line blocking across all
//! streams, so the fallback is used only when UDP fails.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::relay::Relay;
use towline_proxy::{Fallback, Proxies};
use towline_rpc::tls::SERVER_NAME;

/// Maximum size of a QUIC packet on a link.
pub(crate) const PACKET_MAX: u16 = 6500;
/// Size of one batched read or write, in bytes.
const BATCH: usize = 64 << 10;
/// `TCP_NOTSENT_LOWAT`. A longer send queue would only delay interactive traffic.
const UNSENT_MAX: u32 = 128 << 10;
/// Idle timeout of a tunnel. A live link has traffic in both directions more often than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for the outer TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the direct route is tried alone before an HTTP proxy is, and the time that it has
/// in all if the proxy fails. Clients give up on a node after five seconds.
pub(crate) const DIRECT_HEAD_START: Duration = Duration::from_secs(1);
pub(crate) const DIRECT_TIMEOUT: Duration = Duration::from_millis(4500);
/// Limits on concurrent tunnels and on connections that have not yet authenticated.
const CLIENTS_MAX: usize = 256;
const HANDSHAKES_MAX: usize = 512;
/// Delay after a failed accept, such as when out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs the node's end forever, proxying each tunnel to the local QUIC endpoint `link`. Passes
/// relay connections to `relay`.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: TlsAcceptor,
    link: SocketAddr,
    mut relay: Option<Relay>,
) {
    let mut handshakes = JoinSet::new();
    let mut clients = JoinSet::new();
    let mut handshakes_by_age = VecDeque::new();

    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, address)) = accepted else {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };

                let tls = tls.clone();
                handshakes_by_age.push_back(handshakes.spawn(async move {
                    prepare(&stream)?;
                    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
                    io::Result::Ok((stream, address))
                }));

                // Evict the oldest handshake, so that silent connections cannot lock clients out.
                if handshakes_by_age.len() > HANDSHAKES_MAX
                    && let Some(stalled) = handshakes_by_age.pop_front()
                {
                    stalled.abort();
                }
            }
            Some(done) = handshakes.join_next() => {
                handshakes_by_age.retain(|handshake: &AbortHandle| !handshake.is_finished());
                let Ok(Ok((stream, address))) = done else { continue };

                if let Some(relay) = &mut relay && Relay::is_relay_connection(&stream) {
                    relay.serve(stream, address);
                    continue;
                }

                if clients.len() >= CLIENTS_MAX {
                    tracing::warn!(%address, LAPTOPS_MAX = CLIENTS_MAX, "too many clients over TCP; connection refused");
                    continue;
                }
                tracing::info!(%address, "client is trying the TCP fallback");
                clients.spawn(async move {
                    let Err(error) = proxy_to_endpoint(link, stream).await;
                    tracing::debug!(%address, %error, "link over TCP ended");
                });
            }
            Some(_) = clients.join_next() => {}
        }
    }
}

/// Opens a tunnel to `node` for the client's QUIC socket on `port`. Returns the local UDP address
/// that stands in for the node.
pub(crate) async fn dial(
    node: SocketAddr,
    tls: &TlsConnector,
    port: u16,
) -> io::Result<SocketAddr> {
    spawn_client_proxy(connect(node, tls).await?, port).await
}

/// Like [`dial`], for a connection that already leads to the node.
pub(crate) async fn spawn_client_proxy(
    stream: TlsStream<TcpStream>,
    port: u16,
) -> io::Result<SocketAddr> {
    let other = stream.get_ref().0.peer_addr()?;
    let packets = connect_udp((Ipv4Addr::LOCALHOST, port).into()).await?;
    let local_address = packets.local_addr()?;

    tokio::spawn(async move {
        let Err(error) = proxy(stream, &packets).await;
        tracing::debug!(%other, %error, "link over TCP ended");
    });
    Ok(local_address)
}

/// Proxies packets between `stream` and the local QUIC endpoint `link`.
pub(crate) async fn proxy_to_endpoint<S>(link: SocketAddr, stream: S) -> io::Result<!>
where
    S: AsyncRead + AsyncWrite,
{
    proxy(stream, &connect_udp(link).await?).await
}

/// Opens a TLS connection to a node's TCP port.
pub(crate) async fn connect(
    node: impl ToSocketAddrs,
    tls: &TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = async { handshake(TcpStream::connect(node).await?, tls).await };
    timeout(HANDSHAKE_TIMEOUT, stream).await?
}

/// Like [`connect`], but also tries the HTTP proxy in `HTTPS_PROXY` if the direct route fails.
pub(crate) async fn connect_by_any_route(
    node: &str,
    tls: &TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let direct = connect(node, tls);
    let Some(proxy) = Fallback::to(node, &Proxies::from_env()) else { return direct.await };
    proxy.race(DIRECT_HEAD_START, DIRECT_TIMEOUT, direct, |stream| handshake(stream, tls)).await
}

/// Starts TLS on a connection that leads to a node's TCP port.
pub(crate) async fn handshake(
    stream: TcpStream,
    tls: &TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    prepare(&stream)?;
    timeout(HANDSHAKE_TIMEOUT, tls.connect(name, stream)).await?
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    towline_system::socket::limit_unsent(stream, UNSENT_MAX)
}

/// Returns a UDP socket connected to `other`.
async fn connect_udp(other: SocketAddr) -> io::Result<UdpSocket> {
    let any = match other {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, 0)),
    };
    let packets = UdpSocket::bind(any).await?;
    packets.connect(other).await?;
    Ok(packets)
}

/// Proxies packets in both directions, each with a two-byte length prefix, until an error or the
/// idle timeout.
async fn proxy<S>(stream: S, packets: &UdpSocket) -> io::Result<!>
where
    S: AsyncRead + AsyncWrite,
{
    let (read, mut write) = tokio::io::split(stream);
    let mut read = BufReader::with_capacity(BATCH, read);

    let outbound = async {
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            timeout(IDLE_TIMEOUT, packets.readable()).await??;
            fill_batch(packets, &mut batch)?;
            write.write_all(&batch).await?;
            write.flush().await?;
        }
    };

    let inbound = async {
        let mut packet = [0; PACKET_MAX as usize];
        loop {
            let len = timeout(IDLE_TIMEOUT, read.read_u16()).await??;
            let packet = packet.get_mut(..usize::from(len)).ok_or(io::ErrorKind::InvalidData)?;
            timeout(IDLE_TIMEOUT, read.read_exact(packet)).await??;
            // QUIC retransmits a packet that is dropped here.
            let _ = packets.send(packet).await;
        }
    };

    tokio::select! {
        ended = outbound => ended,
        ended = inbound => ended,
    }
}

/// Fills `batch` with as many pending packets as fit.
fn fill_batch(packets: &UdpSocket, batch: &mut Vec<u8>) -> io::Result<()> {
    const HEADER: usize = 2;
    batch.clear();
    while batch.len() + HEADER + usize::from(PACKET_MAX) <= BATCH {
        // Receive straight into the batch, behind room for the length, and cut off the unused part.
        let start = batch.len();
        batch.resize(start + HEADER + usize::from(PACKET_MAX), 0);
        let received = packets.try_recv(&mut batch[start + HEADER..]);
        let len = received.as_ref().map_or(0, |len| *len);
        batch.truncate(start + if len > 0 { HEADER + len } else { 0 });

        match received {
            Ok(0) => {}
            Ok(len) => {
                let len = u16::try_from(len).map_err(io::Error::other)?;
                batch[start..start + HEADER].copy_from_slice(&len.to_be_bytes());
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

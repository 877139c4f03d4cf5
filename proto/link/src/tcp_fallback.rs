//! The way round a network that drops UDP, as many offices' do: the link's packets over TLS over TCP, to
//! the node's port of the same number.
//!
//! Each end carries them between that connection and a UDP socket of its own machine, so the link itself
//! knows nothing of it, and is as safe as ever: the TLS outside only keeps strangers from the node's
//! end, and looks to a firewall like what it lets pass. One lost packet holds up all streams here, so this is
//! never used where UDP gets through.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use rustls_pki_types::ServerName;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::relay::Relay;
use towline_rpc::tls::SERVER_NAME;

/// Longest packet of a link.
pub(crate) const PACKET_MAX: u16 = 6500;
/// Bytes of packets that are written or read at once.
const BATCH: usize = 64 << 10;
/// What TCP may hold unsent: more would only be a queue that keystrokes wait in.
const UNSENT_MAX: u32 = 128 << 10;
/// A link that lives sends and hears something more often than that.
const IDLE_MAX: Duration = Duration::from_secs(25);
/// Bound on the outer handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Laptops that come this way at once, and connections that have not said yet that they are one.
const LAPTOPS_MAX: usize = 256;
const HANDSHAKES_MAX: usize = 512;
/// After a failure to accept, as when there are no descriptors left.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// The node's end: carries what comes to the `link`, which listens on this machine, for ever. Who comes for
/// other nodes is the `relay`'s.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: TlsAcceptor,
    link: SocketAddr,
    mut relay: Option<Relay>,
) {
    let (mut handshakes, mut laptops) = (JoinSet::new(), JoinSet::new());
    let mut oldest = VecDeque::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, address)) = accepted else {
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                    continue;
                };
                let tls = tls.clone();
                oldest.push_back(handshakes.spawn(async move {
                    prepare(&stream)?;
                    let stream = timeout(HANDSHAKE_MAX, tls.accept(stream)).await??;
                    io::Result::Ok((stream, address))
                }));
                // Strangers who say nothing keep nobody out.
                if oldest.len() > HANDSHAKES_MAX && let Some(stranger) = oldest.pop_front() {
                    stranger.abort();
                }
            }
            Some(done) = handshakes.join_next() => {
                oldest.retain(|handshake: &AbortHandle| !handshake.is_finished());
                let Ok(Ok((stream, address))) = done else { continue };
                if let Some(relay) = &mut relay && Relay::is_meant(&stream) {
                    relay.serve(stream, address);
                    continue;
                }
                if laptops.len() >= LAPTOPS_MAX {
                    tracing::warn!(%address, LAPTOPS_MAX, "too many laptops over TCP, one was refused");
                    continue;
                }
                tracing::info!(%address, "a laptop tries TCP: UDP did not answer at once");
                laptops.spawn(async move {
                    let Err(error) = carry_to(link, stream).await;
                    tracing::debug!(%address, %error, "link over TCP ended");
                });
            }
            Some(_) = laptops.join_next() => {}
        }
    }
}

/// The laptop's end: gives the address here at which the node answers from now on, to the link's socket of
/// this port.
pub(crate) async fn dial(
    node: SocketAddr,
    tls: &TlsConnector,
    port: u16,
) -> io::Result<SocketAddr> {
    carry_from(connect(node, tls).await?, port).await
}

/// The same for a connection that leads to the node already.
pub(crate) async fn carry_from(stream: TlsStream<TcpStream>, port: u16) -> io::Result<SocketAddr> {
    let other = stream.get_ref().0.peer_addr()?;
    let packets = packets_with((Ipv4Addr::LOCALHOST, port).into()).await?;
    let here = packets.local_addr()?;
    tokio::spawn(async move {
        let Err(error) = carry(stream, &packets).await;
        tracing::debug!(%other, %error, "link over TCP ended");
    });
    Ok(here)
}

/// Carries packets between a connection and the `link`, which listens on this machine.
pub(crate) async fn carry_to<S>(link: SocketAddr, stream: S) -> io::Result<Infallible>
where
    S: AsyncRead + AsyncWrite,
{
    carry(stream, &packets_with(link).await?).await
}

/// Connects to a node's port for TCP.
pub(crate) async fn connect(
    node: impl ToSocketAddrs,
    tls: &TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let stream = async {
        let stream = TcpStream::connect(node).await?;
        prepare(&stream)?;
        tls.connect(name, stream).await
    };
    timeout(HANDSHAKE_MAX, stream).await?
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_MAX)
}

/// A socket that hears only this one.
async fn packets_with(other: SocketAddr) -> io::Result<UdpSocket> {
    let any = match other {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, 0)),
    };
    let packets = UdpSocket::bind(any).await?;
    packets.connect(other).await?;
    Ok(packets)
}

/// Carries packets both ways, each behind its length in two bytes, until either side fails or falls silent.
async fn carry<S>(stream: S, packets: &UdpSocket) -> io::Result<Infallible>
where
    S: AsyncRead + AsyncWrite,
{
    let (read, mut write) = tokio::io::split(stream);
    let mut read = BufReader::with_capacity(BATCH, read);
    let out = async {
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            timeout(IDLE_MAX, packets.readable()).await??;
            take_packets(packets, &mut batch)?;
            write.write_all(&batch).await?;
            write.flush().await?;
        }
    };
    let back = async {
        let mut packet = [0; PACKET_MAX as usize];
        loop {
            let len = timeout(IDLE_MAX, read.read_u16()).await??;
            let packet = packet.get_mut(..usize::from(len)).ok_or(io::ErrorKind::InvalidData)?;
            timeout(IDLE_MAX, read.read_exact(packet)).await??;
            // One that is lost here is sent again, as on any way.
            let _ = packets.send(packet).await;
        }
    };
    tokio::select! {
        ended = out => ended,
        ended = back => ended,
    }
}

/// Takes the packets that are there, as many as fit.
fn take_packets(packets: &UdpSocket, batch: &mut Vec<u8>) -> io::Result<()> {
    const HEADER: usize = 2;
    batch.clear();
    while batch.len() + HEADER + usize::from(PACKET_MAX) <= BATCH {
        let start = batch.len();
        batch.resize(start + HEADER + usize::from(PACKET_MAX), 0);
        let taken = packets.try_recv(&mut batch[start + HEADER..]);
        let len = taken.as_ref().map_or(0, |len| *len);
        batch.truncate(start + if len > 0 { HEADER + len } else { 0 });
        match taken {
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

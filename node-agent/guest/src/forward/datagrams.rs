//! A loopback UDP port in the sandbox that is forwarded to the client (`--reverse PORT/udp`).
//!
//! Datagrams in both directions carry the peer's address, so no state is needed. Under backpressure
//! they queue in the socket's bounded kernel buffer.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UdpSocket;
use towline_proto::frame::FrameKind;
use towline_proto::limits::DATAGRAM_MAX;
use towline_proto::v1::ForwardDatagram;
use towline_streams::{FrameReader, FrameWriter};

/// The port on IPv4 loopback and, if available, IPv6 loopback.
#[derive(Debug)]
pub(super) struct Datagrams {
    first: UdpSocket,
    second: Option<UdpSocket>,
}

impl Datagrams {
    pub(super) fn bind(port: u16) -> io::Result<Self> {
        let (first, second) = super::on_loopbacks(|address: IpAddr| {
            let socket = std::net::UdpSocket::bind((address, port))?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        })?;
        Ok(Self { first, second })
    }

    /// Carries datagrams until the client leaves (`Ok`) or the stream breaks.
    pub(super) async fn carry(
        &self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        writer: &mut FrameWriter<impl AsyncWrite + Unpin>,
    ) -> io::Result<()> {
        tokio::select! {
            biased;
            result = self.relay_in(reader) => result,
            result = self.relay_out(writer) => result,
        }
    }

    async fn relay_out(&self, writer: &mut FrameWriter<impl AsyncWrite + Unpin>) -> io::Result<()> {
        let second = self.second.as_ref().unwrap_or(&self.first);
        let mut one = vec![0; DATAGRAM_MAX];
        let mut other = vec![0; DATAGRAM_MAX];
        loop {
            let ((len, peer), buffer) = tokio::select! {
                received = self.first.recv_from(&mut one) => (received?, &one),
                received = second.recv_from(&mut other) => (received?, &other),
            };
            let datagram =
                ForwardDatagram { peer: peer.to_string(), payload: buffer[..len].to_vec() };
            writer.send_message(FrameKind::ForwardDatagram, &datagram).await?;
        }
    }

    async fn relay_in(&self, reader: &mut FrameReader<impl AsyncRead + Unpin>) -> io::Result<()> {
        while let Some(frame) = reader.next().await? {
            if frame.is(FrameKind::ForwardDatagram)
                && let Ok(ForwardDatagram { peer, payload }) = frame.decode()
                && let Ok(peer) = peer.parse::<SocketAddr>()
            {
                let socket = match &self.second {
                    Some(second) if peer.is_ipv6() => second,
                    _ => &self.first,
                };
                // An oversized datagram is dropped.
                let _ = socket.send_to(&payload, peer).await;
            }
        }
        Ok(())
    }
}

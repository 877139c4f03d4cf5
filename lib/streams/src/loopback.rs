//! A UDP client for a port on the local loopback, IPv4 or IPv6.
//!
//! Only a refusal reveals that the server listens on the other address family; the refused datagram
//! is then resent there. Other undeliverable datagrams are dropped.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use rustix::io::Errno;
use rustix::net::{SendFlags, send, sockopt};
use tokio::net::UdpSocket;
use towline_proto::limits::DATAGRAM_MAX;

/// Limit on send attempts: one family, the other, and the first again.
const TRIES: usize = 3;

/// A UDP socket connected to the IPv4 or IPv6 loopback.
#[derive(Debug)]
pub struct Loopback {
    ip: IpAddr,
    port: u16,
    socket: UdpSocket,
    /// The last datagram sent, until a reply arrives or it is resent to the other family.
    unanswered: Option<Bytes>,
    buffer: Vec<u8>,
}

impl Loopback {
    /// Connects to `port`, over IPv4 first. Must be called inside a tokio runtime.
    pub fn connect(port: u16) -> io::Result<Self> {
        let ip = IpAddr::from(Ipv4Addr::LOCALHOST);
        let buffer = Vec::with_capacity(DATAGRAM_MAX);
        Ok(Self { ip, port, socket: connect(ip, port)?, unanswered: None, buffer })
    }

    /// Sends a datagram. Sending to loopback never blocks.
    pub fn send(&mut self, datagram: Bytes) {
        for _ in 0..TRIES {
            match send(&self.socket, &datagram, SendFlags::empty()) {
                // The error belongs to the previous datagram; this one was not sent.
                Err(Errno::CONNREFUSED) => self.switch_family(),
                // An oversized datagram is dropped.
                Ok(_) | Err(_) => break,
            }
        }
        self.unanswered = Some(datagram);
    }

    /// Receives the server's next datagram. Cancel-safe.
    pub async fn receive(&mut self) -> Vec<u8> {
        self.buffer.clear();
        while self.socket.recv_buf(&mut self.buffer).await.is_err() {
            self.switch_family();
        }
        self.unanswered = None;
        self.buffer.clone()
    }

    /// Switches to the other address family and resends the refused datagram.
    fn switch_family(&mut self) {
        let refused = self.unanswered.take();
        let ip: IpAddr = match self.ip {
            IpAddr::V4(_) => Ipv6Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv4Addr::LOCALHOST.into(),
        };

        // IPv6 may be unavailable.
        let Ok(socket) = connect(ip, self.port) else { return };
        self.ip = ip;
        self.socket = socket;

        if let Some(datagram) = refused {
            let _ = send(&self.socket, &datagram, SendFlags::empty());
        }
    }
}

fn connect(ip: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let mut socket = std::net::UdpSocket::bind((ip, 0))?;
    if socket.local_addr()?.port() == port {
        // The socket would connect to itself. Binding again while it is open yields another port.
        socket = std::net::UdpSocket::bind((ip, 0))?;
    }

    // macOS sends no datagram that is larger than the buffer, which starts at 9 KiB.
    if sockopt::socket_send_buffer_size(&socket)? < DATAGRAM_MAX {
        sockopt::set_socket_send_buffer_size(&socket, DATAGRAM_MAX)?;
    }

    socket.connect((ip, port))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

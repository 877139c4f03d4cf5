//! One client of a UDP port on this machine's loopback.
//!
//! On which of the two loopbacks a server listens is known only by what the other one refuses: that is sent
//! again. What else cannot be passed on is lost, as on any way.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use tokio::net::UdpSocket;
use towline_proto::limits::DATAGRAM_MAX;

/// A datagram is refused at most here, there, and here again.
const TRIES: usize = 3;

/// A socket at one of the loopbacks.
#[derive(Debug)]
pub struct Loopback {
    ip: IpAddr,
    port: u16,
    socket: UdpSocket,
    /// What was sent last, until something is answered or it was sent to the other loopback, too.
    unanswered: Option<Bytes>,
    buffer: Vec<u8>,
}

impl Loopback {
    /// Begins with IPv4. Inside a runtime.
    pub fn connect(port: u16) -> io::Result<Self> {
        let (ip, buffer) = (IpAddr::from(Ipv4Addr::LOCALHOST), Vec::with_capacity(DATAGRAM_MAX));
        Ok(Self { ip, port, socket: connect(ip, port)?, unanswered: None, buffer })
    }

    /// Sends a datagram; a loopback has nobody wait.
    pub fn send(&mut self, datagram: Bytes) {
        for _ in 0..TRIES {
            match send(&self.socket, &datagram, SendFlags::empty()) {
                // Said of the one before; this one was not sent.
                Err(Errno::CONNREFUSED) => self.turn(),
                // One too long for the way is lost.
                Ok(_) | Err(_) => break,
            }
        }
        self.unanswered = Some(datagram);
    }

    /// Waits for what the server says next. Cancel-safe.
    pub async fn receive(&mut self) -> Vec<u8> {
        self.buffer.clear();
        while self.socket.recv_buf(&mut self.buffer).await.is_err() {
            self.turn();
        }
        self.unanswered = None;
        self.buffer.clone()
    }

    /// Goes to the other loopback, with what this one refused.
    fn turn(&mut self) {
        let refused = self.unanswered.take();
        let ip: IpAddr = match self.ip {
            IpAddr::V4(_) => Ipv6Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv4Addr::LOCALHOST.into(),
        };
        // There may be no IPv6.
        let Ok(socket) = connect(ip, self.port) else { return };
        (self.ip, self.socket) = (ip, socket);
        if let Some(datagram) = refused {
            let _ = send(&self.socket, &datagram, SendFlags::empty());
        }
    }
}

fn connect(ip: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let mut socket = std::net::UdpSocket::bind((ip, 0))?;
    if socket.local_addr()?.port() == port {
        // It would talk to itself. The next one gets another port, as this one is still there.
        socket = std::net::UdpSocket::bind((ip, 0))?;
    }
    socket.connect((ip, port))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

//! Binds the host side of a published port and accepts its TCP connections.
//!
//! A mapping without an address binds both loopback addresses, on the same port. If the requested
//! port is unavailable, a free one is used and the reason is reported.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use towline_proto::v1::StreamErrorCode;
use towline_sdk::transport::TransportError;

use super::dial::Forwarder;
use super::{Mapping, datagrams};

/// The listen backlog.
const BACKLOG: u32 = 1024;
/// Number of ports after the requested one to try before falling back to an ephemeral port.
const ADJACENT_PORTS: u16 = 20;
/// Number of attempts to find an ephemeral port that is free on both loopback addresses.
const EPHEMERAL_ATTEMPTS: usize = 16;
/// Delay after a failed accept, which usually means that descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Bound sockets that are not being served yet.
#[derive(Debug)]
pub(super) struct Bound {
    listeners: Vec<Listener>,
    port: u16,
    problem: String,
}

#[derive(Debug)]
enum Listener {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl Listener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Udp(socket) => socket.local_addr(),
        }
    }
}

/// A port that is being served. Dropping it closes the listeners and UDP flows, but not established
/// TCP connections.
#[derive(Debug)]
pub(super) struct Listening {
    pub(super) port: u16,
    pub(super) addresses: Vec<SocketAddr>,
    /// The reason why the port differs from the requested one, or an empty string.
    pub(super) problem: String,
    accepting: JoinSet<()>,
}

/// Binds the addresses of a mapping, on port `preferred` if possible.
pub(super) fn bind(requested: Mapping, preferred: u16) -> Result<Bound, TransportError> {
    // The first obstacle is the one that explains why the port differs.
    let mut problem = String::new();
    for port in candidates(preferred) {
        match bind_port(requested, port) {
            Ok((listeners, port)) => {
                if requested.host_port != 0 && port != requested.host_port && problem.is_empty() {
                    problem = format!("port {} was in use on this machine", requested.host_port);
                }
                return Ok(Bound { listeners, port, problem });
            }
            Err(error) => match (error.kind(), requested.host) {
                (io::ErrorKind::AddrNotAvailable, Some(host)) => {
                    let text = format!("{host} is not an address of this machine");
                    return Err(TransportError::invalid(text));
                }
                (io::ErrorKind::PermissionDenied, _) if problem.is_empty() => {
                    problem = format!("port {port} needs privileges on this machine");
                }
                (io::ErrorKind::AddrInUse, _) if problem.is_empty() => {
                    problem = format!("port {port} is in use on this machine");
                }
                (io::ErrorKind::PermissionDenied | io::ErrorKind::AddrInUse, _) => {}
                _ => {
                    let text = format!("cannot listen on port {port}: {error}");
                    return Err(TransportError::new(StreamErrorCode::Internal, text));
                }
            },
        }
    }

    let text =
        format!("no port of this machine is free for port {} of the sandbox", requested.port);
    Err(TransportError::new(StreamErrorCode::Limit, text))
}

/// Returns the ports to try: the preferred one, the unprivileged ones just above it, and then 0, for
/// which the system picks a port.
fn candidates(preferred: u16) -> impl Iterator<Item = u16> {
    let near = preferred..=preferred.saturating_add(ADJACENT_PORTS);
    let near = near.filter(move |&port| preferred != 0 && (port == preferred || port >= 1024));
    near.chain(std::iter::repeat_n(0, EPHEMERAL_ATTEMPTS))
}

/// Binds `port` on the mapping's address, or on both loopback addresses.
fn bind_port(requested: Mapping, port: u16) -> io::Result<(Vec<Listener>, u16)> {
    if let Some(host) = requested.host {
        let listener = listen(SocketAddr::new(host, port), requested.udp)?;
        let port = listener.local_addr()?.port();
        return Ok((vec![listener], port));
    }

    let first = listen(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port), requested.udp)?;
    let port = first.local_addr()?.port();
    match listen(SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port), requested.udp) {
        Ok(second) => Ok((vec![first, second], port)),
        // A machine without IPv6 has only one loopback address.
        Err(error)
            if error.kind() == io::ErrorKind::AddrNotAvailable || is_family_unsupported(&error) =>
        {
            Ok((vec![first], port))
        }
        Err(error) => Err(error),
    }
}

fn is_family_unsupported(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::AFNOSUPPORT)
}

fn listen(address: SocketAddr, udp: bool) -> io::Result<Listener> {
    if udp {
        // No `SO_REUSEADDR` for UDP: it would let another socket intercept the datagrams.
        let socket = std::net::UdpSocket::bind(address)?;
        socket.set_nonblocking(true)?;
        towline_system::socket::enlarge_buffers(&socket);
        return UdpSocket::from_std(socket).map(Listener::Udp);
    }

    if towline_system::socket::would_shadow(address) {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Allow rebinding a port whose old connections are in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG).map(Listener::Tcp)
}

impl Listening {
    /// Returns a port that is remembered, but has no sockets.
    pub(super) fn closed(port: u16) -> Self {
        Self { port, addresses: Vec::new(), problem: String::new(), accepting: JoinSet::new() }
    }

    /// Returns whether the port has no sockets.
    pub(super) fn is_closed(&self) -> bool {
        self.accepting.is_empty()
    }

    /// Closes the sockets, and returns once another program can bind them.
    pub(super) async fn close(&mut self) {
        self.accepting.shutdown().await;
        self.addresses.clear();
    }

    /// Starts serving the sockets and forwarding their traffic.
    pub(super) fn start(bound: Bound, forwarder: &Forwarder, slots: &Arc<Semaphore>) -> Self {
        let Bound { listeners, port, problem } = bound;
        let addresses = listeners.iter().filter_map(|l| l.local_addr().ok()).collect();
        let mut accepting = JoinSet::new();
        for listener in listeners {
            let forwarder = forwarder.clone();
            let slots = Arc::clone(slots);
            match listener {
                Listener::Tcp(listener) => accepting.spawn(accept(listener, forwarder, slots)),
                Listener::Udp(socket) => {
                    accepting.spawn(datagrams::serve(socket, forwarder, slots))
                }
            };
        }
        Self { port, addresses, problem, accepting }
    }
}

async fn accept(listener: TcpListener, forwarder: Forwarder, slots: Arc<Semaphore>) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // The semaphore is never closed.
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        let forwarder = forwarder.clone();
        // A detached task, so that the connection survives unpublishing the port.
        tokio::spawn(async move {
            forwarder.forward(stream).await;
            drop(slot);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_in_use_is_replaced_and_reported() {
        // A conflict on either loopback address is enough.
        for holder in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(holder) = std::net::TcpListener::bind(holder) else { continue };
            let port = holder.local_addr().unwrap().port();
            let requested = Mapping { host: None, host_port: port, port: 80, udp: false };
            let bound = bind(requested, port).unwrap();
            assert_ne!(bound.port, port);
            assert_eq!(bound.problem, format!("port {port} is in use on this machine"));
            let numbers = bound.listeners.iter().map(|l| l.local_addr().unwrap().port());
            assert!(numbers.into_iter().all(|number| number == bound.port));
        }
    }

    #[tokio::test]
    async fn udp_ports_are_independent_of_tcp_and_exclusive() {
        let any = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let is_free = |tcp: &std::net::TcpListener| {
            std::net::UdpSocket::bind(tcp.local_addr().unwrap()).is_ok()
        };
        let tcp = std::iter::repeat_with(any).find(is_free).unwrap();
        let host = Ipv4Addr::LOCALHOST.into();
        let port = tcp.local_addr().unwrap().port();
        let requested = Mapping { host: Some(host), host_port: port, port, udp: true };
        let first = bind(requested, port).unwrap();
        assert_eq!((first.port, first.problem.as_str()), (port, ""));
        let second = bind(requested, port).unwrap();
        assert_ne!(second.port, port);
        assert_eq!(second.problem, format!("port {port} is in use on this machine"));
    }

    #[tokio::test]
    async fn only_loopback_is_bound_by_default() {
        let bound = bind(Mapping { host: None, host_port: 0, port: 80, udp: false }, 0).unwrap();
        assert!(bound.problem.is_empty());
        for listener in &bound.listeners {
            assert!(listener.local_addr().unwrap().ip().is_loopback());
        }
        let at = |host| Mapping { host: Some(host), host_port: 0, port: 80, udp: false };
        let bound = bind(at(Ipv4Addr::UNSPECIFIED.into()), 0).unwrap();
        assert!(bound.listeners[0].local_addr().unwrap().ip().is_unspecified());
        let far = at("203.0.113.9".parse().unwrap());
        assert!(bind(far, 0).unwrap_err().message.contains("not an address of this machine"));
    }

    #[test]
    fn adjacent_ports_are_tried_before_ephemeral_ones() {
        let all: Vec<u16> = candidates(80).collect();
        assert_eq!(all[..2], [80, 0]);
        let all: Vec<u16> = candidates(8080).collect();
        assert_eq!(all[..3], [8080, 8081, 8082]);
        assert_eq!(candidates(0).count(), EPHEMERAL_ATTEMPTS);
        assert_eq!(candidates(65_535).next(), Some(65_535));
    }
}

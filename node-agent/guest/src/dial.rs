//! Connects to loopback ports in the sandbox without overflowing the server's accept queue.
//!
//! Linux drops the final ACK of a handshake if the accept queue is full. The server's side discards
//! the connection seconds later, while the client's considers it established until its data is
//! reset. A slow server with a short backlog (5 in Python's `http.server`) would lose connections
//! in a burst. The dialler therefore connects to each port one at a time, and waits for room in the
//! queue first.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};
use towline_proto::v1::StreamErrorCode;

use crate::refusal::Refusal;
use crate::sock_diag;

/// Timeout for connecting, including the wait for room. Similar to the kernel's own.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a pending connect blocks others to the same port. A slower one is not waiting for
/// the accept queue.
const PORT_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// Polling interval for a full queue; the kernel offers no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum path length, as in Linux.
const PATH_MAX: usize = 4095;

/// Serialises connection attempts per port.
#[derive(Debug, Default)]
pub(crate) struct Dialler {
    locks: Mutex<BTreeMap<u16, Weak<PortLock>>>,
}

type PortLock = tokio::sync::Mutex<()>;

impl Dialler {
    /// Connects to a port of the sandbox's loopback, IPv4 first.
    pub(crate) async fn dial(&self, port: u16) -> Result<TcpStream, Refusal> {
        let mut first_error = None;
        let attempt = timeout(CONNECT_TIMEOUT, async {
            for ip in [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)] {
                match self.connect(SocketAddr::new(ip, port)).await {
                    Ok(stream) => return Some(stream),
                    Err(error) => first_error = first_error.take().or(Some(error)),
                }
            }
            None
        });

        match attempt.await {
            Ok(Some(stream)) => {
                // Disable Nagle's algorithm so that small writes are not delayed.
                let _ = stream.set_nodelay(true);
                Ok(stream)
            }
            Ok(None) => Err(refusal(
                port,
                &first_error.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()),
            )),
            Err(_) => Err(refusal(port, &io::ErrorKind::TimedOut.into())),
        }
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let port_lock = self.port_lock(address.port());
        let guard = port_lock.lock().await;
        wait_for_room(address).await;

        // Let others try if this connect takes long, but keep waiting for it.
        let mut connecting = pin!(TcpStream::connect(address));
        match timeout(PORT_LOCK_TIMEOUT, &mut connecting).await {
            Ok(connected) => connected,
            Err(_) => {
                drop(guard);
                connecting.await
            }
        }
    }

    fn port_lock(&self, port: u16) -> Arc<PortLock> {
        let mut locks = self.locks.lock();
        if let Some(port_lock) = locks.get(&port).and_then(Weak::upgrade) {
            return port_lock;
        }

        locks.retain(|_, port_lock| port_lock.strong_count() > 0);
        let port_lock = Arc::default();
        locks.insert(port, Arc::downgrade(&port_lock));
        port_lock
    }
}

/// Connects to a Unix socket. Its path and symbolic links are resolved inside `root`.
pub(crate) async fn dial_unix(root: PathBuf, path: Vec<u8>) -> Result<UnixStream, Refusal> {
    if !path.starts_with(b"/") || path.len() > PATH_MAX || path.contains(&0) {
        return Err(Refusal::invalid("a socket's path must be absolute, and at most 4095 bytes"));
    }

    let shown = String::from_utf8_lossy(&path).into_owned();
    let connecting = async {
        // The lookup may block on a remote image.
        let socket = tokio::task::spawn_blocking(move || {
            let flags = OFlags::PATH | OFlags::CLOEXEC;
            let root = rustix::fs::open(&root, flags, Mode::empty())?;
            let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
            rustix::fs::openat2(&root, &path[..], flags, Mode::empty(), resolve)
        });
        let socket = socket.await??;

        // Connecting through the descriptor keeps the path from being resolved in the agent's root.
        loop {
            match UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await {
                // The accept queue is full.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sleep(POLL_INTERVAL).await;
                }
                connected => return connected,
            }
        }
    };

    let connected: io::Result<UnixStream> =
        timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|late| Err(late.into()));
    connected.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => Refusal::new(
            StreamErrorCode::ConnectionRefused,
            format!("nothing in the sandbox listens on {shown}"),
        ),
        _ => Refusal::io(format!("cannot connect to {shown}"), &error),
    })
}

/// Waits until the accept queue has room. Returns immediately if nothing is listening or the kernel
/// cannot report the queue.
async fn wait_for_room(address: SocketAddr) {
    while let Ok(Some(queue)) = sock_diag::accept_queue(address) {
        if queue.has_room() {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn refusal(port: u16, error: &io::Error) -> Refusal {
    let (code, message) = match error.kind() {
        io::ErrorKind::ConnectionRefused => (
            StreamErrorCode::ConnectionRefused,
            format!("nothing in the sandbox listens on port {port}"),
        ),
        io::ErrorKind::TimedOut => (
            StreamErrorCode::TimedOut,
            format!(
                "the server on port {port} in the sandbox did not accept the connection within {} s",
                CONNECT_TIMEOUT.as_secs()
            ),
        ),
        _ => return Refusal::io(format!("cannot connect to port {port}"), error),
    };
    Refusal::new(code, message)
}

#[cfg(test)]
#[expect(clippy::print_stderr, reason = "a skipped test prints its reason")]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    const QUEUE: u32 = 3;
    const CONNECTIONS: u8 = 60;

    fn listener() -> TcpListener {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        socket.listen(QUEUE).unwrap()
    }

    #[tokio::test]
    async fn connection_burst_waits_for_accept_queue() {
        let listener = listener();
        let address = listener.local_addr().unwrap();
        match sock_diag::accept_queue(address) {
            Ok(Some(queue)) => assert_eq!((queue.waiting, queue.len), (0, QUEUE)),
            other => {
                eprintln!("SKIPPED: this kernel does not report accept queues: {other:?}");
                return;
            }
        }
        let dialler = Arc::new(Dialler::default());
        let connected = Arc::new(AtomicUsize::new(0));
        let dial = |number: u8| {
            let dialler = Arc::clone(&dialler);
            let connected = Arc::clone(&connected);
            tokio::spawn(async move {
                let mut stream = dialler.dial(address.port()).await.unwrap();
                connected.fetch_add(1, Ordering::SeqCst);
                stream.write_all(&[number]).await.unwrap();
                stream.read_u8().await.unwrap()
            })
        };
        let all: Vec<_> = (0..CONNECTIONS).map(dial).collect();
        // Until the server accepts, only as many connect as fit in its queue.
        while connected.load(Ordering::SeqCst) < QUEUE as usize {
            sleep(POLL_INTERVAL).await;
        }
        sleep(10 * POLL_INTERVAL).await;
        assert_eq!(connected.load(Ordering::SeqCst), QUEUE as usize);
        for _ in 0..CONNECTIONS {
            assert!(sock_diag::accept_queue(address).unwrap().unwrap().waiting <= QUEUE);
            let (mut stream, _) = listener.accept().await.unwrap();
            let number = stream.read_u8().await.unwrap();
            stream.write_all(&[number]).await.unwrap();
        }
        for (number, answered) in all.into_iter().enumerate() {
            assert_eq!(usize::from(answered.await.unwrap()), number);
        }
    }

    #[tokio::test]
    async fn closed_port_is_refused_and_its_lock_dropped() {
        let port = listener().local_addr().unwrap().port();
        let dialler = Dialler::default();
        let refusal = dialler.dial(port).await.unwrap_err().to_message();
        assert_eq!(refusal.code(), StreamErrorCode::ConnectionRefused);
        assert!(refusal.message.contains("nothing in the sandbox listens"), "{}", refusal.message);
        drop(dialler.port_lock(port));
        let other = dialler.port_lock(if port == 1 { 2 } else { 1 });
        assert_eq!((dialler.locks.lock().len(), Arc::strong_count(&other)), (1, 1));
    }

    #[tokio::test]
    async fn dual_stack_wildcard_listener_is_found() {
        let Ok(socket) = TcpSocket::new_v6() else {
            eprintln!("SKIPPED: this machine has no IPv6");
            return;
        };
        let Ok(()) = socket.bind((Ipv6Addr::UNSPECIFIED, 0).into()) else {
            eprintln!("SKIPPED: this machine has no IPv6 address");
            return;
        };
        let listener = socket.listen(QUEUE).unwrap();
        let port = listener.local_addr().unwrap().port();
        for ip in [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)] {
            match sock_diag::accept_queue(SocketAddr::new(ip, port)) {
                Ok(queue) => assert_eq!(queue.map(|queue| queue.len), Some(QUEUE), "{ip}"),
                Err(error) => {
                    eprintln!("SKIPPED: this kernel does not report accept queues: {error}");
                    return;
                }
            }
        }
    }
}

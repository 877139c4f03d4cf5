//! Listeners in the sandbox whose connections are forwarded to the client: the socket of `--forward
//! ssh-agent` and the ports of `--reverse`.
//!
//! The socket is in a directory that only the sandbox's user can enter, and ports listen only on
//! loopback. A listener lives as long as its client: it survives a broken link for a grace period
//! and closes when the client leaves. Pending connections are limited in number and time.

mod datagrams;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    ForwardAccepted, ForwardListening, ForwardOpen, StreamErrorCode, User, forward_open::Listener,
};
use towline_streams::{FrameReader, FrameWriter};
use towline_system::random;

use crate::refusal::Refusal;
use datagrams::Datagrams;

/// Maximum concurrent listeners.
const FORWARDS_MAX: usize = 64;
/// Maximum announced but unclaimed connections per stream, and the kernel's backlog behind them.
const PENDING_MAX: usize = 64;
const BACKLOG: u32 = 4096;
/// Time for which a connection waits to be claimed, and a listener for its client to reconnect.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// The socket's file name.
const SOCKET: &str = "agent.sock";

type Key = [u8; 16];

/// All listeners and their pending connections.
#[derive(Debug, Default)]
pub struct Forwards {
    listeners: Mutex<BTreeMap<Key, Arc<Forward>>>,
    pending: Mutex<BTreeMap<Key, (Pending, OwnedSemaphorePermit)>>,
}

/// An accepted connection that the client has not claimed yet.
#[derive(Debug)]
pub(crate) enum Pending {
    Socket(UnixStream),
    Port(TcpStream),
}

/// One listener.
#[derive(Debug)]
struct Forward {
    listening: Listening,
    /// Sequence number of the newest client stream, which serves the listener.
    stream: watch::Sender<u64>,
}

#[derive(Debug)]
enum Listening {
    Connections(StreamListener),
    Datagrams(Datagrams),
}

/// A listening socket.
#[derive(Debug)]
enum StreamListener {
    Socket {
        path: Vec<u8>,
        _folder: Folder,
        listener: UnixListener,
    },
    /// Listens on IPv4 loopback and, if available, IPv6 loopback.
    Port {
        first: TcpListener,
        second: Option<TcpListener>,
    },
}

/// A socket's directory, removed on drop.
#[derive(Debug)]
struct Folder {
    run: OwnedFd,
    name: String,
}

impl Forwards {
    /// Claims an announced connection.
    pub(crate) fn take(&self, id: &[u8]) -> Result<Pending, Refusal> {
        let pending = Key::try_from(id).ok().and_then(|key| self.pending.lock().remove(&key));
        let Some((connection, _)) = pending else {
            return Err(Refusal::new(
                StreamErrorCode::NotFound,
                "the connection is no longer pending",
            ));
        };
        Ok(connection)
    }

    /// Returns the listener with this id, creating it if needed.
    fn listen(
        &self,
        key: Key,
        bind: impl FnOnce() -> Result<Listening, Refusal>,
    ) -> Result<Arc<Forward>, Refusal> {
        let mut listeners = self.listeners.lock();
        if let Some(forward) = listeners.get(&key) {
            return Ok(Arc::clone(forward));
        }
        if listeners.len() >= FORWARDS_MAX {
            let text = format!("the sandbox has {FORWARDS_MAX} forwarded sockets already");
            return Err(Refusal::new(StreamErrorCode::Limit, text));
        }

        let forward = Arc::new(Forward { listening: bind()?, stream: watch::Sender::new(0) });
        listeners.insert(key, Arc::clone(&forward));
        Ok(forward)
    }

    fn end(&self, key: &Key, stream: u64) {
        let mut listeners = self.listeners.lock();
        if listeners.get(key).is_some_and(|f| *f.stream.borrow() == stream) {
            listeners.remove(key);
        }
    }
}

impl StreamListener {
    /// Creates a Unix socket under the workload's /run/towline.
    fn socket(run: &Path, user: &User) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let run = rustix::fs::open(run, flags, Mode::empty())?;

        // Use a random name, because the forward's id is the client's secret.
        let name = format!("ssh-{}", hex::encode(random::<8>()?));
        rustix::fs::mkdirat(&run, &name, Mode::from_raw_mode(0o700))?;
        let folder = Folder { run, name };

        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inside = rustix::fs::openat(&folder.run, &folder.name, flags, Mode::empty())?;
        let own = PathBuf::from(format!("/proc/self/fd/{}", inside.as_fd().as_raw_fd()));
        let listener = UnixListener::bind(own.join(SOCKET))?;

        // The directory is handed over last, so that the user cannot replace the socket meanwhile.
        let uid = Uid::from_raw(user.uid);
        let gid = Gid::from_raw(user.gid);
        rustix::fs::chownat(&inside, SOCKET, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        rustix::fs::chmodat(&inside, SOCKET, Mode::from_raw_mode(0o600), AtFlags::empty())?;
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::chownat(&folder.run, &folder.name, Some(uid), Some(gid), flags)?;

        let path = format!("/run/towline/{}/{SOCKET}", folder.name).into_bytes();
        Ok(Self::Socket { path, _folder: folder, listener })
    }

    fn port(port: u16) -> io::Result<Self> {
        let (first, second) = on_loopbacks(|address| bind(address, port))?;
        Ok(Self::Port { first, second })
    }

    async fn accept(&self) -> io::Result<Pending> {
        let accepted = match self {
            Self::Socket { listener, .. } => {
                return Ok(Pending::Socket(listener.accept().await?.0));
            }
            Self::Port { first, second: None } => first.accept().await,
            Self::Port { first, second: Some(second) } => tokio::select! {
                accepted = first.accept() => accepted,
                accepted = second.accept() => accepted,
            },
        };

        let (connection, _) = accepted?;
        // Disable Nagle's algorithm so that small writes are not delayed.
        let _ = connection.set_nodelay(true);
        Ok(Pending::Port(connection))
    }
}

/// Validates a port from the client and binds it.
fn on_port<T>(wanted: u32, bind: impl FnOnce(u16) -> io::Result<T>) -> Result<T, Refusal> {
    let port = u16::try_from(wanted).ok().filter(|port| *port > 0);
    let port = port
        .ok_or_else(|| Refusal::invalid(format!("invalid port {wanted}; expected 1 to 65535")))?;
    bind(port).map_err(|error| {
        Refusal::io(format!("cannot listen on port {port} in the sandbox"), &error)
    })
}

/// Listens on both loopbacks, IPv4 first.
fn on_loopbacks<T>(bind: impl Fn(IpAddr) -> io::Result<T>) -> io::Result<(T, Option<T>)> {
    let first = bind(Ipv4Addr::LOCALHOST.into())?;
    match bind(Ipv6Addr::LOCALHOST.into()) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        // A kernel without IPv6.
        second => Ok((first, second.ok())),
    }
}

/// Binds a TCP listener with `SO_REUSEADDR`, so that a recently used port works.
fn bind(address: IpAddr, port: u16) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(address, port))?;
    socket.listen(BACKLOG)
}

impl Drop for Folder {
    fn drop(&mut self) {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if let Ok(inside) = rustix::fs::openat(&self.run, &self.name, flags, Mode::empty()) {
            let _ = rustix::fs::unlinkat(&inside, SOCKET, AtFlags::empty());
        }
        let _ = rustix::fs::unlinkat(&self.run, &self.name, AtFlags::REMOVEDIR);
    }
}

/// Serves one forward stream after its OPEN frame. `run` is the guest agent's path to the
/// workload's /run/towline.
pub async fn serve<R, W>(
    forwards: &Arc<Forwards>,
    open: ForwardOpen,
    run: &Path,
    user: &User,
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let served = serve_or_refuse(forwards, &open, run, user, &mut reader, &mut writer).await;
    if let Err(refusal) = served {
        let _ = writer.send_message(FrameKind::Error, &refusal.to_message()).await;
    }
    let _ = writer.finish().await;
}

async fn serve_or_refuse<R, W>(
    forwards: &Arc<Forwards>,
    open: &ForwardOpen,
    run: &Path,
    user: &User,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> Result<(), Refusal>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let key = Key::try_from(&open.forward_id[..])
        .map_err(|_| Refusal::invalid("a forward's id must be 16 bytes"))?;
    let forward = forwards.listen(key, || listen(open.listener.as_ref(), run, user))?;

    let mut stream = 0;
    forward.stream.send_modify(|newest| {
        *newest += 1;
        stream = *newest;
    });

    let path = match &forward.listening {
        Listening::Connections(StreamListener::Socket { path, .. }) => path.clone(),
        Listening::Connections(StreamListener::Port { .. }) | Listening::Datagrams(_) => Vec::new(),
    };
    let listening = ForwardListening { path };
    let serving = async {
        writer.send_message(FrameKind::ForwardListening, &listening).await?;
        match &forward.listening {
            Listening::Connections(source) => announce(forwards, source, reader, writer).await,
            Listening::Datagrams(port) => port.carry(reader, writer).await,
        }
    };

    // Stop as soon as a newer stream takes over the listener.
    let mut newest = forward.stream.subscribe();
    let result = tokio::select! {
        biased;
        _ = newest.wait_for(|newest| *newest != stream) => Err(io::ErrorKind::ConnectionAborted.into()),
        result = serving => result,
    };

    if result.is_ok() {
        forwards.end(&key, stream);
    } else {
        // The link failed. Leave the listener open for the client to reconnect.
        let forwards = Arc::clone(forwards);
        tokio::spawn(async move {
            tokio::time::sleep(CLAIM_TIMEOUT).await;
            forwards.end(&key, stream);
        });
    }
    Ok(())
}

fn listen(listener: Option<&Listener>, run: &Path, user: &User) -> Result<Listening, Refusal> {
    match listener {
        Some(Listener::SshAgent(_)) => StreamListener::socket(run, user)
            .map(Listening::Connections)
            .map_err(|error| Refusal::io("cannot create the forwarded socket", &error)),
        Some(Listener::Port(wanted)) => {
            on_port(wanted.port, StreamListener::port).map(Listening::Connections)
        }
        Some(Listener::UdpPort(wanted)) => {
            on_port(wanted.port, Datagrams::bind).map(Listening::Datagrams)
        }
        None => {
            let text = "the guest agent does not know this kind of forward: it is older than `tow`";
            Err(Refusal::new(StreamErrorCode::Unsupported, text))
        }
    }
}

/// Announces connections until the client leaves (`Ok`) or the stream breaks.
async fn announce<R, W>(
    forwards: &Arc<Forwards>,
    source: &StreamListener,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> io::Result<()>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    // A connection keeps its permit until it is claimed or times out. Without a free permit, further
    // connections wait in the kernel's backlog.
    let permits = Arc::new(Semaphore::new(PENDING_MAX));
    let accept = async {
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let id = wait(forwards, source.accept().await?, permit)?;
            let accepted = ForwardAccepted { connection_id: id.to_vec() };
            let frame = Frame::message(FrameKind::ForwardAccepted, &accepted);
            timeout(CLAIM_TIMEOUT, writer.send(&frame)).await.map_err(io::Error::other)??;
        }
        Ok(())
    };

    let departure = async {
        while reader.next().await?.is_some() {}
        Ok(())
    };

    tokio::select! {
        biased;
        result = departure => result,
        result = accept => result,
    }
}

/// Retains a connection until it is claimed or times out.
fn wait(
    forwards: &Arc<Forwards>,
    connection: Pending,
    permit: OwnedSemaphorePermit,
) -> io::Result<Key> {
    let id: Key = random()?;
    forwards.pending.lock().insert(id, (connection, permit));
    let forwards = Arc::clone(forwards);
    tokio::spawn(async move {
        tokio::time::sleep(CLAIM_TIMEOUT).await;
        forwards.pending.lock().remove(&id);
    });
    Ok(id)
}

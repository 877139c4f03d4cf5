//! Listeners in the sandbox whose connections the laptop takes: an agent's socket that was asked for
//! with `--forward ssh-agent`, a port with `--reverse`, and nothing else.
//!
//! The socket is in a folder of its own that only the sandbox's user may enter; a port is open on the
//! loopbacks only. Both live as long as the client that asked for them: a link that breaks is given
//! time to come back, a client that leaves ends them. Connections that wait to be taken are bounded in
//! number and time.

mod datagrams;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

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

use crate::refusal::Refusal;
use datagrams::Datagrams;

/// Listeners at once.
const FORWARDS_MAX: usize = 64;
/// Connections that one stream has announced and that wait to be taken; and those that wait behind them, in
/// the kernel.
const WAITING_MAX: usize = 64;
const BACKLOG: u32 = 4096;
/// How long a connection waits to be taken, and a listener for its client to come back.
const TAKE_MAX: Duration = Duration::from_secs(60);
/// The socket's name in its folder.
const SOCKET: &str = "agent.sock";

type Key = [u8; 16];

/// All listeners, and the connections that wait.
#[derive(Debug, Default)]
pub struct Forwards {
    listeners: Mutex<BTreeMap<Key, Arc<Forward>>>,
    waiting: Mutex<BTreeMap<Key, (Waiting, OwnedSemaphorePermit)>>,
}

/// A connection that waits to be taken.
#[derive(Debug)]
pub(crate) enum Waiting {
    Socket(UnixStream),
    Port(TcpStream),
}

/// One listener.
#[derive(Debug)]
struct Forward {
    listening: Listening,
    /// Counts the clients' streams: the newest serves it.
    stream: watch::Sender<u64>,
}

#[derive(Debug)]
enum Listening {
    Connections(Inlet),
    Datagrams(Datagrams),
}

/// Where connections come in.
#[derive(Debug)]
enum Inlet {
    Socket {
        path: Vec<u8>,
        _folder: Folder,
        listener: UnixListener,
    },
    /// On both loopbacks, as far as the kernel has them.
    Port {
        first: TcpListener,
        second: Option<TcpListener>,
    },
}

/// The folder of a socket, removed with it.
#[derive(Debug)]
struct Folder {
    run: OwnedFd,
    name: String,
}

impl Forwards {
    /// Takes a connection that was announced.
    pub(crate) fn take(&self, id: &[u8]) -> Result<Waiting, Refusal> {
        let gone = || {
            Refusal::new(StreamErrorCode::NotFound, "nobody waits with this connection any more")
        };
        let key = Key::try_from(id).map_err(|_| gone())?;
        lock(&self.waiting).remove(&key).map(|(connection, _)| connection).ok_or_else(gone)
    }

    /// The listener of an id, made if it is not there.
    fn listen(
        &self,
        key: Key,
        bind: impl FnOnce() -> Result<Listening, Refusal>,
    ) -> Result<Arc<Forward>, Refusal> {
        let mut listeners = lock(&self.listeners);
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
        let mut listeners = lock(&self.listeners);
        if listeners.get(key).is_some_and(|f| *f.stream.borrow() == stream) {
            listeners.remove(key);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Inlet {
    /// A socket beneath the workload's /run.
    fn socket(run: &Path, user: &User) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let run = rustix::fs::open(run, flags, Mode::empty())?;
        // The id is the client's secret; the name says nothing about it.
        let name = format!("towline-{}", hex(&random::<8>()?));
        rustix::fs::mkdirat(&run, &name, Mode::from_raw_mode(0o700))?;
        let folder = Folder { run, name };
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inside = rustix::fs::openat(&folder.run, &folder.name, flags, Mode::empty())?;
        let own = PathBuf::from(format!("/proc/self/fd/{}", inside.as_fd().as_raw_fd()));
        let listener = UnixListener::bind(own.join(SOCKET))?;
        let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
        rustix::fs::chownat(&inside, SOCKET, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        rustix::fs::chmodat(&inside, SOCKET, Mode::from_raw_mode(0o600), AtFlags::empty())?;
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::chownat(&folder.run, &folder.name, Some(uid), Some(gid), flags)?;
        let path = format!("/run/{}/{SOCKET}", folder.name).into_bytes();
        Ok(Self::Socket { path, _folder: folder, listener })
    }

    fn port(port: u16) -> io::Result<Self> {
        let (first, second) = on_loopbacks(|address| bind(address, port))?;
        Ok(Self::Port { first, second })
    }

    async fn accept(&self) -> io::Result<Waiting> {
        let accepted = match self {
            Self::Socket { listener, .. } => {
                return Ok(Waiting::Socket(listener.accept().await?.0));
            }
            Self::Port { first, second: None } => first.accept().await,
            Self::Port { first, second: Some(second) } => tokio::select! {
                accepted = first.accept() => accepted,
                accepted = second.accept() => accepted,
            },
        };
        let (connection, _) = accepted?;
        // Small answers must not wait for one another.
        let _ = connection.set_nodelay(true);
        Ok(Waiting::Port(connection))
    }
}

/// Listens on a port that the laptop has named.
fn on_port<T>(wanted: u32, bind: impl FnOnce(u16) -> io::Result<T>) -> Result<T, Refusal> {
    let port = u16::try_from(wanted).ok().filter(|port| *port > 0);
    let port =
        port.ok_or_else(|| Refusal::invalid(format!("{wanted} is no port; 1 to 65535 are")))?;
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

/// A listener that the workload's programs reach, whatever was there a moment ago.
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

/// Serves one forward stream whose OPEN was read. `run` is the workload's /run as the agent sees it.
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
        .map_err(|_| Refusal::invalid("a forward's id has 16 bytes"))?;
    let forward = forwards.listen(key, || listen(open.listener.as_ref(), run, user))?;
    let mut stream = 0;
    forward.stream.send_modify(|newest| {
        *newest += 1;
        stream = *newest;
    });
    let path = match &forward.listening {
        Listening::Connections(Inlet::Socket { path, .. }) => path.clone(),
        Listening::Connections(Inlet::Port { .. }) | Listening::Datagrams(_) => Vec::new(),
    };
    let listening = ForwardListening { path };
    let serving = async {
        writer.send_message(FrameKind::ForwardListening, &listening).await?;
        match &forward.listening {
            Listening::Connections(inlet) => announce(forwards, inlet, reader, writer).await,
            Listening::Datagrams(port) => port.carry(reader, writer).await,
        }
    };
    // A newer stream serves the listener: this one only has not noticed yet.
    let mut newest = forward.stream.subscribe();
    let left = tokio::select! {
        biased;
        _ = newest.wait_for(|newest| *newest != stream) => Err(io::ErrorKind::ConnectionAborted.into()),
        left = serving => left,
    };
    if left.is_ok() {
        forwards.end(&key, stream);
    } else {
        // The link broke: the client may come back for its listener.
        let forwards = Arc::clone(forwards);
        tokio::spawn(async move {
            tokio::time::sleep(TAKE_MAX).await;
            forwards.end(&key, stream);
        });
    }
    Ok(())
}

fn listen(listener: Option<&Listener>, run: &Path, user: &User) -> Result<Listening, Refusal> {
    match listener {
        Some(Listener::SshAgent(_)) => Inlet::socket(run, user)
            .map(Listening::Connections)
            .map_err(|error| Refusal::io("cannot make the forwarded socket", &error)),
        Some(Listener::Port(wanted)) => {
            on_port(wanted.port, Inlet::port).map(Listening::Connections)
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
    inlet: &Inlet,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> io::Result<()>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let places = Arc::new(Semaphore::new(WAITING_MAX));
    let accept = async {
        while let Ok(place) = Arc::clone(&places).acquire_owned().await {
            let id = wait(forwards, inlet.accept().await?, place)?;
            let accepted = ForwardAccepted { connection_id: id.to_vec() };
            let frame = Frame::message(FrameKind::ForwardAccepted, &accepted);
            timeout(TAKE_MAX, writer.send(&frame)).await.map_err(io::Error::other)??;
        }
        Ok(())
    };
    let left = async {
        while reader.next().await?.is_some() {}
        Ok(())
    };
    tokio::select! {
        biased;
        left = left => left,
        broke = accept => broke,
    }
}

/// Keeps a connection until it is taken, for a while.
fn wait(
    forwards: &Arc<Forwards>,
    connection: Waiting,
    place: OwnedSemaphorePermit,
) -> io::Result<Key> {
    let id: Key = random()?;
    lock(&forwards.waiting).insert(id, (connection, place));
    let forwards = Arc::clone(forwards);
    tokio::spawn(async move {
        tokio::time::sleep(TAKE_MAX).await;
        lock(&forwards.waiting).remove(&id);
    });
    Ok(id)
}

/// Bytes that nobody can guess.
fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    // Whole at once: the kernel never cuts so few bytes.
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())?;
    Ok(bytes)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

//! Reverse forwarding from a sandbox to the client, for the lifetime of this `tow` process: the SSH
//! agent with `--forward ssh-agent`, and loopback services with `--reverse`.
//!
//! The guest is untrusted. It can connect only to the named services, with a bounded number of
//! concurrent connections. The traffic is not inspected, as with `ssh -A` and `ssh -R`.

pub mod accepted;
mod datagrams;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use towline_daemon::client::OpenError;
use towline_daemon::tcp::{self, Dialer, Ended, ForwardTarget, NoStream, Stream};
use towline_proto::frame::FrameKind;
use towline_proto::v1::forward_open::Listener;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{self, ForwardOpen, PortListener, SshAgentListener, StreamErrorCode};
use towline_sdk::network::ReconnectBackoff;
use towline_sdk::{env_vars, human, ids};
use towline_streams::{FrameReader, FrameWriter, MemoryBudget};

use crate::error::{Failure, Result};
use crate::frontend::Reporter;
use crate::guest::{Guest, Opener};
use datagrams::Datagrams;

/// The variable that locates the SSH agent, on the client and in the sandbox.
const SSH_AUTH_SOCK: &str = "SSH_AUTH_SOCK";
/// Maximum number of concurrent connections to each service.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of bytes buffered for all connections.
const BUFFERED_MAX: usize = 4 << 20;
/// Timeout for one attempt to open the listener or to connect to a local service.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum delay before a broken listener stream is reopened.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// `sun_path` has 108 bytes with the final NUL.
const PATH_MAX: usize = 107;

/// The local services that a command may reach. The default has none.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Forwards {
    /// Whether the SSH agent is forwarded.
    pub ssh_agent: bool,
    /// The forwarded ports.
    pub reverse: Vec<Reverse>,
}

/// A local port that the sandbox can reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reverse {
    /// The port on the client's loopback interface.
    local: u16,
    /// The port on the sandbox's loopback interface.
    remote: u16,
    is_udp: bool,
}

/// Parses `PORT` or `LOCAL:PORT`, with an optional `/udp` or `/tcp`. As with `-p`, the local port
/// comes first.
pub fn parse_reverse(text: &str) -> Result<Reverse, String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (local, remote) = ports.split_once(':').unwrap_or((ports, ports));
    match (parse_port(local), parse_port(remote), protocol) {
        (Some(local), Some(remote), "tcp" | "udp") => {
            Ok(Reverse { local, remote, is_udp: protocol == "udp" })
        }
        _ => Err(format!("`{text}` is not a port: use for example 5432, 5432:15432 or 53/udp")),
    }
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// A local destination for connections from the sandbox.
#[derive(Debug, Clone)]
enum Service {
    SshAgent,
    Port(Reverse),
    /// The MCP gateway in this process: its port in the sandbox, and its connections.
    Gateway(u16, mpsc::Sender<UnixStream>),
}

impl Service {
    fn listener(&self) -> Listener {
        match self {
            Self::Gateway(port, _) => Listener::Port(PortListener { port: (*port).into() }),
            Self::SshAgent => Listener::SshAgent(SshAgentListener {}),
            Self::Port(port) if port.is_udp => {
                Listener::UdpPort(PortListener { port: port.remote.into() })
            }
            Self::Port(port) => Listener::Port(PortListener { port: port.remote.into() }),
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Gateway(..) => "the MCP gateway".to_owned(),
            Self::SshAgent => "the ssh agent".to_owned(),
            Self::Port(port) => format!("this machine's port {}", port.local),
        }
    }
}

/// A guard for active forwards. Dropping it ends them.
#[derive(Debug)]
pub struct Forwarding {
    _tasks: JoinSet<()>,
}

impl Forwarding {
    /// Forwards until `command` completes. Processes that outlive the command lose access.
    pub async fn during<T>(self, command: impl Future<Output = T>) -> T {
        let ended = command.await;
        drop(self);
        ended
    }
}

impl Forwards {
    /// Returns whether nothing is forwarded.
    pub fn is_empty(&self) -> bool {
        self.reverse.is_empty() && !self.ssh_agent
    }

    /// Returns the local TCP ports that are exposed to the command.
    pub fn ports_here(&self) -> BTreeSet<u32> {
        self.reverse.iter().filter(|port| !port.is_udp).map(|port| port.local.into()).collect()
    }

    /// Checks that the SSH agent is reachable, if it is to be forwarded. Call this before starting
    /// anything.
    pub async fn check(&self) -> Result<()> {
        if self.ssh_agent {
            agent().await?;
        }
        Ok(())
    }

    /// Creates the listeners in the sandbox and adds the agent's socket to the command's
    /// environment.
    pub async fn start(
        &self,
        guest: &Guest<'_>,
        start: &mut v1::ExecStart,
        reporter: &dyn Reporter,
    ) -> Result<Forwarding> {
        let mut tasks = JoinSet::new();
        if self.ssh_agent {
            let path = start_listener(guest.opener(), Service::SshAgent, &mut tasks).await?;
            start.env.push([SSH_AUTH_SOCK.as_bytes(), b"=", &path].concat());
        }
        for port in &self.reverse {
            start_listener(guest.opener(), Service::Port(*port), &mut tasks).await?;
            // Only a warning: the service may start later, and each connection dials it again.
            if !port.is_udp
                && let Err(error) = service(port.local).await
            {
                reporter.warning(format!("port {} of this machine: {error}", port.local));
            }
        }
        Ok(Forwarding { _tasks: tasks })
    }
}

/// Passes the connections to a port of the sandbox to the MCP gateway. If the port is taken, takes
/// it over once it is free.
pub async fn expose(
    guest: &Guest<'_>,
    port: u16,
    connections: mpsc::Sender<UnixStream>,
    reporter: &dyn Reporter,
) -> Forwarding {
    let service = Service::Gateway(port, connections);
    let mut tasks = JoinSet::new();
    if let Err(error) = start_listener(guest.opener(), service.clone(), &mut tasks).await {
        // The list has only the workload's ports. Any other listener is the gateway of another `tow`,
        // which serves this command too.
        let listeners = towline_sdk::ports::listening(guest).await;
        let is_shared = error.find::<CannotBind>().is_some()
            && listeners
                .is_ok_and(|all| all.iter().all(|listener| listener.port != u32::from(port)));
        if !is_shared {
            reporter.warning(format!("{error:#}; retrying in the background"));
        }

        // The task goes on asking for the port, and serves it once that succeeds.
        let forward_id = ids::random::<16>().to_vec();
        let open = ForwardOpen { forward_id, listener: Some(service.listener()) };
        let opener = guest.opener();
        tasks.spawn(async move {
            let stream = reopen_listener(&opener, &open, &service.name()).await;
            serve(opener, open, service, stream).await;
        });
    }
    Forwarding { _tasks: tasks }
}

/// Connects to a local loopback port, trying IPv4 first.
async fn service(port: u16) -> std::io::Result<TcpStream> {
    let connecting = async {
        match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
            Ok(stream) => Ok(stream),
            Err(error) => TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.map_err(|_| error),
        }
    };
    let stream = timeout(OPEN_TIMEOUT, connecting).await??;
    // Disable Nagle's algorithm so that small writes are not delayed.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Connects to the local SSH agent.
async fn agent() -> Result<UnixStream> {
    let Some(path) = env_vars::get(SSH_AUTH_SOCK).map(PathBuf::from) else {
        return Err(Failure::new("there is no ssh agent to forward: SSH_AUTH_SOCK is not set")
            .hint("start one with `eval \"$(ssh-agent)\"` and add your keys with `ssh-add`"));
    };

    let connected = timeout(OPEN_TIMEOUT, UnixStream::connect(&path)).await;
    let connected = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    connected.map_err(|error| {
        Failure::new(format!(
            "could not connect to the ssh agent at `{}` (SSH_AUTH_SOCK)",
            path.display()
        ))
        .hint("start one with `eval \"$(ssh-agent)\"` and add your keys with `ssh-add`")
        .because(error)
    })
}

/// Creates a listener in the sandbox and serves it in a task. Returns its socket path, if it has
/// one.
async fn start_listener(
    opener: Opener,
    service: Service,
    tasks: &mut JoinSet<()>,
) -> Result<Vec<u8>> {
    let id = ids::random::<16>().to_vec();
    let listener = Some(service.listener());
    let open = ForwardOpen { forward_id: id, listener };
    let (stream, path) = listen(&opener, &open, &service.name()).await?;
    match service {
        Service::Port(port) if port.is_udp => {
            tasks.spawn(serve_datagrams(opener, open, port, stream))
        }
        _ => tasks.spawn(serve(opener, open, service, stream)),
    };
    Ok(path)
}

/// The guest's failure to bind a listener, for another reason than a limit.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct CannotBind(String);

/// A stream that announces accepted connections or carries datagrams.
struct ListenerStream {
    reader: FrameReader<OwnedReadHalf>,
    writer: FrameWriter<OwnedWriteHalf>,
}

/// Creates the listener in the sandbox, or reattaches to it. Returns its stream and socket path.
async fn listen(
    opener: &Opener,
    open: &ForwardOpen,
    name: &str,
) -> Result<(ListenerStream, Vec<u8>)> {
    let opening = async {
        let stream = opener.open(Kind::Forward(open.clone())).await?;
        let mut reader = stream.reader;
        let writer = stream.writer;
        let first = reader.next().await.map_err(Failure::other)?;
        Ok::<_, Failure>((first, ListenerStream { reader, writer }))
    };
    let Ok(opened) = timeout(OPEN_TIMEOUT, opening).await else {
        return Err(Failure::new(format!("{name}: timed out opening the listener in the sandbox")));
    };
    let (first, stream) = opened?;

    match first {
        Some(frame) if frame.is(FrameKind::ForwardListening) => {
            // The path comes from the untrusted guest, and ends up in a command's environment.
            let path = frame.decode::<v1::ForwardListening>().map_err(Failure::other)?.path;
            let is_socket = path.starts_with(b"/")
                && path.len() <= PATH_MAX
                && !path.iter().any(u8::is_ascii_control);
            let wants_socket = matches!(open.listener, Some(Listener::SshAgent(_)));
            let is_valid = if wants_socket { is_socket } else { path.is_empty() };
            if !is_valid {
                return Err(Failure::new(format!(
                    "{name}: the sandbox returned an invalid socket path"
                )));
            }
            Ok((stream, path))
        }
        Some(frame) if frame.is(FrameKind::Error) => {
            let error: v1::StreamError = frame.decode().map_err(Failure::other)?;
            let text = format!("{name}: {}", human::printable(&error.message));
            match error.code() {
                v1::StreamErrorCode::Internal => Err(Failure::other(CannotBind(text))),
                _ => Err(Failure::new(text)),
            }
        }
        _ => Err(Failure::new(format!("{name}: the sandbox did not open the listener"))),
    }
}

/// Serves connections until the task is dropped, reopening the stream when it breaks.
async fn serve(opener: Opener, open: ForwardOpen, service: Service, mut stream: ListenerStream) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let memory = MemoryBudget::new(BUFFERED_MAX);
    let mut connections = JoinSet::new();

    loop {
        while let Ok(Some(frame)) = stream.reader.next().await {
            // Collect the tasks that have ended, which the set would otherwise keep.
            while connections.try_join_next().is_some() {}

            // At the limit, wait until another connection has ended.
            if frame.is(FrameKind::ForwardAccepted)
                && let Ok(accepted) = frame.decode::<v1::ForwardAccepted>()
                && let Ok(slot) = Arc::clone(&slots).acquire_owned().await
            {
                let opener = opener.clone();
                let memory = Arc::clone(&memory);
                let service = service.clone();
                connections.spawn(async move {
                    carry(&opener, &service, accepted.connection_id, &memory).await;
                    drop(slot);
                });
            }
        }

        stream = reopen_listener(&opener, &open, &service.name()).await;
    }
}

/// Like [`serve`], for datagrams.
async fn serve_datagrams(
    opener: Opener,
    open: ForwardOpen,
    port: Reverse,
    mut stream: ListenerStream,
) {
    let mut datagrams = Datagrams::new(port.local);
    loop {
        datagrams.carry(&mut stream.reader, &mut stream.writer).await;
        stream = reopen_listener(&opener, &open, &Service::Port(port).name()).await;
    }
}

async fn reopen_listener(opener: &Opener, open: &ForwardOpen, name: &str) -> ListenerStream {
    let mut backoff = ReconnectBackoff::up_to(MAX_BACKOFF);
    let mut began = Instant::now();
    loop {
        tokio::join!(backoff.after(began), opener.outlast_sleep());
        began = Instant::now();
        match listen(opener, open, name).await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::debug!(%error, "could not reopen the listener"),
        }
    }
}

async fn carry(
    opener: &Opener,
    service: &Service,
    connection: Vec<u8>,
    memory: &Arc<MemoryBudget>,
) {
    let id = ids::random();
    let target = ForwardTarget::Announced(connection);

    let ended = match service {
        Service::SshAgent => match agent().await.or_else(|error| closed_socket(service, &error)) {
            Ok(agent) => tcp::forward(opener, id, &target, agent, memory).await,
            Err(_) => return,
        },
        Service::Gateway(_, connections) => {
            let Ok((ours, theirs)) = UnixStream::pair() else { return };
            // If the gateway has stopped, `theirs` is closed and the peer sees EOF.
            let _ = connections.send(theirs).await;
            tcp::forward(opener, id, &target, ours, memory).await
        }
        Service::Port(port) => match self::service(port.local).await {
            Ok(stream) => tcp::forward(opener, id, &target, stream, memory).await,
            Err(error) => match closed_socket(service, &error) {
                Ok(closed) => tcp::forward(opener, id, &target, closed, memory).await,
                Err(_) => return,
            },
        },
    };

    match ended {
        Ended::Closed => {}
        Ended::Refused(error) => {
            tracing::debug!(reason = error.message, "forwarded connection refused");
        }
        Ended::Lost(reason) => tracing::debug!(reason, "forwarded connection lost"),
    }
}

/// Returns a socket whose peer is closed, in place of a local service that cannot be reached. The client
/// in the sandbox then sees EOF instead of hanging.
fn closed_socket(service: &Service, error: &dyn std::fmt::Display) -> std::io::Result<UnixStream> {
    tracing::debug!(%error, service = service.name(), "could not connect to the local service");
    UnixStream::pair().map(|(ours, _)| ours)
}

impl Dialer for Opener {
    type Reader = OwnedReadHalf;
    type Writer = OwnedWriteHalf;

    async fn dial(
        &self,
        open: v1::TcpOpen,
        _reconnect: bool,
    ) -> Result<Stream<OwnedReadHalf, OwnedWriteHalf>, NoStream> {
        match self.open(Kind::Tcp(open)).await {
            Ok(opened) => Ok(Stream { reader: opened.reader, writer: opened.writer, held: None }),
            Err(error) => Err(NoStream {
                retry: error.may_retry(),
                code: match &error {
                    OpenError::Refused(failure) => failure.code,
                    OpenError::Daemon(_) => StreamErrorCode::Internal,
                },
                message: error.to_string(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reverse_syntax_has_the_local_port_first() {
        assert_eq!(parse_reverse("5432"), Ok(Reverse { local: 5432, remote: 5432, is_udp: false }));
        assert_eq!(
            parse_reverse("1:65535/udp"),
            Ok(Reverse { local: 1, remote: 65535, is_udp: true })
        );
        for wrong in ["", "0", "65536", "1:", ":1", "1:2:3", "localhost:1", "-1", "1/", "1/sctp"] {
            assert!(parse_reverse(wrong).unwrap_err().contains("is not a port"), "{wrong}");
        }
    }
}

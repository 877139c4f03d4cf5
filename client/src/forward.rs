//! What a command in the sandbox may use of the laptop's, for as long as this `tow` lives and no longer:
//! its ssh agent with `--forward ssh-agent`, services on its loopback with `--reverse`.
//!
//! The guest is hostile: it can make connections to what was named and to nothing else, a bounded number
//! at once. What is said on them is between it and the service, as with `ssh -A` and `ssh -R`.

mod datagrams;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use towline_daemon::client::OpenError;
use towline_daemon::tcp::{self, Dialer, Ended, NoStream, Stream, Target};
use towline_proto::frame::FrameKind;
use towline_proto::v1::forward_open::Listener;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{self, ForwardOpen, PortListener, SshAgentListener, StreamErrorCode};
use towline_sdk::network::ReconnectBackoff;
use towline_sdk::{env_vars, human, ids};
use towline_streams::{FrameReader, FrameWriter, Memory};

use crate::error::Failure;
use crate::output::Printer;
use crate::tunnel::guest::{Guest, Opener, open_failed};
use datagrams::Datagrams;

/// The variable by which programs find the agent, here and in the sandbox.
const VARIABLE: &str = "SSH_AUTH_SOCK";
/// Connections at once to each service: more than most programs make.
const CONNECTIONS_MAX: usize = 256;
/// Bytes of all connections in memory.
const HELD_MAX: usize = 4 << 20;
/// Bound on one attempt to open the listener, and on the agent's own answer.
const OPEN_MAX: Duration = Duration::from_secs(30);
/// Longest pause before a broken listener is taken up again.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// `sun_path` has 108 bytes with the final NUL.
const PATH_MAX: usize = 107;

/// What can be forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum What {
    /// The ssh agent that SSH_AUTH_SOCK names
    SshAgent,
}

/// Flags that forward something of the laptop's.
#[derive(Debug, Clone, Default, Args)]
pub struct ForwardArgs {
    /// Let the command use something of this machine's while it runs
    #[arg(long, value_name = "WHAT", value_enum)]
    pub forward: Vec<What>,
    /// Let the command use this machine's port HERE, at PORT of the sandbox's own localhost; PORT/udp for UDP
    #[arg(long, value_name = "[HERE:]PORT", value_parser = parse_reverse)]
    pub reverse: Vec<Reverse>,
}

/// One `--reverse`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reverse {
    /// On the laptop's loopback.
    here: u16,
    /// On the sandbox's loopback.
    there: u16,
    is_udp: bool,
}

/// Parses `PORT` or `HERE:PORT`, with `/udp` or `/tcp` if wanted: as with `-p`, this machine's comes first.
fn parse_reverse(text: &str) -> Result<Reverse, String> {
    let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (here, there) = ports.split_once(':').unwrap_or((ports, ports));
    match (port(here), port(there), protocol) {
        (Some(here), Some(there), "tcp" | "udp") => {
            Ok(Reverse { here, there, is_udp: protocol == "udp" })
        }
        _ => Err(format!("`{text}` is not a port: write for example 5432, 5432:15432 or 53/udp")),
    }
}

/// Something of the laptop's that connections from the sandbox go to.
#[derive(Debug, Clone, Copy)]
enum Service {
    SshAgent,
    Port(Reverse),
}

impl Service {
    fn listener(self) -> Listener {
        match self {
            Self::SshAgent => Listener::SshAgent(SshAgentListener {}),
            Self::Port(port) if port.is_udp => {
                Listener::UdpPort(PortListener { port: port.there.into() })
            }
            Self::Port(port) => Listener::Port(PortListener { port: port.there.into() }),
        }
    }

    fn name(self) -> String {
        match self {
            Self::SshAgent => "the ssh agent".to_owned(),
            Self::Port(port) => format!("this machine's port {}", port.here),
        }
    }
}

/// What is forwarded; dropping it ends that.
#[derive(Debug)]
pub struct Forwarding {
    _tasks: JoinSet<()>,
}

impl Forwarding {
    /// Forwards for as long as this runs: what it leaves behind reaches nothing here.
    pub async fn during<T>(self, command: impl Future<Output = T>) -> T {
        let ended = command.await;
        drop(self);
        ended
    }
}

impl ForwardArgs {
    /// TCP ports of this machine that the command is given.
    pub fn ports_here(&self) -> BTreeSet<u32> {
        self.reverse.iter().filter(|port| !port.is_udp).map(|port| port.here.into()).collect()
    }

    /// Refuses what cannot work before anything is started.
    pub async fn check(&self) -> anyhow::Result<()> {
        if self.forward.contains(&What::SshAgent) {
            agent().await?;
        }
        Ok(())
    }

    /// Makes the listeners and tells the command where they are.
    pub async fn start(
        &self,
        guest: &Guest<'_>,
        start: &mut v1::ExecStart,
        printer: &Printer,
    ) -> anyhow::Result<Forwarding> {
        let mut tasks = JoinSet::new();
        if self.forward.contains(&What::SshAgent) {
            let path = begin(guest.opener(), Service::SshAgent, &mut tasks).await?;
            start.env.push([VARIABLE.as_bytes(), b"=", &path].concat());
        }
        for port in &self.reverse {
            begin(guest.opener(), Service::Port(*port), &mut tasks).await?;
            // It may come later, and is asked for with each connection.
            if !port.is_udp
                && let Err(error) = service(port.here).await
            {
                printer.warning(format!("port {} of this machine: {error}", port.here));
            }
        }
        Ok(Forwarding { _tasks: tasks })
    }
}

/// Connects to a port of the laptop's loopback, IPv4 first.
async fn service(port: u16) -> std::io::Result<TcpStream> {
    let connecting = async {
        match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
            Ok(stream) => Ok(stream),
            Err(error) => TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.map_err(|_| error),
        }
    };
    let stream = timeout(OPEN_MAX, connecting).await??;
    // Small answers must not wait for one another.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Connects to the laptop's own agent.
async fn agent() -> anyhow::Result<UnixStream> {
    let Some(path) = env_vars::get(VARIABLE).map(PathBuf::from) else {
        return Err(Failure::new("there is no ssh agent to forward: SSH_AUTH_SOCK is not set")
            .hint("eval \"$(ssh-agent)\" starts one, `ssh-add` gives it your keys")
            .into());
    };
    let connected = timeout(OPEN_MAX, UnixStream::connect(&path)).await;
    let late = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    connected.map_err(late).and_then(|connected| connected).map_err(|error| {
        Failure::new(format!("no ssh agent answers at `{}` (SSH_AUTH_SOCK)", path.display()))
            .hint("eval \"$(ssh-agent)\" starts one, `ssh-add` gives it your keys")
            .because(error)
            .into()
    })
}

/// Makes a listener in the sandbox, and serves it in a task. Returns its path, if it has one.
async fn begin(
    opener: Opener,
    service: Service,
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<Vec<u8>> {
    let (id, listener) = (ids::random::<16>().to_vec(), Some(service.listener()));
    let open = ForwardOpen { forward_id: id, listener };
    let (link, path) = listen(&opener, &open, service).await?;
    match service {
        Service::Port(port) if port.is_udp => {
            tasks.spawn(serve_datagrams(opener, open, port, link))
        }
        Service::Port(_) | Service::SshAgent => tasks.spawn(serve(opener, open, service, link)),
    };
    Ok(path)
}

/// A stream that announces connections, or carries datagrams.
struct Link {
    reader: FrameReader<OwnedReadHalf>,
    writer: FrameWriter<OwnedWriteHalf>,
}

/// Makes the listener in the sandbox, or takes it up; returns where it is.
async fn listen(
    opener: &Opener,
    open: &ForwardOpen,
    service: Service,
) -> anyhow::Result<(Link, Vec<u8>)> {
    let opening = async {
        let stream = opener.open(Kind::Forward(open.clone())).await.map_err(open_failed)?;
        let (mut reader, writer) = (stream.reader, stream.writer);
        let first = reader.next().await?;
        anyhow::Ok((first, Link { reader, writer }))
    };
    let failed = |what: &str| Failure::new(format!("{}: {what}", service.name()));
    let late = |_| failed("the sandbox did not listen for it in time");
    let (first, link) = timeout(OPEN_MAX, opening).await.map_err(late)??;
    match first {
        Some(frame) if frame.is(FrameKind::ForwardListening) => {
            let path = frame.decode::<v1::ForwardListening>()?.path;
            let is_socket = path.starts_with(b"/")
                && path.len() <= PATH_MAX
                && !path.iter().any(u8::is_ascii_control);
            let sane = match service {
                Service::SshAgent => is_socket,
                Service::Port(_) => path.is_empty(),
            };
            if !sane {
                return Err(failed("the sandbox named a socket that cannot be one").into());
            }
            Ok((link, path))
        }
        Some(frame) if frame.is(FrameKind::Error) => {
            let error: v1::StreamError = frame.decode()?;
            Err(failed(&human::printable(&error.message)).into())
        }
        _ => Err(failed("the sandbox does not listen for it").into()),
    }
}

/// Takes connections until it is dropped; a broken stream is taken up again.
async fn serve(opener: Opener, open: ForwardOpen, service: Service, mut link: Link) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let memory = Memory::new(HELD_MAX);
    let mut connections = JoinSet::new();
    loop {
        while let Ok(Some(frame)) = link.reader.next().await {
            while connections.try_join_next().is_some() {}
            let accepted = frame.is(FrameKind::ForwardAccepted);
            let accepted = accepted.then(|| frame.decode::<v1::ForwardAccepted>().ok()).flatten();
            // Too many: it waits until another one has ended.
            if let Some(accepted) = accepted
                && let Ok(slot) = Arc::clone(&slots).acquire_owned().await
            {
                let (opener, memory) = (opener.clone(), Arc::clone(&memory));
                connections.spawn(async move {
                    carry(&opener, service, accepted.connection_id, &memory).await;
                    drop(slot);
                });
            }
        }
        link = listen_again(&opener, &open, service).await;
    }
}

/// The same for datagrams.
async fn serve_datagrams(opener: Opener, open: ForwardOpen, port: Reverse, mut link: Link) {
    let mut datagrams = Datagrams::new(port.here);
    loop {
        datagrams.carry(&mut link.reader, &mut link.writer).await;
        link = listen_again(&opener, &open, Service::Port(port)).await;
    }
}

async fn listen_again(opener: &Opener, open: &ForwardOpen, service: Service) -> Link {
    let (mut pauses, mut began) = (ReconnectBackoff::up_to(PAUSE_MAX), Instant::now());
    loop {
        pauses.after(began).await;
        began = Instant::now();
        match listen(opener, open, service).await {
            Ok((again, _)) => return again,
            Err(error) => tracing::debug!(%error, "not listened for again"),
        }
    }
}

async fn carry(opener: &Opener, service: Service, connection: Vec<u8>, memory: &Arc<Memory>) {
    let id = ids::random();
    let target = Target::Announced(connection);
    let refused = |error: &dyn std::fmt::Display| {
        tracing::debug!(%error, service = service.name(), "does not answer here");
        // Whoever connected in the sandbox must not wait: for it the connection ends at once.
        UnixStream::pair().map(|(ours, _)| ours)
    };
    let ended = match service {
        Service::SshAgent => match agent().await.or_else(|error| refused(&error)) {
            Ok(agent) => Box::pin(tcp::forward(opener, id, &target, agent, memory)).await,
            Err(_) => return,
        },
        Service::Port(port) => match self::service(port.here).await {
            Ok(stream) => Box::pin(tcp::forward(opener, id, &target, stream, memory)).await,
            Err(error) => match refused(&error) {
                Ok(ended) => Box::pin(tcp::forward(opener, id, &target, ended, memory)).await,
                Err(_) => return,
            },
        },
    };
    match ended {
        Ended::Closed => {}
        Ended::Refused(error) => tracing::debug!(reason = error.message, "not connected"),
        Ended::Lost(reason) => tracing::debug!(reason, "forwarded connection lost"),
    }
}

impl Dialer for Opener {
    type Reader = OwnedReadHalf;
    type Writer = OwnedWriteHalf;

    async fn dial(
        &self,
        open: v1::TcpOpen,
        _anew: bool,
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

/// Says that nothing is forwarded to a command that outlives this `tow`.
pub fn refuse_detached(args: &ForwardArgs, detach: bool) -> anyhow::Result<()> {
    let given = [("--forward", !args.forward.is_empty()), ("--reverse", !args.reverse.is_empty())];
    match given.iter().find(|(_, given)| detach && *given) {
        Some((flag, _)) => {
            let text = format!("`{flag}` lasts as long as this `tow`: not with `-d`");
            Err(Failure::usage(text).into())
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reverse_port_names_this_machine_first() {
        assert_eq!(parse_reverse("5432"), Ok(Reverse { here: 5432, there: 5432, is_udp: false }));
        assert_eq!(
            parse_reverse("1:65535/udp"),
            Ok(Reverse { here: 1, there: 65535, is_udp: true })
        );
        for wrong in ["", "0", "65536", "1:", ":1", "1:2:3", "localhost:1", "-1", "1/", "1/sctp"] {
            assert!(parse_reverse(wrong).unwrap_err().contains("is not a port"), "{wrong}");
        }
    }
}

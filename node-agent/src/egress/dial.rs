//! Opens a socket to a target: resolves it once, checks every resulting address, and dials the
//! allowed ones in the resolver's order.
//!
//! Only checked addresses are dialled. There is no second lookup, so DNS rebinding has no effect.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;
use towline_proto::v1::{EgressProtocol, StreamErrorCode};

use super::local_addresses::LocalAddresses;
use super::name::TargetName;
use super::policy::{self, Decision, Destination, Policy};
use super::resolver::{Resolve, ResolveError};
use super::rules::OperatorRules;
use super::socket_refusal;
use crate::gates::Refused;

/// Maximum addresses of one name that are dialled.
const TRIES_MAX: usize = 6;
/// Connect timeouts for each address but the last, and for the last. Linux's default would hold a
/// stream for two minutes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time before TCP keepalive probes start.
const KEEPALIVE: Duration = Duration::from_secs(120);

/// The destination that a workload requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A host name.
    Name(TargetName),
    /// An IP address.
    Address(IpAddr),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Address(address) => address.fmt(f),
        }
    }
}

/// The policy's result for all addresses of a target.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The allowed addresses; never empty.
    Allowed(Vec<(IpAddr, Decision)>),
    /// All addresses are blocked. Holds the first one, if a lookup took place, and its decision.
    Blocked(Option<IpAddr>, Decision),
}

/// Resolves targets and applies the policy.
#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) rules: OperatorRules,
    pub(crate) own: LocalAddresses,
    pub(crate) resolver: Arc<dyn Resolve>,
}

impl Dialer {
    /// Applies the policy to every address of a target.
    pub(crate) async fn choose(
        &self,
        policy: Policy,
        target: &Target,
        port: u16,
        protocol: EgressProtocol,
    ) -> Result<Verdict, Refused> {
        if policy == Policy::None {
            return Ok(Verdict::Blocked(None, policy::closed()));
        }
        let (name, addresses) = match target {
            Target::Address(address) => (None, vec![*address]),
            Target::Name(name) => {
                let found = self.resolver.addresses(name.clone()).await;
                (Some(name), found.map_err(|error| not_found(name, &error))?)
            }
        };
        let (mut allowed, mut blocked) = (Vec::new(), None);
        for address in addresses {
            let own = self.own.addresses(address).await.map_err(|error| {
                let message = format!("could not list the node's own addresses: {error}");
                Refused::new(StreamErrorCode::Internal, message)
            })?;
            let wanted = Destination { name, address, port, protocol };
            let decision = policy::decide(policy, &self.rules, &own, wanted);
            if decision.allowed {
                allowed.push((address, decision));
            } else {
                blocked.get_or_insert((address, decision));
            }
        }
        match (allowed.is_empty(), blocked) {
            (false, _) => Ok(Verdict::Allowed(allowed)),
            (true, Some((address, decision))) => Ok(Verdict::Blocked(Some(address), decision)),
            (true, None) => {
                Err(Refused::new(StreamErrorCode::NameNotFound, "the name has no addresses"))
            }
        }
    }
}

fn not_found(name: &TargetName, error: &ResolveError) -> Refused {
    let code = match error {
        ResolveError::NoSuchName | ResolveError::NoData => StreamErrorCode::NameNotFound,
        ResolveError::TimedOut => StreamErrorCode::TimedOut,
        ResolveError::Failed(_) => StreamErrorCode::Unreachable,
    };
    Refused::new(code, format!("{name}: {error}"))
}

/// Connects to the first address that accepts.
pub(crate) async fn connect(allowed: &[IpAddr], port: u16) -> Result<TcpStream, Refused> {
    let mut worst: Option<Refused> = None;
    let tries = allowed.len().min(TRIES_MAX);
    for (at, address) in allowed.iter().take(tries).enumerate() {
        let bound = if at + 1 == tries { CONNECT_TIMEOUT } else { ATTEMPT_TIMEOUT };
        let connected = timeout(bound, TcpStream::connect(SocketAddr::new(*address, port))).await;
        let refused = match connected {
            Ok(Ok(stream)) => match set_up(&stream) {
                Ok(()) => return Ok(stream),
                Err(error) => socket_refusal(&error),
            },
            Ok(Err(error)) => socket_refusal(&error),
            Err(_) => socket_refusal(&io::ErrorKind::TimedOut.into()),
        };
        if worst.as_ref().is_none_or(|worst| severity(worst) <= severity(&refused)) {
            worst = Some(refused);
        }
    }
    Err(worst.unwrap_or_else(|| Refused::new(StreamErrorCode::Unreachable, "no address to try")))
}

/// Ranks failures by how informative they are about the remote end.
fn severity(refused: &Refused) -> u8 {
    match refused.code {
        StreamErrorCode::ConnectionRefused => 3,
        StreamErrorCode::Limit => 2,
        StreamErrorCode::TimedOut => 1,
        _ => 0,
    }
}

fn set_up(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))
}

/// Returns a UDP socket connected to the first routable address.
pub(crate) async fn flow(allowed: &[IpAddr], port: u16) -> Result<UdpSocket, Refused> {
    let mut last = None;
    for address in allowed.iter().take(TRIES_MAX) {
        let any: SocketAddr = match address {
            IpAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
            IpAddr::V6(_) => ([0u16; 8], 0).into(),
        };
        let connected = async {
            let socket = UdpSocket::bind(any).await?;
            socket.connect(SocketAddr::new(*address, port)).await?;
            io::Result::Ok(socket)
        };
        match connected.await {
            Ok(socket) => return Ok(socket),
            Err(error) => last = Some(socket_refusal(&error)),
        }
    }
    Err(last.unwrap_or_else(|| Refused::new(StreamErrorCode::Unreachable, "no address to try")))
}

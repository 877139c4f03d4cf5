//! Egress: a sandbox's only access to the network. For each connection, UDP flow and lookup that a
//! guest requests, the node resolves the name, checks the resulting address and dials exactly that
//! address.
//!
//! The guest is untrusted: only a name or address and a port are taken from it, and its open
//! connections are limited. [`policy`] and [`proxy`] make the decisions and are pure; the other
//! modules do the I/O.

pub mod dial;
pub mod local_addresses;
pub mod lookup;
pub mod name;
pub mod policy;
pub mod proxy;
pub mod resolver;
pub mod rules;
pub mod special;
mod tcp;
mod udp;

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{
    EgressDecision, EgressOpen, EgressOpened, EgressProtocol, StreamError, StreamErrorCode,
    egress_open,
};
use towline_streams::{FrameReader, FrameWriter};

#[doc(hidden)]
pub use crate::compat::renamed::{own, understand};
use crate::feed::Feed;
use crate::gates::{Gates, Pass, Refused};
use crate::streams;
use dial::{Dialer, Target};
use local_addresses::LocalAddresses;
use name::TargetName;
use policy::{Decision, Policy};
use proxy::{EgressProxy, Route};
use resolver::Resolve;
use rules::OperatorRules;

/// Maximum TCP connections per sandbox, open or opening. A package manager uses a few dozen.
pub const TCP_MAX: usize = 512;
/// Maximum UDP flows per sandbox.
pub const UDP_MAX: usize = 256;
/// Maximum concurrent lookups per sandbox; further ones wait. It is far below the node's limit, so
/// one sandbox's slow lookups cannot block the others.
pub const LOOKUPS_MAX: usize = 16;

/// Egress state shared by all sandboxes of a node.
#[derive(Debug)]
pub struct Egress {
    dialer: Dialer,
    /// The descriptor budget of all sandboxes, which leaves the node agent some for itself.
    sockets: Arc<Semaphore>,
}

impl Egress {
    /// Creates the shared state. `sockets_max` limits the connections of all sandboxes together.
    pub fn new(
        rules: OperatorRules,
        own: LocalAddresses,
        resolver: Arc<dyn Resolve>,
        sockets_max: usize,
    ) -> Arc<Self> {
        Self::with_proxy(rules, own, resolver, sockets_max, EgressProxy::default())
    }

    /// Like [`Self::new`], for a node that may be behind an HTTP proxy.
    pub fn with_proxy(
        rules: OperatorRules,
        own: LocalAddresses,
        resolver: Arc<dyn Resolve>,
        sockets_max: usize,
        proxy: EgressProxy,
    ) -> Arc<Self> {
        let proxy_addresses = tokio::sync::Mutex::default();
        let sockets = Arc::new(Semaphore::new(sockets_max));
        Arc::new(Self { dialer: Dialer { rules, own, resolver, proxy, proxy_addresses }, sockets })
    }

    /// Adds control plane endpoints, which sandboxes must not reach.
    pub fn add_control_plane(&self, members: &[String]) {
        self.dialer.own.add_cluster(members);
    }

    /// Returns the egress handle of one sandbox.
    pub fn for_sandbox(
        self: &Arc<Self>,
        sandbox: SandboxId,
        policy: Policy,
        feed: Arc<Feed>,
        gates: Arc<Gates>,
    ) -> Arc<SandboxEgress> {
        Arc::new(SandboxEgress {
            node: Arc::clone(self),
            sandbox,
            policy,
            feed,
            gates,
            tcp: Arc::new(Semaphore::new(TCP_MAX)),
            udp: Arc::new(Semaphore::new(UDP_MAX)),
            lookups: Semaphore::new(LOOKUPS_MAX),
        })
    }
}

/// One sandbox's egress policy and limits.
#[derive(Debug)]
pub struct SandboxEgress {
    node: Arc<Egress>,
    sandbox: SandboxId,
    policy: Policy,
    feed: Arc<Feed>,
    gates: Arc<Gates>,
    tcp: Arc<Semaphore>,
    udp: Arc<Semaphore>,
    lookups: Semaphore,
}

/// Held while a connection is open.
#[derive(Debug)]
struct Permit {
    _sandbox: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

impl SandboxEgress {
    /// Serves a stream that began with `open`, until the stream or the sandbox ends.
    pub(crate) async fn serve<R, W>(
        &self,
        open: EgressOpen,
        reader: FrameReader<R>,
        mut writer: FrameWriter<W>,
    ) where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let pass = match self.gates.enter_running(self.sandbox) {
            Ok(pass) => pass,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };
        tokio::select! {
            () = self.connect(&open, &pass, reader, writer) => {}
            // Dropping the connection future resets both ends.
            () = pass.clone().revoked() => {}
        }
    }

    async fn connect<R, W>(
        &self,
        open: &EgressOpen,
        pass: &Pass,
        reader: FrameReader<R>,
        mut writer: FrameWriter<W>,
    ) where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let (protocol, target, port) = match parse_open(open) {
            Ok(understood) => understood,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };
        let permit = match self.permit(protocol) {
            Ok(permit) => permit,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };
        let wanted = (protocol, &target, port);
        match protocol {
            EgressProtocol::Udp => match self.flow(wanted).await {
                Ok(socket) => udp::relay(&socket, pass, reader, writer).await,
                Err(refused) => streams::refuse(&mut writer, &refused).await,
            },
            EgressProtocol::Tcp | EgressProtocol::Unspecified => {
                match self.connection(wanted).await {
                    Ok(upstream) => {
                        let ended = tcp::relay(upstream, pass, reader, writer).await;
                        tracing::debug!(sandbox = %self.sandbox, ?ended, "connection ended");
                    }
                    Err(refused) => streams::refuse(&mut writer, &refused).await,
                }
            }
        }
        drop(permit);
    }

    async fn connection(
        &self,
        wanted: (EgressProtocol, &Target, u16),
    ) -> Result<tcp::Upstream, Refused> {
        let (protocol, target, port) = wanted;
        let route = self.decide(wanted).await?;
        let error = match self.node.dialer.tunnel(&route.tunnels, port).await {
            None => return dial::connect(&route.direct, port).await.map(tcp::Upstream::new),
            Some(Ok(stream)) => return Ok(tcp::Upstream::new(stream)),
            Some(Err(error)) => error,
        };
        let direct = dial::connect(&route.direct, port);
        if let Ok(Ok(stream)) = tokio::time::timeout(dial::FALLBACK_TIMEOUT, direct).await {
            tracing::debug!(sandbox = %self.sandbox, %error, "connected without the proxy");
            return Ok(tcp::Upstream::new(stream));
        }
        let decision = Decision { allowed: false, rule: "proxy".into(), hint: error.to_string() };
        self.feed.egress(feed_decision(protocol, target, port, String::new(), &decision));
        let code = match error.is_transient() {
            true => StreamErrorCode::Unreachable,
            false => StreamErrorCode::Blocked,
        };
        Err(Refused::new(code, "the node's proxy did not open the connection"))
    }

    async fn flow(
        &self,
        wanted: (EgressProtocol, &Target, u16),
    ) -> Result<tokio::net::UdpSocket, Refused> {
        let route = self.decide(wanted).await?;
        dial::flow(&route.direct, wanted.2).await
    }

    /// Returns the route to an allowed destination, and records the decision in the feed.
    async fn decide(
        &self,
        (protocol, target, port): (EgressProtocol, &Target, u16),
    ) -> Result<Route, Refused> {
        let lookup = match target {
            Target::Name(_) => Some(self.lookups.acquire().await),
            Target::Address(_) => None,
        };
        let chosen = self.node.dialer.choose(self.policy, target, port, protocol).await?;
        drop(lookup);
        let record = |decision: &Decision, address: String| {
            self.feed.egress(feed_decision(protocol, target, port, address, decision));
        };
        let shown = |address: std::net::IpAddr| match target {
            Target::Name(_) => address.to_string(),
            Target::Address(_) => String::new(),
        };
        match chosen {
            dial::Verdict::Allowed(address, decision, route) => {
                record(&decision, address.map(shown).unwrap_or_default());
                Ok(route)
            }
            dial::Verdict::Blocked(address, decision) => {
                record(&decision, address.map(shown).unwrap_or_default());
                let message = format!("blocked by rule `{}`", decision.rule);
                Err(Refused::new(StreamErrorCode::Blocked, message))
            }
        }
    }

    fn permit(&self, protocol: EgressProtocol) -> Result<Permit, Refused> {
        let limit = |message: String| Refused::new(StreamErrorCode::Limit, message);
        let (own, max, what) = match protocol {
            EgressProtocol::Udp => (&self.udp, UDP_MAX, "datagram flows"),
            EgressProtocol::Tcp | EgressProtocol::Unspecified => {
                (&self.tcp, TCP_MAX, "connections")
            }
        };
        let sandbox = Arc::clone(own).try_acquire_owned().map_err(|_| {
            limit(format!("the sandbox has reached its limit of {max} open {what}"))
        })?;
        let node = Arc::clone(&self.node.sockets)
            .try_acquire_owned()
            .map_err(|_| limit("the node has reached its limit of sandbox connections".into()))?;
        Ok(Permit { _sandbox: sandbox, _node: node })
    }
}

fn feed_decision(
    protocol: EgressProtocol,
    target: &Target,
    port: u16,
    address: String,
    decision: &Decision,
) -> EgressDecision {
    EgressDecision {
        protocol: protocol.into(),
        target: target.to_string(),
        port: port.into(),
        address,
        allowed: decision.allowed,
        rule: decision.rule.clone(),
        hint: decision.hint.clone(),
        count: 1,
        ..Default::default()
    }
}

/// Validates a guest's request and returns its protocol, target and port.
pub fn parse_open(open: &EgressOpen) -> Result<(EgressProtocol, Target, u16), Refused> {
    let invalid = |message: String| Refused::new(StreamErrorCode::Invalid, message);
    let protocol = match open.protocol() {
        EgressProtocol::Unspecified => {
            return Err(invalid("the protocol is neither TCP nor UDP".into()));
        }
        protocol => protocol,
    };
    let port = u16::try_from(open.port).ok().filter(|port| *port != 0);
    let port = port.ok_or_else(|| invalid(format!("{} is not a port", open.port)))?;
    let target = match &open.target {
        Some(egress_open::Target::Name(name)) => {
            Target::Name(TargetName::parse(name).map_err(|error| invalid(error.to_string()))?)
        }
        Some(egress_open::Target::Address(bytes)) => Target::Address(
            address(bytes).ok_or_else(|| invalid("an address has 4 or 16 bytes".into()))?,
        ),
        None => return Err(invalid("the request has no target".into())),
    };
    Ok((protocol, target, port))
}

fn address(bytes: &[u8]) -> Option<std::net::IpAddr> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Some(four.into());
    }
    <[u8; 16]>::try_from(bytes).ok().map(Into::into)
}

/// Fuzz entry point: processes arbitrary bytes as a guest's egress request.
pub fn fuzz(bytes: &[u8]) {
    use prost::Message as _;
    if let Ok(open) = towline_proto::v1::LookupOpen::decode(bytes) {
        let _ = TargetName::parse(&open.name);
    }
    let Ok(open) = EgressOpen::decode(bytes) else { return };
    let Ok((protocol, Target::Address(address), port)) = parse_open(&open) else { return };
    let (rules, own) = (OperatorRules::default(), policy::OwnAddresses::default());
    let wanted = policy::Destination { name: None, address, port, protocol };
    let decision = policy::decide(Policy::Public, &rules, &own, wanted);
    let special = special::special(address).is_some();
    assert!(!(decision.allowed && special), "{address} is allowed");
    assert!(!policy::decide(Policy::None, &rules, &own, wanted).allowed);
}

/// Tells the guest that the connection is open.
async fn send_opened<W: AsyncWrite + Unpin>(writer: &mut FrameWriter<W>) -> std::io::Result<()> {
    writer.send(&Frame::message(FrameKind::EgressOpened, &EgressOpened {})).await
}

/// Converts a socket error to the refusal that the guest receives.
fn socket_refusal(error: &std::io::Error) -> Refused {
    use std::io::ErrorKind;
    let code = match error.kind() {
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => {
            StreamErrorCode::ConnectionRefused
        }
        ErrorKind::TimedOut => StreamErrorCode::TimedOut,
        _ if [Some(libc::EMFILE), Some(libc::ENFILE)].contains(&error.raw_os_error()) => {
            StreamErrorCode::Limit
        }
        // No route, a firewall, or an address family that this host lacks.
        _ => StreamErrorCode::Unreachable,
    };
    Refused::new(code, error.to_string())
}

fn error_frame(refused: &Refused) -> Frame {
    let error = StreamError { code: refused.code.into(), message: refused.message.clone() };
    Frame::message(FrameKind::Error, &error)
}

#[cfg(test)]
mod tests;

//! Connects a sandbox to its services, which are guests on the same node.
//!
//! The control plane records each service's owner, and a connection is identified by the guest link
//! that it arrives on, so no other sandbox can reach a service. No policy applies, because nothing
//! leaves the node. The services of a Compose file, which have no variables for their owner, also reach
//! each other.

use std::sync::{Arc, Weak};

use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite};
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::limits::FRAME_BODY_MAX;
use towline_proto::services;
use towline_proto::v1::exec_open::How;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    EgressOpen, EgressOpened, EgressProtocol, ExecOpen, LookupAnswer, SandboxSpec, ServiceSpec,
    StreamErrorCode, StreamOpen, TcpConnect, TcpOpen, egress_open, tcp_open,
};
use towline_streams::{
    DetachReason, FrameReader, FrameWriter, MemoryBudget, MuxRecv, MuxSend, Pipe, Priority, Socket,
};
use towline_system::random;

use super::{Guest, Guests};
use crate::egress::SandboxEgress;
use crate::gates::Refused;
use crate::streams;

/// Buffered bytes of one owner's connections above which their windows shrink.
const BUFFERED_MAX: usize = 16 << 20;

/// The services that one sandbox can reach.
#[derive(Debug)]
pub(crate) struct Siblings {
    guests: Weak<Guests>,
    egress: Arc<SandboxEgress>,
    /// The sandbox's owner, if it is a service of a Compose file.
    compose_owner: Option<SandboxId>,
    memory: Arc<MemoryBudget>,
}

impl Guests {
    /// Returns a sandbox's running services, oldest first.
    fn services_of(&self, owner: SandboxId) -> Vec<Arc<Guest>> {
        let guests = self.guests.lock();
        let owned = guests.values().filter(|guest| {
            guest.service.as_ref().is_some_and(|service| service.owner_id == owner.as_bytes())
        });
        owned.cloned().collect()
    }

    /// Gives a new command the variables of its sandbox's services, if they fit. The command's own
    /// take precedence, then those of the oldest service.
    pub(crate) fn add_service_variables(&self, sandbox: SandboxId, open: &mut StreamOpen) {
        let room = FRAME_BODY_MAX.saturating_sub(open.encoded_len());
        let Some(Kind::Exec(ExecOpen { how: Some(How::Start(start)), .. })) = &mut open.kind else {
            return;
        };

        let services = self.services_of(sandbox);
        let all = services.iter().rev().flat_map(|it| &it.service).flat_map(|it| &it.owner_env);
        let all: Vec<Vec<u8>> = all.map(|it| it.clone().into_bytes()).collect();
        // The bound includes each variable's encoding, and longer lengths around them.
        if all.iter().map(|it| it.len() + 16).sum::<usize>() <= room {
            start.env.splice(..0, all);
        }
    }
}

impl Siblings {
    pub(crate) fn new(
        guests: &Arc<Guests>,
        egress: &Arc<SandboxEgress>,
        spec: &SandboxSpec,
    ) -> Self {
        let guests = Arc::downgrade(guests);
        let egress = Arc::clone(egress);
        let service = spec.service.as_ref().filter(|service| is_of_compose_file(service));
        let compose_owner = service.and_then(|service| service.owner_id[..].try_into().ok());
        Self { guests, egress, compose_owner, memory: MemoryBudget::new(BUFFERED_MAX) }
    }

    /// Returns the running service with this host name.
    pub(super) fn find(&self, host: &str) -> Option<Arc<Guest>> {
        let name = services::name_of_host(host).or_else(|| services::name_of_label(host))?;
        let owner = self.compose_owner.unwrap_or_else(|| self.egress.sandbox());

        // A service reaches only those of its siblings that belong to the Compose file too.
        self.guests.upgrade()?.services_of(owner).into_iter().find(|guest| {
            let Some(service) = &guest.service else { return false };
            service.name == name && (self.compose_owner.is_none() || is_of_compose_file(service))
        })
    }

    /// Returns the service that a connection is for.
    pub(super) fn target(&self, open: &EgressOpen) -> Option<Arc<Guest>> {
        match open.target.as_ref()? {
            egress_open::Target::Name(host) => self.find(host),
            egress_open::Target::Address(_) => None,
        }
    }

    /// Carries a connection to a service until it ends.
    pub(super) async fn connect(
        &self,
        service: &Guest,
        open: &EgressOpen,
        reader: FrameReader<MuxRecv>,
        mut writer: FrameWriter<MuxSend>,
    ) {
        let dialled = async {
            Ok::<_, Refused>((self.egress.admit_to_service(open)?, dial(service, open).await?))
        };
        let (_permit, (mut from_service, mut to_service)) = match dialled.await {
            Ok(dialled) => dialled,
            Err(refused) => return streams::refuse(&mut writer, &refused).await,
        };

        // The service's guest speaks the protocol of a client's forwarded connection, so the node
        // acts as such a client.
        let pipe = Pipe::new(&self.memory);
        let Ok(attachment) = pipe.attach(0) else { return };
        // If the owner has gone, the pipe finds out and resets the service's side.
        let _ = writer.send_message(FrameKind::EgressOpened, &EgressOpened {}).await;

        let (from, first) = reader.into_parts();
        let from = tokio::io::AsyncReadExt::chain(std::io::Cursor::new(first), from);
        let carry = async {
            match pipe.carry(attachment, &mut from_service, &mut to_service).await {
                DetachReason::Complete | DetachReason::Reset => drop(to_service.finish().await),
                _ => pipe.abandon(),
            }
        };
        // A connection pool keeps idle connections open, so only their bytes count as use.
        let uses = &self.egress.access().uses;
        tokio::join!(pipe.local(Halves(uses.count(from), uses.count(writer.into_inner()))), carry);
    }
}

fn is_of_compose_file(service: &ServiceSpec) -> bool {
    service.owner_env.is_empty()
}

/// Answers a lookup of a service's name. The guest agent assigns the address.
pub(super) async fn answer_lookup(mut writer: FrameWriter<MuxSend>) {
    let answer = LookupAnswer { has_ipv4: true, ..LookupAnswer::default() };
    if writer.send_message(FrameKind::LookupAnswer, &answer).await.is_ok() {
        let _ = writer.finish().await;
    }
}

async fn dial(
    service: &Guest,
    open: &EgressOpen,
) -> Result<(FrameReader<MuxRecv>, FrameWriter<MuxSend>), Refused> {
    let port = open.port;
    let is_offered = service.service.as_ref().is_some_and(|it| it.ports.contains(&port));
    if !is_offered || open.protocol() != EgressProtocol::Tcp {
        return Err(refused(port));
    }

    let stream_id = random::<16>().map_err(|_| refused(port))?.to_vec();
    let how = Some(tcp_open::How::Connect(TcpConnect { port, ..TcpConnect::default() }));
    let kind = Some(Kind::Tcp(TcpOpen { stream_id, how }));
    let (send, recv) = service.open(Priority::Bulk).await?;
    let (mut reader, mut writer) = streams::framed(recv, send);
    let open = StreamOpen { kind, ..StreamOpen::default() };
    writer.send_message(FrameKind::Open, &open).await.map_err(|_| refused(port))?;

    match reader.next().await {
        Ok(Some(frame)) if frame.is(FrameKind::TcpConnected) => Ok((reader, writer)),
        _ => Err(refused(port)),
    }
}

fn refused(port: u32) -> Refused {
    let message = format!("the service accepts no connection on port {port}");
    Refused::new(StreamErrorCode::ConnectionRefused, message)
}

/// The owner's stream, as the local socket of a pipe.
struct Halves<R, W>(R, W);

impl<R: AsyncRead + Unpin + Send, W: AsyncWrite + Unpin + Send> Socket for Halves<R, W> {
    fn halves(
        &mut self,
    ) -> (impl AsyncRead + Unpin + Send + '_, impl AsyncWrite + Unpin + Send + '_) {
        (&mut self.0, &mut self.1)
    }

    /// Dropping an unfinished stream resets it.
    fn reset(self) {}
}

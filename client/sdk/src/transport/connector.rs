//! One stream, from a client's request to its end: who is meant, a ticket, a link, OPEN, and then
//! bytes both ways.
//!
//! A ticket that the node refuses is got anew, without the client noticing: until the node's first
//! frame, or [`EARLY_MAX`] bytes, what the client said is kept to be said again. OPEN may be sent
//! more than once therefore; everything that it opens is idempotent by its ids.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use towline_link::stream::{LinkStream, Priority, RESET_CANCELLED};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    GetSandboxRequest, ListNodesRequest, NodeState, OpenSandboxStream, StreamError,
    StreamErrorCode, StreamOpen, get_sandbox_request,
};
use towline_telemetry::trace;

use super::copy::{copy_both, is_gone};
use super::error::TransportError;
use super::links::{LinkLease, Links};
use super::tickets::{INTERACTIVE_RETRIES, Target, Ticket, Tickets};
use crate::network;
use crate::session::Session;

/// Bytes of a client that are kept until the node's first frame.
const EARLY_MAX: usize = 64 << 10;
/// Before each attempt with another ticket: the first refusal means that ours is of an older epoch,
/// the next ones that the node is starting and has not been told yet who signs tickets.
const TICKET_PAUSES: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_millis(1000),
];
/// Bound on opening a stream of a link that is up.
const OPEN_MAX: Duration = Duration::from_secs(5);
/// How long the control plane has to say where a node is, before that is also dialled where it was.
const HEAD_START: Duration = Duration::from_millis(250);

/// Opens streams to the nodes of one connector, caching connections and tickets.
#[derive(Debug)]
pub struct Connector {
    session: Arc<Session>,
    links: Arc<Links>,
    tickets: Arc<Tickets>,
}

/// A stream on which OPEN has been sent and nothing has been read.
#[derive(Debug)]
struct Dialled {
    stream: LinkStream,
    lease: LinkLease,
}

/// A stream that is open on the node and awaits [`Connector::forward`].
#[derive(Debug)]
pub struct PendingStream {
    target: Target,
    open: StreamOpen,
    dialled: Dialled,
}

impl PendingStream {
    /// Returns the id of the sandbox; `None` for an image store.
    pub fn sandbox_id(&self) -> Option<SandboxId> {
        match self.target {
            Target::Sandbox(id) => Some(id),
            Target::Images(_) => None,
        }
    }
}

impl Connector {
    /// Creates a connector. It connects to a node when the first stream is opened.
    pub fn new(session: Arc<Session>) -> Result<Self, TransportError> {
        let links = Arc::new(Links::new(Arc::clone(&session))?);
        let tickets = Arc::new(Tickets::new(Arc::clone(&session)));
        Ok(Self { session, links, tickets })
    }

    /// Returns the session with the control plane.
    pub fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Returns the number of connections to nodes.
    pub fn connections(&self) -> usize {
        self.links.count()
    }

    /// Closes all connections to nodes gracefully.
    pub async fn close(&self) {
        self.links.close().await;
    }

    /// Resolves the request's target, obtains a ticket and opens a stream to its node.
    pub async fn open(&self, request: OpenSandboxStream) -> Result<PendingStream, TransportError> {
        let target = target(self, &request).await?;
        let open = request
            .open
            .ok_or_else(|| TransportError::invalid("the request has no stream kind"))?;
        let dialled = dial(self, target, &open, false).await?;
        Ok(PendingStream { target, open, dialled })
    }

    /// Forwards bytes between `client` and the node until the stream ends. `early` holds the bytes
    /// that were already read from `client`.
    pub async fn forward(&self, pending: PendingStream, client: &mut UnixStream, early: BytesMut) {
        let PendingStream { target, open, dialled } = pending;
        if let Err(failure) = Box::pin(carry(self, client, target, &open, dialled, early)).await {
            tracing::debug!(error = %failure, ?target, "stream broke");
            // After a transient failure the client only sees the stream end, and reopens it.
            if !failure.retry {
                let error = StreamError { code: failure.code.into(), message: failure.message };
                let _ =
                    client.write_all(&Frame::message(FrameKind::Error, &error).to_bytes()).await;
            }
        }
    }

    /// Opens a raw QUIC stream to a sandbox, with a new ticket if `refresh` is set. The lease keeps the
    /// connection open and must live as long as the stream.
    pub async fn open_raw(
        &self,
        sandbox: SandboxId,
        open: &StreamOpen,
        refresh: bool,
    ) -> Result<(LinkStream, LinkLease), TransportError> {
        let target = Target::Sandbox(sandbox);
        if refresh {
            self.tickets.forget(target);
        }
        let dialled = dial(self, target, open, refresh).await?;
        Ok((dialled.stream, dialled.lease))
    }
}

/// Carries the stream from OPEN to its end.
async fn carry(
    connector: &Connector,
    client: &mut UnixStream,
    target: Target,
    open: &StreamOpen,
    mut dialled: Dialled,
    mut early: BytesMut,
) -> Result<(), TransportError> {
    if !early.is_empty() {
        write(&mut dialled, &early).await?;
    }
    let mut finished = false;
    let mut pauses = TICKET_PAUSES.iter();
    let first = loop {
        match first_frame(client, &mut dialled, &mut early, &mut finished).await {
            First::Frame(frame) if is_refusal(&frame, StreamErrorCode::Ticket) => {
                let Some(pause) = pauses.next() else { break Some(frame) };
                tracing::debug!(?target, "ticket refused, trying a new one");
                tokio::time::sleep(*pause).await;
                connector.tickets.forget(target);
                dialled = dial(connector, target, open, true).await?;
                write(&mut dialled, &early).await?;
                if finished {
                    dialled.stream.writer.finish().await.map_err(link_broke)?;
                }
            }
            First::Frame(frame) => {
                if is_refusal(&frame, StreamErrorCode::NotRunning) {
                    // It may have gone to another node: whoever tries again is told where it is.
                    connector.tickets.forget(target);
                }
                break Some(frame);
            }
            First::Undecided => break None,
            First::Ended => return Ok(()),
            First::ClientGone => {
                dialled.stream.reset(RESET_CANCELLED);
                return Ok(());
            }
        }
    };
    drop(early);
    let (receive, rest, send) = dialled.stream.into_io();
    let mut head = first.map(|frame| BytesMut::from(&frame.to_bytes()[..])).unwrap_or_default();
    head.extend_from_slice(&rest);
    client.write_all(&head).await.map_err(link_broke)?;
    // From here on errors are the stream's own: both ends see it break and take it up again.
    copy_both(client, receive, send).await.map_err(link_broke)
}

/// Finds out who is meant.
async fn target(connector: &Connector, open: &OpenSandboxStream) -> Result<Target, TransportError> {
    let kind = open.open.as_ref().and_then(|open| open.kind.as_ref());
    if !open.sandbox_id.is_empty() {
        let id = SandboxId::try_from(open.sandbox_id.as_slice())
            .map_err(|e| TransportError::invalid(e.to_string()))?;
        return Ok(Target::Sandbox(id));
    }
    if !open.sandbox_name.is_empty() {
        return named(connector, &open.sandbox_name).await.map(Target::Sandbox);
    }
    if !open.node_id.is_empty() {
        let id = NodeId::try_from(open.node_id.as_slice())
            .map_err(|e| TransportError::invalid(e.to_string()))?;
        return Ok(Target::Images(id));
    }
    match kind {
        Some(
            Kind::ImageImport(_) | Kind::ImagePull(_) | Kind::ImageExport(_) | Kind::ImagePush(_),
        ) => any_node(connector).await.map(Target::Images),
        _ => Err(TransportError::invalid("the request names neither a sandbox nor a node")),
    }
}

async fn named(connector: &Connector, name: &str) -> Result<SandboxId, TransportError> {
    let which = Some(get_sandbox_request::Which::Name(name.to_owned()));
    let request = GetSandboxRequest { which };
    let sandbox = connector
        .session
        .call_within(INTERACTIVE_RETRIES, |mut client| {
            let request = request.clone();
            async move { client.get_sandbox(request).await }
        })
        .await
        .map_err(|e| control_plane(connector, e))?;
    SandboxId::try_from(sandbox.id.as_slice()).map_err(|e| {
        TransportError::new(StreamErrorCode::Internal, format!("sandbox `{name}` has no id: {e}"))
    })
}

async fn any_node(connector: &Connector) -> Result<NodeId, TransportError> {
    let nodes = connector
        .session
        .call_within(INTERACTIVE_RETRIES, |mut client| async move {
            client.list_nodes(ListNodesRequest {}).await
        })
        .await
        .map_err(|e| control_plane(connector, e))?
        .nodes;
    let ready = nodes.iter().find(|node| node.state() == NodeState::Ready);
    let node = ready.ok_or_else(|| {
        TransportError::passing(format!("none of the cluster's {} nodes is ready", nodes.len()))
            .hint("tow node ls")
    })?;
    NodeId::try_from(node.id.as_slice())
        .map_err(|e| TransportError::new(StreamErrorCode::Internal, e.to_string()))
}

fn control_plane(connector: &Connector, error: towline_rpc::status::RpcError) -> TransportError {
    TransportError::from_control_plane(&connector.session.context().endpoint, error)
}

/// Opens the stream and says OPEN. A kept ticket is used at once only over a link that is up already.
async fn dial(
    connector: &Connector,
    target: Target,
    open: &StreamOpen,
    anew: bool,
) -> Result<Dialled, TransportError> {
    let kept = if anew { None } else { connector.tickets.kept(target) };
    if let Some(ticket) = &kept
        && let Some(lease) = connector.links.existing(ticket.node, &ticket.endpoint).await
    {
        match say_open(lease, ticket, open).await {
            Ok(dialled) => return Ok(dialled),
            Err(error) => tracing::debug!(%error, ?target, "kept link is of no use"),
        }
    }
    let (lease, ticket) = Box::pin(find_way(connector, target, kept)).await?;
    say_open(lease, &ticket, open).await
}

/// A link to where the control plane says now that the target is. While that says nothing, the node is dialled
/// where it was: its answer is the first sign of a network that is back.
async fn find_way(
    connector: &Connector,
    target: Target,
    kept: Option<Ticket>,
) -> Result<(LinkLease, Ticket), TransportError> {
    let link = |ticket: Ticket| async move {
        let lease = connector.links.get(ticket.node, &ticket.endpoint, &ticket.name).await?;
        Ok::<_, TransportError>((lease, ticket))
    };
    let ask = || network::insist(move || connector.tickets.fetch(target));
    let Some(last) = connector.tickets.last(target) else { return link(ask().await?).await };
    let mut asking = pin!(ask());
    let mut as_before = Box::pin(async {
        network::pause(HEAD_START).await;
        let (lease, _) = link(last).await?;
        match kept {
            // Without a control plane a ticket is good as long as it says.
            Some(kept) => Ok((lease, kept)),
            None => link(ask().await?).await,
        }
    });
    let ticket = tokio::select! {
        asked = &mut asking => match asked {
            Err(failure) if failure.retry => return as_before.await,
            asked => asked?,
        },
        found = &mut as_before => match found {
            Ok(found) => return Ok(found),
            Err(_) => asking.await?,
        },
    };
    // It has the turn to dial that node.
    drop(as_before);
    link(ticket).await
}

async fn say_open(
    lease: LinkLease,
    ticket: &Ticket,
    open: &StreamOpen,
) -> Result<Dialled, TransportError> {
    let priority = Priority::of(open.kind.as_ref());
    let stream = timeout(OPEN_MAX, lease.connection.open(priority))
        .await
        .map_err(|_| TransportError::passing("the link has as many streams as the node allows"))?;
    let mut stream = stream.map_err(link_broke)?;
    // A client that brings a ticket of its own wants that one used: ours is of another kind.
    let signed = if open.ticket.is_empty() { &ticket.signed } else { &open.ticket };
    let traceparent = trace::traceparent();
    let open = StreamOpen { ticket: signed.clone(), traceparent, ..open.clone() };
    stream.writer.send_message(FrameKind::Open, &open).await.map_err(link_broke)?;
    Ok(Dialled { stream, lease })
}

async fn write(dialled: &mut Dialled, bytes: &[u8]) -> Result<(), TransportError> {
    dialled.stream.writer.get_mut().write_all(bytes).await.map_err(link_broke)
}

enum First {
    /// The node's first frame.
    Frame(Frame),
    /// The client has said so much that it cannot be said again.
    Undecided,
    /// The stream ended or broke without a frame.
    Ended,
    /// The client does not wait any more.
    ClientGone,
}

/// Waits for the node's first frame and passes on what the client says meanwhile.
async fn first_frame(
    client: &mut UnixStream,
    dialled: &mut Dialled,
    early: &mut BytesMut,
    finished: &mut bool,
) -> First {
    let LinkStream { reader, writer } = &mut dialled.stream;
    loop {
        let before = early.len();
        if before >= EARLY_MAX {
            return First::Undecided;
        }
        early.reserve(EARLY_MAX / 4);
        // Both branches are cancel-safe.
        tokio::select! {
            frame = reader.next() => return match frame {
                Ok(Some(frame)) => First::Frame(frame),
                Ok(None) | Err(_) => First::Ended,
            },
            read = client.read_buf(early), if !*finished => match read {
                Ok(0) if is_gone(client) => return First::ClientGone,
                Ok(0) => {
                    *finished = true;
                    let _ = writer.finish().await;
                }
                // A node that stopped listening has said why: the reader will tell.
                Ok(_) => { let _ = writer.get_mut().write_all(&early[before..]).await; }
                Err(_) => return First::ClientGone,
            },
        }
    }
}

fn is_refusal(frame: &Frame, code: StreamErrorCode) -> bool {
    frame.is(FrameKind::Error)
        && frame.decode::<StreamError>().is_ok_and(|error| error.code() == code)
}

fn link_broke(error: std::io::Error) -> TransportError {
    TransportError::passing(format!("the link to the node broke: {error}"))
}

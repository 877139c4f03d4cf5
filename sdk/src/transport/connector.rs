//! Opens a stream to a node and forwards it: resolves the target, obtains a ticket, connects, sends
//! OPEN and copies bytes in both directions.
//!
//! A rejected ticket is replaced transparently. The client's bytes are buffered for replay until
//! the node's first frame arrives, up to [`REPLAY_BYTES_MAX`]. OPEN may therefore be sent more than
//! once; the ids in it make every operation idempotent. A stream that is a use of a sleeping sandbox
//! is replayed in the same way, after a wake.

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
use towline_proto::sleep::is_use;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    GetSandboxRequest, ListNodesRequest, NodeState, OpenSandboxStream, StreamError,
    StreamErrorCode, StreamOpen, get_sandbox_request,
};
use towline_system::socket::is_disconnected;
use towline_telemetry::trace;

use super::copy::copy_both;
use super::error::TransportError;
use super::links::{LinkLease, Links};
use super::tickets::{INTERACTIVE_RETRIES, Purpose, StreamDestination, Ticket, Tickets};
use super::wake::{self, WAKES_MAX};
use crate::network;
use crate::session::Session;

/// Maximum number of client bytes buffered for replay.
const REPLAY_BYTES_MAX: usize = 64 << 10;
/// Delays before each retry with a new ticket. The first rejection usually means that the ticket
/// has an old epoch. Later ones mean that the node is starting and lacks the ticket signing keys.
const TICKET_RETRY_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_millis(1000),
];
/// Timeout for opening a stream on an established connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for the control plane before also dialling the node's last known address.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Time for which a full replay buffer waits to learn whether its sandbox sleeps.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens streams to the nodes of one cluster, caching connections and tickets.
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
    /// Whether the ticket came from the cache, and so may name a node that the sandbox has left.
    is_cached: bool,
}

/// A stream that is open on the node and awaits [`Connector::forward`].
#[derive(Debug)]
pub struct PendingStream {
    target: StreamDestination,
    open: StreamOpen,
    dialled: Dialled,
}

impl PendingStream {
    /// Returns the id of the sandbox; `None` for an image store.
    pub fn sandbox_id(&self) -> Option<SandboxId> {
        match self.target {
            StreamDestination::Sandbox(id) => Some(id),
            StreamDestination::Images(_) => None,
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
        if let Err(failure) = forward_stream(self, client, target, &open, dialled, early).await {
            tracing::debug!(error = %failure, ?target, "stream broke");
            // After a transient failure the client only sees the stream end, and reopens it.
            if !failure.retry {
                let error = StreamError { code: failure.code.into(), message: failure.message };
                let _ =
                    client.write_all(&Frame::message(FrameKind::Error, &error).to_bytes()).await;
            }
        }
    }

    /// Opens a raw QUIC stream to a sandbox, with a new ticket if `refresh` is set. The lease keeps
    /// the connection open and must live as long as the stream. Nothing is read, so the caller has to
    /// [`wake`](Self::wake) a sandbox that refuses it.
    pub async fn open_raw(
        &self,
        sandbox: SandboxId,
        open: &StreamOpen,
        refresh: bool,
    ) -> Result<(LinkStream, LinkLease), TransportError> {
        let target = StreamDestination::Sandbox(sandbox);
        if refresh {
            self.tickets.forget(target);
        }
        let dialled = dial(self, target, open, refresh).await?;
        Ok((dialled.stream, dialled.lease))
    }

    /// Wakes a sandbox that has refused a stream with `NOT_RUNNING`, and waits until it runs. Returns
    /// whether to open the stream again, which a caller does at most [`WAKES_MAX`] times.
    ///
    /// The error has the code `LIMIT` if the node or the quota has no room for the sandbox.
    pub async fn wake(&self, sandbox: SandboxId) -> Result<bool, TransportError> {
        match wake::record(&self.session, sandbox).await {
            Some(record) => wake::wake(&self.session, &record).await,
            None => Ok(false),
        }
    }
}

/// Forwards the stream until it ends, retrying if the node rejects the ticket or no longer has the
/// sandbox, or the sandbox sleeps.
async fn forward_stream(
    connector: &Connector,
    client: &mut UnixStream,
    target: StreamDestination,
    open: &StreamOpen,
    mut dialled: Dialled,
    mut early: BytesMut,
) -> Result<(), TransportError> {
    if !early.is_empty() {
        write(&mut dialled, &early).await?;
    }

    // Until the node's first frame arrives, the stream can still be replayed on a new one. `early`
    // keeps all of the client's bytes for that.
    let mut is_client_finished = false;
    let mut delays = TICKET_RETRY_DELAYS.iter();
    let mut wakes = 0;
    let first = loop {
        let response = first_frame(client, &mut dialled, &mut early, &mut is_client_finished).await;
        let is_woken = match target {
            StreamDestination::Sandbox(sandbox)
                if wakes < WAKES_MAX && is_use(open.kind.as_ref()) =>
            {
                wake_after(connector, sandbox, &response).await?
            }
            _ => false,
        };

        match response {
            _ if is_woken => {
                wakes += 1;
                dialled.stream.reset(RESET_CANCELLED);
                connector.tickets.forget(target);
                dialled = dial(connector, target, open, true).await?;
            }
            FirstResponse::Frame(frame) if is_refusal(&frame, StreamErrorCode::Ticket) => {
                let Some(delay) = delays.next() else { break Some(frame) };
                tracing::debug!(?target, "ticket refused, trying a new one");
                tokio::time::sleep(*delay).await;
                connector.tickets.forget(target);
                dialled = dial(connector, target, open, true).await?;
            }
            FirstResponse::Frame(frame) if is_refusal(&frame, StreamErrorCode::NotRunning) => {
                // The sandbox may have moved to another node.
                connector.tickets.forget(target);
                if !dialled.is_cached {
                    break Some(frame);
                }
                let Ok(again) = dial(connector, target, open, true).await else {
                    break Some(frame);
                };
                dialled = again;
            }
            FirstResponse::Frame(frame) => break Some(frame),
            FirstResponse::BufferFull => break None,
            FirstResponse::Ended => return Ok(()),
            FirstResponse::ClientGone => {
                dialled.stream.reset(RESET_CANCELLED);
                return Ok(());
            }
        }

        // Replay what the client has sent on the new stream.
        write(&mut dialled, &early).await?;
        if is_client_finished {
            dialled.stream.writer.finish().await.map_err(connection_lost)?;
        }
    };

    drop(early);
    let (receive, rest, send) = dialled.stream.into_io();
    let mut head = first.map(|frame| BytesMut::from(&frame.to_bytes()[..])).unwrap_or_default();
    head.extend_from_slice(&rest);
    client.write_all(&head).await.map_err(connection_lost)?;
    // No replay from this point: both ends see a broken stream and resume it themselves.
    copy_both(client, receive, send).await.map_err(connection_lost)
}

/// Wakes a sandbox if its sleep explains the node's response. Returns whether to replay the stream.
async fn wake_after(
    connector: &Connector,
    sandbox: SandboxId,
    response: &FirstResponse,
) -> Result<bool, TransportError> {
    match response {
        FirstResponse::Frame(frame) if is_refusal(frame, StreamErrorCode::NotRunning) => {
            connector.wake(sandbox).await
        }
        // A guest answers an upload only at its end, and a refusal would arrive too late for a replay.
        FirstResponse::BufferFull => {
            let record = timeout(RECORD_TIMEOUT, wake::record(&connector.session, sandbox)).await;
            match record.ok().flatten().filter(|record| wake::is_awaited(record)) {
                Some(record) => wake::wake(&connector.session, &record).await,
                None => Ok(false),
            }
        }
        _ => Ok(false),
    }
}

/// Resolves the sandbox or image store that a request addresses.
async fn target(
    connector: &Connector,
    open: &OpenSandboxStream,
) -> Result<StreamDestination, TransportError> {
    let kind = open.open.as_ref().and_then(|open| open.kind.as_ref());
    if !open.sandbox_id.is_empty() {
        let id = SandboxId::try_from(open.sandbox_id.as_slice())
            .map_err(|e| TransportError::invalid(e.to_string()))?;
        return Ok(StreamDestination::Sandbox(id));
    }

    if !open.sandbox_name.is_empty() {
        return sandbox_by_name(connector, &open.sandbox_name)
            .await
            .map(StreamDestination::Sandbox);
    }

    if !open.node_id.is_empty() {
        let id = NodeId::try_from(open.node_id.as_slice())
            .map_err(|e| TransportError::invalid(e.to_string()))?;
        return Ok(StreamDestination::Images(id));
    }

    match kind {
        Some(
            Kind::ImageImport(_)
            | Kind::ImagePull(_)
            | Kind::ImageExport(_)
            | Kind::ImagePush(_)
            | Kind::Scan(_)
            | Kind::Attestations(_),
        ) => any_node(connector).await.map(StreamDestination::Images),
        _ => Err(TransportError::invalid("the request names neither a sandbox nor a node")),
    }
}

async fn sandbox_by_name(connector: &Connector, name: &str) -> Result<SandboxId, TransportError> {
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
    let ready = nodes.iter().filter(|node| node.state() == NodeState::Ready && !node.released);
    let node = ready.min_by_key(|node| node.disk_pressure).ok_or_else(|| {
        TransportError::transient(format!("none of the cluster's {} nodes is ready", nodes.len()))
            .hint("tow node ls")
    })?;
    NodeId::try_from(node.id.as_slice())
        .map_err(|e| TransportError::new(StreamErrorCode::Internal, e.to_string()))
}

fn control_plane(connector: &Connector, error: towline_rpc::status::RpcError) -> TransportError {
    TransportError::from_control_plane(&connector.session.context().endpoint, error)
}

/// Opens a stream and sends OPEN. A cached ticket skips the control plane only if the connection to
/// its node is already established.
async fn dial(
    connector: &Connector,
    target: StreamDestination,
    open: &StreamOpen,
    refresh: bool,
) -> Result<Dialled, TransportError> {
    let purpose = towline_proto::purpose::of(open.kind.as_ref());
    let cached = if refresh { None } else { connector.tickets.cached(target, purpose) };
    if let Some(ticket) = &cached
        && let Some(lease) = connector.links.existing(ticket.node, &ticket.endpoint).await
    {
        match send_open(lease, ticket, open).await {
            Ok(dialled) => return Ok(Dialled { is_cached: true, ..dialled }),
            Err(error) => tracing::debug!(%error, ?target, "cached connection is unusable"),
        }
    }

    let (lease, ticket) = connect(connector, target, purpose, cached).await?;
    send_open(lease, &ticket, open).await
}

/// Fetches a ticket and connects to the node that it names.
///
/// If the control plane is slow, the node's last known address is dialled concurrently. After an
/// outage, the node's response may be the first sign that the network is back.
async fn connect(
    connector: &Connector,
    target: StreamDestination,
    purpose: Purpose,
    cached: Option<Ticket>,
) -> Result<(LinkLease, Ticket), TransportError> {
    let Some(last) = connector.tickets.last(target, purpose) else {
        return link(connector, fetch_ticket(connector, target, purpose).await?).await;
    };

    let mut fetching = pin!(fetch_ticket(connector, target, purpose));
    let mut fallback = Box::pin(async {
        network::pause(HEDGE_DELAY).await;
        let (lease, _) = link(connector, last).await?;
        match cached {
            // The cached ticket is valid until it expires, even without a control plane.
            Some(cached) => Ok((lease, cached)),
            None => link(connector, fetch_ticket(connector, target, purpose).await?).await,
        }
    });

    let ticket = tokio::select! {
        fetched = &mut fetching => match fetched {
            Err(failure) if failure.retry => return fallback.await,
            fetched => fetched?,
        },
        linked = &mut fallback => match linked {
            Ok(linked) => return Ok(linked),
            Err(_) => fetching.await?,
        },
    };

    // The fallback may have locked the connection's slot, which `link` needs. Dropping it unlocks that.
    drop(fallback);
    link(connector, ticket).await
}

/// Returns a link to the node that a ticket names, together with the ticket.
async fn link(
    connector: &Connector,
    ticket: Ticket,
) -> Result<(LinkLease, Ticket), TransportError> {
    let lease = connector.links.get(ticket.node, &ticket.endpoint, &ticket.name).await?;
    Ok((lease, ticket))
}

fn fetch_ticket(
    connector: &Connector,
    target: StreamDestination,
    purpose: Purpose,
) -> impl Future<Output = Result<Ticket, TransportError>> {
    network::race_on_change(move || connector.tickets.fetch(target, purpose))
}

async fn send_open(
    lease: LinkLease,
    ticket: &Ticket,
    open: &StreamOpen,
) -> Result<Dialled, TransportError> {
    let priority = Priority::of(open.kind.as_ref());
    let stream = timeout(OPEN_TIMEOUT, lease.connection.open(priority)).await.map_err(|_| {
        TransportError::transient("the node's limit of streams per connection is reached")
    })?;
    let mut stream = stream.map_err(connection_lost)?;

    // A ticket supplied by the client takes precedence: it is of a different kind.
    let signed = if open.ticket.is_empty() { &ticket.signed } else { &open.ticket };
    let traceparent = trace::traceparent();
    let open = StreamOpen { ticket: signed.clone(), traceparent, ..open.clone() };
    stream.writer.send_message(FrameKind::Open, &open).await.map_err(connection_lost)?;
    Ok(Dialled { stream, lease, is_cached: false })
}

async fn write(dialled: &mut Dialled, bytes: &[u8]) -> Result<(), TransportError> {
    dialled.stream.writer.get_mut().write_all(bytes).await.map_err(connection_lost)
}

enum FirstResponse {
    /// The node's first frame.
    Frame(Frame),
    /// The replay buffer filled up before the node responded.
    BufferFull,
    /// The stream ended or broke without a frame.
    Ended,
    /// The client disconnected.
    ClientGone,
}

/// Waits for the node's first frame while forwarding and buffering the client's bytes.
async fn first_frame(
    client: &mut UnixStream,
    dialled: &mut Dialled,
    early: &mut BytesMut,
    finished: &mut bool,
) -> FirstResponse {
    let LinkStream { reader, writer } = &mut dialled.stream;
    loop {
        let before = early.len();
        if before >= REPLAY_BYTES_MAX {
            return FirstResponse::BufferFull;
        }
        early.reserve(REPLAY_BYTES_MAX / 4);

        // Both branches are cancel-safe.
        tokio::select! {
            frame = reader.next() => return match frame {
                Ok(Some(frame)) => FirstResponse::Frame(frame),
                Ok(None) | Err(_) => FirstResponse::Ended,
            },
            read = client.read_buf(early), if !*finished => match read {
                Ok(0) if is_disconnected(&*client) => return FirstResponse::ClientGone,
                Ok(0) => {
                    *finished = true;
                    let _ = writer.finish().await;
                }
                // If the node stopped reading, its error frame arrives on the reader.
                Ok(_) => { let _ = writer.get_mut().write_all(&early[before..]).await; }
                Err(_) => return FirstResponse::ClientGone,
            },
        }
    }
}

fn is_refusal(frame: &Frame, code: StreamErrorCode) -> bool {
    frame.is(FrameKind::Error)
        && frame.decode::<StreamError>().is_ok_and(|error| error.code() == code)
}

fn connection_lost(error: std::io::Error) -> TransportError {
    TransportError::transient(format!("lost the connection to the node: {error}"))
}

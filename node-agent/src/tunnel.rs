//! The node's end of the link: admits each client stream by its ticket, then splices it to the
//! guest.
//!
//! A stream's first frame carries the ticket, which the guest never sees. Streams that do not
//! involve the guest are served by the node: pings, feeds, stored logs, image transfers, and the
//! chunk store's part of a folder sync.

mod answers;
mod caches;
pub mod chunks;
mod commands;
mod owners;
mod stalled;
pub(crate) mod stopped;
mod traffic;
mod transit;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use towline_images::Collected;
use towline_link::endpoint::{CLOSE_REFUSED, LinkConnection, LinkServer};
use towline_link::stream::{LinkStream, Priority};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::sleep;
use towline_proto::v1::image_ref::Source;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{ImagesCollected, LayerOpen, NodeRegistered, StreamErrorCode, StreamOpen};
use towline_rpc::identity::Role;
use towline_rpc::revoked::{self, Revoked};
use towline_rpc::ticket::{
    CheckedTicket, TicketContext, TicketTarget, TicketVerifier, keep_digest,
};
use towline_system::time::unix_time;
use towline_telemetry::trace::{self, Span};

use self::answers::{answer_from_disk, relay};
use crate::access::{Accesses, requests};
use crate::checkpoint::Checkpoints;
use crate::feed::{self, Feeds};
use crate::gates::{Gates, Refused};
use crate::guest::{Guests, log};
use crate::image::access::ImageAccess;
use crate::image::attestations::Attestations;
use crate::image::peers::Peers;
use crate::image::pull::Pulls;
use crate::image::push::Pushes;
use crate::image::save::{self, Saves};
use crate::image::{Images, export, import};
use crate::store::Store;
use crate::streams;
use crate::tunnel::chunks::Chunks;
use stalled::Stalled;
use traffic::Traffic;

pub use traffic::Bytes;

/// Maximum concurrent client connections.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum concurrent imports. Each unpacks on all CPUs.
const IMPORTS_MAX: usize = 2;
/// Maximum concurrent exports. Each reads from disk as fast as its client receives.
const EXPORTS_MAX: usize = 8;
/// Time that a stream waits for a new node's first registration.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's identity and the keys for verifying tickets.
#[derive(Debug)]
struct Authority {
    node: NodeId,
    cluster_id: String,
    verifier: TicketVerifier,
}

/// The server for clients' streams.
#[derive(Debug)]
pub struct Tunnel {
    gates: Arc<Gates>,
    guests: Arc<Guests>,
    images: Arc<Images>,
    feeds: Arc<Feeds>,
    authority: watch::Sender<Option<Arc<Authority>>>,
    revoked: watch::Sender<Revoked>,
    access: OnceLock<Arc<Accesses>>,
    checkpoints: OnceLock<Arc<Checkpoints>>,
    file_guests: OnceLock<Arc<dyn stopped::FileGuests>>,
    transfers: transit::Transfers,
    carried: Traffic,
    imports: Arc<Semaphore>,
    pulls: Pulls,
    saves: Saves,
    sandboxes: Arc<Store>,
    chunks: Option<Chunks>,
    exports: Semaphore,
    pushes: Pushes,
    attestations: Attestations,
    peers: Arc<Peers>,
}

impl Tunnel {
    /// Creates a tunnel. It admits no stream until [`Tunnel::registered`] provides the ticket keys.
    pub fn new(
        gates: Arc<Gates>,
        guests: Arc<Guests>,
        images: Arc<Images>,
        feeds: Arc<Feeds>,
        sandboxes: Arc<Store>,
        chunks: Option<Chunks>,
        peers: Arc<Peers>,
    ) -> Arc<Self> {
        let imports = Arc::new(Semaphore::new(IMPORTS_MAX));
        let pulls = Pulls::new(&images, Arc::clone(&imports));
        let exports = Semaphore::new(EXPORTS_MAX);
        let pushes = Pushes::new(&images);
        let saves = Saves::new(images.store().clone());
        let authority = watch::Sender::default();

        Arc::new(Self {
            attestations: Attestations::new(Arc::clone(&images)),
            gates,
            guests,
            images,
            feeds,
            authority,
            revoked: watch::Sender::default(),
            access: OnceLock::new(),
            checkpoints: OnceLock::new(),
            file_guests: OnceLock::new(),
            transfers: transit::Transfers::default(),
            carried: Traffic::default(),
            imports,
            pulls,
            exports,
            pushes,
            saves,
            sandboxes,
            chunks,
            peers,
        })
    }

    /// Applies the control plane's registration response.
    pub fn registered(&self, registered: &NodeRegistered) {
        let Ok(node) = NodeId::try_from(&registered.node_id[..]) else { return };
        let authority = Authority {
            node,
            cluster_id: registered.cluster_id.clone(),
            verifier: TicketVerifier::new(&registered.ticket_keys),
        };
        self.authority.send_replace(Some(Arc::new(authority)));
    }

    /// Sets the node's checkpoints. Only the first call has an effect.
    pub(crate) fn serve_checkpoints(&self, checkpoints: Arc<Checkpoints>) {
        let _ = self.checkpoints.set(checkpoints);
    }

    /// Returns the sender for the list of revoked identities.
    pub fn revoked(&self) -> watch::Sender<Revoked> {
        self.revoked.clone()
    }

    /// Returns the total traffic of all links.
    pub fn carried(&self) -> Bytes {
        self.carried.bytes()
    }

    /// Accepts connections until the server is closed.
    pub async fn serve(self: Arc<Self>, server: Arc<LinkServer>) {
        let mut connections = JoinSet::new();
        while let Some(handshake) = server.accept().await {
            // Reap the connections that have ended, so that only open ones count towards the limit.
            while connections.try_join_next().is_some() {}
            if connections.len() >= CONNECTIONS_MAX {
                tracing::warn!(CONNECTIONS_MAX, "too many clients connected, refusing one");
                continue;
            }
            let tunnel = Arc::clone(&self);
            connections.spawn(async move {
                match handshake.finish().await {
                    Ok(connection) => tunnel.until_revoked(connection).await,
                    Err(error) => tracing::debug!(%error, "link handshake failed"),
                }
            });
        }
    }

    /// Serves a client until it disconnects or is revoked. Ticket checks alone would not end
    /// streams that are already open.
    async fn until_revoked(self: Arc<Self>, connection: LinkConnection) {
        let revocations = self.revoked.subscribe();
        let laptop = connection.clone();
        tokio::select! {
            biased;
            () = revoked::wait_until_revoked(revocations, laptop.peer()) => {
                let identity = laptop.peer().identity.as_ref().map(ToString::to_string);
                tracing::info!(?identity, "link closed: the client was revoked");
                laptop.close(CLOSE_REFUSED, "this identity was revoked");
            }
            () = self.connection(connection) => {}
        }
    }

    async fn connection(self: Arc<Self>, connection: LinkConnection) {
        let address = connection.peer().address;
        let identity = connection.peer().identity.as_ref().map(ToString::to_string);
        tracing::debug!(?address, ?identity, "client connected");
        let _counted = self.carried.count(connection.clone());
        // The transport limits the number of concurrent streams.
        let mut open = JoinSet::new();
        let stalled = Stalled::default();
        while let Ok(stream) = connection.accept().await {
            while open.try_join_next().is_some() {}
            let tunnel = Arc::clone(&self);
            let connection = connection.clone();
            let stalled = stalled.clone();
            open.spawn(async move { tunnel.stream(&connection, stream, stalled).await });
        }
        tracing::debug!(?address, "client disconnected");
    }

    async fn stream(&self, connection: &LinkConnection, mut stream: LinkStream, stalled: Stalled) {
        let mut open = match streams::read_open(&mut stream.reader).await {
            Ok(open) => open,
            Err(refused) => return streams::refuse(&mut stream.writer, &refused).await,
        };
        stream.writer.get_mut().set_priority(Priority::of(open.kind.as_ref()));

        let checked = match self.check(connection, &open.ticket).await {
            Ok(checked) => checked,
            Err(refused) => {
                tracing::info!(reason = refused.message, "stream refused");
                return streams::refuse(&mut stream.writer, &refused).await;
            }
        };

        let _step = follow("node stream", &mut open);
        let sandbox = match checked.target {
            TicketTarget::Sandbox(sandbox) => Some(sandbox),
            _ => None,
        };
        crate::crashes::scope(sandbox, self.while_owner(checked, open, stream, stalled)).await;
    }

    async fn dispatch(
        &self,
        checked: CheckedTicket,
        open: StreamOpen,
        mut stream: LinkStream,
        stalled: Stalled,
    ) {
        let is_permitted =
            checked.identity.role() != Role::Node && checked.permits(open.kind.as_ref());
        if let TicketTarget::Sandbox(sandbox) = checked.target
            && is_permitted
            && let Some(record) = self.stopped_for(sandbox, checked.epoch, open.kind.as_ref())
        {
            // The box keeps this rare path out of the future of every stream.
            return Box::pin(self.read_stopped(record, &checked, open, stream, stalled)).await;
        }

        let project = &open.project;

        // An arm either serves the stream and returns, or yields the reason for refusing it.
        let refusal = match (&open.kind, checked.target) {
            // Only a ticket's lineages permit this stream, and its purpose then permits no other.
            (Some(Kind::CheckpointObject(object)), _) => match self.checkpoints.get() {
                Some(all) => return all.serve(object, &open.ticket, stream).await,
                None => Refused::new(StreamErrorCode::Unsupported, "this node has no checkpoints"),
            },
            (kind, _)
                if checked.identity.role() == Role::Node
                    && !matches!(kind, Some(Kind::ImageExport(_))) =>
            {
                Refused::new(
                    StreamErrorCode::Ticket,
                    "a node's ticket only permits fetching images",
                )
            }
            (kind, _) if !checked.permits(kind.as_ref()) => {
                Refused::new(StreamErrorCode::Ticket, "the ticket is for another kind of stream")
            }
            (Some(Kind::ImageExport(export)), _) if !export::is_covered(export, &open.ticket) => {
                Refused::new(StreamErrorCode::Ticket, "the ticket is for another image")
            }
            (Some(Kind::Ping(ping)), _) if !ping.guest => {
                let pong = Frame::raw(FrameKind::Pong, &b""[..]);
                if stream.writer.send(&pong).await.is_ok() {
                    let _ = stream.writer.finish().await;
                }
                return;
            }
            (Some(Kind::Log(open)), TicketTarget::Sandbox(sandbox)) if open.stored => {
                self.fetch_moved_logs(sandbox).await;
                let dir = self.sandboxes.sandbox(sandbox);
                let path = if open.previous { dir.previous_log() } else { dir.log() };
                return answer_from_disk(stream, move || {
                    Ok(Frame::message(FrameKind::LogPart, &log::read(&path)))
                })
                .await;
            }
            (Some(Kind::Commands(open)), TicketTarget::Sandbox(sandbox)) if open.stored => {
                self.fetch_moved_logs(sandbox).await;
                let path = self.sandboxes.sandbox(sandbox).log();
                return answer_from_disk(stream, move || {
                    Ok(Frame::message(FrameKind::ExecList, &log::commands(&path)))
                })
                .await;
            }
            (Some(Kind::Commands(open)), TicketTarget::Sandbox(sandbox)) => {
                return self.list_commands(sandbox, &checked, *open, stream).await;
            }
            (Some(Kind::CommandLog(open)), TicketTarget::Sandbox(sandbox)) if open.stored => {
                self.fetch_moved_logs(sandbox).await;
                let path = self.sandboxes.sandbox(sandbox).log();
                let open = open.clone();
                return answer_from_disk(stream, move || {
                    let part =
                        log::read_command(&path, &open.exec_id, open.offset).ok_or_else(|| {
                            Refused::new(StreamErrorCode::UnknownExec, "the command has no log")
                        })?;
                    Ok(Frame::message(FrameKind::LogPart, &part))
                })
                .await;
            }
            (
                Some(
                    Kind::Exec(_)
                    | Kind::Envd(_)
                    | Kind::Files(_)
                    | Kind::ExecList(_)
                    | Kind::Ping(_)
                    | Kind::Tcp(_)
                    | Kind::Udp(_)
                    | Kind::PortList(_)
                    | Kind::Forward(_)
                    | Kind::Copy(_)
                    | Kind::LocalUpdate(_)
                    | Kind::Log(_)
                    | Kind::Stats(_)
                    | Kind::Kill(_)
                    | Kind::CommandLog(_)
                    | Kind::CommandSignal(_)
                    | Kind::Diff(_),
                ),
                TicketTarget::Sandbox(sandbox),
            ) => match self.to_guest(sandbox, &checked, open, stream, stalled).await {
                Ok(()) => return,
                Err((refused, mut stream)) => {
                    return streams::refuse(&mut stream.writer, &refused).await;
                }
            },
            (Some(Kind::Feed(open)), TicketTarget::Sandbox(sandbox)) => {
                // A reader of the guest's events expects those that have just happened.
                if !open.kinds.is_empty()
                    && let Some(guest) = self.guests.get(sandbox)
                {
                    guest.catch_up_on_events().await;
                }
                // Serve the feed in any phase: it explains why a sandbox is not running.
                match self.feeds.existing(sandbox) {
                    Some(feed) => return feed::serve(feed, open.clone(), stream).await,
                    None => Refused::new(
                        StreamErrorCode::NotRunning,
                        "the node does not have this sandbox (yet)",
                    ),
                }
            }
            (Some(Kind::McpCall(call)), TicketTarget::Sandbox(sandbox)) => {
                match self.feeds.existing(sandbox) {
                    Some(feed) => return feed::add_mcp_call(&feed, call.clone(), stream).await,
                    None => Refused::new(
                        StreamErrorCode::NotRunning,
                        "the node does not have this sandbox",
                    ),
                }
            }
            (Some(Kind::Save(save)), TicketTarget::Sandbox(sandbox)) => {
                let _awake = self.guests.get(sandbox).map(|guest| guest.access.keep_awake());
                match self.source(sandbox, checked.epoch).await {
                    Ok(source) => {
                        let access = ImageAccess::new(&self.peers, &checked.identity, project);
                        return self.saves.serve(save.clone(), source, &access, stream).await;
                    }
                    Err(refused) => refused,
                }
            }
            (Some(Kind::LocalImage(open)), TicketTarget::Sandbox(sandbox)) => {
                // The sandbox needs this stream to start, so its gate is not open yet.
                let image_exports = self.images.image_exports();
                let dir = self.sandboxes.sandbox(sandbox);
                return image_exports.serve(sandbox, checked.epoch, open, &dir, stream).await;
            }
            (Some(Kind::ImageImport(import)), TicketTarget::Images) => {
                let Ok(_permit) = self.imports.acquire().await else { return };
                let store = self.images.store();
                let name = import.name.clone();
                let access = ImageAccess::new(&self.peers, &checked.identity, project);
                return import::serve(store, name, &access, stream).await;
            }
            (Some(Kind::Save(save)), TicketTarget::Images) if !save.folder_base.is_empty() => {
                let access = ImageAccess::new(&self.peers, &checked.identity, project);
                return self.saves.serve_folder(save.clone(), &access, stream).await;
            }
            (Some(Kind::ImagePull(pull)), TicketTarget::Images) => {
                let access = ImageAccess::new(&self.peers, &checked.identity, project);
                return self.pulls.serve(pull.clone(), &access, stream).await;
            }
            (Some(Kind::ImageExport(open)), TicketTarget::Images) => {
                let access = ImageAccess::new(&self.peers, &checked.identity, project);
                if let Err(refused) = access.authorize_read(&open.digest).await {
                    return streams::refuse(&mut stream.writer, &refused).await;
                }
                let Ok(_permit) = self.exports.acquire().await else { return };
                return export::serve(self.images.store().clone(), open, &access, stream).await;
            }
            (Some(Kind::ImagePush(push)), TicketTarget::Images) => {
                let access = ImageAccess::new(&self.peers, &checked.identity, project);
                if let Err(refused) = access.authorize_read(&push.digest).await {
                    return streams::refuse(&mut stream.writer, &refused).await;
                }
                return self.pushes.serve(push.clone(), &access, stream).await;
            }
            (Some(Kind::Attestations(open)), TicketTarget::Images) => {
                let open = open.clone();
                let access = ImageAccess::new(&self.peers, &checked.identity, project);
                return self.attestations.serve(open, &access, &self.pulls, stream).await;
            }
            (Some(Kind::Scan(open)), TicketTarget::Images) => {
                let images = &self.images;
                let peers = &self.peers;
                let caller = &checked.identity;
                return crate::image::scans::serve(images, peers, caller, project, open, stream)
                    .await;
            }
            (Some(Kind::ImageCollect(open)), TicketTarget::Images) => {
                match self.collect(&checked.keep_sha256, open.keep.clone()).await {
                    Ok(collected) => {
                        let frame = Frame::message(FrameKind::ImagesCollected, &collected);
                        if stream.writer.send(&frame).await.is_ok() {
                            let _ = stream.writer.finish().await;
                        }
                        return;
                    }
                    Err(refused) => refused,
                }
            }
            (Some(Kind::ImageCollect(_)), TicketTarget::Sandbox(_)) => {
                Refused::new(StreamErrorCode::Ticket, "this needs a ticket to collect images")
            }
            (
                Some(
                    Kind::ImageImport(_)
                    | Kind::Scan(_)
                    | Kind::ImagePull(_)
                    | Kind::ImageExport(_)
                    | Kind::ImagePush(_)
                    | Kind::Attestations(_),
                ),
                TicketTarget::Sandbox(_),
            ) => Refused::new(StreamErrorCode::Ticket, "this needs a ticket for images"),
            (
                Some(
                    Kind::Exec(_)
                    | Kind::Envd(_)
                    | Kind::Files(_)
                    | Kind::ExecList(_)
                    | Kind::Ping(_)
                    | Kind::Tcp(_)
                    | Kind::Udp(_)
                    | Kind::PortList(_)
                    | Kind::Forward(_)
                    | Kind::Copy(_)
                    | Kind::LocalUpdate(_)
                    | Kind::Log(_)
                    | Kind::Stats(_)
                    | Kind::Kill(_)
                    | Kind::Commands(_)
                    | Kind::CommandLog(_)
                    | Kind::CommandSignal(_)
                    | Kind::Diff(_)
                    | Kind::Save(_)
                    | Kind::Feed(_)
                    | Kind::McpCall(_)
                    | Kind::LocalImage(_),
                ),
                TicketTarget::Images,
            ) => Refused::new(StreamErrorCode::Ticket, "this needs a ticket for a sandbox"),
            (
                Some(
                    Kind::Control(_)
                    | Kind::Fuse(_)
                    | Kind::Directory(_)
                    | Kind::Egress(_)
                    | Kind::Lookup(_),
                ),
                _,
            ) => Refused::new(StreamErrorCode::Unsupported, "only guests open such streams"),
            (Some(Kind::RemovedSandboxes(open)), TicketTarget::Images) => {
                let removed = &self.feeds.removed;
                return removed.serve_list(open.clone(), &checked, stream).await;
            }
            (Some(Kind::RemovedFeed(open)), TicketTarget::Images) => {
                let removed = &self.feeds.removed;
                return removed.serve_feed(open.clone(), &checked, stream).await;
            }
            (Some(Kind::RemovedSandboxes(_) | Kind::RemovedFeed(_)), TicketTarget::Sandbox(_)) => {
                Refused::new(StreamErrorCode::Ticket, "this needs a ticket for the node")
            }
            (Some(Kind::DiskExport(open)), TicketTarget::Sandbox(sandbox)) => {
                return self.export_disk(sandbox, open, stream).await;
            }
            (Some(Kind::DiskImport(open)), TicketTarget::Sandbox(sandbox)) => {
                return self.import_disk(sandbox, open, stream).await;
            }
            (Some(Kind::DiskExport(_) | Kind::DiskImport(_)), TicketTarget::Images) => {
                Refused::new(StreamErrorCode::Ticket, "this needs a ticket for a sandbox")
            }
            (
                Some(
                    Kind::Layer(_)
                    | Kind::GuestEvents(_)
                    | Kind::Flush(_)
                    | Kind::Activity(_)
                    | Kind::Settings(_)
                    | Kind::CommandUpdates(_),
                ),
                _,
            ) => Refused::new(StreamErrorCode::Unsupported, "only nodes open such streams"),
            (None, _) => Refused::new(
                StreamErrorCode::Unsupported,
                "this node agent does not know this kind of stream; is it older than `tow`?",
            ),
        };

        streams::refuse(&mut stream.writer, &refusal).await;
    }

    /// Deletes unused images. The list to keep must match the digest that the control plane signed.
    async fn collect(&self, wanted: &[u8], keep: Vec<String>) -> Result<ImagesCollected, Refused> {
        if wanted.is_empty() || keep_digest(&keep) != wanted {
            let why = "the ticket does not name this list of images to keep";
            return Err(Refused::new(StreamErrorCode::Ticket, why));
        }

        let images = Arc::clone(&self.images);
        let collected = tokio::task::spawn_blocking(move || images.collect(&keep)).await;
        let collected = collected
            .map_err(|error| Refused::new(StreamErrorCode::Internal, error.to_string()))??;
        tracing::info!(?collected, "images collected");
        let Collected { images, files, bytes } = collected;
        Ok(ImagesCollected { images, files, bytes })
    }

    /// Opens the guest stream and finds the base image for a save.
    async fn source(&self, sandbox: SandboxId, epoch: u64) -> Result<save::SaveSource, Refused> {
        let pass = self.gates.enter(sandbox, epoch)?;
        let guest = self.guests.get(sandbox).ok_or_else(vm_ended)?;
        let record = self.sandboxes.sandbox(sandbox).record();
        let record = record.ok_or_else(|| {
            Refused::new(StreamErrorCode::NotRunning, "the node does not have this sandbox")
        })?;

        let (base, base_name) = saved_image(&record)?;

        let priority = Priority::of(Some(&Kind::Layer(LayerOpen::default()))).on_guest_link();
        Ok(save::SaveSource {
            base,
            base_name,
            guest: guest.open(priority).await?,
            sandbox,
            project: record.assignment.project,
            rules: Arc::clone(&guest.access),
            running: Some((pass, guest)),
        })
    }

    /// Splices a client's stream to the guest, until both directions end or the pass is revoked.
    #[expect(
        clippy::result_large_err,
        reason = "the caller answers on the stream that it gets back"
    )]
    async fn to_guest(
        &self,
        sandbox: SandboxId,
        ticket: &CheckedTicket,
        mut open: StreamOpen,
        stream: LinkStream,
        stalled: Stalled,
    ) -> Result<(), (Refused, LinkStream)> {
        // An initial upload has a gate of its own. If that admits it, it does not go to the guest.
        if let Some(Kind::Files(files)) = &open.kind
            && files.initial
            && files.volume.is_none()
            && let Some(upload) = self.gates.enter_upload(sandbox, ticket.epoch).await
        {
            let chunks = if files.chunks { self.chunks_of(sandbox, ticket) } else { None };
            let ended = relay(stream.into_io(), upload, chunks).await;
            tracing::debug!(%sandbox, ?ended, "initial upload ended");
            return Ok(());
        }

        // Count the stream before it passes the gate, which shuts only while the count is unchanged.
        if sleep::is_use(open.kind.as_ref())
            && let Some(guest) = self.guests.get(sandbox)
        {
            guest.access.uses.add(1);
        }
        let pass = match self.gates.enter(sandbox, ticket.epoch) {
            Ok(pass) => pass,
            Err(refused) => return Err((refused, stream)),
        };
        let Some(guest) = self.guests.get(sandbox) else {
            return Err((vm_ended(), stream));
        };

        let priority = Priority::of(open.kind.as_ref()).on_guest_link();

        let (send, recv) = match guest.open(priority).await {
            Ok((send, recv)) => (stalled.bound(send), recv),
            Err(refused) => return Err((refused, stream)),
        };

        if let Some(kind) = &open.kind {
            guest.access.history.opened(kind);
        }

        guest.feed().add_stream(&open, ticket.identity.name());

        // Only these kinds count as activity. Clients poll with the others even when nobody uses
        // the sandbox.
        let activity = match open.kind {
            Some(
                Kind::Exec(_)
                | Kind::Envd(_)
                | Kind::Tcp(_)
                | Kind::Udp(_)
                | Kind::Forward(_)
                | Kind::Copy(_),
            ) => Arc::clone(&guest.activity),
            _ => Arc::default(),
        };

        // A resumed or reverse connection wakes nothing, but its traffic is use.
        let is_connection = matches!(open.kind, Some(Kind::Tcp(_) | Kind::Forward(_)));
        let uses = if is_connection || sleep::is_use(open.kind.as_ref()) {
            Arc::clone(&guest.access.uses)
        } else {
            Arc::default()
        };
        let (send, recv) = requests::watch(&guest.access, open.kind.as_ref(), send, recv);
        let mut send = uses.count(activity.count(send));
        let recv = uses.count(activity.count(recv));
        drop(guest);

        // The guest exports no spans, so the node records the exec's duration.
        let _step = match open.kind {
            Some(Kind::Exec(_)) => follow("guest exec", &mut open),
            _ => Span::default(),
        };

        let chunks = match &open.kind {
            Some(Kind::Files(files)) if files.chunks => self.chunks_of(sandbox, ticket),
            _ => None,
        };

        // The guest is untrusted, and must never see the ticket.
        open.ticket.clear();
        self.guests.add_service_variables(sandbox, &mut open);
        let open = Frame::message(FrameKind::Open, &open);

        let (from_laptop, rest, to_laptop) = stream.into_io();

        // The guard checks the gate and the node's lease on every write to the client.
        let guarded = pass.guard(to_laptop);
        let copy = async {
            send.write_all(&open.to_bytes()).await?;
            relay((from_laptop, rest, guarded), (recv, send), chunks).await
        };
        tokio::select! {
            result = copy => match result {
                Ok(()) => tracing::debug!(%sandbox, "stream ended"),
                Err(error) => tracing::debug!(%sandbox, %error, "stream broke"),
            },
            // Dropping the copy resets both of its streams.
            () = pass.revoked() => tracing::debug!(%sandbox, "stream ended with its sandbox"),
        }
        Ok(())
    }

    async fn check(
        &self,
        connection: &LinkConnection,
        ticket: &[u8],
    ) -> Result<CheckedTicket, Refused> {
        let spki = connection.peer().spki_sha256;
        let spki = spki.ok_or_else(|| bad_ticket("the connection has no certificate".into()))?;

        // A new node gets the ticket keys with its first registration, which a client may outrun.
        let mut known = self.authority.subscribe();
        let authority = match timeout(REGISTRATION_TIMEOUT, known.wait_for(Option::is_some)).await {
            Ok(Ok(known)) => known.clone(),
            Ok(Err(_)) | Err(_) => None,
        };
        let authority = authority.ok_or_else(|| {
            bad_ticket("this node is not registered with a control plane yet; try again".into())
        })?;

        let now = unix_time();
        let context = TicketContext {
            cluster_id: &authority.cluster_id,
            node_id: authority.node,
            client_spki_sha256: &spki,
            now_unix_s: now.as_secs(),
        };
        authority.verifier.verify(ticket, &context).map_err(|error| bad_ticket(error.to_string()))
    }
}

/// Returns the digest and the name of the image on which a save of this sandbox builds.
fn saved_image(
    record: &towline_node_core::Record,
) -> Result<(towline_images::Digest, String), Refused> {
    // The new image would contain the folder, which no scan would have refused.
    if record.assignment.spec.submitted_folder {
        let why = "the sandbox of a job cannot be saved, because its image contains the submitted \
                   folder: save one that is not a job's";
        return Err(Refused::new(StreamErrorCode::Invalid, why));
    }

    let image = record.assignment.spec.image.as_ref().and_then(|image| image.source.as_ref());
    let Some(Source::Oci(name)) = image else {
        let why = "the sandbox uses this machine's own system (`--image local`), which cannot be saved as an image: save a sandbox created from an OCI image";
        return Err(Refused::new(StreamErrorCode::Unsupported, why));
    };
    let base = record.image_digest.parse().map_err(|_| {
        Refused::new(StreamErrorCode::Internal, "the node does not know the sandbox's image")
    })?;

    Ok((base, name.clone()))
}

fn vm_ended() -> Refused {
    Refused::new(StreamErrorCode::NotRunning, "its VM has just ended")
}

fn bad_ticket(message: String) -> Refused {
    Refused::new(StreamErrorCode::Ticket, message)
}

/// Begins a span in the stream's trace and makes it the parent for the next hop. Untraced streams
/// get none, because forwarded connections come by the hundred.
fn follow(name: &str, open: &mut StreamOpen) -> Span {
    if open.traceparent.is_empty() || !trace::is_recorded() {
        return Span::default();
    }
    let step = Span::with_remote_parent(name, &open.traceparent);
    open.traceparent = step.traceparent();
    step
}

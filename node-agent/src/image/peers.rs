//! Fetches images that this node lacks from other nodes.
//!
//! The control plane picks a node and signs a ticket for it. The archive comes directly from that
//! node and is validated like any import. The same path replicates the images that the control
//! plane assigns to this node, so that no image is lost with a node.

mod fetch_lock;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::transport::Channel;
use towline_images::{Digest, Progress, Store, artifact, import};
use towline_link::endpoint::{LinkClient, LinkConnection};
use towline_link::stream::{LinkStream, Priority};
use towline_node_core::Failure;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    ImageExportOpen, IssueTicketRequest, IssueTicketResponse, StreamError, StreamOpen,
    stream_open::Kind,
};
use towline_rpc::grpc;
use towline_rpc::identity::Role;
use towline_rpc::leader::call_leader;
use towline_rpc::members::Members;
use towline_rpc::retry::RetryPolicy;
use towline_rpc::status::RpcError;
use towline_rpc::tls::{ALPN_H2, Trust, client_config};
use towline_streams::archive_reader;
use towline_telemetry::trace;

use crate::cluster::membership::Membership;
use crate::error::chain;
use fetch_lock::FetchLock;

/// Maximum nodes tried for one image.
const PEERS_MAX: usize = 16;
/// Time allowed for a newly started node to obtain its certificate.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying images that could not be replicated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Time without data after which the sending node counts as gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The other nodes of the cluster.
#[derive(Debug, Default)]
pub struct Peers {
    membership: watch::Sender<Option<Membership>>,
    members: Mutex<Option<Members>>,
    pub(crate) duties: watch::Sender<towline_proto::v1::ImageDuties>,
    /// The images that this node must replicate.
    pub(crate) replicated_images: watch::Sender<Vec<String>>,
    /// Their names, once the control plane has sent any.
    pub(crate) names: watch::Sender<Option<Vec<towline_proto::v1::ImageName>>>,
    /// Changes when the node may have stored another image.
    pub(crate) stored: watch::Sender<()>,
    /// The registration of the node's session, while it has one.
    pub(crate) session: watch::Sender<Option<towline_proto::v1::NodeRegistered>>,
    /// One lock per image being fetched, alive while any task wants that image.
    fetching: Mutex<BTreeMap<Digest, Weak<FetchLock>>>,
}

/// An image or an artifact to fetch.
#[derive(Debug, Clone, Copy)]
struct Wanted {
    digest: Digest,
    is_artifact: bool,
    /// The image whose holders are tried first.
    near: Digest,
}

impl Wanted {
    fn is_in(self, store: &Store) -> bool {
        if self.is_artifact {
            artifact::has(store, &self.digest)
        } else {
            store.has_image(&self.digest)
        }
    }
}

/// An error in fetching an image from one node.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Link(#[from] towline_link::endpoint::LinkError),
    #[error("the connection broke: {0}")]
    Stream(String),
    #[error("{0}")]
    Refused(String),
    #[error("it sent an invalid image")]
    Image(#[from] towline_images::ImageError),
    #[error("it sent {0} instead")]
    WrongDigest(Digest),
}

impl Peers {
    /// Sets this node's identity and the control plane's members.
    pub fn joined(&self, membership: Membership, members: Members) {
        *self.members.lock() = Some(members);
        self.membership.send_replace(Some(membership));
    }

    /// Fetches an image into the store if it is missing, and reports to `on_progress`.
    pub async fn fetch(
        &self,
        store: &Store,
        digest: Digest,
        on_progress: impl Fn(String),
    ) -> Result<(), Failure> {
        self.fetch_any(store, Wanted { digest, is_artifact: false, near: digest }, on_progress)
            .await
    }

    /// Fetches an artifact into the store if it is missing. The holders of the image `near` are
    /// tried first.
    pub(crate) async fn fetch_artifact(
        &self,
        store: &Store,
        digest: Digest,
        near: Digest,
    ) -> Result<(), Failure> {
        self.fetch_any(store, Wanted { digest, is_artifact: true, near }, |_| {}).await
    }

    async fn fetch_any(
        &self,
        store: &Store,
        wanted: Wanted,
        on_progress: impl Fn(String),
    ) -> Result<(), Failure> {
        let store = &store.leased();
        if wanted.is_in(store) {
            return Ok(());
        }

        let digest = wanted.digest;
        let (what, advice) = if wanted.is_artifact {
            ("artifact", "`tow node ls` shows whether a node is down")
        } else {
            ("image", "run `tow image pull` or `tow image import` again")
        };

        // Only one task fetches an image. The others find it in the store when they get the lock.
        let fetch_lock = self.fetch_lock(digest);
        let _guard = fetch_lock.lock(&on_progress).await;
        let on_progress = |text: String| {
            fetch_lock.report(&text);
            on_progress(text);
        };

        let membership = self.membership().await.ok_or_else(|| {
            let reason = format!(
                "the {what} {digest} is not on this node, and this node has no certificate"
            );
            Failure { reason, transient: true }
        })?;

        // Try one node after the other. The control plane leaves out those that have failed.
        let mut not_nodes = Vec::new();
        let mut last_error = String::new();
        while !wanted.is_in(store) {
            let ticket = self.ticket(&wanted.near, &[], &not_nodes).await.map_err(|error| {
                let why = if last_error.is_empty() { String::new() } else { format!(" ({last_error})") };
                let reason = format!(
                    "the {what} {digest} is not on this node, and no other node provides it: {error}{why}; \
                     {advice}"
                );
                Failure { reason, transient: error.may_retry() }
            })?;

            let fetched = from_node(store, &membership, wanted, &ticket, &on_progress).await;
            let Err(error) = fetched else { continue };
            last_error = format!("{}: {}", ticket.link_endpoint, chain(&error));
            tracing::info!(%digest, reason = last_error, "could not fetch the image from another node");
            not_nodes.push(ticket.node_id);
            if not_nodes.len() >= PEERS_MAX {
                let reason = format!("no node provides the {what} {digest}: {last_error}");
                return Err(Failure { reason, transient: true });
            }
        }
        Ok(())
    }

    fn fetch_lock(&self, digest: Digest) -> Arc<FetchLock> {
        let mut fetching = self.fetching.lock();
        fetching.retain(|_, fetch_lock| fetch_lock.strong_count() > 0);
        let fetch_lock = fetching.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        fetching.insert(digest, Arc::downgrade(&fetch_lock));
        fetch_lock
    }

    /// Fetches the images assigned to this node, one at a time, until the sender is dropped.
    pub async fn replicate(&self, store: &Store, mut updates: watch::Receiver<Vec<String>>) {
        let mut failed = BTreeSet::new();
        loop {
            let mut wanted: Vec<Digest> =
                updates.borrow_and_update().iter().flat_map(|text| text.parse()).collect();
            failed.retain(|digest| wanted.contains(digest));
            wanted.retain(|digest| !store.has_image(digest));
            // An image that no node provides must not delay the others.
            wanted.sort_by_key(|digest| failed.contains(digest));

            let mut missing = 0;
            for digest in wanted {
                if let Err(failure) = self.fetch(store, digest, |_| {}).await {
                    tracing::warn!(%digest, reason = failure.reason, "could not replicate the image");
                    missing += 1;
                    failed.insert(digest);
                }
                self.stored.send_replace(());
                if updates.has_changed().unwrap_or(false) {
                    break;
                }
            }

            let again = if missing > 0 { RETRY_INTERVAL } else { Duration::MAX };
            if let Ok(Err(_)) = timeout(again, updates.changed()).await {
                return;
            }
        }
    }

    /// Returns whether a node has all blobs of an image, which it checks before an export's first byte.
    pub(crate) async fn has_copy(&self, node: &[u8], digest: Digest) -> bool {
        let probe = async {
            let ticket = self.ticket(&digest, node, &[]).await.ok();
            let ticket = ticket.filter(|ticket| ticket.node_id == node)?;
            let membership = self.membership().await?;
            let link = LinkClient::new(&membership.store, &membership.ca).ok()?;
            let wanted = Wanted { digest, is_artifact: false, near: digest };
            let (_connection, mut stream) = open_export(&link, wanted, &ticket).await.ok()?;
            let first = stream.reader.next().await;
            link.close().await;
            first.ok()?
        };
        probe.await.is_some_and(|frame| frame.is(FrameKind::ExportData))
    }

    /// Returns this node's identity. Waits a while for a new node to get one.
    pub(crate) async fn membership(&self) -> Option<Membership> {
        let mut known = self.membership.subscribe();
        let known = timeout(MEMBERSHIP_TIMEOUT, known.wait_for(Option::is_some)).await;
        known.ok().and_then(Result::ok).and_then(|known| known.clone())
    }

    /// Calls the control plane's leader as this node. The call must be idempotent.
    pub(crate) async fn call_control_plane<T, F>(
        &self,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, RpcError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let invalid = RpcError::Invalid;
        let membership = self.membership().await;
        let membership =
            membership.ok_or_else(|| invalid("this node has no certificate".into()))?;
        let members = self.members.lock().clone();
        let mut members = members.ok_or_else(|| invalid("no member is known".into()))?;

        let trust = Trust::Ca(membership.ca.clone());
        let tls = client_config(Some(&membership.store), trust, Role::Member, &[ALPN_H2]);
        let tls = tls.map_err(|error| invalid(error.to_string()))?;

        let answer = call_leader(&mut members, &tls, RetryPolicy::default(), call).await;
        // The next call starts at the member that answered.
        *self.members.lock() = Some(members);
        answer
    }

    /// Returns a ticket for `node` or, if that is empty, for any node that may have the image.
    async fn ticket(
        &self,
        digest: &Digest,
        node: &[u8],
        not_nodes: &[Vec<u8>],
    ) -> Result<IssueTicketResponse, RpcError> {
        let request = IssueTicketRequest {
            image_digest: digest.to_string(),
            node_id: node.to_vec(),
            not_nodes: not_nodes.to_vec(),
            ..Default::default()
        };
        self.call_control_plane(|channel| {
            let request = request.clone();
            async move { grpc::control_plane(channel).issue_ticket(request).await }
        })
        .await
    }
}

async fn open_export(
    link: &LinkClient,
    Wanted { digest, is_artifact, .. }: Wanted,
    ticket: &IssueTicketResponse,
) -> Result<(LinkConnection, LinkStream), FetchError> {
    let wanted = Some(&*ticket.node_name).filter(|name| !name.is_empty());
    let connection = link.connect(&ticket.link_endpoint, wanted).await?;

    let open =
        ImageExportOpen { digest: digest.to_string(), artifact: is_artifact, ..Default::default() };
    let kind = Some(Kind::ImageExport(open));
    let mut stream = connection.open(Priority::of(kind.as_ref())).await.map_err(broken_stream)?;
    let traceparent = trace::traceparent();
    let open =
        StreamOpen { ticket: ticket.ticket.clone(), kind, traceparent, ..Default::default() };
    stream.writer.send_message(FrameKind::Open, &open).await.map_err(broken_stream)?;
    Ok((connection, stream))
}

fn broken_stream(error: std::io::Error) -> FetchError {
    FetchError::Stream(error.to_string())
}

async fn from_node(
    store: &Store,
    membership: &Membership,
    wanted: Wanted,
    ticket: &IssueTicketResponse,
    on_progress: &impl Fn(String),
) -> Result<(), FetchError> {
    let Wanted { digest, is_artifact, .. } = wanted;
    let link = LinkClient::new(&membership.store, &membership.ca)?;
    let (_connection, stream) = open_export(&link, wanted, ticket).await?;

    // A blocking thread imports the archive while this task receives it.
    let (pieces, archive) = archive_reader();
    // The sender may be a dedicated node, whose root knows the digest of another project's layer. Like
    // a user, it may therefore refer only to blobs that it has sent.
    let into = store.for_tenant(&format!("node/{}", ticket.node_name));
    let progress = watch::Sender::new(None);
    let mut steps = progress.subscribe();
    let importing = tokio::task::spawn_blocking(move || {
        if is_artifact {
            return artifact::import(&into, &digest, archive).map(|()| digest);
        }
        let imported = import(&into, archive, &mut |step: Progress| {
            progress.send_replace(Some(step));
        });
        imported.map(|imported| imported.digest)
    });

    let receiving = receive(stream, pieces);
    tokio::pin!(receiving);
    let received = loop {
        tokio::select! {
            received = &mut receiving => break received,
            Ok(()) = steps.changed() => {
                if let Some(step) = steps.borrow_and_update().as_ref() {
                    on_progress(format!("image from another node: {} {} MiB", step.stage, step.done >> 20));
                }
            }
        }
    };

    let imported = importing.await.map_err(|error| FetchError::Stream(error.to_string()))?;
    link.close().await;
    // A transfer error explains more than the importer's error about a truncated archive.
    received?;

    // The other node is not trusted to have sent the image that was requested.
    match imported? {
        actual if actual == digest => Ok(()),
        other => Err(FetchError::WrongDigest(other)),
    }
}

/// Forwards the archive to the importer as it arrives. The importer detects a truncated archive.
async fn receive(
    mut stream: LinkStream,
    pieces: mpsc::Sender<bytes::Bytes>,
) -> Result<(), FetchError> {
    loop {
        let frame = timeout(IDLE_TIMEOUT, stream.reader.next()).await;
        let frame: Option<Frame> = match frame {
            Ok(Ok(frame)) => frame,
            Ok(Err(error)) => return Err(FetchError::Stream(error.to_string())),
            Err(_) => return Err(FetchError::Stream("it stopped sending".into())),
        };
        let Some(frame) = frame else { return Err(FetchError::Stream("it ended early".into())) };

        if frame.is(FrameKind::ExportData) {
            let is_last = frame.body.is_empty();
            // The importer stopped reading and will return its own error.
            if pieces.send(frame.body).await.is_err() || is_last {
                return Ok(());
            }
        } else if frame.is(FrameKind::Error) {
            let error = frame.decode::<StreamError>();
            let message = error.map_or_else(|error| error.to_string(), |error| error.message);
            return Err(FetchError::Refused(message.chars().take(300).collect()));
        }
    }
}

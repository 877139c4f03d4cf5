//! Fetches the objects of a checkpoint that this node lacks: from other nodes, then from the bucket.
//!
//! The store verifies each object, and keeps a partial one for the next attempt.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use towline_checkpoints::{Error, Key, Lineage, Object, Part, Pin, Progress};
use towline_link::endpoint::{LinkClient, LinkConnection, LinkError};
use towline_link::stream::Priority;
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    Checkpoint, CheckpointCopy, CheckpointKind, CheckpointObjectOpen, CheckpointPart,
    CheckpointSource, LineageKey, OpenCheckpointRequest, StreamError, StreamOpen,
};
use towline_rpc::grpc;

use super::metrics::Flow;
use super::work::{Phases, reserve, while_space};
use super::{CheckpointError, Checkpoints};
use crate::crashes::spawn_blocking;
use crate::error::chain;
use crate::vm::launch::blocking;

/// Timeout for connecting to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without data after which the sending node counts as gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Characters of another node's refusal that are quoted.
const QUOTE_MAX: usize = 160;

/// A checkpoint that this node may use. Its objects are not collected while this lives.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) checkpoint: Checkpoint,
    keys: Vec<LineageKey>,
    /// The key of the records in the bucket. An older control plane has none.
    pub(super) records_key: Option<Key>,
    sources: Vec<CheckpointSource>,
    _pins: Vec<Pin>,
}

impl Opened {
    /// Returns the key of one of the checkpoint's parts.
    pub(crate) fn key(&self, part: &CheckpointPart) -> Result<Key, CheckpointError> {
        self.key_of(Lineage::try_from(&part.lineage[..])?)
    }

    pub(super) fn key_of(&self, lineage: Lineage) -> Result<Key, CheckpointError> {
        let key = self.keys.iter().find(|key| key.lineage == lineage.0);
        Ok(Key::try_from(&key.ok_or(CheckpointError::NoKey)?.key[..])?)
    }
}

/// The reason why another node did not provide an object.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error("this node has no certificate")]
    NoCertificate,
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("it does not respond")]
    Silent(#[from] tokio::time::error::Elapsed),
    #[error("the connection broke")]
    Stream(#[from] std::io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Objects(#[from] Error),
}

impl Checkpoints {
    /// Opens a checkpoint that is among the node's duties, and fetches what is missing.
    pub(crate) async fn open_local(&self, id: &[u8]) -> Result<Opened, CheckpointError> {
        let opened = self.open_checkpoint(id).await?;
        self.fetch(&opened, &opened.checkpoint.parts, &Phases::default()).await?;
        Ok(opened)
    }

    pub(super) async fn open_checkpoint(&self, id: &[u8]) -> Result<Opened, CheckpointError> {
        let call = self.call(|channel| {
            let request = OpenCheckpointRequest { checkpoint_id: id.to_vec() };
            async move { grpc::control_plane(channel).open_checkpoint(request).await }
        });
        let answer = call.await?;

        let checkpoint = answer.checkpoint.unwrap_or_default();
        let pins = checkpoint.parts.iter().map(|part| Ok(self.store.pin(Part::try_from(part)?)));
        let _pins = pins.collect::<Result<_, Error>>()?;
        let records_key = Key::try_from(answer.records_key.as_slice()).ok();
        Ok(Opened { checkpoint, records_key, keys: answer.keys, sources: answer.sources, _pins })
    }

    /// Executes `Duty::Fetch` and `Duty::Ready`.
    pub(super) async fn fetch_copy(
        self: &Arc<Self>,
        copy: &CheckpointCopy,
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        let opened = self.open_checkpoint(&copy.checkpoint_id).await?;
        let lane = self.fetches.of(opened.checkpoint.kind());
        let (_permit, opened) = match lane.try_acquire() {
            Ok(permit) => (Ok(permit), opened),
            // The tickets may expire while we wait in the queue, so get new ones afterwards.
            Err(_) => (lane.acquire().await, self.open_checkpoint(&copy.checkpoint_id).await?),
        };

        // Under disk pressure, a copy that no start needs is accepted only if it is here already.
        let checkpoint = &opened.checkpoint;
        if copy.ready_for.is_empty() && *self.node.sandboxes.room().pressure.borrow() {
            for part in &checkpoint.parts {
                if !self.missing(Part::try_from(part)?)?.is_empty() {
                    return Err(CheckpointError::DiskPressure);
                }
            }
        }

        // The layout of another sandbox's disk is not known before that sandbox is assigned.
        let sandbox = match SandboxId::try_from(&copy.ready_for[..]) {
            Ok(sandbox) if copy.ready_for == checkpoint.sandbox_id => sandbox,
            _ => return self.fetch(&opened, &checkpoint.parts, phases).await,
        };

        let image = tokio::spawn(Arc::clone(self).provide_image(checkpoint.image_digest.clone()));
        self.make_ready(sandbox, &opened, phases).await?;
        // A move needs the image before the sandbox can start here. Any other copy protects its
        // sandbox as soon as the disk is here, and the image continues in the background.
        if checkpoint.kind() == CheckpointKind::Move {
            image.await?.map_err(CheckpointError::Image)?;
        }
        Ok(())
    }

    /// Fetches an image and builds its layer disks, so that a start need not.
    async fn provide_image(self: Arc<Self>, digest: String) -> Result<(), String> {
        // A local image has no digest.
        let Ok(digest) = digest.parse() else { return Ok(()) };
        let images = self.node.images.store().clone();
        let fetched = self.node.peers.fetch(&images, digest, |_| {}).await;
        fetched.map_err(|failure| failure.reason)?;

        let prepare = spawn_blocking(move || {
            towline_images::prepare(&images, &digest, &mut |_| {}).map(drop)
        });
        let prepared = prepare.await.map_err(|error| chain(&error))?;
        prepared.map_err(|error| chain(&error))
    }

    /// Completes these parts of a checkpoint in the node's store.
    pub(super) async fn fetch(
        &self,
        opened: &Opened,
        parts: &[CheckpointPart],
        phases: &Phases,
    ) -> Result<(), CheckpointError> {
        let phase = phases.begin();
        for part in parts {
            let part = Part::try_from(part)?;
            // A complete part must not wait for the transfer of another in its lineage.
            if self.missing(part)?.is_empty() {
                continue;
            }
            let _fetching = self.fetching.lock_with_progress(part.lineage, phases).await;
            while_space(&self.node.sandboxes, Box::pin(self.fetch_part(opened, part, &phase)))
                .await?;
        }
        Ok(())
    }

    /// Tries every source, for as long as that brings new objects.
    async fn fetch_part(
        &self,
        opened: &Opened,
        part: Part,
        progress: &Progress,
    ) -> Result<(), CheckpointError> {
        let mut sources = opened.sources.clone();
        loop {
            let before = self.missing(part)?;
            if before.is_empty() {
                return Ok(());
            }

            let mut tried = Vec::new();
            for source in &sources {
                match self.fetch_from_peer(source, part, progress).await? {
                    Ok(()) => return Ok(()),
                    Err(error) => {
                        tried.push(format!("node {}: {}", source.node_name, chain(&error)));
                    }
                }
            }

            match self.download(part, progress).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => tried.push(error.to_string()),
            }

            // Give up only after a round that has brought nothing new.
            if self.missing(part)? == before {
                let none = "it is damaged or missing on this node, and no other has it";
                let tried = if tried.is_empty() { none.to_owned() } else { tried.join("; ") };
                let name = match opened.checkpoint.name.as_str() {
                    "" => "the content of a named disk".to_owned(),
                    name => format!("checkpoint {name}"),
                };
                return Err(CheckpointError::Unavailable { name, tried });
            }
            // The tickets may have expired, and the holders changed.
            sources = self.open_checkpoint(&opened.checkpoint.id).await?.sources;
        }
    }

    fn missing(&self, part: Part) -> Result<Vec<Object>, Error> {
        blocking(|| self.store.missing(part))
    }

    /// Downloads a part, and returns whether the node has a bucket.
    async fn download(&self, part: Part, progress: &Progress) -> Result<bool, Error> {
        let Some(bucket) = self.bucket().await? else { return Ok(false) };
        let received = bucket.download(&self.store, part, progress).await?;
        self.metrics.count(Flow::Downloaded, received);
        Ok(true)
    }

    /// Fetches a part from one node. The outer error is this node's own.
    async fn fetch_from_peer(
        &self,
        source: &CheckpointSource,
        part: Part,
        progress: &Progress,
    ) -> Result<Result<(), PeerError>, CheckpointError> {
        let (link, connection) = match self.connect(source).await {
            Ok(connected) => connected,
            Err(error) => return Ok(Err(error)),
        };

        let mut result = Ok(());
        // The first round may bring only the manifest, which lists the rest.
        for _ in 0..2 {
            let missing = self.missing(part)?;
            let bytes = missing.iter().filter_map(|object| object.size).sum();
            self.node.sandboxes.make_room(bytes).await;
            let _space = reserve(&self.data_dir, bytes)?;
            progress.add_total(bytes);
            for object in missing {
                let fetch = self.receive(&connection, source, part.lineage, object, progress);
                match fetch.await {
                    broken @ Err(PeerError::Silent(_) | PeerError::Stream(_)) => return Ok(broken),
                    // A node that lacks one object may still have the others.
                    fetched => result = result.and(fetched),
                }
            }
            if result.is_err() {
                break;
            }
        }

        tokio::spawn(async move { link.close().await });
        Ok(result)
    }

    async fn connect(
        &self,
        source: &CheckpointSource,
    ) -> Result<(LinkClient, LinkConnection), PeerError> {
        let membership = self.node.peers.membership().await.ok_or(PeerError::NoCertificate)?;
        let link = LinkClient::new(&membership.store, &membership.ca)?;
        let connecting = link.connect(&source.link_endpoint, Some(&source.node_name));
        let connection = timeout(CONNECT_TIMEOUT, connecting).await??;
        Ok((link, connection))
    }

    async fn receive(
        &self,
        connection: &LinkConnection,
        source: &CheckpointSource,
        lineage: Lineage,
        object: Object,
        progress: &Progress,
    ) -> Result<(), PeerError> {
        // The store keeps a partial object, so the transfer resumes at its offset.
        let mut incoming = blocking(|| self.store.receive(lineage, object))?;

        let kind = Some(Kind::CheckpointObject(CheckpointObjectOpen {
            lineage: lineage.0.to_vec(),
            digest: object.digest.0.to_vec(),
            offset: incoming.offset(),
        }));
        let opening = connection.open(Priority::of(kind.as_ref()));
        let mut stream = timeout(IDLE_TIMEOUT, opening).await??;
        let open = StreamOpen { ticket: source.ticket.clone(), kind, ..StreamOpen::default() };
        timeout(IDLE_TIMEOUT, stream.writer.send_message(FrameKind::Open, &open)).await??;

        loop {
            let frame = timeout(IDLE_TIMEOUT, stream.reader.next()).await??;
            let frame = frame.ok_or(std::io::Error::from(std::io::ErrorKind::UnexpectedEof))?;
            if !frame.is(FrameKind::ExportData) {
                let refusal = frame.decode::<StreamError>().unwrap_or_default();
                return Err(PeerError::Refused(refusal.message.chars().take(QUOTE_MAX).collect()));
            }
            if frame.body.is_empty() {
                return Ok(blocking(|| incoming.finish())?);
            }
            blocking(|| incoming.write(&frame.body))?;
            self.metrics.count(Flow::Received, frame.body.len() as u64);
            progress.add_done(object.size.map_or(0, |_| frame.body.len() as u64));
        }
    }
}

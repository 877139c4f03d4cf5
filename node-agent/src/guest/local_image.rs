//! Serves a guest's Fuse stream from its local image: FUSE_REQUEST frames in, FUSE_ANSWER frames
//! out, in any order, a bounded number at once. Files are read from this machine, on blocking
//! threads; those of a laptop elsewhere are had from there, ahead of the guest where its access
//! profile tells, and kept for the next time. What people should know (a file changed on the laptop)
//! is left in `notices`, the newest only.
//!
//! What may be read, and that nothing else can be named, is the affair of `towline-images`.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tokio_stream::wrappers::ReceiverStream;
use towline_images::Digest;
use towline_images::local::{BLOCK, Manifest, Part, ProjectKept, Server, unpack};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::LocalContentWanted;
use towline_streams::{FrameReader, FrameWriter, answer_each};

use crate::crashes::spawn_blocking;
use crate::guest::remote_image::{ExportUnavailable, HostImageExport};

/// Requests of one guest that are worked on at once. Each may hold an answer of 1 MiB.
const REQUESTS_MAX: usize = 16;
/// Blocks that are fetched ahead at once: the laptop takes the guest's own questions beside them.
const PREFETCH_MAX: usize = 32;
/// Blocks that wait for that. Others are fetched when they are read.
const PREFETCH_QUEUE_CAPACITY: usize = 256;
/// The largest manifest that a laptop may send: of some seven hundred thousand files.
const MANIFEST_MAX: usize = 64 << 20;
/// Blocks of it that are asked for at once.
const MANIFEST_BATCH: u64 = 16;

/// The image of one sandbox.
#[derive(Debug)]
pub struct LocalImage {
    server: Server,
    /// Where files come from, if not from this machine.
    remote: Option<RemoteImage>,
}

/// A laptop that lends its files, and what is kept of them.
#[derive(Debug)]
pub(crate) struct RemoteImage {
    pub(crate) export: Arc<HostImageExport>,
    pub(crate) cache: ProjectKept,
    /// Whose laptop it is. What somebody else's says of a file counts for nothing here.
    pub(crate) owner: String,
}

/// The reason why a block could not be fetched. The message follows the name of the file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlockError {
    #[error(transparent)]
    Unavailable(#[from] ExportUnavailable),
    #[error("{0}")]
    Content(String),
    #[error("was lost on the node: {0}")]
    Task(JoinError),
}

/// The reason why the manifest of a remote image could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error(
        "the laptop whose system is the image has not sent its manifest: run `tow run` on it, with a `tow` no older than this node"
    )]
    NotAnnounced,
    #[error("the laptop's manifest {0}")]
    Block(BlockError),
    #[error("the laptop has more files than a local image allows: use an OCI image instead")]
    TooLarge,
    #[error("{0}")]
    Invalid(String),
    #[error("the laptop's manifest does not match the digest that it announced")]
    WrongDigest,
    #[error("could not store the laptop's manifest: {0}")]
    Store(std::io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Serves until the stream ends. The answers under way are dropped then: the guest asks again.
pub(crate) async fn serve<R, W>(
    image: Arc<LocalImage>,
    notices: watch::Sender<String>,
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
) where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let (ahead, wanted) = mpsc::channel(PREFETCH_QUEUE_CAPACITY);
    let fetch = |wanted| image.prefetch(wanted);
    let answer = |frame| answer(Arc::clone(&image), notices.clone(), ahead.clone(), frame);
    tokio::select! {
        _ = answer_each(&mut reader, &mut writer, FrameKind::FuseRequest, REQUESTS_MAX, answer) => {}
        () = ReceiverStream::new(wanted).for_each_concurrent(PREFETCH_MAX, fetch) => {}
    }
}

async fn answer(
    image: Arc<LocalImage>,
    notices: watch::Sender<String>,
    ahead: mpsc::Sender<LocalContentWanted>,
    request: Frame,
) -> Option<Frame> {
    let remote = image.remote.as_ref();
    let answer = match remote.and_then(|remote| Some((remote, image.server.part(&request.body)?))) {
        Some((remote, part)) => {
            for next in
                part.blocks().flat_map(|read| remote.export.prefetch_after(&image.server, read))
            {
                let _ = ahead.try_send(next);
            }
            Some(remote.read(&image.server, &part).await)
        }
        None => {
            let image = Arc::clone(&image);
            spawn_blocking(move || image.server.handle(&request.body)).await.ok()?
        }
    };
    // Before the answer: people are told before the guest's command fails of it.
    if let Some(newest) = image.server.take_messages().pop() {
        notices.send_replace(newest);
    }
    Some(Frame::raw(FrameKind::FuseAnswer, answer?))
}

impl LocalImage {
    pub(crate) fn new(server: Server, remote: Option<RemoteImage>) -> Self {
        Self { server, remote }
    }

    /// Has a block kept before it is read. What goes wrong is told when it is, if ever.
    async fn prefetch(&self, wanted: LocalContentWanted) {
        let Some(remote) = &self.remote else { return };
        let (name, cache) = (self.server.name_of(&remote.owner, wanted), remote.cache.clone());
        if !spawn_blocking(move || cache.knows(&name)).await.unwrap_or_default() {
            let _ = remote.block(&self.server, wanted).await;
        }
    }
}

impl RemoteImage {
    /// Answers a guest that reads a file.
    async fn read(&self, server: &Server, part: &Part) -> Vec<u8> {
        let blocks = part.blocks().map(|wanted| self.block(server, wanted));
        match try_join_all(blocks).await.map(|blocks| part.answer(&blocks.concat())) {
            Ok(Some(answer)) => answer,
            Ok(None) => server.failed(part, "is shorter than it should be"),
            Err(problem) => server.failed(part, &problem.to_string()),
        }
    }

    /// A block of a file: kept, or else the laptop's.
    async fn block(
        &self,
        server: &Server,
        wanted: LocalContentWanted,
    ) -> Result<Vec<u8>, BlockError> {
        let name = server.name_of(&self.owner, wanted);
        let cache = self.cache.clone();
        if let Ok(Some(bytes)) = spawn_blocking(move || cache.known(&name)).await {
            return Ok(bytes);
        }
        let content = self.export.fetch(server.manifest().digest(), wanted).await?;
        let (len, cache) = (server.block_len(wanted), self.cache.clone());
        let keep = spawn_blocking(move || {
            let bytes = unpack(&content, Some(len)).map_err(BlockError::Content)?;
            if let Err(error) = cache.put_as(&name, &bytes) {
                // It is asked for again.
                tracing::warn!(%error, "content of a local image not kept");
            }
            Ok(bytes)
        });
        keep.await.unwrap_or_else(|error| Err(BlockError::Task(error)))
    }

    /// Has the manifest of the laptop's system brought here, and returns its file.
    pub(crate) async fn fetch_manifest(&self) -> Result<PathBuf, ManifestError> {
        let digest = self.export.manifest().await.ok_or(ManifestError::NotAnnounced)?;
        let (path, cache) = (self.cache.path(&digest), self.cache.clone());
        if spawn_blocking(move || cache.get(&digest).is_some()).await.unwrap_or_default() {
            return Ok(path);
        }
        let (bytes, cache) = (self.manifest(digest).await?, self.cache.clone());
        let keep = spawn_blocking(move || {
            let manifest = Manifest::parse(bytes)
                .map_err(|error| ManifestError::Invalid(error.to_string()))?;
            if manifest.digest() != digest {
                return Err(ManifestError::WrongDigest);
            }
            let put = cache.put(manifest.bytes());
            put.map_err(ManifestError::Store)
        });
        keep.await?.map(|_| path)
    }

    async fn manifest(&self, digest: Digest) -> Result<Vec<u8>, ManifestError> {
        let mut bytes = Vec::new();
        let mut next = 0;
        while bytes.len() <= MANIFEST_MAX {
            let batch = (next..next + MANIFEST_BATCH).map(|block| async move {
                let wanted = LocalContentWanted { entry: 0, block };
                unpack(&self.export.fetch(digest, wanted).await?, None).map_err(BlockError::Content)
            });
            let batch = try_join_all(batch).await;
            for block in batch.map_err(ManifestError::Block)? {
                let is_last = block.len() < BLOCK;
                bytes.extend(block);
                if is_last {
                    return Ok(bytes);
                }
            }
            next += MANIFEST_BATCH;
        }
        Err(ManifestError::TooLarge)
    }
}

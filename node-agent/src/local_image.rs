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
use tokio_stream::wrappers::ReceiverStream;
use towline_images::Digest;
use towline_images::local::{BLOCK, Manifest, Part, ProjectKept, Server, unpack};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::LocalContentWanted;
use towline_streams::{FrameReader, FrameWriter, answer_each};

use crate::crashes::spawn_blocking;
use crate::laptops::Laptop;

/// Requests of one guest that are worked on at once. Each may hold an answer of 1 MiB.
const REQUESTS_MAX: usize = 16;
/// Blocks that are fetched ahead at once: the laptop takes the guest's own questions beside them.
const AHEAD_MAX: usize = 32;
/// Blocks that wait for that. Others are fetched when they are read.
const AHEAD_WAITING_MAX: usize = 256;
/// The largest manifest that a laptop may send: of some seven hundred thousand files.
const MANIFEST_MAX: usize = 64 << 20;
/// Blocks of it that are asked for at once.
const MANIFEST_WAVE: u64 = 16;

/// The image of one sandbox.
#[derive(Debug)]
pub struct LocalImage {
    server: Server,
    /// Where files come from, if not from this machine.
    lent: Option<Lent>,
}

/// A laptop that lends its files, and what is kept of them.
#[derive(Debug)]
pub(crate) struct Lent {
    pub(crate) laptop: Arc<Laptop>,
    pub(crate) kept: ProjectKept,
    /// Whose laptop it is. What somebody else's says of a file counts for nothing here.
    pub(crate) owner: String,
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
    let (ahead, wanted) = mpsc::channel(AHEAD_WAITING_MAX);
    let fetch = |wanted| image.fetch_ahead(wanted);
    let answer = |frame| answer(Arc::clone(&image), notices.clone(), ahead.clone(), frame);
    tokio::select! {
        _ = answer_each(&mut reader, &mut writer, FrameKind::FuseRequest, REQUESTS_MAX, answer) => {}
        () = ReceiverStream::new(wanted).for_each_concurrent(AHEAD_MAX, fetch) => {}
    }
}

async fn answer(
    image: Arc<LocalImage>,
    notices: watch::Sender<String>,
    ahead: mpsc::Sender<LocalContentWanted>,
    request: Frame,
) -> Option<Frame> {
    let lent = image.lent.as_ref();
    let answer = match lent.and_then(|lent| Some((lent, image.server.part(&request.body)?))) {
        Some((lent, part)) => {
            for next in part.blocks().flat_map(|read| lent.laptop.after(&image.server, read)) {
                let _ = ahead.try_send(next);
            }
            Some(lent.read(&image.server, &part).await)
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
    pub(crate) fn new(server: Server, lent: Option<Lent>) -> Self {
        Self { server, lent }
    }

    /// Has a block kept before it is read. What goes wrong is told when it is, if ever.
    async fn fetch_ahead(&self, wanted: LocalContentWanted) {
        let Some(lent) = &self.lent else { return };
        let (name, kept) = (self.server.name_of(&lent.owner, wanted), lent.kept.clone());
        if !spawn_blocking(move || kept.knows(&name)).await.unwrap_or_default() {
            let _ = lent.block(&self.server, wanted).await;
        }
    }
}

impl Lent {
    /// Answers a guest that reads a file.
    async fn read(&self, server: &Server, part: &Part) -> Vec<u8> {
        let blocks = part.blocks().map(|wanted| self.block(server, wanted));
        match try_join_all(blocks).await.map(|blocks| part.answer(&blocks.concat())) {
            Ok(Some(answer)) => answer,
            Ok(None) => server.failed(part, "is shorter than it should be"),
            Err(problem) => server.failed(part, &problem),
        }
    }

    /// A block of a file: kept, or else the laptop's.
    async fn block(&self, server: &Server, wanted: LocalContentWanted) -> Result<Vec<u8>, String> {
        let name = server.name_of(&self.owner, wanted);
        let kept = self.kept.clone();
        if let Ok(Some(bytes)) = spawn_blocking(move || kept.known(&name)).await {
            return Ok(bytes);
        }
        let content = self.laptop.ask(server.manifest().digest(), wanted).await?;
        let (len, kept) = (server.block_len(wanted), self.kept.clone());
        let keep = spawn_blocking(move || {
            let bytes = unpack(&content, Some(len))?;
            if let Err(error) = kept.put_as(&name, &bytes) {
                // It is asked for again.
                tracing::warn!(%error, "content of a local image not kept");
            }
            Ok(bytes)
        });
        keep.await.unwrap_or_else(|error| Err(format!("was lost on the node: {error}")))
    }

    /// Has the manifest of the laptop's system brought here, and returns its file.
    pub(crate) async fn fetch_manifest(&self) -> Result<PathBuf, String> {
        let digest = self.laptop.manifest().await.ok_or(
            "the laptop whose system is the image has not said what it has: `tow run` there does, \
             if it is no older than this node",
        )?;
        let (path, kept) = (self.kept.path(&digest), self.kept.clone());
        if spawn_blocking(move || kept.get(&digest).is_some()).await.unwrap_or_default() {
            return Ok(path);
        }
        let (bytes, kept) = (self.manifest(digest).await?, self.kept.clone());
        let keep = spawn_blocking(move || {
            let manifest = Manifest::parse(bytes).map_err(|error| error.to_string())?;
            if manifest.digest() != digest {
                return Err("the laptop has sent another manifest than it said".to_owned());
            }
            let put = kept.put(manifest.bytes());
            put.map_err(|error| format!("could not keep the laptop's manifest: {error}"))
        });
        keep.await.map_err(|error| error.to_string())?.map(|_| path)
    }

    async fn manifest(&self, digest: Digest) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        let mut next = 0;
        while bytes.len() <= MANIFEST_MAX {
            let wave = (next..next + MANIFEST_WAVE).map(|block| async move {
                let wanted = LocalContentWanted { entry: 0, block };
                unpack(&self.laptop.ask(digest, wanted).await?, None)
            });
            let wave = try_join_all(wave).await;
            for block in wave.map_err(|error| format!("what the laptop has {error}"))? {
                let is_last = block.len() < BLOCK;
                bytes.extend(block);
                if is_last {
                    return Ok(bytes);
                }
            }
            next += MANIFEST_WAVE;
        }
        Err("the laptop has more files than a local image may: use an OCI image instead".into())
    }
}

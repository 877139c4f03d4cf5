//! Serves a guest's FUSE stream from its local image: FUSE_REQUEST frames in, FUSE_ANSWER frames
//! out, in any order and with limited concurrency.
//!
//! Files of this host are read on blocking threads. Files of a remote client are fetched from it,
//! prefetched by its access profile and by guesses, and cached. The latest message for the user, such
//! as a file having changed on the client, is left in `notices`.
//!
//! `towline-images` enforces that only files of the image can be named and read.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use towline_images::Digest;
use towline_images::local::{
    BLOCK, Manifest, ProjectCache, ReadRange, RelatedFiles, Server, unpack,
};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::LocalContentWanted;
use towline_streams::{FrameReader, FrameWriter, serve_requests};

use crate::crashes::spawn_blocking;
use crate::guest::hot_layers::{HotLayers, Owner};
use crate::guest::remote_image::{ExportUnavailable, HostImageExport};

/// Maximum concurrent requests per guest. Each may hold a response of 1 MiB.
const REQUESTS_MAX: usize = 16;
/// Maximum concurrent prefetches, and their total size. A guest's own read never waits behind more.
const PREFETCH_MAX: usize = 512;
const PREFETCH_BYTES_MAX: usize = 4 << 20;
/// Capacity of the prefetch queue. Blocks that do not fit are fetched on demand.
const PREFETCH_QUEUE_CAPACITY: usize = 2048;
/// The number of verified blocks that stay in memory, because a guest reads each in many parts.
const RECENT_BLOCKS_MAX: usize = 4;
/// Maximum size of a client's manifest: about 700,000 files.
const MANIFEST_MAX: usize = 64 << 20;
/// Manifest blocks requested at once.
const MANIFEST_BATCH: u64 = 16;
/// Time without a newly read file after which the hot layer is extended.
const LEARN_DELAY: Duration = Duration::from_secs(10);
/// The number of read files that are remembered for it.
const READ_FILES_MAX: usize = 20_000;

/// The local image of one sandbox.
#[derive(Debug)]
pub struct LocalImage {
    pub(super) server: Server,
    pub(super) owner: Owner,
    /// `None` if the node keeps no hot layers.
    hot: Option<Arc<HotLayers>>,
    /// The source of the files, unless they are this host's.
    remote: Option<RemoteImage>,
    related: Mutex<RelatedFiles>,
    /// A lock for each block that is being fetched, by its entry and number.
    fetching: Mutex<HashMap<(u32, u64), Weak<BlockLock>>>,
    /// The blocks that the guest has read last, the newest at the end.
    recent: Mutex<VecDeque<(LocalContentWanted, Bytes)>>,
}

/// The queue of blocks to prefetch.
type PrefetchQueue = mpsc::Sender<LocalContentWanted>;
type BlockLock = tokio::sync::Mutex<()>;

/// A client's exported system and the cache of its content.
#[derive(Debug)]
pub(crate) struct RemoteImage {
    pub(crate) export: Arc<HostImageExport>,
    pub(crate) cache: ProjectCache,
    /// The client's user. Cache entries from other users' clients are not trusted.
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
        "the machine whose system is the image has not sent its manifest: run `tow run` on it, with a `tow` no older than this node"
    )]
    NotAnnounced,
    #[error("the local image's manifest {0}")]
    Block(BlockError),
    #[error("your machine has more files than a local image allows: use an OCI image instead")]
    TooLarge,
    #[error("{0}")]
    Invalid(String),
    #[error("the local image's manifest does not match the digest that it announced")]
    WrongDigest,
    #[error("could not store the local image's manifest: {0}")]
    Store(std::io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Serves the stream until it ends. Pending responses are dropped then; the guest repeats its
/// requests.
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
    let window = Semaphore::new(PREFETCH_BYTES_MAX);
    let reads = Reads { image: &image, files: watch::Sender::default() };
    let requests = serve_requests(
        &mut reader,
        &mut writer,
        FrameKind::FuseRequest,
        REQUESTS_MAX,
        |frame: Frame| {
            reads.note(&frame.body);
            answer(Arc::clone(&image), notices.clone(), ahead.clone(), frame)
        },
    );
    let prefetches = ReceiverStream::new(wanted)
        .for_each_concurrent(PREFETCH_MAX, |wanted| image.prefetch(wanted, &window, &ahead));

    tokio::select! {
        () = reads.learn_in_pauses() => {}
        _ = requests => {}
        () = prefetches => {}
    }
}

/// The files that a guest has read on one stream. They extend the hot layer whenever the guest stops
/// reading for a while, and when the stream ends.
struct Reads<'a> {
    image: &'a Arc<LocalImage>,
    files: watch::Sender<BTreeSet<u32>>,
}

impl Reads<'_> {
    fn note(&self, request: &[u8]) {
        if let Some(file) = self.image.server.entry_read_by(request) {
            self.files.send_if_modified(|files| files.len() < READ_FILES_MAX && files.insert(file));
        }
    }

    async fn learn_in_pauses(&self) {
        let mut files = self.files.subscribe();
        while files.changed().await.is_ok() {
            // Wait until the guest has read no new file for a while, and no other layer is being built.
            while timeout(LEARN_DELAY, files.changed()).await.is_ok() || !self.learn() {}
        }
    }

    /// Returns false if it must be tried again.
    fn learn(&self) -> bool {
        let files = self.files.borrow().clone();
        files.is_empty() || self.image.hot.as_ref().is_none_or(|hot| hot.learn(self.image, files))
    }
}

impl Drop for Reads<'_> {
    fn drop(&mut self) {
        self.learn();
    }
}

async fn answer(
    image: Arc<LocalImage>,
    notices: watch::Sender<String>,
    ahead: PrefetchQueue,
    request: Frame,
) -> Option<Frame> {
    let remote = image.remote.as_ref();
    let answer =
        match remote.and_then(|remote| Some((remote, image.server.read_range(&request.body)?))) {
            Some((remote, part)) => {
                for read in part.blocks() {
                    enqueue(&ahead, remote.export.prefetch_after(&image.server, read));
                }
                Some(image.read(remote, &part, &ahead).await)
            }
            // A process waits for each lookup, which takes less time than waking a thread.
            None if image.server.is_immediate(&request.body) => image.server.handle(&request.body),
            None => {
                let image = Arc::clone(&image);
                spawn_blocking(move || image.server.handle(&request.body)).await.ok()?
            }
        };

    // Publish the notice first, so that the user sees it before the guest's command fails.
    if let Some(newest) = image.server.take_messages().pop() {
        notices.send_replace(newest);
    }
    Some(Frame::raw(FrameKind::FuseAnswer, answer?))
}

fn enqueue(ahead: &PrefetchQueue, blocks: Vec<LocalContentWanted>) {
    for wanted in blocks {
        let _ = ahead.try_send(wanted);
    }
}

impl LocalImage {
    pub(crate) fn new(
        server: Server,
        remote: Option<RemoteImage>,
        owner: Owner,
        hot: Option<Arc<HotLayers>>,
    ) -> Self {
        Self {
            server,
            owner,
            hot,
            remote,
            related: Mutex::default(),
            fetching: Mutex::default(),
            recent: Mutex::default(),
        }
    }

    /// Returns whether all of a file can be read without its client. Blocks.
    pub(super) fn has_content(&self, file: u32) -> bool {
        let mut blocks = self.server.blocks_of(file);
        match &self.remote {
            Some(RemoteImage { cache, owner, .. }) => {
                blocks.all(|block| cache.contains_key(&self.server.block_key(owner, block)))
            }
            None => blocks.last().is_some_and(|last| self.server.local_block(last).is_some()),
        }
    }

    /// Reads a block of such a file. Blocks.
    pub(super) fn stored_block(&self, wanted: LocalContentWanted) -> Option<Vec<u8>> {
        match &self.remote {
            Some(remote) => remote.cache.get_by_key(&self.server.block_key(&remote.owner, wanted)),
            None => self.server.local_block(wanted),
        }
    }

    /// Answers a guest's read request.
    async fn read(&self, remote: &RemoteImage, part: &ReadRange, ahead: &PrefetchQueue) -> Vec<u8> {
        let blocks = part.blocks().map(|wanted| self.block(remote, wanted, ahead));
        match try_join_all(blocks).await.map(|blocks| part.reply(&blocks.concat())) {
            Ok(Some(answer)) => answer,
            Ok(None) => self.server.error_reply(part, "is shorter than it should be"),
            Err(BlockError::Unavailable(away)) => {
                self.server.offline_reply(part, &away.to_string())
            }
            Err(problem) => self.server.error_reply(part, &problem.to_string()),
        }
    }

    /// Returns a block from memory, from the cache, or else from the client.
    async fn block(
        &self,
        remote: &RemoteImage,
        wanted: LocalContentWanted,
        ahead: &PrefetchQueue,
    ) -> Result<Bytes, BlockError> {
        // Wait for any fetch of this block that is in progress, and then find it in the cache.
        let _fetching = self.lock_of(wanted).lock_owned().await;
        if let Some((_, bytes)) = self.recent.lock().iter().find(|(block, _)| *block == wanted) {
            return Ok(bytes.clone());
        }

        let key = self.server.block_key(&remote.owner, wanted);
        let cache = remote.cache.clone();
        let bytes = Bytes::from(match spawn_blocking(move || cache.get_by_key(&key)).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) | Err(_) => {
                let guesses = self.related.lock().after_miss(self.server.manifest(), wanted.entry);
                tracing::trace!(wanted.entry, wanted.block, "a guest waits for the laptop");
                enqueue(ahead, guesses);
                self.download(remote, wanted, ahead).await?
            }
        });

        let mut recent = self.recent.lock();
        if recent.len() == RECENT_BLOCKS_MAX {
            recent.pop_front();
        }
        recent.push_back((wanted, bytes.clone()));
        Ok(bytes)
    }

    /// Returns the lock that stays locked until a block is in the cache, so that it is fetched once.
    fn lock_of(&self, wanted: LocalContentWanted) -> Arc<BlockLock> {
        let mut fetching = self.fetching.lock();
        fetching.retain(|_, lock| lock.strong_count() > 0);
        let known = fetching.entry((wanted.entry, wanted.block)).or_default();
        let lock = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lock);
        lock
    }

    /// Caches a block before it is read. Errors are ignored here and surface on the actual read.
    async fn prefetch(
        &self,
        wanted: LocalContentWanted,
        window: &Semaphore,
        ahead: &PrefetchQueue,
    ) {
        let Some(remote) = &self.remote else { return };
        let bytes = u32::try_from(self.server.block_len(wanted)).unwrap_or_default();
        let _in_flight = window.acquire_many(bytes).await;

        let Ok(_fetching) = self.lock_of(wanted).try_lock_owned() else { return };
        // This lookup is one system call. On blocking threads, a burst would start hundreds of them.
        if !remote.cache.contains_key(&self.server.block_key(&remote.owner, wanted)) {
            let _ = self.download(remote, wanted, ahead).await;
        }
    }

    /// Fetches a block from the client into the cache, and queues the libraries that it names.
    async fn download(
        &self,
        remote: &RemoteImage,
        wanted: LocalContentWanted,
        ahead: &PrefetchQueue,
    ) -> Result<Vec<u8>, BlockError> {
        let manifest = self.server.manifest();
        let content = remote.export.fetch(manifest.digest(), wanted).await?;

        let key = self.server.block_key(&remote.owner, wanted);
        let len = self.server.block_len(wanted);
        let cache = remote.cache.clone();
        let owner = remote.owner.clone();
        let keep = spawn_blocking(move || {
            let bytes = unpack(&content, Some(len)).map_err(BlockError::Content)?;
            if let Err(error) =
                cache.add_user(&owner).and_then(|()| cache.put_with_key(&key, &bytes))
            {
                // The block will be fetched again on the next read.
                tracing::warn!(%error, "could not cache a block of a local image");
            }
            Ok(bytes)
        });
        let bytes = keep.await.unwrap_or_else(|error| Err(BlockError::Task(error)))?;

        if wanted.block == 0 {
            enqueue(ahead, self.related.lock().libraries(manifest, wanted.entry, &bytes));
        }
        Ok(bytes)
    }
}

impl RemoteImage {
    /// Fetches the client's manifest into the cache and returns its path.
    pub(crate) async fn fetch_manifest(&self) -> Result<PathBuf, ManifestError> {
        let digest = self.export.manifest().await.ok_or(ManifestError::NotAnnounced)?;
        self.cache_manifest(digest).await
    }

    /// Like [`Self::fetch_manifest`], if the client soon offers another manifest than `current`.
    pub(crate) async fn fetch_newer_manifest(
        &self,
        generation: u64,
        current: &str,
    ) -> Option<PathBuf> {
        let digest = self
            .export
            .manifest_for_boot(generation)
            .await
            .filter(|new| new.to_string() != current)?;
        let fetched = self.cache_manifest(digest).await;
        fetched.inspect_err(|error| tracing::warn!(%error, "keeping the old manifest")).ok()
    }

    async fn cache_manifest(&self, digest: Digest) -> Result<PathBuf, ManifestError> {
        let path = self.cache.path(&digest);
        let cache = self.cache.clone();
        if spawn_blocking(move || cache.get(&digest).is_some()).await.unwrap_or_default() {
            return Ok(path);
        }

        let bytes = self.manifest(digest).await?;
        let cache = self.cache.clone();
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
                // The manifest's size is not known in advance. A short block is its last.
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

//! Exports this machine's system (the `local` image) to sandboxes on remote nodes.
//!
//! The daemon opens a stream to the sandbox's node and reopens it whenever it breaks. The node
//! requests missing blocks over that stream. The manifest determines which files may be read, and
//! `towline-images` reads them. A record next to each manifest identifies the sandbox, so that the
//! next daemon can restore the export.

mod profile;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::Instant;
use towline_images::Digest;
use towline_images::local::{self, LocalError, Server};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::PROFILE_BLOCKS_MAX;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    LocalContentWanted, LocalImageOpen, StreamError, StreamErrorCode, StreamOpen,
};
use towline_sdk::config::write_private;
use towline_sdk::env_vars;
use towline_sdk::network::ReconnectBackoff;
use towline_sdk::transport::TransportError;
use towline_streams::{FrameReader, FrameWriter, serve_requests};

use super::clusters::Clusters;
use super::ports::Scope;
use crate::{MANIFEST, PREVIOUS_MANIFEST};
use profile::Profile;

/// Maximum number of concurrent requests per stream. Each one keeps a block in memory.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Maximum delay before reopening a stream.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Time for which a refusal is retried. The node may not know yet that the sandbox should run.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which an unreachable node is retried, from the export's last use or request.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Name of the [`ExportRecord`] file, which is stored next to the manifest.
const RECORD_FILE: &str = "local.json";

/// The active exports of the host image, one per sandbox.
#[derive(Debug)]
pub(super) struct HostImageExports {
    clusters: Arc<Clusters>,
    servers: Arc<Servers>,
    exports: Mutex<Exports>,
}

#[derive(Debug, Default)]
struct Exports {
    tasks: JoinSet<()>,
    all: Vec<HostImageExport>,
}

#[derive(Debug)]
struct HostImageExport {
    scope: Scope,
    /// Changes when the manifest is renewed.
    stamp: Option<(u64, i64, i64)>,
    /// The time of the last request for this export, which restarts its timeouts.
    requested: watch::Sender<Instant>,
    task: AbortHandle,
}

/// The servers of the manifests in use. Manifests are large, so sandboxes with the same one share
/// it.
#[derive(Debug, Default)]
struct Servers(Mutex<BTreeMap<Digest, Weak<Server>>>);

/// The on-disk record of the sandbox to which a manifest is exported.
#[derive(Debug, Serialize, Deserialize)]
struct ExportRecord {
    config: PathBuf,
    context: String,
    sandbox: String,
}

impl HostImageExports {
    pub(super) fn new(clusters: Arc<Clusters>) -> Self {
        Self { clusters, servers: Arc::default(), exports: Mutex::default() }
    }

    /// Restores the exports that a previous daemon recorded in the subdirectories of `folders`.
    pub(super) fn restore(&self, folders: &Path) {
        for folder in fs::read_dir(folders).into_iter().flatten().flatten() {
            let record = folder.path().join(RECORD_FILE);
            let Some(record) =
                fs::read(&record).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok())
            else {
                continue;
            };
            let ExportRecord { config, context, sandbox } = record;
            let Ok(sandbox) = sandbox.parse() else { continue };
            self.start(Scope { config, context, sandbox }, folder.path().join(MANIFEST));
        }
    }

    /// Records and starts an export, which lasts as long as the sandbox runs or sleeps.
    pub(super) fn export(&self, scope: Scope, manifest: PathBuf) -> Result<(), TransportError> {
        let config = scope.config.clone();
        let context = scope.context.clone();
        let record = ExportRecord { config, context, sandbox: scope.sandbox.to_string() };
        let record = serde_json::to_vec(&record).map_err(std::io::Error::other);
        let written =
            record.and_then(|record| write_private(&manifest.with_file_name(RECORD_FILE), &record));
        written.map_err(|error| {
            let text = format!("could not record the host image export: {error}");
            TransportError::new(StreamErrorCode::Internal, text)
        })?;

        self.start(scope, manifest);
        Ok(())
    }

    fn start(&self, scope: Scope, manifest: PathBuf) {
        let mut exports = self.exports.lock();
        while exports.tasks.try_join_next().is_some() {}

        // An export of a manifest that has since been renewed is replaced.
        let stamp = fs::metadata(&manifest).ok();
        let stamp = stamp.map(|file| (file.ino(), file.ctime(), file.ctime_nsec()));
        for outdated in
            exports.all.extract_if(.., |export| export.scope == scope && export.stamp != stamp)
        {
            outdated.task.abort();
        }
        exports.all.retain(|export| !export.task.is_finished());

        // A running export only learns of the request, which restarts its timeouts.
        if let Some(export) = exports.all.iter().find(|export| export.scope == scope) {
            export.requested.send_replace(Instant::now());
            return;
        }

        let (requested, requests) = watch::channel(Instant::now());
        let clusters = Arc::clone(&self.clusters);
        let servers = Arc::clone(&self.servers);
        let task = exports.tasks.spawn(run(clusters, servers, scope.clone(), manifest, requests));
        exports.all.push(HostImageExport { scope, stamp, requested, task });
    }

    /// Returns whether any export is active.
    pub(super) fn is_in_use(&self) -> bool {
        self.exports.lock().all.iter().any(|export| !export.task.is_finished())
    }

    /// Stops all exports. Their records remain for the next daemon.
    pub(super) fn shutdown(&self) {
        self.exports.lock().tasks.abort_all();
    }
}

impl Servers {
    /// Opens a manifest or returns its existing server. Calls are serialised, because parsing
    /// temporarily doubles a manifest's memory.
    fn open(&self, manifest: &Path) -> Result<Arc<Server>, LocalError> {
        let mut servers = self.0.lock();
        servers.retain(|_, server| server.strong_count() > 0);
        let manifest = local::open(manifest)?;
        let digest = manifest.digest();
        if let Some(server) = servers.get(&digest).and_then(Weak::upgrade) {
            return Ok(server);
        }
        let server = Arc::new(local::serve(manifest, Path::new("/"))?);
        servers.insert(digest, Arc::downgrade(&server));
        Ok(server)
    }
}

/// Exports a manifest, or the previous one if the node has kept that.
async fn run(
    clusters: Arc<Clusters>,
    servers: Arc<Servers>,
    scope: Scope,
    manifest: PathBuf,
    requests: watch::Receiver<Instant>,
) {
    let record = manifest.with_file_name(RECORD_FILE);
    let previous = Some(manifest.with_file_name(PREVIOUS_MANIFEST)).filter(|path| path.exists());

    for manifest in [manifest].into_iter().chain(previous) {
        let servers = Arc::clone(&servers);
        let opened = spawn_blocking(move || servers.open(&manifest)).await;
        let server = match opened {
            Ok(Ok(server)) => server,
            Ok(Err(error)) => {
                return tracing::warn!(%error, sandbox = %scope.sandbox, "could not export the host image");
            }
            Err(error) => return tracing::error!(%error, "could not export the host image"),
        };

        match serve_with_retries(&clusters, &scope, &server, requests.clone()).await {
            // The node does not accept this manifest, but may accept the previous one.
            Some(StreamErrorCode::Invalid) => {}
            None | Some(StreamErrorCode::Internal) => return,
            Some(_) => break,
        }
    }

    // The export was refused, so only `tow` may start it again.
    let _ = fs::remove_file(record);
}

/// Serves the image, reconnecting until the sandbox is removed, stopped or unreachable for too
/// long.
///
/// Returns the code of the last failure.
async fn serve_with_retries(
    clusters: &Clusters,
    scope: &Scope,
    server: &Arc<Server>,
    mut requested: watch::Receiver<Instant>,
) -> Option<StreamErrorCode> {
    let mut backoff = ReconnectBackoff::up_to(MAX_BACKOFF);
    let mut last_used = Instant::now();
    let mut refresh = false;

    loop {
        let began = Instant::now();
        let ended = serve_stream(clusters, scope, server, refresh).await;
        if ended.is_ok() {
            last_used = Instant::now();
        }

        // The kind of failure decides for how long the export is retried after its last use or
        // request.
        let retry_timeout = match &ended {
            Err(failure) if failure.retry => UNREACHABLE_TIMEOUT,
            // A new ticket may work if the sandbox has been started in the meantime.
            Err(failure) => match failure.code {
                StreamErrorCode::Ticket | StreamErrorCode::NotRunning => REFUSED_TIMEOUT,
                _ => Duration::ZERO,
            },
            Ok(()) => UNREACHABLE_TIMEOUT,
        };
        refresh = retry_timeout == REFUSED_TIMEOUT;

        // A sleeping sandbox refuses the stream. Its node needs the image again when anybody wakes
        // it, so the export waits, and its timeout starts afresh.
        if refresh && clusters.outlast_sleep(&scope.config, &scope.context, scope.sandbox).await {
            last_used = Instant::now();
            backoff.reset();
            continue;
        }

        if last_used.max(*requested.borrow_and_update()).elapsed() > retry_timeout {
            let failure = ended.err();
            let why = failure.as_ref().map(|failure| failure.message.as_str());
            tracing::info!(sandbox = %scope.sandbox, why, "host image export ended");
            return failure.map(|failure| failure.code);
        }

        // A stream that lasted starts the delays afresh, and so does a new request from `tow`.
        if began.elapsed() > MAX_BACKOFF {
            backoff.reset();
        }
        tokio::select! {
            () = backoff.after(began) => {}
            _ = requested.changed() => backoff.reset(),
        }
    }
}

/// Serves the image over one stream until it ends. Fails if the stream cannot be opened or the node
/// refuses it.
async fn serve_stream(
    clusters: &Clusters,
    scope: &Scope,
    server: &Arc<Server>,
    refresh: bool,
) -> Result<(), TransportError> {
    let cluster = clusters.get(&scope.config, &scope.context).await?;
    let manifest = server.manifest().digest().to_string();
    let cache = env_vars::cache_dir()
        .map_err(|error| TransportError::new(StreamErrorCode::Internal, error.to_string()))?;
    let profile = Profile::of(&cache, &scope.context, Arc::clone(server));

    let kind = Some(Kind::LocalImage(LocalImageOpen { manifest, profile: profile.blocks().await }));
    let open = StreamOpen { kind, ..Default::default() };
    let (mut stream, _lease) = cluster.open_raw(scope.sandbox, &open, refresh).await?;

    let (accesses, requested) = mpsc::channel(PROFILE_BLOCKS_MAX);
    // The task ends after the stream does, without delaying the next stream.
    tokio::spawn(profile.record(requested));
    let last = serve_blocks(server, &accesses, &mut stream.reader, &mut stream.writer).await;
    match last.and_then(|frame| frame.decode::<StreamError>().ok()) {
        Some(refused) => Err(TransportError::new(refused.code(), refused.message)),
        None => Ok(()),
    }
}

/// Serves block requests and reports each to `accesses`. Returns the first frame of another kind,
/// or `None` when the stream ends.
async fn serve_blocks<R, W>(
    server: &Arc<Server>,
    accesses: &mpsc::Sender<LocalContentWanted>,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> Option<Frame>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let handle = |frame: Frame| {
        let server = Arc::clone(server);
        let wanted = frame.decode().ok();
        if let Some(wanted) = wanted {
            let _ = accesses.try_send(wanted);
        }
        async move {
            let wanted = wanted?;
            let content = spawn_blocking(move || server.export_block(wanted)).await.ok()?;
            Some(Frame::message(FrameKind::LocalContent, &content))
        }
    };
    serve_requests(reader, writer, FrameKind::LocalContentWanted, CONCURRENT_REQUESTS_MAX, handle)
        .await
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::SandboxId;
    use towline_proto::v1::LocalContent;

    use super::*;

    #[tokio::test]
    async fn requests_are_served_until_the_node_sends_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("cache");
        let root = dir.path().join("root");
        fs::create_dir(&root).unwrap();
        let built = local::build(&cache, &root, Path::new("/home/u"), &mut |_| {}).unwrap();
        let servers = Servers::default();
        let server = servers.open(&built.path).unwrap();
        assert!(Arc::ptr_eq(&server, &servers.open(&built.path).unwrap()), "it is opened once");

        let (near, far) = tokio::io::duplex(1 << 20);
        let (read, write) = tokio::io::split(near);
        let mut reader = FrameReader::new(read);
        let mut writer = FrameWriter::new(write);
        let (accesses, mut requested) = mpsc::channel(1);
        let serving = serve_blocks(&server, &accesses, &mut reader, &mut writer);
        let (read, write) = tokio::io::split(far);
        let mut reader = FrameReader::new(read);
        let mut writer = FrameWriter::new(write);
        let node = async {
            let whole = LocalContentWanted::default();
            writer.send_message(FrameKind::LocalContentWanted, &whole).await.unwrap();
            let content: LocalContent = reader.next().await.unwrap().unwrap().decode().unwrap();
            let code = StreamErrorCode::NotRunning.into();
            let refused = StreamError { code, message: "the sandbox does not run".into() };
            writer.send_message(FrameKind::Error, &refused).await.unwrap();
            content
        };
        let (last, content) = tokio::join!(serving, node);
        assert_eq!(local::unpack(&content, None).unwrap(), built.manifest.bytes());
        assert_eq!(requested.try_recv(), Ok(LocalContentWanted::default()));
        let last: StreamError = last.unwrap().decode().unwrap();
        assert_eq!(last.code(), StreamErrorCode::NotRunning);
    }

    #[tokio::test]
    async fn exports_are_restored_by_the_next_daemon() {
        let folders = tempfile::tempdir().unwrap();
        let scope = Scope {
            config: folders.path().join("config.toml"),
            context: "c".into(),
            sandbox: SandboxId::from_bytes([5; 16]),
        };
        let manifest = folders.path().join("05").join(MANIFEST);
        HostImageExports::new(Arc::default()).export(scope.clone(), manifest).unwrap();
        let next = HostImageExports::new(Arc::default());
        assert!(!next.is_in_use());
        next.restore(folders.path());
        next.restore(folders.path());
        assert!(next.is_in_use());
        let exports = next.exports.lock();
        assert!(exports.all.iter().map(|export| &export.scope).eq([&scope]));
    }
}

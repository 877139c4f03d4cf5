//! This machine's own system, lent to sandboxes on other machines whose image it is. Their nodes
//! ask for what they lack, over a stream that is opened from here, and anew whenever it breaks.
//!
//! What may be read is the manifest's say, and `towline-images` reads it. Beside each manifest is
//! noted whose it is while it is lent, so that the next daemon goes on.

mod profile;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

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
use towline_streams::{FrameReader, FrameWriter, answer_each};

use super::clusters::Clusters;
use super::ports::Scope;
use crate::MANIFEST;
use profile::Profile;

/// Questions of one node that are answered at once; each holds a block.
const ANSWERED_MAX: usize = 32;
/// Longest pause between two streams.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a node that refuses is asked again: it may not know yet that the sandbox shall run.
const REFUSED_MAX: Duration = Duration::from_secs(60);
/// How long one that is out of reach is dialled, after it was of use or asked for.
const UNREACHED_MAX: Duration = Duration::from_secs(3600);
/// Beside a manifest.
const NOTE: &str = "local.json";

/// All sandboxes that it is lent to.
#[derive(Debug)]
pub(super) struct Lent {
    clusters: Arc<Clusters>,
    servers: Arc<Servers>,
    loans: Mutex<Loans>,
}

#[derive(Debug, Default)]
struct Loans {
    tasks: JoinSet<()>,
    all: Vec<Loan>,
}

#[derive(Debug)]
struct Loan {
    scope: Scope,
    asked: watch::Sender<Instant>,
    task: AbortHandle,
}

/// Manifests in use. They are large, and sandboxes that are made together have the same.
#[derive(Debug, Default)]
struct Servers(Mutex<BTreeMap<Digest, Weak<Server>>>);

#[derive(Debug, Serialize, Deserialize)]
struct Note {
    config: PathBuf,
    context: String,
    sandbox: String,
}

impl Lent {
    pub(super) fn new(clusters: Arc<Clusters>) -> Self {
        Self { clusters, servers: Arc::default(), loans: Mutex::default() }
    }

    /// Goes on where another daemon has left, by what is noted in the folders of this one.
    pub(super) fn take_up(&self, folders: &Path) {
        for folder in fs::read_dir(folders).into_iter().flatten().flatten() {
            let note = folder.path().join(NOTE);
            let Some(note) = fs::read(&note).ok().and_then(|it| serde_json::from_slice(&it).ok())
            else {
                continue;
            };
            let Note { config, context, sandbox } = note;
            let Ok(sandbox) = sandbox.parse() else { continue };
            self.go_on(Scope { config, context, sandbox }, folder.path().join(MANIFEST));
        }
    }

    /// Lends it to a sandbox, for as long as that runs.
    pub(super) fn lend(&self, scope: Scope, manifest: PathBuf) -> Result<(), TransportError> {
        let (config, context) = (scope.config.clone(), scope.context.clone());
        let note = Note { config, context, sandbox: scope.sandbox.to_string() };
        let note = serde_json::to_vec(&note).map_err(std::io::Error::other);
        let noted = note.and_then(|note| write_private(&manifest.with_file_name(NOTE), &note));
        noted.map_err(|error| {
            let text = format!("could not note what is lent: {error}");
            TransportError::new(StreamErrorCode::Internal, text)
        })?;
        self.go_on(scope, manifest);
        Ok(())
    }

    fn go_on(&self, scope: Scope, manifest: PathBuf) {
        let mut loans = lock(&self.loans);
        while loans.tasks.try_join_next().is_some() {}
        loans.all.retain(|loan| !loan.task.is_finished());
        if let Some(loan) = loans.all.iter().find(|loan| loan.scope == scope) {
            loan.asked.send_replace(Instant::now());
            return;
        }
        let (asked, told) = watch::channel(Instant::now());
        let (clusters, servers) = (Arc::clone(&self.clusters), Arc::clone(&self.servers));
        let its = scope.clone();
        let task = loans.tasks.spawn(async move {
            let note = manifest.with_file_name(NOTE);
            match spawn_blocking(move || servers.open(&manifest)).await {
                Ok(Ok(server)) => {
                    if lend_while_wanted(&clusters, &its, &server, told).await {
                        let _ = fs::remove_file(note);
                    }
                }
                Ok(Err(error)) => tracing::warn!(%error, sandbox = %its.sandbox, "nothing lent"),
                Err(error) => tracing::error!(%error, "nothing lent"),
            }
        });
        loans.all.push(Loan { scope, asked, task });
    }

    /// Whether a sandbox may ask.
    pub(super) fn is_in_use(&self) -> bool {
        lock(&self.loans).all.iter().any(|loan| !loan.task.is_finished())
    }

    /// Leaves it to the next daemon.
    pub(super) fn leave(&self) {
        lock(&self.loans).tasks.abort_all();
    }
}

impl Servers {
    /// One after another: reading a manifest takes as much memory again.
    fn open(&self, manifest: &Path) -> Result<Arc<Server>, LocalError> {
        let mut servers = lock(&self.0);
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Has one stream after the other, until the sandbox is gone, or stopped, or out of reach for long.
/// Returns whether it was refused: then only `tow` has it lent again.
async fn lend_while_wanted(
    clusters: &Clusters,
    scope: &Scope,
    server: &Arc<Server>,
    mut asked: watch::Receiver<Instant>,
) -> bool {
    let (mut pauses, mut used, mut anew) =
        (ReconnectBackoff::up_to(PAUSE_MAX), Instant::now(), false);
    loop {
        let began = Instant::now();
        let ended = Box::pin(lend_once(clusters, scope, server, anew)).await;
        if ended.is_ok() {
            used = Instant::now();
        }
        let patience = match &ended {
            Err(failure) if failure.retry => UNREACHED_MAX,
            // Another ticket may do: the sandbox may have been started since.
            Err(failure) => match failure.code {
                StreamErrorCode::Ticket | StreamErrorCode::NotRunning => REFUSED_MAX,
                _ => Duration::ZERO,
            },
            Ok(()) => UNREACHED_MAX,
        };
        anew = patience == REFUSED_MAX;
        if used.max(*asked.borrow_and_update()).elapsed() > patience {
            let failure = ended.err();
            let why = failure.as_ref().map(|failure| failure.message.as_str());
            tracing::info!(sandbox = %scope.sandbox, why, "this system is not lent any more");
            return failure.is_some_and(|failure| failure.code != StreamErrorCode::Internal);
        }
        if began.elapsed() > PAUSE_MAX {
            pauses.reset();
        }
        tokio::select! {
            () = pauses.after(began) => {}
            _ = asked.changed() => pauses.reset(),
        }
    }
}

/// Lends over one stream, until that ends; an error is a refusal, or that there is no stream.
async fn lend_once(
    clusters: &Clusters,
    scope: &Scope,
    server: &Arc<Server>,
    anew: bool,
) -> Result<(), TransportError> {
    let cluster = clusters.get(&scope.config, &scope.context).await?;
    let manifest = server.manifest().digest().to_string();
    let cache = env_vars::cache_dir()
        .map_err(|error| TransportError::new(StreamErrorCode::Internal, error.to_string()))?;
    let profile = Profile::of(&cache, &scope.context, Arc::clone(server));
    let kind = Some(Kind::LocalImage(LocalImageOpen { manifest, profile: profile.blocks().await }));
    let open = StreamOpen { kind, ..Default::default() };
    let (mut stream, _lease) = cluster.open_raw(scope.sandbox, &open, anew).await?;
    let (noted, asked) = mpsc::channel(PROFILE_BLOCKS_MAX);
    // It ends by itself after the stream, and the next one does not wait for that.
    tokio::spawn(profile.record(asked));
    let last = answer(server, &noted, &mut stream.reader, &mut stream.writer).await;
    match last.and_then(|frame| frame.decode::<StreamError>().ok()) {
        Some(refused) => Err(TransportError::new(refused.code(), refused.message)),
        None => Ok(()),
    }
}

/// Answers a node until the stream ends, or it says something else. What it asks for is `noted`.
async fn answer<R, W>(
    server: &Arc<Server>,
    noted: &mpsc::Sender<LocalContentWanted>,
    reader: &mut FrameReader<R>,
    writer: &mut FrameWriter<W>,
) -> Option<Frame>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let answer = |frame: Frame| {
        let server = Arc::clone(server);
        let wanted = frame.decode().ok();
        if let Some(wanted) = wanted {
            let _ = noted.try_send(wanted);
        }
        async move {
            let wanted = wanted?;
            let content = spawn_blocking(move || server.lend(wanted)).await.ok()?;
            Some(Frame::message(FrameKind::LocalContent, &content))
        }
    };
    answer_each(reader, writer, FrameKind::LocalContentWanted, ANSWERED_MAX, answer).await
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::SandboxId;
    use towline_proto::v1::LocalContent;

    use super::*;

    #[tokio::test]
    async fn a_node_gets_what_it_asks_for_until_it_refuses() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, root) = (dir.path().join("cache"), dir.path().join("root"));
        fs::create_dir(&root).unwrap();
        let built = local::build(&cache, &root, Path::new("/home/u"), &mut |_| {}).unwrap();
        let servers = Servers::default();
        let server = servers.open(&built.path).unwrap();
        assert!(Arc::ptr_eq(&server, &servers.open(&built.path).unwrap()), "it is opened once");

        let (near, far) = tokio::io::duplex(1 << 20);
        let (read, write) = tokio::io::split(near);
        let (mut reader, mut writer) = (FrameReader::new(read), FrameWriter::new(write));
        let (noted, mut asked) = mpsc::channel(1);
        let answering = answer(&server, &noted, &mut reader, &mut writer);
        let (read, write) = tokio::io::split(far);
        let (mut reader, mut writer) = (FrameReader::new(read), FrameWriter::new(write));
        let node = async {
            let whole = LocalContentWanted::default();
            writer.send_message(FrameKind::LocalContentWanted, &whole).await.unwrap();
            let content: LocalContent = reader.next().await.unwrap().unwrap().decode().unwrap();
            let code = StreamErrorCode::NotRunning.into();
            let refused = StreamError { code, message: "the sandbox does not run".into() };
            writer.send_message(FrameKind::Error, &refused).await.unwrap();
            content
        };
        let (last, content) = tokio::join!(answering, node);
        assert_eq!(local::unpack(&content, None).unwrap(), built.manifest.bytes());
        assert_eq!(asked.try_recv(), Ok(LocalContentWanted::default()));
        let last: StreamError = last.unwrap().decode().unwrap();
        assert_eq!(last.code(), StreamErrorCode::NotRunning);
    }

    #[tokio::test]
    async fn the_next_daemon_goes_on() {
        let folders = tempfile::tempdir().unwrap();
        let scope = Scope {
            config: folders.path().join("config.toml"),
            context: "c".into(),
            sandbox: SandboxId::from_bytes([5; 16]),
        };
        let manifest = folders.path().join("05").join(MANIFEST);
        Lent::new(Arc::default()).lend(scope.clone(), manifest).unwrap();
        let next = Lent::new(Arc::default());
        assert!(!next.is_in_use());
        next.take_up(folders.path());
        next.take_up(folders.path());
        assert!(next.is_in_use());
        let loans = lock(&next.loans);
        assert!(loans.all.iter().map(|loan| &loan.scope).eq([&scope]));
    }
}

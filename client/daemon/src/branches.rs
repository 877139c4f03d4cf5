//! Delivers the commits of sandboxes to their local branches, also while no `tow` is attached.
//!
//! Each such sandbox has a task, which lasts until the sandbox is removed. It never wakes the sandbox,
//! and runs commands in it only after its branch has changed. A record in the sandbox's state directory
//! lets the next daemon continue.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use towline_proto::backoff::Backoff;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, stream_open::Kind};
use towline_rpc::status::RpcError;
use towline_sdk::Client;
use towline_sdk::config::{is_down, write_private};
use towline_sdk::transport::{Connector, OpenedStream, Transport, TransportError};
use towline_streams::{FrameReader, FrameWriter};
use towline_sync::SyncTarget;
use towline_sync::review::ReviewError;
use towline_sync::review::branch::{Branch, RefFiles, RefWatch};

use super::clusters::Clusters;
use super::ports::Scope;

/// Interval at which a running sandbox's branch is looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which commits that are waiting are offered to the local branch again.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Delays before another attempt to reach a sandbox.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
/// Timeout for starting a watch of a sandbox's record.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of attempts to deliver one state of a branch. More would keep its sandbox awake.
const ATTEMPTS_MAX: u32 = 3;
/// Number of consecutive failures, about an hour's, after which a task no longer keeps the daemon alive.
const FAILURES_MAX: u32 = 240;

const RECORD_FILE: &str = "branch-watch.json";
const RECORD_VERSION: u32 = 1;

/// The stored part of a request. The name of its directory is the sandbox's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct WatchRecord {
    version: u32,
    config: PathBuf,
    context: String,
    folder: PathBuf,
}

impl WatchRecord {
    fn load(path: &Path) -> Option<Self> {
        let record: Self = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        Some(record).filter(|record| record.version == RECORD_VERSION)
    }

    fn store(&self, path: &Path) -> anyhow::Result<()> {
        if Self::load(path).as_ref() != Some(self) {
            write_private(path, &serde_json::to_vec(self)?)?;
        }
        Ok(())
    }
}

/// The tasks of all sandboxes that have a branch.
#[derive(Debug)]
pub(super) struct Branches {
    clusters: Arc<Clusters>,
    tasks: Mutex<Vec<(Arc<Follower>, AbortHandle)>>,
}

impl Branches {
    pub(super) fn new(clusters: Arc<Clusters>) -> Self {
        Self { clusters, tasks: Mutex::default() }
    }

    /// Continues the work that a previous daemon recorded in the subdirectories of `states`.
    pub(super) fn restore(&self, states: &Path) {
        for state in fs::read_dir(states).into_iter().flatten().flatten() {
            let id = u128::from_str_radix(&state.file_name().to_string_lossy(), 16);
            if let Ok(id) = id
                && let Some(record) = WatchRecord::load(&state.path().join(RECORD_FILE))
            {
                self.start(SandboxId::from_bytes(id.to_be_bytes()), record, state.path());
            }
        }
    }

    /// Follows the branch of a sandbox whose folder a client wants kept up to date, if it has one.
    pub(super) fn follow(&self, scope: &Scope, request: &v1::SyncFolder) {
        let state = PathBuf::from(OsStr::from_bytes(&request.state));
        let record = WatchRecord {
            version: RECORD_VERSION,
            config: scope.config.clone(),
            context: scope.context.clone(),
            folder: PathBuf::from(OsStr::from_bytes(&request.folder)),
        };
        if state.is_absolute() && record.folder.is_absolute() {
            self.start(scope.sandbox, record, state);
        }
    }

    fn start(&self, sandbox: SandboxId, record: WatchRecord, state: PathBuf) {
        let target = SyncTarget { folder: record.folder.clone(), state: state.clone() };
        let Ok(Some(branch)) = Branch::open(target) else { return };
        if let Err(error) = record.store(&state.join(RECORD_FILE)) {
            tracing::warn!(%error, "could not record a branch for the next daemon");
        }

        // A task for a folder that has moved, or with the credentials of another context, is replaced.
        let mut tasks = self.tasks.lock();
        tasks.retain(|(_, task)| !task.is_finished());
        if let Some(at) = tasks.iter().position(|(follower, _)| follower.sandbox == sandbox) {
            if tasks[at].0.record == record {
                tasks[at].0.requested.notify_one();
                return;
            }
            tasks.swap_remove(at).1.abort();
        }

        let follower = Arc::new(Follower {
            clusters: Arc::clone(&self.clusters),
            sandbox,
            record,
            state,
            branch,
            requested: Notify::new(),
            may_commit: AtomicBool::new(true),
        });
        let task = tokio::spawn(Arc::clone(&follower).run());
        tasks.push((follower, task.abort_handle()));
    }

    /// Returns whether any of the sandboxes runs or sleeps.
    pub(super) fn is_in_use(&self) -> bool {
        let tasks = self.tasks.lock();
        tasks.iter().any(|(follower, task)| {
            !task.is_finished() && follower.may_commit.load(Ordering::Relaxed)
        })
    }

    /// Ends all tasks. Their records remain for the next daemon.
    pub(super) fn shutdown(&self) {
        self.tasks.lock().drain(..).for_each(|(_, task)| task.abort());
    }
}

/// The task of one sandbox.
#[derive(Debug)]
struct Follower {
    clusters: Arc<Clusters>,
    sandbox: SandboxId,
    record: WatchRecord,
    state: PathBuf,
    branch: Branch,
    /// Signalled by each request, which shows that the sandbox can be reached again.
    requested: Notify,
    may_commit: AtomicBool,
}

/// What a task remembers from one stream to the next.
#[derive(Debug, Default)]
struct Observations {
    files: RefFiles,
    /// The number of deliveries that may still be tried for `files`.
    attempts_left: u32,
    /// The number of consecutive failures to reach the sandbox.
    failures: u32,
}

impl Follower {
    async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.follow_sandbox() => {}
            () = self.retry_until_forgotten() => {}
        }
    }

    async fn retry_until_forgotten(&self) {
        while self.state.exists() {
            if let Err(error) = self.branch.retry().await {
                tracing::debug!(%error, "could not move a branch");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Delivers commits whenever the sandbox runs, until it no longer exists.
    async fn follow_sandbox(&self) {
        let mut observations = Observations::default();
        let mut backoff = BACKOFF;
        while let Err(error) = self.follow_stream(&mut observations).await {
            tracing::debug!(%error, sandbox = %self.sandbox, "lost sight of a branch");
            if observations.failures == 0 {
                backoff.reset();
            }
            observations.failures += 1;
            if observations.failures >= FAILURES_MAX || is_down(&self.record.context) {
                self.may_commit.store(false, Ordering::Relaxed);
            }
            let _ = timeout(backoff.next_delay(), self.requested.notified()).await;
        }
    }

    /// Delivers commits until the stream breaks. Succeeds only if there is nothing more to follow.
    async fn follow_stream(&self, observations: &mut Observations) -> anyhow::Result<()> {
        let connector = self.clusters.get(&self.record.config, &self.record.context).await?;
        let Some(running) = self.until_running(&connector).await? else { return Ok(()) };
        let spec = running.spec.as_ref().context("the sandbox has no spec")?;
        let client = Client::from_session(Arc::clone(connector.session()));

        // The sandbox may have moved since the last stream, which makes its ticket invalid.
        let mut sandbox = AwakeSandbox { connector, id: self.sandbox, renews_ticket: true };
        let mut watch = RefWatch::open(&self.branch, &sandbox).await?;
        sandbox.renews_ticket = false;

        loop {
            let files = watch.look().await?;
            observations.failures = 0;
            if files != observations.files {
                observations.files = files;
                observations.attempts_left = ATTEMPTS_MAX;
            }

            if observations.attempts_left > 0 {
                // Another repository may have taken the place of the sandbox's folder.
                let inode = fs::metadata(&self.record.folder).ok().map(|folder| folder.ino());
                if inode != spec.folder.as_ref().map(|folder| folder.inode) {
                    return Ok(());
                }

                let rules = client.file_rules(&running.project, &spec.policy).await?;
                observations.attempts_left -= 1;
                match self.branch.deliver(&sandbox, &rules).await {
                    Ok(_) => observations.attempts_left = 0,
                    Err(ReviewError::Open(error)) => return Err(error.into()),
                    Err(error) => {
                        tracing::warn!(%error, sandbox = %self.sandbox, "could not deliver commits");
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the sandbox runs, and returns its record; `None` if it has been removed.
    async fn until_running(
        &self,
        connector: &Connector,
    ) -> anyhow::Result<Option<Box<v1::Sandbox>>> {
        let which = Some(v1::get_sandbox_request::Which::Id(self.sandbox.to_vec()));
        let watch = connector.session().watch(v1::GetSandboxRequest { which });
        let mut changes = match timeout(WATCH_TIMEOUT, watch).await? {
            Err(RpcError::NotFound(_)) => return Ok(None),
            changes => changes?,
        };

        loop {
            let sandbox = changes.next().await.context("the watch has ended")??;
            if sandbox.is_deleted() {
                return Ok(None);
            }
            let is_up = sandbox.desired().is_up() || sandbox.sleep.is_some();
            self.may_commit.store(is_up && !sandbox.is_lost(), Ordering::Relaxed);
            if sandbox.lifecycle().is_running() {
                return Ok(Some(Box::new(sandbox)));
            }
        }
    }
}

/// A transport whose streams fail if the sandbox sleeps. The usual one would wake it for a command.
struct AwakeSandbox {
    connector: Arc<Connector>,
    id: SandboxId,
    renews_ticket: bool,
}

impl Transport for AwakeSandbox {
    async fn open_stream(&self, kind: Kind) -> towline_sdk::Result<OpenedStream> {
        let open = v1::StreamOpen { kind: Some(kind), ..Default::default() };
        // The box keeps dialling out of the future of every command.
        let (stream, lease) =
            Box::pin(self.connector.open_raw(self.id, &open, self.renews_ticket)).await?;

        let pair = UnixStream::pair();
        let (ours, mut theirs) =
            pair.map_err(|error| TransportError::transient(error.to_string()))?;
        let (receiver, early) = stream.reader.into_parts();
        let mut link = tokio::io::join(receiver, stream.writer.into_inner());
        tokio::spawn(async move {
            let _ = tokio::io::copy_bidirectional(&mut link, &mut theirs).await;
            drop(lease);
        });

        let (reader, writer) = ours.into_split();
        Ok(OpenedStream {
            sandbox_id: Some(self.id),
            reader: FrameReader::with_buffer(reader, early),
            writer: FrameWriter::new(writer),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_of_the_record_is_read() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/branch-watch-1.json");
        let record = WatchRecord::load(&golden).unwrap();
        assert_eq!(serde_json::to_vec(&record).unwrap(), fs::read(golden).unwrap());
    }
}

//! Opens streams to one sandbox through the daemon, and diagnoses their failures.
//!
//! The daemon handles tickets and links. This module queries the control plane only after a
//! failure, so a successful exec makes no RPC.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use towline_daemon::client::{DaemonClient, OpenError};
use towline_daemon::runtime_dir::RuntimeDir;
use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Lifecycle;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{self};
use towline_sdk::projects::needs_project;
use towline_sdk::transport::{OpenedStream, Transport, TransportError};
use towline_sdk::{Client, human, ids, sleep};

use crate::cluster::{self, Cluster, Start};
use crate::error::{Failure, Result};
use crate::frontend::{Frontend, Reporter};
use crate::placement::{Placement, is_switching_disks};
use crate::{sandbox, select};

/// Timeout for fetching a sandbox's record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
/// The shorter timeout after a stream broke, because the query delays reconnection.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);

/// Number and interval of polls for a state change that the node has just reported.
const REPORT_POLLS: u32 = 10;
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Timeout for the optional query for a status reason after a command failed.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which a user at a terminal learns that a command waits for its sandbox.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(500);

/// The state of a sandbox that runs no command.
#[derive(Debug)]
#[non_exhaustive]
pub struct Absence {
    /// The error for a command that needs the sandbox.
    pub reason: Failure,
    /// Whether it sleeps with its memory, so that its commands continue when it wakes.
    pub is_suspended: bool,
}
impl Absence {
    /// Returns the state of a sandbox whose commands have ended for good.
    fn permanent(reason: Failure) -> Self {
        Self { reason, is_suspended: false }
    }
}

/// A handle for opening streams to one sandbox.
#[derive(Debug)]
pub struct Guest<'a> {
    frontend: &'a dyn Frontend,
    context: String,
    daemon: DaemonClient,
    sandbox: v1::OpenSandboxStream,
    /// The id that the name resolved to for the first stream. Later streams need no lookup, and
    /// never reach another sandbox that has since taken the name.
    resolved_id: OnceCell<SandboxId>,
    cluster: OnceCell<Cluster>,
    /// The dependency directories that the sandbox lacked at the latest barrier.
    missing_dependencies: Mutex<Vec<Vec<u8>>>,
    /// The large files that were still being downloaded when the latest command began.
    downloading: Mutex<Vec<Vec<u8>>>,
    placement: Mutex<Placement>,
}

impl<'a> Guest<'a> {
    /// Creates a handle from a name or id. Starts the embedded cluster if it should be running.
    pub async fn named(frontend: &'a dyn Frontend, text: &str) -> Result<Self> {
        use v1::get_sandbox_request::Which;
        // The daemon resolves a name only in the user's own project, and completes no id.
        let is_shortened =
            towline_sdk::ids::is_shortened(text, towline_proto::ids::SandboxId::PREFIX);
        if text == select::CURRENT || is_shortened || frontend.project().is_some() {
            let cluster = Cluster::open(frontend, Start::UnlessDown).await?;
            let record = sandbox::find(&cluster, text).await?;
            return Self::of(frontend, cluster, &record);
        }

        let sandbox = match towline_sdk::sandboxes::selector(text).which {
            Some(Which::Id(sandbox_id)) => {
                v1::OpenSandboxStream { sandbox_id, ..Default::default() }
            }
            _ => v1::OpenSandboxStream { sandbox_name: text.to_owned(), ..Default::default() },
        };
        let context = cluster::ensure(frontend, Start::UnlessDown).await?;
        Self::new(frontend, &context, sandbox)
    }

    /// Creates a handle from a sandbox's record.
    pub fn of(frontend: &'a dyn Frontend, cluster: Cluster, record: &v1::Sandbox) -> Result<Self> {
        let sandbox_id = record.id.clone();
        let sandbox_name = sandbox::name(record);
        let sandbox = v1::OpenSandboxStream { sandbox_id, sandbox_name, ..Default::default() };
        let guest = Self::new(frontend, cluster.context(), sandbox)?;
        guest.note_running(record);
        Ok(Self { cluster: OnceCell::new_with(Some(cluster)), ..guest })
    }

    /// Creates a handle for the image store of any node instead of a sandbox.
    pub fn image_store(frontend: &'a dyn Frontend, context: &str) -> Result<Self> {
        Self::new(frontend, context, v1::OpenSandboxStream::default())
    }

    /// Creates a handle for the image store of a specific node.
    pub fn image_store_of(
        frontend: &'a dyn Frontend,
        context: &str,
        node_id: Vec<u8>,
    ) -> Result<Self> {
        Self::new(frontend, context, v1::OpenSandboxStream { node_id, ..Default::default() })
    }

    fn new(
        frontend: &'a dyn Frontend,
        context: &str,
        sandbox: v1::OpenSandboxStream,
    ) -> Result<Self> {
        let daemon = DaemonClient::new(RuntimeDir::discover()?, context).map_err(Failure::other)?;
        Ok(Self {
            frontend,
            context: context.to_owned(),
            daemon,
            sandbox,
            resolved_id: OnceCell::new(),
            cluster: OnceCell::new(),
            missing_dependencies: Mutex::default(),
            downloading: Mutex::default(),
            placement: Mutex::new(Placement::unknown(human::now_ms())),
        })
    }

    /// Records the sandbox as the next command finds it. Earlier moves and restores do not concern
    /// that command.
    pub fn note_running(&self, running: &v1::Sandbox) {
        *self.placement.lock() = Placement::of(running);
    }

    pub(crate) fn placement(&self) -> Placement {
        *self.placement.lock()
    }

    pub(crate) fn set_missing_dependencies(&self, paths: &[Vec<u8>]) {
        *self.missing_dependencies.lock() = paths.to_vec();
    }

    /// Returns the dependency directories that the sandbox lacked at the latest barrier.
    pub(crate) fn missing_dependencies(&self) -> Vec<Vec<u8>> {
        self.missing_dependencies.lock().clone()
    }

    pub(crate) fn set_downloading(&self, paths: &[Vec<u8>]) {
        *self.downloading.lock() = paths.to_vec();
    }

    /// Takes the large files that were still being downloaded when the latest command began.
    pub(crate) fn take_downloading(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.downloading.lock())
    }

    /// Returns the client of the daemon that carries the streams.
    pub fn daemon(&self) -> &DaemonClient {
        &self.daemon
    }

    /// Returns whether the sandbox belongs to the embedded cluster, which runs on this machine.
    #[doc(hidden)] // internal
    pub fn is_embedded(&self) -> bool {
        self.context == towline_sdk::config::EMBEDDED
    }

    /// Returns the sandbox's name, or its id if it was selected by id.
    pub fn name(&self) -> String {
        if self.sandbox.sandbox_name.is_empty() {
            ids::id_text::<SandboxId>(&self.sandbox.sandbox_id)
        } else {
            human::printable(&self.sandbox.sandbox_name)
        }
    }

    /// Opens a stream of any kind.
    pub async fn open(&self, kind: Kind) -> Result<OpenedStream, OpenError> {
        let opened = open(&self.daemon, &self.which(), kind).await?;
        if let Some(id) = opened.sandbox_id {
            let _ = self.resolved_id.set(id);
        }
        Ok(opened)
    }

    async fn open_in_project(
        &self,
        project: &str,
        kind: Kind,
    ) -> towline_sdk::Result<OpenedStream> {
        let admin = match self.cluster.get() {
            Some(cluster) => cluster.admin(),
            None => Client::open(Some(&self.context)).await?.admin().in_project(project).await?,
        };
        let open = Some(admin.stream_open(kind).await?);
        Ok(self.daemon.open(v1::OpenSandboxStream { open, ..self.which() }).await?)
    }

    fn which(&self) -> v1::OpenSandboxStream {
        let mut which = self.sandbox.clone();
        if let Some(id) = self.resolved_id.get() {
            which.sandbox_id = id.to_vec();
        }
        which
    }

    /// Returns an owned handle to the same sandbox, for use in another task.
    pub fn opener(&self) -> Opener {
        Opener { context: self.context.clone(), daemon: self.daemon.clone(), sandbox: self.which() }
    }

    /// Opens a stream to a node's image store with a ticket that was issued for this operation.
    pub async fn open_images(
        &self,
        node_id: Vec<u8>,
        ticket: Vec<u8>,
        kind: Kind,
    ) -> Result<OpenedStream, OpenError> {
        let open = Some(v1::StreamOpen { ticket, kind: Some(kind), ..Default::default() });
        let request = v1::OpenSandboxStream { node_id, open, ..Default::default() };
        self.daemon.open(request).await
    }

    /// Returns the program that the sandbox's messages go to.
    pub(crate) fn frontend(&self) -> &'a dyn Frontend {
        self.frontend
    }

    /// Returns the connection to the control plane, which is opened on first use.
    pub(crate) async fn cluster(&self) -> Result<&Cluster> {
        self.cluster.get_or_try_init(|| Cluster::open(self.frontend, Start::UnlessDown)).await
    }

    /// Fetches the sandbox's record from the control plane, with a timeout.
    pub async fn record(&self) -> Result<Option<v1::Sandbox>> {
        self.record_within(RECORD_TIMEOUT).await
    }

    async fn record_within(&self, timeout: Duration) -> Result<Option<v1::Sandbox>> {
        // Restart the embedded cluster's supervisor if it was killed; nothing else would.
        cluster::ensure(self.frontend, Start::UnlessDown).await?;
        let cluster = self.cluster().await?;

        let fetch = async {
            let which = self.which();
            if !which.sandbox_id.is_empty() {
                Ok(cluster.sandbox_by_id(&which.sandbox_id).await?)
            } else {
                sandbox::find(cluster, &which.sandbox_name).await.map(Some)
            }
        };
        tokio::time::timeout(timeout, fetch).await?
    }

    /// Explains why a sandbox is not running. Prefers the reason in its record, and falls back to
    /// the node's error, since the node learns of the change first.
    pub async fn not_running(&self, refused: TransportError) -> Failure {
        // The node has refused the stream, but its report may not have reached the control plane yet.
        // Poll the record briefly.
        let mut name = self.name();
        for _ in 0..REPORT_POLLS {
            match self.record().await {
                Ok(Some(sandbox)) => match why_gone(&sandbox) {
                    Some(error) => return error,
                    None => name = sandbox::name(&sandbox),
                },
                Ok(None) => return Failure::new("the sandbox was removed"),
                Err(_) => break,
            }
            tokio::time::sleep(REPORT_POLL_INTERVAL).await;
        }

        Failure::new(human::printable(&refused.message))
            .hint(format!("`tow inspect {name}` shows its state, `tow start {name}` starts it"))
    }

    /// Returns whether the sandbox is between two runs because of a move, a restore or a recovery.
    pub(crate) async fn is_switching_disks(&self) -> bool {
        let record = self.record_within(VERDICT_TIMEOUT).await;
        matches!(record, Ok(Some(sandbox)) if is_switching_disks(&sandbox))
    }

    /// Returns the reason why no command can be running in the sandbox now, if there is one.
    pub async fn why_gone(&self) -> Option<Failure> {
        self.absence().await.map(|absence| absence.reason)
    }

    /// Like [`Self::why_gone`], and also tells whether its commands may continue.
    pub async fn absence(&self) -> Option<Absence> {
        match self.record_within(VERDICT_TIMEOUT).await {
            Ok(Some(sandbox)) => {
                Some(Absence { reason: why_gone(&sandbox)?, is_suspended: is_suspended(&sandbox) })
            }
            Ok(None) => Some(Absence::permanent(Failure::new("the sandbox was removed"))),
            Err(error) if cluster::was_taken_down(self.frontend) => Some(Absence::permanent(error)),
            Err(error) => {
                tracing::debug!(%error, "could not fetch the sandbox's record");
                None
            }
        }
    }

    /// Waits, without waking it, for as long as the sandbox sleeps with its memory.
    pub async fn outlast_suspension(&self) {
        if let (Ok(cluster), Ok(Some(sandbox))) = (self.cluster().await, self.record().await) {
            cluster.outlast_sleep(&sandbox.id, is_suspended).await;
        }
    }

    /// Wakes the sandbox if it is known to sleep. Any other problem is left to the next stream.
    pub async fn wake(&self) -> Result<()> {
        if let Ok(Some(sandbox)) = self.record_within(VERDICT_TIMEOUT).await {
            sandbox::wake(self.cluster().await?, sandbox, self.reporter()).await?;
        }
        Ok(())
    }

    /// Runs `command`, and tells a user who is kept waiting that its stream is waking the sandbox.
    pub async fn announcing_wake<T>(&self, command: impl Future<Output = T>) -> T {
        let announce = async {
            tokio::time::sleep(ANNOUNCE_DELAY).await;
            if let Ok(Some(sandbox)) = self.record().await
                && sleep::is_starting(&sandbox)
                && sandbox.phase() != v1::Phase::Running
            {
                self.reporter().notice(format!("waiting for sandbox {} to start", self.name()));
            }
            std::future::pending().await
        };
        tokio::select! {
            // `announce` never completes, so only the command ends this.
            done = command => done,
            never = announce, if self.reporter().shows_hints() => never,
        }
    }

    /// Returns the receiver of messages about the sandbox.
    pub fn reporter(&self) -> &dyn Reporter {
        self.frontend.reporter()
    }

    /// Returns the running sandbox's status reason if it has changed since `before`. Requires an
    /// existing connection to the control plane and a prompt response.
    pub async fn changed_reason(&self, before: &v1::Sandbox) -> Option<String> {
        let fetch = self.cluster.get()?.sandbox_by_id(&before.id);
        let now = tokio::time::timeout(REASON_TIMEOUT, fetch).await.ok()?.ok()??;
        let reason = sandbox::reason(&now);
        let is_unchanged = reason.is_empty() || reason == sandbox::reason(before);
        (!is_unchanged && now.phase() == v1::Phase::Running).then_some(reason)
    }
}

/// Opens streams to one sandbox.
#[derive(Debug, Clone)]
pub struct Opener {
    context: String,
    daemon: DaemonClient,
    sandbox: v1::OpenSandboxStream,
}

impl Opener {
    /// Opens a stream of any kind.
    pub async fn open(&self, kind: Kind) -> Result<OpenedStream, OpenError> {
        open(&self.daemon, &self.sandbox, kind).await
    }

    /// Waits for as long as the sandbox sleeps, without waking it.
    pub(crate) async fn outlast_sleep(&self) {
        let Ok(client) = Client::open(Some(&self.context)).await else { return };
        let id = match &self.sandbox.sandbox_id[..] {
            [] => match client.find_sandbox(&self.sandbox.sandbox_name).await {
                Ok(Some(sandbox)) => sandbox.id,
                _ => return,
            },
            id => id.to_vec(),
        };
        client.outlast_sleep(&id, |_| true).await;
    }
}

async fn open(
    daemon: &DaemonClient,
    sandbox: &v1::OpenSandboxStream,
    kind: Kind,
) -> Result<OpenedStream, OpenError> {
    let open = Some(v1::StreamOpen { kind: Some(kind), ..Default::default() });
    daemon.open(v1::OpenSandboxStream { open, ..sandbox.clone() }).await
}

impl Transport for Guest<'_> {
    async fn open_stream(&self, kind: Kind) -> towline_sdk::Result<OpenedStream> {
        if let Some(project) = self.frontend.project()
            && needs_project(&kind)
        {
            return self.open_in_project(project, kind).await;
        }
        Ok(self.open(kind).await?)
    }
}

/// Returns whether a sandbox sleeps with its memory, or is about to.
fn is_suspended(sandbox: &v1::Sandbox) -> bool {
    let is_falling =
        matches!(sandbox.lifecycle(), Lifecycle::FallingAsleep(_)) && sandbox.memory_id != 0;
    is_falling || sleep::has_memory(sandbox)
}

fn why_gone(sandbox: &v1::Sandbox) -> Option<Failure> {
    let name = sandbox::name(sandbox);
    let reason = sandbox.observed.as_ref().map_or("", |observed| &observed.reason);
    let because = match reason {
        "" | "stopped" => String::new(),
        reason => format!(": {}", human::printable(reason)),
    };
    let restart_hint = format!("`tow start {name}` starts it again; its disk is kept");

    match sandbox.lifecycle() {
        Lifecycle::Deleting => Some(Failure::new(format!("sandbox {name} was removed"))),
        _ if is_switching_disks(sandbox) => {
            let activity = towline_sdk::relocation::describe(sandbox);
            let activity = activity.unwrap_or_else(|| "starting from a checkpoint".to_owned());
            Some(Failure::new(format!("sandbox {name} is not running at the moment ({activity})")))
        }
        _ if sandbox::has_lost_disk(sandbox) => {
            let hint = format!(
                "`tow restore --sandbox {name}` restores it if it has a checkpoint, and \
                 `tow rm {name}` removes it"
            );
            Some(Failure::new(format!("sandbox {name} cannot run{because}")).hint(hint))
        }
        _ if is_suspended(sandbox) => Some(
            Failure::new(format!("sandbox {name} is asleep"))
                .hint(format!("`tow start {name}` wakes it")),
        ),
        Lifecycle::Asleep(..) => Some(
            Failure::new(format!("sandbox {name} is asleep, without its processes"))
                .hint(format!("`tow start {name}` wakes it; its disk is kept")),
        ),
        // Its node has yet to report the wake.
        Lifecycle::Starting if sandbox.memory_id != 0 => None,
        Lifecycle::Paused(_) => {
            let text = format!("sandbox {name} is paused{because}");
            let hint = format!("`tow resume {name}` resumes it");
            Some(Failure::new(text).hint(hint))
        }
        _ if sandbox.is_lost() => Some(
            Failure::new(format!("sandbox {name} is lost with its node{because}"))
                .hint(format!("`tow rm {name}` removes its record")),
        ),
        Lifecycle::Failed => {
            Some(Failure::new(format!("sandbox {name} failed{because}")).hint(restart_hint))
        }
        _ if sandbox.is_down() => {
            Some(Failure::new(format!("sandbox {name} is stopped{because}")).hint(restart_hint))
        }
        _ => None,
    }
}

//! Opens streams to one sandbox through the daemon, and diagnoses their failures.
//!
//! The daemon handles tickets and links. This module queries the control plane only after a
//! failure, so a successful exec makes no RPC.

use std::io::IsTerminal as _;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use towline_daemon::client::{DaemonClient, OpenError};
use towline_daemon::runtime_dir::RuntimeDir;
use towline_proto::ids::{ExecId, SandboxId};
use towline_proto::v1::{self, Desired, Phase, StreamErrorCode, stream_open::Kind};
use towline_sdk::human;
use towline_sdk::transport::{OpenedStream, TransportError};

use towline_sdk::transport::Transport;

use super::exec::{DialError, Dialer, ExecStream, Verdict};
use crate::cluster::{self, Cluster, Start};
use crate::env::Env;
use crate::error::Failure;
use crate::output::json;
use crate::sandbox;

/// Timeout for fetching a sandbox's record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
/// The shorter timeout after a stream broke, because the query delays reconnection.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);

/// Number and interval of polls for a state change that the node has just reported.
const REPORT_POLLS: u32 = 10;
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Timeout for the optional query for a status reason after a command failed.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle for opening streams to one sandbox.
#[derive(Debug)]
pub struct Guest<'a> {
    env: &'a Env,
    daemon: DaemonClient,
    sandbox: v1::OpenSandboxStream,
    /// The id that the name resolved to for the first stream. Later streams need no lookup, and
    /// never reach another sandbox that has since taken the name.
    found: OnceCell<SandboxId>,
    cluster: OnceCell<Cluster>,
    /// The dependency directories that the sandbox lacked at the latest barrier.
    missing_dependencies: Mutex<Vec<Vec<u8>>>,
}

impl<'a> Guest<'a> {
    /// Creates a handle from a name or id. Starts the embedded cluster if it should be running.
    pub async fn named(env: &'a Env, text: &str) -> anyhow::Result<Self> {
        use v1::get_sandbox_request::Which;
        let sandbox = match towline_sdk::sandboxes::selector(text).which {
            Some(Which::Id(sandbox_id)) => {
                v1::OpenSandboxStream { sandbox_id, ..Default::default() }
            }
            _ => v1::OpenSandboxStream { sandbox_name: text.to_owned(), ..Default::default() },
        };
        let context = cluster::ensure(env, Start::UnlessDown).await?;
        Self::new(env, &context, sandbox)
    }

    /// Creates a handle from a sandbox's record.
    pub fn of(env: &'a Env, cluster: Cluster, found: &v1::Sandbox) -> anyhow::Result<Self> {
        let (sandbox_id, sandbox_name) = (found.id.clone(), sandbox::name(found));
        let sandbox = v1::OpenSandboxStream { sandbox_id, sandbox_name, ..Default::default() };
        let guest = Self::new(env, cluster.context(), sandbox)?;
        Ok(Self { cluster: OnceCell::new_with(Some(cluster)), ..guest })
    }

    /// Creates a handle for the image store of any node instead of a sandbox.
    pub fn image_store(env: &'a Env, context: &str) -> anyhow::Result<Self> {
        Self::new(env, context, v1::OpenSandboxStream::default())
    }

    /// Creates a handle for the image store of a specific node.
    pub fn image_store_of(env: &'a Env, context: &str, node_id: Vec<u8>) -> anyhow::Result<Self> {
        Self::new(env, context, v1::OpenSandboxStream { node_id, ..Default::default() })
    }

    fn new(env: &'a Env, context: &str, sandbox: v1::OpenSandboxStream) -> anyhow::Result<Self> {
        let daemon = DaemonClient::new(RuntimeDir::discover()?, context)?;
        let (found, cluster, missing_dependencies) = Default::default();
        Ok(Self { env, daemon, sandbox, found, cluster, missing_dependencies })
    }

    pub(crate) fn set_missing_dependencies(&self, paths: &[Vec<u8>]) {
        *self.missing_dependencies.lock() = paths.to_vec();
    }

    /// Returns the dependency directories that the sandbox lacked at the latest barrier.
    pub(crate) fn missing_dependencies(&self) -> Vec<Vec<u8>> {
        self.missing_dependencies.lock().clone()
    }

    /// Returns the client of the daemon that carries the streams.
    pub fn daemon(&self) -> &DaemonClient {
        &self.daemon
    }

    /// Returns the sandbox's name, or its id if it was selected by id.
    pub fn name(&self) -> String {
        match self.sandbox.sandbox_name.is_empty() {
            true => json::id_text::<SandboxId>(&self.sandbox.sandbox_id),
            false => human::printable(&self.sandbox.sandbox_name),
        }
    }

    /// Opens a stream of any kind.
    pub async fn open(&self, kind: Kind) -> Result<OpenedStream, OpenError> {
        let opened = open(&self.daemon, &self.which(), kind).await?;
        if let Some(id) = opened.sandbox_id {
            let _ = self.found.set(id);
        }
        Ok(opened)
    }

    fn which(&self) -> v1::OpenSandboxStream {
        let mut which = self.sandbox.clone();
        if let Some(id) = self.found.get() {
            which.sandbox_id = id.to_vec();
        }
        which
    }

    /// Returns an owned handle to the same sandbox, for use in another task.
    pub fn opener(&self) -> Opener {
        Opener { daemon: self.daemon.clone(), sandbox: self.which() }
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

    async fn cluster(&self) -> anyhow::Result<&Cluster> {
        self.cluster.get_or_try_init(|| Cluster::open(self.env, Start::UnlessDown)).await
    }

    /// Fetches the sandbox's record from the control plane, with a timeout.
    pub async fn record(&self) -> anyhow::Result<Option<v1::Sandbox>> {
        self.record_within(RECORD_TIMEOUT).await
    }

    async fn record_within(&self, timeout: Duration) -> anyhow::Result<Option<v1::Sandbox>> {
        // Restart the embedded cluster's supervisor if it was killed; nothing else would.
        cluster::ensure(self.env, Start::UnlessDown).await?;
        let cluster = self.cluster().await?;
        let fetch = async {
            let which = self.which();
            match which.sandbox_id.is_empty() {
                false => Ok(cluster.sandbox_by_id(&which.sandbox_id).await?),
                true => sandbox::find(cluster, &which.sandbox_name).await.map(Some),
            }
        };
        tokio::time::timeout(timeout, fetch).await?
    }

    /// Explains why a sandbox is not running. Prefers the reason in its record, and falls back to
    /// the node's error, since the node learns of the change first.
    async fn not_running(&self, refused: TransportError) -> anyhow::Error {
        let mut name = self.name();
        for _ in 0..REPORT_POLLS {
            match self.record().await {
                Ok(Some(found)) => match verdict_of(&found) {
                    Verdict::Gone(error) => return error,
                    Verdict::MayComeBack => name = sandbox::name(&found),
                },
                Ok(None) => return Failure::new("the sandbox was removed").into(),
                Err(_) => break,
            }
            tokio::time::sleep(REPORT_POLL_INTERVAL).await;
        }
        Failure::new(human::printable(&refused.message))
            .hint(format!("`tow inspect {name}` shows its state, `tow start {name}` starts it"))
            .into()
    }

    /// Returns the running sandbox's status reason if it has changed since `before`. Requires an
    /// existing connection to the control plane and a prompt response.
    pub async fn changed_reason(&self, before: &v1::Sandbox) -> Option<String> {
        let fetch = self.cluster.get()?.sandbox_by_id(&before.id);
        let now = tokio::time::timeout(REASON_TIMEOUT, fetch).await.ok()?.ok()??;
        let reason = sandbox::reason(&now);
        let is_unchanged = reason.is_empty() || reason == sandbox::reason(before);
        (!is_unchanged && sandbox::phase(&now) == Phase::Running).then_some(reason)
    }
}

/// Opens streams to one sandbox.
#[derive(Debug, Clone)]
pub struct Opener {
    daemon: DaemonClient,
    sandbox: v1::OpenSandboxStream,
}

impl Opener {
    /// Opens a stream of any kind.
    pub async fn open(&self, kind: Kind) -> Result<OpenedStream, OpenError> {
        open(&self.daemon, &self.sandbox, kind).await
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
        Ok(self.open(kind).await?)
    }
}

impl Dialer for Guest<'_> {
    async fn dial(&self, open: v1::ExecOpen) -> Result<ExecStream, DialError> {
        match self.open(Kind::Exec(open)).await {
            Ok(opened) => Ok(ExecStream { reader: opened.reader, writer: opened.writer }),
            Err(error) => {
                let retry = error.may_retry();
                let error = match error {
                    OpenError::Refused(refused) if refused.code == StreamErrorCode::NotRunning => {
                        self.not_running(refused).await
                    }
                    error => open_failed(error),
                };
                Err(DialError { retry, error })
            }
        }
    }

    async fn verdict(&self) -> Verdict {
        match self.record_within(VERDICT_TIMEOUT).await {
            Ok(Some(found)) => verdict_of(&found),
            Ok(None) => Verdict::Gone(Failure::new("the sandbox was removed").into()),
            Err(error) if cluster::was_taken_down(self.env) => Verdict::Gone(error),
            Err(error) => {
                tracing::debug!(%error, "could not fetch the sandbox's record");
                Verdict::MayComeBack
            }
        }
    }

    async fn probe(&self) -> bool {
        // Every version of the guest agent supports this request, and it has no side effects.
        Box::pin(towline_sdk::ports::listening(self)).await.is_ok()
    }

    fn notice(&self, text: &str) {
        match std::io::stderr().is_terminal() {
            true => self.env.printer.notice(text),
            false => self.env.printer.warning(text),
        }
    }

    fn again(&self, exec_id: &[u8]) -> String {
        match ExecId::try_from(exec_id) {
            Ok(id) => format!("tow attach {} --exec {id}", self.name()),
            Err(_) => format!("tow attach {}", self.name()),
        }
    }
}

fn verdict_of(found: &v1::Sandbox) -> Verdict {
    let name = sandbox::name(found);
    let reason = found.observed.as_ref().map_or("", |observed| &observed.reason);
    let because = match reason {
        "" | "stopped" => String::new(),
        reason => format!(": {}", human::printable(reason)),
    };
    let again = || format!("`tow start {name}` starts it again; its disk is kept");
    match sandbox::phase(found) {
        _ if found.desired() == Desired::Deleted => {
            Verdict::Gone(Failure::new(format!("sandbox {name} was removed")).into())
        }
        Phase::Paused => {
            let text = format!("sandbox {name} is paused{because}");
            let hint = format!("`tow resume {name}` resumes it");
            Verdict::Gone(Failure::new(text).hint(hint).into())
        }
        Phase::Stopped => {
            let text = format!("sandbox {name} is stopped{because}");
            Verdict::Gone(Failure::new(text).hint(again()).into())
        }
        Phase::Failed => {
            let text = format!("sandbox {name} failed{because}");
            Verdict::Gone(Failure::new(text).hint(again()).into())
        }
        Phase::Lost => Verdict::Gone(
            Failure::new(format!("sandbox {name} is lost with its node{because}"))
                .hint(format!("`tow rm {name}` removes its record"))
                .into(),
        ),
        _ => Verdict::MayComeBack,
    }
}

/// Converts a failure to open a stream into an error with a hint.
pub fn open_failed(error: OpenError) -> anyhow::Error {
    towline_sdk::Error::from(error).into()
}

//! Streams to one sandbox through the daemon, and what to make of it when they break.
//!
//! Leaves tickets and links to the daemon. The control plane is asked only when something is
//! wrong, so that a plain exec costs no call.

use std::io::IsTerminal as _;
use std::time::Duration;

use tokio::sync::OnceCell;
use towline_daemon::client::{DaemonClient, OpenError};
use towline_daemon::runtime_dir::RuntimeDir;
use towline_proto::frame::FrameKind;
use towline_proto::ids::{ExecId, SandboxId};
use towline_proto::v1::{self, Desired, Phase, StreamErrorCode, stream_open::Kind};
use towline_sdk::human;
use towline_sdk::transport::{OpenedStream, TransportError};

use towline_sdk::transport::Transport;

use super::exec::{DialError, Dialer, Verdict, Wire};
use crate::cluster::{self, Cluster, Start};
use crate::env::Env;
use crate::error::Failure;
use crate::output::json;
use crate::sandbox;

/// Bound on asking the control plane about a sandbox.
const RECORD_MAX: Duration = Duration::from_secs(3);
/// The same after a stream broke: where nobody answers, the link is not tried again meanwhile.
const VERDICT_MAX: Duration = Duration::from_secs(1);

/// How often, and how far apart, the record is looked at for what the node has just reported.
const REPORT_LOOKS: u32 = 10;
const REPORT_PAUSE: Duration = Duration::from_millis(150);

/// Bound on asking for news after a command that failed: nobody waits for them.
const NEWS_MAX: Duration = Duration::from_secs(1);

/// One sandbox, by what was typed or by its record.
#[derive(Debug)]
pub struct Guest<'a> {
    env: &'a Env,
    daemon: DaemonClient,
    sandbox: v1::OpenSandboxStream,
    /// Whom the name meant when a stream was first opened. Later ones need no control plane then, and never go
    /// to another sandbox that has the name by now.
    found: OnceCell<SandboxId>,
    cluster: OnceCell<Cluster>,
}

impl<'a> Guest<'a> {
    /// A sandbox by name or id as typed; starts the embedded cluster if it should run.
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

    /// A sandbox that was found already.
    pub fn of(env: &'a Env, cluster: Cluster, found: &v1::Sandbox) -> anyhow::Result<Self> {
        let (sandbox_id, sandbox_name) = (found.id.clone(), sandbox::name(found));
        let sandbox = v1::OpenSandboxStream { sandbox_id, sandbox_name, ..Default::default() };
        let guest = Self::new(env, cluster.context(), sandbox)?;
        Ok(Self { cluster: OnceCell::new_with(Some(cluster)), ..guest })
    }

    /// A node's image store instead of a sandbox.
    pub fn image_store(env: &'a Env, context: &str) -> anyhow::Result<Self> {
        Self::new(env, context, v1::OpenSandboxStream::default())
    }

    /// The image store of one node.
    pub fn image_store_of(env: &'a Env, context: &str, node_id: Vec<u8>) -> anyhow::Result<Self> {
        Self::new(env, context, v1::OpenSandboxStream { node_id, ..Default::default() })
    }

    fn new(env: &'a Env, context: &str, sandbox: v1::OpenSandboxStream) -> anyhow::Result<Self> {
        let daemon = DaemonClient::new(RuntimeDir::discover()?, context)?;
        Ok(Self { env, daemon, sandbox, found: OnceCell::new(), cluster: OnceCell::new() })
    }

    /// The daemon that carries the streams.
    pub fn daemon(&self) -> &DaemonClient {
        &self.daemon
    }

    /// What the sandbox is called: its name, or the id by which it was asked for.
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

    /// What opens streams to the same sandbox for a task of its own.
    pub fn opener(&self) -> Opener {
        Opener { daemon: self.daemon.clone(), sandbox: self.which() }
    }

    /// Opens a stream to a node's image store with a ticket that was got for this one purpose.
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

    /// Looks at the sandbox's record, where the control plane can be asked in time.
    pub async fn record(&self) -> anyhow::Result<Option<v1::Sandbox>> {
        self.record_within(RECORD_MAX).await
    }

    async fn record_within(&self, bound: Duration) -> anyhow::Result<Option<v1::Sandbox>> {
        // A supervisor that was killed is replaced here: nobody else would.
        cluster::ensure(self.env, Start::UnlessDown).await?;
        let cluster = self.cluster().await?;
        let look = async {
            let which = self.which();
            match which.sandbox_id.is_empty() {
                false => Ok(cluster.sandbox_by_id(&which.sandbox_id).await?),
                true => sandbox::find(cluster, &which.sandbox_name).await.map(Some),
            }
        };
        tokio::time::timeout(bound, look).await?
    }

    /// Why a sandbox does not run, as its record says it, else as its node did: the node knows first.
    async fn not_running(&self, refused: TransportError) -> anyhow::Error {
        let mut name = self.name();
        for _ in 0..REPORT_LOOKS {
            match self.record().await {
                Ok(Some(found)) => match judge(&found) {
                    Verdict::Gone(error) => return error,
                    Verdict::MayComeBack => name = sandbox::name(&found),
                },
                Ok(None) => return Failure::new("the sandbox was removed").into(),
                Err(_) => break,
            }
            tokio::time::sleep(REPORT_PAUSE).await;
        }
        Failure::new(human::printable(&refused.message))
            .hint(format!("`tow inspect {name}` says how it is, `tow start {name}` starts it"))
            .into()
    }

    /// What was said of the running sandbox since it was as in `before`, where the control plane
    /// was reached already and answers at once.
    pub async fn news(&self, before: &v1::Sandbox) -> Option<String> {
        let look = self.cluster.get()?.sandbox_by_id(&before.id);
        let now = tokio::time::timeout(NEWS_MAX, look).await.ok()?.ok()??;
        let news = sandbox::reason(&now);
        let told = news.is_empty() || news == sandbox::reason(before);
        (!told && sandbox::phase(&now) == Phase::Running).then_some(news)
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
    async fn dial(&self, open: v1::ExecOpen) -> Result<Wire, DialError> {
        match self.open(Kind::Exec(open)).await {
            Ok(opened) => Ok(Wire { reader: opened.reader, writer: opened.writer }),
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
        match self.record_within(VERDICT_MAX).await {
            Ok(Some(found)) => judge(&found),
            Ok(None) => Verdict::Gone(Failure::new("the sandbox was removed").into()),
            Err(error) if cluster::was_taken_down(self.env) => Verdict::Gone(error),
            Err(error) => {
                tracing::debug!(%error, "cannot ask about the sandbox");
                Verdict::MayComeBack
            }
        }
    }

    async fn probe(&self) -> bool {
        // Guest agents of every version answer this, and it changes nothing.
        let open = Kind::PortList(v1::PortListOpen { follow: false });
        let Ok(mut opened) = self.open(open).await else { return false };
        matches!(opened.reader.next().await, Ok(Some(frame)) if frame.is(FrameKind::PortList))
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

fn judge(found: &v1::Sandbox) -> Verdict {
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
            let text = format!("sandbox {name} is paused");
            let hint = format!("`tow resume {name}` lets it go on");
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
                .hint(format!("`tow rm {name}` removes what is left"))
                .into(),
        ),
        _ => Verdict::MayComeBack,
    }
}

/// Converts a failure to open a stream into an error with a hint.
pub fn open_failed(error: OpenError) -> anyhow::Error {
    towline_sdk::Error::from(error).into()
}

//! The supervisor, which starts the cluster's processes in order, restarts them and stops them.
//!
//! The order is: control plane, user identity and context, node token, node agent, node ready.
//! Everything runs on one thread (see `child.rs`), and every wait has a timeout.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::child::{self, Spec, Stopping};
use super::enroll::{self, Admin};
use super::layout::Layout;
use super::lock::Lock;
use super::{configs, health, kernel, store};
use crate::error::Failure;

/// Timeout for the control plane's first response.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the node's registration. It may first probe KVM.
const NODE_TIMEOUT: Duration = Duration::from_secs(180);
/// Number of exits before readiness after which startup fails.
const EXITS_MAX: u32 = 3;
/// Interval of readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval of checks whether the user's certificate needs renewal.
const RENEW_INTERVAL: Duration = Duration::from_secs(600);

/// Reports startup progress to the parent process.
#[derive(Debug)]
pub struct Reporter {
    /// Whether to write one line per step to stdout, for a waiting `tow`.
    pub to_stdout: bool,
}

impl Reporter {
    fn line(&self, line: &str) {
        if self.to_stdout {
            // Ignore errors: the cluster keeps running if the parent has exited.
            let mut out = io::stdout().lock();
            let _ = writeln!(out, "{line}").and_then(|()| out.flush());
        }
    }

    /// Reports that another supervisor holds the lock.
    pub fn other(&self) {
        self.line("other");
    }

    /// Reports that startup failed.
    pub fn failed(&self, error: &anyhow::Error) {
        let hint = crate::error::hint(error).unwrap_or_default();
        let report = serde_json::json!({ "text": format!("{error:#}"), "hint": hint });
        self.line(&format!("failed {report}"));
    }

    fn step(&self, text: &str) {
        tracing::info!("{text}");
        self.line(&format!("step {text}"));
    }
}

/// Runs the cluster until a termination signal arrives. With `verbose`, the children log to stderr.
/// Returns `false` if another supervisor is already running.
pub async fn supervise(
    layout: &Layout,
    reporter: &Reporter,
    verbose: bool,
    on_ready: impl FnOnce(),
) -> anyhow::Result<bool> {
    supervise_with(layout, reporter, verbose, on_ready, async {}).await
}

/// Like [`supervise`]. After SIGINT, the cluster keeps running until `on_interrupt` has completed.
pub(crate) async fn supervise_with(
    layout: &Layout,
    reporter: &Reporter,
    verbose: bool,
    on_ready: impl FnOnce(),
    on_interrupt: impl Future<Output = ()>,
) -> anyhow::Result<bool> {
    super::support::check()?;
    let Some(_lock) = Lock::try_take(&layout.lock()).context("locking the embedded cluster")?
    else {
        return Ok(false);
    };
    let _ = std::fs::remove_file(layout.down_mark());

    store::prepare(layout, |step| reporter.step(step))?;
    let listen = configs::write(layout)?;
    let member = spec(layout, "control-plane", "towline-control-plane", verbose)?;
    let node = spec(layout, "node-agent", "towline-node-agent", verbose)?;
    let (stop_node, node_stopping) = watch::channel(false);
    let (stop_member, member_stopping) = watch::channel(false);
    let member_exits = watch::Sender::new(0);
    let node_exits = watch::Sender::new(0);

    let members = child::keep_running(&member, member_stopping, &member_exits);
    let exits = (&member_exits, &node_exits);
    let work = async {
        let mut signals = Signals::listen()?;
        let node = run_node(layout, reporter, &node, listen, node_stopping, on_ready, exits);
        let mut node = std::pin::pin!(node);

        // SIGINT first runs `on_interrupt`, which needs the cluster. Another signal cuts that short.
        let ending = async {
            if signals.any().await == SignalKind::interrupt() {
                tokio::select! { () = on_interrupt => {}, _ = signals.any() => {} }
            }
        };
        let result = tokio::select! {
            result = &mut node => result,
            () = ending => {
                let _ = stop_node.send(true);
                // A second signal skips the node agent's graceful shutdown.
                tokio::select! { result = node => result, _ = signals.any() => Ok(()) }
            }
        };

        // Stop the control plane last, because the node agent reports to it until it exits.
        let _ = stop_member.send(true);
        result
    };
    tokio::try_join!(members, work).map(|_| true)
}

async fn run_node(
    layout: &Layout,
    reporter: &Reporter,
    node: &Spec,
    listen: SocketAddr,
    mut stopping: Stopping,
    on_ready: impl FnOnce(),
    (member_exits, node_exits): (&watch::Sender<u32>, &watch::Sender<u32>),
) -> anyhow::Result<()> {
    reporter.step("starting the control plane");
    let mut admin = tokio::select! {
        admin = prepare(layout, listen, member_exits) => admin?,
        _ = stopping.wait_for(|stop| *stop) => return Ok(()),
    };

    tokio::select! {
        ensured = kernel::ensure(layout, |step| reporter.step(step)) => ensured?,
        _ = stopping.wait_for(|stop| *stop) => return Ok(()),
    }

    // After a crash or a power cut, the control plane still lists the previous run's node as ready.
    // Remember its epoch, in order to wait for a new registration.
    let earlier_epoch = health::query(&mut admin).await?.node_epoch();
    reporter.step("starting the node agent");
    let watching = async {
        wait_node(layout, &mut admin, earlier_epoch, node_exits, reporter).await?;
        reporter.line("ready");
        on_ready();

        // From now on, only the user's certificate needs attention.
        loop {
            sleep(RENEW_INTERVAL).await;
            if let Err(error) = enroll::ensure_user(&mut admin, layout, &listen.to_string()).await {
                tracing::warn!(%error, "could not renew the user's certificate; trying again");
            }
        }
    };
    tokio::select! {
        result = child::keep_running(node, stopping, node_exits) => result,
        failed = watching => failed,
    }
}

/// Waits for the control plane, enrolls the user and writes the node agent's join token.
async fn prepare(
    layout: &Layout,
    listen: SocketAddr,
    exits: &watch::Sender<u32>,
) -> anyhow::Result<Admin> {
    let mut admin = wait_member(layout, exits).await?;
    enroll::ensure_user(&mut admin, layout, &listen.to_string()).await?;
    enroll::write_node_token(&mut admin, layout).await?;
    Ok(admin)
}

fn spec(layout: &Layout, name: &'static str, program: &str, verbose: bool) -> anyhow::Result<Spec> {
    let (config, env) = match name {
        // Huge pages would triple the heap of a member that holds so few records.
        "control-plane" => (layout.member_config(), &[("MIMALLOC_ALLOW_THP", "0")][..]),
        _ => (layout.node_config(), &[][..]),
    };
    Ok(Spec {
        name,
        program: Layout::binary(program)?,
        config,
        env,
        log: layout.log(name),
        inherit_output: verbose,
    })
}

async fn wait_member(layout: &Layout, exits: &watch::Sender<u32>) -> anyhow::Result<Admin> {
    let deadline = Instant::now() + MEMBER_TIMEOUT;
    loop {
        let error = match enroll::connect(layout).await {
            Ok(mut admin) => match health::query(&mut admin).await {
                Ok(_) => return Ok(admin),
                Err(error) => error,
            },
            Err(error) => error,
        };
        check_startup(deadline, exits, layout, "control-plane", error)?;
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_node(
    layout: &Layout,
    admin: &mut Admin,
    earlier_epoch: u64,
    exits: &watch::Sender<u32>,
    reporter: &Reporter,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut has_reported_wait = false;
    loop {
        let error = match health::query(admin).await {
            Ok(health) if health.is_ready() && health.node_epoch() > earlier_epoch => return Ok(()),
            Ok(_) => anyhow::anyhow!("the node has not registered yet"),
            Err(error) => error,
        };
        check_startup(began + NODE_TIMEOUT, exits, layout, "node-agent", error)?;
        if !has_reported_wait && began.elapsed() > Duration::from_secs(3) {
            reporter.step("waiting for the node");
            has_reported_wait = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn check_startup(
    deadline: Instant,
    exits: &watch::Sender<u32>,
    layout: &Layout,
    name: &str,
    error: anyhow::Error,
) -> anyhow::Result<()> {
    let exits_repeatedly = *exits.borrow() >= EXITS_MAX;
    if !exits_repeatedly && Instant::now() < deadline {
        return Ok(());
    }

    let log = layout.log(name);
    let what = if exits_repeatedly {
        "exits immediately after starting"
    } else {
        "did not become ready in time"
    };
    let failure = Failure::new(format!("the embedded cluster's {name} {what}"))
        .hint(format!("see `{}`, or run `tow up -v`", log.display()));

    // The server's own last words explain more than a failed request to it.
    let tail = child::tail(&log, 3);
    let cause = if tail.is_empty() { error } else { anyhow::anyhow!("its log ends with:\n{tail}") };
    Err(failure.because(cause).into())
}

/// The signals that stop the supervisor.
struct Signals([tokio::signal::unix::Signal; 3]);

impl Signals {
    fn listen() -> anyhow::Result<Self> {
        const INSTALLING: &str = "installing signal handlers";
        Ok(Self([
            signal(SignalKind::interrupt()).context(INSTALLING)?,
            signal(SignalKind::terminate()).context(INSTALLING)?,
            signal(SignalKind::hangup()).context(INSTALLING)?,
        ]))
    }

    async fn any(&mut self) -> SignalKind {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
            _ = hangup.recv() => SignalKind::hangup(),
        }
    }
}

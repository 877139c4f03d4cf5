//! `--wait`: creates sandboxes once a node has room for them, and shows why they wait.

use std::time::{Duration, Instant};

use clap::Args;
use parking_lot::Mutex;
use towline_proto::v1;
use towline_sdk::{ErrorKind, Progress as _, Reason, human};

use super::image::pull;
use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::Failure;
use crate::output::{Printer, Progress};
use crate::{local_image, parse, sandbox};

/// Interval between checks for a node that can pull an image.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The flag that queues a creation.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct WaitArgs {
    /// If no node has room, wait this long for one, for example 10m
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub wait: Option<u64>,
}

impl WaitArgs {
    /// Returns the time to wait, which is zero without the flag.
    pub(super) fn timeout(self) -> Duration {
        Duration::from_secs(self.wait.unwrap_or(0))
    }

    /// Pulls the spec's image if it is missing. If that has to wait for a node, [`Self::create`]
    /// does it instead.
    pub(super) async fn pull(
        self,
        cluster: &Cluster,
        spec: &v1::SandboxSpec,
        env: &Env,
    ) -> anyhow::Result<()> {
        if self.timeout().is_zero() || has_node(cluster).await? {
            pull::ensure(cluster, spec, env).await?;
        }
        Ok(())
    }

    /// Creates one sandbox.
    pub(super) async fn create(
        self,
        cluster: &Cluster,
        spec: v1::SandboxSpec,
        env: &Env,
    ) -> anyhow::Result<v1::Sandbox> {
        if self.timeout().is_zero() {
            return sandbox::create(cluster, spec, &env.printer).await;
        }
        let mut created = Box::pin(self.queue(cluster, &spec, 1, env)).await?;
        created.pop().ok_or_else(|| anyhow::anyhow!("the control plane returned no sandbox"))
    }

    /// Creates `count` sandboxes atomically.
    pub(super) async fn create_gang(
        self,
        cluster: &Cluster,
        spec: v1::SandboxSpec,
        count: u32,
        env: &Env,
    ) -> anyhow::Result<Vec<v1::Sandbox>> {
        match self.timeout().is_zero() {
            true => sandbox::create_gang(cluster, spec, count).await,
            false => Box::pin(self.queue(cluster, &spec, count, env)).await,
        }
    }

    async fn queue(
        self,
        cluster: &Cluster,
        spec: &v1::SandboxSpec,
        count: u32,
        env: &Env,
    ) -> anyhow::Result<Vec<v1::Sandbox>> {
        let began = Instant::now();
        let left = || self.timeout().saturating_sub(began.elapsed());
        let mut status = Status::new(env.printer);
        let mut may_pull = pull::may_need(spec);
        crate::sync::file_rules::check_image(cluster, spec).await?;
        loop {
            let created = match count {
                1 => cluster
                    .create_sandbox_waiting(spec.clone(), left(), &status)
                    .await
                    .map(|one| vec![one]),
                _ => cluster.create_gang_waiting(spec, count, left(), &status).await,
            };
            let error = match created {
                Ok(created) => {
                    local_image::allow(cluster, spec, &created)?;
                    created.iter().try_for_each(crate::sync::fork::mark_if_private)?;
                    return Ok(created);
                }
                Err(error) => error,
            };
            match error.kind() {
                ErrorKind::Refused(Reason::NotFound) if may_pull && has_node(cluster).await? => {
                    drop(status);
                    pull::ensure(cluster, spec, env).await?;
                    (status, may_pull) = (Status::new(env.printer), false);
                }
                ErrorKind::Refused(Reason::NotFound) if may_pull => {
                    let reason = "the image has to be pulled, and no node is ready";
                    if left().is_zero() {
                        return Err(self.timed_out(reason).into());
                    }
                    status.waiting(reason);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                ErrorKind::Refused(Reason::NoCapacity) => {
                    return Err(self.timed_out(&error.to_string()).into());
                }
                _ => return Err(error.into()),
            }
        }
    }

    fn timed_out(self, reason: &str) -> Failure {
        let waited = human::timeout(self.timeout().as_secs());
        Failure::new(format!("gave up after waiting {waited}: {reason}"))
            .hint("`tow pool ls` shows whether the pool is growing; `tow why` checks each node")
    }
}

async fn has_node(cluster: &Cluster) -> anyhow::Result<bool> {
    let nodes = cluster.list_nodes().await?;
    Ok(nodes.iter().any(|node| node.state() == v1::NodeState::Ready && !node.released))
}

/// Shows the reason for waiting: in the progress line or, where that is hidden, as one line for
/// each new reason.
struct Status {
    printer: Printer,
    line: Progress,
    last: Mutex<String>,
}

impl Status {
    fn new(printer: Printer) -> Self {
        Self { printer, line: printer.progress("scheduling"), last: Mutex::default() }
    }
}

impl towline_sdk::Progress for Status {
    fn waiting(&self, reason: &str) {
        let mut last = self.last.lock();
        if *last == reason {
            return;
        }
        reason.clone_into(&mut last);
        let text = format!("waiting for a node: {reason}");
        match self.line.is_shown() {
            true => self.line.set(text),
            false if self.printer.quiet() => {}
            false => self.printer.note(text),
        }
    }
}

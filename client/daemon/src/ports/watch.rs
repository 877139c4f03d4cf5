//! Watches a sandbox that has published ports.
//!
//! A running or sleeping sandbox keeps the daemon alive, and a removed one has its ports unpublished.
//! A temporary outage of the control plane changes neither. If the cause is `tow down`, the ports are
//! closed until the cluster is up again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use towline_proto::backoff::Backoff;
use towline_proto::v1::{self};
use towline_rpc::status::RpcError;
use towline_sdk::config::is_down;

use super::{Ports, Scope};
use crate::clusters::Clusters;

/// Timeout for starting a watch. Later messages arrive only on changes and have no timeout.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Delays before restarting an interrupted watch.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Interval of checks whether a cluster is still down.
const DOWN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive failed watches after which the sandbox no longer keeps the daemon alive.
const FAILURES_MAX: u32 = 10;

/// A background watch of one sandbox. Dropping it stops the watch.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) scope: Scope,
    running: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

/// The reason why a watch ended.
enum WatchEnd {
    /// The sandbox no longer exists.
    Gone,
    Interrupted,
}

impl Watch {
    pub(super) fn start(ports: Weak<Ports>, clusters: Arc<Clusters>, scope: Scope) -> Self {
        // Assume that the sandbox is running or about to start.
        let running = Arc::new(AtomicBool::new(true));
        let mut task = JoinSet::new();
        let task_scope = scope.clone();
        let task_running = Arc::clone(&running);
        task.spawn(async move { follow(ports, &clusters, task_scope, &task_running).await });
        Self { scope, running, _task: task }
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }
}

async fn follow(ports: Weak<Ports>, clusters: &Clusters, scope: Scope, running: &AtomicBool) {
    let mut backoff = RESTART_BACKOFF;
    let mut failures = 0;
    loop {
        // After `tow down`, release the ports and let the daemon exit. They are bound again once the
        // cluster is up.
        if is_down(&scope.context) {
            running.store(false, Ordering::Relaxed);
            follow_clusters(&ports);
            while is_down(&scope.context) {
                tokio::time::sleep(DOWN_POLL_INTERVAL).await;
            }
            backoff.reset();
        }
        follow_clusters(&ports);

        let mut has_received = false;
        if let WatchEnd::Gone = watch(clusters, &scope, running, &mut has_received).await {
            if let Some(ports) = ports.upgrade() {
                // A separate task, because removing the ports aborts this one.
                tokio::spawn(async move { ports.forget(&scope).await });
            }
            return;
        }

        // Only watches that deliver nothing count as failures.
        if has_received {
            backoff.reset();
            failures = 0;
        } else {
            failures += 1;
        }
        if failures >= FAILURES_MAX {
            running.store(false, Ordering::Relaxed);
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Closes or binds the ports, in a separate task because dropping a port may abort this one.
fn follow_clusters(ports: &Weak<Ports>) {
    if let Some(ports) = ports.upgrade() {
        tokio::spawn(async move { ports.follow_clusters().await });
    }
}

async fn watch(
    clusters: &Clusters,
    scope: &Scope,
    running: &AtomicBool,
    has_received: &mut bool,
) -> WatchEnd {
    let Ok(cluster) = clusters.get(&scope.config, &scope.context).await else {
        return WatchEnd::Interrupted;
    };
    let which = v1::get_sandbox_request::Which::Id(scope.sandbox.to_vec());
    let request = v1::GetSandboxRequest { which: Some(which) };
    let mut changes = match timeout(START_TIMEOUT, cluster.session().watch(request)).await {
        Ok(Ok(changes)) => changes,
        Ok(Err(RpcError::NotFound(_))) => return WatchEnd::Gone,
        Ok(Err(_)) | Err(_) => return WatchEnd::Interrupted,
    };

    let mut is_deleted = false;
    loop {
        match changes.next().await.map(|next| next.map_err(RpcError::from)) {
            Some(Ok(now)) => {
                *has_received = true;
                is_deleted = now.is_deleted();
                if now.phase() == v1::Phase::Gone {
                    return WatchEnd::Gone;
                }
                let runs = (now.desired().is_up() || now.sleep.is_some()) && !now.is_lost();
                running.store(runs, Ordering::Relaxed);
            }
            Some(Err(RpcError::NotFound(_))) => return WatchEnd::Gone,
            None if is_deleted => return WatchEnd::Gone,
            Some(Err(_)) | None => return WatchEnd::Interrupted,
        }
    }
}

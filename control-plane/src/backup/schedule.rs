//! Takes a backup whenever the destination has no recent one.
//!
//! Every member does this, and the destination is the only record of the schedule. Restarts and
//! leader changes therefore do not affect it. Members that share a destination check it one after
//! another, so that only the first writes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use towline_control_core::{Caller, Request, Role};
use towline_proto::ids::ClusterId;
use towline_proto::v1::{BackupStatus, ListSandboxesRequest};
use tracing::{info, warn};

use super::BackupConfig;
use super::format::Manifest;
use super::name::BackupId;
use super::policy::{self, STEP_TIMEOUT};
use super::repository::Repository;
use crate::api::Service;
use crate::config::Config;
use crate::driver::Handle;
use crate::keys::unix_ms;
use crate::recovery::MemberData;
use crate::rotation::Rotation;

/// Interval for checking whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The longest time between the turns of two members.
const TURN_INTERVAL: Duration = Duration::from_secs(60);
/// The niceness of the thread that does the work.
const NICENESS: i32 = 10;

/// Starts the schedule, if there is one, and returns its status.
pub(crate) fn start(
    config: &Config,
    service: &Service,
    tasks: &mut JoinSet<Result<()>>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<Option<watch::Receiver<BackupStatus>>> {
    let Some(backup) = &config.backup else { return Ok(None) };
    info!(
        destination = backup.destination(),
        key_file = %backup.key_file.display(),
        "backups are scheduled; keep a copy of key_file off this machine, because a restore needs it"
    );

    let (status, receiver) = watch::channel(BackupStatus {
        destination: backup.destination(),
        interval_ms: backup.interval_s * 1000,
        ..BackupStatus::default()
    });
    let schedule = Schedule {
        config: backup.clone(),
        data_dir: config.data_dir.clone(),
        member_name: config.member_name.clone(),
        cluster: service.keys.member.cluster_id.parse()?,
        core: service.core.clone(),
        rotation: Arc::clone(&service.rotation),
        worker: Worker::new(backup.clone()),
        newest: None,
        unpruned: None,
        status,
    };

    tasks.spawn(async move {
        tokio::select! {
            never = schedule.run() => never,
            () = stop => Ok(()),
        }
    });
    Ok(Some(receiver))
}

struct Schedule {
    config: BackupConfig,
    data_dir: PathBuf,
    member_name: String,
    cluster: ClusterId,
    core: Handle,
    rotation: Arc<Rotation>,
    worker: Worker,
    /// The newest complete backup in the destination, by any member.
    newest: Option<Manifest>,
    /// This member's latest backup, until the ones that it supersedes are deleted.
    unpruned: Option<BackupId>,
    status: watch::Sender<BackupStatus>,
}

impl Schedule {
    async fn run(mut self) -> ! {
        let mut outcome = self.refresh().await;
        loop {
            let error = outcome.err().map(|error| format!("{error:#}"));
            self.status.send_modify(|status| {
                status.last_success_ms = self.newest.as_ref().map_or(0, |newest| newest.created_ms);
                status.last_attempt_ms =
                    if error.is_some() { unix_ms() } else { status.last_success_ms };
                status.error = error.clone().unwrap_or_default();
            });

            if let Some(error) = &error {
                warn!(error, "the scheduled backup failed; will retry");
                sleep(RETRY_INTERVAL.min(self.config.interval())).await;
            } else {
                self.wait_for_turn().await;
            }
            outcome = self.attempt().await;
        }
    }

    fn is_due(&self) -> bool {
        let rotated_ms = self.rotation.current().ring.since_ms;
        policy::is_due(self.newest.as_ref(), self.config.interval_s, rotated_ms, unix_ms())
    }

    async fn wait_for_turn(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.is_due() && self.core.readiness().await.is_ok_and(|core| core.unready.is_none())
            {
                break;
            }
        }

        // Members take their turns in the order of their names, so that a later one finds the backup
        // that an earlier one has written.
        for _ in self.core.members().iter().filter(|member| member.name < self.member_name) {
            sleep(TURN_INTERVAL.min(self.config.interval() / 10)).await;
        }
    }

    async fn refresh(&mut self) -> Result<()> {
        let cluster = self.cluster;
        self.newest =
            self.worker.run(move |repository| repository.newest(cluster, unix_ms())).await?;
        Ok(())
    }

    async fn attempt(&mut self) -> Result<()> {
        self.refresh().await?;

        // This may free the space for the backup, but its failure must not prevent one.
        let cluster = self.cluster;
        let cleaned = self
            .worker
            .run(move |repository| repository.delete_abandoned(cluster, unix_ms()))
            .await;

        if self.is_due() {
            self.back_up().await?;
        }

        if let Some(verified) = self.unpruned {
            let keep = self.config.keep;
            let pruned = self.worker.run(move |repository| repository.prune(verified, keep)).await;
            pruned.context("deleting old backups")?;
            self.unpruned = None;
        }
        cleaned.context("deleting unfinished backups")
    }

    async fn back_up(&mut self) -> Result<()> {
        // A linearizable read keeps a member that lags from storing old state as a new backup.
        let caller = Caller { role: Role::Operator, name: String::new() };
        let read = Request::ListSandboxes(ListSandboxesRequest { limit: 1, ..Default::default() });
        self.core.request(caller, read).await.map_err(|status| {
            anyhow!("this member cannot confirm that its state is current: {}", status.message())
        })?;

        let data_dir = self.data_dir.clone();
        let member_name = self.member_name.clone();
        let write = self
            .worker
            .run(move |repository| repository.write(MemberData::read(&data_dir)?, member_name));
        let (id, manifest) = write.await?;
        info!(name = id.name(), bytes = manifest.bytes(), "backup written");
        self.newest = Some(manifest);
        self.unpruned = Some(id);
        Ok(())
    }
}

/// Runs one step at a time on a thread of its own. A file system that hangs can block that thread
/// for ever, but delays neither the report of the failure nor the member's exit.
pub(super) struct Worker {
    config: BackupConfig,
    idle: Arc<Semaphore>,
}

impl Worker {
    pub(super) fn new(config: BackupConfig) -> Self {
        Self { config, idle: Arc::new(Semaphore::new(1)) }
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        step: impl FnOnce(&Repository) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // The permit is unavailable only if the thread of an earlier step, which timed out, still runs.
        let permit = Arc::clone(&self.idle).try_acquire_owned().ok().with_context(stuck)?;

        let config = self.config.clone();
        let deadline = Some(Instant::now() + STEP_TIMEOUT);
        let (reply, outcome) = oneshot::channel();
        std::thread::Builder::new().name("backup".into()).spawn(move || {
            // On Linux this applies only to the calling thread.
            let _ = rustix::process::nice(NICENESS);
            let outcome =
                Repository::open(&config, deadline).and_then(|repository| step(&repository));
            drop(permit);
            let _ = reply.send(outcome);
        })?;

        timeout(STEP_TIMEOUT, outcome)
            .await
            .ok()
            .with_context(stuck)?
            .context("the backup's thread has ended")?
    }
}

/// Returns the message for a step that has exceeded its time limit.
fn stuck() -> String {
    format!(
        "the backup did not finish in {}: check the destination",
        humantime::format_duration(STEP_TIMEOUT)
    )
}

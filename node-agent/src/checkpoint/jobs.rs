//! The task that owns the sans-IO [`Duties`]: feeds it inputs and runs its jobs and reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use towline_node_core::{Duties, Duty, DutyEffect, DutyInput, JobId};
use towline_proto::ids::{CheckpointId, SandboxId};
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{CheckpointPart, ReportCheckpointRequest};
use towline_rpc::grpc;
use towline_rpc::status::RpcError;

use super::Checkpoints;
use super::work::Phases;
use crate::crashes;
use crate::error::chain;
use crate::host::boottime;

/// Interval between reports of a job's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a call to the control plane, which includes finding its leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

impl Checkpoints {
    /// Works off the node's duties. Dropping the future cancels all work.
    pub(crate) async fn run(self: Arc<Self>) -> ! {
        let (roots, latest_roots) = watch::channel(None);
        tokio::select! {
            never = self.work_off(roots) => never,
            never = self.collect_node(latest_roots) => never,
            never = self.collect_bucket() => never,
            never = self.keep_catalog() => never,
            never = self.report_inventories() => never,
            never = self.report_saved_images() => never,
            never = self.follow_removed_disks() => never,
            never = self.mend_copies() => never,
            never = self.thin_packs() => never,
            never = self.protect_commands() => never,
        }
    }

    async fn work_off(self: &Arc<Self>, roots: watch::Sender<Option<Vec<CheckpointPart>>>) -> ! {
        let mut duties = Duties::default();
        let mut lists = self.duties.subscribe();
        lists.mark_changed();
        let mut tasks = JoinSet::new();
        let mut running = BTreeMap::<JobId, AbortHandle>::new();

        loop {
            let wait = duties.next_deadline().map(|due| due.saturating_sub(boottime()));
            let input = tokio::select! {
                Ok(()) = lists.changed() => {
                    let Some(listed) = lists.borrow_and_update().clone() else { continue };
                    self.retain_ready_disks(&listed);
                    DutyInput::Listed(listed)
                }
                Some(ended) = tasks.join_next() => match ended {
                    Ok(input) => input,
                    Err(_) => continue,
                },
                () = sleep(wait.unwrap_or(Duration::MAX)) => DutyInput::Tick,
            };

            running.retain(|_, task| !task.is_finished());
            for effect in duties.step(boottime(), input) {
                let all = Arc::clone(self);
                let (job, task) = match effect {
                    DutyEffect::Start { job, duty } => (job, all.work(job, duty).boxed()),
                    DutyEffect::Report { job, request } => (job, all.finish(job, request).boxed()),
                    DutyEffect::Cancel { job } => {
                        running.remove(&job).inspect(AbortHandle::abort);
                        continue;
                    }
                };
                running.insert(job, tasks.spawn(task));
            }

            roots.send_replace(duties.roots());
        }
    }

    async fn work(self: Arc<Self>, job: JobId, duty: Duty) -> DutyInput {
        let began = Instant::now();
        let phases = Phases::default();
        let work = async {
            match &duty {
                Duty::Take(order) => {
                    let sandbox = SandboxId::try_from(&order.sandbox_id[..]).ok();
                    crashes::scope(sandbox, Box::pin(self.take(order, &phases))).await
                }
                Duty::Fetch(copy) | Duty::Ready(copy) => {
                    self.fetch_copy(copy, &phases).await.map(|()| Outcome::Held(true))
                }
            }
        };

        let report_progress = async |progress| {
            let checkpoint_id = duty.checkpoint_id().to_vec();
            let outcome = Some(Outcome::Progress(progress));
            // The next report replaces a lost one.
            let _ =
                self.report(ReportCheckpointRequest { checkpoint_id, outcome, fetch_id: 0 }).await;
        };

        // The control plane gets no progress reports about a ready disk.
        let is_reported = !matches!(duty, Duty::Ready(_));
        let result = tokio::select! {
            result = work => result,
            never = phases.follow(PROGRESS_INTERVAL, &report_progress), if is_reported => never,
        };

        let mut outcome = result.unwrap_or_else(|error| Outcome::Failed(chain(&error)));
        self.note(&duty, &outcome, began.elapsed());

        // The duty is fulfilled as soon as the store has these parts, whatever failed afterwards.
        if matches!(outcome, Outcome::Failed(_))
            && duty.sufficient_parts().is_some_and(|parts| self.has_whole_copy(parts))
        {
            outcome = Outcome::Held(true);
        }
        DutyInput::Finished { job, outcome }
    }

    /// Writes the end of a job to the log and to the metrics.
    fn note(&self, duty: &Duty, outcome: &Outcome, took: Duration) {
        let checkpoint = CheckpointId::try_from(duty.checkpoint_id()).map(|id| id.to_string());
        let checkpoint = checkpoint.unwrap_or_default();
        let (work, meter) = match duty {
            Duty::Take(_) => ("take", Some(&self.metrics.takes)),
            Duty::Fetch(_) => ("fetch", Some(&self.metrics.fetches)),
            Duty::Ready(_) => ("ready", None),
        };
        let (label, reason) = match outcome {
            Outcome::Failed(reason) => ("failed", reason.as_str()),
            Outcome::Taken(taken) if !taken.bucket_problem.is_empty() => {
                ("not_uploaded", taken.bucket_problem.as_str())
            }
            _ => ("ok", ""),
        };

        meter.inspect(|meter| meter.count(label, took));
        match reason {
            "" => tracing::debug!(checkpoint, work, ?took, "checkpoint work done"),
            reason => tracing::warn!(checkpoint, work, reason, "checkpoint work failed"),
        }
    }

    async fn finish(self: Arc<Self>, job: JobId, request: ReportCheckpointRequest) -> DutyInput {
        let result = self.report(request).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "report of a checkpoint not accepted");
        }

        // A refusal is an answer too, and repeating the report would not change it.
        let is_answered =
            matches!(result, Ok(()) | Err(RpcError::Refused { .. } | RpcError::NotFound(_)));
        DutyInput::Reported { job, is_answered }
    }

    pub(super) async fn report(&self, request: ReportCheckpointRequest) -> Result<(), RpcError> {
        let answer = self.call(|channel| {
            let request = request.clone();
            async move { grpc::control_plane(channel).report_checkpoint(request).await }
        });
        answer.await.map(drop)
    }

    /// Calls the control plane's leader. The call must be idempotent.
    pub(super) async fn call<T, F>(
        &self,
        call: impl Fn(tonic::transport::Channel) -> F,
    ) -> Result<T, RpcError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let answer = timeout(CALL_TIMEOUT, self.node.peers.call_control_plane(call)).await;
        answer.unwrap_or_else(|_| {
            Err(RpcError::Unreachable("the control plane did not answer in time".into()))
        })
    }
}

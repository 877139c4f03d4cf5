//! Prepares a sandbox to start: fetches its image, builds the layer disks and creates the writable
//! disk.

use std::sync::Arc;

use towline_node_core::{Assignment, Failure, Input, Run};
use towline_proto::ids::SandboxId;
use towline_telemetry::trace::Span;

use super::EffectExecutor;
use crate::checkpoint;
use crate::crashes;
use crate::error::{chain, permanent, transient};
use crate::sandbox::forks::ForkSnapshot;
use crate::sandbox::upload;
use crate::vm::disks::{self, DiskError};

/// The failure of a sandbox that has run here and lost its disk. An empty replacement would hide
/// the loss.
const LOST_DISK: &str = "its disk is not on this node any more; remove the sandbox (`tow rm`) and \
                         create it again";

pub(super) fn disk_failure(error: DiskError) -> Failure {
    match error {
        DiskError::Io { .. } => transient(&error),
        _ => permanent(chain(&error)),
    }
}

impl EffectExecutor {
    /// Executes `Effect::Prepare`.
    pub async fn prepare(self: Arc<Self>, run: Run, assignment: Assignment) {
        let sandbox = assignment.sandbox;
        let step = Arc::new(self.traces.step("sandbox prepare", sandbox));
        let input = match self.prepare_steps(run, assignment, &step).await {
            Ok(image_digest) => Input::Prepared { sandbox, run, image_digest },
            Err(failure) => {
                step.set_error(&failure.reason);
                tracing::warn!(%sandbox, run, reason = failure.reason, "preparation failed");
                Input::PrepareFailed { sandbox, run, failure }
            }
        };
        self.notify(input).await;
    }

    /// Returns the digest of the prepared image.
    async fn prepare_steps(
        self: &Arc<Self>,
        run: Run,
        assignment: Assignment,
        step: &Arc<Span>,
    ) -> Result<String, Failure> {
        let driver = self.driver(&assignment)?;
        self.admit(run, &assignment).await?;
        self.store.make_room(0).await;
        let snapshot = self.prepare_fork(run, &assignment, driver).await?;
        let disk = Box::pin(self.restore_disk(run, &assignment, step));
        tokio::try_join!(self.fetch_image(run, &assignment, step), disk)?;
        let digest = self.prepare_blocking(run, assignment.clone(), snapshot, step).await?;
        // The future of a whole boot is too large for the stack.
        Box::pin(self.prepare_start_snapshot(run, &assignment)).await?;
        Ok(digest)
    }

    /// Builds the sandbox's disk from its checkpoints, unless it has one for this epoch.
    async fn restore_disk(
        &self,
        run: Run,
        assignment: &Assignment,
        step: &Span,
    ) -> Result<(), Failure> {
        let sandbox = assignment.sandbox;
        if !checkpoint::needs_build(&self.store.sandbox(sandbox), assignment) {
            return Ok(());
        }

        let notify = self.progress_reporter(sandbox, run);
        let part = step.child("restore disk");
        let result = part.instrument(self.checkpoints.build_disk(assignment, notify)).await;
        self.access.of(sandbox).history.reload();
        result
    }

    /// Fetches the sandbox's image from another node if it is missing. For a remote image, fetches
    /// the manifest from the client.
    async fn fetch_image(
        &self,
        run: Run,
        assignment: &Assignment,
        step: &Span,
    ) -> Result<(), Failure> {
        let sandbox = assignment.sandbox;
        let notify = self.progress_reporter(sandbox, run);

        // A local image has no digest.
        let Ok(digest) = assignment.image_digest.parse() else {
            let dir = self.store.sandbox(sandbox);
            return self.images.fetch_manifest(assignment, &dir, notify).await;
        };

        let part = step.child("fetch image");
        part.instrument(self.neighbours.fetch(self.images.store(), digest, notify)).await
    }

    /// Returns a callback that reports the progress of a preparation. A full queue drops the report.
    fn progress_reporter(
        &self,
        sandbox: SandboxId,
        run: Run,
    ) -> impl Fn(String) + Copy + Send + Sync {
        move |text| {
            let _ = self.inputs.try_send(Input::PrepareProgress { sandbox, run, text });
        }
    }

    async fn prepare_blocking(
        self: &Arc<Self>,
        run: Run,
        assignment: Assignment,
        snapshot: Option<ForkSnapshot>,
        step: &Arc<Span>,
    ) -> Result<String, Failure> {
        let executor = Arc::clone(self);
        let step = Arc::clone(step);

        let work = crashes::spawn_blocking(move || {
            let sandbox = assignment.sandbox;
            let dir = executor.store.sandbox(sandbox);
            dir.create().map_err(|error| transient(&error))?;
            if (assignment.ran || assignment.brings_disk()) && !dir.upper().exists() {
                return Err(permanent(LOST_DISK.into()));
            }

            // A guest that continues from saved memory must keep the version of the local image that it has
            // mounted. Only one that boots gets the newest.
            let boots = snapshot.is_none() && !executor.has_memory_image(&assignment);
            if let Some(snapshot) = &snapshot {
                // This replaces any disk left by a failed attempt.
                snapshot.copy_disk_to(&dir)?;
            } else if boots {
                executor.images.renew_local(&dir);
            }

            let mut progress = executor.progress_reporter(sandbox, run);
            let part = step.child("image");
            let image = executor.images.prepare(&assignment, &dir, &mut progress)?;
            if boots && let (Some(hot), Some(local)) = (&executor.images.hot, &image.local) {
                hot.attach(local, &dir);
            }
            drop(part);

            let _part = step.child("disk");
            let spec = &assignment.spec;
            let has_one_file_system = spec.docker.is_none() && spec.disk_mounts().is_empty();
            let result = if upload::is_expected(&assignment) && has_one_file_system {
                // The upload writes the file system itself.
                disks::create_unfinished(&dir.upper(), disks::own_mib(spec))
            } else {
                disks::create_for(&executor.cache_dir, &dir.upper(), spec)
            };
            result.map_err(disk_failure)?;
            Ok(image.digest)
        });

        work.await
            .unwrap_or_else(|error| Err(permanent(format!("the preparation task failed: {error}"))))
    }
}

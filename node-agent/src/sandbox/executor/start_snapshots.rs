//! Starts the sandboxes of an E2B template with its start command already running.

use std::sync::Arc;

use towline_node_core::{Assignment, Failure, Input, Run};
use towline_proto::ids::ForkId;
use towline_proto::start_command::TEMPLATE_KEY;
use towline_proto::v1::OwnSettings;

use super::EffectExecutor;
use crate::error::transient;
use crate::image::Image;
use crate::sandbox::forks::ForkSnapshot;
use crate::sandbox::guest_config::guest_configure;
use crate::sandbox::start_snapshots::{Origin, id_for};
use crate::vm::{Hypervisor, Vm, VmSpec};

impl EffectExecutor {
    /// Records the start snapshot that a new sandbox may use, unless it exists.
    pub(super) async fn prepare_start_snapshot(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
    ) -> Result<(), Failure> {
        let sandbox = assignment.sandbox;
        let dir = self.store.sandbox(sandbox);
        let is_of_template = assignment.spec.metadata.contains_key(TEMPLATE_KEY);
        if !self.warm || !is_of_template || dir.state().is_some() {
            return Ok(());
        }
        let driver = self.driver(assignment)?.as_ref();
        let (image, spec) = self.spec(assignment, None).await?;
        let project_id = self.access.of(sandbox).current().project_id();
        let Some(id) = id_for(assignment, &image, project_id, driver) else { return Ok(()) };
        if self.start_snapshots.open(id, driver).is_none() {
            let text = "running the template's start command".to_owned();
            let _ = self.inputs.try_send(Input::PrepareProgress { sandbox, run, text });
            let memory = self.ready.wait_for_memory().await;
            memory.map_err(|reason| Failure { reason, transient: true })?;
            let origin =
                Origin { assignment, project_id, image: &image, driver, dir: &dir, spec: &spec };
            self.start_snapshots.ensure(id, origin).await;
        }
        Ok(())
    }

    /// Starts a new sandbox from its template's snapshot. Returns false if it has to boot instead.
    pub(super) async fn start_from_snapshot(
        &self,
        run: Run,
        assignment: &Assignment,
        (image, spec): (&Image, &VmSpec),
        secret: [u8; 32],
    ) -> Result<bool, Failure> {
        let driver = self.driver(assignment)?.as_ref();
        let project_id = self.access.of(assignment.sandbox).current().project_id();
        let Some(id) = id_for(assignment, image, project_id, driver).filter(|_| self.warm) else {
            return Ok(false);
        };
        let Some(snapshot) = self.start_snapshots.open(id, driver) else { return Ok(false) };
        let mut configure =
            guest_configure(assignment, image, secret).map_err(|error| transient(&error))?;
        self.access.of(assignment.sandbox).add_trust(&mut configure);
        let own = OwnSettings { env: configure.env, ca_certificate: configure.ca_certificate };
        let started = async {
            let snapshot = self.copy_disk(assignment, snapshot).await?;
            let vm = start_copy(driver, spec, &snapshot).await?;
            let vm = self.started_vm(assignment.sandbox, vm);
            let supervisor = self.supervisor(run, assignment, &vm, secret, Some(image));
            self.adopt_clone(supervisor, assignment, (id, &snapshot), Some(own)).await
        };
        match started.await {
            Ok(()) => Ok(true),
            Err(failure) => {
                self.give_up_snapshot(assignment, id, &failure).await;
                Ok(false)
            }
        }
    }

    async fn copy_disk(
        &self,
        assignment: &Assignment,
        snapshot: ForkSnapshot,
    ) -> Result<ForkSnapshot, Failure> {
        let dir = self.store.sandbox(assignment.sandbox);
        snapshot.make_room(&dir).await;
        let copied =
            tokio::task::spawn_blocking(move || snapshot.copy_disk_to(&dir).map(|()| snapshot));
        copied.await.map_err(|error| transient(&error))?
    }

    /// The sandbox then boots with the snapshot's disk, as after a power cut.
    async fn give_up_snapshot(&self, assignment: &Assignment, id: ForkId, failure: &Failure) {
        let sandbox = assignment.sandbox;
        tracing::warn!(%sandbox, reason = failure.reason, "start snapshot failed, booting instead");
        self.start_snapshots.discard(id).await;
    }
}

async fn start_copy(
    driver: &dyn Hypervisor,
    spec: &VmSpec,
    snapshot: &ForkSnapshot,
) -> Result<Arc<Vm>, Failure> {
    driver
        .start_copy(spec, &snapshot.saved())
        .await
        .map(Arc::new)
        .map_err(|error| transient(&error))
}

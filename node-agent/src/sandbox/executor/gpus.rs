//! Boots a sandbox with GPUs, and stops it when one fails or when it leaves them idle.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use towline_node_core::{Assignment, Failure, GpuIdleTimer, Input};
use towline_proto::frame::FrameKind;
use towline_proto::v1::{GpuUsage, GuestGpus, Stats, StatsOpen, StreamOpen, stream_open::Kind};
use towline_streams::Priority;

use super::EffectExecutor;
use crate::error::{permanent, transient};
use crate::gpu::{Assigned, InUse, Inventory};
use crate::guest::Guest;
use crate::host::boottime;
use crate::vm::launch::blocking;
use crate::{crashes, streams};

/// Timeout from spawn to hello, and for the guest's set-up, which loads the driver.
pub(super) const GPU_START_TIMEOUT: Duration = Duration::from_secs(420);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);

impl EffectExecutor {
    /// Takes the sandbox's GPUs from the host.
    pub(super) async fn assign_gpus(&self, assignment: &Assignment) -> Result<Assigned, Failure> {
        let gpus = Arc::clone(&self.gpus);
        let parts = assignment.gpus.clone();
        let dir = self.store.sandbox(assignment.sandbox).vm();
        let work = crashes::spawn_blocking(move || {
            let dir = dir.canonicalize().map_err(|error| transient(&error))?;
            gpus.assign(&parts, &dir).map_err(|error| transient(&error))
        });
        work.await.map_err(|error| permanent(format!("could not assign the GPUs: {error}")))?
    }

    /// Describes the sandbox's GPUs to its guest, also to one that an earlier node agent booted.
    pub(super) fn guest_gpus(&self, assignment: &Assignment) -> Result<Option<GuestGpus>, Failure> {
        if assignment.gpus.is_empty() {
            return Ok(None);
        }
        blocking(|| self.gpus.for_guest(&assignment.gpus))
            .map(Some)
            .map_err(|error| transient(&error))
    }

    /// Watches a running sandbox's GPUs until its VM exits.
    pub(super) fn watch_gpus(&self, assignment: &Assignment) {
        if assignment.gpus.is_empty() {
            return;
        }
        let Some(guest) = self.guests.get(assignment.sandbox) else { return };

        let watcher = Watcher {
            gpus: self.gpus.mark_in_use(&assignment.gpus),
            idle_max: Duration::from_secs(assignment.spec.gpu_idle_s),
            inventory: self.gpus.inventory(),
            inputs: self.inputs.clone(),
        };
        tokio::spawn(async move {
            tokio::select! {
                _ = guest.vm.wait_exit() => {}
                () = watcher.inputs.closed() => {}
                never = watcher.run(&guest) => never,
            }
        });
    }
}

struct Watcher {
    gpus: InUse,
    /// Zero: no limit.
    idle_max: Duration,
    inventory: watch::Receiver<Inventory>,
    inputs: mpsc::Sender<Input>,
}

impl Watcher {
    async fn run(&self, guest: &Guest) -> ! {
        let mut timer = GpuIdleTimer::new(self.idle_max, boottime());
        let mut inventory = self.inventory.clone();
        loop {
            let _ = timeout(SAMPLE_INTERVAL, inventory.changed()).await;
            let mut reason = self.gpus.failure().map(|cause| format!("its GPU failed: {cause}"));
            if reason.is_none() && !self.idle_max.is_zero() {
                let usage = timeout(SAMPLE_TIMEOUT, usage(guest)).await.ok().flatten();
                reason = timer.sample(boottime(), usage.as_ref());
            }
            if let Some(reason) = reason {
                let sandbox = guest.sandbox;
                let run = guest.run;
                let _ = self.inputs.send(Input::StopRequested { sandbox, run, reason }).await;
            }
        }
    }
}

async fn usage(guest: &Guest) -> Option<GpuUsage> {
    let (send, recv) = guest.open(Priority::Control).await.ok()?;
    let (mut reader, mut writer) = streams::framed(recv, send);
    let kind = Some(Kind::Stats(StatsOpen { processes: false, gpus: true }));
    writer
        .send_message(FrameKind::Open, &StreamOpen { kind, ..StreamOpen::default() })
        .await
        .ok()?;
    let frame = reader.next().await.ok()?.filter(|frame| frame.is(FrameKind::Stats))?;
    frame.decode::<Stats>().ok()?.gpus
}

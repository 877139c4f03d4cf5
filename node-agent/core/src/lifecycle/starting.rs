//! The start of a sandbox: persisting its record, preparing, booting or adopting, and probing.

use std::time::Duration;

use towline_proto::v1::Desired;

use super::bounds::{
    ADOPT_TIMEOUT, BOOT_TIMEOUT, GPU_BOOT_TIMEOUT, PREPARE_TIMEOUT, PROBE_TIMEOUT,
};
use super::{Cause, Context, Sandbox, Stage, extra_time};
use crate::input::{Effect, Failure, Gate, Rest};

impl Sandbox {
    /// Persists the record. The start continues once it is on disk.
    pub(super) fn start(&mut self, cx: &mut Context<'_>) {
        self.record.rest = None;
        self.record.came_up = false;
        self.detached = None;
        // If a suspended sandbox has to boot, its guest reports that it does not know the job.
        if !self.record.suspended {
            self.record.held = None;
            self.record.main_exit = None;
            self.interrupt_job();
        }
        self.prepare_tries = 0;
        self.boot_tries = 0;
        self.note.clear();
        self.persist(cx);
        self.stage = Stage::Placed { version: self.version };
    }

    /// Continues a start that an earlier node agent began.
    pub(crate) fn resume_start(&mut self, cx: &mut Context<'_>) {
        self.start(cx);
    }

    /// Adopts a VM left by an earlier node agent.
    pub(crate) fn adopt(&mut self, cx: &mut Context<'_>) {
        self.run = cx.next_number();
        self.stage = Stage::Adopting { deadline: cx.now + ADOPT_TIMEOUT };
        self.pings.begin(cx.now);
        let assignment = Box::new(self.record.assignment.clone());
        cx.effects.push(Effect::AdoptVm { run: self.run, assignment });
    }

    /// The VMM is still writing a snapshot, which does not count against the adoption's deadline.
    pub(crate) fn vm_saving(&mut self, cx: &Context<'_>) {
        if let Stage::Adopting { deadline } = &mut self.stage
            && self.record.assignment.desired.is_up()
        {
            *deadline = cx.now + ADOPT_TIMEOUT;
        }
        self.postpone_hibernation(cx);
    }

    /// The disk is being repaired, which does not count against the boot's deadline.
    pub(crate) fn disk_repairing(&mut self, cx: &Context<'_>) {
        if matches!(self.stage, Stage::Booting { .. }) {
            self.stage = Stage::Booting { deadline: cx.now + self.boot_timeout() };
        }
    }

    /// Kills a VM of an earlier node agent that must not be adopted, and starts again.
    pub(crate) fn kill_unfinished(&mut self, what: &str, cx: &mut Context<'_>) {
        self.adopt(cx);
        let reason = format!("the node agent restarted while {what}");
        self.kill(Cause::Failing(Failure { reason, transient: true }), cx);
    }

    pub(super) fn prepare(&mut self, cx: &mut Context<'_>) {
        self.run = cx.next_number();
        self.prepare_tries += 1;
        self.stage = Stage::Preparing { deadline: cx.now + self.prepare_timeout() };
        let assignment = Box::new(self.record.assignment.clone());
        cx.effects.push(Effect::Prepare { run: self.run, assignment });
    }

    pub(super) fn prepare_timeout(&self) -> Duration {
        if self.record.assignment.pending_fork().is_none() {
            return PREPARE_TIMEOUT;
        }

        // The source's memory is written and then compacted. Its disk is copied into the snapshot, and
        // from there to the clone.
        let shape = self.shape();
        let one_pass = extra_time::to_transfer_memory(shape.memory_mib)
            + extra_time::to_copy_disk(shape.disk_mib);
        PREPARE_TIMEOUT + one_pass * 2
    }

    /// Retries the start, first persisting any newer assignment that is not on disk.
    pub(super) fn retry(&mut self, cx: &mut Context<'_>) {
        if self.version_on_disk == self.version {
            self.prepare(cx);
        } else {
            self.persist(cx);
            self.stage = Stage::Placed { version: self.version };
        }
    }

    /// Handles a successful write of record `version`.
    pub(crate) fn persisted(&mut self, version: u64, cx: &mut Context<'_>) {
        self.version_answered = self.version_answered.max(version);
        self.version_on_disk = self.version_on_disk.max(version);
        if self.stage == (Stage::Placed { version }) {
            self.prepare(cx);
        }
    }

    /// Handles a failed write of record `version`, which fails a start that waits for it.
    pub(crate) fn persist_failed(&mut self, version: u64, reason: &str) {
        self.version_answered = self.version_answered.max(version);
        if self.stage == (Stage::Placed { version }) {
            let reason = format!("the node could not write the sandbox's record: {reason}");
            self.record.rest = Some(Rest::Failed { reason });
            self.record.suspended = false;
            self.stage = Stage::Resting;
        }
    }

    /// Records the progress of a preparation, and restarts its timeout.
    ///
    /// Images and disks can have any size, and links any speed, so only a preparation that stalls is
    /// aborted.
    pub(crate) fn set_progress(&mut self, text: String, cx: &Context<'_>) {
        if matches!(self.stage, Stage::Preparing { .. }) && text != self.note {
            self.stage = Stage::Preparing { deadline: cx.now + self.prepare_timeout() };
            self.note = text;
        }
    }

    pub(crate) fn prepared(&mut self, image_digest: String, cx: &mut Context<'_>) {
        if matches!(self.stage, Stage::Preparing { .. }) {
            self.record.image_digest = image_digest;
            self.note.clear();
            self.boot_tries += 1;
            self.disown_memory();
            self.stage = Stage::Booting { deadline: cx.now + self.boot_timeout() };
            let assignment = Box::new(self.record.assignment.clone());
            cx.effects.push(Effect::StartVm { run: self.run, assignment });
        }
    }

    pub(super) fn boot_timeout(&self) -> Duration {
        let assignment = &self.record.assignment;
        // Filling a large folder takes as long as pinning memory.
        let fills_folder = assignment.spec.folder_from_image
            || assignment.spec.submitted_folder
            || assignment.awaits_upload();
        let is_slow = !assignment.gpus.is_empty() || fills_folder;
        let mut timeout = if is_slow { GPU_BOOT_TIMEOUT } else { BOOT_TIMEOUT };

        // A boot may follow a restore that has failed.
        let shape = self.shape();
        timeout += extra_time::to_boot(shape.cpus, shape.memory_mib) * 2;

        let reads_memory = assignment.pending_fork().is_some()
            || assignment.sleep.memory_id != 0
            || self.record.suspended;
        if reads_memory {
            timeout += extra_time::to_transfer_memory(shape.memory_mib);
        }
        timeout
    }

    pub(crate) fn vm_started(
        &mut self,
        driver: String,
        isolation: String,
        start: String,
        cx: &mut Context<'_>,
    ) {
        let is_adopted = match self.stage {
            Stage::Booting { .. } => false,
            Stage::Adopting { .. } => true,
            _ => return,
        };

        (self.driver, self.isolation, self.start) = (driver, isolation, start);
        self.pings.answered();
        self.begin_run();

        if is_adopted
            && self.record.assignment.desired == Desired::Stopped
            && !self.is_sleep_wanted()
        {
            self.stop(cx);
        } else if is_adopted && self.record.came_up {
            self.enter_desired_state(cx);
        } else {
            self.stage = Stage::Probing { deadline: cx.now + PROBE_TIMEOUT };
            cx.effects.push(Effect::Probe { sandbox: self.id(), run: self.run });
        }
    }

    pub(crate) fn probe_answered(&mut self, cx: &mut Context<'_>) {
        self.pings.answered();
        if matches!(self.stage, Stage::Probing { .. }) {
            self.record.came_up = true;
            self.record.suspended = false;
            self.persist(cx);
            self.enter_desired_state(cx);
        }
    }

    /// Moves a started VM to its desired state: running, paused or stopped.
    pub(super) fn enter_desired_state(&mut self, cx: &mut Context<'_>) {
        match self.wanted() {
            Desired::Stopped => self.stop(cx),
            _ if self.is_shutting_down => self.suspend(cx),
            Desired::Paused => self.pause(cx),
            Desired::Running | Desired::Deleted | Desired::Unspecified => self.open(cx),
        }
    }

    pub(crate) fn probe_failed(&mut self, reason: &str, cx: &mut Context<'_>) {
        self.pings.failed();
        if matches!(self.stage, Stage::Probing { .. }) {
            let reason = format!("the guest did not answer its first ping: {reason}");
            self.kill(Cause::Failing(Failure { reason, transient: true }), cx);
        }
    }

    pub(super) fn open(&mut self, cx: &mut Context<'_>) {
        self.stage = Stage::Running;
        self.pings.begin(cx.now);
        let gate = Gate::Open { epoch: self.record.assignment.epoch };
        cx.effects.push(Effect::Gate { sandbox: self.id(), gate });
        self.watch_idle(cx);
    }
}

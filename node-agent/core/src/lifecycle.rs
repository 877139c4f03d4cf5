//! The state machine of one sandbox.
//!
//! ```text
//!  Placed ─▶ Preparing ─▶ Booting ─▶ Probing ─▶ Running ─▶ Stopping ─▶ Resting (stopped)
//!    ▲ │         │ ▲         │          │                    ▲   │
//!    │ │         ▼ │         └──────────┴────────────────────┤   ├────▶ Resting (failed)
//!    │ │       Waiting ◀─────────────────────────────────────────┤
//!    │ └──────────────────────────────────────────▶ Resting      │
//!    └───────────────────────────────────────────────────────────┘
//!  Running ─▶ Pausing ─▶ Paused ─▶ Resuming ─▶ Running, or Stopping
//!  after a restart of the node agent: Adopting ─▶ Running, or Paused, or Probing, or Stopping
//!  any ─▶ Destroying ─▶ Gone
//! ```
//! Hibernation is a way of stopping, and a wake is a start (see `sleeping` and `suspending`).
//!
//! A replaceable sandbox is paused (`fenced`) while the node has no lease. Stale assignments,
//! reporting and admission are handled in `agent`.
//!
//! Invariant: a VM is started only when no other VM of the sandbox can be alive and the sandbox's
//! record is on disk.

mod changing;
pub mod extra_time;
mod jobs;
mod pausing;
mod pings;
mod sleeping;
mod starting;
mod stopping;
mod suspending;

use std::time::Duration;

use towline_proto::ids::{ForkId, SandboxId};
use towline_proto::v1::{self, Desired, DesiredSandbox, ForgottenSandbox, Observed, Phase, Shape};

use crate::input::{Assignment, Effect, Failure, Gate, Record, Rest, Run, Session};
use changing::Changes;
pub use changing::GuestSettings;
use jobs::Commands;
use pings::{Pings, UNRESPONSIVE_REASON};
use sleeping::Sleep;
use suspending::SUSPENDED_REASON;

/// Timeouts and retry limits of the sandbox lifecycle. A large sandbox gets more time for some steps.
pub mod bounds {
    use std::time::Duration;

    #[doc(hidden)]
    pub use crate::compat::bounds::*;

    /// Time without progress after which a preparation is aborted.
    pub const PREPARE_TIMEOUT: Duration = Duration::from_secs(600);
    /// Timeout from spawning the VMM to a configured guest. 20 s is slow even under emulation on a
    /// busy machine.
    pub const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
    /// The same for a VM with GPUs, whose VMM first pins all of its memory.
    pub const GPU_BOOT_TIMEOUT: Duration = Duration::from_secs(900);
    /// Timeout for the first ping after the guest's hello.
    pub const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
    /// Interval between pings of a running guest. Each ping wakes the guest, and a node has
    /// hundreds.
    pub const PING_INTERVAL: Duration = Duration::from_secs(30);
    /// Ping intervals without an answer after which a guest is no longer reported as running. An
    /// emulated guest on a busy machine may take seconds to answer, but not a minute.
    pub const PINGS_MISSED_MAX: u32 = 2;
    /// Timeout for adopting a running VM. Generous, because expiry kills the user's workload.
    pub const ADOPT_TIMEOUT: Duration = Duration::from_secs(300);
    /// Timeout for pausing a VM, which includes completing its pending disk IO.
    pub const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);
    /// Timeout for resuming a VM, which includes adopting a guest not reached since a restart.
    pub const RESUME_TIMEOUT: Duration = ADOPT_TIMEOUT;
    /// Timeout for saving a VM's memory and ending the VM. Generous, because expiry kills it.
    pub const HIBERNATE_TIMEOUT: Duration = Duration::from_secs(720);
    /// Time between SIGTERM and SIGKILL when a workload is stopped.
    pub const STOP_GRACE: Duration = Duration::from_secs(10);
    /// Time from the power-off request until the VM is killed.
    pub const STOP_TIMEOUT: Duration = Duration::from_secs(30);
    /// Interval between attempts to kill a VM that does not exit.
    pub const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
    /// Maximum preparation attempts after transient failures.
    pub const PREPARE_TRIES_MAX: u32 = 3;
    /// Maximum boot attempts after transient failures.
    pub const BOOT_TRIES_MAX: u32 = 2;
    /// Delay before the second attempt; the third waits four times as long.
    pub const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
    /// Timeout for one attempt to destroy a sandbox, and the maximum backoff between attempts.
    pub const DESTROY_TIMEOUT: Duration = Duration::from_secs(60);
}
use bounds::{ADOPT_TIMEOUT, DESTROY_TIMEOUT, PAUSE_TIMEOUT, PROBE_TIMEOUT, RESUME_TIMEOUT};

/// Longest reported reason. One may quote an image or a guest, and a report that the control plane
/// refuses for its size would end every session of this node.
const REASON_CHARS_MAX: usize = 1024;
/// The reason of a stopped sandbox whose node has come back empty.
pub(crate) const LOST_DISK_REASON: &str = "its disk is lost: its node came back without it";
/// The reason of a sandbox that was assigned again after its disk was removed.
const REMOVED_DISK_REASON: &str = "its disk was removed because the control plane no longer assigned \
                                   it to this node; remove the sandbox and create it again";
/// The failure of a start whose sandbox has run here and lost its disk. An empty replacement would hide
/// the loss.
#[doc(hidden)] // internal
pub const MISSING_DISK_REASON: &str =
    "its disk is not on this node any more; remove the sandbox (`tow rm`) and create it again";

/// The environment of one step: the time, a counter for runs and versions, and the effect queue.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Duration,
    pub(crate) counter: &'a mut u64,
    pub(crate) effects: &'a mut Vec<Effect>,
}

impl Context<'_> {
    fn next_number(&mut self) -> u64 {
        *self.counter += 1;
        *self.counter
    }
}

/// The lifecycle stage of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The record is being persisted; nothing has started yet.
    Placed {
        version: u64,
    },
    Preparing {
        deadline: Duration,
    },
    /// Backing off between two attempts.
    Waiting {
        until: Duration,
    },
    /// A VM left by an earlier node agent is being adopted.
    Adopting {
        deadline: Duration,
    },
    Booting {
        deadline: Duration,
    },
    Probing {
        deadline: Duration,
    },
    Running,
    /// The VM is being paused. No status is reported in this stage.
    Pausing {
        deadline: Duration,
    },
    /// The VM is paused.
    Paused,
    /// The VM is being resumed, either to run or to be stopped.
    Resuming {
        deadline: Duration,
    },
    /// The run's processes are being terminated. `cause` determines the next stage.
    Stopping {
        cause: Cause,
        deadline: Duration,
    },
    /// No VM exists. `Record::rest` holds the reason.
    Resting,
    /// The sandbox is being removed. `retry_at` is the time of the next attempt.
    Destroying {
        retry_at: Duration,
        tries: u32,
    },
    Gone,
}

/// The reason for terminating a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The control plane requested a stop, or a restart at a higher epoch.
    Wanted,
    /// The node itself requested a stop.
    Requested { reason: String },
    /// The VM failed to start.
    Failing(Failure),
    /// The VM was running and cannot continue.
    Broken { reason: String },
}

/// One sandbox of this node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sandbox {
    pub(crate) record: Record,
    pub(crate) stage: Stage,
    /// Whether the control plane's full listing omitted this sandbox.
    pub(crate) unwanted: bool,
    /// Whether the sandbox needs a lease that the node lacks. Overrides a desired state of running.
    pub(crate) fenced: bool,
    /// Whether the node's disk is full. Like `fenced`, it overrides a desired state of running.
    pub(crate) is_starved: bool,
    /// Whether the node agent is about to exit, so that the VM must end.
    is_shutting_down: bool,
    /// The run whose guest agent is outdated.
    pub(crate) outdated_run: Option<Run>,
    /// Whether the sandbox was placed on this node again while its old data is being removed.
    replaced: bool,
    /// Liveness of the guest.
    pings: Pings,
    commands: Commands,
    /// The newest detached main command since the latest start. It is not persisted, because the
    /// guest repeats it to the next node agent, and the control plane remembers it meanwhile.
    detached: Option<v1::JobStatus>,
    sleep: Sleep,
    changes: Changes,
    pub(crate) run: Run,
    /// Latest record version requested, completed (with any result), and on disk.
    version: u64,
    version_answered: u64,
    version_on_disk: u64,
    prepare_tries: u32,
    boot_tries: u32,
    /// Progress message or notice for the user.
    note: String,
    driver: String,
    isolation: String,
    start: String,
    freed_bytes: u64,
}

impl Sandbox {
    pub(crate) fn new(record: Record, ping_interval: Duration) -> Self {
        Self {
            record,
            stage: Stage::Resting,
            unwanted: false,
            fenced: false,
            is_starved: false,
            is_shutting_down: false,
            outdated_run: None,
            replaced: false,
            pings: Pings::new(ping_interval),
            commands: Commands::default(),
            detached: None,
            sleep: Sleep::default(),
            changes: Changes::default(),
            run: 0,
            version: 0,
            version_answered: 0,
            version_on_disk: 0,
            prepare_tries: 0,
            boot_tries: 0,
            note: String::new(),
            driver: String::new(),
            isolation: String::new(),
            start: String::new(),
            freed_bytes: 0,
        }
    }

    pub(crate) fn id(&self) -> SandboxId {
        self.record.assignment.sandbox
    }

    pub(crate) fn shape(&self) -> Shape {
        self.record.assignment.spec.shape.unwrap_or_default()
    }

    /// Returns whether CPU and memory are reserved for the sandbox.
    pub(crate) fn reserves_memory(&self) -> bool {
        !matches!(self.stage, Stage::Resting | Stage::Destroying { .. } | Stage::Gone)
    }

    /// Returns whether a preparation or a VM may be using the sandbox's disk.
    fn has_run(&self) -> bool {
        self.reserves_memory()
            && !matches!(self.stage, Stage::Placed { .. } | Stage::Waiting { .. })
    }

    /// Returns whether the sandbox's disk exists or is about to.
    pub(crate) fn reserves_disk(&self) -> bool {
        !matches!(self.stage, Stage::Destroying { .. } | Stage::Gone)
    }

    /// Returns the time at which the sandbox needs its next tick.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match &self.stage {
            Stage::Preparing { deadline }
            | Stage::Booting { deadline }
            | Stage::Probing { deadline }
            | Stage::Pausing { deadline }
            | Stage::Resuming { deadline }
            | Stage::Stopping { deadline, .. } => Some(*deadline),
            Stage::Waiting { until } => Some(*until),
            Stage::Destroying { retry_at, .. } => Some(*retry_at),
            Stage::Adopting { deadline } => Some(self.pings.next.min(*deadline)),
            Stage::Running => Some(self.pings.next),
            Stage::Placed { .. } | Stage::Paused | Stage::Resting | Stage::Gone => None,
        }
    }

    /// Returns the fork whose snapshot this sandbox still needs in order to start.
    pub(crate) fn needed_fork(&self) -> Option<ForkId> {
        let fork = self.record.assignment.pending_fork()?;
        let begins = match &self.stage {
            Stage::Placed { .. }
            | Stage::Preparing { .. }
            | Stage::Waiting { .. }
            | Stage::Booting { .. }
            | Stage::Probing { .. }
            | Stage::Stopping { cause: Cause::Failing(_), .. } => true,
            Stage::Adopting { .. }
            | Stage::Running
            | Stage::Pausing { .. }
            | Stage::Paused
            | Stage::Resuming { .. }
            | Stage::Stopping { .. }
            | Stage::Resting
            | Stage::Destroying { .. }
            | Stage::Gone => false,
        };
        (begins && !self.record.came_up).then_some(fork.id)
    }

    /// Returns the reported phase. A pausing sandbox counts as running, a resuming one as paused.
    pub(crate) fn phase(&self) -> Phase {
        match &self.stage {
            _ if self.is_suspended() => Phase::Unknown,
            Stage::Placed { .. } | Stage::Preparing { .. } | Stage::Waiting { .. } => {
                Phase::Preparing
            }
            Stage::Booting { .. } | Stage::Probing { .. } => Phase::Booting,
            Stage::Adopting { .. } => Phase::Unknown,
            Stage::Running if self.pings.is_unresponsive() => Phase::Unknown,
            Stage::Running | Stage::Pausing { .. } => Phase::Running,
            Stage::Paused | Stage::Resuming { .. } => Phase::Paused,
            Stage::Stopping { .. } => Phase::Stopping,
            Stage::Resting => match &self.record.rest {
                Some(Rest::Failed { .. }) => Phase::Failed,
                Some(Rest::Stopped { .. }) | None => Phase::Stopped,
            },
            Stage::Destroying { .. } => Phase::Deleting,
            Stage::Gone => Phase::Gone,
        }
    }

    /// Returns whether a previously running guest has stopped answering or is unreachable after a
    /// restart.
    pub(crate) fn is_unresponsive(&self) -> bool {
        let was_up = match self.stage {
            Stage::Running => true,
            Stage::Adopting { .. } => self.record.came_up,
            _ => false,
        };
        was_up && self.pings.is_unresponsive()
    }

    /// Returns the status to report, or `None` while it is in transition or not yet persisted.
    pub(crate) fn observed(&self) -> Option<Observed> {
        let is_settled = self.version == self.version_answered
            || matches!(self.stage, Stage::Destroying { .. } | Stage::Gone);
        if self.unwanted || !is_settled || (self.is_saving() && !self.is_suspended()) {
            return None;
        }

        let reason = match &self.stage {
            _ if self.is_suspended() => SUSPENDED_REASON,
            _ if self.is_unresponsive() => UNRESPONSIVE_REASON,
            _ if self.lacks_settings() => return None,
            Stage::Adopting { .. } | Stage::Pausing { .. } | Stage::Resuming { .. } => return None,
            Stage::Placed { .. }
            | Stage::Preparing { .. }
            | Stage::Waiting { .. }
            | Stage::Booting { .. }
            | Stage::Probing { .. }
            | Stage::Running
            | Stage::Paused
            | Stage::Stopping { .. }
            | Stage::Destroying { .. } => self.note.as_str(),
            Stage::Resting => match &self.record.rest {
                Some(Rest::Failed { reason } | Rest::Stopped { reason }) => reason.as_str(),
                None => "",
            },
            Stage::Gone => "",
        };

        let is_paused_by_rule = self.stage == Stage::Paused && self.record.held.is_some();
        let cause = if is_paused_by_rule {
            v1::Cause::EventRule
        } else if self.has_lost_disk() || self.has_failed_without_disk() {
            v1::Cause::DiskLost
        } else if self.is_suspended() || self.reports_lost_memory(reason) {
            v1::Cause::Sleep
        } else {
            v1::Cause::Unspecified
        };

        Some(Observed {
            cause: cause.into(),
            sandbox_id: self.id().to_vec(),
            epoch: self.record.assignment.epoch,
            generation: self.record.assignment.generation,
            phase: self.phase().into(),
            reason: reason.chars().take(REASON_CHARS_MAX).collect(),
            driver: self.driver.clone(),
            isolation: self.isolation.clone(),
            start: self.start.clone(),
            image_digest: self.record.image_digest.clone(),
            main_exit: self.record.main_exit.clone(),
            freed_bytes: self.freed_bytes,
            job: self.record.job.clone(),
            hibernated: self.is_hibernated(),
            usage: self.usage().into(),
            guest_outdated: self.outdated_run == Some(self.run) && self.reserves_memory(),
            guest_follows_changes: self.guest_follows_changes(),
            detached: self.detached.clone().map(Box::new),
        })
    }

    /// Returns an offer for a control plane that lost this sandbox, or `None` until its status
    /// settles.
    pub(crate) fn offer(&self, session: Session) -> Option<Effect> {
        let observed = Some(self.observed()?);
        let mut desired = DesiredSandbox::from(&self.record.assignment);
        desired.ran |= self.record.came_up;
        // The driver knows the access, and adds it.
        let sandbox = Box::new(ForgottenSandbox { desired: Some(desired), observed, access: None });
        Some(Effect::Offer { session, sandbox })
    }

    /// Returns whether the latest start has failed because the sandbox's disk is gone.
    fn has_failed_without_disk(&self) -> bool {
        let Some(Rest::Failed { reason }) = &self.record.rest else { return false };
        [REMOVED_DISK_REASON, MISSING_DISK_REASON].contains(&reason.as_str())
    }

    /// Returns whether the sandbox is stopped, and its node was wiped.
    fn has_lost_disk(&self) -> bool {
        matches!(&self.record.rest, Some(Rest::Stopped { reason }) if reason == LOST_DISK_REASON)
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.record.assignment.desired == Desired::Deleted
    }

    // ---- desired state ----

    /// Applies a newer assignment. `refusal` is the reason why a start would exceed capacity, if
    /// any.
    pub(crate) fn assign(
        &mut self,
        assignment: Assignment,
        refusal: Option<String>,
        cx: &mut Context<'_>,
    ) {
        let new_epoch = assignment.epoch > self.record.assignment.epoch;
        let removed = matches!(self.stage, Stage::Destroying { .. } | Stage::Gone);
        self.replaced |= new_epoch && removed;
        // The control plane has recorded the end of any command of an earlier epoch.
        if new_epoch {
            self.detached = None;
        }
        self.record.suspended &= !new_epoch && assignment.desired.is_up();
        if self.record.held.take().is_some() {
            self.note.clear();
        }

        let replaces_disk = new_epoch && assignment.has_sources();
        if replaces_disk {
            self.record.came_up = false;
            if self.has_lost_disk() {
                self.record.rest = Some(Rest::Stopped { reason: String::new() });
            }
            // A reported driver tells the control plane that the disk's sources are no longer needed.
            (self.driver, self.isolation, self.start) = Default::default();
        }

        // The control plane may not have heard yet that the sandbox has run. The node remembers it, so
        // that a later start does not take the disk for unused. That ends when the disk is replaced.
        let ran = if self.replaced || replaces_disk {
            assignment.ran
        } else {
            assignment.ran || self.record.assignment.ran || self.record.came_up
        };

        let was_asleep = self.is_sleep_wanted();
        self.record.assignment = Assignment { ran, ..assignment };
        self.sleep_assigned(was_asleep);

        match self.record.assignment.desired {
            Desired::Running | Desired::Stopped | Desired::Paused
                if replaces_disk && self.has_run() =>
            {
                self.gate_shut("the sandbox's disk is being restored", cx);
                self.kill(Cause::Wanted, cx);
                self.persist(cx);
            }
            Desired::Running => self.want_running(new_epoch, refusal, cx),
            Desired::Stopped => self.want_stopped(cx),
            Desired::Paused => self.want_paused(new_epoch, refusal, cx),
            Desired::Deleted => self.destroy(cx),
            Desired::Unspecified => {}
        }
    }

    fn want_running(&mut self, new_epoch: bool, refusal: Option<String>, cx: &mut Context<'_>) {
        match self.stage {
            // The fork snapshot was released when the clone failed.
            Stage::Resting
                if self.record.assignment.pending_fork().is_some()
                    && self.record.rest.is_some() =>
            {
                let reason = "the clone never started and its fork snapshot has been deleted; \
                              remove it (`tow rm`) and fork again";
                self.rest(Rest::Failed { reason: reason.into() }, cx);
            }
            Stage::Resting | Stage::Placed { .. } | Stage::Waiting { .. } => match refusal {
                None => self.start(cx),
                Some(reason) => self.rest(Rest::Failed { reason }, cx),
            },
            Stage::Running
            | Stage::Pausing { .. }
            | Stage::Paused
            | Stage::Resuming { .. }
            | Stage::Adopting { .. }
                if new_epoch =>
            {
                self.gate_shut("the sandbox was rescheduled", cx);
                self.kill(Cause::Wanted, cx);
            }
            Stage::Paused if self.fenced => self.persist(cx),
            Stage::Paused => {
                self.resume(cx);
                self.persist(cx);
            }
            // The VM resumes as soon as the pause completes.
            Stage::Pausing { .. } | Stage::Resuming { .. } => self.persist(cx),
            // Whatever caused the stop, the new assignment requires a restart afterwards.
            Stage::Stopping { deadline, .. } => {
                self.stage = Stage::Stopping { cause: Cause::Wanted, deadline };
                self.persist(cx);
            }
            // The start in progress serves the new assignment, with a fresh retry budget.
            Stage::Preparing { .. }
            | Stage::Adopting { .. }
            | Stage::Booting { .. }
            | Stage::Probing { .. }
            | Stage::Running => {
                (self.prepare_tries, self.boot_tries) = (0, 0);
                self.watch_idle(cx);
                self.persist(cx);
            }
            Stage::Gone if self.replaced => self.start_from_scratch(cx),
            Stage::Gone => self.fail_without_disk(cx),
            Stage::Destroying { .. } => {}
        }
    }

    fn want_stopped(&mut self, cx: &mut Context<'_>) {
        match self.stage {
            Stage::Placed { .. } | Stage::Waiting { .. } => {
                self.rest(Rest::Stopped { reason: "stopped before it started".into() }, cx);
            }
            // The VM may have resumed processes, so it comes up and then hibernates.
            Stage::Booting { .. } | Stage::Probing { .. } if self.is_sleep_wanted() => {
                self.persist(cx);
            }
            Stage::Preparing { .. } | Stage::Booting { .. } | Stage::Probing { .. } => {
                self.kill(Cause::Wanted, cx);
                self.persist(cx);
            }
            Stage::Running => {
                self.stop(cx);
                self.persist(cx);
            }
            // Resume first so that the workload can shut down gracefully.
            Stage::Paused => {
                self.resume(cx);
                self.persist(cx);
            }
            Stage::Resting => {
                let reason = match self.record.rest.take() {
                    Some(Rest::Failed { reason } | Rest::Stopped { reason }) => reason,
                    None => String::new(),
                };
                self.rest(Rest::Stopped { reason }, cx);
            }
            // An adopted VM is stopped once its guest is reachable.
            Stage::Adopting { .. }
            | Stage::Pausing { .. }
            | Stage::Resuming { .. }
            | Stage::Stopping { .. } => self.persist(cx),
            Stage::Gone if self.replaced => self.start_from_scratch(cx),
            Stage::Gone => self.fail_without_disk(cx),
            Stage::Destroying { .. } => {}
        }
    }

    /// Starts removing the sandbox, from any stage.
    pub(crate) fn destroy(&mut self, cx: &mut Context<'_>) {
        match self.stage {
            Stage::Destroying { .. } | Stage::Gone => {}
            Stage::Placed { .. }
            | Stage::Preparing { .. }
            | Stage::Waiting { .. }
            | Stage::Adopting { .. }
            | Stage::Booting { .. }
            | Stage::Probing { .. }
            | Stage::Running
            | Stage::Pausing { .. }
            | Stage::Paused
            | Stage::Resuming { .. }
            | Stage::Stopping { .. }
            | Stage::Resting => {
                self.note.clear();
                self.gate_shut("the sandbox was removed", cx);
                self.stage = Stage::Destroying { retry_at: cx.now + DESTROY_TIMEOUT, tries: 1 };
                cx.effects.push(Effect::Destroy { sandbox: self.id() });
            }
        }
    }

    // ---- guest events and timers ----

    pub(crate) fn main_exited(
        &mut self,
        status: towline_proto::v1::ExitStatus,
        cx: &mut Context<'_>,
    ) {
        let has_guest = matches!(
            self.stage,
            // A restarted command can exit before the boot is reported.
            Stage::Booting { .. }
                | Stage::Probing { .. }
                | Stage::Running
                | Stage::Pausing { .. }
                | Stage::Paused
                | Stage::Resuming { .. }
                | Stage::Stopping { .. }
        );

        // A command that a sleep ends has not exited by itself.
        let is_ended_by_sleep = matches!(self.stage, Stage::Stopping { .. })
            && (self.is_sleep_wanted() || self.is_suspending())
            && !self.is_saving();

        if has_guest && !is_ended_by_sleep {
            self.record.main_exit = Some(status);
            self.persist(cx);
        }
    }

    pub(crate) fn set_notice(&mut self, text: String) {
        // A guest reads its image while booting, and notices about the image are sent only once.
        let lives = matches!(
            self.stage,
            Stage::Adopting { .. } | Stage::Booting { .. } | Stage::Probing { .. } | Stage::Running
        );
        if lives {
            self.note = text;
        }
    }

    /// Handles the expiry of the current stage's deadline.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        if self.deadline().is_none_or(|deadline| deadline > cx.now) {
            return;
        }

        match self.stage.clone() {
            Stage::Preparing { .. } => {
                let reason = format!(
                    "preparing image and disks made no progress for {} s and was aborted",
                    self.prepare_timeout().as_secs()
                );
                self.kill(Cause::Failing(Failure { reason, transient: false }), cx);
            }
            Stage::Booting { .. } => {
                let reason = timeout_message("booting the VM", self.boot_timeout());
                self.kill(Cause::Failing(Failure { reason, transient: true }), cx);
            }
            Stage::Probing { .. } => {
                let reason = timeout_message("the first ping of the guest", PROBE_TIMEOUT);
                self.kill(Cause::Failing(Failure { reason, transient: true }), cx);
            }
            Stage::Adopting { deadline } if deadline > cx.now => {
                // There is no connection to ping the guest on yet.
                self.pings.advance(cx.now);
            }
            Stage::Adopting { .. } => {
                let reason = timeout_message("reaching the guest after a restart", ADOPT_TIMEOUT);
                self.guest_lost(reason, cx);
            }
            Stage::Pausing { .. } if self.fenced => self.kill_unfenced(cx),
            Stage::Pausing { .. } => {
                // Resume whether or not the pause has taken effect.
                self.note = timeout_message("pausing the VM", PAUSE_TIMEOUT);
                self.resume(cx);
            }
            Stage::Resuming { .. } => {
                let reason = timeout_message("resuming the VM", RESUME_TIMEOUT);
                self.guest_lost(reason, cx);
            }
            Stage::Stopping { cause, .. } => {
                self.note = "its VM has not exited yet and is being killed".into();
                self.kill(cause, cx);
            }
            Stage::Waiting { .. } => self.retry(cx),
            Stage::Running => {
                if self.pings.advance(cx.now) {
                    cx.effects.push(Effect::Probe { sandbox: self.id(), run: self.run });
                }
            }
            Stage::Destroying { tries, .. } => {
                self.stage =
                    Stage::Destroying { retry_at: cx.now + DESTROY_TIMEOUT, tries: tries + 1 };
                cx.effects.push(Effect::Destroy { sandbox: self.id() });
            }
            Stage::Placed { .. } | Stage::Paused | Stage::Resting | Stage::Gone => {}
        }
    }

    fn gate_shut(&self, reason: &str, cx: &mut Context<'_>) {
        let gate = Gate::Shut { reason: reason.to_owned() };
        cx.effects.push(Effect::Gate { sandbox: self.id(), gate });
    }

    pub(crate) fn persist(&mut self, cx: &mut Context<'_>) {
        self.version = cx.next_number();
        let record = Box::new(self.record.clone());
        cx.effects.push(Effect::Persist { version: self.version, record });
        // A pending start waits for the latest record.
        if let Stage::Placed { version } = &mut self.stage {
            *version = self.version;
        }
    }
}

fn timeout_message(what: &str, bound: Duration) -> String {
    format!("{what} took longer than {} s and was aborted", bound.as_secs())
}

//! Hibernates a VM, and wakes a sandbox from its [memory image](crate::sandbox::hibernation).
//!
//! The guest's file systems are synced before its memory is saved, so the loss of an image loses no
//! written data. A node agent that dies before the VM has exited leaves it to be adopted, as after a fork.

use std::fs;
use std::io;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use towline_node_core::start::Attempt;
use towline_node_core::{Assignment, Failure, Input, Run, extra_time};
use towline_proto::frame::FrameKind;
use towline_proto::ids::{ForkId, SandboxId};
use towline_proto::v1::{Become, GuestCommand, guest_command::Command};
use towline_system::time::Poll;

use super::handshake::{Greeting, Setup};
use super::start::extra_boot_time;
use super::{EffectExecutor, QUIT_TIMEOUT, kill_and_wait};
use crate::error::{chain, transient};
use crate::guest::Guest;
use crate::sandbox::forks::{PAUSE_TIMEOUT, SAVE_TIMEOUT};
use crate::sandbox::guest_config::{random, unix_ns};
use crate::sandbox::hibernation::{self, Claimed, Metadata};
use crate::sandbox::upload::InitialUpload;
use crate::vm::guest_link::{GuestLink, GuestLinkError};
use crate::vm::launch::blocking;
use crate::vm::memory_images::Draft;
use crate::vm::{BootFiles, Hypervisor, Vm};

/// Interval at which a queued hibernation postpones its deadline.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the hello of a guest whose memory has been restored.
const HELLO_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a waking sandbox waits for its services, and the interval for checking them.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(30);
const SERVICES_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The reason why a VM was not hibernated.
#[derive(Debug, thiserror::Error)]
enum SleepError {
    #[error("it is in use")]
    InUse,
    #[error("a sandbox with GPUs cannot hibernate")]
    Gpus,
    #[error("only a VM can hibernate")]
    NoVm,
    #[error("its node's guest kernel does not support memory images")]
    NoSnapshots,
    #[error("its workload could not be frozen: {0}")]
    Freeze(String),
    #[error("its guest did not sync its disk")]
    Flush,
    #[error("{0} took too long")]
    TimedOut(&'static str),
    #[error("{}", .0.reason)]
    Image(Failure),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A hibernation that nothing is known to prevent.
struct Plan<'a> {
    driver: &'a dyn Hypervisor,
    image: Draft,
    metadata: Metadata,
    memory_mib: u64,
}

impl EffectExecutor {
    /// Executes `Effect::WatchIdle`.
    pub(crate) fn watch_idle(&self, sandbox: SandboxId, timeout: Duration) {
        let Some(guest) = self.guests.get(sandbox) else { return };
        let record = self.store.sandbox(sandbox).record();
        let can_hibernate = record.is_some_and(|record| self.saver(&record.assignment).is_ok());
        guest.watch_idle(timeout, can_hibernate);
    }

    /// Returns the driver that can save a sandbox's memory, and its key for the image.
    fn saver(&self, assignment: &Assignment) -> Result<(&dyn Hypervisor, &str), SleepError> {
        let driver = self.driver(assignment).map_err(SleepError::Image)?.as_ref();
        match driver.machine_compat_key() {
            _ if !assignment.gpus.is_empty() => Err(SleepError::Gpus),
            Some(key) => Ok((driver, key)),
            None if driver.capabilities().own_kernel => Err(SleepError::NoSnapshots),
            None => Err(SleepError::NoVm),
        }
    }

    /// Executes `Effect::HibernateVm`.
    pub(crate) async fn hibernate(
        self: Arc<Self>,
        sandbox: SandboxId,
        run: Run,
        memory_id: u64,
        if_idle: bool,
    ) {
        // Without a guest, the VM's exit is about to be reported.
        let Some(guest) = self.guests.get(sandbox) else { return };
        let _hibernating = guest.hibernating.lock().await;

        let began = Instant::now();
        let result = self.try_to_hibernate(&guest, memory_id, if_idle).await;
        if let Err(error) = &result {
            tracing::info!(%sandbox, run, reason = chain(error), "vm not hibernated");
        }

        let (outcome, input) = match result {
            Ok(()) => ("hibernated", Some(Input::MemorySaved { sandbox, run })),
            Err(_) if !guest.vm.is_running() => ("stopped", None),
            Err(SleepError::InUse) => ("refused", Some(Input::SleepRefused { sandbox, run })),
            Err(error) => {
                ("stopped", Some(Input::MemoryNotSaved { sandbox, run, reason: chain(&error) }))
            }
        };

        self.hibernations.sleeps.count(outcome, began.elapsed());
        if let Some(input) = input {
            self.notify(input).await;
        }
    }

    async fn try_to_hibernate(
        self: &Arc<Self>,
        guest: &Guest,
        memory_id: u64,
        if_idle: bool,
    ) -> Result<(), SleepError> {
        let sandbox = guest.sandbox;
        let run = guest.run;

        // Wait for any fork of this guest, and for a free place among the node's saves.
        let turn = async { (guest.saving.lock().await, self.hibernations.saves.acquire().await) };
        let _turn = tokio::select! {
            biased;
            turn = turn => turn,
            exit = guest.vm.wait_exit() => return Err(io::Error::other(exit.to_string()).into()),
            never = self.postpone_hibernation(sandbox, run) => never,
        };

        let plan = self.plan(guest, memory_id).await;
        if !if_idle {
            return self.save_and_end(guest, plan?).await;
        }

        let idle = guest.idle().await.ok_or(SleepError::InUse)?;
        // The gate shuts only if no stream has arrived since the guest was found idle.
        let result = match plan {
            Err(error) if idle.needs_memory => Err(error),
            _ if !self.gates.shut_if(sandbox, || guest.access.use_count() == idle.use_count) => {
                return Err(SleepError::InUse);
            }
            plan => self.save_and_end(guest, plan?).await,
        };

        // Stopping a sandbox whose servers listen would end them, so it stays awake instead.
        result.map_err(|error| {
            if !idle.needs_memory {
                return error;
            }
            let note = "stays awake for its servers, because its memory cannot be saved";
            guest.feed().note(&format!("{note}: {}", chain(&error)));
            SleepError::InUse
        })
    }

    async fn postpone_hibernation(&self, sandbox: SandboxId, run: Run) -> ! {
        loop {
            sleep(PROGRESS_INTERVAL).await;
            self.notify(Input::VmSaving { sandbox, run }).await;
        }
    }

    async fn plan(self: &Arc<Self>, guest: &Guest, memory_id: u64) -> Result<Plan<'_>, SleepError> {
        let dir = self.store.sandbox(guest.sandbox);
        let Some((record, state)) = blocking(|| dir.record().zip(dir.state())) else {
            return Err(io::Error::other("its record is unreadable").into());
        };

        // The image is valid only with this state, which a first start has not flushed.
        blocking(|| dir.set_state(&state)).map_err(io::Error::other)?;

        let assignment = Assignment { epoch: state.epoch, ..record.assignment };
        let (driver, key) = self.saver(&assignment)?;
        let (_, spec) = self.spec(&assignment, None).await.map_err(SleepError::Image)?;
        let metadata = Metadata::new(&assignment, memory_id, key, state.resync_marker, &spec)?;

        let bytes = driver.snapshot_bytes(&guest.vm, spec.memory_mib);
        self.store.make_room(bytes).await;
        let image = blocking(|| self.hibernations.begin(&dir, bytes))?;
        Ok(Plan { driver, image, metadata, memory_mib: spec.memory_mib })
    }

    /// Saves the VM and ends it. After an error, a VM that is still alive runs on.
    async fn save_and_end(&self, guest: &Guest, plan: Plan<'_>) -> Result<(), SleepError> {
        // The marker tells the next node agent that the VMM may be busy, and must not be killed for that.
        let marker = self.store.sandbox(guest.sandbox).saving_marker();
        fs::write(&marker, "")?;

        let quiesced = quiesce(guest).await;
        let _orders = guest.orders.lock().await;
        guest.set_saved(true);

        let end = async {
            quiesced?;
            save(guest, &plan).await?;
            // The task fails only when the node agent stops.
            let _ = self.guests.usage.settle(guest.sandbox).await;
            Ok(guest.vm.quit(QUIT_TIMEOUT).await?)
        };

        let result = match end.await {
            Ok(_) => blocking(|| plan.image.commit(plan.metadata)).map_err(SleepError::Io),
            Err(error) => {
                // The partial image may have filled the disk that the guest is about to write to.
                blocking(|| drop(plan));
                guest.resume_frozen().await;
                Err(error)
            }
        };

        let _ = fs::remove_file(marker);
        result
    }

    /// Executes `Effect::DropMemory`.
    pub(crate) fn drop_memory(&self, sandbox: SandboxId) {
        hibernation::discard(&self.store.sandbox(sandbox));
    }

    /// Frees what the node agent holds for a sandbox that has come to rest.
    pub(crate) fn release(&self, sandbox: SandboxId) {
        self.vms.lock().unwrap_or_else(PoisonError::into_inner).remove(&sandbox);
        self.access.of(sandbox).release();
        self.traces.forget(sandbox);
    }

    /// Returns the id of a sandbox's memory image, or the reason why it is unusable. Blocks.
    pub(super) fn find_memory_image(&self, assignment: &Assignment) -> Option<Result<u64, String>> {
        let dir = self.store.sandbox(assignment.sandbox);
        let driver = self.driver(assignment).ok().map(Arc::as_ref);
        let image = self.hibernations.find(&dir, assignment.epoch, driver)?;
        Some(image.map(|metadata| metadata.memory_id).map_err(|unusable| unusable.to_string()))
    }

    /// Starts a sandbox from its memory image. Returns false if it must boot instead, and has no image
    /// any more.
    pub(super) async fn wake(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
        attempt: Attempt,
    ) -> Result<bool, Failure> {
        let sandbox = assignment.sandbox;
        let driver = self.driver(assignment)?.as_ref();
        let dir = self.store.sandbox(sandbox);

        let problem = match self.hibernations.find(&dir, assignment.epoch, Some(driver)) {
            Some(Ok(image)) if image.memory_id == assignment.sleep.memory_id => {
                self.record_attempt(assignment, attempt);
                match self.resume_image(run, assignment, driver, &image).await? {
                    Ok(()) => {
                        self.feeds.of(sandbox).note("woke up: its processes continue");
                        return Ok(true);
                    }
                    Err(problem) => Some(problem),
                }
            }
            Some(Err(unusable)) => Some(unusable.to_string()),
            Some(Ok(_)) | None => None,
        };

        hibernation::discard(&dir);
        if let Some(reason) = problem {
            tracing::warn!(%sandbox, reason, "memory not resumed, booting instead");
            self.images.renew_local(&dir);
            self.notify(Input::MemoryNotResumed { sandbox, run, reason }).await;
        }
        if assignment.sleep.memory_id != 0 {
            self.feeds.of(sandbox).note("waking up: it starts from its disk");
        }
        Ok(false)
    }

    /// Returns whether a sandbox's next start resumes its memory. Blocks.
    pub(super) fn has_memory_image(&self, assignment: &Assignment) -> bool {
        self.find_memory_image(assignment) == Some(Ok(assignment.sleep.memory_id))
    }

    /// Resumes an image. After an outer error, the image is still there for another attempt.
    async fn resume_image(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
        driver: &dyn Hypervisor,
        metadata: &Metadata,
    ) -> Result<Result<(), String>, Failure> {
        let dir = self.store.sandbox(assignment.sandbox);

        // The guest keeps its secret, so a restarted node agent can adopt it at any moment.
        let secret = metadata.secret[..].try_into().map_err(|error| transient(&error))?;
        self.access.of(assignment.sandbox).wake(assignment).await?;
        let (image, spec) = self.spec(assignment, None).await?;
        if let Err(unusable) = metadata.check_devices(&spec) {
            return Ok(Err(unusable.to_string()));
        }

        let memory = self.ready.wait_for_memory().await;
        memory.map_err(|reason| Failure { reason, transient: true })?;

        // The node's kernel or guest agent may have been updated since the sandbox booted.
        let files = driver.boot_files().map(|new| BootFiles::read(&dir.boot_files(), new));
        let with_files = files.and_then(|files| driver.with_boot_files(&files));
        let driver = with_files.as_deref().unwrap_or(driver);

        // Once the guest runs, the disk no longer matches the image. Claiming it first ensures that no
        // later start resumes it again, even after a crash.
        let claimed = blocking(|| Claimed::take(&dir)).map_err(|error| transient(&error))?;
        let vm = match driver.start_copy(&spec, &claimed.saved()).await {
            Ok(vm) => self.started_vm(assignment.sandbox, Arc::new(vm)),
            Err(error) => return Ok(Err(chain(&error))),
        };

        let link = match greet(&vm, secret, HELLO_TIMEOUT + extra_boot_time(assignment)).await {
            Ok(link) => Greeting::Done(Box::new(link)),
            Err(error) => {
                kill_and_wait(&vm).await;
                return Ok(Err(chain(&error)));
            }
        };

        let supervisor = self.supervisor(run, assignment, &vm, secret, Some(&image));
        let upload = &mut InitialUpload::default();
        let setup = Setup { image: Some(&image), upload, require_journal: true };
        let adopted = self.adopt_guest(supervisor, assignment, link, setup).await;
        Ok(adopted.map_err(|error| error.failure.reason))
    }

    /// Waits for a limited time until these services run, so that a command finds them and their
    /// variables as it did before the sleep.
    pub(crate) async fn wait_for_services(&self, services: &[SandboxId]) {
        let poll = Poll::new(SERVICES_TIMEOUT, SERVICES_POLL_INTERVAL);
        loop {
            let all_run = services.iter().all(|service| self.gates.enter_running(*service).is_ok());
            if all_run || !poll.pause_with(sleep).await {
                return;
            }
        }
    }
}

/// Freezes a guest's workload, and has the guest hand over its cached writes and its events.
async fn quiesce(guest: &Guest) -> Result<(), SleepError> {
    let frozen = tokio::select! {
        frozen = guest.freeze(ForkId::from_bytes(random()?)) => frozen,
        exit = guest.vm.wait_exit() => Err(exit.to_string()),
    };
    frozen.map_err(SleepError::Freeze)?;
    if !guest.flush().await {
        return Err(SleepError::Flush);
    }
    guest.catch_up_on_events().await;
    // This request confirms those events, which the guest would otherwise send again after its wake.
    guest.catch_up_on_events().await;
    Ok(())
}

async fn save(guest: &Guest, plan: &Plan<'_>) -> Result<(), SleepError> {
    let vm = &guest.vm;
    let saved = plan.image.saved();
    let paused = timeout(PAUSE_TIMEOUT, vm.pause()).await;
    paused.map_err(|_| SleepError::TimedOut("pausing its VM"))??;
    let bound = SAVE_TIMEOUT + extra_time::to_transfer_memory(plan.memory_mib);
    let written = timeout(bound, plan.driver.save(vm, &saved)).await;
    written.map_err(|_| SleepError::TimedOut("writing it"))??;
    Ok(plan.driver.compact(&saved).await?)
}

/// Connects to a resumed guest, and gives it the time and fresh entropy. Its workload stays frozen.
async fn greet(vm: &Vm, secret: [u8; 32], bound: Duration) -> Result<GuestLink, GuestLinkError> {
    let mut link = GuestLink::connect(vm, secret, bound).await?;
    if !link.hello.configured {
        return Err(GuestLinkError::BeganAnew);
    }
    // It has no marker: the guest would take its current one for the start of a new session.
    let wake =
        Become { entropy: random::<64>()?.to_vec(), unix_ns: unix_ns(), ..Become::default() };
    let command = GuestCommand { command: Some(Command::Become(wake)) };
    link.control.commands.send_message(FrameKind::Command, &command).await?;
    Ok(link)
}

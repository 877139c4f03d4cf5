//! Starts or adopts a sandbox's VM, configures its guest and hands it to a supervisor.
//!
//! A start tries a start snapshot, a ready guest, a template, and then a cold boot. A clone starts from
//! its fork snapshot instead, a hibernated sandbox from its memory image, and a sandbox with GPUs
//! always boots.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use towline_node_core::{Assignment, Failure, Input, ReadyKind, Run};
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{Desired, GuestCommand, SetClock, Thaw, WarmUp, guest_command};
use towline_telemetry::trace::Span;

use super::gpus::GPU_START_TIMEOUT;
use super::pause::{VMM_COMMAND_TIMEOUT, failure_reason};
use super::repair::StartError;
use super::{EffectExecutor, kill_and_wait};
use crate::crashes;
use crate::error::{chain, permanent, transient};
use crate::guest::restarting;
use crate::guest::siblings::Siblings;
use crate::guest::{GuestServices, GuestSupervisor, supervise};
use crate::host::boot_id;
use crate::image::Image;
use crate::sandbox::guest_config::{guest_configure, random, unix_ns};
use crate::sandbox::ready::ReadyGuest;
use crate::sandbox::upload::InitialUpload;
use crate::sandbox::warm_up;
use crate::store::State;
use crate::usage::Probe;
use crate::vm::guest_link::GuestLink;
use crate::vm::{BootFiles, Hypervisor, Vm, VmSpec};

/// Timeout from spawn to hello. It is shorter than the core's, so that the failure has a precise
/// reason.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout from spawn to hello for a restored guest. That normally takes a fraction of a second;
/// otherwise a boot is the better choice.
const WARM_HELLO_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the guest to set up its disks and mounts.
pub(super) const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for reconnecting to a busy guest after a restart. It is shorter than the core's.
pub(super) const ADOPT_TIMEOUT: Duration = Duration::from_secs(240);

/// The releases whose guest agents can neither flush their disks nor hibernate.
const OUTDATED_AGENTS: [&str; 2] = ["0.1.", "0.2."];

/// The state of a guest's hello.
pub(super) enum Greeting {
    /// It is expected within this time.
    Within(Duration),
    /// It has arrived on this link.
    Done(Box<GuestLink>),
}

/// The inputs for a guest that turns out to be unconfigured.
pub(super) struct Setup<'a> {
    pub(super) image: Option<&'a Image>,
    pub(super) upload: &'a mut InitialUpload,
    pub(super) require_journal: bool,
}

/// The way a VM was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartedBy {
    Boot,
    Template,
    /// Taken from the pool of ready guests.
    Ready,
    /// Cloned from a fork snapshot.
    Fork,
    /// Cloned from the start snapshot of its E2B template.
    Snapshot,
    /// Resumed from its own memory image.
    Memory,
    /// Started by an earlier node agent, in an unknown way.
    Adopted,
}

impl StartedBy {
    /// Returns the value for `Observed.start`.
    fn as_str(self) -> &'static str {
        match self {
            Self::Boot => "cold",
            Self::Template => "warm",
            Self::Ready => "ready",
            Self::Fork => "fork",
            Self::Snapshot => "snapshot",
            Self::Memory => "resumed",
            Self::Adopted => "",
        }
    }
}

impl EffectExecutor {
    /// Executes `Effect::StartVm`.
    pub async fn start(self: Arc<Self>, run: Run, assignment: Assignment) {
        let began = Instant::now();
        let step = self.traces.step("sandbox start", assignment.sandbox);
        let start = async {
            match self.wake(run, &assignment).await? {
                Some(by) => Ok(by),
                None => self.start_or_repair(run, &assignment).await,
            }
        };
        let result = step.instrument(start).await;
        let outcome = match &result {
            Ok(by) => by.as_str(),
            Err(failure) => {
                step.set_error(&failure.reason);
                "failed"
            }
        };
        self.starts.count(outcome, began.elapsed());
        if assignment.sleep.memory_id != 0 {
            self.hibernations.wakes.count(outcome, began.elapsed());
        }
        drop(step);
        self.started(run, &assignment, result).await;
    }

    /// Executes `Effect::AdoptVm`.
    pub async fn adopt(self: Arc<Self>, run: Run, assignment: Assignment) {
        self.wait_for_snapshot(run, assignment.sandbox).await;
        if assignment.desired == Desired::Paused {
            return self.adopt_paused(run, assignment.sandbox).await;
        }
        let result = self.adopt_vm(run, &assignment).await;
        self.started(run, &assignment, result).await;
    }

    async fn started(&self, run: Run, assignment: &Assignment, result: Result<StartedBy, Failure>) {
        let sandbox = assignment.sandbox;
        let result = result.and_then(|by| Ok((by, self.driver(assignment)?)));
        let input = match result {
            Ok((by, driver)) => {
                tracing::info!(%sandbox, run, by = by.as_str(), "vm started");
                let capabilities = driver.capabilities();
                let driver = capabilities.driver.to_owned();
                let isolation = capabilities.isolation().to_owned();
                Input::VmStarted { sandbox, run, driver, isolation, start: by.as_str().into() }
            }
            Err(failure) => {
                tracing::warn!(%sandbox, run, reason = failure.reason, "vm failed");
                Input::VmFailed { sandbox, run, failure }
            }
        };
        self.notify(input).await;
    }

    /// Starts the VM. With `require_journal`, its guest refuses a disk that could have a journal.
    pub(super) async fn start_vm(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
        require_journal: bool,
    ) -> Result<StartedBy, StartError> {
        let secret = random::<32>().map_err(|error| transient(&error))?;
        // A sandbox that has started before may have data on its disk, so it cannot take a ready
        // guest.
        let first = !assignment.ran && self.store.sandbox(assignment.sandbox).state().is_none();
        self.access.of(assignment.sandbox).start(assignment).await?;
        let (image, spec) = self.spec(assignment, Some(secret)).await?;
        let driver = self.driver(assignment)?;
        self.record_start(assignment, driver.as_ref(), first);
        let memory = self.ready.wait_for_memory().await;
        memory.map_err(|reason| Failure { reason, transient: true })?;
        if let Some(fork) = assignment.pending_fork() {
            let snapshot = self.forks.open(fork.id, driver.as_ref())?;
            // The node's kernel may have been updated since the source started.
            let files = driver.boot_files().map(|new| BootFiles::read(&snapshot.boot_files(), new));
            let with_files = files.and_then(|files| driver.with_boot_files(&files));
            let driver = with_files.as_deref().unwrap_or(driver.as_ref());
            self.record_boot_files(assignment.sandbox, driver)?;
            let part = Span::child_of_current("boot");
            let vm = driver.start_copy(&spec, &snapshot.saved()).await;
            drop(part);
            let vm = Arc::new(vm.map_err(|error| transient(&error))?);
            let vm = self.started_vm(assignment.sandbox, vm);
            let supervisor = self.supervisor(run, assignment, &vm, secret, Some(&image));
            self.adopt_clone(supervisor, assignment, (fork.id, &snapshot), None).await?;
            return Ok(StartedBy::Fork);
        }
        self.record_boot_files(assignment.sandbox, driver.as_ref())?;
        // Check the size before starting a VM: oversized settings would fail every attempt.
        guest_configure(assignment, &image, secret)
            .map_err(|error| permanent(error.to_string()))?;
        if first && self.start_from_snapshot(run, assignment, (&image, &spec), secret).await? {
            return Ok(StartedBy::Snapshot);
        }
        // An upload goes into the disk with which the VM starts, and a ready guest brings its own.
        let begin_upload = || match first {
            true => self.begin_upload(assignment, &image),
            false => InitialUpload::default(),
        };
        if !assignment.gpus.is_empty() {
            let mut upload = begin_upload();
            let gpus = self.assign_gpus(assignment).await?;
            self.finish_upload_before_spawn(driver.as_ref(), assignment, &mut upload).await?;
            let part = Span::child_of_current("boot");
            let vm = driver.boot_with_gpus(&spec, &gpus.devices).await;
            drop(part);
            let vm = Arc::new(vm.map_err(|error| transient(&error))?);
            let vm = self.started_vm(assignment.sandbox, vm);
            let supervisor = self.supervisor(run, assignment, &vm, secret, Some(&image));
            let guest = Greeting::Within(GPU_START_TIMEOUT);
            let setup = Setup { image: Some(&image), upload: &mut upload, require_journal };
            self.adopt_guest(supervisor, assignment, guest, setup).await?;
            return Ok(StartedBy::Boot);
        }
        let mut upload = None;
        // A ready guest's disk is one empty file system.
        let is_plain = assignment.spec.docker.is_none() && assignment.spec.disk_mounts().is_empty();
        if driver.capabilities().snapshot && self.warm && is_plain && !assignment.brings_disk() {
            let kind = ready_kind(assignment, &spec);
            let ready = if first { self.ready.claim(&kind) } else { None };
            self.ready.started(kind);
            if let Some(ready) = ready {
                let upload = upload.insert(InitialUpload::default());
                match self.take_ready(run, assignment, &image, ready, upload).await {
                    Ok(()) => return Ok(StartedBy::Ready),
                    Err(Failure { reason, .. }) => {
                        let sandbox = assignment.sandbox;
                        tracing::warn!(%sandbox, reason, "ready guest failed, starting another");
                        self.persist_state(assignment, secret).await?;
                    }
                }
            }
        }
        let mut upload = upload.unwrap_or_else(begin_upload);
        self.finish_upload_before_spawn(driver.as_ref(), assignment, &mut upload).await?;
        let mut adopt_guest = async |vm, bound| {
            let vm = self.started_vm(assignment.sandbox, Arc::new(vm));
            let supervisor = self.supervisor(run, assignment, &vm, secret, Some(&image));
            let guest = Greeting::Within(bound);
            let setup = Setup { image: Some(&image), upload: &mut upload, require_journal };
            self.adopt_guest(supervisor, assignment, guest, setup).await
        };
        let mut not_warm = false;
        if let Some(vm) = self.restore(driver.as_ref(), &spec).await {
            match adopt_guest(vm, WARM_HELLO_TIMEOUT).await {
                Ok(()) => return Ok(StartedBy::Template),
                Err(error) => {
                    let sandbox = assignment.sandbox;
                    let reason = error.unless_disk()?;
                    tracing::warn!(%sandbox, reason, "restored guest failed, booting instead");
                    not_warm = true;
                }
            }
        }
        let part = Span::child_of_current("boot");
        let vm = driver.boot(&spec).await.map_err(|error| transient(&error))?;
        drop(part);
        // If the cold boot fails too, the fault is the sandbox's and not the template's.
        adopt_guest(vm, HELLO_TIMEOUT).await?;
        if not_warm {
            driver.drop_template(spec.shape());
        }
        if driver.capabilities().snapshot {
            self.templates.request(spec.shape());
        }
        Ok(StartedBy::Boot)
    }

    /// Adds a start to the sandbox's history.
    fn record_start(&self, assignment: &Assignment, driver: &dyn Hypervisor, first: bool) {
        let capabilities = driver.capabilities();
        let fork = assignment.pending_fork();
        let start = crate::history::Start {
            sandbox: assignment.sandbox.to_string(),
            forked_from: fork.map(|fork| fork.source.to_string()),
            vmm: (capabilities.driver.to_owned(), capabilities.version.clone()),
            kernel: driver.kernel_release().map(str::to_owned),
            boot_id: crate::host::boot_id(),
        };
        self.access.of(assignment.sandbox).history.started(first && fork.is_none(), start);
    }

    /// Records the kernel with which a sandbox is about to start, for its clones.
    fn record_boot_files(
        &self,
        sandbox: SandboxId,
        driver: &dyn Hypervisor,
    ) -> Result<(), Failure> {
        let Some(files) = driver.boot_files() else { return Ok(()) };
        files.write(&self.store.sandbox(sandbox).boot_files()).map_err(|error| transient(&error))
    }

    /// Restores a VM from the template of its shape, if a usable one exists.
    async fn restore(&self, driver: &dyn Hypervisor, spec: &VmSpec) -> Option<Vm> {
        if !self.warm {
            return None;
        }
        let _part = Span::child_of_current("restore");
        driver.restore(spec).await.unwrap_or_else(|error| {
            tracing::warn!(reason = chain(&error), "template not used");
            None
        })
    }

    /// Assigns a ready guest to a sandbox that has never run, and begins its upload. Kills the VM on
    /// failure.
    async fn take_ready(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
        image: &Image,
        ready: ReadyGuest,
        upload: &mut InitialUpload,
    ) -> Result<(), Failure> {
        let dir = self.store.sandbox(assignment.sandbox);
        let secret = ready.secret;
        // Persist the secret first: after a restart the node agent needs it to adopt the VM.
        self.persist_state(assignment, secret).await?;
        let taken = dir.take(&ready.folder);
        let (vm, link) = ready.take();
        if let Err(error) = taken {
            kill_and_wait(&vm).await;
            return Err(transient(&error));
        }
        let vm = self.started_vm(assignment.sandbox, vm);
        let supervisor = self.supervisor(run, assignment, &vm, secret, Some(image));
        *upload = self.begin_upload(assignment, image);
        let guest = Greeting::Done(Box::new(link));
        let setup = Setup { image: Some(image), upload, require_journal: true };
        self.adopt_guest(supervisor, assignment, guest, setup).await.map_err(|error| error.failure)
    }

    pub(super) fn started_vm(&self, sandbox: SandboxId, vm: Arc<Vm>) -> Arc<Vm> {
        self.vms.lock().unwrap_or_else(PoisonError::into_inner).insert(sandbox, Arc::clone(&vm));
        vm
    }

    pub(super) async fn adopt_vm(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
    ) -> Result<StartedBy, Failure> {
        let dir = self.store.sandbox(assignment.sandbox);
        let found = self.hypervisors.adopt(&dir.vm()).map_err(|error| transient(&error))?;
        let Some(vm) = found.map(Arc::new) else {
            return Err(permanent("the VM ended before it could be adopted".into()));
        };
        // An earlier node agent may have died while the VM was halted for a pause or a snapshot.
        vm.open_link_ahead().await;
        match timeout(VMM_COMMAND_TIMEOUT, vm.resume()).await {
            Ok(Ok(was_halted)) if was_halted => {
                tracing::info!(sandbox = %assignment.sandbox, "resumed a halted vm");
            }
            Ok(Ok(_)) => {}
            failed => {
                kill_and_wait(&vm).await;
                return Err(permanent(format!(
                    "the VMM does not accept commands: {}",
                    failure_reason(failed)
                )));
            }
        }
        let secret = dir.state().and_then(|state| state.resync_marker.try_into().ok());
        let Some(secret) = secret else {
            kill_and_wait(&vm).await;
            return Err(permanent("the VM's secret was lost, so its guest is unreachable".into()));
        };
        self.access.of(assignment.sandbox).adopt(assignment).await;
        // A running guest already has its layer disks. Only a local image still needs serving.
        let image = match self.spec(assignment, None).await {
            Ok((image, _)) => Some(image),
            Err(Failure { reason, .. }) => {
                tracing::error!(sandbox = %assignment.sandbox, reason, "image unavailable");
                None
            }
        };
        let supervisor = self.supervisor(run, assignment, &vm, secret, image.as_ref());
        self.guests.usage.adopted(assignment.sandbox);
        let guest = Greeting::Within(ADOPT_TIMEOUT);
        let mut upload = InitialUpload::default();
        let setup = Setup { image: image.as_ref(), upload: &mut upload, require_journal: true };
        let adopted = self.adopt_guest(supervisor, assignment, guest, setup).await;
        adopted.map_err(|error| error.failure)?;
        Ok(StartedBy::Adopted)
    }

    pub(super) fn supervisor(
        &self,
        run: Run,
        assignment: &Assignment,
        vm: &Arc<Vm>,
        secret: [u8; 32],
        image: Option<&Image>,
    ) -> GuestSupervisor {
        let sandbox = assignment.sandbox;
        let probe = Probe {
            vm: Arc::downgrade(vm),
            network: Arc::clone(&self.access.of(sandbox).egress),
            disk: self.store.sandbox(sandbox).upper(),
        };
        self.guests.usage.track(assignment, probe);
        let egress = self.egress.with_access(
            sandbox,
            &assignment.spec.name,
            self.access.of(sandbox),
            self.feeds.of(sandbox),
            Arc::clone(&self.gates),
        );
        GuestSupervisor {
            sandbox,
            run,
            vm: Arc::clone(vm),
            secret,
            served: Arc::new(GuestServices {
                local: image.and_then(|image| image.local.clone()),
                notices: watch::Sender::default(),
                siblings: Siblings::new(&self.guests, &egress, &assignment.spec),
                telemetry: crate::feed::otlp::Receiver::new(self.feeds.of(sandbox)),
                egress,
            }),
            service: assignment.spec.service.clone(),
            log: self.store.sandbox(sandbox).log(),
            inputs: self.inputs.clone(),
            frozen: watch::Sender::default(),
        }
    }

    /// Returns the sandbox's image and VM spec. Before a start, also persists the state that an
    /// adoption needs.
    pub(super) async fn spec(
        self: &Arc<Self>,
        assignment: &Assignment,
        starting: Option<[u8; 32]>,
    ) -> Result<(Image, VmSpec), Failure> {
        let executor = Arc::clone(self);
        let assignment = assignment.clone();
        let work = crashes::spawn_blocking(move || {
            let dir = executor.store.sandbox(assignment.sandbox);
            let image = executor.images.prepare(&assignment, &dir, &mut |_| {})?;
            if let Some(secret) = starting {
                let state = state(&assignment, secret);
                let kept = match dir.state() {
                    None => dir.set_first_state(&state),
                    Some(_) => dir.set_state(&state),
                };
                kept.map_err(|error| transient(&error))?;
                crate::vm::disks::list_named(&dir.vm(), &assignment.spec)
                    .map_err(|error| transient(&error))?;
            }
            let shape = assignment.spec.shape.unwrap_or_default();
            let spec = VmSpec {
                cpus: shape.cpus,
                memory_mib: shape.memory_mib,
                processes_max: shape.processes_max,
                layers: image.layers.clone(),
                upper: Some(dir.upper()),
                dir: dir.vm(),
                console: executor.console,
            };
            Ok((image, spec))
        });
        work.await.unwrap_or_else(|error| Err(permanent(format!("the start task failed: {error}"))))
    }

    /// Changes the secret of a first start, which an adoption needs.
    async fn persist_state(
        &self,
        assignment: &Assignment,
        secret: [u8; 32],
    ) -> Result<(), Failure> {
        let dir = self.store.sandbox(assignment.sandbox);
        let state = state(assignment, secret);
        let kept = tokio::task::spawn_blocking(move || dir.set_first_state(&state)).await;
        let kept = kept.map_err(|error| {
            permanent(format!("could not persist the sandbox's state: {error}"))
        })?;
        kept.map_err(|error| transient(&error))
    }

    /// Connects to the guest, configures it if necessary and starts its supervisor. Kills the VM on
    /// failure.
    pub(super) async fn adopt_guest(
        &self,
        supervisor: GuestSupervisor,
        assignment: &Assignment,
        greeting: Greeting,
        setup: Setup<'_>,
    ) -> Result<(), StartError> {
        let _part = Span::child_of_current("guest");
        let vm = Arc::clone(&supervisor.vm);
        let handshake = async {
            let mut link = match greeting {
                Greeting::Done(link) => *link,
                Greeting::Within(bound) => GuestLink::connect(&vm, supervisor.secret, bound)
                    .await
                    .map_err(|error| transient(&error))?,
            };
            let hello = &link.hello;
            tracing::debug!(
                sandbox = %supervisor.sandbox, kernel = hello.kernel_release,
                agent = hello.agent_version, configured = hello.configured, "guest said hello",
            );
            let mut opened = JoinSet::new();
            if link.hello.configured {
                if OUTDATED_AGENTS.iter().any(|it| link.hello.agent_version.starts_with(it)) {
                    let sandbox = supervisor.sandbox;
                    self.notify(Input::GuestOutdated { sandbox, run: supervisor.run }).await;
                }
                // The guest may have been paused for a long time, so set its clock.
                let clock = guest_command::Command::SetClock(SetClock { unix_ns: unix_ns() });
                let thaw = guest_command::Command::Thaw(Thaw {});
                let thaw = link.hello.frozen.then_some(thaw);
                for command in [Some(clock), thaw].into_iter().flatten() {
                    let command = GuestCommand { command: Some(command) };
                    let sent = link.control.commands.send_message(FrameKind::Command, &command);
                    sent.await.map_err(|error| transient(&error))?;
                }
            } else {
                opened = self.configure_guest(&supervisor, &mut link, assignment, setup).await?;
            }
            Ok::<_, StartError>((link, opened))
        };
        let result = handshake.await;
        self.supervise_or_kill(supervisor, result).await?;
        self.watch_gpus(assignment);
        Ok(())
    }

    /// Configures a guest, and returns the streams that it has opened meanwhile.
    async fn configure_guest(
        &self,
        supervisor: &GuestSupervisor,
        link: &mut GuestLink,
        assignment: &Assignment,
        Setup { image, upload, require_journal }: Setup<'_>,
    ) -> Result<JoinSet<()>, StartError> {
        let image = image.ok_or_else(|| permanent("it has no image".into()))?;
        let driver = self.driver(assignment)?.as_ref();
        if upload.is_running() && warm_up::pays(driver) && assignment.gpus.is_empty() {
            let mounted = warm_up::run(link, &supervisor.vm, WarmUp::Layers, image.layers.len());
            mounted.await.map_err(|error| transient(&error))?;
        }
        self.finish_upload(assignment, upload).await?;
        let mut configure = guest_configure(assignment, image, supervisor.secret)
            .map_err(|error| transient(&error))?;
        configure.folder_index = upload.take_index();
        supervisor.served.egress.access().add_trust(&mut configure);
        configure.gpus = self.guest_gpus(assignment)?;
        let dir = self.store.sandbox(assignment.sandbox);
        let repair_notice = dir.repair_notice();
        configure.disk_was_repaired = repair_notice.is_some();
        configure.require_journal = require_journal;
        restarting::add_to(&mut configure, &dir.log());
        let is_slow = configure.gpus.is_some()
            || configure.folder_from_image
            || !configure.disks.is_empty()
            || !configure.foreign_checkpoint.is_empty()
            || !configure.folder_index.is_empty();
        let bound = if is_slow { GPU_START_TIMEOUT } else { CONFIGURE_TIMEOUT };
        let opened = supervisor.configure(link, &configure, bound).await?;
        if let Some(notice) = repair_notice {
            supervisor.served.notices.send_modify(|warning| {
                *warning = if warning.is_empty() { notice } else { format!("{notice}; {warning}") };
            });
            dir.set_repair_notice(None).map_err(|error| transient(&error))?;
        }
        Ok(opened)
    }

    /// Starts the supervisor if the handshake succeeded, and otherwise kills the VM.
    pub(super) async fn supervise_or_kill<E>(
        &self,
        supervisor: GuestSupervisor,
        result: Result<(GuestLink, JoinSet<()>), E>,
    ) -> Result<(), E> {
        match result {
            Ok((link, opened)) => {
                supervise(&self.guests, supervisor, link, opened);
                Ok(())
            }
            Err(failure) => {
                kill_and_wait(&supervisor.vm).await;
                Err(failure)
            }
        }
    }
}

/// Returns the state to persist for a start.
fn state(assignment: &Assignment, secret: [u8; 32]) -> State {
    State {
        resync_marker: secret.to_vec(),
        boot_id: boot_id(),
        epoch: assignment.epoch,
        generation: assignment.generation,
    }
}

/// Returns the kind of ready guest that this sandbox can use.
fn ready_kind(assignment: &Assignment, spec: &VmSpec) -> ReadyKind {
    ReadyKind {
        layers: spec.layers.clone(),
        cpus: spec.cpus,
        memory_mib: spec.memory_mib,
        disk_mib: assignment.spec.shape.unwrap_or_default().disk_mib,
    }
}

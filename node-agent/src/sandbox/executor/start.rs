//! Starts or adopts a sandbox's VM, configures its guest and hands it to a supervisor.
//!
//! A start tries a ready guest, then a template, then a cold boot. A clone starts from its fork
//! snapshot instead.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use towline_link::trace::Step;
use towline_node_core::{Assignment, Failure, Input, ReadyKind, Run};
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{Desired, GuestCommand, SetClock, Thaw, guest_command};

use super::pause::{VMM_COMMAND_TIMEOUT, failure_reason};
use super::{EffectExecutor, kill_and_wait};
use crate::crashes;
use crate::egress::policy::Policy;
use crate::error::{chain, permanent, transient};
use crate::guest::{GuestServices, GuestSupervisor, supervise};
use crate::host::boot_id;
use crate::image::Image;
use crate::sandbox::guest_config::{guest_configure, random, unix_ns};
use crate::sandbox::ready::ReadyGuest;
use crate::store::State;
use crate::vm::guest_link::GuestLink;
use crate::vm::{Hypervisor, Vm, VmSpec};

/// From spawn to hello: shorter than the core's bound, so that the reason is the exact one.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(150);
/// From spawn to hello of a restored guest: it takes a fraction of a second, and where it does not,
/// booting is better.
const WARM_HELLO_TIMEOUT: Duration = Duration::from_secs(15);
/// Disks and mounts inside the guest.
pub(super) const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(60);
/// A busy guest of a restarted node agent: shorter than the core's bound, as above.
pub(super) const ADOPT_TIMEOUT: Duration = Duration::from_secs(240);

/// How a VM came to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartedBy {
    Boot,
    Template,
    /// It waited already.
    Ready,
    /// As a copy of another one.
    Fork,
    /// An earlier node agent started it, and nobody knows how.
    Adopted,
}

impl StartedBy {
    /// As `Observed.start` says it.
    fn as_str(self) -> &'static str {
        match self {
            Self::Boot => "cold",
            Self::Template => "warm",
            Self::Ready => "ready",
            Self::Fork => "fork",
            Self::Adopted => "",
        }
    }
}

impl EffectExecutor {
    /// `Effect::StartVm`.
    pub async fn start(self: Arc<Self>, run: Run, assignment: Assignment) {
        let began = Instant::now();
        let step = self.traces.step("sandbox start", assignment.sandbox);
        let result = step.of(self.start_vm(run, &assignment)).await;
        let outcome = match &result {
            Ok(by) => by.as_str(),
            Err(failure) => {
                step.failed(&failure.reason);
                "failed"
            }
        };
        self.starts.count(outcome, began.elapsed());
        drop(step);
        self.started(run, &assignment, result).await;
    }

    /// `Effect::AdoptVm`.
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

    async fn start_vm(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
    ) -> Result<StartedBy, Failure> {
        let secret = random::<32>().map_err(|error| transient(&error))?;
        // Of one that was started before, its disk may hold something.
        let first = !assignment.ran && self.store.sandbox(assignment.sandbox).state().is_none();
        let (image, spec) = self.spec(assignment, Some(secret)).await?;
        let driver = self.driver(assignment)?;
        let memory = self.ready.wait_for_memory().await;
        memory.map_err(|reason| Failure { reason, transient: true })?;
        if let Some(fork) = assignment.copies() {
            let snapshot = self.forks.open(fork.id, driver.as_ref())?;
            let part = Step::here("boot");
            let vm = driver.start_copy(&spec, &snapshot.saved()).await;
            drop(part);
            let vm = Arc::new(vm.map_err(|error| transient(&error))?);
            let vm = self.started_vm(assignment.sandbox, vm);
            let supervisor = self.supervisor(run, assignment, &vm, secret, Some(&image));
            self.adopt_clone(supervisor, assignment, fork.id, &snapshot).await?;
            return Ok(StartedBy::Fork);
        }
        // Before a VM is started: settings that are too large stay so on every try.
        guest_configure(assignment, &image, secret)
            .map_err(|error| permanent(error.to_string()))?;
        if driver.capabilities().snapshot && self.warm {
            let kind = ready_kind(assignment, &spec);
            let ready = if first { self.ready.claim(&kind) } else { None };
            self.ready.started(kind);
            if let Some(ready) = ready {
                match self.take_ready(run, assignment, &image, ready).await {
                    Ok(()) => return Ok(StartedBy::Ready),
                    Err(Failure { reason, .. }) => {
                        let sandbox = assignment.sandbox;
                        tracing::warn!(%sandbox, reason, "ready guest fails, another is started");
                        self.persist_state(assignment, secret).await?;
                    }
                }
            }
        }
        let adopt_guest = async |vm, bound| {
            let vm = self.started_vm(assignment.sandbox, Arc::new(vm));
            let supervisor = self.supervisor(run, assignment, &vm, secret, Some(&image));
            self.adopt_guest(supervisor, assignment, Some(&image), bound, None).await
        };
        let mut not_warm = false;
        if let Some(vm) = self.restore(driver.as_ref(), &spec).await {
            match adopt_guest(vm, WARM_HELLO_TIMEOUT).await {
                Ok(()) => return Ok(StartedBy::Template),
                Err(Failure { reason, .. }) => {
                    let sandbox = assignment.sandbox;
                    tracing::warn!(%sandbox, reason, "restored guest fails, it is booted instead");
                    not_warm = true;
                }
            }
        }
        let part = Step::here("boot");
        let vm = driver.boot(&spec).await.map_err(|error| transient(&error))?;
        drop(part);
        // What fails in both ways is the sandbox's own fault.
        adopt_guest(vm, HELLO_TIMEOUT).await?;
        if not_warm {
            driver.drop_template(spec.shape());
        }
        if driver.capabilities().snapshot {
            self.templates.request(spec.shape());
        }
        Ok(StartedBy::Boot)
    }

    /// A VM from the template of its shape, if there is one that can be used.
    async fn restore(&self, driver: &dyn Hypervisor, spec: &VmSpec) -> Option<Vm> {
        if !self.warm {
            return None;
        }
        let _part = Step::here("restore");
        driver.restore(spec).await.unwrap_or_else(|error| {
            tracing::warn!(reason = chain(&error), "template not used");
            None
        })
    }

    /// Gives a sandbox that has not run yet a guest that was ready. On failure nothing of it lives.
    async fn take_ready(
        self: &Arc<Self>,
        run: Run,
        assignment: &Assignment,
        image: &Image,
        ready: ReadyGuest,
    ) -> Result<(), Failure> {
        let (dir, secret) = (self.store.sandbox(assignment.sandbox), ready.secret);
        // The secret first: a node agent that comes back needs it for whatever it finds.
        self.persist_state(assignment, secret).await?;
        let taken = dir.take(&ready.folder);
        let (vm, link) = ready.take();
        if let Err(error) = taken {
            kill_and_wait(&vm).await;
            return Err(transient(&error));
        }
        let vm = self.started_vm(assignment.sandbox, vm);
        let supervisor = self.supervisor(run, assignment, &vm, secret, Some(image));
        self.adopt_guest(supervisor, assignment, Some(image), CONFIGURE_TIMEOUT, Some(link)).await
    }

    fn started_vm(&self, sandbox: SandboxId, vm: Arc<Vm>) -> Arc<Vm> {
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
            return Err(permanent("the VM ended before it could be taken up again".into()));
        };
        // An earlier node agent may have died while it was halted, to be paused or saved.
        vm.open_link_ahead().await;
        match timeout(VMM_COMMAND_TIMEOUT, vm.resume()).await {
            Ok(Ok(was_halted)) if was_halted => {
                tracing::info!(sandbox = %assignment.sandbox, "vm was halted, it goes on");
            }
            Ok(Ok(_)) => {}
            failed => {
                kill_and_wait(&vm).await;
                return Err(permanent(format!(
                    "the VM takes no orders: {}",
                    failure_reason(failed)
                )));
            }
        }
        let secret = dir.state().and_then(|state| state.resync_marker.try_into().ok());
        let Some(secret) = secret else {
            kill_and_wait(&vm).await;
            return Err(permanent(
                "the VM's secret was lost, so that nobody can talk to it".into(),
            ));
        };
        // A running guest has its image; only a local one is still served from here.
        let image = match self.spec(assignment, None).await {
            Ok((image, _)) => Some(image),
            Err(Failure { reason, .. }) => {
                tracing::error!(sandbox = %assignment.sandbox, reason, "image out of reach");
                None
            }
        };
        let supervisor = self.supervisor(run, assignment, &vm, secret, image.as_ref());
        self.adopt_guest(supervisor, assignment, image.as_ref(), ADOPT_TIMEOUT, None).await?;
        Ok(StartedBy::Adopted)
    }

    fn supervisor(
        &self,
        run: Run,
        assignment: &Assignment,
        vm: &Arc<Vm>,
        secret: [u8; 32],
        image: Option<&Image>,
    ) -> GuestSupervisor {
        let sandbox = assignment.sandbox;
        let egress = self.egress.for_sandbox(
            sandbox,
            Policy::from_spec(&assignment.spec.policy),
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
                egress,
            }),
            inputs: self.inputs.clone(),
            frozen: watch::Sender::default(),
        }
    }

    /// Looks the image up and, before a start, keeps the state that an adoption needs.
    async fn spec(
        self: &Arc<Self>,
        assignment: &Assignment,
        starting: Option<[u8; 32]>,
    ) -> Result<(Image, VmSpec), Failure> {
        let (executor, assignment) = (Arc::clone(self), assignment.clone());
        let work = crashes::spawn_blocking(move || {
            let dir = executor.store.sandbox(assignment.sandbox);
            let image = executor.images.prepare(&assignment, &dir, &mut |_| {})?;
            if let Some(secret) = starting {
                let state = state(&assignment, secret);
                dir.set_state(&state).map_err(|error| transient(&error))?;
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
        work.await.unwrap_or_else(|error| Err(permanent(format!("starting it broke: {error}"))))
    }

    /// Keeps the state that an adoption needs.
    async fn persist_state(
        &self,
        assignment: &Assignment,
        secret: [u8; 32],
    ) -> Result<(), Failure> {
        let (dir, state) = (self.store.sandbox(assignment.sandbox), state(assignment, secret));
        let kept = tokio::task::spawn_blocking(move || dir.set_state(&state)).await;
        let kept = kept.map_err(|error| permanent(format!("keeping its state broke: {error}")))?;
        kept.map_err(|error| transient(&error))
    }

    /// Waits for the guest, unless it has been greeted, configures it if it was not, and has it attended
    /// to. On failure nothing of the VM lives.
    async fn adopt_guest(
        &self,
        supervisor: GuestSupervisor,
        assignment: &Assignment,
        image: Option<&Image>,
        bound: Duration,
        greeted: Option<GuestLink>,
    ) -> Result<(), Failure> {
        let _part = Step::here("guest");
        let vm = Arc::clone(&supervisor.vm);
        let handshake = async {
            let mut link = match greeted {
                Some(link) => link,
                None => GuestLink::connect(&vm, supervisor.secret, bound)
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
                // It may have been halted for long.
                let clock = guest_command::Command::SetClock(SetClock { unix_ns: unix_ns() });
                let thaw = guest_command::Command::Thaw(Thaw {});
                let thaw = link.hello.frozen.then_some(thaw);
                for command in [Some(clock), thaw].into_iter().flatten() {
                    let command = GuestCommand { command: Some(command) };
                    let sent = link.control.commands.send_message(FrameKind::Command, &command);
                    sent.await.map_err(|error| transient(&error))?;
                }
            } else {
                let image = image.ok_or_else(|| permanent("it has no image".into()))?;
                let configure = guest_configure(assignment, image, supervisor.secret)
                    .map_err(|error| transient(&error))?;
                let configured = supervisor.configure(&mut link, &configure, CONFIGURE_TIMEOUT);
                opened = configured.await.map_err(|error| transient(&error))?;
            }
            Ok((link, opened))
        };
        let result = handshake.await;
        self.supervise_or_kill(supervisor, result).await
    }

    /// Has a guest attended to that was talked to; of one that was not, nothing lives afterwards.
    pub(super) async fn supervise_or_kill(
        &self,
        supervisor: GuestSupervisor,
        result: Result<(GuestLink, JoinSet<()>), Failure>,
    ) -> Result<(), Failure> {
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

/// What is kept of a start.
fn state(assignment: &Assignment, secret: [u8; 32]) -> State {
    State {
        resync_marker: secret.to_vec(),
        boot_id: boot_id(),
        epoch: assignment.epoch,
        generation: assignment.generation,
    }
}

/// What a guest must be ready for to become this sandbox's.
fn ready_kind(assignment: &Assignment, spec: &VmSpec) -> ReadyKind {
    ReadyKind {
        layers: spec.layers.clone(),
        cpus: spec.cpus,
        memory_mib: spec.memory_mib,
        disk_mib: assignment.spec.shape.unwrap_or_default().disk_mib,
    }
}

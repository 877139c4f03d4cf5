//! Has copies made of running sandboxes: a moment is saved (`forks`), a VM is started from it, and its
//! guest becomes another sandbox before anybody is let in.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use towline_link::trace::Step;
use towline_node_core::{Assignment, Failure, Input, Run};
use towline_proto::ids::{ForkId, SandboxId};

use super::EffectExecutor;
use super::pause::VMM_COMMAND_TIMEOUT;
use super::start::{ADOPT_TIMEOUT, CONFIGURE_TIMEOUT, HELLO_TIMEOUT};
use crate::error::{permanent, transient};
use crate::guest::{Guest, GuestSupervisor};
use crate::sandbox::forks::{ForkSnapshot, RETRY_HINT, Source};
use crate::sandbox::guest_config::guest_become;
use crate::vm::Hypervisor;
use crate::vm::guest_link::GuestLink;

/// Between two looks whether a guest was taken up.
const SOURCE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Between two orders to a VMM that is writing a snapshot.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl EffectExecutor {
    /// Has the moment saved that the sandbox is to be a copy of, if it is to be one.
    pub(super) async fn prepare_fork(
        &self,
        run: Run,
        assignment: &Assignment,
        driver: &Arc<dyn Hypervisor>,
    ) -> Result<Option<ForkSnapshot>, Failure> {
        let Some(fork) = assignment.copies() else { return Ok(None) };
        let (sandbox, text) = (assignment.sandbox, format!("saving {}", fork.source));
        let _ = self.inputs.try_send(Input::PrepareProgress { sandbox, run, text });
        let guest = self.source_guest(fork.source).await;
        let source = Source::find(guest, Arc::clone(driver), &self.store, fork);
        self.forks.ready(fork, source).await?;
        self.forks.open(fork.id, driver.as_ref()).map(Some)
    }

    /// The guest of what a copy is made of; one whose VM lives may just be taken up again.
    async fn source_guest(&self, source: SandboxId) -> Option<Arc<Guest>> {
        let until = Instant::now() + ADOPT_TIMEOUT;
        loop {
            let guest = self.guests.get(source);
            let lives = || {
                let found = self.hypervisors.adopt(&self.store.sandbox(source).vm());
                found.is_ok_and(|vm| vm.is_some())
            };
            if guest.is_some() || Instant::now() >= until || !lives() {
                return guest;
            }
            sleep(SOURCE_POLL_INTERVAL).await;
        }
    }

    /// Waits for a copy's guest, has it become another sandbox, and has it attended to. On failure
    /// nothing of the VM lives.
    pub(super) async fn adopt_clone(
        &self,
        supervisor: GuestSupervisor,
        assignment: &Assignment,
        fork: ForkId,
        snapshot: &ForkSnapshot,
    ) -> Result<(), Failure> {
        let _part = Step::here("guest");
        let handshake = async {
            let (vm, secret) = (&supervisor.vm, supervisor.secret);
            let link = GuestLink::connect_copy(vm, secret, snapshot.secret, HELLO_TIMEOUT).await;
            let mut link = link.map_err(|error| transient(&error))?;
            // What has run before it knows who it is would share its secrets.
            if !link.hello.configured || !link.hello.frozen {
                return Err(permanent(format!(
                    "the copy's workload was not frozen when it was saved: {RETRY_HINT}"
                )));
            }
            let order =
                guest_become(assignment, fork, secret).map_err(|error| transient(&error))?;
            let opened = supervisor.become_copy(&mut link, order, CONFIGURE_TIMEOUT).await;
            Ok((link, opened.map_err(|error| transient(&error))?))
        };
        let result = handshake.await;
        self.supervise_or_kill(supervisor, result).await
    }

    /// Waits until a VMM has finished a snapshot that the previous node agent ordered. It may answer
    /// nothing until then, and must not be killed for that.
    pub(super) async fn wait_for_snapshot(&self, run: Run, sandbox: SandboxId) {
        let dir = self.store.sandbox(sandbox);
        if !dir.saving_marker().exists() {
            return;
        }
        if let Ok(Some(vm)) = self.hypervisors.adopt(&dir.vm()) {
            // Pausing changes nothing for a VM that is being saved.
            while vm.is_running()
                && !matches!(timeout(VMM_COMMAND_TIMEOUT, vm.pause()).await, Ok(Ok(())))
            {
                self.notify(Input::VmSaving { sandbox, run }).await;
                sleep(SNAPSHOT_POLL_INTERVAL).await;
            }
        }
        let _ = std::fs::remove_file(dir.saving_marker());
    }

    /// `Effect::KeepForks`.
    pub fn keep_forks(&self, kept: BTreeSet<ForkId>) {
        let forks = Arc::clone(&self.forks);
        tokio::task::spawn_blocking(move || forks.keep(kept));
    }
}

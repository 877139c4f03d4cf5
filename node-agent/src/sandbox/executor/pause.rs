//! Pauses and resumes VMs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use towline_node_core::{Assignment, Failure, Input, Run};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{GuestCommand, SetClock, guest_command};

use super::{EffectExecutor, kill_and_wait};
use crate::error::{chain, permanent};
use crate::guest::{Guest, exit_reason};
use crate::sandbox::guest_config::unix_ns;

/// Timeout for pausing or resuming a VM. It is shorter than the core's timeouts.
pub(super) const VMM_COMMAND_TIMEOUT: Duration = Duration::from_secs(45);

/// Time that a pause waits for a fork in progress. Together with [`VMM_COMMAND_TIMEOUT`] it is
/// shorter than the core's timeout.
const FORK_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a VM was not paused.
#[derive(Debug, thiserror::Error)]
enum PauseError {
    #[error("it has no guest")]
    NoGuest,
    #[error("it is being forked: pause it again when the fork has finished")]
    Forking,
    #[error("{0}")]
    Vmm(String),
}

impl EffectExecutor {
    /// Executes `Effect::PauseVm`.
    pub async fn pause(self: Arc<Self>, sandbox: SandboxId, run: Run) {
        let paused = match self.guests.get(sandbox) {
            None => Err(PauseError::NoGuest),
            Some(guest) => pause_guest(&guest).await,
        };
        let input = match paused {
            Ok(()) => Input::VmPaused { sandbox, run },
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(%sandbox, run, reason, "vm not paused");
                Input::PauseFailed { sandbox, run, reason }
            }
        };
        self.notify(input).await;
    }

    /// Executes `Effect::ResumeVm`.
    pub async fn resume(self: Arc<Self>, run: Run, assignment: Assignment) {
        let sandbox = assignment.sandbox;
        let resumed = match self.guests.get(sandbox) {
            Some(guest) => resume_guest(&guest).await,
            None => self.adopt_vm(run, &assignment).await.map(drop),
        };
        let input = match resumed {
            Ok(()) => Input::VmResumed { sandbox, run },
            Err(failure) => {
                tracing::warn!(%sandbox, run, reason = failure.reason, "vm not resumed");
                Input::VmFailed { sandbox, run, failure }
            }
        };
        self.notify(input).await;
    }

    /// Executes `Effect::AdoptVm` for a paused sandbox: pauses the VM and only watches for its
    /// exit.
    pub(super) async fn adopt_paused(&self, run: Run, sandbox: SandboxId) {
        let Ok(Some(vm)) = self.hypervisors.adopt(&self.store.sandbox(sandbox).vm()) else {
            let reason = "the VM ended while the node agent was down".to_owned();
            return self.notify(Input::VmExited { sandbox, run, reason }).await;
        };

        let paused = timeout(VMM_COMMAND_TIMEOUT, vm.pause()).await;
        if !matches!(paused, Ok(Ok(()))) {
            let failure =
                permanent(format!("the VMM does not accept commands: {}", failure_reason(paused)));
            kill_and_wait(&vm).await;
            return self.notify(Input::VmFailed { sandbox, run, failure }).await;
        }

        tracing::info!(%sandbox, run, "paused vm found");
        self.notify(Input::VmPaused { sandbox, run }).await;

        let reason = exit_reason(&vm.wait_exit().await);
        self.notify(Input::VmExited { sandbox, run, reason }).await;
    }
}

async fn pause_guest(guest: &Guest) -> Result<(), PauseError> {
    let orders = timeout(FORK_WAIT_TIMEOUT, guest.orders.lock()).await;
    let mut paused = orders.map_err(|_| PauseError::Forking)?;
    match timeout(VMM_COMMAND_TIMEOUT, guest.vm.pause()).await {
        Ok(Ok(())) => {
            *paused = true;
            Ok(())
        }
        failed => Err(PauseError::Vmm(failure_reason(failed))),
    }
}

async fn resume_guest(guest: &Guest) -> Result<(), Failure> {
    let mut paused = guest.orders.lock().await;
    let resumed = timeout(VMM_COMMAND_TIMEOUT, guest.vm.resume()).await;
    if !matches!(resumed, Ok(Ok(_))) {
        kill_and_wait(&guest.vm).await;
        return Err(permanent(format!("could not resume the VM: {}", failure_reason(resumed))));
    }
    *paused = false;
    let clock = guest_command::Command::SetClock(SetClock { unix_ns: unix_ns() });
    if !guest.command(GuestCommand { command: Some(clock) }) {
        tracing::warn!(sandbox = %guest.sandbox, "guest does not accept commands, its clock is behind");
    }
    Ok(())
}

/// Describes the failure or timeout of a VMM command.
pub(super) fn failure_reason<T>(
    result: Result<io::Result<T>, tokio::time::error::Elapsed>,
) -> String {
    match result {
        Ok(Err(error)) => chain(&error),
        _ => format!("no answer within {} s", VMM_COMMAND_TIMEOUT.as_secs()),
    }
}

//! Executes `Effect::RunJob` and `Effect::StartService`. Their tasks end with the VM.

use std::sync::Arc;

use towline_node_core::{Input, Run};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{ExecStart, Job};

use super::EffectExecutor;
use crate::crashes;
use crate::guest::Guest;

impl EffectExecutor {
    pub(crate) fn run_job(&self, sandbox: SandboxId, run: Run, job: Job, is_started: bool) {
        let dir = self.store.sandbox(sandbox);
        self.with_guest(sandbox, run, move |guest| async move {
            if !is_started {
                // There may be no log, and a full disk loses only output.
                let _ = tokio::fs::copy(dir.log(), dir.previous_log()).await;
            }
            Some(Input::JobEnded { sandbox, run, status: guest.run_job(job, is_started).await })
        });
    }

    pub(crate) fn start_service(&self, sandbox: SandboxId, run: Run, argv: Vec<Vec<u8>>) {
        self.with_guest(sandbox, run, move |guest| async move {
            // With a fixed exec id, a guest that was adopted starts no second server.
            let start = ExecStart { argv, ..ExecStart::default() };
            let status = guest.start_main(sandbox.as_bytes(), start).await.err()?;
            Some(Input::MainExited { sandbox, run, status })
        });
    }

    /// Spawns `work` and sends its result to the core, unless the VM exits first.
    fn with_guest<F>(&self, sandbox: SandboxId, run: Run, work: impl FnOnce(Arc<Guest>) -> F)
    where
        F: Future<Output = Option<Input>> + Send + 'static,
    {
        let Some(guest) = self.guests.get(sandbox).filter(|guest| guest.run == run) else { return };
        let vm = Arc::clone(&guest.vm);
        let inputs = self.inputs.clone();
        let work = work(guest);
        tokio::spawn(crashes::scope(Some(sandbox), async move {
            tokio::select! {
                Some(input) = work => drop(inputs.send(input).await),
                _ = vm.wait_exit() => {}
            }
        }));
    }
}

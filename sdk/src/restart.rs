//! Restarts that change nothing if the sandbox could not start again.

use tonic::Code;
use towline_proto::reason::Reason;
use towline_proto::v1::{self, Desired};

use crate::rpc::call;
use crate::session::new_key;
use crate::{Client, ErrorKind, Progress, Result};

fn step(sandbox: &v1::Sandbox, size: v1::BootSize) -> v1::RestartStepRequest {
    v1::RestartStepRequest { idempotency_key: new_key(), id: sandbox.id.clone(), size: Some(size) }
}

/// Returns whether a refused boot may succeed in separate steps. The sandbox may still reserve CPUs and
/// memory, or a member may be too old to know the command.
fn needs_steps(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Refused(Reason::FailedPrecondition | Reason::InvalidArgument))
}

impl Client {
    /// Requests that a sandbox stops, unless it could not start again with `size` right now.
    ///
    /// Another sandbox can still take its room while it is stopped. A cluster of an older version
    /// stops it without the check.
    pub async fn stop_for_restart(
        &self,
        sandbox: &v1::Sandbox,
        size: v1::BootSize,
    ) -> Result<v1::Sandbox> {
        let request = step(sandbox, size);
        let stop = v1::SetDesiredRequest {
            idempotency_key: new_key(),
            id: sandbox.id.clone(),
            desired: Desired::Stopped.into(),
            expect_generation: 0,
            knows_sleep: true,
            keep_disk: false,
        };

        self.call(move |mut rpc| {
            let request = request.clone();
            let stop = stop.clone();
            async move {
                match rpc.stop_for_restart(request).await {
                    Err(status) if status.code() == Code::Unimplemented => {
                        rpc.set_desired(stop).await
                    }
                    answer => answer,
                }
            }
        })
        .await
    }

    /// Requests that a sandbox boots from its disk with `size`, and ends any processes that it has.
    /// [`Self::wait_running`] waits for the boot.
    ///
    /// If there is no room for that size, the sandbox stays as it is.
    pub async fn reboot_sandbox(
        &self,
        sandbox: &v1::Sandbox,
        size: v1::BootSize,
        progress: &impl Progress,
    ) -> Result<v1::Sandbox> {
        match call!(self.control_plane(), boot_sandbox, step(sandbox, size)).await {
            Err(error) if needs_steps(error.kind()) => {}
            answer => return answer,
        }

        // Stop the sandbox, so that it releases its CPUs and memory, and try again.
        let stopping = self.stop_for_restart(sandbox, size).await?;
        self.wait_stopped(&stopping, progress).await?;
        match call!(self.control_plane(), boot_sandbox, step(sandbox, size)).await {
            Err(error) if needs_steps(error.kind()) => {}
            answer => return answer,
        }

        // Fall back to the commands that every control plane knows.
        if size != v1::BootSize::default() {
            self.resize_sandbox(sandbox, Some(size.cpus), Some(size.memory_mib)).await?;
        }
        self.set_desired(sandbox, Desired::Running).await
    }
}

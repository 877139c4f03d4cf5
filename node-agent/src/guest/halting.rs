//! Prepares a guest for a copy of its disk, for a checkpoint or a fork, and resumes it afterwards.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use towline_proto::frame::FrameKind;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{FlushOpen, GuestCommand, SetClock, Thaw, guest_command::Command};

use super::Guest;
use crate::host::unix_ns;

/// Time for a guest to write back what it caches.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a flush waits for the trim that follows it.
const TRIM_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one attempt to resume the VM, and the delay before the next.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const RESUME_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Guest {
    /// Has the sandbox's cached writes written to its disk. A guest that is paused, hung or unwilling
    /// is skipped: its disk has all that it has synced. Returns false if it did not answer.
    pub(crate) async fn flush(&self) -> bool {
        let sync = async {
            if self.vm.is_process_sandbox() {
                self.vm.flush_mounts().await;
                let _ = timeout(TRIM_TIMEOUT, self.vm.trim_mounts()).await;
                return true;
            }

            // `orders` tells whether the VM is paused, in which case its guest cannot answer.
            if *self.orders.lock().await {
                return true;
            }
            let open = FlushOpen {};
            tokio::select! {
                answer = self.request(Kind::Flush(open)) => {
                    answer.is_some_and(|frame| frame.is(FrameKind::Flushed))
                }
                _ = self.vm.wait_exit() => true,
            }
        };

        let has_synced = timeout(FLUSH_TIMEOUT, sync).await == Ok(true);
        if !has_synced {
            tracing::warn!(sandbox = %self.sandbox, "guest did not sync its disk");
        }
        has_synced
    }

    /// Ends a halt for a checkpoint, unless the sandbox is meant to be paused.
    pub(crate) async fn resume_unless_paused(&self) {
        let is_paused = self.orders.lock().await;
        if *is_paused {
            return self.set_saved(false);
        }
        self.resume_saved().await;
        self.set_clock();
    }

    /// Resumes and thaws a guest that was frozen for a snapshot. The caller must hold `orders`.
    pub(crate) async fn resume_frozen(&self) {
        self.resume_saved().await;
        let clock = Command::SetClock(SetClock { unix_ns: unix_ns() });
        for command in [clock, Command::Thaw(Thaw {})] {
            let command = GuestCommand { command: Some(command) };
            if !self.command_within(command, RESUME_TIMEOUT).await {
                // The guest is thawed when its link reconnects.
                tracing::warn!(sandbox = %self.sandbox, "guest does not accept commands after a snapshot");
            }
        }
    }

    /// Resumes a VM that was halted to be saved. Retries for as long as it lives: Cloud Hypervisor
    /// cannot cancel a snapshot and does not respond until it is written. `tow stop` and `tow rm` end
    /// the wait. The caller must hold `orders`.
    pub(crate) async fn resume_saved(&self) {
        loop {
            let resumed = timeout(RESUME_TIMEOUT, self.vm.resume()).await;
            // From now on a guest that does not answer is reported as `unknown`.
            self.set_saved(false);
            if matches!(resumed, Ok(Ok(_))) || !self.vm.is_running() {
                break;
            }
            tracing::warn!(sandbox = %self.sandbox, ?resumed, "saved vm not resumed, trying again");
            sleep(RESUME_RETRY_INTERVAL).await;
        }
    }
}

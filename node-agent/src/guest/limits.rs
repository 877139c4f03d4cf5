//! Stops a sandbox that is idle or has used up its egress. Every figure is measured on the node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use towline_node_core::Input;

use super::GuestSupervisor;
use crate::access::idle::{IdleTimer, Sample};
use crate::access::procfs;
use crate::crashes;
use crate::host::boottime;

/// Interval for checking a sandbox that has limits.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl GuestSupervisor {
    /// Requests a stop whenever the sandbox is running beyond a limit.
    pub(super) async fn enforce_limits(&self) -> ! {
        let egress = &self.served.egress;
        let access = self.served.egress.access();
        let mut timer = None;
        let mut stored_bytes = 0;

        loop {
            let mut changes = access.changes();
            let limits = access.current().rules.limits();

            // Without any limit there is nothing to check until the rules change.
            if limits.idle.is_none() {
                timer = None;
                if limits.egress_bytes.is_none() {
                    // `access` holds the sender, so this cannot fail.
                    let _ = changes.changed().await;
                    continue;
                }
            }

            // Store the count, so that a restart of the node agent does not reset the limit.
            let bytes = access.egress.bytes();
            if limits.egress_bytes.is_some() && std::mem::replace(&mut stored_bytes, bytes) != bytes
            {
                let access = Arc::clone(access);
                let store = crashes::spawn_blocking(move || access.store_egress_bytes());
                if let Ok(Err(error)) = store.await {
                    tracing::warn!(sandbox = %self.sandbox, %error, "egress count not stored");
                }
            }

            let reason = match (limits.egress_bytes, limits.idle) {
                _ if !egress.is_running() => {
                    timer = None;
                    None
                }
                (Some(limit), _) if bytes >= limit => {
                    Some(format!("it reached its `egress_bytes` limit of {limit} bytes"))
                }
                (_, Some(limit)) if self.is_idle(&mut timer, limit).await => {
                    Some(format!("it reached its `idle` limit of {} s", limit.as_secs()))
                }
                _ => None,
            };

            if let Some(reason) = reason {
                let sandbox = self.sandbox;
                let run = self.run;
                tracing::info!(%sandbox, run, reason, "stopping the sandbox");
                let _ = self.inputs.send(Input::StopRequested { sandbox, run, reason }).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Takes a sample. A sandbox whose CPU time is unreadable counts as busy.
    async fn is_idle(&self, timer: &mut Option<IdleTimer>, limit: Duration) -> bool {
        let pid = self.vm.identity().pid;
        let is_process = self.vm.is_process_sandbox();
        let Ok(Some(used)) = crashes::spawn_blocking(move || procfs::used(pid, is_process)).await
        else {
            *timer = None;
            return false;
        };
        let access = self.served.egress.access();
        let bytes = access.egress.bytes().wrapping_add(access.clients.bytes());
        let sample = Sample { at: boottime(), bytes, cpu: used.cpu };
        timer.get_or_insert_with(|| IdleTimer::new(sample)).is_idle(sample, limit)
    }
}

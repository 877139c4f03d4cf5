//! Notices that one of a command's processes was killed for lack of memory while the command goes on.
//!
//! A shell only prints "Killed", and may run for hours afterwards. Its client is therefore told at
//! once, and not only with the exit status.

use std::time::Duration;

use towline_proto::v1::MemoryKills;

use super::Exec;
use crate::workload::ExecCgroup;

/// The count is polled, because the read-only mount of a v1 cgroup offers no notification.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Records the kills whenever the command has a client.
pub(super) async fn watch(exec: &Exec, cgroup: Option<&ExecCgroup>) -> ! {
    let Some(cgroup) = cgroup else { std::future::pending().await };
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        exec.until(|state| state.is_owned().then_some(())).await;
        record(exec, cgroup);
    }
}

/// Records the kills so far, and returns their description if there were any.
pub(super) fn record(exec: &Exec, cgroup: &ExecCgroup) -> Option<String> {
    let reason = format!("a process was {}", cgroup.out_of_memory()?);
    let kills = Some(MemoryKills { count: cgroup.new_kills(), reason: reason.clone() });
    if exec.lock().memory_kills != kills {
        exec.change(|state| state.memory_kills = kills);
    }
    Some(reason)
}

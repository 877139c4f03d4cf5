//! Finds the workload's processes in /proc, where there are no sensors. It misses any process that
//! starts and ends between two samples, and learns no exit status.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;
use towline_proto::events::{ARGV_MAX, truncate_argv};
use towline_proto::v1::ProcessEvent;

use super::tracker::split_arguments;
use super::{STARTED, now, with_state};
use crate::stats;

/// The interval between samples after a change. It doubles while nothing changes.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_millis(1600);

/// Samples while the workload has processes.
pub(super) async fn run() {
    let mut interval = Duration::MAX;
    loop {
        if timeout(interval, STARTED.notified()).await.is_ok() {
            // A stream of commands must not postpone the sample.
            tokio::time::sleep(BUSY_INTERVAL).await;
        }

        // Reading a process's memory may wait for a remote image, which this thread serves.
        let Ok((has_changed, is_empty)) = tokio::task::spawn_blocking(sample).await else { return };
        interval = if is_empty {
            Duration::MAX
        } else if has_changed {
            BUSY_INTERVAL
        } else {
            interval.saturating_mul(2).min(IDLE_INTERVAL)
        };
    }
}

/// Records the changes since the last sample. Returns whether there were any, and whether no process
/// is left.
fn sample() -> (bool, bool) {
    let began = now();
    let processes: BTreeMap<u32, _> = stats::scan(0).into_iter().map(|it| (it.pid, it)).collect();
    let mut has_changed = false;

    // The guest agent's children are commands, which report themselves.
    for process in processes.values().filter(|it| it.parent != 1) {
        let pid = process.process.pid;
        let parent = processes.get(&process.parent).map_or(0, |parent| parent.process.pid);
        let is_new = with_state(|state| {
            if !state.tracker.processes.contains_key(&pid) {
                state.tracker.fork(began, parent, pid);
            }
            !state.tracker.processes.get(&pid).is_some_and(|it| it.has_executed)
        });
        if is_new
            && !process.is_copy
            && let Some(event) = describe(process)
        {
            with_state(|state| state.tracker.exec(began, event, &mut state.queue));
            has_changed = true;
        }
    }

    // A process that was recorded after the scan began may be missing from it, but is not gone.
    let alive: HashSet<u32> = processes.values().map(|it| it.process.pid).collect();
    with_state(|state| {
        let known = state.tracker.processes.iter();
        let gone = known.filter(|(pid, it)| it.since < began && !alive.contains(*pid));
        for pid in gone.map(|(pid, _)| *pid).collect::<Vec<_>>() {
            state.tracker.exit(began, pid, None, &mut state.queue);
            has_changed = true;
        }
    });
    (has_changed, alive.is_empty())
}

/// Reads a process's program and arguments. A zombie has none.
fn describe(process: &stats::ScannedProcess) -> Option<ProcessEvent> {
    let folder = PathBuf::from(format!("/proc/{}", process.pid));
    let mut bytes = Vec::new();
    File::open(folder.join("cmdline"))
        .ok()?
        .take(ARGV_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .ok()?;

    let mut argv = split_arguments(&bytes);
    if bytes.is_empty() || argv == [crate::exec::HELPER_NAME.to_bytes()] {
        return None;
    }

    let truncated = truncate_argv(&mut argv);
    let pid = process.process.pid;
    let uid = process.uid;
    let executable =
        fs::read_link(folder.join("exe")).unwrap_or_default().into_os_string().into_vec();
    let cwd = fs::read_link(folder.join("cwd")).unwrap_or_default().into_os_string().into_vec();
    Some(ProcessEvent { pid, argv, truncated, executable, cwd, uid, ..ProcessEvent::default() })
}

//! Properties of the host: CPU count, boot id, boot clock and descriptor limit.

use std::io;
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use towline_system::time::unix_time;

/// Share of this process's file descriptors that sandbox connections may use, in percent.
const SOCKETS_PERCENT: u64 = 50;

/// Returns the limit on connections across all sandboxes. First raises this process's soft
/// descriptor limit to the hard limit.
pub fn sockets_max() -> usize {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::debug!(%error, "could not raise the descriptor limit");
    }
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::from(u32::MAX));
    let share = usize::try_from(descriptors * SOCKETS_PERCENT / 100).unwrap_or(usize::MAX);
    share.min(tokio::sync::Semaphore::MAX_PERMITS)
}

/// Returns the host's CPU count, which is also the most that one sandbox can have.
pub fn machine_cpus() -> io::Result<u32> {
    let cpus = std::thread::available_parallelism()?.get();
    Ok(u32::try_from(cpus).unwrap_or(u32::MAX))
}

/// Returns the time since boot, including suspend (`CLOCK_BOOTTIME`).
pub fn boottime() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// Returns the current Unix time in nanoseconds, for a guest's clock.
pub fn unix_ns() -> u64 {
    let now = unix_time();
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the kernel's boot id.
pub fn boot_id() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.map(|id| id.trim().to_owned()).unwrap_or_default()
}

//! Closed-loop load generator, and resource usage of the server processes.

use std::time::{Duration, Instant};

/// Runs `callers` closed-loop callers for the duration `lasts`, and returns the latency of each
/// call.
pub(crate) async fn drive<C, F>(
    callers: usize,
    lasts: Duration,
    call: impl Fn(usize) -> C,
) -> anyhow::Result<Vec<Duration>>
where
    C: FnMut() -> F + Send + 'static,
    F: Future<Output = anyhow::Result<()>> + Send,
{
    let until = Instant::now() + lasts;
    let mut tasks = tokio::task::JoinSet::new();
    for caller in 0..callers {
        let mut call = call(caller);
        tasks.spawn(async move {
            let mut took = Vec::new();
            while Instant::now() < until {
                let began = Instant::now();
                call().await?;
                took.push(began.elapsed());
            }
            anyhow::Ok(took)
        });
    }

    let mut all = Vec::new();
    while let Some(ended) = tasks.join_next().await {
        all.extend(ended??);
    }
    Ok(all)
}

/// Returns the total user and system CPU time of the processes.
pub(crate) fn cpu(pids: &[u32]) -> Duration {
    let all: u64 = pids.iter().copied().map(cpu_ticks).sum();
    Duration::from_secs_f64(all as f64 / rustix::param::clock_ticks_per_second() as f64)
}

fn cpu_ticks(pid: u32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The command name can contain any character, and ends at the last parenthesis.
    let fields = text.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum()
}

/// Returns a process's resident set size.
pub(crate) fn resident_mib(pid: u32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or_default() / 1024
}

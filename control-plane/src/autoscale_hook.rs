//! Runs the operator's `autoscale_hook` command, which makes a pool's machines match its desired
//! size.
//!
//! The hook is level-triggered: each run gets the pool's whole state, and runs are repeated, so a
//! failed run or a leader change loses nothing. A pool has at most one run at a time.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::Instant;
use towline_control_core::ScaledPool;
use tracing::{debug, warn};

use crate::driver::Handle;

/// Interval for checking the pools for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between runs for a pool that has not changed.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between runs after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a run is killed.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a run's standard error is read after it has exited.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum amount of a failed run's standard error that is logged.
const STDERR_BYTES_MAX: u64 = 4096;

/// The latest run for a pool.
#[derive(Debug)]
struct Run {
    /// The desired size and the removable nodes that it was given.
    target: (u32, Vec<String>),
    /// The time of the next run if nothing changes. `None` while it is running.
    due: Option<Instant>,
}

/// Runs the hook for the leader's pools until `stop` completes.
pub(crate) async fn serve(
    hook: Vec<String>,
    core: Handle,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let mut runs: BTreeMap<String, Run> = BTreeMap::new();
    let mut running: JoinSet<(String, Duration)> = JoinSet::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
        () = &mut stop => return Ok(()),
        Some(ended) = running.join_next() => {
        let (pool, pause) = ended?;
        runs.entry(pool).and_modify(|run| run.due = Some(Instant::now() + pause));
        }
        () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let pools = core.scaled_pools().await.unwrap_or_default();
        runs.retain(|name, run| run.due.is_none() || pools.iter().any(|pool| pool.name == *name));
        for pool in pools {
            let target = (pool.status.desired_size, pool.status.removable_nodes.clone());
            let is_due = |run: &Run| {
                run.due.is_some_and(|due| run.target != target || due <= Instant::now())
            };
            if runs.get(&pool.name).is_none_or(is_due) {
                runs.insert(pool.name.clone(), Run { target, due: None });
                running.spawn(run_and_log(hook.clone(), pool));
            }
        }
    }
}

/// Runs the hook once. Returns the pool's name and the time until the next run.
async fn run_and_log(hook: Vec<String>, pool: ScaledPool) -> (String, Duration) {
    let (name, desired_size) = (pool.name.clone(), pool.status.desired_size);
    match run(&hook, &pool, RUN_TIMEOUT).await {
        Ok(()) => {
            debug!(pool = name, desired_size, "autoscale hook succeeded");
            (name, REPEAT_INTERVAL)
        }
        Err(error) => {
            warn!(
                pool = name,
                desired_size,
                error = format!("{error:#}"),
                "autoscale hook failed; will retry"
            );
            (name, RETRY_INTERVAL)
        }
    }
}

/// A run's process group, which is killed if the run is abandoned.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn run(hook: &[String], pool: &ScaledPool, timeout: Duration) -> Result<()> {
    let ScaledPool { name, spec, status } = pool;
    let (program, arguments) = hook.split_first().context("the command is empty")?;
    let mut child = Command::new(program)
        .args(arguments)
        .env("TOWLINE_POOL", name)
        .env("TOWLINE_DESIRED_SIZE", status.desired_size.to_string())
        .env("TOWLINE_MIN_SIZE", spec.min_size.to_string())
        .env("TOWLINE_MAX_SIZE", spec.max_size().to_string())
        .env("TOWLINE_REMOVE_NODES", status.removable_nodes.join(" "))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .with_context(|| format!("starting `{program}`"))?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));
    let (mut stdin, mut stderr) =
        child.stdin.take().zip(child.stderr.take()).context("the pipes are missing")?;
    let input = serde_json::json!({
        "pool": name,
        "desired_size": status.desired_size,
        "min_size": spec.min_size,
        "max_size": spec.max_size(),
        "size": status.size,
        "waiting": status.waiting,
        "remove": status.removable_nodes,
    });
    let mut pipes = JoinSet::new();
    pipes.spawn(async move {
        let write = async move {
            // A hook that uses only the environment may close its input.
            let _ = stdin.write_all(format!("{input}\n").as_bytes()).await;
        };
        let mut text = Vec::new();
        let read = async {
            let _ = (&mut stderr).take(STDERR_BYTES_MAX).read_to_end(&mut text).await;
            let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
        };
        tokio::join!(write, read);
        String::from_utf8_lossy(&text).trim().to_owned()
    });
    let exit = tokio::time::timeout(timeout, child.wait()).await;
    let exit = exit.with_context(|| format!("`{program}` was killed after {timeout:?}"))??;
    group.0 = None;
    // A process that the hook left in the background may keep the pipe open.
    let text = tokio::time::timeout(STDERR_TIMEOUT, pipes.join_next()).await;
    let text = text.ok().flatten().and_then(Result::ok).unwrap_or_default();
    ensure!(exit.success(), "`{program}` ended with {exit}: {text}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use towline_proto::v1;

    use super::*;

    async fn run_script(script: &str, timeout: Duration) -> String {
        let spec = v1::PoolSpec { max_size: Some(9), ..Default::default() };
        let removable_nodes = vec!["a".into(), "b".into()];
        let status = v1::PoolStatus { desired_size: 3, removable_nodes, ..Default::default() };
        let pool = ScaledPool { name: "cpu".into(), spec, status };
        let hook = ["/bin/sh", "-c", script].map(str::to_owned);
        format!("{:#}", run(&hook, &pool, timeout).await.unwrap_err())
    }

    #[tokio::test]
    async fn a_failed_run_is_reported_with_its_standard_error() {
        let script =
            "echo $TOWLINE_POOL $TOWLINE_DESIRED_SIZE $TOWLINE_REMOVE_NODES >&2; cat >&2; exit 7";
        let error = run_script(script, RUN_TIMEOUT).await;
        assert!(error.contains("exit status: 7: cpu 3 a b"), "{error}");
        assert!(error.contains(r#""remove":["a","b"]"#), "{error}");
    }

    #[tokio::test]
    async fn a_run_that_hangs_is_killed() {
        let error = run_script("tail -f /dev/null", Duration::from_millis(1)).await;
        assert!(error.contains("was killed"), "{error}");
    }
}

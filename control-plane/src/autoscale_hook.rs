//! Runs the operator's `autoscale_hook` command, which makes a pool's machines match its desired
//! size.
//!
//! The hook is level-triggered: each run gets the pool's whole state, and runs are repeated, so a
//! failed run or a leader change loses nothing. A pool has at most one run at a time.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::Instant;
use towline_control_core::{PoolNodes, ScaledPool};
use tracing::{debug, info, warn};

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
/// Maximum amount of a run's standard error that is logged.
const STDERR_BYTES_MAX: u64 = 4096;
/// Maximum size of the list of a pool's nodes in the environment. Linux starts no program with a
/// variable of 128 KiB.
const NODES_VARIABLE_BYTES_MAX: usize = 120 << 10;

/// The input of one run.
#[derive(Debug)]
struct Input {
    pool: ScaledPool,
    nodes: PoolNodes,
    /// The time for which this member has scaled the pool without interruption.
    managed: Duration,
}

/// The latest run for a pool.
#[derive(Debug)]
struct Run {
    /// The desired size, the removable nodes and the pool's nodes that it was given.
    target: (u32, Vec<String>, PoolNodes),
    /// The time of the pool's first run since this member became the leader.
    first: Instant,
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

        // Forget the pools that this member no longer scales. One whose hook is still running stays,
        // so that no second run can start beside it.
        let pools = core.scaled_pools_with_nodes().await.unwrap_or_default();
        runs.retain(|name, run| {
            let is_scaled = pools.iter().any(|(pool, _)| pool.name == *name);
            if !is_scaled {
                run.first = Instant::now();
            }
            is_scaled || run.due.is_none()
        });

        // Start a run for each pool that is new, has changed, or is due again.
        for (pool, nodes) in pools {
            let status = &pool.status;
            let target = (status.desired_size, status.removable_nodes.clone(), nodes.clone());
            let is_due = runs.get(&pool.name).is_none_or(|run| {
                run.due.is_some_and(|due| run.target != target || due <= Instant::now())
            });
            if is_due {
                let first = runs.get(&pool.name).map_or_else(Instant::now, |run| run.first);
                runs.insert(pool.name.clone(), Run { target, first, due: None });
                let input = Input { pool, nodes, managed: first.elapsed() };
                running.spawn(run_and_log(hook.clone(), input));
            }
        }
    }
}

/// Runs the hook once. Returns the pool's name and the time until the next run.
async fn run_and_log(hook: Vec<String>, input: Input) -> (String, Duration) {
    let name = input.pool.name.clone();
    let desired_size = input.pool.status.desired_size;
    match run(&hook, &input, RUN_TIMEOUT).await {
        Ok(stderr) => {
            if stderr.is_empty() {
                debug!(pool = name, desired_size, "autoscale hook succeeded");
            } else {
                info!(pool = name, desired_size, stderr, "autoscale hook succeeded");
            }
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

/// Runs the hook, and returns the start of its standard error.
async fn run(hook: &[String], input: &Input, timeout: Duration) -> Result<String> {
    let Input { pool: ScaledPool { name, spec, status }, nodes, managed } = input;
    let (program, arguments) = hook.split_first().context("the command is empty")?;
    let mut command = Command::new(program);
    let all = nodes.all.join(" ");
    // A partial list would make a node's machine look as if it had never joined.
    if all.len() <= NODES_VARIABLE_BYTES_MAX {
        command.env("TOWLINE_NODES", all);
        command.env("TOWLINE_UNRESPONSIVE_NODES", nodes.unresponsive.join(" "));
    }

    let mut child = command
        .args(arguments)
        .env("TOWLINE_POOL", name)
        .env("TOWLINE_DESIRED_SIZE", status.desired_size.to_string())
        .env("TOWLINE_MIN_SIZE", spec.min_size.to_string())
        .env("TOWLINE_MAX_SIZE", spec.max_size().to_string())
        .env("TOWLINE_REMOVE_NODES", status.removable_nodes.join(" "))
        .env("TOWLINE_MANAGED_S", managed.as_secs().to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .with_context(|| format!("starting `{program}`"))?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));

    // Serve the pipes in a task of their own, so that a full pipe cannot block the hook.
    let (Some(mut stdin), Some(mut stderr)) = (child.stdin.take(), child.stderr.take()) else {
        bail!("the pipes are missing");
    };
    let input = serde_json::json!({
        "pool": name,
        "desired_size": status.desired_size,
        "min_size": spec.min_size,
        "max_size": spec.max_size(),
        "size": status.size,
        "waiting": status.waiting,
        "remove": status.removable_nodes,
        "nodes": nodes.all,
        "unresponsive": nodes.unresponsive,
        "managed_s": managed.as_secs(),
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

    // After a timeout, dropping `group` kills the hook and its children. After an exit it is disarmed.
    let exit = tokio::time::timeout(timeout, child.wait()).await;
    let exit = exit.with_context(|| format!("`{program}` was killed after {timeout:?}"))??;
    group.0 = None;

    // A process that the hook left in the background may keep the pipe open.
    let text = tokio::time::timeout(STDERR_TIMEOUT, pipes.join_next()).await;
    let text = text.ok().flatten().and_then(Result::ok).unwrap_or_default();
    ensure!(exit.success(), "`{program}` ended with {exit}: {text}");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use towline_proto::v1;

    use super::*;

    async fn run_with(script: &str, nodes: PoolNodes, timeout: Duration) -> Result<String> {
        let spec = v1::PoolSpec { max_size: Some(9), ..Default::default() };
        let removable_nodes = vec!["a".into(), "b".into()];
        let status = v1::PoolStatus { desired_size: 3, removable_nodes, ..Default::default() };
        let pool = ScaledPool { name: "cpu".into(), spec, status };
        let hook = ["/bin/sh", "-c", script].map(str::to_owned);
        run(&hook, &Input { pool, nodes, managed: Duration::from_secs(90) }, timeout).await
    }

    async fn run_script(script: &str, timeout: Duration) -> String {
        format!("{:#}", run_with(script, PoolNodes::default(), timeout).await.unwrap_err())
    }

    #[tokio::test]
    async fn a_run_gets_the_nodes_of_its_pool() {
        let nodes = PoolNodes { all: vec!["a".into(), "c".into()], unresponsive: vec!["c".into()] };
        let script =
            "echo $TOWLINE_NODES/$TOWLINE_UNRESPONSIVE_NODES/$TOWLINE_MANAGED_S >&2; cat >&2";
        let text = run_with(script, nodes, RUN_TIMEOUT).await.unwrap();
        let (variables, input) = text.split_once('\n').unwrap();
        assert_eq!(variables, "a c/c/90");
        let input: serde_json::Value = serde_json::from_str(input).unwrap();
        assert_eq!(input["nodes"], serde_json::json!(["a", "c"]));
        assert_eq!(input["unresponsive"], serde_json::json!(["c"]));
        assert_eq!(input["managed_s"], 90);
    }

    #[tokio::test]
    async fn a_list_that_is_too_long_for_the_environment_is_only_on_standard_input() {
        let all: Vec<String> = (0..10_000).map(|number| format!("i-{number:017}")).collect();
        let nodes = PoolNodes { unresponsive: all.clone(), all };
        let script = "echo ${TOWLINE_NODES-unset} $(grep -o '\"i-' | wc -l) >&2";
        assert_eq!(run_with(script, nodes, RUN_TIMEOUT).await.unwrap(), "unset 20000");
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

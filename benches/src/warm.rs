//! Warm start: `tow run -- true` in a new sandbox of the default shape, from a template or a ready
//! guest, compared with a cold start. Removing the sandbox is not timed.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::{BOOT, SHORT};

use crate::stats::{median, ms, ratio};
use crate::{Goals, Row, cold};

/// Timeout for the template, which is built in the background after the first start.
const TEMPLATE_TIMEOUT: Duration = Duration::from_secs(1200);
/// Each image, with the row labels of its warm and ready starts.
const IMAGES: [(&str, &str, &str); 2] = [
    (
        "bench:1",
        "warm: `tow run -- true` in a new sandbox, image imported before",
        "ready: the same with a ready guest (`ready_guests = 1`)",
    ),
    ("local", "warm: the same with `--image local`", "ready: the same with `--image local`"),
];
/// Time in which the next guest becomes ready. Its restore begins 2 s after the previous start.
const REFILL_TIME: Duration = Duration::from_secs(6);

/// Measures cold, warm and ready starts alternately.
pub(crate) fn measure(
    booting: &Cluster,
    bin_dir: &Path,
    runs: usize,
    goals: &Goals,
) -> anyhow::Result<Vec<Row>> {
    let restoring = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    restoring.configure_node("ready_guests = 0\n");
    let waiting = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    waiting.configure_node("ready_guests = 1\n");

    bring_up(&restoring)?;
    wait_for_template(&restoring, IMAGES[0].0, goals.shape)?;
    // The clusters share a cache, which already has the template.
    bring_up(&waiting)?;

    let mut rows = Vec::new();
    for (image, warm_text, ready_text) in IMAGES {
        let mut warm = Vec::new();
        let mut ready = Vec::new();
        let mut cold = Vec::new();
        for _ in 0..runs {
            cold.push(once(booting, image, goals.shape, "cold")?);
            warm.push(once(&restoring, image, goals.shape, "warm")?);
            ready.push(once_ready(&waiting, image, goals.shape)?);
        }

        let cold = median(&cold);
        for (label, took, (goal_share, goal, goal_text)) in
            [(warm_text, &warm, goals.warm), (ready_text, &ready, goals.ready)]
        {
            let took = median(took);
            let share = ratio(took, cold);
            rows.push(Row {
                label,
                goal: goal_text,
                measured: format!("{share:.2} × ({} against {}, {runs} runs)", ms(took), ms(cold)),
                met: share <= goal_share && goal.is_none_or(|goal| took <= goal),
            });
        }
    }
    Ok(rows)
}

/// Starts a cluster, and imports the benchmarks' image.
fn bring_up(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    cold::import(cluster)
}

/// Times a start that uses a ready guest.
fn once_ready(cluster: &Cluster, image: &str, shape: &[&str]) -> anyhow::Result<Duration> {
    let until = Instant::now() + TEMPLATE_TIMEOUT;
    loop {
        std::thread::sleep(REFILL_TIME);
        let (took, started) = start(cluster, image, shape)?;
        if started == "ready" {
            // The refill must not slow the next measurement.
            std::thread::sleep(REFILL_TIME);
            return Ok(took);
        }
        anyhow::ensure!(Instant::now() < until, "no ready guest was used: {}", cluster.logs());
    }
}

/// Starts sandboxes until one is restored from a template.
pub(crate) fn wait_for_template(
    cluster: &Cluster,
    image: &str,
    shape: &[&str],
) -> anyhow::Result<()> {
    let until = Instant::now() + TEMPLATE_TIMEOUT;
    loop {
        let (took, how) = start(cluster, image, shape)?;
        if how != "cold" {
            return Ok(());
        }
        anyhow::ensure!(Instant::now() < until, "no sandbox started warm: {}", cluster.logs());
        // The template is built at the lowest priority, so leave the node idle.
        std::thread::sleep((took * 5).max(Duration::from_secs(2)));
    }
}

/// Times one start of the kind `how`. On a busy machine a restore can time out and fall back to a
/// boot, which is reported and retried.
#[expect(clippy::print_stderr, reason = "retries are reported")]
fn once(cluster: &Cluster, image: &str, shape: &[&str], how: &str) -> anyhow::Result<Duration> {
    const TRIES: usize = 3;
    for _ in 0..TRIES {
        let (took, started) = start(cluster, image, shape)?;
        if started == how {
            return Ok(took);
        }
        eprintln!("expected a {how} start but got {started}; retrying");
    }
    anyhow::bail!("{TRIES} sandboxes in a row did not start {how}: {}", cluster.logs())
}

/// Runs the command in a new sandbox, and returns the time taken and the kind of start.
fn start(cluster: &Cluster, image: &str, shape: &[&str]) -> anyhow::Result<(Duration, String)> {
    const NAME: &str = "bench-warm";
    let folder = cluster.root().join("work");
    let run = ["run", "--no-sync", "--name", NAME, "--image", image];
    let mut command = cluster.tow_command(&folder, run);
    command.args(shape).args(["--", "true"]);
    let start = Instant::now();
    let output = command.output().context("starting `tow`")?;
    let took = start.elapsed();
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "`tow run` failed: {stderr}");
    let started = cluster.inspect(NAME)["start"].as_str().unwrap_or_default().to_owned();
    cluster.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    Ok((took, started))
}

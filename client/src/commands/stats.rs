//! `tow stats`: shows the resource usage of running sandboxes, as their guests report it.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use towline_proto::v1::{self};
use towline_sdk::views::GpuUsageView;
use towline_sdk::{human, processes};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::sandbox;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::gpus;
use crate::output::json::SandboxRef;

const HEADING: [&str; 6] = ["NAME", "CPU %", "MEMORY", "MEMORY %", "DISK", "PIDS"];
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one sandbox's answer, so that a hung guest does not delay the others.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_MAX: usize = 32;
/// Moves the cursor to the top left and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Arguments of `tow stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Sandbox names or IDs [default: all running sandboxes]
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Print one measurement and exit, which is the default unless stdout is a terminal
    #[arg(long)]
    pub no_stream: bool,
    /// Print one JSON object per sandbox and exit
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Serialize)]
#[serde(tag = "schema", rename = "towline.stats/1")]
struct Usage {
    #[serde(flatten)]
    sandbox: SandboxRef,
    /// 100 is one busy CPU. Absent until there are two measurements.
    cpu_percent: Option<f64>,
    cpu_us: u64,
    memory_bytes: u64,
    memory_limit_bytes: u64,
    disk_bytes: u64,
    disk_limit_bytes: u64,
    pids: u32,
    gpus: Option<GpuUsageView>,
}

/// One measurement of each sandbox.
#[derive(Default)]
struct Round {
    usage: Vec<Usage>,
    errors: Vec<anyhow::Error>,
    /// The raw numbers by sandbox id.
    stats: BTreeMap<Vec<u8>, v1::Stats>,
}

pub(super) async fn run(args: StatsArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let repeats = !args.no_stream && !args.json && std::io::stdout().is_terminal();

    // The CPU usage is the difference between two measurements, so the first is never printed alone.
    let mut round = measure(&cluster, &args.names, &Round::default(), env).await?;
    loop {
        if repeats || !round.usage.is_empty() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            round = measure(&cluster, &args.names, &round, env).await?;
        }

        if args.json {
            round.usage.iter().try_for_each(|usage| env.printer.view(usage))?;
        } else {
            let start = if repeats { CLEAR_SCREEN } else { "" };
            env.printer.answer(format!("{start}{}", table(&round.usage).join("\n")))?;
        }
        round.errors.iter().for_each(|error| env.printer.failure(error));
        if !repeats {
            return Ok(if round.errors.is_empty() { Exit::OK } else { Exit::NO });
        }
    }
}

async fn measure(
    cluster: &Cluster,
    names: &[String],
    before: &Round,
    env: &Env,
) -> anyhow::Result<Round> {
    let mut sandboxes = Vec::new();
    for name in names {
        sandboxes.push(sandbox::find(cluster, name).await?);
    }
    if names.is_empty() {
        sandboxes = cluster.list_sandboxes(None).await?;
        sandboxes.retain(|sandbox| sandbox.lifecycle().is_running());
    }

    let samples = stream::iter(&sandboxes).map(|sandbox| sample(cluster, sandbox, env));
    let samples: Vec<_> = samples.buffered(CONCURRENT_MAX).collect().await;
    let mut round = Round::default();
    for (sandbox, sample) in sandboxes.iter().zip(samples) {
        match sample {
            Ok(now) => {
                round.usage.push(usage(sandbox, before.stats.get(&sandbox.id), &now));
                round.stats.insert(sandbox.id.clone(), now);
            }
            Err(error) => round.errors.push(error),
        }
    }
    Ok(round)
}

async fn sample(cluster: &Cluster, sandbox: &v1::Sandbox, env: &Env) -> anyhow::Result<v1::Stats> {
    sandbox::must_run(sandbox, "measured")?;
    let guest = Guest::of(env, cluster.clone(), sandbox)?;
    let name = sandbox::name(sandbox);

    let parts = v1::StatsOpen { processes: false, gpus: !sandbox.gpus.is_empty() };
    let stats = tokio::time::timeout(SAMPLE_TIMEOUT, processes::measure(&guest, parts)).await;
    let stats = stats.map_err(|_| {
        Failure::new(format!("sandbox {name} does not answer")).hint(format!("`tow why {name}`"))
    })?;

    let stats = stats.map_err(|error| {
        sandbox::explain_unsupported(error, &name).context(format!("could not measure {name}"))
    })?;
    Ok(v1::Stats { processes: Vec::new(), ..stats })
}

fn usage(sandbox: &v1::Sandbox, before: Option<&v1::Stats>, now: &v1::Stats) -> Usage {
    let shape = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
    // The counters start again when the sandbox does.
    let cpu_percent = before.and_then(|before| {
        percent(now.cpu_us.checked_sub(before.cpu_us)?, now.clock_us.checked_sub(before.clock_us)?)
    });
    let memory = shape.memory_mib << 20;
    Usage {
        sandbox: sandbox.into(),
        cpu_percent,
        cpu_us: now.cpu_us,
        memory_bytes: now.memory_bytes,
        memory_limit_bytes: now.memory_limit_bytes.min(memory),
        disk_bytes: now.disk_bytes,
        disk_limit_bytes: shape.disk_mib << 20,
        pids: now.threads,
        gpus: now.gpus.as_ref().map(Into::into),
    }
}

/// Returns a share in percent, with one decimal.
fn percent(part: u64, whole: u64) -> Option<f64> {
    let permille = (u128::from(part) * 1000).checked_div(whole.into())?;
    Some(f64::from(u32::try_from(permille).ok()?) / 10.0)
}

fn share(percent: Option<f64>) -> String {
    percent.map_or_else(|| "-".into(), |percent| format!("{percent:.1}%"))
}

fn used_of_limit(used: u64, limit: u64) -> String {
    format!("{} / {}", human::bytes(used), human::bytes(limit))
}

fn table(all: &[Usage]) -> Vec<String> {
    let mut rows = vec![HEADING.map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(|usage| {
        vec![
            usage.sandbox.sandbox.clone(),
            share(usage.cpu_percent),
            used_of_limit(usage.memory_bytes, usage.memory_limit_bytes),
            share(percent(usage.memory_bytes, usage.memory_limit_bytes)),
            used_of_limit(usage.disk_bytes, usage.disk_limit_bytes),
            usage.pids.to_string(),
        ]
    }));
    let cells = all.iter().map(|usage| usage.gpus.as_ref().map(gpus::of_usage));
    gpus::insert_column(&mut rows, HEADING.len(), "GPU", cells);
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_is_the_share_between_two_measurements_whatever_the_guest_reports() {
        let at = |clock_us, cpu_us| v1::Stats { clock_us, cpu_us, ..Default::default() };
        let cpu = |now| usage(&v1::Sandbox::default(), Some(&at(1000, 500)), &now).cpu_percent;
        assert_eq!(cpu(at(3000, 3500)), Some(150.0));
        for absurd in [at(1000, 600), at(0, 600), at(2000, 0), at(1001, u64::MAX)] {
            assert_eq!(cpu(absurd), None);
        }
    }
}

//! Time and memory for forking four clones of a running sandbox and running a command in each,
//! compared with booting four sandboxes.

use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::{BOOT, SHORT};

use crate::stats::{median, ms, ratio};
use crate::{Goals, Row, idle};

const COPIES: usize = 4;
/// Shape of each sandbox. Four and the original fit on a small machine.
pub(crate) const SHAPE: [&str; 6] = ["--cpus", "1", "--memory", "512MiB", "--disk", "2GiB"];
/// Substrings that identify a VMM's command line.
const VMMS: [&str; 2] = ["qemu-system", "cloud-hypervisor --api-socket"];

/// The cost of starting four sandboxes.
pub(crate) struct Cost {
    pub(crate) time: Duration,
    pub(crate) memory_kib: u64,
}

/// Measures forks and boots alternately, on a cluster with warm starts disabled.
pub(crate) fn measure(cluster: &Cluster, runs: usize, goals: &Goals) -> anyhow::Result<Vec<Row>> {
    let mut copied = Vec::new();
    let mut booted = Vec::new();
    start_original(cluster)?;
    for _ in 0..runs {
        booted.push(four_new(cluster)?);
        copied.push(four_forks(cluster)?);
    }
    cluster.tow(["rm", "original"]).finish(SHORT).ok();

    let share = ratio(median_time(&copied), median_time(&booted));
    let copies_kib = median_memory_kib(&copied);
    let booted_kib = median_memory_kib(&booted);
    anyhow::ensure!(copies_kib > 0 && booted_kib > 0, "the VMMs' memory could not be read");
    let memory_share = copies_kib as f64 / booted_kib.max(1) as f64;
    let took = ms(median_time(&copied));
    let cold = ms(median_time(&booted));

    Ok(vec![
        Row {
            label: "`tow fork -n 4`, until all four answer `tow exec`",
            goal: goals.fork.1,
            measured: format!("{share:.2} × ({took} against {cold}, {runs} runs)"),
            met: share <= goals.fork.0,
        },
        Row {
            label: "memory of the four forks' VMMs (PSS)",
            goal: "≤ 0.5 × four booted VMMs",
            measured: format!(
                "{memory_share:.2} × ({} against {} MiB)",
                copies_kib >> 10,
                booted_kib >> 10
            ),
            met: memory_share <= 0.5,
        },
    ])
}

fn median_time(costs: &[Cost]) -> Duration {
    median(&costs.iter().map(|cost| cost.time).collect::<Vec<_>>())
}

fn median_memory_kib(costs: &[Cost]) -> u64 {
    let mut kib: Vec<_> = costs.iter().map(|cost| cost.memory_kib).collect();
    kib.sort_unstable();
    kib.get(kib.len() / 2).copied().unwrap_or(0)
}

fn run<'a>(name: &'a str, rest: &[&'a str]) -> Vec<&'a str> {
    let run = ["run", "--no-sync", "--name", name, "--image", "bench:1"];
    [&run[..], &SHAPE, rest].concat()
}

/// Starts the sandbox that [`four_forks`] copies.
pub(crate) fn start_original(cluster: &Cluster) -> anyhow::Result<()> {
    let command = run("original", &["--", "true"]);
    let done = cluster.tow(command).finish(BOOT);
    anyhow::ensure!(done.code == 0, "`tow run` failed: {}", done.err());
    Ok(())
}

pub(crate) fn four_forks(cluster: &Cluster) -> anyhow::Result<Cost> {
    measure_four(cluster, "copy", fork)
}

/// Starts four new sandboxes at the same time, from their template if the cluster has one.
pub(crate) fn four_new(cluster: &Cluster) -> anyhow::Result<Cost> {
    measure_four(cluster, "new", create)
}

/// Creates four sandboxes with `make`, measures them and removes them.
fn measure_four(
    cluster: &Cluster,
    kind: &str,
    make: impl Fn(&Cluster, &[String]) -> anyhow::Result<()>,
) -> anyhow::Result<Cost> {
    let before = vmms(cluster);
    let names: Vec<_> = (1..=COPIES).map(|number| format!("{kind}-{number}")).collect();

    let begun = Instant::now();
    make(cluster, &names)?;
    let time = begun.elapsed();

    let new = vmms(cluster).into_iter().filter(|pid| !before.contains(pid));
    let memory_kib = new.map(idle::pss_kib).sum();
    let remove = ["rm", "--force"].into_iter().chain(names.iter().map(String::as_str));
    cluster.tow(remove).finish(BOOT).ok();
    Ok(Cost { time, memory_kib })
}

fn create(cluster: &Cluster, names: &[String]) -> anyhow::Result<()> {
    run_all(cluster, names.iter().map(|name| run(name, &["--", "true"])))
}

fn fork(cluster: &Cluster, names: &[String]) -> anyhow::Result<()> {
    let count = names.len().to_string();
    let fork = ["fork", "original", "-n", &count, "--name", "copy"];
    let done = cluster.tow(fork).finish(BOOT);
    anyhow::ensure!(done.code == 0, "`tow fork` failed: {}", done.err());
    run_all(cluster, names.iter().map(|name| vec!["exec", "--no-sync", name, "--", "true"]))
}

/// Runs the `tow` commands concurrently.
fn run_all<'a>(
    cluster: &Cluster,
    commands: impl Iterator<Item = Vec<&'a str>>,
) -> anyhow::Result<()> {
    let folder = cluster.root().join("work");
    let mut children: Vec<Child> = Vec::new();
    for command in commands {
        children.push(cluster.tow_command(&folder, command).spawn().context("starting `tow`")?);
    }

    for mut child in children {
        anyhow::ensure!(child.wait()?.success(), "`tow` failed");
    }
    Ok(())
}

/// Returns the process ids of a cluster's VMMs.
pub(crate) fn vmms(cluster: &Cluster) -> Vec<i32> {
    let processes = cluster.processes().into_iter();
    let vmms =
        processes.filter(|process| VMMS.iter().any(|vmm| process.command_line.contains(vmm)));
    vmms.map(|process| process.pid).collect()
}

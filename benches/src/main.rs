//! `make bench`: the benchmarks of the manual, each measured against a baseline in the same run.
//!
//! It writes the results into docs/reference/performance.md and docs/internals/benchmarks.md, and
//! ends with a report of the machine and the results. A missed goal does not fail the run.

mod bare_boot;
mod chart;
mod cold;
mod control;
mod density;
mod egress;
mod exec;
mod fork;
mod idle;
mod link;
mod machine;
mod page;
mod pull;
mod save;
mod ssh;
mod start;
mod stats;
mod terraform;
mod throughput;
mod warm;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use towline_end_to_end::Cluster;

use towline_end_to_end::cluster::BOOT;

/// Benchmark Towline against baseline tools
#[derive(Debug, Parser)]
struct Args {
    /// Directory of the release binaries
    #[arg(long)]
    bin_dir: PathBuf,
    /// Number of runs of `tow exec` and of ssh
    #[arg(long, default_value_t = 200)]
    exec_runs: usize,
    /// Number of cold starts
    #[arg(long, default_value_t = 9)]
    cold_runs: usize,
    /// Number of warm starts, and of cold starts to compare with
    #[arg(long, default_value_t = 15)]
    warm_runs: usize,
    /// Number of four-way forks, and of cold starts to compare with
    #[arg(long, default_value_t = 5)]
    fork_runs: usize,
    /// Number of pulls
    #[arg(long, default_value_t = 3)]
    pull_runs: usize,
    /// Number of runs of `tow save` and of its baselines
    #[arg(long, default_value_t = 5)]
    save_runs: usize,
    /// Run only the `tow save` benchmarks, without writing the table
    #[arg(long)]
    save: bool,
    /// Run only the benchmark of a pull, and write its result
    #[arg(long)]
    pull: bool,
    /// Run only the benchmarks of outbound traffic, and write their results
    #[arg(long)]
    egress: bool,
    /// Run only the benchmarks of start, first sync and forks, and write their table
    #[arg(long)]
    start: bool,
    /// Run only the control plane benchmarks, against etcd
    #[arg(long)]
    control: bool,
    /// Only fill a cluster with hollow nodes and sandboxes, through its leader's admin socket
    #[arg(long, value_name = "SOCKET")]
    fill: Option<PathBuf>,
    /// Options for `--control` and `--fill`.
    #[command(flatten)]
    control_args: control::ControlArgs,
    /// Run only the link benchmarks (files, ports, keystrokes), against rsync and ssh
    #[arg(long)]
    link: bool,
    /// Options for `--link`.
    #[command(flatten)]
    link_args: link::LinkArgs,
    /// Run only the Terraform provider's benchmarks, without writing the table
    #[arg(long)]
    terraform: bool,
    /// Number of egress transfers, through the node and direct
    #[arg(long, default_value_t = 7)]
    egress_runs: usize,
    /// Number of idle sandboxes on the `process` driver
    #[arg(long, default_value_t = 200)]
    idle_sandboxes: u32,
    /// Run only the benchmarks that depend on the VMM, with the goals for nested KVM
    #[arg(long)]
    nested: bool,
    /// Write the results into the manual
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    write: bool,
}

/// One row of the table.
#[derive(Clone)]
struct Row {
    label: &'static str,
    goal: &'static str,
    measured: String,
    met: bool,
}

impl Row {
    const NO_GOAL: &str = "for information";

    /// Compares a time with its peer's. `goal` is the highest ratio and its text.
    fn against(
        label: &'static str,
        goal: (f64, &'static str),
        ours: Duration,
        peer: Duration,
    ) -> Self {
        let ratio = stats::ratio(ours, peer);
        let [ours, peer] = [ours, peer].map(|time| time.as_secs_f64());
        let measured = format!("{ratio:.2} × ({ours:.2} against {peer:.2} s)");
        Self { label, goal: goal.1, measured, met: ratio <= goal.0 }
    }
}

#[expect(clippy::print_stdout, reason = "the program's output is the table")]
fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let bin_dir = args.bin_dir.canonicalize().context("resolving --bin-dir")?;

    if args.nested {
        let cluster = booting(&bin_dir)?;
        let mut rows = starts(&cluster, &bin_dir, &args, &Goals::NESTED)?;
        rows.extend(report(fork::measure(&cluster, args.fork_runs, &Goals::NESTED)?));
        println!("{}", table(&rows, Some("Cloud Hypervisor under an emulated KVM")));
        println!("Warm, ready and their cold starts: {}", Goals::NESTED.shape.join(" "));
        return Ok(());
    }

    if let Some(socket) = &args.fill {
        return control::fill(socket, &args.control_args);
    }

    if args.control {
        let rows = control::measure(&bin_dir, &args.control_args)?;
        let writes = args.write && args.control_args.parts.is_empty();
        return publish(&rows, None, writes.then_some("make bench-control"));
    }

    if args.link {
        let (first, others) = link::measure(&args.link_args)?;
        publish(&first, Some(&describe_vmm(&bin_dir)?), args.write.then_some(page::FIRST_SYNC))?;
        let writes = args.write && args.link_args.only.is_empty();
        return publish(&others, None, writes.then_some("make bench-link"));
    }

    if args.terraform {
        println!("{}", table(&terraform::measure(&bin_dir)?, None));
        return Ok(());
    }

    if args.save {
        let rows = save::measure(&bin_dir, args.save_runs)?;
        println!("{}", table(&rows, None));
        return Ok(());
    }

    let vmm = describe_vmm(&bin_dir)?;
    let mut all = Vec::new();
    let measured = measure_local(&bin_dir, &args, &mut |name, rows| {
        all.extend_from_slice(&rows);
        if args.write { page::write(name, &machine::describe(Some(&vmm)), &rows) } else { Ok(()) }
    });

    // The results so far are worth posting even if a later benchmark has failed.
    println!(
        "\nBenchmarks of Towline {}. This report names no user, host or path.",
        env!("CARGO_PKG_VERSION")
    );
    println!("{}", table(&all, Some(&vmm)));
    measured
}

/// Runs the selected benchmarks of `make bench`, and passes each group's name and rows to `record`.
#[expect(clippy::print_stderr, reason = "a skip prints its reason")]
fn measure_local(
    bin_dir: &Path,
    args: &Args,
    record: &mut dyn FnMut(&str, Vec<Row>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let root = rustix::process::geteuid().is_root();
    let runs_all = !(args.start || args.pull || args.egress);

    if args.egress || runs_all && root {
        record(page::TRANSFERS, report(egress::measure(bin_dir, args.egress_runs)?))?;
    }
    if args.pull || runs_all {
        record(page::TRANSFERS, report(pull::measure(bin_dir, args.pull_runs)?))?;
    }
    if args.start || runs_all {
        let mut rows = report(start::measure(bin_dir, args.warm_runs)?);
        rows.extend(report(forks(bin_dir, args.fork_runs)?));
        record(page::START, rows)?;
    }

    if args.start || !runs_all {
        return Ok(());
    }

    let density_rows = if root {
        report(density::measure(bin_dir, args.idle_sandboxes)?)
    } else {
        eprintln!("SKIPPED: outbound traffic and the `process` driver's figures need root");
        Default::default()
    };

    let cluster = booting(bin_dir)?;
    let rows = [
        starts(&cluster, bin_dir, args, &Goals::EMULATED)?,
        report(exec::measure(&cluster, args.exec_runs)?),
        report(throughput::measure(&cluster)?),
        report(idle::measure(&cluster)?),
        density_rows,
    ];
    record("make bench", rows.concat())
}

fn describe_vmm(bin_dir: &Path) -> anyhow::Result<String> {
    bare_boot::describe_vmm(&booting(bin_dir)?.cache(), &bin_dir.join("towline-guest-agent-static"))
}

/// Prints the table of any rows, and writes them into the manual if the benchmark has a `name`.
#[expect(clippy::print_stdout, reason = "the program's output is the table")]
fn publish(rows: &[Row], vmm: Option<&str>, name: Option<&str>) -> anyhow::Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    println!("{}", table(rows, vmm));
    name.map_or(Ok(()), |name| page::write(name, &machine::describe(vmm), rows))
}

/// Goals that differ between emulated guests and nested KVM.
struct Goals {
    cold: (f64, &'static str),
    warm: (f64, Option<Duration>, &'static str),
    ready: (f64, Option<Duration>, &'static str),
    fork: (f64, &'static str),
    /// Shape flags for warm and cold starts. Empty means the default shape.
    shape: &'static [&'static str],
}

impl Goals {
    const EMULATED: Self = Self {
        cold: (1.3, "≤ 1.3 × a bare boot, spawn to hello"),
        warm: (0.35, Some(Duration::from_millis(600)), "≤ 0.35 × cold, and ≤ 600 ms"),
        ready: (0.25, Some(Duration::from_millis(600)), "≤ 0.25 × cold, and ≤ 600 ms"),
        fork: (0.35, "≤ 0.35 × four cold boots"),
        shape: &[],
    };
    const NESTED: Self = Self {
        cold: (1.25, "≤ 1.25 × a bare boot, spawn to hello"),
        warm: (0.6, None, "≤ 0.6 × cold"),
        ready: (0.6, None, "≤ 0.6 × cold"),
        fork: (0.6, "≤ 0.6 × four cold boots"),
        // Writing the template of a larger shape takes minutes under nested KVM.
        shape: &["--memory", "512MiB", "--disk", "4GiB"],
    };
}

/// Returns a cluster with warm starts disabled.
fn booting(bin_dir: &Path) -> anyhow::Result<Cluster> {
    let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    Ok(cluster.with("TOWLINE_WARM", "off"))
}

fn forks(bin_dir: &Path, runs: usize) -> anyhow::Result<Vec<Row>> {
    let cluster = booting(bin_dir)?;
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    cold::import(&cluster)?;
    fork::measure(&cluster, runs, &Goals::EMULATED)
}

/// Measures cold, warm and ready starts.
fn starts(
    cluster: &Cluster,
    bin_dir: &Path,
    args: &Args,
    goals: &Goals,
) -> anyhow::Result<Vec<Row>> {
    let cold = report(cold::measure(cluster, args.cold_runs, goals)?);
    Ok([cold, report(warm::measure(cluster, bin_dir, args.warm_runs, goals)?)].concat())
}

/// Prints rows as soon as they are measured, because later benchmarks may be slow or fail.
#[expect(clippy::print_stderr, reason = "progress")]
fn report(rows: Vec<Row>) -> Vec<Row> {
    rows.iter().for_each(|row| eprintln!("{}: {}", row.label, row.measured));
    rows
}

fn table(rows: &[Row], vmm: Option<&str>) -> String {
    let mut text = format!("{}\n\n", machine::describe(vmm));
    text += "| figure | goal | measured | met |\n|---|---|---|---|\n";
    for row in rows {
        let met = if row.goal == Row::NO_GOAL {
            "-"
        } else if row.met {
            "yes"
        } else {
            "**no**"
        };
        text += &format!("| {} | {} | {} | {met} |\n", row.label, row.goal, row.measured);
    }
    text
}

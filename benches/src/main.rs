//! The benchmarks that `benches.mk` runs. Without a flag that selects others, they are those of
//! docs/reference/performance.md, in `figures.rs`.
//!
//! Results are printed. Only `--write` puts them into the manual.

mod bare_boot;
mod cold;
mod control;
mod density;
mod egress;
mod figures;
mod folders;
mod fork;
mod idle;
mod link;
mod machine;
mod node;
mod page;
mod pull;
mod save;
mod ssh;
mod stats;
mod terraform;
mod throughput;
mod warm;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use towline_end_to_end::Cluster;

/// Benchmark Towline against baseline tools
#[derive(Debug, Parser)]
struct Args {
    /// Directory of the release binaries
    #[arg(long)]
    bin_dir: PathBuf,
    /// Run only the benchmarks with these names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
    /// Write the results into the manual
    #[arg(long)]
    write: bool,
    /// Options of the default benchmarks.
    #[command(flatten)]
    figure_args: figures::FigureArgs,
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
    /// Run only the `tow save` benchmarks, against umoci and buildah
    #[arg(long)]
    save: bool,
    /// Run only the benchmarks of a node (cold boots, pulls, egress, idle cost)
    #[arg(long)]
    node: bool,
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
    /// Run only the Terraform provider's benchmarks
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
        let goals = &Goals::NESTED;
        let mut rows = report(cold::measure(&cluster, args.cold_runs, goals.cold)?);
        rows.extend(report(warm::measure(&cluster, &bin_dir, args.warm_runs, goals)?));
        rows.extend(report(fork::measure(&cluster, args.fork_runs, goals)?));
        println!("{}", table(&rows, Some("Cloud Hypervisor under an emulated KVM")));
        println!("Warm, ready and their cold starts: {}", goals.shape.join(" "));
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

    let writes = args.write && args.only.is_empty();
    if args.link {
        let rows = link::measure(&bin_dir, &args.link_args, &args.only)?;
        return publish(
            &rows,
            Some(&find_vmm(&bin_dir)?.description),
            writes.then_some("make bench-link"),
        );
    }

    if args.node {
        let rows = node::measure(&bin_dir, &args)?;
        return publish(
            &rows,
            Some(&find_vmm(&bin_dir)?.description),
            writes.then_some("make bench-node"),
        );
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

    figures::run(&bin_dir, &args.figure_args, &args.only, args.write)
}

/// Returns the parts of a group of benchmarks that `only` names, or all if it is empty.
fn select<Part: ValueEnum>(only: &[String]) -> anyhow::Result<Vec<Part>> {
    if only.is_empty() {
        return Ok(Part::value_variants().to_vec());
    }

    let known = Part::value_variants().iter().filter_map(Part::to_possible_value);
    let known: Vec<String> = known.map(|part| part.get_name().to_owned()).collect();
    let mut parts = Vec::new();
    for name in only {
        let Ok(part) = Part::from_str(name, false) else {
            anyhow::bail!("there is no benchmark `{name}`: choose from {}", known.join(", "));
        };
        parts.push(part);
    }
    Ok(parts)
}

fn find_vmm(bin_dir: &Path) -> anyhow::Result<bare_boot::Vmm> {
    bare_boot::find_vmm(&booting(bin_dir)?.cache(), &bin_dir.join("towline-guest-agent-static"))
}

/// Prints the table of the rows. With a `command`, it also writes them into the internals, and the
/// machine into the row of that command.
#[expect(clippy::print_stdout, reason = "the program's output is the table")]
fn publish(rows: &[Row], vmm: Option<&str>, command: Option<&str>) -> anyhow::Result<()> {
    println!("{}", table(rows, vmm));
    let Some(command) = command else { return Ok(()) };

    let machine = machine::describe(vmm);
    let mut results = vec![(command, machine.as_str())];
    results.extend(rows.iter().map(|row| (row.label, row.measured.as_str())));
    page::write(page::INTERNALS, results)
}

/// The goals of starts and forks under nested KVM.
struct Goals {
    cold: (f64, &'static str),
    warm: (f64, Option<Duration>, &'static str),
    ready: (f64, Option<Duration>, &'static str),
    fork: (f64, &'static str),
    /// Shape flags for warm and cold starts. Empty means the default shape.
    shape: &'static [&'static str],
}

impl Goals {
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

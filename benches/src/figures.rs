//! `make bench`: measures every row of docs/reference/performance.md in one run.
//!
//! A benchmark prepares one build of Towline and its peers, and then plays rounds, in each of which
//! all of them do the same work once. `rounds.rs` alternates the builds and takes the medians, and
//! `worker.rs` gives each benchmark a process of its own.

mod cargo;
mod commands;
mod egress;
mod forks;
mod host_use;
mod live_sync;
mod local_folders;
mod placement;
mod round_trips;
mod rounds;
mod save;
mod site;
mod starts;
mod uploads;
mod worker;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use self::rounds::{Figure, Rounds};
use self::worker::Worker;
use crate::{machine, page};

/// Options of `make bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct FigureArgs {
    /// Alternate with the binaries in this directory, and print the results of both builds
    #[arg(long, value_name = "DIR")]
    old: Option<PathBuf>,
    /// Number of rounds, instead of each benchmark's own
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Run the one selected benchmark in this process, and put its results into this directory
    #[arg(long, value_name = "DIR", hide = true)]
    worker: Option<PathBuf>,
}

/// A benchmark, whose name starts the labels of its rows.
struct Benchmark {
    name: &'static str,
    prepare: fn(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>>,
    /// The number of rounds that count, and of those before them that only warm up both sides.
    rounds: usize,
    warm_up_rounds: usize,
    /// Process isolation and emulated links need root.
    needs_root: bool,
    /// The time between the preparation and the first round. Other benchmarks run meanwhile.
    idle: Duration,
}

impl Benchmark {
    const fn new(
        name: &'static str,
        prepare: fn(&Path) -> anyhow::Result<Box<dyn Rounds>>,
        rounds: usize,
    ) -> Self {
        Self { name, prepare, rounds, warm_up_rounds: 1, needs_root: false, idle: Duration::ZERO }
    }

    const fn with_warm_up(self, warm_up_rounds: usize) -> Self {
        Self { warm_up_rounds, ..self }
    }

    const fn needing_root(self) -> Self {
        Self { needs_root: true, ..self }
    }

    fn has_row(&self, label: &str) -> bool {
        label.split('/').next() == Some(self.name)
    }
}

/// All benchmarks, in the order in which they run. Those that measure milliseconds come after the idle
/// microVM has ended.
const BENCHMARKS: [Benchmark; 18] = [
    Benchmark { idle: host_use::IDLE, ..Benchmark::new("memory", host_use::memory, 1) }
        .with_warm_up(0),
    Benchmark::new("disk", host_use::disk, 1).with_warm_up(0),
    Benchmark::new("start", starts::prepare, 5).with_warm_up(2),
    Benchmark::new("fork", forks::prepare, 3),
    Benchmark::new("removal", local_folders::removal, 5),
    Benchmark::new("large", local_folders::large, 3).with_warm_up(0),
    Benchmark::new("running", uploads::running, 3).with_warm_up(0).needing_root(),
    Benchmark::new("first", uploads::first, 5).needing_root(),
    Benchmark::new("second", uploads::second, 5).needing_root(),
    Benchmark::new("cargo", cargo::prepare, 3).with_warm_up(0).needing_root(),
    Benchmark::new("save", save::prepare, 5).needing_root(),
    Benchmark::new("placement", placement::prepare, 3).with_warm_up(0),
    Benchmark::new("egress", egress::prepare, 5).needing_root(),
    Benchmark::new("round-trips", round_trips::prepare, 3).needing_root(),
    Benchmark::new("live", live_sync::prepare, 7).needing_root(),
    Benchmark::new("remote-edit", commands::remote_edit, 11).with_warm_up(2).needing_root(),
    Benchmark::new("edit", commands::edit, 21).with_warm_up(2).needing_root(),
    Benchmark::new("exec", commands::exec, 201).with_warm_up(5).needing_root(),
];

/// The result of a row whose benchmark failed or could not run.
const NOT_MEASURED: &str = "not measured";

/// Runs the benchmarks in `only`, or all, and prints their rows. With `write`, they also replace those
/// of the page.
#[expect(clippy::print_stdout, reason = "the program's output is the report")]
pub(crate) fn run(
    bin_dir: &Path,
    args: &FigureArgs,
    only: &[String],
    write: bool,
) -> anyhow::Result<()> {
    let selected = select(only)?;
    let mut builds = vec![bin_dir.to_owned()];
    if let Some(old) = &args.old {
        builds.push(old.canonicalize().context("resolving --old")?);
    }
    if let Some(folder) = &args.worker {
        return worker::serve(selected[0], &builds, args.rounds, folder);
    }

    // The page names one machine, so a run elsewhere must replace all of its rows.
    let text = page::read(page::PERFORMANCE)?;
    let vmm = crate::find_vmm(bin_dir)?;
    let machine = machine::describe(Some(&vmm.description));
    let is_same_machine = page::result(&text, page::MACHINE) == Some(&machine);
    anyhow::ensure!(
        !write || only.is_empty() || is_same_machine,
        "the page's other rows come from another machine or version: leave out --only"
    );

    let (figures, failed) = measure(&selected, &builds, args.rounds, vmm.has_kvm)?;

    let peers = machine::describe_peers();
    println!("\n{machine}\n{peers}\n\n{}", report(&text, &figures, args.old.is_some()));
    if write {
        let mut results = vec![(page::MACHINE, machine.as_str()), (page::PEERS, peers.as_str())];
        for label in page::labels(&text) {
            if selected.iter().any(|benchmark| benchmark.has_row(label)) {
                let figure = figures.iter().find(|figure| figure.label == label);
                results.push((label, figure.map_or(NOT_MEASURED, |figure| &figure.results[0])));
            }
        }
        page::write(page::PERFORMANCE, results)?;
    }

    anyhow::ensure!(failed.is_empty(), "these benchmarks failed: {}", failed.join(","));
    Ok(())
}

fn select(names: &[String]) -> anyhow::Result<Vec<&'static Benchmark>> {
    let known: Vec<&str> = BENCHMARKS.iter().map(|benchmark| benchmark.name).collect();
    for name in names {
        anyhow::ensure!(
            known.contains(&name.as_str()),
            "there is no benchmark `{name}`: choose from {}",
            known.join(", ")
        );
    }

    let is_selected = |name| names.is_empty() || names.iter().any(|selected| selected == name);
    Ok(BENCHMARKS.iter().filter(|benchmark| is_selected(benchmark.name)).collect())
}

/// Runs the benchmarks one after another. Returns their figures, and the names of those that failed.
#[expect(clippy::print_stderr, reason = "progress")]
fn measure(
    benchmarks: &[&'static Benchmark],
    builds: &[PathBuf],
    rounds: Option<u16>,
    has_kvm: bool,
) -> anyhow::Result<(Vec<Figure>, Vec<&'static str>)> {
    worker::handle_interrupts()?;
    let began = Instant::now();
    let mut workers = Vec::new();
    for benchmark in benchmarks {
        if benchmark.needs_root && !rustix::process::geteuid().is_root() {
            eprintln!("SKIPPED: `{}` needs root", benchmark.name);
            continue;
        }

        eprintln!("[{:>4} s] {}", began.elapsed().as_secs(), benchmark.name);
        let mut worker = Worker::start(benchmark.name, builds, rounds, has_kvm)?;
        worker.wait_until_idle()?;
        workers.push((benchmark.name, worker));
    }

    let mut figures = Vec::new();
    let mut failed = Vec::new();
    for (name, worker) in workers {
        match worker.finish()? {
            Some(measured) => figures.extend(measured),
            None => failed.push(name),
        }
    }
    eprintln!("[{:>4} s] done", began.elapsed().as_secs());
    Ok((figures, failed))
}

/// Returns a table of the figures, in the words and the order of the page.
fn report(page_text: &str, figures: &[Figure], has_old: bool) -> String {
    let mut table = String::from("| Work | Isolation | Peer | Result |");
    table += if has_old { " Old | New ÷ old |\n|---|---|" } else { "\n|" };
    table += "---|---|---|---|\n";

    for row in page::rows(page_text) {
        if let Some(figure) = figures.iter().find(|figure| figure.label == row.label) {
            table += &format!("{} | {} |\n", row.leading, figure.results.join(" | "));
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_page_comes_from_a_benchmark() {
        let text = page::read(page::PERFORMANCE).unwrap();
        let lines: Vec<&str> = text.lines().filter(|line| line.starts_with('|')).collect();
        let headings = 2 * lines.iter().filter(|line| line.starts_with("|---")).count();
        assert_eq!(page::rows(&text).count(), lines.len() - headings, "a row has no label");

        let mut labels: Vec<&str> = page::labels(&text).collect();
        labels.retain(|label| ![page::MACHINE, page::PEERS].contains(label));
        for label in &labels {
            assert!(BENCHMARKS.iter().any(|benchmark| benchmark.has_row(label)), "{label}");
        }
        for benchmark in &BENCHMARKS {
            assert!(labels.iter().any(|label| benchmark.has_row(label)), "{}", benchmark.name);
        }
    }

    #[test]
    fn every_row_names_its_isolation_and_its_peer() {
        let text = page::read(page::PERFORMANCE).unwrap();
        for row in
            page::rows(&text).filter(|row| ![page::MACHINE, page::PEERS].contains(&row.label))
        {
            let cells: Vec<&str> = row.leading.split(" | ").collect();
            assert_eq!(cells.len(), 3, "{}", row.label);
            assert!(["process", "microVM", "none"].contains(&cells[1]), "{}", row.label);
            assert!(!cells[2].trim().is_empty(), "{}", row.label);
        }
    }

    #[test]
    fn an_unknown_benchmark_is_refused_with_the_known_ones() {
        let error = select(&["exce".to_owned()]).err().unwrap().to_string();
        assert!(error.contains("`exce`") && error.contains("exec"), "{error}");
        assert_eq!(select(&["exec".to_owned()]).unwrap().len(), 1);
    }
}

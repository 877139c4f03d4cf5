//! Runs a benchmark in a process and a temporary directory of its own.
//!
//! The tests' harness panics when a command fails, and a release build then aborts without cleaning up.
//! The parent outlives that: it ends the processes that the benchmark has left, so that they do not
//! disturb the next one, and it keeps the results of the others.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tempfile::TempDir;
use towline_end_to_end::cluster::ACCEL;
use towline_end_to_end::process::{self, Process};

use super::Benchmark;
use super::rounds::{self, Figure};
use crate::page;

/// The file that a worker creates when it starts to idle.
const IDLE_MARK: &str = "idle";
/// The file with a line for each figure: its label and its results, separated by tabs.
const RESULTS: &str = "results";
const BENCHMARK_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes Ctrl-C an error of the next wait, so that the workers are cleaned up.
pub(super) fn handle_interrupts() -> anyhow::Result<()> {
    ctrlc::set_handler(|| IS_INTERRUPTED.store(true, Ordering::Relaxed)).context("handling Ctrl-C")
}

/// The process of one benchmark. Dropping it ends all that the benchmark has started.
pub(super) struct Worker {
    child: Child,
    folder: TempDir,
    deadline: Instant,
}

impl Worker {
    pub(super) fn start(
        name: &str,
        builds: &[PathBuf],
        rounds: Option<u16>,
        has_kvm: bool,
    ) -> anyhow::Result<Self> {
        // Keep the path short, because it is a prefix of Unix socket addresses.
        let folder = tempfile::Builder::new().prefix("b").tempdir()?;

        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--only", name, "--worker"]).arg(folder.path()).env("TMPDIR", folder.path());
        for (flag, build) in ["--bin-dir", "--old"].into_iter().zip(builds) {
            command.arg(flag).arg(build);
        }
        command.args(rounds.map(|rounds| format!("--rounds={rounds}")));

        // A failed trial of KVM is not cached, so each of the many nodes would repeat it.
        if !has_kvm {
            command.env(ACCEL, "tcg");
        }

        let child = command.spawn().context("starting a benchmark")?;
        Ok(Self { child, folder, deadline: Instant::now() + BENCHMARK_TIMEOUT })
    }

    /// Waits until the benchmark no longer needs the machine, because it has ended or is idle.
    pub(super) fn wait_until_idle(&mut self) -> anyhow::Result<()> {
        while !self.folder.path().join(IDLE_MARK).exists() && !self.poll()? {}
        Ok(())
    }

    /// Waits for the benchmark's end, and returns its figures unless it has failed.
    pub(super) fn finish(mut self) -> anyhow::Result<Option<Vec<Figure>>> {
        while !self.poll()? {}

        let Ok(results) = fs::read_to_string(self.folder.path().join(RESULTS)) else {
            return Ok(None);
        };
        let figures = results.lines().filter_map(|line| {
            let mut cells = line.split('\t').map(str::to_owned);
            Some(Figure { label: cells.next()?, results: cells.collect() })
        });
        Ok(Some(figures.collect()))
    }

    /// Waits briefly, and returns whether the benchmark is over. One that takes too long is ended.
    fn poll(&mut self) -> anyhow::Result<bool> {
        anyhow::ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        if self.child.try_wait()?.is_none() && Instant::now() < self.deadline {
            std::thread::sleep(POLL_INTERVAL);
            return Ok(false);
        }

        self.end_processes();
        Ok(true)
    }

    fn end_processes(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());

        // A supervisor may restart a server before it is ended itself, so one pass is not enough.
        for _ in 0..50 {
            let leftovers = process::of(self.folder.path());
            if leftovers.is_empty() {
                return;
            }
            leftovers.iter().for_each(Process::kill);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.end_processes();
    }
}

/// Measures a benchmark in this process, and puts the results into the worker's folder.
#[expect(clippy::print_stderr, reason = "progress")]
pub(super) fn serve(
    benchmark: &Benchmark,
    builds: &[PathBuf],
    rounds: Option<u16>,
    folder: &Path,
) -> anyhow::Result<()> {
    let prepared = builds.iter().map(|bin_dir| (benchmark.prepare)(bin_dir));
    let mut prepared = prepared.collect::<anyhow::Result<Vec<_>>>()?;
    if !benchmark.idle.is_zero() {
        fs::write(folder.join(IDLE_MARK), "")?;
        std::thread::sleep(benchmark.idle);
    }

    let rounds = rounds.map_or(benchmark.rounds, usize::from);
    let figures = rounds::alternate(&mut prepared, benchmark.warm_up_rounds, rounds)?;

    // The report shows only the page's rows, so a figure without one would vanish unnoticed.
    let page_text = page::read(page::PERFORMANCE)?;
    let mut results = String::new();
    for Figure { label, results: cells } in figures {
        eprintln!("         {label}: {}", cells.join("; "));
        anyhow::ensure!(
            page::result(&page_text, &label).is_some(),
            "the page has no row `{label}`"
        );
        results += &format!("{label}\t{}\n", cells.join("\t"));
    }
    Ok(fs::write(folder.join(RESULTS), results)?)
}

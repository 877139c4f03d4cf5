//! `cargo sim --seed N --until M`: runs each seed's plans, and prints how often they have reached each
//! dangerous situation. A plan that breaks an invariant is shrunk, and printed as a short history. The
//! same seeds give the same trace.
#![expect(clippy::print_stdout, reason = "the results go to stdout")]

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use towline_simulator::{
    Detail, Failure, KNOWN_BUGS, Plan, Situation, Situations, Theme, replay, run, shrink,
};

/// A third of a run's time is spent on allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// A run of at least this many seeds must reach every situation.
const LONG_RUN_SEEDS: u64 = 500;

/// Simulate clusters under faults
#[derive(Debug, Parser)]
struct Arguments {
    /// First seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Last seed [default: run until a violation or `--for`]
    #[arg(long, value_name = "M")]
    until: Option<u64>,
    /// Start no new seed after this many seconds
    #[arg(long = "for", value_name = "SECONDS")]
    lasts: Option<u64>,
    /// Number of threads; 0 uses all CPUs
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Run only the plans of this theme
    #[arg(long)]
    theme: Option<Theme>,
    /// Show every change of a sandbox, checkpoint or disk in a failure's history
    #[arg(long)]
    verbose: bool,
    /// List each failing seed without its history, and continue
    #[arg(long)]
    keep_going: bool,
    /// Plant each known bug, and fail unless one seed in ten catches it
    #[arg(long, requires = "until", conflicts_with_all = ["lasts", "theme", "verbose", "keep_going"])]
    planted: bool,
}

/// The results of the seeds that one thread has run, or all threads.
#[derive(Debug, Default)]
struct Totals {
    seeds: u64,
    simulated_ms: u64,
    trace: u64,
    situations: Situations,
    failures: Vec<(u64, Theme)>,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.simulated_ms += other.simulated_ms;
        // XOR is independent of the order in which seeds finish.
        self.trace ^= other.trace;
        self.situations.add(&other.situations);
        self.failures.extend(other.failures);
    }
}

/// Hands the seeds out to the threads.
struct Seeds<'a> {
    arguments: &'a Arguments,
    began: Instant,
    next: AtomicU64,
    is_stopped: AtomicBool,
}

impl<'a> Seeds<'a> {
    fn new(arguments: &'a Arguments) -> Self {
        let next = AtomicU64::new(arguments.seed);
        Self { arguments, began: Instant::now(), next, is_stopped: AtomicBool::new(false) }
    }

    fn take(&self) -> Option<u64> {
        let lasts = self.arguments.lasts.map_or(Duration::MAX, Duration::from_secs);
        if self.began.elapsed() >= lasts || self.is_stopped.load(Ordering::Relaxed) {
            return None;
        }
        let seed = self.next.fetch_add(1, Ordering::Relaxed);
        (seed <= self.arguments.until.unwrap_or(u64::MAX)).then_some(seed)
    }

    /// Runs `work` on each thread, and returns their results.
    fn on_all_threads<T: Send>(&self, work: impl Fn() -> T + Sync) -> Vec<T> {
        let threads = match self.arguments.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        };
        std::thread::scope(|scope| {
            let handles: Vec<_> = (0..threads).map(|_| scope.spawn(&work)).collect();
            handles.into_iter().map(|handle| handle.join().expect("a seed panicked")).collect()
        })
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let has_passed = if arguments.planted { catch_bugs(&arguments) } else { search(&arguments) };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the seeds, prints their results, and returns whether they have passed.
fn search(arguments: &Arguments) -> bool {
    let seeds = Seeds::new(arguments);
    let mut totals = Totals::default();
    for of_thread in seeds.on_all_threads(|| run_seeds(&seeds)) {
        totals.add(of_thread);
    }
    let took_s = seeds.began.elapsed().as_secs();

    let is_long = totals.seeds >= LONG_RUN_SEEDS && arguments.theme.is_none();
    if is_long {
        for situation in Situation::ALL {
            println!("{:9}  {}", totals.situations.count(*situation), situation.description());
        }
    }
    let missed = if is_long { totals.situations.missed() } else { Vec::new() };
    for situation in &missed {
        println!("never reached: {}", situation.description());
    }

    if !arguments.keep_going {
        for (seed, theme) in &totals.failures {
            explain(*seed, *theme, if arguments.verbose { Detail::Full } else { Detail::Brief });
        }
    }

    let hours = totals.simulated_ms as f64 / 3_600_000.0;
    let Totals { seeds, trace, failures, .. } = totals;
    println!(
        "{seeds} seeds from {}: {hours:.1} cluster-hours in {took_s} s, {} failed",
        arguments.seed,
        failures.len()
    );
    println!("trace: {trace:#018x}");
    failures.is_empty() && missed.is_empty()
}

fn run_seeds(seeds: &Seeds<'_>) -> Totals {
    let themes = seeds.arguments.theme.as_ref().map_or(&Theme::ALL[..], std::slice::from_ref);
    let mut totals = Totals::default();
    let mut last_progress = Instant::now();
    while let Some(seed) = seeds.take() {
        totals.seeds += 1;
        for &theme in themes {
            match run(&Plan::generate(seed, theme)) {
                Ok(report) => {
                    totals.simulated_ms += report.time_ms;
                    totals.trace ^= report.trace;
                    totals.situations.add(&report.situations);
                }
                Err(Failure { what, .. }) => {
                    println!("seed {seed}, {theme:?}: {what}");
                    totals.failures.push((seed, theme));
                    seeds.is_stopped.store(!seeds.arguments.keep_going, Ordering::Relaxed);
                }
            }
        }

        if last_progress.elapsed() > PROGRESS_INTERVAL {
            last_progress = Instant::now();
            println!("reached seed {seed}");
        }
    }
    totals
}

/// Prints the history of the smallest form of a failing plan.
fn explain(seed: u64, theme: Theme, detail: Detail) {
    println!("shrinking seed {seed}, {theme:?}");
    let plan = shrink(&Plan::generate(seed, theme));
    if let Err(failure) = replay(&plan, detail) {
        println!("{failure}");
    }
    println!("replay with: cargo sim --seed {seed} --until {seed} --verbose");
}

/// Prints how many seeds catch each known bug, and returns whether one in ten does.
fn catch_bugs(arguments: &Arguments) -> bool {
    let mut has_passed = true;
    for known in KNOWN_BUGS {
        let seeds = Seeds::new(arguments);
        let outcomes: Vec<bool> = seeds
            .on_all_threads(|| {
                let own = std::iter::from_fn(|| seeds.take());
                own.map(|seed| known.caught_by(seed).is_some()).collect::<Vec<_>>()
            })
            .concat();

        let caught = outcomes.iter().filter(|is_caught| **is_caught).count();
        let is_enough = caught * 10 >= outcomes.len();
        let remark = if is_enough { "" } else { ": too few" };
        println!("{caught:5} of {} seeds catch {:?}{remark}", outcomes.len(), known.bug);
        has_passed &= is_enough;
    }
    has_passed
}

//! `cargo sim --seed N --until M`: runs each seed in every setup, and prints the simulated
//! cluster-hours and any failure. Exits with 1 at the first violation, which can be replayed. The
//! same seeds give the same trace.
#![expect(clippy::print_stdout, reason = "the results go to stdout")]

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use towline_simulator::{Failure, Setup, run};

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
}

/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let began = Instant::now();
    let next = AtomicU64::new(arguments.seed);
    let simulated_ms = AtomicU64::new(0);
    let failed = AtomicBool::new(false);
    let trace = AtomicU64::new(0);
    let until = arguments.until.unwrap_or(u64::MAX);
    let lasts = arguments.lasts.map_or(Duration::MAX, Duration::from_secs);
    let threads = match arguments.threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        threads => threads,
    };
    let print_progress = |seed: u64| {
        let hours = simulated_ms.load(Ordering::Relaxed) as f64 / 3_600_000.0;
        let real = began.elapsed().as_secs_f64() / 3600.0 * threads as f64;
        println!(
            "seeds {} to {seed}: {hours:.1} cluster-hours, {:.0} times real time on each of {threads} \
             threads",
            arguments.seed,
            hours / real
        );
    };
    let play = || -> Result<(), Failure> {
        let mut last_report = Instant::now();
        while began.elapsed() < lasts && !failed.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed > until {
                break;
            }
            for setup in Setup::all(seed).into_iter().chain([
                Setup::fanning(seed),
                Setup::storing(seed),
                Setup::sleeping(seed),
                Setup::filling(seed),
                Setup::rolling_back(seed),
            ]) {
                let report = run(setup).inspect_err(|_| failed.store(true, Ordering::Relaxed))?;
                simulated_ms.fetch_add(report.time_ms, Ordering::Relaxed);
                // XOR is independent of the order in which threads finish.
                trace.fetch_xor(report.trace, Ordering::Relaxed);
            }
            if last_report.elapsed() > PROGRESS_INTERVAL {
                last_report = Instant::now();
                print_progress(seed);
            }
        }
        Ok(())
    };
    let failures: Vec<Failure> = std::thread::scope(|scope| {
        let playing: Vec<_> = (0..threads).map(|_| scope.spawn(play)).collect();
        let ended = playing.into_iter().map(|thread| thread.join().expect("a seed panicked"));
        ended.filter_map(Result::err).collect()
    });
    for failure in &failures {
        println!("{failure}");
    }
    print_progress(next.load(Ordering::Relaxed).saturating_sub(1).min(until));
    println!("trace: {:#018x}", trace.load(Ordering::Relaxed));
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

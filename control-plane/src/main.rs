//! `towline-control-plane --config F`: one member of the control plane. Ends with 0 on SIGTERM or
//! SIGINT, and with 1 and a reason when it cannot go on.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use towline_control_plane::{Config, bootstrap, offline, recovery, start};

/// Records are many small allocations, made by one thread and freed by another: glibc took a fifth of all time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// One member of Towline's control plane.
#[derive(Debug, Parser)]
#[command(name = "towline-control-plane", version)]
struct Args {
    /// Configuration file (TOML: data_dir, listen, member_name)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Do this with the member's data instead of running it
    #[command(subcommand)]
    offline: Option<Offline>,
}

/// What is done with a member's data. The member must not run, but for a backup.
#[derive(Debug, Subcommand)]
enum Offline {
    /// Found a new cluster in an empty data directory, unless a member named in `join` is running
    Init {
        /// Print an object
        #[arg(long)]
        json: bool,
    },
    /// Check the log and the state that it makes, as a start would and more
    Verify {
        /// Print an object
        #[arg(long)]
        json: bool,
    },
    /// Print the log's entries, an object each
    Dump,
    /// Copy all that the member knows, and the cluster's keys, into a new folder
    Backup {
        /// The folder
        to: PathBuf,
        /// Print an object
        #[arg(long)]
        json: bool,
    },
    /// Go on alone with what this member (or backup) knows, because all others are lost for good
    Recover {
        /// The other members' data is deleted. Without this, only say what would be lost
        #[arg(long)]
        others_are_gone: bool,
        /// Print an object
        #[arg(long)]
        json: bool,
    },
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(what) = args.offline {
        return match look(&args.config, &what) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        };
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return fail(&anyhow::Error::new(error).context("starting the runtime")),
    };
    let (result, telemetry) = runtime.block_on(async {
        let telemetry = towline_link::telemetry::init("towline-control-plane");
        (run(args).await, telemetry)
    });
    telemetry.shutdown();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn look(config: &Path, what: &Offline) -> anyhow::Result<()> {
    let config = Config::load(config)?;
    let mut out = std::io::stdout().lock();
    match what {
        Offline::Init { json } => {
            say(&mut out, *json, &bootstrap::init(&config)?, bootstrap::summary)?;
        }
        Offline::Verify { json } => {
            let seen = offline::verify(&config)?;
            say(&mut out, *json, &seen, |seen| offline::summary(&config.data_dir, seen))?;
        }
        Offline::Backup { to, json } => {
            let seen = recovery::backup(&config, to)?;
            say(&mut out, *json, &seen, |seen| offline::summary(to, seen))?;
        }
        Offline::Recover { others_are_gone, json } => {
            let done = recovery::recover(&config, *others_are_gone)?;
            say(&mut out, *json, &done, recovery::summary)?;
        }
        Offline::Dump => offline::dump(&config, |entry| Ok(writeln!(out, "{entry}")?))?,
    }
    Ok(())
}

fn say(
    out: &mut impl Write,
    json: bool,
    value: &Value,
    text: impl Fn(&Value) -> String,
) -> std::io::Result<()> {
    writeln!(out, "{}", if json { value.to_string() } else { text(value) })
}

async fn run(args: Args) -> anyhow::Result<()> {
    let config = Config::load(&args.config)?;
    let mut terminate = signal(SignalKind::terminate()).context("listening for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listening for SIGINT")?;
    let mut running = start(config).await?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        error = running.failed() => return Err(error),
    }
    tracing::info!("stopping");
    running.shutdown().await
}

#[expect(clippy::print_stderr, reason = "the one place that says why the process ended")]
fn fail(error: &anyhow::Error) -> ExitCode {
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

//! `towline-control-plane --config FILE`: runs one member of the control plane. Exits with 0 on
//! SIGTERM or SIGINT, and with 1 and an error message on failure.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use towline_control_plane::{Config, backup, bootstrap, offline, recovery, start};

/// Records are many small allocations, often freed on another thread. glibc's allocator spends a
/// fifth of all CPU time on them.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run one member of Towline's control plane
#[derive(Debug, Parser)]
#[command(name = "towline-control-plane", version)]
struct Args {
    /// Configuration file (TOML: data_dir, listen, member_name)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Operate on the member's data instead of running it
    #[command(subcommand)]
    offline: Option<Offline>,
}

/// Operations on a member's data. The member must be stopped, except to take or list backups.
#[derive(Debug, Subcommand)]
enum Offline {
    /// Found a new cluster in an empty data directory, unless a member named in `join` is running
    Init {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Verify the log and check the invariants of the state after each entry
    Verify {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the log entries as JSON, one per line
    Dump,
    /// Copy the member's state, log and cluster keys to a new directory
    Backup {
        /// The directory to create
        to: PathBuf,
        /// Leave out the cluster's keys, so that the backup reveals no secret; `recover` then needs
        /// them from a full backup
        #[arg(long)]
        without_keys: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the scheduled backups in the destination of the table `backup`
    ListBackups {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Decrypt a scheduled backup into the empty data directory, for `recover`
    Restore {
        /// The backup's name, from `list-backups`
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Form a single-member cluster from this member or backup, after permanently losing all others
    Recover {
        /// Confirm that the other members' data is deleted; without it, only report what would be
        /// lost
        #[arg(long)]
        others_are_gone: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(what) = args.offline {
        return match run_offline(&args.config, &what) {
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
        let telemetry = towline_telemetry::logging::init("towline-control-plane");
        (run(args).await, telemetry)
    });
    telemetry.shutdown();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn run_offline(config: &Path, what: &Offline) -> anyhow::Result<()> {
    let config = Config::load(config)?;
    let mut out = std::io::stdout().lock();
    match what {
        Offline::Init { json } => {
            print_result(&mut out, *json, &bootstrap::init(&config)?, bootstrap::summary)?;
        }
        Offline::Verify { json } => {
            let report = offline::verify(&config)?;
            print_result(&mut out, *json, &report, |report| {
                offline::summary(&config.data_dir, report)
            })?;
        }
        Offline::Backup { to, without_keys, json } => {
            let backup =
                if *without_keys { recovery::backup_without_keys } else { recovery::backup };
            let report = backup(&config, to)?;
            print_result(&mut out, *json, &report, |report| offline::summary(to, report))?;
        }
        Offline::ListBackups { json } => {
            print_result(&mut out, *json, &backup::list(&config)?, backup::summary)?;
        }
        Offline::Restore { name, json } => {
            print_result(&mut out, *json, &backup::restore(&config, name)?, |report| {
                format!("{}. Run `recover` next", offline::summary(&config.data_dir, report))
            })?;
        }
        Offline::Recover { others_are_gone, json } => {
            let done = recovery::recover(&config, *others_are_gone);
            if *json
                && let Err(error) = &done
                && let Some(dry_run) = error.downcast_ref::<recovery::DryRun>()
            {
                writeln!(out, "{}", dry_run.plan)?;
            }
            print_result(&mut out, *json, &done?, recovery::summary)?;
        }
        Offline::Dump => offline::dump(&config, |entry| Ok(writeln!(out, "{entry}")?))?,
    }
    Ok(())
}

fn print_result(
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
    let mut stop = std::pin::pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });

    // An empty member can wait for its peers indefinitely.
    let mut running = tokio::select! {
        running = start(config) => running?,
        () = &mut stop => return Ok(()),
    };

    tokio::select! {
        () = stop => {}
        error = running.failed() => return Err(error),
    }
    tracing::info!("stopping");
    running.shutdown().await
}

#[expect(clippy::print_stderr, reason = "the only place that prints the exit error")]
fn fail(error: &anyhow::Error) -> ExitCode {
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

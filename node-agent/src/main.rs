//! The `towline-node-agent --config F [COMMAND]` binary: arguments, signals and exit code.
//! The rest is in the library.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};
use towline_node_agent::cluster::drain;
use towline_node_agent::config::{Config, ScannerSettings, cache_of_environment};
use towline_node_agent::doctor::{self, Check, Grade};
use towline_node_agent::node::{Exit, start_until, store_dir};
use towline_node_agent::vm::kernel;
use towline_node_agent::{gpu_driver, kubernetes, memory, prepare, supervisor};
use towline_telemetry::logging;

/// Runs sandboxes as microVMs on this machine.
#[derive(Debug, Parser)]
#[command(name = "towline-node-agent", version)]
struct Arguments {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Download the guest kernel and, with --config, build the initramfs; then exit
    Prepare,
    /// Check that this machine can run a node and suggest fixes; exit with 1 if a requirement is
    /// missing
    Doctor {
        /// Print one JSON object per check
        #[arg(long)]
        json: bool,
    },
    /// Run only the checks of Syft and Grype, for `tow doctor`
    #[command(hide = true)]
    Scanners {
        #[arg(long)]
        syft: Option<PathBuf>,
        #[arg(long)]
        grype: Option<PathBuf>,
        #[arg(long)]
        json: bool,
    },
    /// Run only the check that boots, saves and restores a guest, for `tow doctor`
    #[command(hide = true)]
    Microvm,
    /// Drain this node before a shutdown and wait until its sandboxes have moved or stopped; a reboot ends the drain
    Drain {
        /// Stop sandboxes that cannot move after this many seconds
        #[arg(long, value_name = "SECONDS", default_value_t = 10)]
        stop_after: u32,
        /// Exit with 1 if sandboxes still run or move after this many seconds
        #[arg(long, value_name = "SECONDS", default_value_t = 80)]
        timeout: u32,
    },
    /// End a drain that this node started, without a reboot
    Resume,
    /// Run the helper and the node agent in a container; on SIGTERM, suspend the sandboxes until the next start
    Supervise,
    /// Drain this node when Kubernetes evicts this pod, for the Helm chart
    #[command(hide = true)]
    DrainGuard {
        /// The node's pod
        pod: String,
        /// The time that a drain may take
        seconds: u32,
    },
    /// Keep a drain guard beside each node's pod, for the Helm chart
    #[command(hide = true)]
    DrainController {
        /// The label selector of the release's pods
        selector: String,
        /// The JSON file with a guard's pod for each pool
        templates: PathBuf,
    },
    /// Check, update or pack the guest kernel
    #[command(subcommand)]
    Kernel(KernelVerb),
    /// Build the disk with a GPU driver for guests
    #[command(subcommand)]
    GpuDriver(GpuDriverVerb),
}

#[derive(Debug, Subcommand)]
enum GpuDriverVerb {
    /// Build a driver disk for the guest kernel from NVIDIA's or AMD's driver; needs no root
    Build {
        /// The disk to write [default: the node's driver disk, with --config]
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Debian packages, directories of them, unpacked trees or NVIDIA's .run installer
        #[arg(value_name = "INPUT", required = true)]
        inputs: Vec<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
enum KernelVerb {
    /// Show which kernel the node would use; exit with 1 if there is no usable one
    Check {
        /// Check this archive, Debian package, kernel image or root directory instead
        path: Option<PathBuf>,
        /// Print the check as a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Get the kernel if it is missing, and print each step, for `tow up`
    #[command(hide = true)]
    Ensure,
    /// Download the newest kernel, for the node agent's next start
    Update,
    /// Write a kernel archive with its licence and source notice, and print the kernel's release
    Pack {
        /// The archive to write
        #[arg(value_name = "OUTPUT.tar.zst")]
        output: PathBuf,
        /// Pack this Debian package instead of downloading the cloud kernel with apt
        #[arg(long, value_name = "FILE.deb")]
        from: Option<PathBuf>,
    },
}

fn main() -> ExitCode {
    memory::tune_malloc();
    let arguments = Arguments::parse();
    let result = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")
        .and_then(|runtime| {
            let result = runtime.block_on(run(arguments));
            // Do not wait for blocking work (an import, a copy): it may be slow and is safe to
            // interrupt.
            runtime.shutdown_background();
            result
        });
    match result {
        Ok(code) => code,
        Err(error) => {
            report(&error);
            ExitCode::FAILURE
        }
    }
}

#[expect(clippy::print_stderr, reason = "prints the fatal error")]
fn report(error: &anyhow::Error) {
    eprintln!("error: {error:#}");
}

async fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let telemetry = logging::init("towline-node-agent");
    let mut config = arguments.config.as_deref().map(Config::load).transpose()?;

    // The node agent itself needs the configured directory, from which it may have images to move.
    if let Some(config) = &mut config
        && arguments.verb.is_some()
    {
        config.cache_dir = store_dir::current(config);
    }

    let result = match arguments.verb {
        Some(Verb::Prepare) => {
            tokio::task::spawn_blocking(move || match config {
                Some(config) => prepare(&config).map(|_| ()),
                None => prepare_kernel(),
            })
            .await?
        }
        Some(Verb::Kernel(verb)) => {
            return tokio::task::spawn_blocking(move || run_kernel(verb, config.as_ref())).await?;
        }
        Some(Verb::GpuDriver(verb)) => {
            tokio::task::spawn_blocking(move || run_gpu_driver(verb, config.as_ref())).await?
        }
        Some(Verb::Doctor { json }) => {
            let checks = doctor::check(config.as_ref()).await;
            show(&checks, json);
            let missing = checks.iter().any(|check| check.grade == Grade::Missing);
            return Ok(if missing { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
        Some(Verb::Scanners { syft, grype, json }) => {
            let settings = ScannerSettings { syft, grype, ..Default::default() };
            show(&doctor::scanners(&settings, &cache_dir(config.as_ref())?).await, json);
            Ok(())
        }
        Some(Verb::Microvm) => {
            show(&[doctor::microvm(&config.context("--config FILE is missing")?).await], true);
            Ok(())
        }
        Some(Verb::Drain { stop_after, timeout }) => {
            let config = config.context("--config FILE is missing")?;
            let [stop_after, timeout] =
                [stop_after, timeout].map(|s| Duration::from_secs(s.into()));
            drain::drain(&config, stop_after, timeout).await
        }
        Some(Verb::Resume) => drain::resume(&config.context("--config FILE is missing")?).await,
        Some(Verb::Supervise) => {
            let (path, config) =
                arguments.config.zip(config).context("--config FILE is missing")?;
            supervisor::run(&path, &config, terminated()?).await
        }
        Some(Verb::DrainGuard { pod, seconds }) => {
            let config = config.context("--config FILE is missing")?;
            kubernetes::guard(&config, &pod, Duration::from_secs(seconds.into()), terminated()?)
                .await
        }
        Some(Verb::DrainController { selector, templates }) => {
            kubernetes::keep_guards(&selector, &templates, terminated()?).await
        }
        None => {
            let config = config.context("--config FILE is missing")?;
            let terminated = terminated()?;
            let mut suspend =
                signal(SignalKind::user_defined1()).context("listening for SIGUSR1")?;
            let stop = async {
                tokio::select! {
                    () = terminated => {
                        tracing::info!("stopping; sandboxes keep running");
                        Exit::KeepRunning
                    }
                    _ = suspend.recv() => {
                        tracing::info!("stopping; sandboxes are suspended until the next start");
                        Exit::Suspend
                    }
                }
            };
            start_until(config, stop).await
        }
    };

    tokio::task::spawn_blocking(move || telemetry.shutdown()).await?;
    result.map(|()| ExitCode::SUCCESS)
}

/// Returns a future that completes at SIGTERM or SIGINT.
fn terminated() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate()).context("listening for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listening for SIGINT")?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[expect(clippy::print_stdout, reason = "prints the command's output")]
fn show(checks: &[Check], json: bool) {
    for check in checks {
        if json {
            println!("{}", check.object());
        } else {
            println!("{}", check.text());
        }
    }
}

/// Downloads the guest kernel into the user's cache.
fn prepare_kernel() -> anyhow::Result<()> {
    kernel::ensure(&cache_dir(None)?, &progress).context("getting the guest kernel")?;
    Ok(())
}

#[expect(clippy::print_stdout, reason = "prints the command's output")]
fn run_kernel(verb: KernelVerb, config: Option<&Config>) -> anyhow::Result<ExitCode> {
    let configured = config.and_then(|config| config.kernel.as_deref());
    match verb {
        KernelVerb::Check { path, json } => {
            let check = doctor::guest_kernel(&cache_dir(config)?, path.as_deref().or(configured));
            show(std::slice::from_ref(&check), json);
            if check.grade == Grade::Missing {
                return Ok(ExitCode::FAILURE);
            }
        }
        KernelVerb::Ensure => {
            kernel::ensure_from(&cache_dir(config)?, configured, &|step| println!("{step}"))?;
        }
        KernelVerb::Update => {
            let kernel = kernel::update(&cache_dir(config)?, configured, &progress)?;
            println!("new sandboxes use Linux {} once the node agent restarts", kernel.release);
        }
        KernelVerb::Pack { output, from } => {
            let release = kernel::pack(&output, from.as_deref(), &progress)?;
            println!("{release}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[expect(clippy::print_stdout, reason = "prints the command's output")]
fn run_gpu_driver(verb: GpuDriverVerb, config: Option<&Config>) -> anyhow::Result<()> {
    let GpuDriverVerb::Build { output, inputs } = verb;
    let output = output
        .or_else(|| config.map(|config| config.gpus.driver_path(&config.data_dir)))
        .context("no place for the disk: pass --config FILE or --output FILE")?;
    let configured = config.and_then(|config| config.kernel.as_deref());
    let kernel = kernel::ensure_from(&cache_dir(config)?, configured, &progress)
        .context("getting the guest kernel")?;
    let disk = gpu_driver::build(&inputs, &kernel.release, &output, &progress)?;
    println!("wrote {}: {disk}", output.display());
    Ok(())
}

fn cache_dir(config: Option<&Config>) -> anyhow::Result<PathBuf> {
    let cache = config.map(|config| config.cache_dir.clone()).or_else(cache_of_environment);
    cache.context("neither XDG_CACHE_HOME nor HOME is set: pass --config FILE")
}

fn progress(text: &str) {
    tracing::info!("{text}");
}

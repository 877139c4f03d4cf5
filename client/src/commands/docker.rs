//! `tow docker`: serves a sandbox's Docker daemon on a private local socket.
//!
//! Connections are forwarded byte for byte, each direction until it is closed, so attached
//! containers and BuildKit sessions work. Meanwhile the folder syncs, and ports are published.

mod endpoint;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use rustix::process::Pid;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use towline_daemon::tcp::{self, ForwardTarget};
use towline_proto::v1;
use towline_proto::v1::exit_status::How;
use towline_sdk::{human, ids};
use towline_streams::MemoryBudget;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::docker::{self, SOCKET, problem};
use towline_workspace::folder::{FolderConfig, ProjectFolder};
use towline_workspace::guest::Guest;
use towline_workspace::signal::{self, Termination};
use towline_workspace::sync::hooks;
use towline_workspace::workspace::{Options, current_or_new};
use towline_workspace::{ports, sandbox, select};

use crate::args::{AutoPublishArgs, PortArgs, SpecArgs};
use crate::env::Env;
use crate::error::{self, Failure, Outcome};
use crate::tunnel::exec::Ended;
use endpoint::Endpoint;

/// Maximum number of concurrent connections. Further ones wait to be accepted.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of bytes buffered for all connections.
const BUFFERED_MAX: usize = 16 << 20;
/// Delay after a failed `accept`, such as for lack of descriptors.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `tow docker`.
#[derive(Debug, Args)]
pub struct DockerArgs {
    /// Sandbox spec flags.
    #[command(flatten)]
    pub spec: SpecArgs,
    /// Port flags.
    #[command(flatten)]
    pub ports: PortArgs,
    /// Automatic port forwarding flags.
    #[command(flatten)]
    pub appear: AutoPublishArgs,
    /// Disable file sync
    #[arg(long)]
    pub no_sync: bool,
    /// Name or ID of the sandbox [default: this folder's, created if missing]
    #[arg(id = "sandbox", value_name = "NAME")]
    pub name: Option<String>,
    /// Run this command on this machine with DOCKER_HOST set, and exit with it
    #[arg(value_name = "CMD", last = true)]
    pub command: Vec<OsString>,
}

pub(super) async fn run(args: DockerArgs, env: &Env) -> Outcome {
    let wanted = ports::wanted(&FolderConfig::default(), &args.ports.publish)?;

    let (cluster, sandbox) = match args.name.as_ref().filter(|name| *name != select::CURRENT) {
        None => {
            let mut options = Options::default();
            options.spec = args.spec.options();
            options.spec.docker = true;
            options.no_sync = args.no_sync;
            current_or_new(options, env).await?
        }
        Some(_) if args.spec != SpecArgs::default() => {
            let text = "flags that describe a new sandbox cannot be combined with NAME";
            return Err(Failure::usage(text).hint("`--name NAME` names a new sandbox").into());
        }
        Some(name) => {
            let cluster = Cluster::open(env, Start::UnlessDown).await?;
            let sandbox = cluster.find_sandbox(name).await?.ok_or_else(|| {
                Failure::new(format!("there is no sandbox `{}`", human::printable(name)))
                    .hint("`tow ls` lists sandboxes; a command follows `--`, as in `tow docker -- docker ps`")
            })?;
            (cluster, sandbox)
        }
    };

    let sandbox = sandbox::ensure_running(&cluster, sandbox, &env.printer).await?;
    let guest = Guest::of(env, cluster, &sandbox)?;
    docker::wait(&guest, &sandbox, env).await?;

    // The folder syncs and the ports stay published until the end of this function.
    let folder =
        if args.no_sync { None } else { sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox) };
    let synced = folder.as_ref().map(|folder| (&sandbox, folder));
    let _lease = hooks::sync_before(&guest, synced, env).await?;
    let _ports = ports::lease(guest.daemon(), &sandbox, &wanted, env).await?;

    // Serve until the local command exits or, without one, until a signal arrives.
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let (endpoint, listener) = Endpoint::bind(&guest.name(), args.command.is_empty(), env.printer)?;
    let work = async {
        match args.command.split_first() {
            Some((program, words)) => run_here(program, words, &endpoint, &mut signals).await,
            None => {
                endpoint.announce()?;
                signals.next().await;
                Ok(How::Code(0))
            }
        }
    };
    let serving = Box::pin(async {
        tokio::select! {
            how = work => how,
            never = serve(listener, &guest, env) => never,
        }
    });

    let auto_publish = !args.appear.no_auto_publish;
    let how = ports::with_auto_publish(auto_publish, &guest, env, BTreeSet::new(), serving).await?;

    drop((endpoint, signals));
    let ended = Ended::Exited(v1::ExitStatus { how: Some(how), ..Default::default() });
    Ok(hooks::sync_after(&guest, synced, ended, env).await?.exit())
}

/// Forwards connections until the future is dropped. A repeated failure is reported once.
async fn serve(listener: UnixListener, guest: &Guest<'_>, env: &Env) -> ! {
    let memory = MemoryBudget::new(BUFFERED_MAX);
    let mut connections = JoinSet::new();
    let mut reported = None;
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                let Ok((socket, _)) = accepted else {
                    tokio::time::sleep(ACCEPT_INTERVAL).await;
                    continue;
                };
                let opener = guest.opener();
                let memory = std::sync::Arc::clone(&memory);
                connections.spawn(async move {
                    let target = ForwardTarget::Unix(SOCKET.into());
                    problem(tcp::forward(&opener, ids::random(), &target, socket, &memory).await)
                });
            }
            Some(Ok(problem)) = connections.join_next() => {
                if problem != reported && let Some(why) = &problem {
                    env.printer.warning(format!("cannot reach the Docker daemon: {why}"));
                }
                reported = problem;
            }
        }
    }
}

/// Runs a local command against the endpoint, and passes termination signals on to it.
async fn run_here(
    program: &OsString,
    words: &[OsString],
    endpoint: &Endpoint,
    signals: &mut Termination,
) -> anyhow::Result<How> {
    let mut command = tokio::process::Command::new(program);
    // Testcontainers mounts the socket into its cleanup container, by its path on the daemon's side.
    command
        .args(words)
        .env("DOCKER_HOST", endpoint.url())
        .env("TESTCONTAINERS_DOCKER_SOCKET_OVERRIDE", SOCKET);

    // If this machine is itself a container, Testcontainers would look for ports at Docker's bridge.
    command.env("TESTCONTAINERS_HOST_OVERRIDE", "localhost");
    command.env("TESTCONTAINERS_CONNECTION_MODE", "docker_host");
    for name in ["DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"] {
        command.env_remove(name);
    }

    let mut child = command.spawn().map_err(|cause| {
        let is_missing = cause.kind() == std::io::ErrorKind::NotFound;
        let text = format!(
            "could not run `{}` on this machine",
            human::excerpt(&program.to_string_lossy())
        );
        Failure::new(text).because(cause).code(if is_missing {
            error::NOT_FOUND
        } else {
            error::CANNOT_EXECUTE
        })
    })?;

    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let has_terminal = std::io::stdin().is_terminal() || std::io::stderr().is_terminal();
    loop {
        match signals.or(child.wait()).await {
            Ok(status) => {
                return Ok(signal::how_it_ended(status.context("waiting for the command")?));
            }
            // The terminal sends ctrl-c to the command too.
            Err(number) if has_terminal && number == towline_proto::signal::INT => {}
            Err(number) => {
                if let Some(pid) = pid {
                    // It fails only if the command has exited.
                    let _ = signal::send(pid, number);
                }
            }
        }
    }
}

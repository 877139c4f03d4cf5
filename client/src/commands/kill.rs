//! `tow kill`: stops sandboxes without a grace period, signals their main commands, or ends one
//! command. A job that has no sandbox yet is cancelled.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use towline_proto::ids::ExecId;
use towline_proto::v1;
use towline_sdk::exec::commands;
use towline_sdk::processes;
use towline_sdk::views::JobView;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::{parse, sandbox};

use crate::args::parse_exec_id;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::jobs::{self, Named};
use crate::output::json;

/// Time allowed for the guest agent to kill the processes, before an ordinary stop takes over.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `tow kill`.
#[derive(Debug, Args)]
pub struct KillArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Signal name or number; any but KILL goes to the main command and leaves the sandbox running
    #[arg(short, long, default_value = "KILL", value_parser = parse::signal)]
    pub signal: i32,
    /// End only the command whose ID starts with this: the signal goes to all of its processes, and
    /// the sandbox keeps running
    #[arg(long, value_name = "ID", value_parser = parse_exec_id)]
    pub exec: Option<ExecId>,
    /// Print one JSON object per sandbox, or with --exec the command
    #[arg(long)]
    pub json: bool,
}

/// Handles every sandbox, even after a failure.
pub(super) async fn run(args: KillArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let mut exit = Exit::OK;
    for name in &args.names {
        let result = match args.exec {
            Some(id) => kill_command(&cluster, name, id, args.signal, env).await,
            None => kill_named(&cluster, name, args.signal, env).await,
        };
        match result {
            Ok((_, object)) if env.printer.json() => env.printer.object(&object)?,
            Ok((name, _)) => env.printer.answer(name)?,
            Err(error) => {
                env.printer.failure(&error);
                exit = Exit::NO;
            }
        }
    }
    Ok(exit)
}

/// Signals all processes of a command. Returns its id and its JSON object.
async fn kill_command(
    cluster: &Cluster,
    name: &str,
    id: ExecId,
    signal: i32,
    env: &Env,
) -> anyhow::Result<(String, serde_json::Value)> {
    let sandbox = sandbox::find(cluster, name).await?;
    if !sandbox.wakes_on_use() {
        sandbox::must_run(&sandbox, "signalled")?;
    }

    let guest = Guest::of(env, cluster.clone(), &sandbox)?;
    let command = commands::signal_and_find(&guest, &sandbox, id, signal).await;
    let command = command.map_err(|error| crate::logs::explain_command(error, &guest.name()))?;
    Ok((id.to_string(), json::command(&sandbox, &command)))
}

/// Kills or signals a sandbox, or cancels a job without one. Returns its name and its JSON object.
async fn kill_named(
    cluster: &Cluster,
    name: &str,
    signal: i32,
    env: &Env,
) -> anyhow::Result<(String, serde_json::Value)> {
    match jobs::find(cluster, name).await? {
        Named::Job(job) if signal == towline_proto::signal::KILL && !job.state().is_final() => {
            let view = JobView::from(&jobs::cancel(cluster, &job, env).await?);
            Ok((view.name.clone(), json::value(view)))
        }
        named => {
            let sandbox = kill(cluster, named.into_sandbox()?, signal, env).await?;
            Ok((sandbox::name(&sandbox), json::sandbox(&sandbox)))
        }
    }
}

async fn kill(
    cluster: &Cluster,
    sandbox: v1::Sandbox,
    signal: i32,
    env: &Env,
) -> anyhow::Result<v1::Sandbox> {
    let guest = Guest::of(env, cluster.clone(), &sandbox)?;
    let name = sandbox::name(&sandbox);

    if signal != towline_proto::signal::KILL {
        sandbox::must_run(&sandbox, "signalled")?;
        let delivery = processes::signal(&guest, signal).await;
        delivery
            .map_err(|error| sandbox::explain_unsupported(error, &name))
            .with_context(|| format!("could not signal sandbox {name}"))?;
        return Ok(sandbox);
    }

    if sandbox.sleep.is_some() {
        return Ok(sandbox::stop(cluster, &sandbox, &env.printer).await?);
    }
    if sandbox::has_stopped(&sandbox) {
        return Err(Failure::new(format!("sandbox {name} is not running")).into());
    }

    // With the processes dead, the stop has nothing to wait for.
    let killed = tokio::time::timeout(KILL_TIMEOUT, processes::kill_all(&guest)).await;
    if !matches!(killed, Ok(Ok(()))) {
        tracing::debug!(?killed, "could not kill the processes");
        env.printer.note(format!("could not kill the processes of {name}; stopping it normally"));
    }
    Ok(sandbox::stop(cluster, &sandbox, &env.printer).await?)
}

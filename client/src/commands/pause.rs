//! `tow pause` and `tow resume`: suspend and continue a sandbox. Its memory stays reserved while it
//! is paused.

use clap::Args;
use towline_proto::v1::Desired;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow pause` and `tow resume`.
#[derive(Debug, Args)]
pub struct PauseArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn pause(args: PauseArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    for name in &args.names {
        let sandbox = sandbox::find(&cluster, name).await?;
        let pausing = cluster.set_desired(&sandbox, Desired::Paused).await?;
        let paused = sandbox::wait_paused(&cluster, &pausing, &env.printer).await?;
        env.printer.result(&json::sandbox(&paused), sandbox::name(&paused))?;
    }
    Ok(Exit::OK)
}

pub(super) async fn resume(args: PauseArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    for name in &args.names {
        let sandbox = sandbox::find(&cluster, name).await?;
        let running = sandbox::resume(&cluster, sandbox, &env.printer).await?;
        env.printer.result(&json::sandbox(&running), sandbox::name(&running))?;
    }
    Ok(Exit::OK)
}

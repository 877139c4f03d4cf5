//! `tow stop`: stops sandboxes and preserves their disks.

use clap::Args;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{branch, sandbox};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow stop`.
#[derive(Debug, Args)]
pub struct StopArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: StopArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    for name in &args.names {
        let sandbox = sandbox::find(&cluster, name).await?;
        branch::flush(&cluster, &sandbox, env).await;
        let stopped = sandbox::stop(&cluster, &sandbox, &env.printer).await?;
        env.printer.result(&json::sandbox(&stopped), sandbox::name(&stopped))?;
    }
    Ok(Exit::OK)
}

//! `tow restart`: stops sandboxes and starts them again.

use clap::Args;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{sandbox, session};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::foreground::Terminal;
use crate::output::json;

/// Arguments of `tow restart`.
#[derive(Debug, Args)]
pub struct RestartArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub(crate) json: bool,
}

pub(super) async fn run(args: RestartArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::Always).await?;
    for name in &args.names {
        let sandbox = sandbox::find(&cluster, name).await?;
        let stopped = sandbox::stop_for_restart(&cluster, &sandbox, &env.printer).await?;
        let running = sandbox::ensure_running(&cluster, stopped, &env.printer).await?;
        session::resume(&cluster, &running, env, &Terminal::for_hooks(env)).await?;
        env.printer.result(&json::sandbox(&running), sandbox::name(&running))?;
    }
    Ok(Exit::OK)
}

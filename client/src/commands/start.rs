//! `tow start`: starts stopped sandboxes and waits until they are running.

use clap::Args;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{sandbox, session};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::foreground::Terminal;
use crate::output::json;

/// Arguments of `tow start`.
#[derive(Debug, Args)]
pub struct StartArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: StartArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::Always).await?;
    for name in &args.names {
        let sandbox = sandbox::find(&cluster, name).await?;
        let running = sandbox::ensure_running(&cluster, sandbox, &env.printer).await?;
        session::resume(&cluster, &running, env, &Terminal::for_hooks(env)).await?;
        env.printer.result(&json::sandbox(&running), sandbox::name(&running))?;
    }
    Ok(Exit::OK)
}

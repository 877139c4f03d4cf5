//! `tow inspect`: shows detailed information on sandboxes.

use clap::Args;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::{json, object};

/// Arguments of `tow inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: InspectArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    for name in &args.names {
        object::print(&env.printer, &json::sandbox(&sandbox::find(&cluster, name).await?))?;
    }
    Ok(Exit::OK)
}

//! `tow ps`: lists sandboxes with the defaults and flags of `docker ps`.

use clap::Args;
use towline_proto::v1::{self, Phase};

use super::ls;
use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;
use crate::sandbox;

/// Arguments of `tow ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    /// Also list sandboxes that have stopped
    #[arg(short, long)]
    pub all: bool,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

/// Lists sandboxes. With `quiet`, prints only their names.
pub(super) async fn run(args: PsArgs, quiet: bool, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let mut listed = cluster.list_sandboxes(None).await?;
    listed.retain(|one| args.all || !has_stopped(one));
    if env.printer.json() {
        listed.iter().try_for_each(|one| env.printer.object(&json::sandbox(one)))?;
    } else if quiet {
        listed.iter().try_for_each(|one| env.printer.answer(sandbox::name(one)))?;
    } else {
        ls::table(&listed).iter().try_for_each(|line| env.printer.answer(line))?;
    }
    Ok(Exit::OK)
}

pub(super) fn has_stopped(one: &v1::Sandbox) -> bool {
    matches!(sandbox::phase(one), Phase::Stopped | Phase::Failed | Phase::Lost)
}

//! `tow ps`: lists sandboxes with the defaults and flags of `docker ps`.

use clap::Args;
use towline_sdk::metadata::{Filter, matches};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;
use crate::sandbox_list;

/// Arguments of `tow ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    /// Also list sandboxes that have stopped
    #[arg(short, long)]
    pub all: bool,
    /// Select by metadata=KEY, metadata=KEY=VALUE, state=STATE or name=TEXT (repeatable)
    #[arg(short, long, value_name = "FILTER")]
    pub filter: Vec<Filter>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

/// Lists sandboxes. With `quiet`, prints only their names.
pub(super) async fn run(args: PsArgs, quiet: bool, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let mut listed = cluster.list_sandboxes(None).await?;
    let marks = sandbox_list::Marks::of(&listed);
    // As in Docker, a filter on the state implies `--all`.
    let lists_all = args.all || args.filter.iter().any(|filter| matches!(filter, Filter::State(_)));
    listed.retain(|one| lists_all || one.sleep.is_some() || !sandbox::has_stopped(one));
    listed.retain(|one| matches(&args.filter, one));
    if env.printer.json() {
        listed.iter().try_for_each(|one| env.printer.object(&json::sandbox(one)))?;
    } else if quiet {
        listed.iter().try_for_each(|one| env.printer.answer(sandbox::name(one)))?;
    } else {
        sandbox_list::table(&listed, &marks)
            .iter()
            .try_for_each(|line| env.printer.answer(line))?;
    }
    Ok(Exit::OK)
}

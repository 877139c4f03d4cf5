//! `tow apply`: merges the changes of a fork or a private sandbox into the workspace folder.

use clap::Args;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{review, select};

pub use crate::changes::apply::ApplyOptions;
use crate::env::Env;
use crate::error::Outcome;

/// Arguments of `tow apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Name or ID of a fork or a private sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// The way to apply the changes.
    #[command(flatten)]
    pub options: ApplyOptions,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: ApplyArgs, squash: bool, env: &Env) -> Outcome {
    // Report an invalid path before contacting the cluster.
    args.options.selection()?;

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = select::for_review(&cluster, &args.name).await?;
    if args.options.branch.is_some() && !squash {
        return review::with_changes(&cluster, &sandbox, env, async |running, changes| {
            args.options.apply_with_commits(&cluster, running, changes, env).await
        })
        .await?;
    }

    let changes = review::changes(&cluster, &sandbox, env).await?;
    args.options.apply(&cluster, &sandbox, changes, env).await
}

//! `tow fork`: copies a running sandbox with its memory, processes and disk.

use anyhow::Context as _;
use clap::Args;
use towline_proto::v1::{Desired, Phase};

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::Outcome;
use crate::folder::ProjectFolder;
use crate::sync::fork::Inheritance;
use crate::tunnel::guest::Guest;
use crate::{review, sandbox};

/// Arguments of `tow fork`.
#[derive(Debug, Args)]
pub struct ForkArgs {
    /// Name or ID of the running sandbox to copy
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Number of copies, all from the same snapshot
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub count: u32,
    /// Name of the copy; several are named NEW-1, NEW-2 and so on [default: generated]
    #[arg(long = "name", value_name = "NEW")]
    pub new_name: Option<String>,
    /// Do not sync the project folder before forking
    #[arg(long)]
    pub no_sync: bool,
    /// Print one JSON object per copy
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: ForkArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let source = sandbox::find(&cluster, &args.name).await?;
    // The control plane rejects a source that is not running, with the reason.
    let runs = source.desired() == Desired::Running && sandbox::phase(&source) == Phase::Running;
    let folder = source.spec.as_ref().and_then(ProjectFolder::of_sandbox);
    let inheritance = match &folder {
        Some(folder) if runs && !args.no_sync => {
            let guest = Guest::of(env, cluster.clone(), &source)?;
            Box::pin(Inheritance::after_sync(&guest, &source, folder, env))
                .await
                .context("could not sync the folder before the fork (`--no-sync` skips the sync)")?
        }
        _ => Inheritance::read(&source)?,
    };
    let name = args.new_name.unwrap_or_default();
    let copies = cluster.fork_sandbox(&source, args.count, name).await?;
    if let Some(folder) = &folder {
        copies.iter().try_for_each(|copy| inheritance.pass_to(copy))?;
        inheritance.pass_base(folder, &copies, &env.printer).await;
        env.printer.hint(format!("a fork's folder is a private copy: {}", review::advice("FORK")));
    }
    super::create::print_when_running(&cluster, &copies, false, env).await
}

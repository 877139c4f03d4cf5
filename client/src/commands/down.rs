//! `tow down`: stops the embedded cluster and reports how many sandboxes were stopped, or removes the
//! services from other machines.

use clap::Args;
use towline_sdk::ssh_routes::SshDestination;

use crate::embedded::{self, Layout};
use crate::env::Env;
use crate::error::{Exit, Outcome};

/// Arguments of `tow down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Remove the services from this machine over SSH instead, keeping their data
    #[arg(long, value_name = "USER@MACHINE")]
    pub host: Vec<SshDestination>,
    /// Also delete the machine's sandboxes, images, caches and cluster state
    #[arg(long)]
    pub purge: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Print one JSON object per machine
    #[arg(long, requires = "host")]
    pub json: bool,
}

pub(super) async fn run(args: DownArgs, env: &Env) -> Outcome {
    if !args.host.is_empty() {
        let down = towline_host::down(&args.host, args.purge, args.yes, env, |view| {
            let data = if view.purged { "deleted" } else { "kept for the next `tow up --host`" };
            env.printer.result(view, format!("{} is down, and its data is {data}", view.host))
        });
        down.await?;
        return Ok(Exit::OK);
    }

    if args.purge {
        embedded::purge(&Layout::new()?, args.yes, &env.printer).await?;
        env.printer.answer("the embedded cluster is down, and its data is deleted")?;
        return Ok(Exit::OK);
    }

    let stopped = embedded::stop(&Layout::new()?, &env.printer).await?;
    env.printer.answer(stopped.text())?;
    Ok(Exit::OK)
}

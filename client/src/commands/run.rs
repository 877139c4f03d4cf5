//! `tow run`: runs a command in the current folder's sandbox. The exit code is the command's.

use anyhow::Context as _;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::session;
use towline_workspace::workspace::Workspace;

pub use crate::args::RunArgs;
use crate::env::Env;
use crate::error::Outcome;
use crate::foreground::{self, Terminal};

pub(super) async fn run(args: RunArgs, branch: Option<String>, env: &Env) -> Outcome {
    args.check_docker_syntax(&env.printer)?;
    let directory = std::env::current_dir().context("finding the working directory")?;
    let workspace = Workspace::open(&directory, args.options(branch), env)?;
    let command = args.command(&workspace, &directory).await?;

    let cluster = Cluster::open(env, Start::Always).await?.through_daemon().await;
    let sandbox = workspace.find_or_create(&cluster).await?;

    let terminal = Terminal::new(&args, env);
    let finished = session::run(&workspace, &cluster, &sandbox, &command, &terminal).await?;
    foreground::report(&cluster, &sandbox, &finished, args.detach, &terminal).await
}

//! `tow create`: creates and starts a sandbox without running a command.

use clap::Args;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;
use towline_workspace::session::{self, Readiness};
use towline_workspace::workspace::{Options, Workspace};

use crate::args::{DevcontainerArgs, PortArgs, SpecArgs, SyncFlags, WaitArgs};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::foreground::Terminal;
use crate::output::json;
use crate::sandbox_list;

/// Arguments of `tow create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Sandbox spec flags.
    #[command(flatten)]
    pub spec: SpecArgs,
    /// Devcontainer flags.
    #[command(flatten)]
    pub devcontainer: DevcontainerArgs,
    /// Port flags.
    #[command(flatten)]
    pub ports: PortArgs,
    /// Volume and dependency flags.
    #[command(flatten)]
    pub synced: SyncFlags,
    /// Queueing flags.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Create N sandboxes atomically, named NAME-1, NAME-2 and so on, without a workspace folder
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub count: u32,
    /// Create the sandbox without a workspace folder
    #[arg(long)]
    pub no_sync: bool,
    /// Return once the sandbox is created, without waiting for it to run
    #[arg(long)]
    pub no_wait: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: CreateArgs, env: &Env) -> Outcome {
    let has_folder = !args.no_sync && args.count == 1;
    if !has_folder && !args.synced.volume.is_empty() {
        return Err(
            Failure::usage("`--volume` needs a workspace folder, which `-n` excludes").into()
        );
    }

    let mut options = Options::default();
    options.spec = args.spec.options();
    options.devcontainer = args.devcontainer.options();
    options.sync = args.synced.options();
    options.ports = args.ports.publish;
    options.wait = args.wait.wait();
    let workspace = if has_folder {
        Workspace::open(&std::env::current_dir()?, options, env)?
    } else {
        Workspace::new(None, options, env)?
    };

    let cluster = Cluster::open(env, Start::Always).await?;
    let readiness = if args.no_wait { Readiness::Created } else { Readiness::Running };
    if args.count > 1 {
        let sandboxes = workspace.create_gang(&cluster, args.count).await?;
        return sandbox_list::print_when_ready(&cluster, &sandboxes, readiness, env).await;
    }

    let sandbox = workspace.create(&cluster).await?;
    let terminal = Terminal::for_hooks(env);
    let (sandbox, published) =
        session::start(&workspace, &cluster, sandbox, readiness, &terminal).await?;
    env.printer.result(&json::sandbox_with_ports(&sandbox, &published), sandbox::name(&sandbox))?;
    Ok(Exit::OK)
}

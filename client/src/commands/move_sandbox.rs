//! `tow move`: moves a sandbox with its disks to another node.

use clap::{ArgGroup, Args};
use towline_proto::v1;
use towline_sdk::relocation::MoveOptions;
use towline_sdk::{gpus, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{sandbox, session};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::foreground::Terminal;
use crate::output::json;

/// Arguments of `tow move`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").required(true).multiple(true))]
pub struct MoveArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    name: String,
    /// Move to this node, and into its pool
    #[arg(long, value_name = "NODE", group = "target")]
    node: Option<String>,
    /// Move to a node of this pool; "" selects the nodes in no pool
    #[arg(long, value_name = "POOL", group = "target")]
    pool: Option<String>,
    /// GPUs on the new node, as for `tow run --gpus`; `none` removes them
    #[arg(long, value_name = "GPUS", value_parser = gpus::parse, group = "target")]
    gpus: Option<v1::GpuRequest>,
    /// Cancel the move or the restore in progress
    #[arg(long, group = "target", conflicts_with_all = ["node", "pool", "gpus"])]
    cancel: bool,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: MoveArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = sandbox::find(&cluster, &args.name).await?;
    let name = sandbox::name(&found);
    let (mut now, line);
    if args.cancel {
        now = cluster.cancel_relocation(&found).await?;
        if now.desired() == v1::Desired::Running {
            now = sandbox::wait_running(&cluster, &now, &env.printer).await?;
        }
        line = format!("{name} stays on its node");
    } else {
        let options = MoveOptions { node: args.node, pool: args.pool, gpus: args.gpus };
        let started = cluster.move_sandbox(&found, options).await?;
        let node = human::printable(started.relocation().map_or("", |it| &it.node_name));
        env.printer.hint(format!("the move outlasts Ctrl-C; `tow move {name} --cancel` ends it"));
        now = Box::pin(sandbox::wait_relocated(&cluster, &started, &env.printer)).await?;
        line = format!("moved {name} to node {node}");
    }
    env.printer.result(&json::sandbox(&now), line)?;
    if now.desired() == v1::Desired::Running {
        Box::pin(session::resume(&cluster, &now, env, &Terminal::for_hooks(env))).await?;
    }
    Ok(Exit::OK)
}

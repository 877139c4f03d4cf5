//! `tow move`: moves a sandbox with its disks to another node or cluster.

use clap::{ArgGroup, Args};
use towline_proto::lifecycle::{Lifecycle, PausedBy};
use towline_proto::v1;
use towline_sdk::relocation::MoveOptions;
use towline_sdk::transit::{Goal, TransitOptions};
use towline_sdk::{gpus, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{sandbox, session, transit};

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
    /// Move to the cluster of this context, through this machine
    #[arg(long, value_name = "CONTEXT", group = "target", conflicts_with = "node")]
    to: Option<String>,
    /// With --to: let that cluster read this machine's system, if it is the sandbox's image
    #[arg(long, value_name = "IMAGE", value_parser = ["local"], requires = "to")]
    image: Option<String>,
    /// Cancel the move or the restore in progress
    #[arg(long, group = "target", conflicts_with_all = ["node", "pool", "gpus", "image"])]
    cancel: bool,
    /// With --cancel: do not ask the other cluster, which may keep a usable copy
    #[arg(long, requires = "cancel")]
    force: bool,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: MoveArgs, env: &Env) -> Outcome {
    if !args.force
        && let Some(to) = args.to.as_deref()
    {
        return between_clusters(&args, to, env).await;
    }

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let sandbox = sandbox::find(&cluster, &args.name).await?;

    // A move between clusters is cancelled in both of them, or with --force only in this one.
    if args.cancel
        && let Some(to) = transit::unfinished(&sandbox)
    {
        if args.force {
            let outcome = transit::abandon(cluster, &sandbox, env).await?;
            return report(outcome, env).await;
        }
        return between_clusters(&args, &to, env).await;
    }

    let name = sandbox::name(&sandbox);
    let mut current;
    let line = if args.cancel {
        current = cluster.cancel_relocation(&sandbox).await?;
        if current.desired() == v1::Desired::Running {
            current = sandbox::wait_running(&cluster, &current, &env.printer).await?;
        }
        format!("{name} stays on its node")
    } else {
        let options = MoveOptions { node: args.node, pool: args.pool, gpus: args.gpus };

        // A node pauses its sandboxes when its disk is full. Such a sandbox cannot be resumed there, so
        // it is stopped for the move, which would end its processes anyway.
        let is_paused_by_node = sandbox.lifecycle() == Lifecycle::Paused(PausedBy::Node)
            && sandbox.node_binding().is_none()
            && cluster
                .list_nodes()
                .await?
                .iter()
                .any(|node| node.id == sandbox.node_id && node.disk_pressure);
        let sandbox = if is_paused_by_node {
            sandbox::stop(&cluster, &sandbox, &env.printer).await?
        } else {
            sandbox
        };

        let moving = cluster.move_sandbox(&sandbox, options).await?;
        let node = human::printable(moving.relocation().map_or("", |it| &it.node_name));
        env.printer.hint(format!("the move outlasts Ctrl-C; `tow move {name} --cancel` ends it"));
        current = sandbox::wait_relocated(&cluster, &moving, &env.printer).await?;
        if is_paused_by_node {
            current = sandbox::ensure_running(&cluster, current, &env.printer).await?;
        }
        format!("moved {name} to node {node}")
    };

    env.printer.result(&json::sandbox(&current), line)?;
    if current.desired() == v1::Desired::Running {
        session::resume(&cluster, &current, env, &Terminal::for_hooks(env)).await?;
    }
    Ok(Exit::OK)
}

async fn between_clusters(args: &MoveArgs, to: &str, env: &Env) -> Outcome {
    let mut options = TransitOptions::default();
    options.pool.clone_from(&args.pool);
    options.gpus.clone_from(&args.gpus);
    options.exports_system = args.image.is_some();
    let goal = if args.cancel { Goal::Cancel } else { Goal::Move };
    let outcome = transit::run(&args.name, to, goal, options, env).await?;
    if args.cancel && outcome.has_moved {
        env.printer.warning("the move could no longer be cancelled, and was finished instead");
    }
    report(outcome, env).await
}

async fn report(outcome: transit::Outcome, env: &Env) -> Outcome {
    let transit::Outcome { cluster, sandbox, has_moved, .. } = outcome;
    let name = sandbox::name(&sandbox);
    let context = cluster.context();
    let line = if has_moved {
        format!("moved {name} to context {context}")
    } else {
        format!("{name} stays in context {context}")
    };

    env.printer.result(&json::sandbox(&sandbox), line)?;
    if has_moved {
        env.printer.note(format!(
            "its checkpoints, logs, events and previews have stayed behind; reach it with \
             `tow --context {context} ...`, or after `tow context use {context}`"
        ));
    }
    if sandbox.desired() == v1::Desired::Running {
        session::resume(&cluster, &sandbox, env, &Terminal::for_hooks(env)).await?;
    }
    Ok(Exit::OK)
}

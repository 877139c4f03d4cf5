//! `tow checkpoint`: takes, lists and removes checkpoints of sandboxes' disks.

use anyhow::Context as _;
use clap::{Args, Subcommand};
use towline_proto::v1;
use towline_sdk::views::CheckpointView;
use towline_sdk::{checkpoints, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{checkpoint, sandbox, select};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow checkpoint`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct CheckpointArgs {
    #[command(subcommand)]
    verb: Option<CheckpointVerb>,
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME", default_value = select::CURRENT)]
    sandbox: String,
    /// Name of the checkpoint [default: generated]
    #[arg(long, value_name = "CHECKPOINT")]
    name: Option<String>,
    /// Do not sync the workspace folder first
    #[arg(long)]
    no_sync: bool,
    /// Capture the disk that this node has set aside when the sandbox continued elsewhere
    #[arg(long, value_name = "NODE")]
    displaced: Option<String>,
    /// Print one JSON object per checkpoint
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
enum CheckpointVerb {
    /// List checkpoints, oldest first
    Ls {
        /// Name or ID of a sandbox [default: all sandboxes, also removed ones]
        #[arg(value_name = "NAME")]
        sandbox: Option<String>,
    },
    /// Remove checkpoints
    Rm {
        /// Names or IDs of the checkpoints
        #[arg(required = true, value_name = "CHECKPOINT")]
        names: Vec<String>,
    },
}

pub(super) async fn run(args: CheckpointArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    match &args.verb {
        None => take(&cluster, &args, env).await?,
        Some(CheckpointVerb::Ls { sandbox }) => list(&cluster, sandbox.as_deref(), env).await?,
        Some(CheckpointVerb::Rm { names }) => remove(&cluster, names, env).await?,
    }
    Ok(Exit::OK)
}

async fn take(cluster: &Cluster, args: &CheckpointArgs, env: &Env) -> anyhow::Result<()> {
    let word = args.sandbox.as_str();
    if word != select::CURRENT && args.name.is_none() && !select::is_sandbox(cluster, word).await? {
        let word = human::excerpt(word);
        let hint = "`tow ls` lists sandboxes, and `--name` names the checkpoint";
        return Err(Failure::new(format!("there is no sandbox `{word}`")).hint(hint).into());
    }

    let sandbox = sandbox::find(cluster, word).await?;
    if !args.no_sync && args.displaced.is_none() {
        checkpoint::flush(cluster, &sandbox, env)
            .await
            .context("could not sync the folder before the checkpoint (`--no-sync` skips that)")?;
    }

    let name = args.name.as_deref().unwrap_or_default();
    let checkpoint = match &args.displaced {
        Some(node) => {
            sandbox::checkpoint_displaced(cluster, &sandbox, node, name, &env.printer).await?
        }
        None => sandbox::checkpoint(cluster, &sandbox, name, &env.printer).await?,
    };

    let name = checkpoints::name(&checkpoint);
    env.printer.result(&CheckpointView::from(&checkpoint), &name)?;
    env.printer.hint(format!(
        "`tow restore {name}` goes back to it; `tow create --from {name}` makes a new sandbox"
    ));
    Ok(())
}

async fn list(cluster: &Cluster, sandbox_name: Option<&str>, env: &Env) -> anyhow::Result<()> {
    let id = match sandbox_name {
        Some(name) => Some(sandbox::find(cluster, name).await?.id),
        None => None,
    };
    let all = cluster.list_checkpoints(id.as_deref()).await?;
    if env.printer.json() {
        return Ok(all
            .iter()
            .try_for_each(|checkpoint| env.printer.view(&CheckpointView::from(checkpoint)))?);
    }

    let heading = ["NAME", "SANDBOX", "KIND", "AGE", "SIZE", "CHARGED", "STATUS"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    // An operator sees the checkpoints of all projects.
    let has_several_projects = all.iter().any(|checkpoint| checkpoint.project != all[0].project);
    rows.extend(all.iter().map(|checkpoint| {
        let view = CheckpointView::from(checkpoint);
        vec![
            if has_several_projects {
                format!("{}/{}", view.project, view.name)
            } else {
                view.name
            },
            view.sandbox,
            view.kind.replace('_', " "),
            human::age(view.captured_ms),
            human::bytes(view.stored_bytes),
            human::bytes(view.charged_bytes),
            status(checkpoint),
        ]
    }));
    Ok(env.printer.answer_lines(&human::table(&rows))?)
}

/// Describes a checkpoint's state and its copies: `on 2 nodes`.
fn status(checkpoint: &v1::Checkpoint) -> String {
    let state = match (checkpoint.state(), checkpoint.holders.len()) {
        (v1::CheckpointState::Failed, _) => "failed".to_owned(),
        (v1::CheckpointState::SetAside, _) => "set aside on its node".to_owned(),
        (v1::CheckpointState::Ready, _) if checkpoint.in_bucket => "in the bucket".to_owned(),
        (v1::CheckpointState::Ready, 0) => "lost with its nodes".to_owned(),
        (v1::CheckpointState::Ready, 1) => "on 1 node".to_owned(),
        (v1::CheckpointState::Ready, count) => format!("on {count} nodes"),
        _ => "pending".to_owned(),
    };
    match checkpoints::describe_progress(checkpoint) {
        Some(progress) => format!("{state} (copied {progress})"),
        None if checkpoint.problem.is_empty() => state,
        None => format!("{state} ({})", human::excerpt(&checkpoint.problem)),
    }
}

async fn remove(cluster: &Cluster, names: &[String], env: &Env) -> anyhow::Result<()> {
    // Nothing is removed if any of the names is wrong.
    let mut all: Vec<v1::Checkpoint> = Vec::new();
    for name in names {
        let checkpoint = checkpoint::find(cluster, name).await?;
        if !all.iter().any(|other| other.id == checkpoint.id) {
            all.push(checkpoint);
        }
    }

    for checkpoint in &all {
        cluster.delete_checkpoint(checkpoint).await?;
        let line = format!("removed {}", checkpoints::name(checkpoint));
        env.printer.result(&CheckpointView::from(checkpoint), line)?;
    }
    Ok(())
}

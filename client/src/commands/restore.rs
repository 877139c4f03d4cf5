//! `tow restore`: replaces a sandbox's disks with one of its checkpoints.

use clap::Args;
use towline_proto::v1;
use towline_sdk::{checkpoints, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::{checkpoint, sandbox, session};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::foreground::Terminal;
use crate::output::json;

/// Arguments of `tow restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Name or ID of the checkpoint [default: the newest that you took, else the newest automatic one]
    #[arg(value_name = "CHECKPOINT")]
    checkpoint: Option<String>,
    /// Restore this sandbox [default: the checkpoint's, else this folder's]
    #[arg(long, value_name = "NAME")]
    sandbox: Option<String>,
    /// Do not keep the replaced disks as a checkpoint
    #[arg(long)]
    discard: bool,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: RestoreArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::Always).await?;
    let word = args.checkpoint.as_deref();
    let sandbox_name = args.sandbox.as_deref();
    let (checkpoint, sandbox) = checkpoint::select(&cluster, word, sandbox_name).await?;
    let restored = checkpoint::restore(&cluster, &sandbox, &checkpoint, args.discard, env).await?;

    let line = format!(
        "restored {} from checkpoint {}, taken {} ago",
        sandbox::name(&restored),
        checkpoints::name(&checkpoint),
        human::age(checkpoint.captured_ms)
    );
    env.printer.result(&json::sandbox(&restored), line)?;
    if !env.printer.quiet() && !env.printer.json() {
        notes(&restored).iter().for_each(|note| env.printer.note(note));
    }

    if restored.desired() == v1::Desired::Running {
        session::resume(&cluster, &restored, env, &Terminal::for_hooks(env)).await?;
    }
    Ok(Exit::OK)
}

/// Says how to undo the restore, and what it has not touched.
fn notes(restored: &v1::Sandbox) -> Vec<String> {
    let mut notes = Vec::new();
    let restoration = restored.storage.as_ref().and_then(|storage| storage.restored.as_ref());
    if let Some(restoration) = restoration.filter(|it| !it.replaced.is_empty()) {
        let replaced = human::printable(&restoration.replaced);
        notes.push(format!("`tow restore {replaced}` undoes this, until the sandbox is removed"));
    }
    if restored.desired() != v1::Desired::Running && !restored.wakes_on_use() {
        notes.push(format!("`tow start {}` starts it", sandbox::name(restored)));
    }
    if restored.spec.as_ref().is_some_and(|spec| spec.folder.is_some()) {
        notes.push("a restore does not revert the files in your local folder".to_owned());
    }
    notes
}

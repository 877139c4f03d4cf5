//! `tow rm`: removes sandboxes with their disks.

use std::time::Duration;

use clap::Args;
use towline_proto::v1;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::removal::{self, Facts, Intent, Refusal};
use towline_workspace::sandbox;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json;
use crate::output::lines::disk_note;

/// Time after which the user is told how to skip a slow examination.
const HINT_DELAY: Duration = Duration::from_secs(10);

/// Arguments of `tow rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Remove sandboxes without checking them for work that exists nowhere else
    #[arg(short, long)]
    pub force: bool,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: RmArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let mut all = Vec::new();
    for name in &args.names {
        all.push(sandbox::find(&cluster, name).await?);
    }

    let intent = if args.force { Intent::Forced } else { Intent::Requested };
    // Examine all sandboxes first, so that nothing is removed if any of them must stay.
    let mut all_facts = Vec::new();
    for sandbox in &all {
        let facts = if args.force {
            Facts::of(sandbox.clone())
        } else {
            examine(&cluster, sandbox, env).await?
        };
        if let Some(refusal) = Refusal::of(&facts, intent) {
            return Err(refusal.failure().into());
        }
        all_facts.push(facts);
    }

    for (sandbox, facts) in all.iter().zip(all_facts) {
        let name = sandbox::name(sandbox);
        let freed = match removal::remove(&cluster, facts, intent, env).await? {
            removal::Outcome::Removed(freed) => freed,
            removal::Outcome::Kept(refusal) => return Err(refusal.failure().into()),
            removal::Outcome::Changed => {
                let hint = "repeat the command, or add `--force`";
                return Err(Failure::new(removal::changed(&name)).hint(hint).into());
            }
        };
        env.printer.result(
            &json::sandbox(sandbox),
            format!("removed {name}{}", disk_note(sandbox, freed)),
        )?;
    }
    Ok(Exit::OK)
}

async fn examine(cluster: &Cluster, sandbox: &v1::Sandbox, env: &Env) -> anyhow::Result<Facts> {
    let mut examining = Box::pin(removal::examine(cluster, sandbox.clone(), env));
    if let Ok(facts) = tokio::time::timeout(HINT_DELAY, &mut examining).await {
        return Ok(facts?);
    }
    let name = sandbox::name(sandbox);
    env.printer.hint(format!("checking {name} for unsaved work; `--force` skips the check"));
    Ok(examining.await?)
}

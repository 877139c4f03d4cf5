//! `tow rm`: removes sandboxes with their disks.

use clap::Args;
use towline_proto::v1::{self, Desired};
use towline_sdk::human;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;
use crate::sandbox;

/// Arguments of `tow rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Accepted for compatibility with Docker; running sandboxes are always removed
    #[arg(short, long, hide = true)]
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
    for found in &all {
        let freed = remove(&cluster, found, env).await?;
        match env.printer.json() {
            true => env.printer.object(&json::sandbox(found))?,
            false => {
                let name = sandbox::name(found);
                env.printer.answer(format!("removed {name}{}", disk_note(found, freed)))?;
            }
        }
    }
    Ok(Exit::OK)
}

/// Removes a sandbox and waits until it is gone. Returns the freed bytes, if known.
pub(super) async fn remove(
    cluster: &Cluster,
    found: &v1::Sandbox,
    env: &Env,
) -> anyhow::Result<Option<u64>> {
    let wanted = cluster.set_desired(found, Desired::Deleted).await?;
    let freed = sandbox::wait_gone(cluster, &wanted, &env.printer).await?;
    towline_sync::forget(&found.id)?;
    Ok(freed)
}

/// Describes the removed disk, as a suffix for `removed NAME`.
pub(super) fn disk_note(found: &v1::Sandbox, freed: Option<u64>) -> String {
    if let Some(freed) = freed {
        return format!(" and its disk ({} freed)", human::bytes(freed));
    }
    let disk = found.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default().disk_mib;
    format!(" and its disk (up to {})", human::mib(disk))
}

//! `tow rm`: removes sandboxes with their disks.

use std::time::Duration;

use clap::Args;
use towline_proto::v1::{self, Desired};
use towline_sdk::human;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json;
use crate::{review, sandbox};

/// Timeout for the look at a fork's changes before it is removed.
const FORK_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `tow rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Remove private sandboxes even if they have changes that were not applied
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
    let mut warnings = Vec::new();
    for found in all.iter().filter(|_| !args.force) {
        warnings.extend(Box::pin(check_work(&cluster, found, env)).await?);
    }
    warnings.iter().for_each(|warning| env.printer.warning(warning));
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

/// Fails if a private sandbox has work that exists nowhere else. For a running fork, returns a warning
/// instead.
async fn check_work(
    cluster: &Cluster,
    found: &v1::Sandbox,
    env: &Env,
) -> anyhow::Result<Option<String>> {
    let (name, phase) = (sandbox::name(found), sandbox::phase(found));
    let unsaved = Box::pin(review::unsaved(cluster, found, env));
    if found.desired() == Desired::Deleted || phase == v1::Phase::Lost {
        return Ok(None);
    }
    if !found.spec.as_ref().is_some_and(|spec| spec.private_folder) {
        if found.desired() != Desired::Running || phase != v1::Phase::Running {
            return Ok(None);
        }
        let work = tokio::time::timeout(FORK_CHECK_TIMEOUT, unsaved).await;
        let work = work.ok().and_then(Result::ok).flatten();
        return Ok(work.map(|work| format!("the fork {name} is removed with {work}")));
    }
    let force = format!("`tow rm --force {name}` discards them");
    let failure = match unsaved.await {
        Ok(None) => return Ok(None),
        Ok(Some(work)) => Failure::new(format!("sandbox {name} has {work}"))
            .hint(format!("{}, {force}", review::advice(&name))),
        Err(error) => {
            Failure::new(format!("sandbox {name} may have changes that were not applied"))
                .hint(force)
                .because(error)
        }
    };
    Err(failure.into())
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

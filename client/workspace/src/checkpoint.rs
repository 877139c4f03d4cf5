//! Checkpoints and restores as `tow` performs them: the SDK's calls, plus the folder's sync.

use std::time::Duration;

use towline_proto::v1::{self};
use towline_sdk::checkpoints;

use crate::cluster::Cluster;
use crate::error::{Context as _, Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::spec::storage::no_checkpoint;
use crate::{sandbox, select, state, sync};

pub use crate::spec::storage::find_checkpoint as find;

/// Timeout for the sync before a restore, whose reason may be a sandbox that no longer responds.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// Syncs a running sandbox with its folder, if this machine has done so before.
pub async fn flush(cluster: &Cluster, found: &v1::Sandbox, frontend: &dyn Frontend) -> Result<()> {
    let is_running = found.lifecycle().is_running();
    let has_synced = sync::has_synced(&state::directory(&found.id)?);
    let folder = found.spec.as_ref().and_then(ProjectFolder::of_sandbox);
    let Some(folder) = folder.filter(|_| is_running && has_synced) else { return Ok(()) };
    let guest = Guest::of(frontend, cluster.clone(), found)?;
    sync::verified_barrier(&guest, found, &folder, frontend).await.map(drop)
}

/// Returns a checkpoint to restore, and its sandbox. `word` names a checkpoint, or else a sandbox. A
/// sandbox, by default the folder's, stands for its default checkpoint.
pub async fn select(
    cluster: &Cluster,
    word: Option<&str>,
    sandbox_name: Option<&str>,
) -> Result<(v1::Checkpoint, v1::Sandbox)> {
    let Some(word) = word else {
        return default_of(cluster, sandbox_name.unwrap_or(select::CURRENT)).await;
    };
    let Some(checkpoint) = cluster.find_checkpoint(word).await? else {
        if sandbox_name.is_none() && select::is_sandbox(cluster, word).await? {
            return default_of(cluster, word).await;
        }
        return Err(no_checkpoint(word));
    };
    let found = match sandbox_name {
        Some(name) => Some(sandbox::find(cluster, name).await?),
        None => cluster.sandbox_by_id(&checkpoint.sandbox_id).await?,
    };
    let name = checkpoints::name(&checkpoint);
    let own = checkpoints::sandbox_name(&checkpoint);
    let text = match found {
        Some(found) if found.id == checkpoint.sandbox_id => return Ok((checkpoint, found)),
        Some(_) => format!("checkpoint {name} belongs to another sandbox, {own}"),
        None => format!("sandbox {own} of checkpoint {name} was removed"),
    };
    Err(Failure::new(text).hint(format!("`tow create --from {name}` makes a new sandbox from it")))
}

async fn default_of(cluster: &Cluster, name: &str) -> Result<(v1::Checkpoint, v1::Sandbox)> {
    let found = sandbox::find(cluster, name).await?;
    let Some(checkpoint) = cluster.default_checkpoint(&found).await? else {
        let name = sandbox::name(&found);
        let text = if found.is_lost() || found.is_unreachable() {
            format!("sandbox {name} has no checkpoint off its node")
        } else {
            format!("sandbox {name} has no checkpoint to go back to")
        };
        let hint = "`tow checkpoint` takes one, and `tow checkpoint ls` lists them";
        return Err(Failure::new(text).hint(hint));
    };
    Ok((checkpoint, found))
}

/// Restores a sandbox from one of its checkpoints, and returns its new record. Its latest changes
/// reach the folder first, and the folder's files reach the restored disk afterwards.
pub async fn restore(
    cluster: &Cluster,
    found: &v1::Sandbox,
    checkpoint: &v1::Checkpoint,
    discard: bool,
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    let reporter = frontend.reporter();
    let flushed = tokio::time::timeout(SYNC_TIMEOUT, flush(cluster, found, frontend));
    if let Err(error) = flushed.await.context("it did not finish in time").flatten() {
        reporter.warning(format!("the sync before the restore failed: {error:#}"));
    }
    let started = cluster.restore_sandbox(checkpoint, discard).await?;
    let restored = sandbox::wait_relocated(cluster, &started, reporter).await?;
    // The sandbox has been restored, and its next command tries again.
    if let Err(error) = flush(cluster, &restored, frontend).await {
        reporter.warning(format!("the sync after the restore failed: {error:#}"));
    }
    Ok(restored)
}

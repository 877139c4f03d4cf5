//! Checkpoints and restores as `tow` performs them: the SDK's calls, plus the folder's sync.

use towline_proto::ids::CheckpointId;
use towline_proto::lifecycle::{Action, Lifecycle, Target, Wakes};
use towline_proto::v1::{self};
use towline_sdk::removal::{FolderKind, Loss, describe};
use towline_sdk::{checkpoints, disks, human};

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::spec::storage::no_checkpoint;
use crate::{removal, sandbox, select, state, sync};

pub use crate::spec::storage::find_checkpoint as find;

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
    // Names are shared by all folders, and a restore ends the processes of its sandbox.
    let is_named = sandbox_name.is_some() || word.parse::<CheckpointId>().is_ok();
    if !is_named && found.as_ref().is_some_and(is_of_other_folder) {
        let text = format!("checkpoint {name} belongs to {own}, the sandbox of another folder");
        return Err(Failure::new(text)
            .hint(format!("`tow restore {name} --sandbox {own}` restores that one")));
    }
    let text = match found {
        Some(found) if found.id == checkpoint.sandbox_id => return Ok((checkpoint, found)),
        Some(_) => format!("checkpoint {name} belongs to another sandbox, {own}"),
        None => format!("sandbox {own} of checkpoint {name} was removed"),
    };
    Err(Failure::new(text).hint(format!("`tow create --from {name}` makes a new sandbox from it")))
}

/// Returns whether the current folder has sandboxes, and this one belongs to another folder.
fn is_of_other_folder(found: &v1::Sandbox) -> bool {
    let theirs = found.spec.as_ref().and_then(|spec| spec.folder.as_ref());
    let is_current = |folder: &ProjectFolder, theirs: &v1::Folder| {
        folder.to_proto() == *theirs || folder.moved_from().values().any(|place| place == theirs)
    };
    sync::known_folder().zip(theirs).is_some_and(|(folder, theirs)| !is_current(&folder, theirs))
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
    // A request that would be refused must not start the sandbox.
    let is_possible = found.permits(Action::Restore).is_ok();
    let unsaved = if is_possible { save_work(cluster, found, frontend).await? } else { Vec::new() };
    let fate =
        if discard || found.is_lost() { "nothing keeps them" } else { "a checkpoint keeps them" };
    if !unsaved.is_empty() {
        reporter.warning(format!("the restore replaces {}; {fate}", describe(&unsaved)));
    }
    for disk in disks::written_by(found).into_iter().filter(|_| is_possible) {
        let disk = human::printable(disk);
        reporter.warning(format!(
            "the restore takes back the project's disk {disk} too, with all later changes; {fate}"
        ));
    }
    let started = cluster.restore_sandbox(checkpoint, discard).await?;
    let restored = sandbox::wait_relocated(cluster, &started, reporter).await?;
    let restoration = restored.storage.as_ref().and_then(|storage| storage.restored.as_ref());
    if let Some(restoration) =
        restoration.filter(|restoration| !restoration.replaced.is_empty() && unsaved.is_empty())
    {
        let all = cluster.list_checkpoints(Some(&restored.id)).await.unwrap_or_default();
        let mut replaced = all.iter().filter(|other| other.name == restoration.replaced);
        replaced.try_for_each(state::mark_synced_checkpoint)?;
    }
    // The sandbox has been restored, and its next command tries again.
    if let Err(error) = flush(cluster, &restored, frontend).await {
        reporter.warning(format!("the sync after the restore failed: {error:#}"));
    }
    Ok(restored)
}

/// Syncs a sandbox as a removal does, and returns the work that is still only in the sandbox. One
/// that is stopped or asleep runs for that, and is then as it was before.
async fn save_work(
    cluster: &Cluster,
    found: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<Vec<Loss>> {
    let (known, folder) = removal::known(found.clone());
    if known.folder != FolderKind::Synced {
        return Ok(Vec::new());
    }
    if found.lifecycle() == Lifecycle::Failed && folder.is_some() {
        return Ok(vec![Loss::Unknown("it does not start".to_owned())]);
    }
    let mut losses = removal::examine_folder(cluster, found.clone(), frontend).await?.losses;
    // To discard a command's ignored output is what a restore is for.
    losses
        .retain(|loss| !matches!(loss, Loss::ServiceData(_) | Loss::Restorable | Loss::Results(_)));
    let now = cluster.sandbox_by_id(&found.id).await?.filter(v1::Sandbox::should_run);
    match (Target::of(found), now) {
        (Some(Target::Asleep(wakes)), Some(now)) => {
            // The restore would discard its memory anyway.
            let options =
                v1::SleepOptions { until_started: wakes == Wakes::OnStart, discard_memory: true };
            sandbox::put_to_sleep(cluster, &now, options, frontend.reporter()).await?;
        }
        (Some(Target::Stopped), Some(now)) => {
            sandbox::stop(cluster, &now, frontend.reporter()).await?;
        }
        _ => {}
    }
    Ok(losses)
}

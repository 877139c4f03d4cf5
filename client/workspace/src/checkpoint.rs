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
use crate::{branch, removal, sandbox, select, state, sync};

pub use crate::spec::storage::find_checkpoint as find;

/// Syncs a running sandbox with its folder, if this machine has done so before.
pub async fn flush(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<()> {
    branch::flush(cluster, sandbox, frontend).await;

    let is_running = sandbox.lifecycle().is_running();
    let has_synced = sync::has_synced(&state::directory(&sandbox.id)?);
    let folder = sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox);
    let Some(folder) = folder else { return Ok(()) };
    if !is_running || !has_synced {
        return Ok(());
    }

    let guest = Guest::of(frontend, cluster.clone(), sandbox)?;
    sync::verified_barrier(&guest, sandbox, &folder, frontend).await.map(drop)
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

    // A checkpoint's name takes precedence over a sandbox's.
    let Some(checkpoint) = cluster.find_checkpoint(word).await? else {
        if sandbox_name.is_none() && select::is_sandbox(cluster, word).await? {
            return default_of(cluster, word).await;
        }
        return Err(no_checkpoint(word));
    };

    let sandbox = match sandbox_name {
        Some(name) => Some(sandbox::find(cluster, name).await?),
        None => cluster.sandbox_by_id(&checkpoint.sandbox_id).await?,
    };
    let name = checkpoints::name(&checkpoint);
    let own = checkpoints::sandbox_name(&checkpoint);

    // Checkpoint names are shared by all folders, and a restore ends the processes of its sandbox. A
    // bare name must therefore not reach the sandbox of another folder by accident.
    let is_named = sandbox_name.is_some() || word.starts_with(CheckpointId::PREFIX);
    if !is_named && sandbox.as_ref().is_some_and(is_of_other_folder) {
        let text = format!("checkpoint {name} belongs to {own}, the sandbox of another folder");
        return Err(Failure::new(text)
            .hint(format!("`tow restore {name} --sandbox {own}` restores that one")));
    }

    let text = match sandbox {
        Some(sandbox) if sandbox.id == checkpoint.sandbox_id => return Ok((checkpoint, sandbox)),
        Some(_) => format!("checkpoint {name} belongs to another sandbox, {own}"),
        None => format!("sandbox {own} of checkpoint {name} was removed"),
    };
    Err(Failure::new(text).hint(format!("`tow create --from {name}` makes a new sandbox from it")))
}

/// Returns whether the current folder has sandboxes, and this one belongs to another folder.
fn is_of_other_folder(sandbox: &v1::Sandbox) -> bool {
    let theirs = sandbox.spec.as_ref().and_then(|spec| spec.folder.as_ref());
    let Some(folder) = sync::known_folder() else { return false };
    let Some(theirs) = theirs else { return false };
    folder.to_proto() != *theirs && !folder.moved_from().values().any(|place| place == theirs)
}

async fn default_of(cluster: &Cluster, name: &str) -> Result<(v1::Checkpoint, v1::Sandbox)> {
    let sandbox = sandbox::find(cluster, name).await?;
    let Some(checkpoint) = cluster.default_checkpoint(&sandbox).await? else {
        let name = sandbox::name(&sandbox);
        let text = if sandbox.is_lost() || sandbox.phase() == v1::Phase::Unknown {
            format!("sandbox {name} has no checkpoint off its node")
        } else {
            format!("sandbox {name} has no checkpoint to go back to")
        };
        let hint = "`tow checkpoint` takes one, and `tow checkpoint ls` lists them";
        return Err(Failure::new(text).hint(hint));
    };
    Ok((checkpoint, sandbox))
}

/// Restores a sandbox from one of its checkpoints, and returns its new record. Its latest changes
/// reach the folder first, and the folder's files reach the restored disk afterwards.
pub async fn restore(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    checkpoint: &v1::Checkpoint,
    discard: bool,
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    let reporter = frontend.reporter();

    // A request that would be refused must not start the sandbox.
    let is_possible = sandbox.permits(Action::Restore).is_ok();
    let unsaved =
        if is_possible { save_work(cluster, sandbox, frontend).await? } else { Vec::new() };
    let fate =
        if discard || sandbox.is_lost() { "nothing keeps them" } else { "a checkpoint keeps them" };
    if !unsaved.is_empty() {
        reporter.warning(format!("the restore replaces {}; {fate}", describe(&unsaved)));
    }
    if is_possible {
        let mounts = sandbox.spec.iter().flat_map(v1::SandboxSpec::disk_mounts);
        for mount in mounts.filter(|mount| !mount.clone && disks::has_mount(checkpoint, mount)) {
            let disk = human::printable(&mount.name);
            reporter.warning(format!(
                "the restore takes back the project's disk {disk} too, with all later changes; \
                 {fate}"
            ));
        }
    }

    let started = cluster.restore_sandbox(checkpoint, discard).await?;
    let restored = sandbox::wait_relocated(cluster, &started, reporter).await?;

    // The replaced disk may have become a checkpoint. Note if all of its work is in the folder too.
    let restoration = restored.storage.as_ref().and_then(|storage| storage.restored.as_ref());
    if let Some(restoration) = restoration
        && !restoration.replaced.is_empty()
        && unsaved.is_empty()
    {
        let all = cluster.list_checkpoints(Some(&restored.id)).await.unwrap_or_default();
        let mut replaced = all.iter().filter(|other| other.name == restoration.replaced);
        replaced.try_for_each(state::mark_synced_checkpoint)?;
    }

    // A failed sync does not fail the restore, which is complete. The next command syncs again.
    if let Err(error) = flush(cluster, &restored, frontend).await {
        reporter.warning(format!("the sync after the restore failed: {error:#}"));
    }
    Ok(restored)
}

/// Syncs a sandbox as a removal does, and returns the work that is still only in the sandbox. One
/// that is stopped or asleep runs for that, and is then as it was before.
async fn save_work(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<Vec<Loss>> {
    let (known, folder) = removal::known(sandbox.clone());
    if known.folder != FolderKind::Synced {
        branch::flush(cluster, sandbox, frontend).await;
        return Ok(Vec::new());
    }
    if sandbox.lifecycle() == Lifecycle::Failed && folder.is_some() {
        return Ok(vec![Loss::Unknown("it does not start".to_owned())]);
    }

    let mut losses = removal::examine_folder(cluster, sandbox.clone(), frontend).await?.losses;
    // A restore is meant to discard a command's ignored output, so that is no loss here.
    losses
        .retain(|loss| !matches!(loss, Loss::ServiceData(_) | Loss::Restorable | Loss::Results(_)));

    // The examination may have started the sandbox. Return it to its earlier state.
    let now = cluster.sandbox_by_id(&sandbox.id).await?;
    let now = now.filter(|now| now.desired() == v1::Desired::Running);
    match (Target::of(sandbox), now) {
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

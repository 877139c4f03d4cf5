//! Follows a sandbox through a move, a restore or a recovery that has ended a command.

use towline_proto::v1;
use towline_sdk::human;

use crate::error::Result;
use crate::folder::ProjectFolder;
use crate::guest::Guest;
use crate::{sandbox, state, sync};

/// If the sandbox was interrupted, waits until it runs again, syncs its folder, and describes what
/// happened.
pub async fn outlast(guest: &Guest<'_>) -> Result<Option<String>> {
    let before = guest.placement();
    let Some(sandbox) = guest.record().await.ok().flatten() else { return Ok(None) };
    if !before.is_interrupted(&sandbox) {
        return Ok(None);
    }

    let cluster = guest.cluster().await?;
    let reporter = guest.reporter();
    let settled = sandbox::settle(cluster, sandbox, reporter).await?;
    let running = sandbox::wait_running(cluster, &settled, reporter).await?;
    guest.note_running(&running);

    if let Err(error) = sync_again(guest, &running).await {
        let error = human::printable(&format!("{error:#}"));
        reporter.warning(format!("the folder was not synced: {error}; `tow sync` retries"));
    }
    Ok(Some(before.describe(&running)))
}

/// Syncs the folder if this machine has synced it with the sandbox before.
async fn sync_again(guest: &Guest<'_>, running: &v1::Sandbox) -> Result<()> {
    if let Some(folder) = running.spec.as_ref().and_then(ProjectFolder::of_sandbox)
        && sync::has_synced(&state::directory(&running.id)?)
    {
        sync::final_barrier(guest, running, &folder, guest.frontend()).await?;
    }
    Ok(())
}

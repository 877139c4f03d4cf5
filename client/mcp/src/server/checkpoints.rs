//! The tools that take, list and restore checkpoints.

use towline_proto::v1::{self, CheckpointState};
use towline_sdk::{Client, checkpoints, human, ids, views};

use super::error::Error;
use super::{Entry, Server, Workspace, results, tools};
use crate::host::{Host, HostError};

/// The start of the name of each checkpoint that an agent takes.
const PREFIX: &str = "mcp.";
/// Maximum number of an agent's checkpoints of one sandbox. A further one replaces the oldest.
const KEPT_MAX: usize = 16;
/// Maximum number of checkpoints in a list.
const LISTED_MAX: usize = 100;

/// Deletes the checkpoints that agents took of a sandbox, if that sandbox has been removed. A failure
/// is only logged, because an older cluster refuses the calls.
pub async fn discard_checkpoints(client: &Client, sandbox_id: &[u8]) {
    let discard = async {
        let sandbox = client.sandbox_by_id(sandbox_id).await?;
        if sandbox.is_some_and(|sandbox| !sandbox.is_deleted()) {
            return Ok(());
        }

        for checkpoint in client.list_checkpoints(Some(sandbox_id)).await? {
            // The removed disk is named after its sandbox, whose name may have the prefix too.
            let is_removed_disk = checkpoint.kind() == v1::CheckpointKind::Removed;
            if checkpoint.name.starts_with(PREFIX) && !is_removed_disk {
                client.delete_checkpoint(&checkpoint).await?;
            }
        }
        Ok::<_, towline_sdk::Error>(())
    };
    if let Err(error) = discard.await {
        tracing::info!(%error, "could not delete the checkpoints of a removed sandbox");
    }
}

/// Says how the user gets back the files of a removed sandbox, or that they cannot.
pub(super) async fn recovery(client: &Client, sandbox_id: &[u8]) -> String {
    let Ok(all) = client.list_checkpoints(Some(sandbox_id)).await else {
        return "`tow checkpoint ls` shows whether its disk is kept".to_owned();
    };

    match all.iter().find(|checkpoint| checkpoint.kind() == v1::CheckpointKind::Removed) {
        Some(checkpoint) => {
            let name = towline_sdk::checkpoints::name(checkpoint);
            format!("for a day, `tow create --from {name}` brings its disk back")
        }
        None => "nothing is kept".to_owned(),
    }
}

/// Restores the sandbox of a checkpoint without syncing any folder, and keeps the replaced disks.
pub(crate) async fn restore_unsynced(
    host: &(impl Host + ?Sized),
    checkpoint: &v1::Checkpoint,
) -> Result<v1::Sandbox, HostError> {
    let client = host.client().await?;
    let restoring = client.restore_sandbox(checkpoint, false).await?;
    Ok(client.wait_relocated(&restoring, &()).await?)
}

impl<W: Workspace> Server<W> {
    /// Returns the ready checkpoints that the agent may restore, oldest first. Those of a given
    /// sandbox are only this server's, because another may have files that a person has since deleted.
    async fn restorable(&self, entry: &Entry) -> Result<Vec<v1::Checkpoint>, Error> {
        let mut all = self.workspace.client().await?.list_checkpoints(Some(&entry.id)).await?;
        all.retain(|checkpoint| {
            checkpoint.state() == CheckpointState::Ready
                && (entry.is_own || entry.checkpoints.contains(&checkpoint.id))
        });
        Ok(all)
    }

    pub(super) async fn checkpoint(
        &self,
        request: tools::Checkpoint,
    ) -> Result<results::Checkpoint, Error> {
        let (entry, sandbox) = self.usable(&request.sandbox).await?;
        let client = self.workspace.client().await?;
        let name = format!("{PREFIX}{:08x}", u32::from_be_bytes(ids::random()));
        let checkpoint = client.create_checkpoint(&sandbox, &name, &()).await?;
        self.update(&entry.id, |entry| entry.checkpoints.push(checkpoint.id.clone()));

        // Keep the newest of the agents' checkpoints. Those that a person has taken are never
        // deleted.
        let mut earlier = self.restorable(&entry).await?;
        earlier.retain(|other| other.name.starts_with(PREFIX) && other.id != checkpoint.id);
        for oldest in earlier.iter().rev().skip(KEPT_MAX - 1) {
            client.delete_checkpoint(oldest).await?;
        }
        Ok(view(&checkpoint))
    }

    pub(super) async fn checkpoints(
        &self,
        request: tools::Checkpoints,
    ) -> Result<results::Checkpoints, Error> {
        let (entry, _) = self.find(&request.sandbox).await?;
        let all = self.restorable(&entry).await?;
        Ok(results::Checkpoints {
            checkpoints: all.iter().rev().take(LISTED_MAX).map(view).collect(),
        })
    }

    pub(super) async fn restore(&self, request: tools::Restore) -> Result<results::Restore, Error> {
        let (entry, sandbox) = self.usable(&request.sandbox).await?;
        let all = self.restorable(&entry).await?;
        let checkpoint = all.iter().find(|checkpoint| checkpoint.name == request.checkpoint);
        let checkpoint = checkpoint
            .ok_or_else(|| Error::UnknownCheckpoint(human::excerpt(&request.checkpoint)))?;

        let restored = self.workspace.restore(&sandbox, checkpoint).await?;

        // The restore has saved the replaced disk as a checkpoint, with which the agent can undo it.
        let restoration = restored.storage.and_then(|storage| storage.restored);
        let undo = restoration.map(|done| done.replaced).filter(|name| !name.is_empty());
        if let Some(name) = &undo
            && let Some(replaced) = self.workspace.client().await?.find_checkpoint(name).await?
        {
            self.update(&entry.id, |entry| entry.checkpoints.push(replaced.id));
        }
        Ok(results::Restore { undo })
    }
}

fn view(checkpoint: &v1::Checkpoint) -> results::Checkpoint {
    results::Checkpoint {
        name: checkpoints::name(checkpoint),
        kind: views::checkpoint_kind(checkpoint),
        age_s: human::now_ms().saturating_sub(checkpoint.captured_ms) / 1000,
    }
}

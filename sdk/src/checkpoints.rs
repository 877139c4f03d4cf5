//! Checkpoints: the disks of a sandbox at one instant, without its memory.

use std::time::Duration;

use tokio::time::Instant;
use towline_proto::ids::CheckpointId;
use towline_proto::reason::Reason;
use towline_proto::v1::get_checkpoint_request::Which;
use towline_proto::v1::{self, CheckpointKind, CheckpointState};

use crate::rpc::call_storage;
use crate::session::new_key;
use crate::{Admin, Client, Error, ErrorKind, Progress, Result, human, ids};

/// Interval between the checkpoints of a sandbox that is restored after the loss of its node.
pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);

/// Longest interval between requests for a checkpoint's progress.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest wait for a transfer that reports no progress. Without reflinks, the node first copies the
/// whole disk.
pub(crate) const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Returns the checkpoint's printable name.
pub fn name(checkpoint: &v1::Checkpoint) -> String {
    human::printable(&checkpoint.name)
}

/// Returns the printable name of the checkpoint's sandbox, which may have been removed since.
pub fn sandbox_name(checkpoint: &v1::Checkpoint) -> String {
    human::printable(checkpoint.spec.as_ref().map_or("", |spec| &spec.name))
}

/// Returns whether the checkpoint would survive the loss of the node that took it.
pub fn is_off_node(checkpoint: &v1::Checkpoint) -> bool {
    has_copy_beside(checkpoint, &checkpoint.node_id)
}

fn has_copy_beside(checkpoint: &v1::Checkpoint, node_id: &[u8]) -> bool {
    checkpoint.in_bucket || checkpoint.holders.iter().any(|holder| holder != node_id)
}

/// Describes the transfer in progress, such as `12 MiB of 1 GiB`.
pub fn describe_progress(checkpoint: &v1::Checkpoint) -> Option<String> {
    let progress = checkpoint.progress?;
    let done = human::bytes(progress.done_bytes);
    Some(match progress.total_bytes {
        0 => done,
        total => format!("{done} of {}", human::bytes(total)),
    })
}

/// Chooses the checkpoint for a restore that names none, among those of the sandbox, oldest first.
fn choose_default(sandbox: &v1::Sandbox, all: Vec<v1::Checkpoint>) -> Option<v1::Checkpoint> {
    let needs_recovery = sandbox.is_lost() || sandbox.phase() == v1::Phase::Unknown;
    let usable = all.into_iter().filter(|checkpoint| {
        checkpoint.state() == CheckpointState::Ready
            && !matches!(checkpoint.kind(), CheckpointKind::BeforeRestore | CheckpointKind::Disk)
            && (!needs_recovery || has_copy_beside(checkpoint, &sandbox.node_id))
    });

    // Prefer a manual checkpoint, because a newer automatic one would have the very changes that the
    // user wants to undo. Among equals, `max_by_key` returns the last, which is the newest.
    usable.max_by_key(|checkpoint| !needs_recovery && checkpoint.kind() == CheckpointKind::Manual)
}

/// Returns the error for a checkpoint that did not become ready. `cause` completes the sentence.
fn wait_error(checkpoint: &v1::Checkpoint, kind: ErrorKind, cause: &str) -> Error {
    let name = name(checkpoint);
    let sandbox = sandbox_name(checkpoint);
    let message = format!("checkpoint {name} of sandbox {sandbox} {cause}");
    Error::new(kind, message).with_sandbox(sandbox)
}

impl Client {
    /// Takes a checkpoint of a sandbox, and waits until it is ready. An empty `name` is generated.
    pub async fn create_checkpoint(
        &self,
        sandbox: &v1::Sandbox,
        name: &str,
        progress: &impl Progress,
    ) -> Result<v1::Checkpoint> {
        let pending = self.request_checkpoint(sandbox, name).await?;
        self.wait_checkpoint(&pending, progress).await
    }

    /// Orders a checkpoint, and returns it while it is pending. An empty `name` is generated.
    pub async fn request_checkpoint(
        &self,
        sandbox: &v1::Sandbox,
        name: &str,
    ) -> Result<v1::Checkpoint> {
        let request = v1::CreateCheckpointRequest {
            idempotency_key: new_key(),
            sandbox_id: sandbox.id.clone(),
            name: name.to_owned(),
            displaced_node: String::new(),
            removed: false,
        };
        call_storage!(self.control_plane(), create_checkpoint, request).await
    }

    /// Like [`Self::request_checkpoint`], for the disk that `node` has set aside when the sandbox
    /// continued elsewhere.
    pub async fn request_displaced_checkpoint(
        &self,
        sandbox: &v1::Sandbox,
        node: &str,
        name: &str,
    ) -> Result<v1::Checkpoint> {
        let request = v1::CreateCheckpointRequest {
            idempotency_key: new_key(),
            sandbox_id: sandbox.id.clone(),
            name: name.to_owned(),
            displaced_node: node.to_owned(),
            removed: false,
        };
        let pending: v1::Checkpoint =
            call_storage!(self.control_plane(), create_checkpoint, request).await?;

        if pending.displaced {
            return Ok(pending);
        }
        let message = "the control plane is too old to capture a displaced disk, and takes a \
                       checkpoint of the present one: upgrade it";
        Err(Error::new(ErrorKind::Refused(Reason::FailedPrecondition), message))
    }

    /// Makes a checkpoint usable if it stands for the disk of a removed sandbox, by having the node
    /// capture that disk. Returns any other checkpoint as it is.
    pub async fn capture_removed_disk(
        &self,
        checkpoint: v1::Checkpoint,
        progress: &impl Progress,
    ) -> Result<v1::Checkpoint> {
        if checkpoint.kind() != CheckpointKind::Removed
            || checkpoint.state() == CheckpointState::Ready
        {
            return Ok(checkpoint);
        }

        let request = v1::CreateCheckpointRequest {
            idempotency_key: new_key(),
            sandbox_id: checkpoint.sandbox_id,
            removed: true,
            ..Default::default()
        };
        let pending = call_storage!(self.control_plane(), create_checkpoint, request).await?;
        self.wait_checkpoint(&pending, progress).await
    }

    /// Waits until a checkpoint is ready on its node. Its copy off the node may follow later.
    pub async fn wait_checkpoint(
        &self,
        checkpoint: &v1::Checkpoint,
        progress: &impl Progress,
    ) -> Result<v1::Checkpoint> {
        let mut last = checkpoint.clone();
        let mut changed_at = Instant::now();
        let mut pause = FIRST_POLL_INTERVAL;
        loop {
            match last.state() {
                CheckpointState::Ready => return Ok(last),
                CheckpointState::SetAside if last.problem.is_empty() => {
                    return Err(wait_error(
                        checkpoint,
                        ErrorKind::CheckpointFailed,
                        "is not being captured",
                    ));
                }
                CheckpointState::Failed | CheckpointState::SetAside => {
                    let cause = format!("failed: {}", human::printable(&last.problem));
                    return Err(wait_error(checkpoint, ErrorKind::CheckpointFailed, &cause));
                }
                _ => progress.checkpoint(&last),
            }

            tokio::time::sleep(pause).await;
            pause = (pause * 3 / 2).min(POLL_INTERVAL);

            // Any change of the record counts as progress. An outage of the control plane is
            // tolerated for as long as a stall is.
            let has_stalled = changed_at.elapsed() >= TRANSFER_STALL_TIMEOUT;
            match self.checkpoint_by_id(&checkpoint.id).await {
                Ok(Some(current)) if current != last => {
                    last = current;
                    changed_at = Instant::now();
                }
                Ok(Some(_)) if has_stalled => {
                    let time = human::duration(TRANSFER_STALL_TIMEOUT);
                    let cause = format!("made no progress for {time}");
                    return Err(wait_error(checkpoint, ErrorKind::TimedOut, &cause));
                }
                Ok(Some(_)) => {}
                Ok(None) => {
                    let cause = "was deleted before it was ready";
                    return Err(wait_error(checkpoint, ErrorKind::CheckpointFailed, cause));
                }
                Err(error) if error.is_retryable() && !has_stalled => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the checkpoint with this id, name or `PROJECT/NAME`, if it exists.
    pub async fn find_checkpoint(&self, id_or_name: &str) -> Result<Option<v1::Checkpoint>> {
        if ids::is_shortened(id_or_name, CheckpointId::PREFIX) {
            let all = self.list_checkpoints(None).await?;
            return ids::complete(id_or_name, all, |it| ids::id_text::<CheckpointId>(&it.id));
        }

        let id_or_name = self.selection.qualify::<CheckpointId>(id_or_name);
        match id_or_name.parse::<CheckpointId>() {
            Ok(id) => self.get_checkpoint(Which::Id(id.to_vec())).await,
            Err(_) => self.get_checkpoint(Which::Name(id_or_name)).await,
        }
    }

    /// Returns the checkpoint with this id, if it exists.
    pub async fn checkpoint_by_id(&self, id: &[u8]) -> Result<Option<v1::Checkpoint>> {
        self.get_checkpoint(Which::Id(id.to_vec())).await
    }

    async fn get_checkpoint(&self, which: Which) -> Result<Option<v1::Checkpoint>> {
        let request = v1::GetCheckpointRequest { which: Some(which) };
        match call_storage!(self.control_plane(), get_checkpoint, request).await {
            Err(error) if error.kind() == ErrorKind::Refused(Reason::NotFound) => Ok(None),
            answer => {
                Ok(Some(answer?).filter(|checkpoint| self.selection.includes(&checkpoint.project)))
            }
        }
    }

    /// Lists the caller's checkpoints, or only those of one sandbox, oldest first.
    pub async fn list_checkpoints(&self, sandbox_id: Option<&[u8]>) -> Result<Vec<v1::Checkpoint>> {
        self.admin().list_checkpoints(sandbox_id).await
    }

    /// Returns the checkpoint for a restore that names none: the newest that a user took, or else the
    /// newest automatic one. If the sandbox's node is lost or silent, it is the newest of either kind
    /// that has a copy off that node.
    pub async fn default_checkpoint(
        &self,
        sandbox: &v1::Sandbox,
    ) -> Result<Option<v1::Checkpoint>> {
        Ok(choose_default(sandbox, self.list_checkpoints(Some(&sandbox.id)).await?))
    }

    /// Deletes a checkpoint.
    pub async fn delete_checkpoint(&self, checkpoint: &v1::Checkpoint) -> Result<()> {
        let id = checkpoint.id.clone();
        let request = v1::DeleteCheckpointRequest { idempotency_key: new_key(), id };
        call_storage!(self.control_plane(), delete_checkpoint, request).await.map(drop)
    }
}

impl Admin {
    /// Lists the checkpoints of all projects, or only those of one sandbox, oldest first.
    pub async fn list_checkpoints(&self, sandbox_id: Option<&[u8]>) -> Result<Vec<v1::Checkpoint>> {
        let mut checkpoints = Vec::new();
        let mut page = Vec::new();
        loop {
            let sandbox_id = sandbox_id.unwrap_or_default().to_vec();
            let request = v1::ListCheckpointsRequest { sandbox_id, limit: 0, page };
            let response = call_storage!(self.control_plane(), list_checkpoints, request).await?;
            checkpoints.extend(response.checkpoints);
            if response.next_page.is_empty() {
                return Ok(self.selection.filter(checkpoints, |checkpoint| &checkpoint.project));
            }
            page = response.next_page;
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::Phase;

    use CheckpointKind::{Automatic, BeforeRestore, Manual, Move};

    use super::*;

    /// Returns the index of the default among checkpoints with these kinds and holders.
    fn chosen(phase: Phase, all: &[(CheckpointKind, u8)]) -> Option<u8> {
        let observed = v1::Observed { phase: phase.into(), ..Default::default() };
        let sandbox =
            v1::Sandbox { node_id: vec![1], observed: Some(observed), ..Default::default() };
        let ready = (0..).zip(all).map(|(index, (kind, holder))| v1::Checkpoint {
            id: vec![index],
            kind: (*kind).into(),
            state: CheckpointState::Ready.into(),
            holders: vec![vec![*holder]],
            ..Default::default()
        });
        let pending = v1::Checkpoint {
            kind: Manual.into(),
            state: CheckpointState::Pending.into(),
            in_bucket: true,
            ..Default::default()
        };
        choose_default(&sandbox, ready.chain([pending]).collect()).map(|found| found.id[0])
    }

    #[test]
    fn a_restore_defaults_to_the_newest_checkpoint_that_a_user_took() {
        let all = [(Manual, 1), (Manual, 1), (Automatic, 1), (Move, 1), (BeforeRestore, 1)];
        assert_eq!(chosen(Phase::Running, &all), Some(1));
        assert_eq!(chosen(Phase::Stopped, &all[2..]), Some(1));
        assert_eq!(chosen(Phase::Running, &all[4..]), None);
    }

    #[test]
    fn a_recovery_defaults_to_the_newest_copy_off_the_node() {
        let all = [(Manual, 2), (Automatic, 2), (Automatic, 1), (BeforeRestore, 2)];
        assert_eq!(chosen(Phase::Lost, &all), Some(1));
        assert_eq!(chosen(Phase::Unknown, &all[2..]), None);
    }
}

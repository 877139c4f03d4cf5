//! The initial upload of a new sandbox's folder, which the node writes into the disk while the VM
//! starts (decision 0053).
//!
//! The guest does not mount the disk before it is configured, and it is configured only after
//! [`InitialUpload::finish`]. However the upload ends, the disk then has a valid file system, and
//! the client sends the rest to the guest.

mod receiver;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout, timeout_at};
use towline_node_core::Assignment;
use towline_proto::v1::SandboxSpec;
use towline_streams::{FrameReader, FrameWriter};

use crate::gates::Gates;
use crate::sandbox::guest_config::{random, unix_ns};
use crate::streams::read_batch;
use crate::vm::disks::{self, DiskError};
use crate::vm::ext4::{self, FileSystem};
use receiver::Receiver;

/// Time for the client to open its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for each further frame. The client lists the folder before its first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the whole upload. It is well below the core's timeout for such a start.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The id of the folder's index, which the guest continues.
type IndexId = [u8; 16];

/// An upload in progress, or none. Dropping it cancels the upload.
#[derive(Debug, Default)]
pub(super) struct InitialUpload {
    task: JoinSet<io::Result<Option<IndexId>>>,
    handle: Option<AbortHandle>,
    written: Option<IndexId>,
}

impl InitialUpload {
    /// Starts waiting for the client's stream. No guest may have used the disk.
    pub(super) fn begin(
        gates: &Gates,
        assignment: &Assignment,
        disk: &Path,
        image_user: &str,
        is_client_local: bool,
    ) -> Self {
        let mut task = JoinSet::new();
        if !is_expected(assignment) {
            return Self::default();
        }

        let offer = gates.offer_upload(assignment.sandbox, assignment.epoch);
        let disk = disk.to_owned();
        let size_mib = disks::own_mib(&assignment.spec);
        let owner = owner(&assignment.spec, image_user);

        let handle = task.spawn(async move {
            let Ok(Ok((from_client, to_client))) = timeout(OPEN_TIMEOUT, offer).await else {
                return Ok(None);
            };

            let receiver = spawn_blocking(move || {
                let now_ns = unix_ns().cast_signed();
                let file_system = FileSystem::create(&disk, size_mib, now_ns, random()?)?;
                let mut receiver = Receiver::new(file_system, owner, now_ns, random()?);
                receiver.compresses = !is_client_local;
                io::Result::Ok(receiver)
            });
            receive(receiver.await??, from_client, to_client).await.map(Some)
        });

        Self { task, handle: Some(handle), written: None }
    }

    /// Returns whether the disk is still being written, or the client is still awaited.
    pub(super) fn is_running(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| !handle.is_finished())
    }

    /// Returns the id of the written folder's index, or nothing. Only the first guest that mounts
    /// the disk may rely on its listing.
    pub(super) fn take_index(&mut self) -> Vec<u8> {
        self.written.take().map(Vec::from).unwrap_or_default()
    }

    /// Waits for the upload. If that leaves the disk unfinished, gives it an empty file system.
    pub(super) async fn finish(
        &mut self,
        spec: &SandboxSpec,
        disk: PathBuf,
    ) -> Result<(), DiskError> {
        match self.task.join_next().await.map(|done| done?) {
            Some(Ok(Some(index))) => self.written = Some(index),
            Some(Ok(None)) => tracing::info!("no client sent the initial upload"),
            Some(Err(error)) => tracing::warn!(%error, "could not write the initial upload"),
            None => {}
        }

        let path = disk.clone();
        let size_mib = disks::own_mib(spec);
        let format = spawn_blocking(move || {
            if !ext4::is_unfinished(&path)? {
                return Ok(());
            }
            disks::format_empty(&path, size_mib, unix_ns().cast_signed(), random()?)
        });
        let result = format.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(disks::failed("write", &disk))
    }
}

/// Returns whether a sandbox's first start waits for an upload.
pub(super) fn is_expected(assignment: &Assignment) -> bool {
    assignment.awaits_upload() && FileSystem::supports(disks::own_mib(&assignment.spec))
}

/// Returns the ids of the folder's owner as far as they are known without the image's /etc/passwd,
/// and otherwise root's. The guest corrects them.
fn owner(spec: &SandboxSpec, image_user: &str) -> (u32, u32) {
    let name = match &spec.user {
        // This group marks a user that is given by name.
        Some(user) if user.groups == [u32::MAX] => &user.name,
        Some(user) => return (user.uid, user.gid),
        None => image_user,
    };
    let (user, group) = name.split_once(':').unwrap_or((name, name));
    user.parse().ok().zip(group.parse().ok()).unwrap_or((0, 0))
}

/// Answers the client until the upload ends or stalls, then completes the file system. Fails only
/// if the disk cannot be written.
async fn receive(
    mut receiver: Receiver,
    from_client: impl AsyncRead + Unpin,
    to_client: impl AsyncWrite + Unpin,
) -> io::Result<IndexId> {
    let mut reader = FrameReader::new(from_client);
    let mut writer = FrameWriter::new(to_client);
    let end = Instant::now() + UPLOAD_TIMEOUT;

    'upload: while !receiver.has_ended()
        && Instant::now() < end
        && let Ok(Ok(Some(mut batch))) =
            timeout_at(idle_deadline(end), read_batch(&mut reader)).await
    {
        let handling = spawn_blocking(move || {
            let mut replies = Vec::new();
            while !receiver.has_ended()
                && let Some(frame) = batch.pop_front()
            {
                replies.extend(receiver.take(frame)?);
            }
            io::Result::Ok((replies, receiver))
        });
        let replies;
        (replies, receiver) = handling.await??;

        for reply in replies {
            if !matches!(timeout_at(idle_deadline(end), writer.send(&reply)).await, Ok(Ok(()))) {
                break 'upload;
            }
        }
    }

    // The client opens its next stream while the disk is flushed.
    drop((reader, writer));
    spawn_blocking(move || receiver.finish()).await?
}

/// Returns the time by which the client must send or take the next frame.
fn idle_deadline(end_of_upload: Instant) -> Instant {
    end_of_upload.min(Instant::now() + IDLE_TIMEOUT)
}

/// Fuzz entry point: writes the frames of an arbitrary upload into a new disk.
pub fn fuzz(bytes: &[u8], disk: &Path) -> io::Result<()> {
    const SIZE_MIB: u64 = 16;
    const NOW_NS: i64 = 1_700_000_000_000_000_000;
    std::fs::File::create(disk)?.set_len(SIZE_MIB << 20)?;
    let file_system = FileSystem::create(disk, SIZE_MIB, NOW_NS, [1; 16])?;
    let mut receiver = Receiver::new(file_system, (0, 0), NOW_NS, [2; 16]);
    let mut rest = bytes.into();
    while !receiver.has_ended()
        && let Ok(Some(frame)) = towline_proto::frame::decode(&mut rest)
    {
        receiver.take(frame)?;
    }
    receiver.finish().map(drop)
}

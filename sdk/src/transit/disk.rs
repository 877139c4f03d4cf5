//! Relays a sandbox's disk from its node to the node of its copy, in rounds.
//!
//! Each round sends the differences between two temporary checkpoints. The destination's node
//! remembers its position and verifies each round, so the relay keeps no state.

use std::cell::Cell;
use std::time::Duration;

use tokio::net::unix::OwnedReadHalf;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{self, DiskPosition, StreamErrorCode, stream_open::Kind};
use towline_streams::FrameReader;

use crate::transport::{OpenedStream, Transport as _, disconnected, receive_within, unexpected};
use crate::{Client, Error, ErrorKind, Progress, Reason, Result, ids};

const OPERATION: &str = "transfer of the disk";
/// Timeout between frames. A busy node sends a keep-alive every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Bytes between two reports of progress.
const REPORT_BYTES: u64 = 1 << 20;

/// The two ends of a transfer.
pub(super) struct Transfer<'a> {
    pub(super) from: &'a Client,
    pub(super) source: &'a v1::Sandbox,
    pub(super) to: &'a Client,
    pub(super) copy: &'a v1::Sandbox,
}

/// Returns the start of the names of a sandbox's temporary checkpoints.
fn prefix(sandbox_id: &[u8]) -> String {
    format!("move-{}-", hex::encode(sandbox_id))
}

/// Takes a temporary checkpoint.
pub(super) async fn take_checkpoint(
    client: &Client,
    sandbox: &v1::Sandbox,
    progress: &impl Progress,
) -> Result<v1::Checkpoint> {
    let name = prefix(&sandbox.id) + &hex::encode(ids::random::<4>());
    client.create_checkpoint(sandbox, &name, progress).await
}

/// Deletes a sandbox's temporary checkpoints, except for the one with the id `keep`.
pub(super) async fn delete_checkpoints(
    client: &Client,
    sandbox_id: &[u8],
    keep: &[u8],
) -> Result<()> {
    let prefix = prefix(sandbox_id);
    for checkpoint in client.list_checkpoints(Some(sandbox_id)).await? {
        if checkpoint.name.starts_with(&prefix) && checkpoint.id != keep {
            match client.delete_checkpoint(&checkpoint).await {
                Err(error) if error.kind() == ErrorKind::Refused(Reason::NotFound) => {}
                deleted => deleted?,
            }
        }
    }
    Ok(())
}

fn is_installed(position: &DiskPosition) -> bool {
    position.partial_id.is_empty() && position.offset > 0
}

fn is_missing(error: &Error) -> bool {
    error.kind() == ErrorKind::Stream(StreamErrorCode::NotFound)
}

impl Transfer<'_> {
    /// Makes the copy's disk equal to a new checkpoint. With `is_last`, also installs it. Returns false,
    /// and sends nothing, if the copy has an installed disk already.
    pub(super) async fn run(&self, is_last: bool, progress: &impl Progress) -> Result<bool> {
        let (_, position) = self.open_import(&[], &[]).await?;
        if is_installed(&position) {
            return Ok(false);
        }

        let base_id = self.resume(position, progress).await?;
        delete_checkpoints(self.from, &self.source.id, &base_id).await?;

        // Send the differences from the base. If a node no longer has that base, send everything.
        let checkpoint = take_checkpoint(self.from, self.source, progress).await?;
        match self.round(&checkpoint, &base_id, progress).await {
            Err(error) if is_missing(&error) && !base_id.is_empty() => {
                self.round(&checkpoint, &[], progress).await?;
            }
            sent => sent?,
        }

        if is_last && !is_installed(&self.open_import(&checkpoint.id, &checkpoint.id).await?.1) {
            return Err(Error::protocol("the node has not installed the sandbox's disk"));
        }
        Ok(true)
    }

    /// Finishes an interrupted round. Returns the id of the checkpoint that the copy then has, if any.
    async fn resume(&self, position: DiskPosition, progress: &impl Progress) -> Result<Vec<u8>> {
        if position.partial_id.is_empty() {
            return Ok(position.complete_id);
        }
        let Some(checkpoint) = self.from.checkpoint_by_id(&position.partial_id).await? else {
            return Ok(Vec::new());
        };
        match self.round(&checkpoint, &position.complete_id, progress).await {
            Err(error) if is_missing(&error) => Ok(Vec::new()),
            sent => sent.map(|()| checkpoint.id),
        }
    }

    async fn open_import(
        &self,
        checkpoint_id: &[u8],
        base_id: &[u8],
    ) -> Result<(OpenedStream, DiskPosition)> {
        let open =
            v1::DiskImportOpen { checkpoint_id: checkpoint_id.to_vec(), base_id: base_id.to_vec() };
        let transport = self.to.connect(self.copy).await?;
        let mut stream = transport.open_stream(Kind::DiskImport(open)).await?;
        let position = next_position(&mut stream.reader).await?;
        Ok((stream, position))
    }

    /// Sends the differences between two checkpoints, and waits until the node has verified them.
    async fn round(
        &self,
        checkpoint: &v1::Checkpoint,
        base_id: &[u8],
        progress: &impl Progress,
    ) -> Result<()> {
        let (import, position) = self.open_import(&checkpoint.id, base_id).await?;
        if is_installed(&position) {
            return Ok(());
        }

        let OpenedStream { mut reader, mut writer, .. } = import;
        let open = v1::DiskExportOpen {
            checkpoint_id: checkpoint.id.clone(),
            base_id: base_id.to_vec(),
            offset: position.offset,
        };
        let transport = self.from.connect(self.source).await?;
        let mut export = transport.open_stream(Kind::DiskExport(open)).await?;
        let meter = Meter::new(checkpoint, base_id.is_empty() && position.offset == 0);

        let relay = async {
            loop {
                let frame = receive_within(&mut export.reader, OPERATION, IDLE_TIMEOUT).await?;
                if !frame.is(FrameKind::DiskExtent) && !frame.is(FrameKind::DiskEnd) {
                    return Err(unexpected(&frame, OPERATION));
                }
                meter.count(&frame, progress);
                // If the import has broken, its reader has the better error.
                if writer.send(&frame).await.is_err() || frame.is(FrameKind::DiskEnd) {
                    return Ok(());
                }
            }
        };
        let ((), confirmed) = tokio::try_join!(relay, next_position(&mut reader))?;
        if confirmed.complete_id != checkpoint.id || !confirmed.partial_id.is_empty() {
            return Err(disconnected(OPERATION));
        }
        Ok(())
    }
}

async fn next_position(reader: &mut FrameReader<OwnedReadHalf>) -> Result<DiskPosition> {
    loop {
        let frame = receive_within(reader, OPERATION, IDLE_TIMEOUT).await?;
        if frame.is(FrameKind::DiskPosition) {
            return Ok(frame.decode()?);
        }
    }
}

/// Reports the bytes of a round as the progress of its checkpoint.
struct Meter<'a> {
    checkpoint: &'a v1::Checkpoint,
    total_bytes: u64,
    done_bytes: Cell<u64>,
}

impl<'a> Meter<'a> {
    fn new(checkpoint: &'a v1::Checkpoint, is_whole: bool) -> Self {
        // The size of a round is known only if it sends the whole checkpoint. 0 means unknown.
        let sizes = checkpoint.parts.iter().map(|part| part.stored_bytes);
        let total_bytes = if is_whole { sizes.fold(0, u64::saturating_add) } else { 0 };
        Self { checkpoint, total_bytes, done_bytes: Cell::new(0) }
    }

    fn count(&self, frame: &Frame, progress: &impl Progress) {
        let before = self.done_bytes.get();
        let done_bytes = before + frame.body.len() as u64;
        self.done_bytes.set(done_bytes);
        if before == 0 || before / REPORT_BYTES != done_bytes / REPORT_BYTES {
            let sent = v1::TransferProgress { done_bytes, total_bytes: self.total_bytes };
            progress
                .checkpoint(&v1::Checkpoint { progress: Some(sent), ..self.checkpoint.clone() });
        }
    }
}

//! Sends a checkpoint's content, or its differences from an older checkpoint.
//!
//! No attachment is sent. The CA's key stays on the node, and the destination could not verify a
//! history that has passed through a client.

use towline_checkpoints::{BLOCK_BYTES, ContentHasher, Key, Part, Store};
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{DiskEnd, DiskExportOpen, StreamErrorCode};

use super::{Peer, internal, invalid, store_failed};
use crate::checkpoint::{CheckpointError, Checkpoints, Opened};
use crate::gates::Refused;

/// An export whose objects are all in the node's store.
pub(super) struct Export {
    store: Store,
    content: CheckpointDisk,
    base: Option<CheckpointDisk>,
    offset: u64,
}

/// The disk of a checkpoint.
struct CheckpointDisk {
    part: Part,
    key: Key,
    /// Keeps the objects from collection.
    _opened: Opened,
}

impl CheckpointDisk {
    async fn open(
        checkpoints: &Checkpoints,
        sandbox: SandboxId,
        id: &[u8],
    ) -> Result<Self, Refused> {
        // The error is the same for a checkpoint that is missing and for another sandbox's.
        let opened = checkpoints.open_local(id).await.map_err(|error| match error {
            CheckpointError::ControlPlane(ref cause) if cause.may_retry() => {
                Refused::new(StreamErrorCode::TimedOut, error.to_string())
            }
            _ => {
                tracing::info!(%sandbox, %error, "checkpoint not opened for an export");
                not_found()
            }
        })?;

        if opened.checkpoint.sandbox_id != sandbox.to_vec() {
            tracing::info!(%sandbox, "export refused: it names another sandbox's checkpoint");
            return Err(not_found());
        }

        let [part] = &opened.checkpoint.parts[..] else {
            return Err(invalid("a checkpoint with named disks cannot be exported"));
        };
        let key = opened.key(part).map_err(internal)?;
        Ok(Self { part: Part::try_from(part).map_err(internal)?, key, _opened: opened })
    }
}

fn not_found() -> Refused {
    Refused::new(StreamErrorCode::NotFound, "the node cannot open that checkpoint of the sandbox")
}

impl Export {
    /// Opens the checkpoints. `NotFound` for the base tells the client to do without it.
    pub(super) async fn open(
        checkpoints: &Checkpoints,
        sandbox: SandboxId,
        open: &DiskExportOpen,
    ) -> Result<Self, Refused> {
        if !open.offset.is_multiple_of(BLOCK_BYTES) {
            return Err(invalid(format!("an export resumes at a multiple of {BLOCK_BYTES} bytes")));
        }

        let content = CheckpointDisk::open(checkpoints, sandbox, &open.checkpoint_id).await?;
        let base = match &open.base_id[..] {
            [] => None,
            id => Some(CheckpointDisk::open(checkpoints, sandbox, id).await?),
        };
        if base.as_ref().is_some_and(|base| base.part.lineage != content.part.lineage) {
            return Err(not_found());
        }
        Ok(Self { store: checkpoints.store().clone(), content, base, offset: open.offset })
    }

    /// Sends the extents and the end. Blocks.
    pub(super) fn send(&self, peer: &Peer) -> Result<(), Refused> {
        let CheckpointDisk { part, key, .. } = &self.content;
        let base = self.base.as_ref().map(|base| base.part.manifest);
        let size = self.store.contents(key, *part).map_err(store_failed)?.size;
        for extent in self.store.changes(key, *part, base, self.offset).map_err(store_failed)? {
            peer.send(FrameKind::DiskExtent, &extent.map_err(store_failed)?)?;
        }

        // The digest covers the whole disk, also if only differences were sent.
        let mut hasher = ContentHasher::default();
        self.store.hash_part(key, *part, 0, &mut hasher, &peer.progress).map_err(store_failed)?;
        let end = DiskEnd { size, digest: hasher.finish().0.to_vec(), attachments: Vec::new() };
        peer.send(FrameKind::DiskEnd, &end)
    }
}

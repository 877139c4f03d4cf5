//! Writes an arriving sandbox's disk from an untrusted client, in rounds that each end with a digest
//! of the whole content.
//!
//! The rounds write `arriving.img`, and `arriving.v1` records how much of that is flushed. A round
//! from a checkpoint to itself installs the file as the sandbox's disk. Nothing is written after
//! that, so a second client that is still copying an older checkpoint cannot undo the last round.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;

use prost::Message as _;
use towline_checkpoints::{ContentHasher, Progress, apply_extent};
use towline_proto::frame::FrameKind;
use towline_proto::ids::CheckpointId;
use towline_proto::v1::{
    DiskAttachment, DiskEnd, DiskExtent, DiskImportOpen, DiskPosition, StreamErrorCode,
};

use super::{Peer, internal, invalid, no_space, store_failed, taken_over};
use crate::gates::Refused;
use crate::store::{HISTORY, SandboxDir, StoreError};
use crate::{checkpoint, history};

const DISK: &str = "arriving.img";
/// An encoded `DiskPosition`.
pub(super) const POSITION: &str = "arriving.v1";
/// Bytes between two flushes, which is the most that a crash of the node makes a client send again.
const SAVE_BYTES: u64 = 32 << 20;

/// Serves one stream. Blocks.
pub(super) fn serve(
    dir: &SandboxDir,
    open: &DiskImportOpen,
    peer: &mut Peer,
) -> Result<(), Refused> {
    let record = dir.record().ok_or_else(|| {
        Refused::new(StreamErrorCode::NotRunning, "the node does not have this sandbox (yet)")
    })?;
    let assignment = record.assignment;
    if !assignment.storage.arriving {
        return Err(invalid("the sandbox is not arriving from another cluster"));
    }

    // Tell the client how much is already here, so that it can resume.
    let size = assignment.spec.shape.unwrap_or_default().disk_mib << 20;
    let mut import = Import::load(dir, size, assignment.epoch);
    let round = import.open(open)?;
    peer.send(FrameKind::DiskPosition, &import.position)?;
    let Some(file) = round else { return Ok(()) };

    let end = import.receive(&file, peer);
    // Keep what has arrived, also if the stream broke.
    let saved = import.save(&file);
    let end = end?;
    saved?;

    import.verify(&file, &end, &peer.progress)?;
    peer.send(FrameKind::DiskPosition, &import.position)
}

/// The state of one sandbox's import.
pub(super) struct Import<'dir> {
    dir: &'dir SandboxDir,
    size: u64,
    epoch: u64,
    pub(super) position: DiskPosition,
    unsaved_bytes: u64,
}

impl<'dir> Import<'dir> {
    /// Reads the state. If any of it is unreadable, the import starts again.
    pub(super) fn load(dir: &'dir SandboxDir, size: u64, epoch: u64) -> Self {
        let position = if dir.upper().exists() {
            DiskPosition { offset: size, ..DiskPosition::default() }
        } else {
            Self::stored_position(dir, size).unwrap_or_default()
        };
        Self { dir, size, epoch, position, unsaved_bytes: 0 }
    }

    /// Reads the recorded position. It is valid only together with a disk file of the right size.
    fn stored_position(dir: &SandboxDir, size: u64) -> Option<DiskPosition> {
        if fs::metadata(dir.file(DISK)).ok()?.len() != size {
            return None;
        }
        DiskPosition::decode(&fs::read(dir.file(POSITION)).ok()?[..]).ok()
    }

    /// Begins or resumes a round and returns its file, unless the request needs no extents.
    pub(super) fn open(&mut self, open: &DiskImportOpen) -> Result<Option<File>, Refused> {
        let DiskImportOpen { checkpoint_id, base_id } = open;
        if checkpoint_id.is_empty() || self.dir.upper().exists() {
            return Ok(None);
        }
        CheckpointId::try_from(&checkpoint_id[..]).map_err(invalid)?;

        // Differences apply only to the content that they were computed against. If the file has
        // any other, a second client has written to it. A round without a base is always possible.
        let has_base = *base_id == self.position.complete_id;
        let is_resumed = has_base && *checkpoint_id == self.position.partial_id;
        let is_clean = has_base && self.position.partial_id.is_empty();
        if !is_resumed && !is_clean && !base_id.is_empty() {
            return Err(taken_over());
        }

        // A round from a checkpoint to itself is the request to install the disk.
        if checkpoint_id == base_id {
            return self.install().map(|()| None);
        }

        let mut options = File::options();
        options.read(true).write(true).create(true).mode(0o600);
        let file = options.open(self.dir.file(DISK)).map_err(failed)?;
        if is_resumed {
            return Ok(Some(file));
        }

        if base_id.is_empty() {
            self.discard(&file)?;
        }
        self.position.partial_id.clone_from(checkpoint_id);
        self.save(&file)?;
        Ok(Some(file))
    }

    fn receive(&mut self, file: &File, peer: &mut Peer) -> Result<DiskEnd, Refused> {
        loop {
            let frame = peer.receive()?;
            if frame.is(FrameKind::DiskEnd) {
                return frame.decode().map_err(invalid);
            }
            if !frame.is(FrameKind::DiskExtent) {
                return Err(invalid(format!("unexpected frame of kind {} in a disk", frame.kind)));
            }
            self.write(file, &frame.decode().map_err(invalid)?)?;
        }
    }

    /// Writes an extent. Extents ascend, so a round writes no more than the disk's size.
    pub(super) fn write(&mut self, file: &File, extent: &DiskExtent) -> Result<(), Refused> {
        if extent.length == 0 {
            return Ok(());
        }

        let end = extent.offset.checked_add(extent.length);
        let end = end.filter(|end| extent.offset >= self.position.offset && *end <= self.size);
        let end = end.ok_or_else(|| {
            invalid(format!(
                "an extent must lie between {} and {}",
                self.position.offset, self.size
            ))
        })?;

        apply_extent(file, extent).map_err(store_failed)?;
        self.position.offset = end;
        self.unsaved_bytes += extent.length;
        if self.unsaved_bytes >= SAVE_BYTES { self.save(file) } else { Ok(()) }
    }

    /// Ends the round. Content with another digest is discarded. Attachments are ignored.
    pub(super) fn verify(
        &mut self,
        file: &File,
        end: &DiskEnd,
        progress: &Progress,
    ) -> Result<(), Refused> {
        if end.size != self.size {
            let why =
                format!("the disk has {} bytes, and the sandbox's has {}", end.size, self.size);
            return Err(invalid(why));
        }

        let mut hasher = ContentHasher::default();
        hasher.add_file(file, 0..self.size, progress).map_err(store_failed)?;
        if end.digest != hasher.finish().0 {
            self.discard(file)?;
            return Err(invalid(
                "the copy of the disk is damaged and was discarded: repeat the move",
            ));
        }

        let complete_id = std::mem::take(&mut self.position.partial_id);
        self.position = DiskPosition { complete_id, ..DiskPosition::default() };
        self.save(file)
    }

    /// Flushes the file, and then records the position.
    pub(super) fn save(&mut self, file: &File) -> Result<(), Refused> {
        file.sync_all().map_err(failed)?;
        self.unsaved_bytes = 0;
        self.dir.write(POSITION, &self.position.encode_to_vec()).map_err(|error| match error {
            StoreError::Io { source, .. } => failed(source),
            error => internal(error),
        })
    }

    /// Forgets all rounds, and then makes the file one hole.
    fn discard(&mut self, file: &File) -> Result<(), Refused> {
        self.position = DiskPosition::default();
        self.save(file)?;
        file.set_len(0).and_then(|()| file.set_len(self.size)).map_err(failed)
    }

    fn install(&mut self) -> Result<(), Refused> {
        // This node saw none of the commands that wrote the disk, and provenance must say so.
        let attachments = [DiskAttachment { name: HISTORY.to_owned(), content: history::lost() }];
        checkpoint::install(self.dir, &self.dir.file(DISK), &attachments, self.epoch)
            .map_err(|error| internal(crate::error::chain(&error)))?;
        // Without the file that it describes, the position is never read again.
        let _ = fs::remove_file(self.dir.file(POSITION));
        self.position = DiskPosition { offset: self.size, ..DiskPosition::default() };
        Ok(())
    }
}

fn failed(error: io::Error) -> Refused {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => no_space(),
        _ => internal(error),
    }
}

//! Receives the content of one file into the stage.

use towline_proto::v1::CopyBlock;
use towline_proto::v1::copy_step::Step;

use super::VERSIONS_MAX;
use super::channel::{Channel, decode_file, unexpected};
use crate::content::{ContentHasher, ContentId};
use crate::copy::target::CopyWriter;
use crate::copy::{CopyError, at};
use crate::entry::Entry;
use crate::path::TreePath;
use crate::tree::{Basis, PartialFiles, StagedFile};

/// The size from which a file is resumed, and takes blocks from its old version.
pub(super) const LARGE_FILE_BYTES: u64 = 1 << 20;

/// A file in the sender's listing.
#[derive(Clone)]
pub(super) struct ListedFile {
    /// Its position in the listing.
    pub(super) index: u32,
    /// Its path at the source.
    pub(super) name: TreePath,
    /// Its path in the destination.
    pub(super) path: TreePath,
    pub(super) size: u64,
}

/// A file that the receiver has asked for.
pub(super) struct Request {
    pub(super) file: ListedFile,
    /// The blocks that the sender need not send.
    pub(super) basis: Basis,
    /// The offset that an interrupted copy has reached.
    pub(super) resumed_bytes: u64,
}

/// The sender's answer to a request.
pub(super) enum Answer {
    /// The file is in the stage, with the content that the sender has read.
    Arrived { version: Box<Version>, is_complete: bool },
    /// The file's hash is wrong, as happens if the basis has changed since its signature was made.
    Damaged,
    /// The source no longer has the file.
    Gone,
}

/// A version of a file in the stage.
pub(super) struct Version {
    /// The sender's entry.
    pub(super) entry: Entry,
    pub(super) file: StagedFile,
    /// The bytes that were taken from the basis.
    pub(super) reused_bytes: u64,
    hasher: ContentHasher,
    /// The file is still to be saved as the partial file of its path.
    awaits_keeping: bool,
}

impl Request {
    /// Reads the sender's answer. The sender starts again each time the file changes under it.
    pub(super) fn receive(
        &self,
        channel: &mut Channel<'_>,
        target: &mut CopyWriter<'_>,
        partial_files: &PartialFiles<'_>,
    ) -> Result<Answer, CopyError> {
        let mut step = channel.receive()?;

        for _ in 0..VERSIONS_MAX {
            let Step::FileStart(message) = step else { break };
            let mut version = self.start(decode_file(message, &self.file.name)?, target)?;

            step = channel.receive()?;
            while let Step::Block(block) = step {
                // An earlier partial file stays until this one is longer, so that repeated
                // interruptions never lose ground.
                if version.awaits_keeping && block.offset >= self.resumed_bytes {
                    partial_files.keep(&target.stage, &version.file, &self.file.path);
                    version.awaits_keeping = false;
                }
                self.write(&mut version, block)?;
                step = channel.receive()?;
            }

            if let Step::FileEnd(end) = &step {
                let content = version.hasher.clone().finish(version.entry.stamp.size);
                if ContentId::from_wire(&end.hash) == Some(content) {
                    let version = Box::new(version);
                    return Ok(Answer::Arrived { version, is_complete: !end.incomplete });
                }
                target.stage.discard(version.file);
                return Ok(Answer::Damaged);
            }
            target.stage.discard(version.file);
        }

        if matches!(step, Step::FileGone(_)) { Ok(Answer::Gone) } else { Err(unexpected()) }
    }

    fn start(&self, entry: Entry, target: &mut CopyWriter<'_>) -> Result<Version, CopyError> {
        let size = entry.stamp.size;
        let file = target.start_file(&self.file.path, self.file.name.as_bytes(), size)?;

        Ok(Version {
            entry,
            file,
            reused_bytes: 0,
            hasher: ContentHasher::default(),
            awaits_keeping: size >= LARGE_FILE_BYTES,
        })
    }

    fn write(&self, version: &mut Version, block: CopyBlock) -> Result<(), CopyError> {
        let name = self.file.name.as_bytes();
        let CopyBlock { offset, mut data } = block;

        if data.is_empty() {
            // If the basis has lost the block, zeros stand in for it, and the hash reveals that.
            let local_block = self.basis.block(offset).map_err(at(name))?;
            data = local_block.unwrap_or_else(|| vec![0; crate::content::BLOCK]);
            version.reused_bytes += data.len() as u64;
        }

        version.file.block(offset, &data).map_err(at(name))?;
        version.hasher.block(offset, &data);
        Ok(())
    }
}

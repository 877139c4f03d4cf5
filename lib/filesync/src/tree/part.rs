//! Resumable transfers of large files. When a stream breaks, the received prefix is retained for a
//! while and the next stream continues from it.
//!
//! A partial file has a name in its stage, so the next session cleans it up after a crash. A file
//! system without a journal would never reclaim an unnamed file. The sender verifies by hash that
//! the prefix still matches its file.

use std::io;
use std::time::Duration;

use rustix::fs as sys;
use towline_proto::v1;

use super::{Stage, StagedFile};
use crate::content::{ContentHasher, ContentId};
use crate::entry::{Entry, Kind, Stamp};
use crate::path::TreePath;

/// Retention of partial files while the peer is disconnected.
pub const PARTIAL_FILE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Maximum number of partial files. Each broken stream leaves one.
const PARTS_MAX: usize = 4;

/// Smaller files are transferred again from the start.
const RESUMABLE_BYTES_MIN: u64 = 1 << 20;

/// A file being received, with the hash of its blocks so far.
#[derive(Debug)]
pub struct Part {
    file: StagedFile,
    hasher: ContentHasher,
}

/// The partial files of broken streams, newest last.
#[derive(Debug, Default)]
pub struct Parts(Vec<Retained>);

/// A partial file with its destination, version and stage.
#[derive(Debug)]
struct Retained {
    path: TreePath,
    stamp: Stamp,
    part: Part,
    stage: Stage,
}

impl Stage {
    /// Creates a resumable file of this size.
    pub fn part(&mut self, size: u64) -> io::Result<Part> {
        Ok(Part { file: self.file(size)?, hasher: ContentHasher::default() })
    }

    /// Moves a partial file from another stage into this one.
    fn adopt(&mut self, mut part: Part, from: &Self) -> io::Result<Part> {
        let name = self.fresh_name();
        sys::renameat(&from.fd, &part.file.name, &self.fd, &name)?;
        part.file.name = name;
        Ok(part)
    }
}

impl Part {
    /// Writes the next block; see [`StagedFile::block`].
    pub fn block(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.block(offset, bytes)?;
        self.hasher.block(offset, bytes);
        Ok(())
    }

    /// Like [`Self::block`], for a receiver that ignores the final hash. Only a file that can be
    /// resumed is hashed.
    pub fn block_unverified(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.file.size < RESUMABLE_BYTES_MIN {
            self.file.block(offset, bytes)
        } else {
            self.block(offset, bytes)
        }
    }

    /// Returns the file and its content hash.
    pub fn into_file(self) -> (StagedFile, ContentId) {
        let content = self.hasher.finish(self.file.size);
        (self.file, content)
    }

    fn bytes(&self) -> u64 {
        self.file.next.min(self.file.size)
    }
}

impl Parts {
    /// Retains a partial file, which its sender announced with this stamp, and its stage.
    pub fn keep(&mut self, path: TreePath, stamp: Stamp, part: Part, stage: Stage) {
        if part.file.size < RESUMABLE_BYTES_MIN || part.bytes() == 0 {
            return;
        }
        self.0.retain(|retained| retained.path != path);
        if self.0.len() == PARTS_MAX {
            self.0.remove(0);
        }
        self.0.push(Retained { path, stamp, part, stage });
    }

    /// Moves a partial file into this stage if the transfer resumes with the same stamp at its end;
    /// otherwise discards it. Fails if the file was deleted meanwhile.
    pub fn take(
        &mut self,
        path: &TreePath,
        stamp: Stamp,
        from: u64,
        stage: &mut Stage,
    ) -> io::Result<Option<Part>> {
        let Some(at) = self.0.iter().position(|retained| retained.path == *path) else {
            return Ok(None);
        };
        let retained = self.0.remove(at);
        if retained.stamp != stamp || retained.part.bytes() != from {
            return Ok(None);
        }
        stage.adopt(retained.part, &retained.stage).map(Some)
    }

    /// Encodes the partial files for the peer.
    pub fn to_wire(&self) -> Vec<v1::FilesPart> {
        let parts = self.0.iter().map(|Retained { path, stamp, part, .. }| {
            let bytes = part.bytes();
            let content = Some(part.hasher.clone().finish(bytes));
            let file = Entry { stamp: *stamp, ..Entry::new(Kind::File, 0) }.with_content(content);
            v1::FilesPart { file: Some(file.to_wire(path)), bytes }
        });
        parts.collect()
    }
}

#[cfg(test)]
mod tests;

//! The bytes of a regular file: in memory, or a range of a temporary file.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// A file's bytes. Two contents are equal if they have the same origin; [`Content::has_same_bytes`]
/// compares the bytes.
#[derive(Clone)]
pub struct Content {
    source: Storage,
    size: u64,
}

#[derive(Clone)]
enum Storage {
    Memory(Arc<Vec<u8>>),
    Spool { file: Arc<File>, offset: u64 },
}

impl Content {
    pub(super) fn spooled(file: Arc<File>, offset: u64, size: u64) -> Self {
        Self { source: Storage::Spool { file, offset }, size }
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns a reader at the start.
    pub fn reader(&self) -> ContentReader<'_> {
        ContentReader { content: self, at: 0 }
    }

    /// Returns at most the first `max` bytes.
    pub fn head(&self, max: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(usize::try_from(self.size.min(max)).unwrap_or(0));
        self.reader().take(max).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns whether both have the same bytes.
    pub fn has_same_bytes(&self, other: &Self) -> io::Result<bool> {
        Ok(self == other || self.size == other.size && self.digest()? == other.digest()?)
    }

    fn digest(&self) -> io::Result<crate::digest::Digest> {
        let mut hashing = crate::digest::Hashing::new(self.reader());
        io::copy(&mut hashing, &mut io::sink())?;
        Ok(hashing.digest())
    }

    /// Returns a value that only the hard links of one file share.
    pub(super) fn origin(&self) -> (usize, u64) {
        match &self.source {
            Storage::Memory(bytes) => (Arc::as_ptr(bytes).addr(), 0),
            Storage::Spool { file, offset } => (Arc::as_ptr(file).addr(), *offset),
        }
    }
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        Self { size: bytes.len() as u64, source: Storage::Memory(Arc::new(bytes)) }
    }
}

impl From<&str> for Content {
    fn from(text: &str) -> Self {
        text.as_bytes().to_vec().into()
    }
}

impl PartialEq for Content {
    fn eq(&self, other: &Self) -> bool {
        self.origin() == other.origin()
    }
}

impl Eq for Content {}

/// Omits the bytes, so that file content never reaches logs.
impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Content").field("size", &self.size).finish_non_exhaustive()
    }
}

/// A reader of a [`Content`].
#[derive(Debug)]
pub struct ContentReader<'a> {
    content: &'a Content,
    at: u64,
}

impl Read for ContentReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = self.content.size.saturating_sub(self.at);
        let len = usize::try_from(remaining).unwrap_or(usize::MAX).min(buffer.len());
        if len == 0 {
            return Ok(0);
        }

        let buffer = &mut buffer[..len];
        match &self.content.source {
            Storage::Spool { file, offset } => file.read_exact_at(buffer, offset + self.at)?,
            Storage::Memory(bytes) => {
                let at = usize::try_from(self.at).map_err(io::Error::other)?;
                buffer.copy_from_slice(&bytes[at..at + len]);
            }
        }
        self.at += len as u64;
        Ok(len)
    }
}

impl Seek for ContentReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.content.size.checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

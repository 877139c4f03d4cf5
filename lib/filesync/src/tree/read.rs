//! Reads files beneath a root block by block, skipping zero blocks.
//!
//! Reports whether the file changed during the read. Such data is inconsistent and must be read
//! again.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::fd::OwnedFd;

use rustix::fs::{self as sys, Mode, OFlags};
use towline_system::Calls;

use super::{Root, entry_of};
use crate::content::{BLOCK, ContentHasher, ContentId, is_zero};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;
use crate::wire::ReceivedPrefix;

/// The result of reading a file.
#[derive(Debug)]
pub struct Read {
    /// The file's entry, with its content hash.
    pub entry: Entry,
    /// The file changed during the read.
    pub changed: bool,
}

/// An open file that has not been read yet.
#[derive(Debug)]
pub struct FileReader {
    calls: Calls,
    fd: OwnedFd,
    entry: Entry,
    /// The offset at which to start emitting blocks.
    from: u64,
    hasher: ContentHasher,
    on_change: OnChange,
}

/// The reaction of a read to a change of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnChange {
    /// It reads to the end, and then reports the change.
    Finish,
    /// It ends at once. A file that has only lost its name counts as unchanged.
    Stop,
    /// There can be none, because it reads a private copy.
    Impossible,
}

/// Number of blocks between two checks for a change, in a read that ends at one.
const CHECK_BLOCKS: usize = 16;

impl FileReader {
    /// Opens a file.
    pub fn open(root: &Root, path: &TreePath) -> io::Result<Self> {
        let (fd, entry) = open_file(root, path)?;
        Ok(Self::new(root.calls, fd, entry, OnChange::Finish))
    }

    /// Creates a reader for a private copy of the version `entry`.
    pub(super) fn of_copy(calls: Calls, copy: OwnedFd, entry: Entry) -> Self {
        Self::new(calls, copy, entry, OnChange::Impossible)
    }

    fn new(calls: Calls, fd: OwnedFd, entry: Entry, on_change: OnChange) -> Self {
        Self { calls, fd, entry, from: 0, hasher: ContentHasher::default(), on_change }
    }

    /// Makes the read end as soon as the file changes, because the rest would be discarded anyway.
    ///
    /// A program that saves by rename does not disturb such a read: the open file loses its name,
    /// but keeps its content.
    #[doc(hidden)] // internal
    #[must_use]
    pub fn until_changed(mut self) -> Self {
        if self.on_change == OnChange::Finish {
            self.on_change = OnChange::Stop;
        }
        self
    }

    /// Returns the file's entry from when it was opened.
    #[doc(hidden)] // internal
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Fills a buffer from an offset.
    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if fill(&self.fd, offset, buffer)? {
            Ok(())
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }

    /// Skips the prefix that the peer has, if it matches this file. `passing` receives the offset
    /// as progress.
    pub fn pass_over(
        &mut self,
        prefix: &ReceivedPrefix,
        mut passing: impl FnMut(u64),
    ) -> io::Result<()> {
        let size = self.entry.stamp.size;
        let is_whole_blocks = prefix.bytes < size && prefix.bytes.is_multiple_of(BLOCK as u64);
        let may_match =
            prefix.stamp == self.entry.stamp && (is_whole_blocks || prefix.bytes == size);
        // Single-block files are always sent whole.
        if !may_match || size <= BLOCK as u64 {
            return Ok(());
        }

        let mut hasher = ContentHasher::default();
        each_block(self.calls, &self.fd, size, 0..prefix.bytes, |start, block| {
            hasher.block(start, block);
            passing(start);
            Ok(())
        })?;
        if hasher.clone().finish(prefix.bytes) == prefix.content {
            self.from = prefix.bytes;
            self.hasher = hasher;
        }
        Ok(())
    }

    /// Passes each non-zero block to `sink`. If a prefix was skipped, an empty block at its end
    /// comes first.
    pub fn blocks(
        self,
        mut sink: impl FnMut(&Entry, u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<Read> {
        let Self { calls, fd, mut entry, from, mut hasher, on_change } = self;
        let size = entry.stamp.size;
        if from > 0 {
            sink(&entry, from, &[])?;
        }

        let mut blocks_read = 0_usize;
        let mut has_stopped = false;
        let result = each_block(calls, &fd, size, from..size, |start, block| {
            blocks_read += 1;
            let is_check_due = blocks_read.is_multiple_of(CHECK_BLOCKS);
            if on_change == OnChange::Stop && is_check_due && has_changed(&fd, &entry, on_change)? {
                has_stopped = true;
                return Err(io::ErrorKind::Interrupted.into());
            }
            if is_zero(block) {
                return Ok(());
            }
            hasher.block(start, block);
            sink(&entry, start, block)
        });
        if has_stopped {
            return Ok(Read { entry, changed: true });
        }
        result?;

        let changed = has_changed(&fd, &entry, on_change)?;
        entry.learn(Some(hasher.finish(size)));
        Ok(Read { entry, changed })
    }
}

/// Returns whether an open file differs from the version that it had when it was opened.
fn has_changed(fd: &OwnedFd, opened: &Entry, on_change: OnChange) -> io::Result<bool> {
    if on_change == OnChange::Impossible {
        return Ok(false);
    }
    let stat = sys::fstat(fd)?;
    let Some(now) = entry_of(&stat) else { return Ok(true) };

    // Removing a file's last name sets its change time, although the content stays.
    if on_change == OnChange::Stop && stat.st_nlink == 0 {
        return Ok(!now.survived_as(opened));
    }
    Ok((now.stamp, now.mode) != (opened.stamp, opened.mode))
}

/// Reads a file and passes each non-zero block to `sink`.
pub fn read_blocks(
    root: &Root,
    path: &TreePath,
    sink: impl FnMut(&Entry, u64, &[u8]) -> io::Result<()>,
) -> io::Result<Read> {
    FileReader::open(root, path)?.blocks(sink)
}

/// Reads a file of at most `max` bytes; `None` if it is missing, larger or not a regular file.
pub fn read_small(root: &Root, path: &TreePath, max: usize) -> io::Result<Option<Vec<u8>>> {
    match root.stat(path)? {
        Some(entry) if entry.kind == Kind::File && entry.stamp.size <= max as u64 => {}
        _ => return Ok(None),
    }

    let mut bytes = Vec::new();
    let read = read_blocks(root, path, |_, offset, block| {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        if offset + block.len() > max {
            return Err(io::Error::other("the file grew"));
        }
        bytes.resize(offset, 0);
        bytes.extend_from_slice(block);
        Ok(())
    })?;

    bytes.resize(usize::try_from(read.entry.stamp.size).map_or(max, |size| size.min(max)), 0);
    Ok(Some(bytes))
}

/// Reads the first `max` bytes of a file of any size. Anything but a regular file has no bytes.
pub(super) fn read_beginning(root: &Root, path: &TreePath, max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if root.stat(path)?.is_some_and(|entry| entry.kind == Kind::File) {
        let (fd, _) = open_file(root, path)?;
        let mut beginning = io::Read::take(std::fs::File::from(fd), max as u64);
        io::Read::read_to_end(&mut beginning, &mut bytes)?;
    }
    Ok(bytes)
}

/// Hashes a file; `None` if it changed during the read.
pub fn content_of(root: &Root, path: &TreePath) -> io::Result<Option<ContentId>> {
    let read = read_blocks(root, path, |_, _, _| Ok(()))?;
    Ok(if read.changed { None } else { read.entry.content() })
}

pub(super) fn open_file(root: &Root, path: &TreePath) -> io::Result<(OwnedFd, Entry)> {
    let flags =
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOCTTY;
    let parent = root.parent(path)?;

    // Only regular files are opened: opening a device or a pipe would have effects.
    require_file(super::stat_at(parent.as_fd(), path.name())?.entry)?;
    let fd = sys::openat(&parent, path.name(), flags, Mode::empty())?;

    // The name may have been replaced since the first check.
    let entry = require_file(entry_of(&sys::fstat(&fd)?))?;
    Ok((fd, entry))
}

fn require_file(entry: Option<Entry>) -> io::Result<Entry> {
    match entry {
        Some(entry) if entry.kind == Kind::File => Ok(entry),
        _ => Err(io::Error::new(io::ErrorKind::NotFound, "not a regular file")),
    }
}

/// Reads the blocks of a range, without holes, until the file ends.
pub(super) fn each_block(
    calls: Calls,
    fd: &OwnedFd,
    size: u64,
    range: Range<u64>,
    mut take: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; BLOCK.min(usize::try_from(size).unwrap_or(BLOCK))];
    let mut offset = range.start;
    while let Some(start) = next_data(calls, fd, offset, range.end) {
        let length = usize::try_from((size - start).min(BLOCK as u64)).unwrap_or(BLOCK);
        let block = &mut buffer[..length];
        if !fill(fd, start, block)? {
            break;
        }
        take(start, block)?;
        offset = start + BLOCK as u64;
    }
    Ok(())
}

/// Returns the offset of the next block with data, skipping holes.
fn next_data(calls: Calls, fd: &OwnedFd, offset: u64, size: u64) -> Option<u64> {
    if offset >= size {
        return None;
    }
    // Most files have one block, and reading it costs no more than looking for a hole.
    if size <= BLOCK as u64 {
        return Some(offset);
    }
    let data = calls.next_data(fd, offset)?;
    Some((data - data % BLOCK as u64).max(offset)).filter(|start| *start < size)
}

/// Reads a whole block. Returns false if the file ends early.
pub(super) fn fill(fd: &OwnedFd, offset: u64, block: &mut [u8]) -> io::Result<bool> {
    let mut done = 0;
    while done < block.len() {
        match rustix::io::pread(fd, &mut block[done..], offset + done as u64) {
            Ok(0) => return Ok(false),
            Ok(read) => done += read,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

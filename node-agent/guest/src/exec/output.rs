//! One output of an exec: bytes addressed by offset, retained until acknowledged or evicted.
//!
//! An in-memory output applies backpressure at its limit. A disk spool never does, and drops its
//! oldest bytes instead. Offsets count from the process's first byte, and `base <= end` always
//! holds. A followed output retains its newest bytes in memory, and all that a follower has not read.

use std::collections::{BTreeMap, VecDeque};

use super::spool::Spool;

/// The id of the follower that a followed output has from its start. Attachments count from 1.
pub(super) const FIRST_FOLLOWER: u64 = 0;

/// The retained part of an output stream.
#[derive(Debug)]
pub(crate) struct Output {
    /// Offset of the first byte in `memory`.
    base: u64,
    memory: VecDeque<u8>,
    spool: Option<Spool>,
    /// For a followed output: the offset of each follower's next byte.
    followers: Option<BTreeMap<u64, u64>>,
    /// Whether the output has reached end of file.
    pub(crate) closed: bool,
}

/// A chunk of output.
#[derive(Debug)]
pub(crate) enum Chunk {
    /// An offset and a copy of the bytes.
    Bytes(u64, Vec<u8>),
    /// An offset, the spool file and the maximum length to read.
    Spooled(u64, std::sync::Arc<std::fs::File>, usize),
}

impl Output {
    /// Creates an in-memory output.
    pub(crate) fn in_memory() -> Self {
        Self { base: 0, memory: VecDeque::new(), spool: None, followers: None, closed: false }
    }

    /// Creates a followed output with its first follower.
    pub(crate) fn followed() -> Self {
        Self { followers: Some([(FIRST_FOLLOWER, 0)].into()), ..Self::in_memory() }
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.followers.is_some()
    }

    pub(crate) fn has_followers(&self) -> bool {
        self.followers.as_ref().is_some_and(|followers| !followers.is_empty())
    }

    /// Adds a follower at the end.
    pub(crate) fn follow(&mut self, id: u64) {
        let end = self.end();
        if let Some(followers) = &mut self.followers {
            followers.insert(id, end);
        }
    }

    pub(crate) fn unfollow(&mut self, id: u64) {
        if let Some(followers) = &mut self.followers {
            followers.remove(&id);
        }
    }

    /// Returns up to `max` of a follower's next bytes, and moves it past them.
    pub(crate) fn read_for(&mut self, id: u64, max: usize) -> Option<Vec<u8>> {
        let offset = *self.followers.as_ref()?.get(&id)?;
        let Chunk::Bytes(offset, bytes) = self.at(offset, max)? else { return None };
        self.followers.as_mut()?.insert(id, offset + bytes.len() as u64);
        Some(bytes)
    }

    /// Returns the number of bytes that the slowest follower has not read.
    pub(crate) fn unread(&self) -> usize {
        let slowest = self.followers.iter().flat_map(BTreeMap::values).min();
        slowest.map_or(0, |offset| usize::try_from(self.end() - offset).unwrap_or(usize::MAX))
    }

    /// Releases the bytes of a followed output that are read, and not among the newest `keep`.
    pub(crate) fn trim(&mut self, keep: usize) {
        if self.is_followed() {
            self.drop_front(self.memory.len().saturating_sub(keep.max(self.unread())));
        }
    }

    /// Creates an output backed by a spool.
    pub(crate) fn spooled(spool: Spool) -> Self {
        Self { spool: Some(spool), ..Self::in_memory() }
    }

    /// Returns the spool, if there is one and it has not failed.
    pub(crate) fn spool(&mut self) -> Option<&mut Spool> {
        self.spool.as_mut().filter(|spool| !spool.broken)
    }

    /// Returns whether a full buffer blocks the process. It never does with a spool, even a failed
    /// one.
    pub(crate) fn has_backpressure(&self) -> bool {
        self.spool.is_none()
    }

    /// Returns the number of bytes in memory.
    pub(crate) fn buffered(&self) -> usize {
        self.memory.len()
    }

    /// Returns the offset of the oldest retained byte.
    pub(crate) fn first(&self) -> u64 {
        match &self.spool {
            Some(spool) if spool.first < spool.end => spool.first,
            _ => self.base,
        }
    }

    /// Returns the offset after the newest byte.
    pub(crate) fn end(&self) -> u64 {
        self.base + self.memory.len() as u64
    }

    /// Appends to memory. With `keep`, retains only that many of the newest bytes.
    pub(crate) fn push(&mut self, bytes: &[u8], keep: Option<usize>) {
        self.memory.extend(bytes);
        if let Some(keep) = keep {
            let excess = self.memory.len().saturating_sub(keep);
            self.drop_front(excess);
        }
    }

    /// Records that `len` more bytes were written to the spool.
    pub(crate) fn spooled_more(&mut self, len: usize) {
        self.base += len as u64;
        if let Some(spool) = &mut self.spool {
            spool.end = self.base;
        }
    }

    /// Releases the bytes below `offset`, unless the output is spooled or followed.
    pub(crate) fn acknowledge(&mut self, offset: u64) {
        if self.spool.is_none() && !self.is_followed() {
            let len = offset.saturating_sub(self.base).min(self.memory.len() as u64);
            self.drop_front(usize::try_from(len).unwrap_or(usize::MAX));
        }
    }

    /// Returns up to `max` bytes from the first retained offset at or after `offset`.
    pub(crate) fn at(&self, offset: u64, max: usize) -> Option<Chunk> {
        let offset = offset.max(self.first());
        if offset >= self.end() {
            return None;
        }

        let spooled = self.spool.as_ref().filter(|spool| offset < spool.end.min(self.base));
        if let Some(spool) = spooled {
            let len = (spool.end - offset).min(max as u64);
            return Some(Chunk::Spooled(offset, spool.file(), usize::try_from(len).unwrap_or(max)));
        }

        // There may be a gap between a failed spool and the bytes in memory.
        let offset = offset.max(self.base);
        let from = usize::try_from(offset - self.base).ok()?;
        let bytes = self.memory.iter().skip(from).take(max).copied().collect();
        Some(Chunk::Bytes(offset, bytes))
    }

    fn drop_front(&mut self, len: usize) {
        self.memory.drain(..len);
        self.base += len as u64;
        if self.memory.is_empty() {
            self.memory = VecDeque::new();
        }
    }
}

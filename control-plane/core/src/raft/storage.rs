//! The in-memory tail of the log, which raft-rs reads. Entries are added when they are handed to
//! the driver for writing. Raft learns of their durability separately.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError, util};

use crate::planted::{Planted, is_planted};

/// Maximum number of compacted entries that are freed at once, which takes under a millisecond.
const FREED_MAX: usize = 4096;
/// Size above which a snapshot is moved into its message. Copying it would stall the leader.
const CACHED_SNAPSHOT_BYTES_MAX: usize = 1 << 20;

/// Entries after the last snapshot, hard state and membership.
#[derive(Debug, Default)]
pub(crate) struct LogStorage {
    /// Index and term just before the first entry.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    /// The number of leading `entries` that are compacted, but not freed yet.
    compacted: usize,
    bytes: usize,
    pub(crate) hard_state: HardState,
    pub(crate) conf_state: ConfState,
    /// The snapshot for lagging members, which the core provides on Raft's request.
    snapshot: RefCell<Option<Snapshot>>,
    snapshot_wanted: Cell<bool>,
}

impl LogStorage {
    pub(crate) fn new(base: (u64, u64), hard_state: HardState, conf_state: ConfState) -> Self {
        Self { base, hard_state, conf_state, ..Self::default() }
    }

    pub(crate) fn last(&self) -> u64 {
        self.base.0 + (self.entries.len() - self.compacted) as u64
    }

    /// Returns the position in `entries` of an index after the base.
    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.0 + 1)?).ok()?.checked_add(self.compacted)
    }

    /// Returns the bytes of the stored entries.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        self.entries.get(self.position(index)?).map(|entry| entry.term)
    }

    /// Replaces everything from the first new entry's index on.
    pub(crate) fn append(&mut self, new: &[Entry]) {
        let Some(first) = new.first() else { return };
        assert!(
            first.index > self.base.0 && first.index <= self.last() + 1,
            "raft appends within or right after the log"
        );

        let keep = self.position(first.index).unwrap_or(usize::MAX);
        while self.entries.len() > keep {
            self.bytes -= self.entries.pop_back().map_or(0, |entry| entry.data.len());
        }

        for entry in new {
            // Free one compacted entry for each new one, so that freeing keeps up with any rate of
            // writes.
            if self.compacted > 0 {
                self.entries.pop_front();
                self.compacted -= 1;
            }
            self.bytes += entry.data.len();
            self.entries.push_back(entry.clone());
        }
    }

    /// Discards entries up to `index`.
    pub(crate) fn compact(&mut self, index: u64) {
        let Some(term) = self.term_of(index) else { return };
        while let Some(entry) = self.entries.get(self.compacted).filter(|next| next.index <= index)
        {
            self.bytes -= entry.data.len();
            self.compacted += 1;
        }
        self.base = (index, term);

        // A member that received the cached snapshot could no longer get the entries that follow it.
        let outdated =
            self.snapshot.borrow().as_ref().is_some_and(|s| s.get_metadata().index < index);
        if outdated {
            self.snapshot.replace(None);
        }
    }

    /// Frees some compacted entries. Called once per tick.
    pub(crate) fn free_compacted(&mut self) {
        let count = self.compacted.min(FREED_MAX);
        self.entries.drain(..count);
        self.compacted -= count;
    }

    /// Resets the storage to a received snapshot.
    pub(crate) fn restore(&mut self, index: u64, term: u64, conf_state: ConfState) {
        self.compacted = self.entries.len();
        self.bytes = 0;
        self.base = (index, term);
        self.conf_state = conf_state;
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.hard_state.term = self.hard_state.term.max(term);
        self.snapshot.replace(None);
    }

    /// Applies a configuration change and drops the cached snapshot. A new member ignores a
    /// snapshot whose configuration lacks it, and would be sent the same one forever.
    pub(crate) fn change_group(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
        if !is_planted(Planted::SnapshotKept) {
            self.snapshot.replace(None);
        }
    }

    /// Returns whether Raft has requested a snapshot since the last call.
    pub(crate) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.replace(false)
    }

    /// Caches a snapshot for lagging members. An outdated one is dropped, and Raft requests
    /// another.
    pub(crate) fn offer_snapshot(&self, snapshot: Snapshot) {
        let of_group = snapshot.get_metadata().get_conf_state() == &self.conf_state
            || is_planted(Planted::SnapshotKept);
        if of_group && snapshot.get_metadata().index >= self.base.0 {
            self.snapshot.replace(Some(snapshot));
        }
    }
}

impl Storage for LogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }

        let start = self.position(low).unwrap_or(usize::MAX);
        let count = usize::try_from(high - low).unwrap_or(usize::MAX);

        // Raft requests all remaining entries for a lagging member each time, so stop cloning at
        // the size limit.
        let max_size = max_size.into();
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self.entries.iter().skip(start).take(count) {
            if max_size.is_some_and(|max_size| bytes > max_size) {
                break;
            }
            bytes += entry.data.len() as u64;
            entries.push(entry.clone());
        }

        util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_of(index).ok_or(Error::Store(if index < self.base.0 {
            StorageError::Compacted
        } else {
            StorageError::Unavailable
        }))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        match self.snapshot.take() {
            Some(snapshot) if snapshot.get_metadata().index >= request_index => {
                if snapshot.data.len() <= CACHED_SNAPSHOT_BYTES_MAX {
                    self.snapshot.replace(Some(snapshot.clone()));
                }
                Ok(snapshot)
            }
            _ => {
                self.snapshot_wanted.set(true);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

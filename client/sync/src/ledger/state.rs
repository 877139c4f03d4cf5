//! The ledger's state in memory, which knows what has changed since it was last written.

use std::collections::BTreeSet;

use towline_filesync::{Entry, TreePath, wire};
use towline_proto::v1;
use towline_system::memory;

use super::base::Base;
use super::facts::{Facts, Note};
use super::records::paths;
use super::tracked_map::TrackedMap;

/// The version of the state file's format. A file of another version is ignored.
pub(super) const VERSION: u32 = 2;

/// Paths of each tree that are encoded at a time. A large folder takes more memory as one message
/// than as state.
pub(super) const PART: usize = 4096;

/// The state that is not kept per path.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) incarnation: Vec<u8>,
    pub(super) index: Option<v1::FilesIndex>,
    /// Paths ignored locally when the sandbox changed the ignore rules, as older versions stored
    /// them. See `withheld.rs`.
    pub(super) kept_back: BTreeSet<TreePath>,
    /// Paths that were local-only when the sandbox committed.
    pub(super) committed: BTreeSet<TreePath>,
    pub(super) facts: Facts,
}

/// The state of one sandbox's folder.
#[derive(Debug, Default)]
pub(super) struct State {
    head: Head,
    pub(super) guest: TrackedMap<Entry>,
    pub(super) bases: TrackedMap<Base>,
    pub(super) notes: TrackedMap<Note>,
    /// The journal lacks a change to the head, other than to its index.
    pub(super) is_head_unjournaled: bool,
    /// The journal lacks a change to the index.
    pub(super) is_index_unjournaled: bool,
    pub(super) saved: Saved,
}

/// A summary of the state file's content.
#[derive(Debug, Default)]
pub(super) struct Saved {
    pub(super) head: Head,
    /// Size of the snapshot; zero if the file cannot be appended to.
    pub(super) snapshot_bytes: u64,
    /// Size of all records.
    pub(super) bytes: u64,
    /// The digest of all records except intents. It ties the journal to this content.
    pub(super) digest: [u8; blake3::OUT_LEN],
    /// The paths whose bases the file marks as doubtful. The next save writes them again.
    pub(super) doubtful: BTreeSet<TreePath>,
}

impl State {
    pub(super) fn head(&self) -> &Head {
        &self.head
    }

    pub(super) fn head_mut(&mut self) -> &mut Head {
        self.is_head_unjournaled = true;
        &mut self.head
    }

    pub(super) fn set_index(&mut self, index: Option<v1::FilesIndex>) {
        self.is_index_unjournaled |= self.head.index != index;
        self.head.index = index;
    }

    /// Changes a path's note. A note that says nothing is removed.
    pub(super) fn edit_note(&mut self, path: &TreePath, edit: impl FnOnce(&mut Note)) {
        let mut note = self.notes.get(path).cloned().unwrap_or_default();
        edit(&mut note);
        if note == Note::default() {
            self.notes.remove(path);
        } else {
            self.notes.insert(path.clone(), note);
        }
    }

    /// Discards all that is known about the tree, for a new incarnation.
    pub(super) fn reset(&mut self, incarnation: Vec<u8>) {
        let head = self.head_mut();
        head.incarnation = incarnation;
        head.index = None;
        head.facts = Facts { has_unknown_past: true, ..Facts::default() };

        self.guest.clear();
        self.bases.clear();
        self.notes.clear();
    }

    pub(super) fn is_saved(&self) -> bool {
        self.saved.snapshot_bytes > 0
            && self.head == self.saved.head
            && self.guest.changed().is_empty()
            && self.bases.changed().is_empty()
            && self.notes.changed().is_empty()
            && self.saved.doubtful.is_empty()
    }

    /// Marks the whole state as saved.
    pub(super) fn note_saved(&mut self) {
        self.saved.head = self.head.clone();
        if self.bases.is_mostly_new() && self.bases.len() > PART {
            self.compact();
        }

        self.guest.saved();
        self.bases.saved();
        self.notes.saved();
        self.note_journaled();
    }

    pub(super) fn is_journaled(&self) -> bool {
        !self.is_head_unjournaled
            && !self.is_index_unjournaled
            && self.guest.unjournaled().is_empty()
            && self.bases.unjournaled().is_empty()
            && self.notes.unjournaled().is_empty()
    }

    /// Marks all changes as written to the journal.
    pub(super) fn note_journaled(&mut self) {
        self.is_head_unjournaled = false;
        self.is_index_unjournaled = false;
        self.guest.journaled();
        self.bases.journaled();
        self.notes.journaled();
    }

    /// Marks everything as missing from the state file and from the journal.
    pub(super) fn note_lost_file(&mut self) {
        self.is_head_unjournaled = true;
        self.guest.all_unsaved();
        self.bases.all_unsaved();
        self.notes.all_unsaved();
    }

    /// Compacts the maps. Incremental insertion leaves B-tree nodes half empty and scatters them
    /// over pages that cannot be released, so all are freed before any is reallocated.
    fn compact(&mut self) {
        let guest = Vec::from_iter(std::mem::take(&mut self.guest));
        let bases = Vec::from_iter(std::mem::take(&mut self.bases));
        memory::trim_malloc();
        self.guest = guest.into_iter().collect();
        self.bases = bases.into_iter().collect();
    }

    /// Applies decoded entries of the sandbox's tree; `None` if one is invalid.
    pub(super) fn apply_guest(&mut self, entries: Vec<v1::Entry>) -> Option<()> {
        for entry in entries {
            let (path, entry) = Entry::from_wire(entry).ok()?;
            self.guest.set(path, entry);
        }
        Some(())
    }

    /// Applies decoded notes; `None` if one is invalid.
    pub(super) fn apply_notes(&mut self, notes: Vec<v1::SyncNote>) -> Option<()> {
        for note in notes {
            let (path, decoded) = Note::from_wire(note)?;
            self.edit_note(&path, |note| *note = decoded);
        }
        Some(())
    }
}

impl Head {
    /// Encodes the head as a state without paths.
    pub(super) fn to_wire(&self) -> v1::SyncState {
        v1::SyncState {
            version: VERSION,
            incarnation: self.incarnation.clone(),
            index: self.index.clone(),
            kept_back: self.kept_back.iter().map(wire::path).collect(),
            committed: self.committed.iter().map(wire::path).collect(),
            facts: Some(self.facts.to_wire()),
            ..v1::SyncState::default()
        }
    }

    pub(super) fn from_wire(message: &v1::SyncState) -> Option<Self> {
        let facts = match &message.facts {
            Some(facts) => Facts::from_wire(facts)?,
            None => Facts::default(),
        };
        Some(Self {
            incarnation: message.incarnation.clone(),
            index: message.index.clone(),
            kept_back: paths(&message.kept_back)?,
            committed: paths(&message.committed)?,
            facts,
        })
    }
}

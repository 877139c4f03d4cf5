//! Everything that sync remembers about a folder and one of its sandboxes.
//!
//! The [`Ledger`] is the only writer of that state, and [`copies`] has the only ways to copy it. It
//! keeps three promises:
//!
//! 1. **A round records before it acts, and again before it answers.** Those writes go to the
//!    [`journal`] and are not flushed, so they cost microseconds. They survive a killed process.
//! 2. **A base is saved for good only after its file is durable on both disks.** Until then it is
//!    provisional, and is verified again if either machine restarts.
//! 3. **A path that loses its base gets a [`Gap`]**, which says why. Nothing is deleted or replaced
//!    merely because a base is missing.
//!
//! Older clients read the same [`store`] and [`lists`], and ignore the journal.

pub(crate) mod ancestors;
mod base;
pub(crate) mod copies;
pub(crate) mod crashes;
mod doubts;
mod facts;
pub(crate) mod history;
mod journal;
pub(crate) mod lists;
mod records;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod tracked_map;
mod unflushed;
pub(crate) mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use towline_filesync::dependencies::Dependencies;
use towline_filesync::{Entry, TreePath};
use towline_proto::v1;

use self::ancestors::Ancestors;
pub(crate) use self::base::Base;
use self::doubts::Doubts;
pub(crate) use self::doubts::Intents;
pub(crate) use self::facts::{Deletions, Gap, Installation, Note, Origin};
use self::history::{History, Version};
pub(crate) use self::journal::Journal;
use self::lists::Lists;
use self::state::State;
use self::store::Store;
use self::withheld::Withheld;
use crate::error::SyncError;
use crate::target::SyncTarget;

/// Maximum number of recorded conflicts. A report names fewer, and then refers to their directory.
const UNREPORTED_CONFLICTS_MAX: usize = 100;

/// The common ancestors of all synced paths.
pub(crate) type Bases = BTreeMap<TreePath, Base>;

/// The durable state of one synced tree. It is locked for as long as this value lives.
#[derive(Debug)]
pub(crate) struct Ledger {
    store: Store,
    state: State,
    journal: Journal,
    doubts: Doubts,
    lists: Lists,
    /// The common ancestors of the repositories.
    pub(crate) ancestors: Ancestors,
    /// The directory with the history and the withheld paths, which all sandboxes of the folder share.
    shared_directory: PathBuf,
    history: History,
    pub(crate) withheld: Withheld,
}

impl Ledger {
    /// Locks and loads the state. Calls `waiting` if another process has the lock.
    pub(crate) fn open(target: &SyncTarget, waiting: impl FnOnce()) -> Result<Self, SyncError> {
        let store = Store::open(&target.state, waiting)?;
        let (state, journal, doubts) = load(&store);
        store.remove_unflushed();

        let shared_directory = target.shared_state();
        let mut ledger = Self {
            store,
            state,
            journal,
            doubts,
            lists: Lists::load(&target.state),
            ancestors: Ancestors::new(&target.state),
            history: History::new(&shared_directory),
            withheld: Withheld::new(shared_directory.clone()),
            shared_directory,
        };
        ledger.share_withheld()?;

        // A process may have been killed after it journaled a change, but before it marked the saved
        // base as doubtful in the state file. Make up for those marks.
        for path in ledger.provisional_paths().clone() {
            ledger.warn_older_clients(&path);
        }

        // Older releases kept no history. Start it with the versions in their bases.
        if ledger.history.is_new() {
            for (path, base) in ledger.state.bases.iter() {
                ledger.history.note(path, &base.laptop());
            }
        }
        Ok(ledger)
    }

    /// Copies withheld paths from this sandbox's state to the folder's shared record. A killed
    /// process or an older version may have left them only in that state.
    fn share_withheld(&mut self) -> Result<(), SyncError> {
        if !self.state.head().kept_back.is_empty() {
            let rules = Vec::from_iter(TreePath::from_bytes(b".gitignore"));
            let kept_back = std::mem::take(&mut self.state.head_mut().kept_back);
            self.withheld.before_change(&rules, kept_back)?;
        }
        self.withheld.commit(&self.state.head().committed)
    }

    /// Returns the directory that the folder's sandboxes share, for caches.
    pub(crate) fn shared_directory(&self) -> &Path {
        &self.shared_directory
    }

    // ---- The sandbox's tree ----

    /// Returns the identity of the sandbox's tree; empty if no guest has answered yet.
    pub(crate) fn incarnation(&self) -> &[u8] {
        &self.state.head().incarnation
    }

    pub(crate) fn set_incarnation(&mut self, incarnation: Vec<u8>) {
        self.state.head_mut().incarnation = incarnation;
    }

    /// Returns the version of the guest's index that [`Self::guest`] describes.
    pub(crate) fn index(&self) -> Option<&v1::FilesIndex> {
        self.state.head().index.as_ref()
    }

    pub(crate) fn set_index(&mut self, index: Option<v1::FilesIndex>) {
        self.state.set_index(index);
    }

    /// Returns the sandbox's tree as it was last seen.
    pub(crate) fn guest(&self) -> &BTreeMap<TreePath, Entry> {
        &self.state.guest
    }

    pub(crate) fn set_guest(&mut self, path: TreePath, entry: Option<Entry>) {
        self.state.guest.set(path, entry);
    }

    pub(crate) fn clear_guest(&mut self) {
        self.state.guest.clear();
    }

    /// Forgets the tree, because the sandbox has another one. Nothing is known about the origin of
    /// the new tree's files.
    pub(crate) fn begin_tree(&mut self, incarnation: Vec<u8>) {
        self.state.reset(incarnation);
        self.ancestors.remove_all();
        self.forget_doubts();
    }

    /// Returns whether the tree's files were there before this ledger began, and clears that flag.
    pub(crate) fn take_unknown_past(&mut self) -> bool {
        self.state.head().facts.has_unknown_past
            && std::mem::take(&mut self.state.head_mut().facts.has_unknown_past)
    }

    // ---- Bases, and why a path has none ----

    pub(crate) fn bases(&self) -> &Bases {
        &self.state.bases
    }

    pub(crate) fn notes(&self) -> &BTreeMap<TreePath, Note> {
        &self.state.notes
    }

    /// Returns the reason why a path has no current base, if one is recorded.
    pub(crate) fn gap(&self, path: &TreePath) -> Option<Gap> {
        self.state.notes.get(path)?.gap
    }

    /// Records the versions on which both sides agree.
    pub(crate) fn set_base(&mut self, path: &TreePath, laptop: Entry, guest: Entry) {
        let known_content = self.state.bases.get(path).and_then(|base| base.laptop().content());
        if known_content.is_none() || known_content != laptop.content() {
            self.history.note(path, &laptop);
        }

        self.state.bases.insert(path.clone(), Base::new(laptop, guest));
        self.clear_gap(path);
        self.settle_doubts(path);
    }

    /// Records a version that a restored sandbox has. The path keeps its gap.
    pub(crate) fn set_restored_base(&mut self, path: TreePath, base: Base) {
        self.doubts.unverified.remove(&path);
        self.state.bases.insert(path, base);
    }

    /// Forgets a path that neither side has any more.
    pub(crate) fn remove_base(&mut self, path: &TreePath) {
        self.warn_older_clients(path);
        self.state.bases.remove(path);
        self.state.notes.remove(path);
        self.settle_doubts(path);
    }

    /// Drops the base of a path that may still exist. `local` is its present local entry.
    pub(crate) fn drop_base(&mut self, path: &TreePath, gap: Gap, local: Option<Entry>) {
        self.warn_older_clients(path);
        self.state.bases.remove(path);
        self.note_gap(path, gap, local);
        self.settle_doubts(path);
    }

    /// Records why a path's base is missing or outdated. Only a later difference from the entry `local`
    /// counts as a change by the user.
    pub(crate) fn note_gap(&mut self, path: &TreePath, gap: Gap, local: Option<Entry>) {
        self.state.edit_note(path, |note| {
            note.gap = Some(gap);
            note.local = local;
        });
    }

    pub(crate) fn clear_gap(&mut self, path: &TreePath) {
        if self.gap(path).is_some() {
            self.state
                .edit_note(path, |note| *note = Note { origin: note.origin, ..Note::default() });
        }
    }

    /// Records the side on which a file's content came into being.
    pub(crate) fn set_origin(&mut self, path: &TreePath, origin: Origin) {
        self.state.edit_note(path, |note| note.origin = origin);
    }

    /// Returns every version that the folder has synced with any sandbox.
    pub(crate) fn synced_versions(&mut self) -> BTreeSet<Version> {
        let mut versions = self.history.read();
        let bases = self.state.bases.iter();
        versions.extend(bases.filter_map(|(path, base)| Version::of(path, &base.laptop())));
        versions
    }

    // ---- Guards ----

    /// Returns the deletion guard's counts since the last barrier.
    pub(crate) fn deletions(&self) -> &Deletions {
        &self.state.head().facts.deletions
    }

    pub(crate) fn deletions_mut(&mut self) -> &mut Deletions {
        &mut self.state.head_mut().facts.deletions
    }

    /// Returns the paths of the deletion that the user was told is held.
    pub(crate) fn held_deletions(&self) -> &BTreeSet<TreePath> {
        self.lists.held_deletions()
    }

    pub(crate) fn set_held_deletions(
        &mut self,
        paths: BTreeSet<TreePath>,
    ) -> Result<(), SyncError> {
        self.lists.set_held_deletions(paths)
    }

    /// Records paths that were local-only when the sandbox committed, and must stay so.
    pub(crate) fn withhold_committed(
        &mut self,
        paths: impl IntoIterator<Item = TreePath>,
    ) -> Result<(), SyncError> {
        for path in paths {
            if !self.state.head().committed.contains(&path) {
                self.state.head_mut().committed.insert(path);
            }
        }
        self.withheld.commit(&self.state.head().committed)
    }

    // ---- Conflicts ----

    /// Returns the conflicts that no barrier has reported yet, by the paths of their conflict copies.
    pub(crate) fn unreported_conflicts(&self) -> &BTreeMap<TreePath, TreePath> {
        &self.state.head().facts.unreported_conflicts
    }

    /// Records a conflict, so that the user learns of it even if this process ends first.
    pub(crate) fn note_conflict(
        &mut self,
        path: &TreePath,
        copy: &TreePath,
    ) -> Result<(), SyncError> {
        if self.unreported_conflicts().len() < UNREPORTED_CONFLICTS_MAX {
            self.state.head_mut().facts.unreported_conflicts.insert(copy.clone(), path.clone());
        }
        self.commit()
    }

    pub(crate) fn note_conflicts_reported(&mut self) {
        if !self.unreported_conflicts().is_empty() {
            self.state.head_mut().facts.unreported_conflicts.clear();
        }
    }

    // ---- Repositories ----

    /// Returns the local git directories that have lost objects since their indexes were checked.
    pub(crate) fn pruned_repositories(&self) -> &BTreeSet<TreePath> {
        self.lists.pruned()
    }

    /// Records whether the indexes of a local git directory must be checked for missing objects.
    pub(crate) fn set_pruned(
        &mut self,
        directory: &TreePath,
        is_pruned: bool,
    ) -> Result<(), SyncError> {
        let mut directories = self.lists.pruned().clone();
        if is_pruned {
            directories.insert(directory.clone());
        } else {
            directories.remove(directory);
        }
        self.lists.set_pruned(directories)
    }

    // ---- Dependency directories ----

    /// Records the dependency directories that have been uploaded.
    pub(crate) fn set_uploaded(&mut self, directories: &Dependencies) -> Result<(), SyncError> {
        self.lists.set_uploaded(directories)
    }

    /// Returns the directories in which the local installation is replacing the sandbox's.
    pub(crate) fn replacing(&self) -> &Dependencies {
        self.lists.replacing()
    }

    pub(crate) fn set_replacing(&mut self, directories: &Dependencies) -> Result<(), SyncError> {
        self.lists.set_replacing(directories)
    }

    /// Returns the directories that the sandbox owns. Any other follows the local one.
    pub(crate) fn installations(&self) -> &BTreeMap<TreePath, Installation> {
        &self.state.head().facts.installations
    }

    pub(crate) fn set_installation(&mut self, directory: &TreePath, new: Option<Installation>) {
        if self.installations().get(directory) == new.as_ref() {
            return;
        }
        let installations = &mut self.state.head_mut().facts.installations;
        match new {
            Some(installation) => installations.insert(directory.clone(), installation),
            None => installations.remove(directory),
        };
    }

    // ---- Saving ----

    /// Returns the paths whose bases are provisional.
    pub(crate) fn provisional_paths(&self) -> &BTreeSet<TreePath> {
        self.state.bases.changed()
    }

    /// Returns whether [`Self::save`] has nothing to do.
    pub(crate) fn is_saved(&self) -> bool {
        self.state.is_saved() && !self.ancestors.has_unflushed()
    }

    /// Makes the provisional state permanent. Both disks must have been flushed.
    pub(crate) fn save(&mut self) -> Result<(), SyncError> {
        self.ancestors.flush().map_err(SyncError::local("save the sync state of a repository"))?;
        self.store.save(&mut self.state, &self.doubts.intents)?;
        // The save has replaced the bases that were still to be marked as doubtful.
        self.doubts.unmarked.clear();
        self.journal.restart(self.state.saved.digest);
        Ok(())
    }

    /// Keeps the provisional state for a session after the next boot, or of an older client. The
    /// local disk must have been flushed.
    pub(crate) fn suspend(self) -> Result<(), SyncError> {
        let result = self.store.save_unflushed(&self.state, &self.doubts.intents);
        result.map_err(SyncError::local("save the sync state"))
    }
}

/// Loads the saved state, and the provisional changes that continue it.
fn load(store: &Store) -> (State, Journal, Doubts) {
    let mut doubts = Doubts::default();
    let (mut state, bytes) = store.load(&mut doubts.intents);
    let (journal, previous) = Journal::open(store.directory(), state.saved.digest);

    if previous.is_of_this_boot {
        for record in previous.records {
            if doubts.replay(record, &mut state, &journal).is_none() {
                // The record is invalid although its checksum matches, so none of the state is trusted.
                let state = State::default();
                journal.restart(state.saved.digest);
                return (state, journal, Doubts::default());
            }
        }
        state.note_journaled();
    } else if !store.load_unflushed(&bytes, &mut state, &mut doubts.intents) {
        // This machine may have lost power before the synced files had reached its disk.
        doubts.forgotten = doubts::paths_in(previous.records);
    }

    store::release_memory(bytes.len() as u64);
    (state, journal, doubts)
}

/// Reads the bases in a state directory. It waits for a session that is using them.
pub(crate) fn read_bases(directory: &Path) -> Result<Bases, SyncError> {
    let (state, ..) = load(&Store::open(directory, || {})?);
    Ok(state.bases.into_iter().collect())
}

/// Decodes the bases of [`copies::LedgerCopy::take_bases`]; none if the bytes are invalid.
pub(crate) fn decode_bases(bytes: &[u8]) -> Bases {
    store::decode(bytes, &mut Intents::new()).unwrap_or_default().bases.into_iter().collect()
}

/// Reads the saved identity of the sandbox's tree and its index, without waiting for a session.
pub(crate) fn read_tree(directory: &Path) -> Option<(Vec<u8>, Option<v1::FilesIndex>)> {
    let bytes = std::fs::read(directory.join(store::FILE)).ok()?;
    let state = store::decode(&bytes, &mut Intents::new())?;
    Some((state.head().incarnation.clone(), state.head().index.clone()))
}

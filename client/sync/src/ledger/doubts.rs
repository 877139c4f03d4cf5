//! Records a round as it proceeds, and tells the next round what an interrupted one has left open.
//!
//! A round writes its intents before it changes a path, and each version just before it puts that
//! version in place. If it is killed, or its stream breaks, the next round can then find out how far
//! it got: see `engine/observe/recovery.rs`.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::{Entry, TreePath, entry};
use towline_proto::v1;

use super::base::Base;
use super::facts::{Gap, Note};
use super::journal::Journal;
use super::records::{self, base_from_wire, base_to_wire};
use super::state::{Head, PART, State};
use super::{Ledger, crashes};
use crate::error::SyncError;

/// Paths that were about to change, each with the entry that was to be replaced, if it is known.
pub(crate) type Intents = BTreeMap<TreePath, Option<Entry>>;

/// Versions of paths. Those of files have their content ids.
pub(crate) type Versions = BTreeMap<TreePath, Entry>;

/// The records that are uncertain until a round has looked at the files.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// The paths whose bases an unfinished round may have superseded.
    pub(super) intents: Intents,
    /// The sandbox's versions that an unfinished round may have put into the folder.
    downloads: Versions,
    /// The sandbox has restarted, and may have lost the writes that it had not flushed.
    has_sandbox_restarted: bool,
    /// The candidates for the bases that were provisional at that restart, the latest first.
    pub(super) unverified: BTreeMap<TreePath, Vec<Base>>,
    /// The local entry of each such path when it was last synced, unless it was synced as deleted.
    last_synced: Versions,
    /// The paths that were synced shortly before this machine restarted.
    pub(super) forgotten: BTreeSet<TreePath>,
    /// Saved bases that the state file has yet to mark as doubtful.
    pub(super) unmarked: Vec<(TreePath, Base)>,
    /// The journal has records of a round that has not ended.
    is_round_open: bool,
}

impl Ledger {
    /// Records that a round is about to change these paths, together with all earlier changes.
    pub(crate) fn announce(&mut self, intents: Intents) -> Result<(), SyncError> {
        let mut record = v1::SyncJournalRecord::default();
        for (path, replaced) in intents {
            // A path without a base has none that could become stale.
            if self.state.bases.contains_key(&path) {
                self.warn_older_clients(&path);
                record.intents.push(entry::to_wire(&path, replaced.as_ref()));
                self.doubts.intents.insert(path, replaced);
            }
        }
        self.write(record)
    }

    /// Announces a path that the plan has left out, because it was not sure to change.
    pub(crate) fn announce_late(
        &mut self,
        path: &TreePath,
        replaced: Option<&Entry>,
    ) -> Result<(), SyncError> {
        if self.doubts.intents.contains_key(path) || !self.state.bases.contains_key(path) {
            return Ok(());
        }
        self.announce(Intents::from([(path.clone(), replaced.cloned())]))
    }

    /// Records that a version from the sandbox is about to be put in place.
    pub(crate) fn announce_download(
        &mut self,
        path: &TreePath,
        version: Entry,
    ) -> Result<(), SyncError> {
        let downloads = vec![version.to_wire(path)];
        self.doubts.downloads.insert(path.clone(), version);
        self.write(v1::SyncJournalRecord { downloads, ..Default::default() })
    }

    /// Returns the handle through which another thread announces uploads.
    pub(crate) fn journal(&self) -> Journal {
        self.journal.clone()
    }

    /// Writes all changes to the journal.
    pub(crate) fn commit(&mut self) -> Result<(), SyncError> {
        self.write(v1::SyncJournalRecord::default())
    }

    /// Records that a round has ended, and that the outcome of all its changes is known.
    pub(crate) fn end_round(&mut self) -> Result<(), SyncError> {
        self.doubts.intents.clear();
        self.doubts.downloads.clear();
        let uploads = self.journal.with_uploads(std::mem::take);
        let ends_round = self.doubts.is_round_open || !uploads.is_empty();

        self.write(v1::SyncJournalRecord { ends_round, ..Default::default() })?;
        self.history.write();
        Ok(())
    }

    /// Records the changes that an unfinished round has completed. Its intents stay open.
    pub(crate) fn abandon_round(&mut self) -> Result<(), SyncError> {
        self.commit()?;
        self.history.write();
        Ok(())
    }

    /// Tells the tests that the engine has changed a file.
    pub(crate) fn after_local_change(&self) -> Result<(), SyncError> {
        crashes::write(self.store.directory(), || Ok(())).map_err(SyncError::local("go on"))
    }

    /// Writes all changes, and the fields of `last`.
    fn write(&mut self, last: v1::SyncJournalRecord) -> Result<(), SyncError> {
        // While a restart of the sandbox is being verified, the withdrawn bases exist only in memory. A
        // record would make their removal permanent. If nothing is written and this process dies, the
        // next one notices the restart again, and finds the same candidates.
        if self.doubts.has_sandbox_restarted {
            return Ok(());
        }

        if self.doubts.unmarked.is_empty() {
            return self.append(last);
        }

        // Write the journal before the marks in the state file. After a kill between the two, a mark
        // without its journal record would put a good base in doubt, and a deleted file could come back.
        self.append(last.clone())?;
        let is_marked = self.store.mark_doubtful(&mut self.state, &self.doubts.unmarked)?;
        self.doubts.unmarked.clear();

        // If the state file had to be replaced, the journal no longer continues it, and starts again.
        if !is_marked {
            self.journal.restart(self.state.saved.digest);
            self.append(last)?;
        }
        Ok(())
    }

    /// Appends one record, with the changes that the journal lacks and the fields of `last`.
    fn append(&mut self, mut last: v1::SyncJournalRecord) -> Result<(), SyncError> {
        if self.state.is_journaled() && last == v1::SyncJournalRecord::default() {
            return Ok(());
        }

        self.doubts.is_round_open |= !last.intents.is_empty() || !last.downloads.is_empty();
        self.doubts.is_round_open &= !last.ends_round;
        last.index.clone_from(&self.state.head().index);
        if self.state.is_head_unjournaled {
            last.head = Some(self.state.head().to_wire());
        }

        let parts = unjournaled_parts(&self.state).chain([last]);
        let record = records::encode_parts::<v1::SyncJournalRecord>(parts);
        self.journal.append(&record)?;
        self.state.note_journaled();

        Ok(())
    }

    /// Schedules a saved base to be marked as doubtful in the state file, before its path changes. Each
    /// base is marked only once between two saves.
    pub(crate) fn warn_older_clients(&mut self, path: &TreePath) {
        let Some(base) = self.state.bases.saved_value(path) else { return };
        if self.state.saved.doubtful.insert(path.clone()) {
            self.doubts.unmarked.push((path.clone(), base.clone()));
        }
    }

    /// Ends the doubts about a path whose new state is being recorded.
    pub(super) fn settle_doubts(&mut self, path: &TreePath) {
        self.doubts.settle(path, &self.journal);
    }

    /// Ends all doubts, because they concern a tree that the sandbox no longer has.
    pub(crate) fn forget_doubts(&mut self) {
        self.doubts = Doubts { is_round_open: true, ..Doubts::default() };
        self.journal.with_uploads(Versions::clear);
    }

    /// Withdraws the provisional bases, because the sandbox may have crashed before it flushed
    /// their files. A lost write must not look like an edit.
    pub(crate) fn distrust_provisional_bases(&mut self) {
        self.doubts.has_sandbox_restarted = true;

        for path in self.state.bases.changed().clone() {
            // A crash can also undo a deletion, so a base that was removed is a candidate too. One
            // that was dropped on purpose is not.
            let latest = self.state.bases.get(&path);
            if latest.is_none() && self.gap(&path).is_some() {
                continue;
            }
            let candidates = latest.into_iter().chain(self.state.bases.replaced(&path));
            let candidates: Vec<Base> = candidates.cloned().collect();
            if let Some(base) = latest {
                self.doubts.last_synced.insert(path.clone(), base.laptop());
            }

            self.state.bases.remove(&path);
            if !candidates.is_empty() {
                self.doubts.unverified.entry(path).or_insert(candidates);
            }
        }
    }

    /// Returns the candidates for the bases that the sandbox's files must confirm.
    pub(crate) fn unverified(&self) -> &BTreeMap<TreePath, Vec<Base>> {
        &self.doubts.unverified
    }

    /// Records the base of a download that is found to have arrived. After a restart of the sandbox,
    /// it is only a candidate.
    pub(crate) fn confirm_download(&mut self, path: &TreePath, laptop: Entry, guest: Entry) {
        if self.doubts.has_sandbox_restarted {
            self.doubts.last_synced.insert(path.clone(), laptop.clone());
            let candidates = self.doubts.unverified.entry(path.clone()).or_default();
            candidates.insert(0, Base::new(laptop, guest));
        } else {
            self.set_base(path, laptop, guest);
        }
    }

    /// Ends the verification after a restart of the sandbox, and records which paths it has lost.
    pub(crate) fn end_verification(&mut self) {
        self.doubts.has_sandbox_restarted = false;
        let mut last_synced = std::mem::take(&mut self.doubts.last_synced);

        for path in std::mem::take(&mut self.doubts.unverified).into_keys() {
            if !self.state.bases.contains_key(&path) && self.gap(&path).is_none() {
                // Note the local entry as it was last synced. The present one would hide what the user
                // has changed since then, such as a new installation.
                self.note_gap(&path, Gap::LostInSandbox, last_synced.remove(&path));
            }
        }
    }

    /// Takes the versions that an unfinished round may have put into the folder.
    pub(crate) fn take_doubtful_downloads(&mut self) -> Versions {
        std::mem::take(&mut self.doubts.downloads)
    }

    /// Returns the versions that an unfinished round may have put into the sandbox.
    pub(crate) fn doubtful_uploads(&self) -> Versions {
        self.journal.with_uploads(|uploads| uploads.clone())
    }

    /// Takes the paths that an unfinished round may have changed.
    pub(crate) fn take_intents(&mut self) -> Intents {
        std::mem::take(&mut self.doubts.intents)
    }

    /// Takes the paths whose records were voided by a restart of this machine.
    pub(crate) fn take_forgotten(&mut self) -> BTreeSet<TreePath> {
        std::mem::take(&mut self.doubts.forgotten)
    }
}

impl Doubts {
    fn settle(&mut self, path: &TreePath, journal: &Journal) {
        self.intents.remove(path);
        self.downloads.remove(path);
        journal.with_uploads(|uploads| uploads.remove(path));
    }

    /// Applies one record of the journal; `None` if it is invalid.
    pub(super) fn replay(
        &mut self,
        record: v1::SyncJournalRecord,
        state: &mut State,
        journal: &Journal,
    ) -> Option<()> {
        if let Some(head) = &record.head {
            *state.head_mut() = Head::from_wire(head)?;
        }
        // The first record and those of uploads say nothing about the tree.
        if record.state_digest.is_empty() && record.uploads.is_empty() {
            state.set_index(record.index);
        }
        state.apply_guest(record.guest)?;
        state.apply_notes(record.notes)?;
        for encoded in record.bases {
            let (path, base) = base_from_wire(encoded)?;
            self.settle(&path, journal);
            state.bases.set(path, base);
        }

        for encoded in record.intents {
            let (path, replaced) = Entry::from_wire(encoded).ok()?;
            self.intents.insert(path, replaced);
        }
        self.downloads.extend(versions(record.downloads)?);
        let sent_versions = versions(record.uploads)?;
        journal.with_uploads(|uploads| uploads.extend(sent_versions));

        self.is_round_open = !record.ends_round;
        if record.ends_round {
            self.intents.clear();
            self.downloads.clear();
            journal.with_uploads(Versions::clear);
        }
        Some(())
    }
}

/// Encodes the changed paths in small parts, which together form one record.
fn unjournaled_parts(state: &State) -> impl Iterator<Item = v1::SyncJournalRecord> {
    let guest = state.guest.unjournaled().chunks(PART).map(|paths| v1::SyncJournalRecord {
        guest: paths.iter().map(|path| entry::to_wire(path, state.guest.get(path))).collect(),
        ..Default::default()
    });
    let bases = state.bases.unjournaled().chunks(PART).map(|paths| v1::SyncJournalRecord {
        bases: paths.iter().map(|path| base_to_wire(path, state.bases.get(path))).collect(),
        ..Default::default()
    });
    let notes = state.notes.unjournaled().chunks(PART).map(|paths| v1::SyncJournalRecord {
        notes: paths.iter().map(|path| Note::to_wire(path, state.notes.get(path))).collect(),
        ..Default::default()
    });
    guest.chain(bases).chain(notes)
}

fn versions(encoded: Vec<v1::Entry>) -> Option<Vec<(TreePath, Entry)>> {
    let decoded = encoded.into_iter().map(|entry| Entry::from_wire(entry).ok());
    decoded.map(|decoded| decoded.and_then(|(path, entry)| Some((path, entry?)))).collect()
}

/// Returns the paths that these records have synced, or have begun to.
pub(super) fn paths_in(records: Vec<v1::SyncJournalRecord>) -> BTreeSet<TreePath> {
    let mut paths = BTreeSet::new();
    for record in records {
        let bases = record.bases.into_iter().filter_map(|base| base.laptop);
        let entries = bases.chain(record.intents).chain(record.uploads).chain(record.downloads);
        paths.extend(entries.filter_map(|entry| TreePath::from_components(&entry.path).ok()));
    }
    paths
}

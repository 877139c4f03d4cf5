//! Resumes the sync with a tree whose disk came from a checkpoint.
//!
//! If the disk has everything that this side knows, the sync continues as after a crash. Otherwise the
//! folder wins. A version that the folder has had becomes the base of its path, so the folder's present
//! state replaces it like any local change. Any other version has no base: it is downloaded if its path
//! is free, and is a conflict if not. A file that was written after the restore counts as such a
//! version, whatever its content. A path that the sandbox lacks is a deletion if the restored disk
//! still had its last synced version, or has everything that this side knows and was stopped cleanly.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::Step;
use towline_filesync::restoration::Descent;
use towline_filesync::{Entry, Kind, Stamp, TreePath, guard};
use towline_proto::v1;

use crate::engine::Engine;
use crate::error::SyncError;
use crate::ledger::history::Version;
use crate::ledger::{Base, Gap};
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::Detail;
use crate::transfer::lookup::lookup;

/// A sandbox's report on the checkpoint that its disk came from.
#[derive(Clone, Copy)]
struct RestoredDisk {
    /// The time of the restore, as a change time in the sandbox. 0: unknown.
    ctime_ns: i64,
    /// The checkpoint was taken after a clean stop, so no file is missing by accident.
    is_whole: bool,
    /// The sandbox can tell which paths it has deleted since.
    knows_deletions: bool,
}

impl RestoredDisk {
    fn is_written_since(self, remote: &Entry) -> bool {
        self.ctime_ns != 0 && remote.stamp.ctime_ns > self.ctime_ns
    }
}

/// Returns whether the sandbox's entry is the version that a base records.
fn is_base(remote: Option<&Entry>, base: &Base) -> bool {
    remote.is_some_and(|remote| remote.is_version(&base.guest()))
}

impl Engine {
    /// Adapts the state to a restored tree. After an error, the state still belongs to the earlier
    /// incarnation, and the next stream repeats this.
    pub(crate) fn follow_restore(
        &mut self,
        descent: Descent,
        ready: &v1::FilesReady,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let disk = RestoredDisk {
            ctime_ns: ready.restored_ctime_ns,
            is_whole: ready.restored_whole,
            knows_deletions: ready.knows_deletions,
        };

        // Without a known index, the guest lists its whole tree.
        let known_index = self.ledger.index().cloned();
        self.ledger.set_index(None);
        let result = self.adapt_bases(descent, disk, out, incoming);
        match result {
            Ok(()) => self.ledger.set_incarnation(ready.incarnation.clone()),
            Err(_) => self.ledger.set_index(known_index),
        }

        // The complete listing has marked every path as changed by the sandbox. For a file that is the
        // same on both sides, that mark would give the local file its older time from the checkpoint.
        // Remove the mark from each file that may be the same.
        self.remote.changes.retain(|path| {
            let Some(remote) = self.ledger.guest().get(path) else { return true };
            let local = self.folder.root.stat(path).ok().flatten();
            let may_be_equal = local.is_some_and(|local| local.stamp.size == remote.stamp.size);
            let base = self.ledger.bases().get(path);
            let is_unchanged = (may_be_equal && guard::guarded(path, |_| false).is_none())
                || base.is_some_and(|base| is_base(Some(remote), base));
            !is_unchanged
        });
        self.pending.dirty = None;
        result
    }

    /// Keeps only the bases that are true of the restored tree.
    fn adapt_bases(
        &mut self,
        descent: Descent,
        disk: RestoredDisk,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        self.scan_guest(out, incoming)?;
        let deleted =
            if disk.knows_deletions { self.deleted_bases(out, incoming)? } else { Vec::new() };

        if descent == Descent::Older {
            self.rebase(disk, out, incoming)?;
        } else {
            // A killed daemon can leave the repositories' ancestors newer than the rest of the state.
            // They are removed, and then inferred again.
            self.ledger.ancestors.remove_all();
            if !disk.is_whole {
                self.ledger.distrust_provisional_bases();
                self.drop_bases_unless(|remote, _| remote.is_some());
            }
        }

        // A deletion that the sandbox can vouch for keeps its base, so that it reaches the folder.
        for (path, base) in deleted {
            self.ledger.clear_gap(&path);
            self.ledger.set_restored_base(path, base);
        }
        Ok(())
    }

    /// Returns the bases whose version the restored disk had, and the sandbox has deleted since. A
    /// repository has its own rules.
    fn deleted_bases(
        &self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Vec<(TreePath, Base)>, SyncError> {
        let missing = self.ledger.bases().keys().filter(|path| {
            !self.ledger.guest().contains_key(*path) && guard::git_directory(path).is_none()
        });
        let missing: Vec<TreePath> = missing.cloned().collect();

        let mut deleted = Vec::new();
        lookup(&missing, Detail::DeletedSinceRestore, out, incoming, |path, restored, _| {
            if let Some(restored) = restored
                && let Some(base) = self.ledger.bases().get(&path)
                && restored.is_version(&Entry { racy: false, ..base.guest() })
            {
                deleted.push((path, base.clone()));
            }
        })?;
        Ok(deleted)
    }

    /// Drops each base for which `stays` is false, given the sandbox's entry.
    fn drop_bases_unless(&mut self, stays: impl Fn(Option<&Entry>, &Base) -> bool) {
        let bases = self.ledger.bases().iter();
        let dropped = bases.filter(|(path, base)| !stays(self.ledger.guest().get(*path), base));
        let dropped: Vec<TreePath> = dropped.map(|(path, _)| path.clone()).collect();

        for path in dropped {
            // A base that an earlier restore has set describes an old version, not the local file. The
            // last synced local version is in the path's note then.
            let note =
                self.ledger.notes().get(&path).filter(|note| note.gap == Some(Gap::Restored));
            let synced = match note {
                Some(note) => note.local.clone(),
                None => self.ledger.bases().get(&path).map(Base::laptop),
            };
            self.ledger.drop_base(&path, Gap::Restored, synced);
        }
    }

    /// Replaces the bases with those that an older tree has.
    fn rebase(
        &mut self,
        disk: RestoredDisk,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let synced = self.ledger.synced_versions();
        let differing = self.ledger.guest().iter().filter(|(path, remote)| {
            !self.ledger.bases().get(*path).is_some_and(|base| is_base(Some(remote), base))
        });
        let differing: Vec<TreePath> = differing.map(|(path, _)| path.clone()).collect();

        // Find the files whose restored content is a version that the folder once had.
        let mut outdated = BTreeMap::new();
        (self.progress)("checking the sandbox's restored files".to_owned());
        lookup(&differing, Detail::Contents, out, incoming, |path, remote, incoming| {
            let Some(remote) = remote else { return };

            // A file that was written after the restore is new work, whatever its content. Git's own
            // files are exempt, because git rewrites them even when it only reads.
            if disk.is_written_since(&remote) && guard::git_directory(&path).is_none() {
                return;
            }
            if Version::of(&path, &remote).is_some_and(|version| synced.contains(&version)) {
                self.answered(&path, Some(&remote), incoming);
                outdated.insert(path, remote);
            }
        })?;

        let heads = self.ledger.guest().keys().filter(|path| path.name() == b"HEAD");
        let repositories: BTreeSet<TreePath> = heads.filter_map(guard::git_directory).collect();
        let result = self.ledger.ancestors.mark_restored(&repositories);
        result.map_err(SyncError::local("save the sync state of a repository"))?;

        self.ledger.forget_doubts();
        self.drop_bases_unless(is_base);

        // With the old version as its base, the folder's present state counts as a local change.
        for (path, remote) in outdated {
            // No local file has this stamp, so each is compared by its content.
            let stamp = Stamp { size: remote.stamp.size, ..Stamp::default() };
            let laptop = Entry { stamp, ..remote.clone() };
            let guest = Entry { racy: false, ..remote }.with_content(None);
            self.ledger.set_restored_base(path.clone(), Base::new(laptop, guest));
            self.pending.outdated.insert(path);
        }
        self.unflushed.is_remote = true;
        Ok(())
    }

    /// Reports the older versions that the first plan after a restore replaces or removes.
    pub(crate) fn report_outdated(&mut self, steps: &BTreeMap<TreePath, Step>) {
        let mut outdated = std::mem::take(&mut self.pending.outdated);
        outdated.retain(|path| {
            matches!(steps.get(path), Some(Step::ToGuest(_) | Step::RemoveGuest))
                && self
                    .ledger
                    .guest()
                    .get(path)
                    .is_some_and(|remote| remote.kind != Kind::Directory)
                && guard::git_directory(path).is_none()
        });
        self.report.outdated.extend(outdated);
    }
}

//! Keeps each dependency directory whole, by the rule in `towline_filesync::dependencies::ownership`.
//!
//! The ledger records which directories the sandbox owns, and which are being replaced. The paths of a
//! directory that the sandbox owns are set aside here until one of them changes again, so an
//! installation in the sandbox costs later commands nothing.

mod lock_files;

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::dependencies::Dependencies;
use towline_filesync::dependencies::ownership::{
    Changes, Installation as InstallationId, Moment, Treatment, directory_of,
};
use towline_filesync::reconcile::below;
use towline_filesync::tree::{Root, Scan};
use towline_filesync::{Entry, Kind, TreePath};

use crate::error::SyncError;
use crate::ledger::{Gap, Ledger};
use crate::plan::RoundMode;
use crate::report::Report;

/// The unsettled paths of one dependency directory.
type Paths = BTreeMap<TreePath, Changes>;

/// The owners of one folder's dependency directories.
#[derive(Debug, Default)]
pub(super) struct Owners {
    /// The directories whose paths are set aside. Between rounds, the sandbox owns all of them.
    set_aside: BTreeMap<TreePath, Paths>,
    /// The latest change time of the sandbox's own files, for the directories whose paths have
    /// changed in this round.
    changed_ns: BTreeMap<TreePath, i64>,
    /// The directories that were reported to be behind a lock file, and have not changed since.
    reported_behind: BTreeSet<TreePath>,
}

impl Owners {
    /// Returns the directories in which nothing is transferred, because the sandbox owns them.
    pub(super) fn left_to_sandbox(&self) -> Dependencies {
        self.set_aside.keys().cloned().collect()
    }

    /// Returns whether a path lies in a directory that the sandbox owns.
    pub(super) fn is_left_to_sandbox(&self, path: &TreePath) -> bool {
        self.directory_with(path).is_some()
    }

    fn directory_with(&self, path: &TreePath) -> Option<&TreePath> {
        let (directory, _) = self.set_aside.range::<TreePath, _>(..=path).next_back()?;
        if path == directory || path.is_below(directory) { Some(directory) } else { None }
    }

    /// Returns whether this round may upload to a dependency directory.
    pub(super) fn may_upload(&self, mode: RoundMode, ledger: &Ledger) -> bool {
        let mut totals = self.set_aside.values().map(total);
        !ledger.replacing().is_empty()
            || totals
                .any(|changes| changes.local && changes.treatment(moment(mode)) != Treatment::Leave)
    }

    /// Forgets the recorded changes of the dirty paths, where `None` means all paths.
    pub(super) fn forget(&mut self, dirty: Option<&BTreeSet<TreePath>>) {
        let Some(dirty) = dirty else { return self.set_aside.clear() };
        for path in dirty {
            let directory = self.directory_with(path).cloned();
            if let Some(paths) = directory.and_then(|directory| self.set_aside.get_mut(&directory))
            {
                paths.remove(path);
            }
        }
    }

    /// Takes the paths of dependency directories out of `unsettled`, and returns each with its
    /// directory.
    pub(super) fn take_paths(
        &mut self,
        unsettled: &mut BTreeSet<TreePath>,
        local: &Scan,
        ledger: &Ledger,
    ) -> BTreeMap<TreePath, TreePath> {
        // A change of the rules can turn a directory into an ordinary one.
        let ordinary = self.set_aside.extract_if(.., |directory, _| {
            dependency_directory(directory, local, ledger).as_ref() != Some(directory)
        });
        for (_, paths) in ordinary {
            unsettled.extend(paths.into_keys());
        }

        let mut dependency_paths = BTreeMap::new();
        unsettled.retain(|path| match dependency_directory(path, local, ledger) {
            Some(directory) => {
                dependency_paths.insert(path.clone(), directory);
                false
            }
            None => true,
        });
        dependency_paths
    }

    /// Sets the paths of [`Self::take_paths`] aside, and notes which sides have changed each.
    pub(super) fn set_aside(
        &mut self,
        paths: BTreeMap<TreePath, TreePath>,
        local: &Scan,
        ledger: &mut Ledger,
    ) {
        let has_unknown_past = ledger.take_unknown_past();
        for (path, directory) in paths {
            let local_entry = local.entries.get(&path);

            // If the sandbox had this directory before the ledger existed, its installer is unknown.
            if has_unknown_past && below(ledger.guest(), &directory).next().is_some() {
                ledger.note_gap(&path, Gap::Unknown, local_entry.cloned());
            }

            let changes = changes_of(&path, local_entry, ledger);
            if changes.local {
                self.reported_behind.remove(&directory);
            }
            if changes.sandbox_only {
                let ctime_ns = ledger.guest().get(&path).map_or(0, |remote| remote.stamp.ctime_ns);
                let latest = self.changed_ns.entry(directory.clone()).or_default();
                *latest = ctime_ns.max(*latest);
            }
            self.set_aside.entry(directory).or_default().insert(path, changes);
        }
    }

    /// Decides who owns each directory that is set aside. Returns the paths of those that the sandbox
    /// does not own, which are to be planned.
    pub(super) fn assign(
        &mut self,
        mode: RoundMode,
        root: &Root,
        ledger: &mut Ledger,
        report: &mut Report,
    ) -> Result<Vec<TreePath>, SyncError> {
        self.record_installations(ledger);

        // The directories of a workspace link to each other, and so have one owner.
        let mut groups: BTreeMap<InstallationId, (Vec<TreePath>, Changes)> = BTreeMap::new();
        for (directory, paths) in &self.set_aside {
            let id = InstallationId::of(directory, |path| root.exists(path).unwrap_or(false));
            let (directories, changes) = groups.entry(id).or_default();
            directories.push(directory.clone());
            *changes = *changes | total(paths);
        }

        let mut unsettled = Vec::new();
        let mut replacing: Vec<TreePath> = ledger.replacing().iter().cloned().collect();
        for (directories, changes) in groups.into_values() {
            let is_resumed = directories.iter().any(|directory| replacing.contains(directory));
            let mut treatment =
                if is_resumed { Treatment::Replace } else { changes.treatment(moment(mode)) };
            if treatment == Treatment::Leave {
                continue;
            }

            // After a crash of the sandbox, `Follow` would upload the lost files again, but keep those
            // that only the sandbox has. That would mix two installations.
            if directories.iter().any(|directory| self.has_leftover(directory, root, ledger)) {
                treatment = Treatment::Replace;
            }

            for directory in directories {
                unsettled.extend(self.set_aside.remove(&directory).unwrap_or_default().into_keys());
                let had_installation = ledger.installations().contains_key(&directory);
                ledger.set_installation(&directory, None);
                if treatment == Treatment::Replace {
                    if had_installation && !report.replaced_dependencies.contains(&directory) {
                        report.replaced_dependencies.push(directory.clone());
                    }
                    replacing.push(directory);
                }
            }
        }

        ledger.set_replacing(&replacing.into_iter().collect())?;
        Ok(unsettled)
    }

    /// Returns whether a crash has left a file of unknown origin in a directory, at a path that the
    /// local directory lacks.
    fn has_leftover(&self, directory: &TreePath, root: &Root, ledger: &Ledger) -> bool {
        let mut paths = self.set_aside.get(directory).into_iter().flat_map(Paths::keys);
        paths.any(|path| {
            ledger.gap(path) == Some(Gap::LostInSandbox)
                && ledger.guest().get(path).is_some_and(|remote| remote.kind != Kind::Directory)
                && !root.exists(path).unwrap_or(false)
        })
    }

    /// Records the directories in which the sandbox has made changes of its own.
    fn record_installations(&mut self, ledger: &mut Ledger) {
        for (directory, changed_ns) in std::mem::take(&mut self.changed_ns) {
            let mut installation =
                ledger.installations().get(&directory).cloned().unwrap_or_default();
            installation.is_ignored = false;

            // The package manager may write its lock file last, so the next barrier reads it.
            if changed_ns > installation.changed_ns {
                installation.changed_ns = changed_ns;
                installation.installed_for = None;
                installation.reported_for = None;
            }
            ledger.set_installation(&directory, Some(installation));
        }
    }

    /// Ends the replacements that a barrier has completed, and reports on the sandbox's installations.
    /// `ignored` has the sandbox's ignored paths, if they are known.
    pub(super) fn end_barrier(
        &self,
        raced: &BTreeSet<TreePath>,
        ignored: Option<&[TreePath]>,
        ledger: &mut Ledger,
        report: &mut Report,
    ) -> Result<(), SyncError> {
        // A file that has failed is only left out. It must not discard each later installation.
        let unfinished = raced.iter().filter_map(|path| ledger.replacing().containing(path));
        ledger.set_replacing(&unfinished.cloned().collect())?;

        lock_files::track_ignored_directories(ignored, ledger);
        for (directory, mut installation) in ledger.installations().clone() {
            if !installation.is_ignored {
                if !self.set_aside.contains_key(&directory) {
                    ledger.set_installation(&directory, None);
                    continue;
                }
                report.sandbox_dependencies.push(directory.clone());

                // Do not announce the takeover if the report already names the directory as behind its
                // lock file.
                let is_named = report.behind.values().flatten().any(|other| *other == directory);
                if !std::mem::replace(&mut installation.is_announced, true) && !is_named {
                    report.taken_over.push(directory.clone());
                }
            }

            lock_files::check(&directory, &mut installation, ledger, report);
            ledger.set_installation(&directory, Some(installation));
        }
        Ok(())
    }
}

fn dependency_directory(path: &TreePath, local: &Scan, ledger: &Ledger) -> Option<TreePath> {
    directory_of(path, &local.ways, |other| {
        local.entries.contains_key(other) || ledger.bases().contains_key(other)
    })
}

/// Returns the sides that have changed a path since its last upload.
fn changes_of(path: &TreePath, local: Option<&Entry>, ledger: &Ledger) -> Changes {
    let remote = ledger.guest().get(path);
    let base = ledger.bases().get(path).map(|base| [base.laptop(), base.guest()]);
    let by_base = Changes::of(base.as_ref().map(<[_; 2]>::each_ref), local, remote);
    let Some((note, gap)) = ledger.notes().get(path).and_then(|note| Some((note, note.gap?)))
    else {
        return by_base;
    };

    // An upload keeps a file's size and time, so a difference in those is the sandbox's doing.
    let remote = remote.filter(|remote| remote.kind != Kind::Directory);
    let differs = remote.is_some_and(|remote| !local.is_some_and(|it| is_copy_of(remote, it)));
    let has_own_version = match gap {
        // After a restore, the folder wins.
        Gap::Restored | Gap::KeptForIgnored => return by_base,
        Gap::UploadFailed => by_base.sandbox,
        Gap::LostInSandbox => false,
        Gap::Excluded => differs && local.is_some(),
        Gap::Unknown => differs,
    };

    // Without a current base, only a change since the gap arose is known to be the user's.
    let is_unchanged_locally = match (local, &note.local) {
        (Some(now), Some(earlier)) => now.survived_as(earlier),
        (Some(now), None) => now.kind == Kind::Directory,
        (None, earlier) => earlier.is_none() || gap == Gap::Excluded,
    };
    Changes {
        local: !is_unchanged_locally,
        sandbox: has_own_version,
        sandbox_only: has_own_version,
    }
}

fn is_copy_of(remote: &Entry, local: &Entry) -> bool {
    let has_same_stamp =
        (remote.stamp.size, remote.stamp.mtime_ns) == (local.stamp.size, local.stamp.mtime_ns);
    remote.kind == local.kind
        && remote.target() == local.target()
        && (remote.kind != Kind::File || has_same_stamp)
}

fn total(paths: &Paths) -> Changes {
    paths.values().fold(Changes::default(), |sum, changes| sum | *changes)
}

fn moment(mode: RoundMode) -> Moment {
    if mode.is_barrier() { Moment::Barrier } else { Moment::Between }
}

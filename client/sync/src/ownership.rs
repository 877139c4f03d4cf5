//! Keeps each dependency directory whole, by the rule in `towline_filesync::dependencies::ownership`.
//!
//! The paths of a directory that the sandbox owns are set aside until one of them changes again, so an
//! installation in the sandbox costs later commands nothing. They keep their bases, from which a new
//! session finds the same owner. Only a replacement is recorded, because half of one would look like an
//! installation in the sandbox.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use towline_filesync::decide::Side;
use towline_filesync::dependencies::ownership::{
    Changes, Installation, Moment, Treatment, directory_of,
};
use towline_filesync::dependencies::{Dependencies, LockFile};
use towline_filesync::reconcile::Step;
use towline_filesync::tree::Listing;
use towline_filesync::{ContentId, TreePath};

use super::Target;
use super::dependencies::{read_record, write_record};
use super::engine::{Engine, RoundMode};
use super::link::SyncError;

/// The record of the directories that are being replaced. Each path ends with a NUL byte.
pub(super) const REPLACING_RECORD: &str = "replacing.v1";

/// The unsettled paths of one dependency directory.
type Paths = BTreeMap<TreePath, Changes>;

/// The owners of one folder's dependency directories.
#[derive(Debug)]
pub(super) struct Ownership {
    record: PathBuf,
    /// The directories that the sandbox owns, with their paths that are set aside.
    left: BTreeMap<TreePath, Paths>,
    /// The directories in which the sandbox has had work of its own since their last replacement.
    diverged: BTreeSet<TreePath>,
    replacing: Dependencies,
    /// The directories that were reported to be behind a lock file, and have not changed since.
    reported_behind: BTreeSet<TreePath>,
}

impl Ownership {
    pub(super) fn new(target: &Target) -> Self {
        let record = target.state.join(REPLACING_RECORD);
        Self {
            replacing: read_record(&record),
            record,
            left: BTreeMap::new(),
            diverged: BTreeSet::new(),
            reported_behind: BTreeSet::new(),
        }
    }

    /// Returns the side whose version of a path stands, whatever the other side has done to it.
    pub(super) fn owner(&self, path: &TreePath) -> Option<Side> {
        if self.replacing.contains(path) {
            return Some(Side::Laptop);
        }
        self.left_with(path).map(|_| Side::Guest)
    }

    /// Returns the sandbox's directory that contains a path.
    fn left_with(&self, path: &TreePath) -> Option<&TreePath> {
        let (directory, _) = self.left.range::<TreePath, _>(..=path).next_back()?;
        (path == directory || path.is_below(directory)).then_some(directory)
    }

    /// Returns the directories in which the sandbox has changes of its own.
    pub(super) fn of_sandbox(&self) -> Vec<TreePath> {
        self.left.keys().filter(|directory| self.diverged.contains(*directory)).cloned().collect()
    }

    /// Returns whether this round may upload to a dependency directory.
    pub(super) fn may_upload(&self, round_mode: RoundMode) -> bool {
        let uploads = |changes: Changes| {
            changes.local && changes.treatment(moment(round_mode)) != Treatment::Leave
        };
        !self.replacing.is_empty() || self.left.values().map(total).any(uploads)
    }

    /// Forgets what is known of the paths that have changed, where `None` means all paths.
    pub(super) fn forget(&mut self, dirty_paths: Option<&BTreeSet<TreePath>>) {
        let Some(dirty_paths) = dirty_paths else { return self.left.clear() };
        for path in dirty_paths {
            let directory = self.left_with(path).cloned();
            if let Some(paths) = directory.and_then(|directory| self.left.get_mut(&directory)) {
                paths.remove(path);
            }
        }
    }

    fn set_replacing(&mut self, directories: Dependencies) -> Result<(), SyncError> {
        if directories != self.replacing {
            let written = write_record(&self.record, &directories);
            written.map_err(SyncError::local(format!("save `{}`", self.record.display())))?;
            self.replacing = directories;
        }
        Ok(())
    }
}

impl Engine {
    /// Decides who owns each dependency directory. Returns the paths that were set aside to
    /// `unsettled`, unless the sandbox owns them.
    pub(super) fn assign_owners(
        &mut self,
        unsettled: &mut BTreeSet<TreePath>,
        round_mode: RoundMode,
    ) -> Result<(), SyncError> {
        let mut installations: BTreeMap<Installation, (Vec<TreePath>, Changes)> = BTreeMap::new();
        for (directory, paths) in &self.ownership.left {
            let installation = Installation::of(directory, |path| self.exists_locally(path));
            let (directories, all) = installations.entry(installation).or_default();
            let changes = total(paths);
            directories.push(directory.clone());
            *all = *all | changes;
            if changes.sandbox_only {
                self.ownership.diverged.insert(directory.clone());
            }
        }
        let moment = moment(round_mode);
        let mut replacing: Vec<TreePath> = self.ownership.replacing.iter().cloned().collect();
        for (directories, changes) in installations.into_values() {
            let is_resumed = directories.iter().any(|directory| replacing.contains(directory));
            let treatment = if is_resumed { Treatment::Replace } else { changes.treatment(moment) };
            if treatment == Treatment::Leave {
                continue;
            }
            for directory in directories {
                let paths = self.ownership.left.remove(&directory).unwrap_or_default();
                unsettled.extend(paths.into_keys());
                let had_diverged = self.ownership.diverged.remove(&directory);
                if treatment == Treatment::Replace {
                    if had_diverged && !self.report.replaced_dependencies.contains(&directory) {
                        self.report.replaced_dependencies.push(directory.clone());
                    }
                    replacing.push(directory);
                }
            }
        }
        self.ownership.set_replacing(replacing.into_iter().collect())
    }

    /// Moves the unsettled paths of dependency directories aside, and notes which sides changed each.
    pub(super) fn set_aside(&mut self, unsettled: &mut BTreeSet<TreePath>, listing: &mut Listing) {
        let local = listing.scan();
        let is_known = |path: &TreePath| {
            local.entries.contains_key(path) || self.state.bases.contains_key(path)
        };
        let directory_of = |path: &TreePath| directory_of(path, &local.ways, is_known);
        // A change of the rules can turn a directory into an ordinary one.
        let is_ordinary = |top: &TreePath, _: &mut Paths| directory_of(top).as_ref() != Some(top);
        for (_, paths) in self.ownership.left.extract_if(.., is_ordinary) {
            unsettled.extend(paths.into_keys());
        }
        let found: BTreeMap<TreePath, TreePath> =
            unsettled.iter().filter_map(|path| Some((path.clone(), directory_of(path)?))).collect();
        unsettled.retain(|path| !found.contains_key(path));
        self.read_touched(found.keys(), listing);
        for (path, directory) in found {
            let base = self.state.bases.get(&path).map(|base| [base.laptop(), base.guest()]);
            let changes = Changes::of(
                base.as_ref().map(<[_; 2]>::each_ref),
                listing.scan().entries.get(&path),
                self.state.guest.get(&path),
            );
            if changes.local {
                self.ownership.reported_behind.remove(&directory);
            }
            self.ownership.left.entry(directory).or_default().insert(path, changes);
        }
    }

    /// Ends the replacement of each directory that a barrier has completed.
    pub(super) fn finish_replacements(&mut self) -> Result<(), SyncError> {
        let replacing = &self.ownership.replacing;
        let pending = self.raced.iter().chain(self.report.failed.iter().map(|(path, _)| path));
        let unfinished = pending.filter_map(|path| replacing.containing(path)).cloned().collect();
        self.ownership.set_replacing(unfinished)
    }

    /// Returns the lock files that a plan downloads, each with its content before that.
    pub(super) fn arriving_lock_files(
        &self,
        steps: &BTreeMap<TreePath, Step>,
    ) -> Vec<(TreePath, Option<ContentId>)> {
        let downloads = steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_)));
        let lock_files = downloads.filter(|(path, _)| LockFile::at(path).is_some());
        lock_files.map(|(path, _)| (path.clone(), self.synced_content(path))).collect()
    }

    /// Reports the local directories that the lock files which have arrived no longer describe.
    pub(super) fn note_lock_files(&mut self, arriving: Vec<(TreePath, Option<ContentId>)>) {
        for (lock_file, before) in arriving {
            if self.synced_content(&lock_file) == before {
                continue;
            }
            let exists = |path: &TreePath| self.exists_locally(path);
            let is_described = |directory: &&TreePath| {
                exists(directory) && LockFile::describing(directory, exists).contains(&lock_file)
            };
            let behind: Vec<TreePath> =
                self.git.dependencies.all().filter(is_described).cloned().collect();
            if behind.iter().any(|directory| !self.ownership.reported_behind.contains(directory)) {
                self.ownership.reported_behind.extend(behind.iter().cloned());
                self.report.behind.insert(lock_file, behind);
            }
        }
    }

    fn synced_content(&self, path: &TreePath) -> Option<ContentId> {
        self.state.bases.get(path)?.laptop().content()
    }

    fn exists_locally(&self, path: &TreePath) -> bool {
        self.root.exists(path).unwrap_or(false)
    }
}

fn total(paths: &Paths) -> Changes {
    paths.values().fold(Changes::default(), |sum, changes| sum | *changes)
}

fn moment(round_mode: RoundMode) -> Moment {
    match round_mode {
        RoundMode::Barrier(_) => Moment::Barrier,
        RoundMode::Live | RoundMode::Idle => Moment::Between,
    }
}

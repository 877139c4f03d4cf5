//! Tells the user when a dependency directory no longer matches its lock file, on either side.

use towline_filesync::dependencies::LockFile;
use towline_filesync::dependencies::ownership::has_usual_name;
use towline_filesync::reconcile::Step;
use towline_filesync::{ContentId, TreePath};

use super::Owners;
use crate::folder::Folder;
use crate::ledger::{Installation, Ledger};
use crate::plan::Steps;
use crate::report::Report;

/// Lock files that a round is about to download, each with its content before that.
pub(in crate::engine) type ArrivingLockFiles = Vec<(TreePath, Option<ContentId>)>;

impl Owners {
    pub(in crate::engine) fn arriving_lock_files(
        steps: &Steps,
        ledger: &Ledger,
    ) -> ArrivingLockFiles {
        let downloads = steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_)));
        let lock_files = downloads.filter(|(path, _)| LockFile::at(path).is_some());
        lock_files.map(|(path, _)| (path.clone(), synced_content(path, ledger))).collect()
    }

    /// Reports the local directories that the lock files which have arrived no longer describe.
    pub(in crate::engine) fn note_lock_files(
        &mut self,
        arriving: ArrivingLockFiles,
        folder: &Folder,
        ledger: &mut Ledger,
        report: &mut Report,
    ) {
        for (lock_file, before) in arriving {
            if synced_content(&lock_file, ledger) == before {
                continue;
            }
            follow_in_ignored_directories(&lock_file, ledger);

            let mut behind = Vec::new();
            for directory in folder.git.dependencies.all().filter(|path| exists(folder, path)) {
                if LockFile::describing(directory, |path| exists(folder, path)).contains(&lock_file)
                {
                    behind.push(directory.clone());
                }
            }
            if behind.iter().any(|directory| !self.reported_behind.contains(directory)) {
                self.reported_behind.extend(behind.iter().cloned());
                report.behind.insert(lock_file, behind);
            }
        }
    }
}

/// Records the dependency directories among the sandbox's ignored paths, as with an OCI image.
pub(super) fn track_ignored_directories(ignored: Option<&[TreePath]>, ledger: &mut Ledger) {
    let Some(ignored) = ignored else { return };
    for (directory, installation) in ledger.installations().clone() {
        if installation.is_ignored && !ignored.contains(&directory) {
            ledger.set_installation(&directory, None);
        }
    }

    for directory in ignored.iter().filter(|path| has_usual_name(path)) {
        if !ledger.installations().contains_key(directory) {
            let installation = Installation { is_ignored: true, ..Installation::default() };
            ledger.set_installation(directory, Some(installation));
        }
    }
}

/// Sync cannot see an installation in an ignored directory. When a lock file arrives from the sandbox,
/// assume that the sandbox has installed from it.
fn follow_in_ignored_directories(lock_file: &TreePath, ledger: &mut Ledger) {
    for (directory, installation) in ledger.installations().clone() {
        if installation.is_ignored && lock_files_of(&directory, ledger).contains(lock_file) {
            let installation = Installation { installed_for: None, ..installation };
            ledger.set_installation(&directory, Some(installation));
        }
    }
}

/// Reports, once for each version, that the lock files of a sandbox's installation have changed.
pub(super) fn check(
    directory: &TreePath,
    installation: &mut Installation,
    ledger: &Ledger,
    report: &mut Report,
) {
    let lock_files = lock_files_of(directory, ledger);
    let Some(first) = lock_files.first() else { return };
    let contents = lock_files.iter().filter_map(|path| synced_content(path, ledger));
    let digest = ContentId::of(&contents.flat_map(ContentId::to_wire).collect::<Vec<u8>>());

    if *installation.installed_for.get_or_insert(digest) == digest {
        installation.reported_for = None;
        return;
    }
    if installation.reported_for.replace(digest) != Some(digest) {
        report.outdated_dependencies.entry(first.clone()).or_default().push(directory.clone());
    }

    // The user may now install in the ignored directory, which sync would not notice. Assume that this
    // happens, so that a later return to the old lock file is reported too.
    if installation.is_ignored {
        installation.installed_for = Some(digest);
    }
}

fn lock_files_of(directory: &TreePath, ledger: &Ledger) -> Vec<TreePath> {
    LockFile::describing(directory, |path| ledger.bases().contains_key(path))
}

fn synced_content(path: &TreePath, ledger: &Ledger) -> Option<ContentId> {
    ledger.bases().get(path)?.laptop().content()
}

fn exists(folder: &Folder, path: &TreePath) -> bool {
    folder.root.exists(path).unwrap_or(false)
}

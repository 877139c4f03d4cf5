//! Downloads a database and its sidecar files together, into the folder or as conflict copies. All
//! are fetched and verified before the first is moved into place.

use std::collections::BTreeMap;
use std::io;

use towline_filesync::decide::Side;
use towline_filesync::reconcile::Step;
use towline_filesync::reconcile::groups::members;
use towline_filesync::tree::{Outcome, Root, Scan, Stage, StagedFile};
use towline_filesync::{ContentId, Entry, Stamp, TreePath};

use super::conflicts::CONFLICT_COPIES_MAX;
use super::{Destination, Download, Modes};
use crate::engine::Engine;
use crate::error::SyncError;
use crate::paths::ancestors;
use crate::report::conflicts;
use crate::transfer::fetch::{Fetched, FileRequest, LazyStage};
use crate::transfer::link::{Receiver, Sender};

/// A member that was fetched.
struct File {
    path: TreePath,
    remote: Entry,
    staged: StagedFile,
    content: ContentId,
}

impl Engine {
    /// Applies the local part of this round's group transfers.
    pub(super) fn fetch_groups(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        stage: &mut LazyStage,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        for (database, transfer) in self.databases.transfers.clone() {
            if transfer.from == Side::Guest {
                let paths: Vec<TreePath> = transfer
                    .members
                    .iter()
                    .filter(|path| matches!(steps.get(*path), Some(Step::ToLaptop(_))))
                    .cloned()
                    .collect();
                let is_done = match self.fetch_group(&paths, stage, out, incoming)? {
                    Some(files) => {
                        self.put_group(&database, &transfer.members, files, steps, local, stage)?
                    }
                    None => false,
                };

                // An incomplete group is planned again, unless a failure was already reported for it.
                if !is_done && !paths.iter().any(|path| self.pending.failed_locally.contains(path))
                {
                    self.pending.raced.extend(paths);
                }
            } else if !transfer.conflict_copies.is_empty()
                && self.save_group_conflict(
                    &database,
                    &transfer.conflict_copies,
                    stage,
                    out,
                    incoming,
                )?
            {
                // With no conflict copies outstanding, the upload may replace the sandbox's files.
                self.databases
                    .transfers
                    .entry(database)
                    .and_modify(|transfer| transfer.conflict_copies.clear());
            }
        }
        Ok(())
    }

    /// Fetches the listed versions, which form a consistent snapshot; `None` if one is unavailable.
    fn fetch_group(
        &mut self,
        paths: &[TreePath],
        stage: &mut LazyStage,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Option<Vec<File>>, SyncError> {
        let downloads = paths.iter().filter_map(|path| {
            let size = self.ledger.guest().get(path)?.stamp.size;
            let request = FileRequest::plain(path.clone(), size);
            Some(Download { request, destination: Destination::ConflictCopy })
        });
        let downloads: Vec<Download> = downloads.collect();

        let mut files = Vec::new();
        let mut failure = None;
        self.fetch_all(&downloads, stage, out, incoming, |_, download, fetched, _, _| {
            let path = download.request.path.clone();
            match fetched {
                Fetched::File { entry, file, content } => {
                    files.push(File { path, remote: entry, staged: file, content });
                }
                Fetched::Changed => {}
                Fetched::Failed(why) => failure = Some(format!("in the sandbox: {path}: {why}")),
            }
            Ok(())
        })?;

        // The files are consistent only if all of them are still the versions that were listed together.
        let guest = self.ledger.guest();
        let is_consistent = files.len() == paths.len()
            && files.iter().all(|file| {
                guest.get(&file.path).is_some_and(|listed| file.remote.survived_as(listed))
            });
        if is_consistent {
            self.report.bytes += files.iter().map(|file| file.remote.stamp.size).sum::<u64>();
            return Ok(Some(files));
        }

        match failure {
            Some(why) => paths.iter().for_each(|path| self.fail(path, why.clone())),
            None => self.pending.raced.extend(paths.iter().cloned()),
        }
        Ok(None)
    }

    /// Removes the old sidecar files and then puts the new files in place. Returns false if it stopped
    /// before the end.
    fn put_group(
        &mut self,
        database: &TreePath,
        members: &[TreePath],
        files: Vec<File>,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        stage: &mut LazyStage,
    ) -> Result<bool, SyncError> {
        let expected: Vec<_> = members.iter().map(|path| (path, local.entries.get(path))).collect();
        if !self.folder.root.is_group_replaceable(database, &expected).unwrap_or(false) {
            return Ok(false);
        }

        // Old sidecar files go first, so that the new database never lies next to an old log.
        for path in members.iter().filter(|path| steps.get(*path) == Some(&Step::RemoveLaptop)) {
            let outcome = self.change_entry(path, local, stage.get(&self.folder.root)?, |stage| {
                stage.remove(path, local.entries.get(path))
            });
            if !matches!(self.record_outcome(path, outcome)?, Some(Outcome::Done(_))) {
                return Ok(false);
            }
            self.ledger.remove_base(path);
            self.report.removed_here += 1;
        }

        for File { path, remote, staged, content } in files {
            let Some(Step::ToLaptop(merged)) = steps.get(&path) else { continue };
            let modes = Modes { merged: *merged, listed: remote.mode };
            self.put(&path, modes, remote, content, staged, local, stage)?;
            if self.pending.raced.contains(&path) || self.pending.failed_locally.contains(&path) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Saves the guest's files of a conflict as conflict copies. Returns whether all were saved.
    fn save_group_conflict(
        &mut self,
        database: &TreePath,
        paths: &[TreePath],
        stage: &mut LazyStage,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<bool, SyncError> {
        // A retry must not save the same versions a second time.
        let stamps: Vec<Stamp> =
            paths.iter().filter_map(|path| Some(self.ledger.guest().get(path)?.stamp)).collect();
        if self.databases.saved_conflicts.get(database) == Some(&stamps) {
            return Ok(true);
        }

        let Some(files) = self.fetch_group(paths, stage, out, incoming)? else { return Ok(false) };
        if paths.contains(database) {
            let saved_paths =
                save_conflict(stage.get(&self.folder.root)?, &self.folder.root, database, files);
            if let Ok(places) = &saved_paths {
                places.iter().for_each(|place| self.schedule_flush(place));
            }
            self.report_conflict(database, saved_paths.map(|places| places[0].clone()))?;
        } else {
            for file in files {
                self.save_conflict(&file.path, &file.remote, file.staged, stage)?;
            }
        }

        let is_saved = !paths.iter().any(|path| self.pending.failed_locally.contains(path));
        if is_saved {
            self.databases.saved_conflicts.insert(database.clone(), stamps);
        }
        Ok(is_saved)
    }
}

/// Saves a database as `NAME.N` and its sidecar files as `NAME.N-wal` and so on, so that it can be
/// opened in place. Returns their paths, the database's first.
fn save_conflict(
    stage: &mut Stage,
    root: &Root,
    database: &TreePath,
    files: Vec<File>,
) -> io::Result<Vec<TreePath>> {
    let database_copy = free_copy_path(root, database)?;

    let mut places = Vec::new();
    // Save the database last, because its presence makes the conflict appear in listings.
    for File { path, remote, staged, .. } in files.into_iter().rev() {
        let suffix = &path.as_bytes()[database.as_bytes().len()..];
        let place = TreePath::from_bytes(&[database_copy.as_bytes(), suffix].concat())
            .map_err(io::Error::other)?;
        let staged = stage.finish(staged, remote.mode & 0o666 | 0o600, remote.stamp.mtime_ns)?;
        if stage.try_aside(&place, staged)?.is_some() {
            return Err(too_many_copies());
        }
        places.insert(0, place);
    }

    // If this fails the copy shows up in git, which is better than losing it.
    if let Some(top_directory) = ancestors(&database_copy).last() {
        stage.hide(&top_directory).ok();
    }
    Ok(places)
}

/// Returns the first name for a conflict copy at which neither a database nor a sidecar file exists.
fn free_copy_path(root: &Root, database: &TreePath) -> io::Result<TreePath> {
    for number in 1..=CONFLICT_COPIES_MAX {
        let copy = conflicts::database_copy_path(root, database, number)?;
        let is_free = members(&copy)
            .all(|path| matches!(root.exists(&path), Ok(false)) && root.collision(&path).is_none());
        if is_free {
            return Ok(copy);
        }
    }
    Err(too_many_copies())
}

fn too_many_copies() -> io::Error {
    io::Error::other("too many conflict copies exist")
}

//! Downloads: applies the sandbox's deletions, directories, symlinks and files locally, and saves
//! conflict copies. Every change is a compare-and-swap beneath the root.

mod collisions;
mod conflicts;
mod directory_modes;
mod groups;

use std::collections::BTreeMap;
use std::io;

use towline_filesync::decide::Side;
use towline_filesync::direction::SyncDirection;
use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Outcome, Parts, Rescued, Scan, Stage, StagedFile};
use towline_filesync::{ContentId, Entry, Kind, TreePath, guard};

use self::directory_modes::{DirectoryMode, OWNER_ACCESS};
use crate::engine::Engine;
use crate::engine::planning::Plan;
use crate::error::SyncError;
use crate::ledger::Base;
use crate::paths::ancestors;
use crate::transfer::fetch::{Fetched, FileRequest, Inbox, LazyStage, fetch, is_full};
use crate::transfer::link::{Receiver, Sender};

/// The state that downloads keep between rounds.
#[derive(Debug, Default)]
pub(crate) struct Downloads {
    /// The partial files of interrupted transfers.
    pub(crate) parts: Parts,
    /// The files replaced since the last barrier that were saved because a program still wrote to them.
    pub(in crate::engine) rescued: Vec<Rescued>,
}

/// A file to fetch.
#[derive(Debug)]
struct Download {
    request: FileRequest,
    destination: Destination,
}

/// The destination of a fetched file.
#[derive(Debug)]
enum Destination {
    /// Its path in the folder.
    Folder(Modes),
    /// A conflict copy, because both sides changed the file.
    ConflictCopy,
}

/// The mode of a file that is fetched.
#[derive(Debug, Clone, Copy)]
struct Modes {
    /// The mode that both sides get.
    merged: u32,
    /// The sandbox's mode that went into the merge. It is recorded as the base's mode, so that a later
    /// round can tell which side has changed the mode.
    listed: u32,
}

impl Engine {
    /// Applies all steps that change the local folder.
    pub(super) fn download(
        &mut self,
        plan: &Plan,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let steps = &plan.steps;
        let transfers = self.databases.transfers.values();
        let conflict_copies: Vec<TreePath> =
            transfers.flat_map(|transfer| transfer.conflict_copies.iter().cloned()).collect();
        let has_work = steps.values().any(|step| changes_folder(*step) || *step == Step::Adopt);
        if !has_work && conflict_copies.is_empty() {
            return Ok(());
        }

        // Commands still run in a read-only folder, and see the local files.
        if let Some(why) = self.folder.root.why_unwritable() {
            let downloads = steps.iter().filter(|(_, step)| changes_folder(**step));
            for path in downloads.map(|(path, _)| path).chain(&conflict_copies) {
                self.fail(path, format!("this folder cannot be written to: {why}"));
            }
            return Ok(());
        }

        // Directories get their modes last, and also after a failure.
        let mut stage = LazyStage::default();
        let mut modes = Vec::new();
        let result = self.change_entries(plan, local, &mut modes, &mut stage, out, incoming);
        let result = result.and(self.set_directory_modes(modes, &mut stage));
        result.and(self.close_stage(stage))
    }

    /// Applies removals first, because they free names, and then directories before their files.
    fn change_entries(
        &mut self,
        plan: &Plan,
        local: &Scan,
        modes: &mut Vec<DirectoryMode>,
        stage: &mut LazyStage,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        self.apply_removals(plan, local, stage)?;
        self.apply_metadata(&plan.steps, local, modes, stage)?;

        // A finished background download already has its file's content, which is not fetched again.
        let mut downloads = self.files_to_fetch(&plan.steps, local);
        if let Some((path, fetched, own_stage)) = self.large_files.arrived.take()
            && let Some(index) = downloads.iter().position(|download| download.request.path == path)
        {
            self.place_from_background(&downloads.remove(index), fetched, own_stage, local)?;
        }

        self.fetch_all(
            &downloads,
            stage,
            out,
            incoming,
            |this, download, fetched, stage, stream| {
                this.place(download, fetched, local, stage, stream)
            },
        )?;
        self.fetch_groups(&plan.steps, local, stage, out, incoming)
    }

    fn close_stage(&mut self, stage: LazyStage) -> Result<(), SyncError> {
        let Some(mut stage) = stage.0 else { return Ok(()) };
        self.report_rescued(&mut stage);
        stage.close().map_err(SyncError::local("finish changes in the folder"))
    }

    /// Reports the replaced files that turned out to be open for writing, and were therefore saved.
    pub(crate) fn report_rescued(&mut self, stage: &mut Stage) {
        for rescued in stage.rescue() {
            self.schedule_flush(&rescued.kept);
            tracing::warn!(path = %rescued.path, "{rescued}");
            self.downloads.rescued.push(rescued);
        }
    }

    /// Applies deletions, bottom-up.
    fn apply_removals(
        &mut self,
        plan: &Plan,
        local: &Scan,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let removed_before = self.report.removed_here;
        for (path, _) in plan.steps.iter().rev().filter(|(_, step)| **step == Step::RemoveLaptop) {
            // The members of a database group are removed together with the group's download.
            if self.databases.moves(path) {
                continue;
            }

            let outcome = self.change_entry(path, local, stage.get(&self.folder.root)?, |stage| {
                stage.remove(path, local.entries.get(path))
            });
            match self.record_outcome(path, outcome)? {
                Some(Outcome::Done(_)) => {
                    self.ledger.remove_base(path);
                    self.report.removed_here += 1;
                    if plan.counted_deletions.contains(path) {
                        self.ledger.deletions_mut().files_removed += 1;
                    }
                }
                // The directory contains ignored files, so it stays and is no longer synced.
                Some(Outcome::NotEmpty) => {
                    self.ledger.remove_base(path);
                }
                Some(Outcome::Changed(_)) | None => {}
            }
        }

        if self.report.removed_here > removed_before {
            self.retry_collisions();
        }
        self.ledger.commit()
    }

    /// Applies the changes that need no content: directories, symlinks, modes and times. The modes
    /// that directories get later are added to `modes`.
    fn apply_metadata(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        modes: &mut Vec<DirectoryMode>,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        for (path, step) in steps {
            let local_entry = local.entries.get(path);
            let Some(remote) = self.ledger.guest().get(path).cloned() else { continue };

            // The conflict copy of a symlink contains its target, which the listing already has.
            if *step == Step::Conflict && remote.kind == Kind::Symlink {
                self.save_bytes_conflict(path, &remote, remote.target(), stage)?;
                continue;
            }

            // Journal the new version before it is applied. After a crash, recovery can then recognise
            // it as a download instead of a local edit.
            if matches!(step, Step::ToLaptop(_)) && remote.kind != Kind::File {
                if self.skips_for_collision(path, local) {
                    continue;
                }
                self.ledger.announce_download(path, remote.clone())?;
            }
            if *step == Step::Mode(remote.mode) {
                let base = self.ledger.bases().get(path);
                let content = base.and_then(|base| base.laptop().content());
                self.ledger.announce_download(path, remote.clone().with_content(content))?;
            }

            let outcome = match step {
                Step::ToLaptop(mode) if remote.kind == Kind::Directory => {
                    // The directory starts out writable, so that its children can be created.
                    let stage = stage.get(&self.folder.root)?;
                    let outcome = self.change_entry(path, local, stage, |stage| {
                        stage.directory(path, *mode | OWNER_ACCESS, local_entry)
                    });
                    if let Ok(Outcome::Done(Some(created))) = &outcome
                        && *mode & OWNER_ACCESS != OWNER_ACCESS
                    {
                        modes.push(DirectoryMode {
                            path: path.clone(),
                            directory: created.clone(),
                            mode: *mode,
                        });
                    }
                    outcome
                }
                Step::ToLaptop(_) if remote.kind == Kind::Symlink => {
                    let stage = stage.get(&self.folder.root)?;
                    stage.symlink(remote.target()).and_then(|link| {
                        self.change_entry(path, local, stage, |stage| {
                            stage.put(path, link, local_entry)
                        })
                    })
                }
                Step::Mode(mode) => match local_entry {
                    Some(local_entry)
                        if local_entry.mode != *mode && local_entry.kind == Kind::Directory =>
                    {
                        modes.push(DirectoryMode {
                            path: path.clone(),
                            directory: local_entry.clone(),
                            mode: *mode,
                        });
                        continue;
                    }
                    Some(local_entry) if local_entry.mode != *mode => stage
                        .get(&self.folder.root)?
                        .set(path, *mode, local_entry.stamp.mtime_ns, local_entry),
                    _ => continue,
                },
                Step::Adopt => match local_entry {
                    // Touched in the sandbox. Build tools depend on modification times.
                    Some(local_entry)
                        if self.touched_remotely(path, local_entry, &remote)
                            && local.ways.of(path, false) != Some(SyncDirection::Up) =>
                    {
                        stage.get(&self.folder.root)?.set(
                            path,
                            local_entry.mode,
                            remote.stamp.mtime_ns,
                            local_entry,
                        )
                    }
                    _ => continue,
                },
                _ => continue,
            };

            if let Some(new_entry) = self.record_replacement(path, outcome)? {
                if matches!(step, Step::ToLaptop(_)) {
                    self.report.came_down += 1;
                }
                let content =
                    self.ledger.bases().get(path).and_then(|base| base.laptop().content());
                self.record_agreement(path, new_entry.with_content(content), remote);
                self.ledger.commit()?;
            }
        }
        Ok(())
    }

    /// Returns whether the sandbox changed only the modification time of a file.
    fn touched_remotely(&self, path: &TreePath, local: &Entry, remote: &Entry) -> bool {
        local.kind == Kind::File
            && !self.has_time_of(local, remote)
            && self.changed_remotely(path)
            && !guard::goes_up_only(path)
    }

    /// Returns whether a local file has the sandbox's modification time, as exactly as it can.
    pub(crate) fn has_time_of(&self, local: &Entry, remote: &Entry) -> bool {
        self.folder.root.features().stores_time(remote.stamp.mtime_ns, local.stamp.mtime_ns)
    }

    /// Returns the files to fetch, in the order in which they are needed.
    fn files_to_fetch(&mut self, steps: &BTreeMap<TreePath, Step>, local: &Scan) -> Vec<Download> {
        let mut downloads = Vec::new();
        for (path, step) in steps {
            let Some(remote) = self.ledger.guest().get(path) else { continue };
            if remote.kind != Kind::File || self.databases.moves(path) {
                continue;
            }
            let destination = match step {
                Step::ToLaptop(merged) => {
                    Destination::Folder(Modes { merged: *merged, listed: remote.mode })
                }
                Step::Conflict => Destination::ConflictCopy,
                _ => continue,
            };

            let mut request = self.file_request(path, local);
            if matches!(destination, Destination::ConflictCopy) {
                // The sandbox has not seen the local edit, so the file is no basis for a delta.
                request.has_basis = false;
                request.only_closed = false;
            } else if self.skips_for_collision(path, local) {
                continue;
            } else if local.entries.contains_key(path) && self.folder.root.is_open_for_writing(path)
            {
                // The file would not be replaced, so do not fetch it.
                self.pending.raced.insert(path.clone());
                continue;
            }
            downloads.push(Download { request, destination });
        }

        // Fetch git objects before the refs that point to them.
        downloads.sort_by_key(|download| guard::is_reference(&download.request.path));
        downloads
    }

    /// Fetches files and passes each to `take`, with the stream unless the guest had pushed the
    /// content.
    fn fetch_all(
        &mut self,
        downloads: &[Download],
        stage: &mut LazyStage,
        out: &Sender,
        incoming: &mut Receiver,
        mut take: impl FnMut(
            &mut Self,
            &Download,
            Fetched,
            &mut LazyStage,
            Option<&Receiver>,
        ) -> Result<(), SyncError>,
    ) -> Result<(), SyncError> {
        let requests: Vec<FileRequest> =
            downloads.iter().map(|download| download.request.clone()).collect();
        let root =
            self.folder.root.try_clone().map_err(SyncError::local("open the folder again"))?;
        let mut parts = std::mem::take(&mut self.downloads.parts);
        let inbox = Inbox {
            root: &root,
            stage,
            parts: &mut parts,
            pushed: std::mem::take(&mut self.remote.pushed),
            progress: self.progress.clone(),
        };

        let result = fetch(&requests, inbox, out, incoming, |index, fetched, stage, stream| {
            take(self, &downloads[index], fetched, stage, stream)
        });
        self.downloads.parts = parts;
        result
    }

    /// Puts a file from a background download in place.
    ///
    /// The guest's notifications came on another stream, and may describe a newer version than the one
    /// that was fetched. The newer entry is put back into the ledger's tree afterwards. Otherwise that
    /// version would never be downloaded.
    fn place_from_background(
        &mut self,
        download: &Download,
        fetched: Fetched,
        mut stage: LazyStage,
        local: &Scan,
    ) -> Result<(), SyncError> {
        let path = &download.request.path;
        let listed = self.ledger.guest().get(path).cloned();
        let is_outdated = match (&fetched, &listed) {
            (Fetched::File { entry, .. }, Some(listed)) => entry.stamp != listed.stamp,
            _ => false,
        };

        let result = self.place(download, fetched, local, &mut stage, None);
        self.ledger.set_guest(path.clone(), listed);
        self.end_background_download(path, is_outdated);
        result.and(self.close_stage(stage))
    }

    /// Moves a fetched file to its destination.
    fn place(
        &mut self,
        download: &Download,
        fetched: Fetched,
        local: &Scan,
        stage: &mut LazyStage,
        stream: Option<&Receiver>,
    ) -> Result<(), SyncError> {
        let path = &download.request.path;
        let (remote, file, content) = match fetched {
            Fetched::File { entry, file, content } => (entry, file, content),
            Fetched::Changed => {
                self.large_files.overtaken.insert(path.clone());
                self.pending.raced.insert(path.clone());
                return Ok(());
            }
            Fetched::Failed(message) => {
                self.fail(path, format!("in the sandbox: {message}"));
                return Ok(());
            }
        };

        // Only a response on the session's stream supersedes that stream's earlier notifications.
        if let Some(incoming) = stream {
            self.answered(path, Some(&remote), incoming);
        }
        self.report.bytes += remote.stamp.size;

        match download.destination {
            Destination::Folder(modes) => {
                self.put(path, modes, remote, content, file, local, stage)
            }
            Destination::ConflictCopy => self.save_conflict(path, &remote, file, stage),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "a fetched file and its destination")]
    fn put(
        &mut self,
        path: &TreePath,
        modes: Modes,
        remote: Entry,
        content: ContentId,
        file: StagedFile,
        local: &Scan,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        // A guarded git file was admitted for the content that was examined, and for no other.
        if self.repositories.admissions.was_swapped(path, content) {
            stage.get(&self.folder.root)?.discard(file);
            self.pending.raced.insert(path.clone());
            return Ok(());
        }

        let local_entry = local.entries.get(path);
        if let Some(local_entry) =
            local_entry.filter(|local_entry| self.has_local_content(path, local_entry, content))
        {
            // The content is unchanged, so apply only the time and mode.
            stage.get(&self.folder.root)?.discard(file);
            return self.put_time(path, modes, content, local_entry, remote, stage);
        }

        // Journal the replacement before it happens, so that recovery can recognise it after a crash.
        self.ledger.announce_late(path, local_entry)?;
        self.ledger.announce_download(path, remote.clone().with_content(Some(content)))?;

        let was_linked = local_entry.is_some() && self.folder.root.is_hard_linked(path);
        let stage = stage.get(&self.folder.root)?;
        let mtime_ns = remote.stamp.mtime_ns;
        let outcome = stage.finish(file, modes.merged, mtime_ns).and_then(|staged| {
            self.change_entry(path, local, stage, |stage| stage.put(path, staged, local_entry))
        });

        if let Some(new_entry) = self.record_replacement(path, outcome)? {
            self.report.came_down += 1;
            // Mercurial links its backups and clones, and breaks those links itself.
            if was_linked && guard::vcs::split(path).is_none() {
                self.report.unlinked.push((path.clone(), Side::Laptop));
            }
            let mut laptop = new_entry.with_content(Some(content));
            if !self.has_time_of(&laptop, &remote) || laptop.stamp.size != remote.stamp.size {
                // The file was edited again right after it arrived. Its stamp no longer describes the
                // sandbox's version, so the base gets an empty stamp that no file matches.
                laptop.stamp = towline_filesync::Stamp::default();
            }
            self.record_fetched(path, modes, laptop, remote);
        }
        self.ledger.commit()
    }

    /// Returns whether the listed local version is known to have this content.
    fn has_local_content(&self, path: &TreePath, local: &Entry, content: ContentId) -> bool {
        let base = self.ledger.bases().get(path).map(Base::laptop);
        let known_content = match local.content() {
            Some(id) => Some(id),
            None => base.filter(|base| local.has_content_of(base)).and_then(|base| base.content()),
        };
        local.kind == Kind::File && known_content == Some(content)
    }

    /// Applies the time and mode of a fetched file whose content the local file already has.
    fn put_time(
        &mut self,
        path: &TreePath,
        modes: Modes,
        content: ContentId,
        local: &Entry,
        remote: Entry,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        // A file that was just uploaded is fetched only to be sure of its content. Its time must not
        // undo a local `touch`, which the next round uploads instead.
        let base = self.ledger.bases().get(path);
        let is_time_old =
            base.is_some_and(|base| base.guest().stamp.mtime_ns == remote.stamp.mtime_ns);
        let mut mtime_ns = remote.stamp.mtime_ns;
        if is_time_old && !self.has_time_of(local, &remote) {
            mtime_ns = local.stamp.mtime_ns;
            self.remote.changes.remove(path);
            self.pending.raced.insert(path.clone());
        }

        if local.mode != modes.merged {
            self.ledger.announce_download(path, remote.clone().with_content(Some(content)))?;
        }
        let new_entry = if (local.mode, local.stamp.mtime_ns) == (modes.merged, mtime_ns) {
            local.clone()
        } else {
            let outcome = stage.get(&self.folder.root)?.set(path, modes.merged, mtime_ns, local);
            let Some(Outcome::Done(Some(new_entry))) = self.record_outcome(path, outcome)? else {
                return Ok(());
            };
            self.report.came_down += 1;
            new_entry
        };
        self.record_fetched(path, modes, new_entry.with_content(Some(content)), remote);
        Ok(())
    }

    /// Records the outcome of a local change. Returns `None` if it failed permanently.
    fn record_outcome(
        &mut self,
        path: &TreePath,
        outcome: io::Result<Outcome>,
    ) -> Result<Option<Outcome>, SyncError> {
        self.ledger.after_local_change()?;

        match outcome {
            // Its parent directory could not be created, which is already reported.
            Ok(Outcome::Changed(None))
                if ancestors(path).any(|above| self.pending.failed_locally.contains(&above)) =>
            {
                self.pending.failed_locally.insert(path.clone());
                Ok(None)
            }
            Ok(Outcome::Changed(current)) => {
                self.pending.raced.insert(path.clone());
                Ok(Some(Outcome::Changed(current)))
            }
            Ok(outcome) => Ok(Some(outcome)),
            Err(error) if is_full(&error) => {
                Err(SyncError::local(format!("write `{path}`"))(error))
            }
            Err(error) => {
                self.fail(path, error.to_string());
                Ok(None)
            }
        }
    }

    /// Records the outcome of a replacement and returns the new entry, if it succeeded.
    fn record_replacement(
        &mut self,
        path: &TreePath,
        outcome: io::Result<Outcome>,
    ) -> Result<Option<Entry>, SyncError> {
        match self.record_outcome(path, outcome)? {
            Some(Outcome::Done(new_entry)) => Ok(new_entry),
            // A child of the directory was just edited, and so was not deleted. Plan the path again.
            Some(Outcome::NotEmpty)
                if self
                    .pending
                    .raced
                    .iter()
                    .any(|raced| ancestors(raced).any(|above| above == *path)) =>
            {
                self.pending.raced.insert(path.clone());
                Ok(None)
            }
            Some(Outcome::NotEmpty) => {
                let why =
                    "a directory with ignored files exists at this path locally; move or remove it";
                self.fail(path, why.to_owned());
                Ok(None)
            }
            Some(Outcome::Changed(_)) | None => Ok(None),
        }
    }

    /// Reports a failed download. The path is retried at the next barrier or remote change.
    fn fail(&mut self, path: &TreePath, why: String) {
        self.report.failed.push((path.clone(), why));
        self.pending.failed_locally.insert(path.clone());
    }

    /// Records a fetched file as the base, noting a local mode that must still be uploaded.
    fn record_fetched(&mut self, path: &TreePath, modes: Modes, laptop: Entry, remote: Entry) {
        let has_own_mode = remote.mode != modes.merged;
        let is_edited = !self.has_time_of(&laptop, &remote);
        if remote.mode != modes.listed || has_own_mode && is_edited {
            // Changed again on either side; the next round merges it.
            self.pending.raced.insert(path.clone());
        } else if has_own_mode {
            self.pending.own_modes.insert(path.clone(), laptop.clone());
        }

        self.record_agreement(path, Entry { mode: modes.listed, ..laptop }, remote);
    }
}

/// Returns whether a step changes more of a local path than its modification time.
fn changes_folder(step: Step) -> bool {
    matches!(step, Step::ToLaptop(_) | Step::RemoveLaptop | Step::Mode(_) | Step::Conflict)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn children_of_a_failed_directory_fail_with_it() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().to_owned();
        let state = scratch.path().join("state");
        let target = crate::target::SyncTarget { folder, state };
        let mut engine = Engine::open(&target, || {}).unwrap();
        let path = |text: &str| TreePath::from_bytes(text.as_bytes()).unwrap();
        let refused = Err(io::ErrorKind::PermissionDenied.into());
        assert!(engine.record_outcome(&path("d"), refused).unwrap().is_none());
        for name in ["d/e/f", "g"] {
            engine.record_outcome(&path(name), Ok(Outcome::Changed(None))).unwrap();
        }
        assert_eq!(engine.pending.failed_locally, BTreeSet::from(["d", "d/e/f"].map(path)));
        assert_eq!(engine.pending.raced, BTreeSet::from([path("g")]));
        assert_eq!(engine.report.failed.len(), 1);
    }
}

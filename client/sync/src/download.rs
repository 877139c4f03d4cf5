//! Downloads: applies the sandbox's deletions, directories, symlinks and files locally, and saves
//! conflict copies. Every change is a compare-and-swap beneath the root.
//!
//! The guest is untrusted: a response must match the requested path, blocks must stay within the
//! announced size, and some disk space is always left free.

mod collisions;
mod directory_modes;
mod groups;
mod responses;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use towline_filesync::decide::Side;
use towline_filesync::direction::SyncDirection;
use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Outcome, Scan, Stage, StagedFile};
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{ContentId, Entry, Kind, TreePath, guard};
use towline_proto::v1;

use self::directory_modes::{DirectoryMode, OWNER_ACCESS};
use self::responses::{Fetched, LazyStage, Responses, is_full};
use super::conflicts;
use super::engine::{Engine, REQUEST_PATHS_MAX, ancestors};
use super::link::{Receiver, Sender, SyncError};
use super::progress::TransferProgress;
use super::state::Base;

/// Maximum number of conflict copies of one path.
const CONFLICT_COPIES_MAX: u32 = 1000;

/// A file to fetch.
#[derive(Debug)]
struct Download {
    path: TreePath,
    place: Destination,
    /// The size in the sandbox's listing.
    size: u64,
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
    /// The sandbox's mode that went into the merge. As the base's mode, it shows which side changed
    /// it.
    listed: u32,
}

impl Engine {
    /// Applies all steps that change the local folder.
    pub(super) fn download(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let mut wanted = self.wanted(steps, local);
        let changes = |step: &Step| {
            matches!(
                step,
                Step::ToLaptop(_)
                    | Step::RemoveLaptop
                    | Step::Mode(_)
                    | Step::Conflict
                    | Step::Adopt
            )
        };
        let transfers = self.groups.transfers.values();
        let conflict_copies: Vec<TreePath> =
            transfers.flat_map(|it| it.conflict_copies.iter().cloned()).collect();
        if wanted.is_empty() && conflict_copies.is_empty() && !steps.values().any(changes) {
            return Ok(());
        }
        if let Some(why) = self.root.why_unwritable() {
            // Commands still run and see the local files.
            let is_download =
                |(_, step): &(&TreePath, &Step)| changes(step) && **step != Step::Adopt;
            for path in
                steps.iter().filter(is_download).map(|(path, _)| path).chain(&conflict_copies)
            {
                self.fail(path, format!("this folder cannot be written to: {why}"));
            }
            return Ok(());
        }
        let mut stage = LazyStage(None);
        let mut modes = Vec::new();
        let done = self
            .apply_removals(steps, local, &mut stage)
            .and_then(|()| self.apply_metadata(steps, local, &mut modes, &mut stage))
            .and_then(|()| {
                wanted.retain(|wanted| {
                    matches!(wanted.place, Destination::ConflictCopy)
                        || !self.skips_for_collision(&wanted.path, local)
                });
                self.fetch_all(
                    wanted,
                    &mut stage,
                    out,
                    incoming,
                    |this, it, fetched, stage, requested| {
                        this.place(it, fetched, local, stage, requested)
                    },
                )
            })
            .and_then(|()| self.fetch_groups(steps, local, &mut stage, out, incoming));
        let done = done.and(self.set_directory_modes(modes, &mut stage));
        let Some(mut open) = stage.0 else { return done };
        self.report_rescued(&mut open);
        done.and(open.close().map_err(SyncError::local("finish changes in the folder")))
    }

    /// Reports the replaced files that a program had opened for writing after all.
    pub(super) fn report_rescued(&mut self, stage: &mut Stage) {
        for rescued in stage.rescue() {
            self.schedule_flush(&rescued.kept);
            tracing::warn!(path = %rescued.path, "{rescued}");
            self.rescued.push(rescued);
        }
    }

    /// Applies deletions, bottom-up.
    fn apply_removals(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let removed_before = self.report.removed_here;
        for (path, _) in steps.iter().rev().filter(|(_, step)| **step == Step::RemoveLaptop) {
            if self.groups.moves(path) {
                continue;
            }
            let remove = |stage: &mut Stage| stage.remove(path, local.entries.get(path));
            let outcome = self.change_entry(path, local, stage.get(self)?, remove);
            match self.record_outcome(path, outcome)? {
                Some(Outcome::Done(_)) => {
                    self.state.bases.remove(path);
                    self.report.removed_here += 1;
                    let is_file = |entry: &Entry| entry.kind != Kind::Directory;
                    let is_intended = self.accepts(path) || self.is_kept_by_git(path);
                    let counts = local.entries.get(path).is_some_and(is_file) && !is_intended;
                    self.files_removed += usize::from(counts);
                }
                // The directory contains ignored files, so it stays and is no longer synced.
                Some(Outcome::NotEmpty) => {
                    self.state.bases.remove(path);
                }
                Some(Outcome::Changed(_)) | None => {}
            }
        }
        if self.report.removed_here > removed_before {
            self.retry_collisions();
        }
        Ok(())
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
            let now = local.entries.get(path);
            let Some(remote) = self.state.guest.get(path).cloned() else { continue };
            if *step == Step::Conflict && remote.kind == Kind::Symlink {
                self.save_bytes_conflict(path, &remote, remote.target(), stage)?;
                continue;
            }
            let outcome = match step {
                Step::ToLaptop(_)
                    if remote.kind != Kind::File && self.skips_for_collision(path, local) =>
                {
                    continue;
                }
                Step::ToLaptop(mode) if remote.kind == Kind::Directory => {
                    let create =
                        |stage: &mut Stage| stage.directory(path, *mode | OWNER_ACCESS, now);
                    let outcome = self.change_entry(path, local, stage.get(self)?, create);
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
                    let stage = stage.get(self)?;
                    stage.symlink(remote.target()).and_then(|link| {
                        self.change_entry(path, local, stage, |stage| stage.put(path, link, now))
                    })
                }
                Step::Mode(mode) => match now {
                    Some(now) if now.mode != *mode && now.kind == Kind::Directory => {
                        modes.push(DirectoryMode {
                            path: path.clone(),
                            directory: now.clone(),
                            mode: *mode,
                        });
                        continue;
                    }
                    Some(now) if now.mode != *mode => {
                        stage.get(self)?.set(path, *mode, now.stamp.mtime_ns, now)
                    }
                    _ => continue,
                },
                Step::Adopt => match now {
                    // Touched in the sandbox. Build tools depend on modification times.
                    Some(now)
                        if self.touched_remotely(path, now, &remote)
                            && local.ways.of(path, false) != Some(SyncDirection::Up) =>
                    {
                        stage.get(self)?.set(path, now.mode, remote.stamp.mtime_ns, now)
                    }
                    _ => continue,
                },
                _ => continue,
            };
            if let Some(done) = self.record_replacement(path, outcome)? {
                if matches!(step, Step::ToLaptop(_)) {
                    self.report.came_down += 1;
                }
                let content = self.state.bases.get(path).and_then(|base| base.laptop().content());
                self.record(path, done.with_content(content), remote);
            }
        }
        Ok(())
    }

    /// Returns whether the sandbox changed only the modification time of a file.
    fn touched_remotely(&self, path: &TreePath, now: &Entry, remote: &Entry) -> bool {
        now.kind == Kind::File
            && !self.has_time_of(now, remote)
            && self.changed_remotely(path)
            && !guard::goes_up_only(path)
    }

    /// Returns whether a local file has the sandbox's modification time, as exactly as it can.
    pub(super) fn has_time_of(&self, local: &Entry, remote: &Entry) -> bool {
        self.root.features().stores_time(remote.stamp.mtime_ns, local.stamp.mtime_ns)
    }

    fn wanted(&mut self, steps: &BTreeMap<TreePath, Step>, local: &Scan) -> Vec<Download> {
        let mut wanted = Vec::new();
        for (path, step) in steps {
            let remote = self.state.guest.get(path).filter(|remote| remote.kind == Kind::File);
            let Some((size, listed)) = remote.map(|remote| (remote.stamp.size, remote.mode)) else {
                continue;
            };
            let place = match step {
                _ if self.groups.moves(path) => continue,
                Step::ToLaptop(merged) => Destination::Folder(Modes { merged: *merged, listed }),
                Step::Conflict => Destination::ConflictCopy,
                _ => continue,
            };
            let is_local = local.entries.get(path).is_some_and(|now| now.kind == Kind::File);
            if matches!(place, Destination::Folder(_))
                && is_local
                && self.root.is_open_for_writing(path)
            {
                // The file would not be replaced, so do not fetch it.
                self.raced.insert(path.clone());
                continue;
            }
            wanted.push(Download { path: path.clone(), place, size });
        }
        // Fetch git objects before the refs that point to them.
        wanted.sort_by_key(|wanted| guard::waits_for_git(&wanted.path));
        wanted
    }

    /// Fetches files and passes each to `take`, with the stream unless the guest had pushed the
    /// content.
    fn fetch_all(
        &mut self,
        wanted: Vec<Download>,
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
        let bytes = wanted.iter().map(|wanted| wanted.size).fold(0, u64::saturating_add);
        let progress_meter = TransferProgress::new(&self.progress, wanted.len(), bytes);
        let pushed = std::mem::take(&mut self.pushed);
        let requested: Vec<v1::FilesPath> = wanted
            .iter()
            .filter(|wanted| !pushed.contains_key(&wanted.path))
            .map(|wanted| wire::path(&wanted.path))
            .collect();
        let parts = self.parts.to_wire();
        let request =
            |paths: &[v1::FilesPath]| v1::FilesGet { paths: paths.to_vec(), parts: parts.clone() };
        let requests: Vec<v1::FilesGet> =
            requested.chunks(REQUEST_PATHS_MAX).map(request).collect();
        std::thread::scope(|scope| {
            let out = out.clone();
            // The guest usually pushes an edit's content, so no request is needed.
            let requester = (!requests.is_empty()).then(|| {
                scope.spawn(move || {
                    requests.iter().try_for_each(|request| out.send(FilesKind::Get, request))
                })
            });
            let mut answers =
                Responses { incoming, pushed, page: Vec::new().into_iter(), progress_meter };
            for wanted in wanted {
                let was_requested = !answers.pushed.contains_key(&wanted.path);
                let fetched = answers.next(&wanted.path, self, stage)?;
                take(self, &wanted, fetched, stage, was_requested.then_some(&*answers.incoming))?;
                answers.progress_meter.finished(wanted.size);
            }
            match requester.map_or(Ok(Ok(())), |requester| requester.join()) {
                Ok(requested) => requested,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }

    /// Moves a fetched file to its destination.
    fn place(
        &mut self,
        wanted: &Download,
        fetched: Fetched,
        local: &Scan,
        stage: &mut LazyStage,
        requested: Option<&Receiver>,
    ) -> Result<(), SyncError> {
        let path = &wanted.path;
        let (remote, file, content) = match fetched {
            Fetched::File { entry, file, content } => (entry, file, content),
            Fetched::Changed => {
                self.raced.insert(path.clone());
                return Ok(());
            }
            Fetched::Failed(message) => {
                self.fail(path, format!("in the sandbox: {message}"));
                return Ok(());
            }
        };
        if let Some(incoming) = requested {
            self.answered(path, Some(&remote), incoming);
        }
        self.report.bytes += remote.stamp.size;
        match wanted.place {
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
        if self.repositories.admissions.was_swapped(path, content) {
            stage.get(self)?.discard(file);
            self.raced.insert(path.clone());
            return Ok(());
        }
        let now = local.entries.get(path);
        if let Some(now) = now.filter(|now| self.has_local_content(path, now, content)) {
            // The content is unchanged, so apply only the time and mode.
            stage.get(self)?.discard(file);
            return self.put_time(path, modes, content, now, remote, stage);
        }
        let was_linked = now.is_some() && self.root.is_hard_linked(path);
        let stage = stage.get(self)?;
        let mtime_ns = remote.stamp.mtime_ns;
        let outcome = stage.finish(file, modes.merged, mtime_ns).and_then(|staged| {
            self.change_entry(path, local, stage, |stage| stage.put(path, staged, now))
        });
        if let Some(done) = self.record_replacement(path, outcome)? {
            self.report.came_down += 1;
            if was_linked {
                self.report.unlinked.push((path.clone(), Side::Laptop));
            }
            let mut laptop = done.with_content(Some(content));
            if !self.has_time_of(&laptop, &remote) || laptop.stamp.size != remote.stamp.size {
                // Already edited again, so the stamp does not describe the sandbox's version.
                laptop.stamp = towline_filesync::Stamp::default();
            }
            self.record_fetched(path, modes, laptop, remote);
        }
        Ok(())
    }

    /// Returns whether the listed local version is known to have this content.
    fn has_local_content(&self, path: &TreePath, now: &Entry, content: ContentId) -> bool {
        let base = self.state.bases.get(path).map(Base::laptop);
        let known = match now.content() {
            Some(id) => Some(id),
            None => base.filter(|base| now.has_content_of(base)).and_then(|base| base.content()),
        };
        now.kind == Kind::File && known == Some(content)
    }

    fn put_time(
        &mut self,
        path: &TreePath,
        modes: Modes,
        content: ContentId,
        now: &Entry,
        remote: Entry,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        // A file that was just uploaded is fetched only to be sure of its content. Its time must not
        // undo a local `touch`, which the next round uploads instead.
        let base = self.state.bases.get(path);
        let is_time_old =
            base.is_some_and(|base| base.guest().stamp.mtime_ns == remote.stamp.mtime_ns);
        let mut mtime_ns = remote.stamp.mtime_ns;
        if is_time_old && !self.has_time_of(now, &remote) {
            mtime_ns = now.stamp.mtime_ns;
            self.remote_changes.remove(path);
            self.raced.insert(path.clone());
        }
        let done = if (now.mode, now.stamp.mtime_ns) == (modes.merged, mtime_ns) {
            now.clone()
        } else {
            let outcome = stage.get(self)?.set(path, modes.merged, mtime_ns, now);
            let Some(Outcome::Done(Some(done))) = self.record_outcome(path, outcome)? else {
                return Ok(());
            };
            self.report.came_down += 1;
            done
        };
        self.record_fetched(path, modes, done.with_content(Some(content)), remote);
        Ok(())
    }

    /// Saves a conflict copy that has at most one block, such as the target of a symlink.
    fn save_bytes_conflict(
        &mut self,
        path: &TreePath,
        remote: &Entry,
        bytes: &[u8],
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let open = stage.get(self)?;
        let begun = open.file(bytes.len() as u64).and_then(|mut file| {
            file.block(0, bytes)?;
            Ok(file)
        });
        let file = begun.map_err(SyncError::local(format!("save a conflict copy of `{path}`")))?;
        self.save_conflict(path, remote, file, stage)
    }

    /// Saves one line as the conflict copy of a path, such as the sandbox's value of a ref.
    pub(super) fn save_text_conflict(
        &mut self,
        path: &TreePath,
        text: &[u8],
    ) -> Result<(), SyncError> {
        let mut stage = LazyStage(None);
        self.save_bytes_conflict(path, &Entry::new(Kind::File, 0o644), text, &mut stage)
    }

    /// Saves the sandbox's version of a conflict under a name that no tool interprets.
    fn save_conflict(
        &mut self,
        path: &TreePath,
        remote: &Entry,
        file: StagedFile,
        stage: &mut LazyStage,
    ) -> Result<(), SyncError> {
        let stage = stage.get(self)?;
        let root = &self.root;
        let keep = || -> io::Result<TreePath> {
            let mut staged =
                stage.finish(file, remote.mode & 0o666 | 0o600, remote.stamp.mtime_ns)?;
            for number in 1..=CONFLICT_COPIES_MAX {
                let copy = conflicts::copy_path(root, path, number, remote.kind)?;
                if root.collision(&copy).is_some() {
                    continue;
                }
                match stage.try_aside(&copy, staged)? {
                    None => {
                        // If this fails the copy shows up in git, which is better than losing it.
                        ancestors(&copy).last().map(|ours| stage.hide(&ours).ok());
                        return Ok(copy);
                    }
                    Some(again) => staged = again,
                }
            }
            Err(io::Error::other("too many conflict copies exist"))
        };
        let kept = keep();
        self.report_conflict(path, kept)
    }

    /// Reports a conflict, or the failure to save its copy.
    fn report_conflict(
        &mut self,
        path: &TreePath,
        kept: io::Result<TreePath>,
    ) -> Result<(), SyncError> {
        match kept {
            Ok(conflict_copies) => {
                self.schedule_flush(&conflict_copies);
                self.report
                    .conflicts
                    .push((path.clone(), PathBuf::from(conflict_copies.as_path())));
            }
            Err(error) if is_full(&error) => {
                let what = format!("save a conflict copy of `{path}`");
                return Err(SyncError::local(what)(error));
            }
            // Each side keeps its version, and other files continue to sync.
            Err(error) => {
                self.fail(
                    path,
                    format!(
                        "changed on both sides, and the conflict copy cannot be saved: {error}"
                    ),
                );
            }
        }
        Ok(())
    }

    /// Records the outcome of a local change. Returns `None` if it failed permanently.
    fn record_outcome(
        &mut self,
        path: &TreePath,
        outcome: io::Result<Outcome>,
    ) -> Result<Option<Outcome>, SyncError> {
        match outcome {
            // Its parent directory could not be created, which is already reported.
            Ok(Outcome::Changed(None))
                if ancestors(path).any(|above| self.failed_locally.contains(&above)) =>
            {
                self.failed_locally.insert(path.clone());
                Ok(None)
            }
            Ok(Outcome::Changed(now)) => {
                self.raced.insert(path.clone());
                Ok(Some(Outcome::Changed(now)))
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
            Some(Outcome::Done(done)) => Ok(done),
            // A child was just edited, and so was not deleted.
            Some(Outcome::NotEmpty)
                if self.raced.iter().any(|raced| ancestors(raced).any(|above| above == *path)) =>
            {
                self.raced.insert(path.clone());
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
        self.failed_locally.insert(path.clone());
    }

    /// Records a fetched file as the base, noting a local mode that must still be uploaded.
    fn record_fetched(&mut self, path: &TreePath, modes: Modes, laptop: Entry, remote: Entry) {
        let has_own = remote.mode != modes.merged;
        let is_edited = !self.has_time_of(&laptop, &remote);
        if remote.mode != modes.listed || has_own && is_edited {
            // Changed again on either side; the next round merges it.
            self.raced.insert(path.clone());
        } else if has_own {
            self.own_modes.insert(path.clone(), laptop.clone());
        }
        self.record(path, Entry { mode: modes.listed, ..laptop }, remote);
    }

    /// Records both sides' versions as the base.
    pub(super) fn record(&mut self, path: &TreePath, laptop: Entry, guest: Entry) {
        let guest = guest.with_content(None);
        self.state.guest.insert(path.clone(), guest.clone());
        self.set_base(path, laptop, guest);
    }
}

pub(super) fn protocol_error(what: &str) -> SyncError {
    SyncError::Protocol(what.to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;
    use crate::state::Store;

    #[test]
    fn children_of_a_failed_directory_fail_with_it() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().to_owned();
        let state = scratch.path().join("state");
        let store = Store::open(&state, || {}).unwrap();
        let target = crate::Target { folder, state };
        let mut engine = Engine::new(&target, Arc::new(store)).unwrap();
        let path = |text: &str| TreePath::from_bytes(text.as_bytes()).unwrap();
        let refused = Err(io::ErrorKind::PermissionDenied.into());
        assert!(engine.record_outcome(&path("d"), refused).unwrap().is_none());
        for name in ["d/e/f", "g"] {
            engine.record_outcome(&path(name), Ok(Outcome::Changed(None))).unwrap();
        }
        assert_eq!(engine.failed_locally, BTreeSet::from(["d", "d/e/f"].map(path)));
        assert_eq!(engine.raced, BTreeSet::from([path("g")]));
        assert_eq!(engine.report.failed.len(), 1);
    }
}

//! Uploads: sends deletions, contents, modes and times to the sandbox. Changes are pipelined, so
//! results arrive while later changes are still being sent.
//!
//! Each change carries the entry that it expects in the sandbox. On a mismatch nothing is changed,
//! and the path is retried in the next round.

mod uploader;

use std::collections::BTreeMap;
use std::sync::mpsc;

use towline_filesync::decide::Side;
use towline_filesync::direction::SyncDirection;
use towline_filesync::reconcile::groups::group_of;
use towline_filesync::reconcile::{Step, below};
use towline_filesync::tree::Scan;
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{Entry, Kind, TreePath, guard};
use towline_proto::v1;

use crate::engine::Engine;
use crate::error::protocol_error;
use crate::error::{SyncError, printable};
use crate::folder::content_id;
use crate::ledger::Gap;
use crate::plan::deletions::is_working_file;
use crate::transfer::dedup::{Files, FrameSink};
use crate::transfer::digests::DigestCache;
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::progress::TransferProgress;
use crate::transfer::read_ahead::read_ahead;
use uploader::Uploader;

/// A smaller batch is not worth loading the cache of digests.
const CACHED_BATCH_BYTES_MIN: u64 = 4 << 20;

/// One change for the sandbox.
#[derive(Debug, Clone)]
struct Job {
    path: TreePath,
    expected: Option<Entry>,
    kind: JobKind,
    /// The number of consecutive jobs in its group; 0 if it is in none.
    group_size: usize,
}

#[derive(Debug, Clone)]
enum JobKind {
    Remove,
    /// The laptop's version, with this mode.
    Put(Entry, u32),
    /// Mode and time of the laptop's version.
    Set(Entry, u32),
}

impl Job {
    /// Returns the number of bytes to transfer.
    fn bytes(&self) -> u64 {
        match &self.kind {
            JobKind::Put(local, _) => local.stamp.size,
            JobKind::Remove | JobKind::Set(..) => 0,
        }
    }
}

/// A record of a sent item. Results arrive in the same order.
#[derive(Debug)]
enum Sent {
    /// A change, and the local version that was uploaded.
    Job(Box<(Job, Option<Entry>)>),
    /// The local file vanished or kept changing; no result follows.
    Raced(TreePath),
    /// The local file is unreadable; no result follows.
    Failed(TreePath, String),
    /// An offer to the node's chunk store.
    Offer,
}

impl Engine {
    /// Applies all steps that change the sandbox.
    pub(crate) fn upload(
        &mut self,
        steps: &BTreeMap<TreePath, Step>,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let mut jobs = self.jobs(steps, local);
        if !self.remote.features.keeps_ignored {
            jobs.retain(|job| !self.keep_for_older_guest(job));
        }
        if jobs.is_empty() {
            return Ok(());
        }

        self.unflushed.is_remote = true;
        let bytes = jobs.iter().map(Job::bytes).fold(0, u64::saturating_add);
        let progress_meter = TransferProgress::new(&self.progress, jobs.len(), bytes);

        // The sandbox discards its partial files after this batch.
        let prefixes = std::mem::take(&mut self.remote.parts);
        let root =
            self.folder.root.try_clone().map_err(SyncError::local("open the folder again"))?;
        let (sent_tx, sent) = mpsc::channel();

        let answers = incoming.begin_offers();
        // File systems without modes, such as FAT, also lack the change times that validate a digest.
        let uses_cache = answers.is_some()
            && bytes >= CACHED_BATCH_BYTES_MIN
            && self.folder.root.features().has_modes;
        let digests =
            if uses_cache { Some(DigestCache::load(self.ledger.shared_directory())) } else { None };
        let files = Files { root: &root, digests: digests.as_ref() };

        let uploader = Uploader::new(
            FrameSink::new(files, out.clone(), answers),
            prefixes,
            sent_tx,
            progress_meter,
            self.ledger.journal(),
        );
        let is_atomic = self.databases.is_supported;
        let jobs = &jobs[..];

        // One thread sends the changes while this one records their results.
        std::thread::scope(|scope| {
            let sending = scope.spawn(move || {
                // Reading and hashing run beside the compression, which is the slowest stage.
                let preloaded = read_ahead(scope, jobs.iter().map(move |job| job.preload(files)));
                uploader.send_all(jobs, preloaded, is_atomic)
            });
            let results = self.take_results(sent, incoming);

            // Closing this channel and `sent` stops the sending thread.
            incoming.end_offers();
            results?;
            match sending.join() {
                Ok(sent) => sent,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })?;

        if let Some(digests) = digests
            && let Err(error) = digests.save(&local.entries)
        {
            tracing::debug!(%error, "could not save the folder's digests");
        }
        Ok(())
    }

    /// Leaves out the removal of a directory with ignored files, which an older guest agent would
    /// delete with it. Returns whether the job is such a removal.
    fn keep_for_older_guest(&mut self, job: &Job) -> bool {
        let mut ignored = self.remote.ignored.iter().flatten();
        let has_ignored_files = matches!(job.kind, JobKind::Remove)
            && ignored.any(|path| path.is_below(&job.path))
            && !self.folder.git.dependencies.uploaded.contains(&job.path);
        if has_ignored_files {
            self.ledger.drop_base(&job.path, Gap::KeptForIgnored, None);
        }
        has_ignored_files
    }

    fn take_results(
        &mut self,
        sent: mpsc::Receiver<Sent>,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let page = Vec::new().into_iter();
        let mut answers = Results { incoming, page, offers: 0, ended: false };
        for sent in sent {
            self.take_result(sent, &mut answers)?;

            // The next page of results may arrive only after a large file, so commit what is known now.
            if answers.page.len() == 0 {
                self.ledger.commit()?;
            }
        }
        if self.remote.features.is_live { answers.end() } else { Ok(()) }
    }

    /// Returns the jobs in order: deletions bottom-up, the rest top-down, then git refs and groups.
    fn jobs(&self, steps: &BTreeMap<TreePath, Step>, local: &Scan) -> Vec<Job> {
        let mut removals = Vec::new();
        let mut puts = Vec::new();
        let mut groups: BTreeMap<TreePath, Vec<Job>> = BTreeMap::new();
        for (path, step) in steps {
            let local_entry = local.entries.get(path);
            let remote = self.ledger.guest().get(path);
            let kind = match (step, local_entry) {
                (Step::RemoveGuest, _) => JobKind::Remove,
                (Step::Conflict, _) if !self.is_conflict_saved(path) => continue,
                (Step::Conflict, None) => JobKind::Remove,
                (Step::Conflict, Some(local_entry)) => {
                    JobKind::Put(local_entry.clone(), local_entry.mode)
                }
                (Step::ToGuest(mode), Some(local_entry)) => {
                    JobKind::Put(local_entry.clone(), *mode)
                }
                (Step::ToLaptop(mode), _) => match self.pending.own_modes.get(path) {
                    Some(local_entry)
                        if local.ways.of(path, false) != Some(SyncDirection::Down) =>
                    {
                        JobKind::Set(local_entry.clone(), *mode)
                    }
                    _ => continue,
                },
                (Step::Mode(mode), Some(local_entry))
                    if remote.is_some_and(|remote| remote.mode != *mode) =>
                {
                    JobKind::Set(self.with_known_content(path, local_entry), *mode)
                }
                (Step::Adopt, Some(local_entry))
                    if remote
                        .is_some_and(|remote| self.touched_locally(path, local_entry, remote))
                        && local.ways.of(path, false) != Some(SyncDirection::Down) =>
                {
                    JobKind::Set(
                        self.with_known_content(path, local_entry),
                        remote.map_or(local_entry.mode, |remote| remote.mode),
                    )
                }
                _ => continue,
            };

            let is_removal = matches!(kind, JobKind::Remove);
            let job = Job { path: path.clone(), expected: remote.cloned(), kind, group_size: 0 };
            let database = if self.databases.moves(path) { Some(group_of(path)) } else { None };
            match database
                .as_ref()
                .and_then(|database| self.databases.transfers.get_key_value(database))
            {
                // The sandbox's files must stay until their conflict copies are saved.
                Some((_, transfer)) if !transfer.conflict_copies.is_empty() => {}
                Some((database, transfer))
                    if transfer.from == Side::Laptop
                        && (!is_removal || local.entries.contains_key(database)) =>
                {
                    groups.entry(database.clone()).or_default().push(job);
                }
                _ if is_removal => removals.push(job),
                _ => puts.push(job),
            }
        }

        // Children are removed before their directory, and git's refs arrive after its objects.
        removals.reverse();
        puts.sort_by_key(|job| guard::is_reference(&job.path));
        let mut jobs = removals;
        jobs.extend(puts);
        for (database, group) in groups {
            jobs.extend(self.group_jobs(&database, group, local));
        }
        jobs
    }

    /// Completes a group's jobs with one for each unchanged member, so that the guest checks that file's
    /// version too. The removals of old sidecar files are sorted first.
    fn group_jobs(&self, database: &TreePath, mut jobs: Vec<Job>, local: &Scan) -> Vec<Job> {
        for path in self
            .databases
            .transfers
            .get(database)
            .into_iter()
            .flat_map(|transfer| &transfer.members)
        {
            if let (Some(local_entry), Some(remote)) =
                (local.entries.get(path), self.ledger.guest().get(path))
                && jobs.iter().all(|job| job.path != *path)
            {
                let kind = JobKind::Set(self.with_known_content(path, local_entry), remote.mode);
                let expected = Some(remote.clone());
                jobs.push(Job { path: path.clone(), expected, kind, group_size: 0 });
            }
        }

        jobs.sort_by_key(|job| (!matches!(job.kind, JobKind::Remove), job.path.clone()));
        let group_size = jobs.len();
        jobs.into_iter().map(|job| Job { group_size, ..job }).collect()
    }

    /// Returns whether the conflict copy of a path is saved, which must precede replacing the
    /// sandbox's version.
    pub(in crate::engine) fn is_conflict_saved(&self, path: &TreePath) -> bool {
        let is_file = self.ledger.guest().get(path).is_some_and(|remote| remote.kind == Kind::File);
        if self.pending.failed_locally.contains(path) {
            return false;
        }
        !is_file
            || (self.report.conflicts.iter().any(|(other, _)| other == path)
                && !self.pending.raced.contains(path))
    }

    /// Returns the local entry of a file on which both sides agree, with its hash if known.
    fn with_known_content(&self, path: &TreePath, local: &Entry) -> Entry {
        let base_content = self.ledger.bases().get(path).and_then(|base| base.laptop().content());
        local.clone().with_content(local.content().or(base_content))
    }

    /// Returns whether only the local side has changed the modification time of a file.
    fn touched_locally(&self, path: &TreePath, local: &Entry, remote: &Entry) -> bool {
        // Git depends on the modification time of its index.
        local.kind == Kind::File
            && !self.has_time_of(local, remote)
            && !self.changed_remotely(path)
            && !guard::goes_up_only(path)
    }

    fn take_result(&mut self, sent: Sent, answers: &mut Results<'_>) -> Result<(), SyncError> {
        let (job, laptop) = match sent {
            Sent::Raced(path) => {
                self.pending.raced.insert(path);
                return Ok(());
            }
            Sent::Failed(path, message) => {
                self.fail_upload(path, message);
                return Ok(());
            }
            Sent::Offer => {
                answers.offers += 1;
                return answers.incoming.until_answered(answers.offers);
            }
            Sent::Job(sent) => *sent,
        };

        let path = &job.path;
        let result = answers.next(path)?;
        if result.outcome == v1::FilesOutcome::Done {
            self.answered(path, result.entry.as_ref(), answers.incoming);
            if result.message == wire::BROKE_HARD_LINK && guard::vcs::split(path).is_none() {
                self.report.unlinked.push((path.clone(), Side::Guest));
            }
        }

        match (result.outcome, laptop) {
            (v1::FilesOutcome::Done, None) => {
                self.ledger.set_guest(path.clone(), None);
                self.ledger.remove_base(path);
                self.report.removed_there += 1;
            }
            (v1::FilesOutcome::Done, Some(laptop)) => {
                self.record_upload(&job, laptop, result.entry)?;
            }
            (v1::FilesOutcome::NotEmpty, Some(_)) if self.has_only_ignored_files(path) => {
                let why = "a directory with ignored files exists at this path in the sandbox; \
                           move or remove it there";
                self.fail_upload(path.clone(), why.to_owned());
            }
            (v1::FilesOutcome::NotEmpty, None) => {
                // The directory may have new files, which the next listing shows. If it is refused
                // a second time, it has files that are never listed, and it stays for them.
                if self.ledger.gap(path) != Some(Gap::KeptForIgnored) {
                    self.pending.raced.insert(path.clone());
                }
                self.ledger.drop_base(path, Gap::KeptForIgnored, None);
            }
            (v1::FilesOutcome::Changed | v1::FilesOutcome::NotEmpty, _) => {
                self.pending.raced.insert(path.clone());
                // The sandbox has an entry that its listing lacks. It is either new or ignored there.
                if let (None, Some(remote)) = (&job.expected, result.entry) {
                    self.unlisted.remote.entry(path.clone()).or_insert((remote.stamp, 0));
                }
            }
            (v1::FilesOutcome::Failed, _) => {
                self.fail_upload(path.clone(), format!("in the sandbox: {}", result.message));
            }
            (v1::FilesOutcome::Unspecified, _) => {
                return Err(protocol_error("a result has no outcome"));
            }
        }
        Ok(())
    }

    /// Reports a failed upload. The next barrier tries it again.
    fn fail_upload(&mut self, path: TreePath, why: String) {
        let local = self.folder.root.stat(&path).ok().flatten();
        if local.is_some() && self.ledger.gap(&path) != Some(Gap::KeptForIgnored) {
            self.ledger.note_gap(&path, Gap::UploadFailed, local);
        }
        self.report.failed.push((path, why));
    }

    /// Returns whether a directory in the sandbox is known to have nothing but ignored files.
    fn has_only_ignored_files(&self, directory: &TreePath) -> bool {
        let guest = self.ledger.guest();
        let mut inside = below(guest, directory).peekable();
        if inside.peek().is_none() {
            return guest.get(directory).is_some_and(|remote| remote.only_ignored);
        }
        inside.all(|path| self.ledger.gap(path) == Some(Gap::KeptForIgnored))
    }

    /// Sets the hash of a git index to that of its staged content, so only staging counts as a
    /// change.
    fn as_staged(&self, path: &TreePath, laptop: Entry) -> Entry {
        if !guard::goes_up_only(path) {
            return laptop;
        }
        let content = content_id(&self.folder.root, path);
        // The hash must be of the version that was uploaded.
        if self.folder.root.is_unchanged(path, &laptop) {
            laptop.with_content(content)
        } else {
            laptop
        }
    }

    /// Returns whether an upload adds a working file to those that the deletion guard protects.
    ///
    /// The guard subtracts these from its count of working files. If the objects of a local commit were
    /// among them, the folder would seem too small to be guarded.
    fn is_new_work(&self, path: &TreePath, laptop: &Entry) -> bool {
        laptop.kind != Kind::Directory
            && is_working_file(path)
            && !self.ledger.bases().contains_key(path)
            && !self.folder.git.dependencies.uploaded.contains(path)
    }

    fn record_upload(
        &mut self,
        job: &Job,
        laptop: Entry,
        remote: Option<Entry>,
    ) -> Result<(), SyncError> {
        let remote = remote.ok_or_else(|| protocol_error("a successful put returned no entry"))?;
        let mut base = remote.clone();
        let is_as_sent = remote.kind == laptop.kind
            && (remote.kind != Kind::File
                || (remote.stamp.size == laptop.stamp.size
                    && remote.stamp.mtime_ns == laptop.stamp.mtime_ns));
        if !is_as_sent {
            // A process in the sandbox changed it again, so the stamp is not of the uploaded
            // version.
            base.stamp = towline_filesync::Stamp::default();
        }

        if matches!(job.kind, JobKind::Put(..)) {
            self.report.went_up += 1;
            self.report.bytes += laptop.stamp.size;
            if self.is_new_work(&job.path, &laptop) {
                self.ledger.deletions_mut().files_added += 1;
            }
        }

        let mut laptop = self.as_staged(&job.path, laptop);
        if let JobKind::Put(listed, mode) = &job.kind {
            if laptop.mode != *mode && self.folder.root.features().has_modes {
                // The laptop gets the sandbox's mode in the next round.
                self.pending.raced.insert(job.path.clone());
            }
            // Record the mode that the plan used, which shows which side changed it.
            laptop.mode = listed.mode;
        }

        self.record_agreement(&job.path, laptop, base);
        // The base has an empty stamp, but the sandbox's tree must have the real one.
        if !is_as_sent {
            self.ledger.set_guest(job.path.clone(), Some(remote.with_content(None)));
        }
        Ok(())
    }
}

/// The stream of results, in the order of the ops.
struct Results<'a> {
    incoming: &'a mut Receiver,
    page: std::vec::IntoIter<v1::FilesResult>,
    /// The number of offers made to the node so far.
    offers: u64,
    ended: bool,
}

/// A validated result.
struct Answer {
    outcome: v1::FilesOutcome,
    entry: Option<Entry>,
    message: String,
}

impl Results<'_> {
    fn turn_page(&mut self) -> Result<(), SyncError> {
        let page: v1::FilesResults =
            self.incoming.expect(FilesKind::Results, "waiting for its results")?;
        if page.results.is_empty() && !page.last {
            return Err(protocol_error("empty page"));
        }
        self.ended |= page.last;
        self.page = page.results.into_iter();
        Ok(())
    }

    /// Waits for the last page, after which the sandbox has removed its stage.
    fn end(&mut self) -> Result<(), SyncError> {
        while !self.ended {
            self.turn_page()?;
        }
        Ok(())
    }

    fn next(&mut self, requested: &TreePath) -> Result<Answer, SyncError> {
        let result = loop {
            if let Some(result) = self.page.next() {
                break result;
            }
            if self.ended {
                return Err(protocol_error("too few results"));
            }
            self.turn_page()?;
        };

        let outcome = result.outcome();
        let entry = result.entry.ok_or_else(|| protocol_error("a result has no entry"))?;
        let (path, entry) = wire::entries(vec![entry])?.remove(0);
        if path != *requested {
            return Err(protocol_error("a result is for the wrong path"));
        }
        Ok(Answer { outcome, entry, message: printable(&result.message) })
    }
}

//! Downloads large files in the background, so that they delay no command that does not need them.
//!
//! A round takes such a file out of its plan and starts the download. A later round puts the file in
//! place, also if the sandbox has a newer version by then. A barrier that needs the file stops the
//! download, and resumes it on the session's own stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Parts, Scan};
use towline_filesync::{BLOCK, Kind, TreePath, guard};

use super::Engine;
use crate::error::SyncError;
use crate::plan::{RoundMode, Steps};
use crate::request::Awaited;
use crate::transfer::background::{BackgroundDownload, Outcome, StreamSource};
use crate::transfer::fetch::{Fetched, FileRequest, LazyStage};
use crate::transfer::link::Receiver;

/// The size from which a file counts as large.
const LARGE_BYTES: u64 = 4 << 20;

/// The size from which a local version is worth describing to the guest.
const BASIS_BYTES_MIN: u64 = 4 * BLOCK as u64;

/// Minimum pause between two downloads of one file. The guest may have to copy the whole file for each
/// of them, in order to send a version that does not change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// After this many broken streams in a row, large files use the session's stream like any other.
const BROKEN_STREAMS_MAX: u32 = 3;

/// The state of the background downloads. One runs at a time.
#[derive(Default)]
pub(crate) struct LargeFiles {
    /// `None` if the session opens no further streams.
    pub(crate) streams: Option<StreamSource>,
    /// The files that the current barrier waits for.
    pub(super) awaited: Awaited,
    /// The files that wait for their download, each with the earliest time of its next attempt.
    pending: BTreeMap<TreePath, Instant>,
    running: Option<BackgroundDownload>,
    /// The file that this round puts in place, with its stage.
    pub(super) arrived: Option<(TreePath, Fetched, LazyStage)>,
    /// The files of any size that have changed while they were downloaded.
    pub(super) overtaken: BTreeSet<TreePath>,
    /// The partial file of a download whose stream broke.
    parts: Parts,
    broken_streams: u32,
}

impl LargeFiles {
    /// Returns whether a file waits for its download, so that rounds must continue.
    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn pending_paths(&self) -> Vec<TreePath> {
        self.pending.keys().cloned().collect()
    }

    /// Gives further streams another chance, because the sandbox is reachable again.
    pub(super) fn begin_stream(&mut self) {
        self.broken_streams = 0;
    }

    /// Drops everything that came from a guest which has since restarted or been replaced.
    pub(super) fn forget(&mut self) {
        *self = Self { streams: self.streams.take(), ..Self::default() };
    }

    /// Takes the end of the running download, if it has ended.
    fn collect(&mut self) {
        let Some(outcome) = self.running.as_ref().and_then(BackgroundDownload::poll) else {
            return;
        };
        let Some(download) = self.running.take() else { return };
        self.broken_streams =
            if matches!(outcome, Outcome::Broken(_)) { self.broken_streams + 1 } else { 0 };
        self.pending.insert(download.path.clone(), Instant::now() + RETRY_INTERVAL);
        self.take_outcome(download.path.clone(), outcome);
    }

    /// Stops the running download, and keeps what has arrived.
    fn stop(&mut self) {
        if let Some(download) = self.running.take() {
            self.take_outcome(download.path.clone(), download.stop());
        }
    }

    fn take_outcome(&mut self, path: TreePath, outcome: Outcome) {
        match outcome {
            Outcome::Answered(fetched, _) if matches!(*fetched, Fetched::Changed) => {
                self.overtaken.insert(path);
            }
            Outcome::Answered(fetched, stage) => self.arrived = Some((path, *fetched, stage)),
            Outcome::Broken(parts) => self.parts = parts,
        }
    }

    /// Returns the file whose turn it is: the one that has been due for the longest time.
    fn next_due(&self) -> Option<TreePath> {
        let (path, due) = self.pending.iter().min_by_key(|(_, due)| **due)?;
        if *due <= Instant::now() { Some(path.clone()) } else { None }
    }
}

impl Engine {
    /// Takes the large downloads that nobody waits for out of a plan, and starts the next of them.
    pub(super) fn plan_large_files(
        &mut self,
        steps: &mut Steps,
        mode: RoundMode,
        local: &Scan,
        incoming: &Receiver,
    ) -> Result<(), SyncError> {
        self.large_files.arrived = None;
        self.large_files.collect();
        let in_background = self.background_paths(steps, mode, local);
        let files = &mut self.large_files;

        // Stop the running download if this round needs its file at once, or no longer needs it. A live
        // round without a step for the file proves neither, because it may have caught a save midway.
        if let Some(running) = &files.running
            && !in_background.contains(&running.path)
            && (mode != RoundMode::Live || steps.contains_key(&running.path))
        {
            files.stop();
        }

        // With no background download left, the session's own stream resumes the partial file.
        if in_background.is_empty() && !files.parts.to_wire().is_empty() {
            self.downloads.parts = std::mem::take(&mut files.parts);
        }

        files.arrived.take_if(|(path, ..)| !matches!(steps.get(path), Some(Step::ToLaptop(_))));
        files
            .overtaken
            .retain(|path| steps.contains_key(path) || self.pending.deferred.contains(path));

        // The file that has arrived keeps its step. It is pending again if it has changed since.
        let now = Instant::now();
        files.pending.retain(|path, _| in_background.contains(path));
        for path in in_background {
            files.pending.entry(path.clone()).or_insert(now);
            if files.arrived.as_ref().is_none_or(|(arrived, ..)| *arrived != path) {
                steps.remove(&path);
                self.pending.deferred.insert(path);
            }
        }

        self.start_next_download(local, incoming)
    }

    /// Returns the plan's downloads that are to run in the background.
    fn background_paths(&self, steps: &Steps, mode: RoundMode, local: &Scan) -> BTreeSet<TreePath> {
        let files = &self.large_files;
        let mut paths = BTreeSet::new();
        let is_possible = self.remote.features.sends_deltas
            && files.streams.is_some()
            && files.broken_streams < BROKEN_STREAMS_MAX;
        if !is_possible {
            return paths;
        }

        for (path, _) in steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_))) {
            let Some(remote) = self.ledger.guest().get(path) else { continue };
            // A large file is short for a while when it is saved again.
            let local_size = local.entries.get(path).map_or(0, |entry| entry.stamp.size);
            let is_large =
                remote.kind == Kind::File && remote.stamp.size.max(local_size) >= LARGE_BYTES;

            // Repositories and databases need their files in a certain order.
            if is_large
                && !(mode.is_barrier() && files.awaited.includes(path))
                && guard::git_directory(path).is_none()
                && !self.databases.moves(path)
            {
                paths.insert(path.clone());
            }
        }
        paths
    }

    fn start_next_download(&mut self, local: &Scan, incoming: &Receiver) -> Result<(), SyncError> {
        let files = &self.large_files;
        let (None, Some(path), Some(streams)) = (&files.running, files.next_due(), &files.streams)
        else {
            return Ok(());
        };

        // Nobody waits for this download, so it can afford to wait for a save to end. Only a file
        // that has grown, such as a log, may never be closed.
        let mut request = self.file_request(&path, local);
        request.only_closed =
            local.entries.get(&path).is_some_and(|entry| request.size <= entry.stamp.size);

        let streams = streams.clone();
        let root =
            self.folder.root.try_clone().map_err(SyncError::local("open the folder again"))?;
        let parts = std::mem::take(&mut self.large_files.parts);
        let download = BackgroundDownload::start(request, root, parts, &streams, incoming.waker());
        self.large_files.running = Some(download);
        Ok(())
    }

    /// Records that a background download has been put in place, or has failed to be.
    pub(super) fn end_background_download(&mut self, path: &TreePath, is_outdated: bool) {
        if !is_outdated {
            self.large_files.pending.remove(path);
        } else if self.large_files.pending.contains_key(path) {
            self.pending.deferred.insert(path.clone());
        } else {
            // A barrier waits for the newer version.
            self.pending.raced.insert(path.clone());
        }
    }

    /// Returns the request for a file that is to replace the local one.
    pub(super) fn file_request(&self, path: &TreePath, local: &Scan) -> FileRequest {
        let size = self.ledger.guest().get(path).map_or(0, |remote| remote.stamp.size);
        let mut request = FileRequest::plain(path.clone(), size);
        if !self.remote.features.sends_deltas {
            return request;
        }

        // The sandbox learns the digests only of a file that it has had itself.
        let local_size = local.entries.get(path).map_or(0, |entry| entry.stamp.size);
        request.has_basis =
            size.min(local_size) >= BASIS_BYTES_MIN && self.ledger.bases().contains_key(path);
        request.from_copy = size > BLOCK as u64 && self.large_files.overtaken.contains(path);

        // A large file that has shrunk and is still open is in the middle of a save.
        request.only_closed = local_size >= LARGE_BYTES && size < local_size;
        request
    }
}

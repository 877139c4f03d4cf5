//! The receiving end of an incremental copy.

use std::collections::VecDeque;
use std::io;

use rustix::fs::{self as sys, AtFlags, FileType, Mode};
use towline_proto::v1::copy_step::Step;
use towline_proto::v1::{self, CopyIndexes, CopyReport};

use super::channel::{Channel, decode_entry, decode_file, unexpected, violation};
use super::incoming::{Answer, LARGE_FILE_BYTES, ListedFile, Request, Version};
use super::{REQUEST_SIGNATURE_BYTES, add_path};
use crate::copy::target::{CopyWriter, refused};
use crate::copy::{CopyError, Destination, ENTRIES_MAX, at};
use crate::entry::{Entry, Kind};
use crate::path::TreePath;
use crate::restrictions::Restrictions;
use crate::tree::{Basis, Outcome, PartialFiles, Root, read_blocks};

/// Maximum number of files with a basis in one request. Each keeps up to two descriptors open.
const BASES_MAX: usize = 32;

/// Receives a copy, without the paths that `rules` protect.
///
/// It succeeds even if it has kept some old files, which the report lists.
pub fn receive(
    place: &Destination,
    rules: &Restrictions,
    channel: Channel<'_>,
) -> Result<CopyReport, CopyError> {
    let mut receiver = Receiver {
        root: &place.root,
        channel,
        target: CopyWriter::open(place, None, rules)?,
        partial_files: PartialFiles::of(&place.root),
        report: CopyReport::default(),
        listed_count: 0,
        last_name: None,
    };

    let result = receiver.receive_listings();

    // Clean up, and set the modes and times of directories, even after an error.
    receiver.partial_files.remove_stale();
    let finish_result = receiver.target.finish();

    result.and(finish_result).map(|()| receiver.report)
}

struct Receiver<'a, 'c> {
    root: &'a Root,
    channel: Channel<'c>,
    target: CopyWriter<'a>,
    partial_files: PartialFiles<'a>,
    report: CopyReport,
    listed_count: u64,
    last_name: Option<TreePath>,
}

impl Receiver<'_, '_> {
    fn receive_listings(&mut self) -> Result<(), CopyError> {
        loop {
            let Step::Listing(listing) = self.channel.receive()? else { return Err(unexpected()) };
            if listing.entries.is_empty() && !listing.last {
                return Err(violation("a listing is empty"));
            }

            let files = self.create_structure(listing.entries)?;
            let changed_files = self.skip_unchanged(files)?;

            // The second attempt has no basis, so nothing on this side can spoil it.
            let damaged_files = self.fetch(changed_files, true)?;
            if let Some(file) = self.fetch(damaged_files, false)?.first() {
                return Err(refused(file.name.as_bytes(), "does not match its hash"));
            }

            self.channel.send(Step::ListingDone(true))?;
            if listing.last {
                self.report.skipped = self.report.skipped.saturating_add(listing.skipped);
                return self.channel.flush();
            }
        }
    }

    /// Creates the directories and symlinks of a listing, and returns its files.
    fn create_structure(&mut self, entries: Vec<v1::Entry>) -> Result<Vec<ListedFile>, CopyError> {
        let mut files = Vec::new();

        for (index, message) in (0..).zip(entries) {
            let (name, entry) = decode_entry(message)?;
            let Some(path) = self.admit(&name, entry.kind)? else {
                self.report.skipped += 1;
                continue;
            };

            match entry.kind {
                Kind::File => files.push(ListedFile { index, name, path, size: entry.stamp.size }),
                Kind::Directory => {
                    let mtime_ns = entry.stamp.mtime_ns;
                    self.target.directory(&path, name.as_bytes(), entry.mode, mtime_ns)?;
                    self.report.files += 1;
                }
                Kind::Symlink => {
                    self.target.symlink(&path, name.as_bytes(), entry.target())?;
                    self.report.files += 1;
                }
            }
        }
        Ok(files)
    }

    /// Checks a listed entry. Returns its path in the destination, or `None` if that is protected.
    fn admit(&mut self, name: &TreePath, kind: Kind) -> Result<Option<TreePath>, CopyError> {
        self.listed_count += 1;
        if self.listed_count > ENTRIES_MAX {
            let why = format!("exceeds the limit of {ENTRIES_MAX} entries");
            return Err(refused(name.as_bytes(), why));
        }

        // The sender learns whether a hash matches the local file. If it could list a path many
        // times, it could try out the content of a small file.
        if self.last_name.as_ref().is_some_and(|last_name| name <= last_name) {
            return Err(refused(name.as_bytes(), "is repeated or out of order"));
        }
        self.last_name = Some(name.clone());

        let path = self.target.path(name.as_bytes())?.ok_or_else(unexpected)?;
        if self.target.is_protected(&path, kind == Kind::Symlink) {
            return Ok(None);
        }
        if kind != Kind::Directory {
            self.target.check_non_directory(&path, name.as_bytes())?;
        }
        Ok(Some(path))
    }

    /// Finishes the files whose content the destination already has, and returns the others.
    fn skip_unchanged(&mut self, files: Vec<ListedFile>) -> Result<Vec<ListedFile>, CopyError> {
        let (candidates, mut changed_files): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|file| self.may_stay(file).unwrap_or(false));
        if candidates.is_empty() {
            return Ok(changed_files);
        }

        let indexes = candidates.iter().map(|file| file.index).collect();
        self.channel.send(Step::WantHashes(CopyIndexes { indexes }))?;
        self.channel.flush()?;

        // Hash all local files before reading an answer, so that both ends work at the same time.
        let local_entries: Vec<_> = candidates.iter().map(|file| self.hash(&file.path)).collect();

        for (file, local) in candidates.into_iter().zip(local_entries) {
            let Step::Hash(message) = self.channel.receive()? else { return Err(unexpected()) };
            let remote = decode_file(message, &file.name)?;

            if local.is_some_and(|local| self.adopt(&file.path, &local, &remote)) {
                self.count_file(&file, file.size, file.size);
            } else {
                changed_files.push(file);
            }
        }
        Ok(changed_files)
    }

    /// Returns whether the local file can stand in for a listed one, provided that their content is
    /// equal.
    ///
    /// A copied file belongs to the current user and has no set-user-id bit. It also has no other
    /// name, through which a new mode would reach outside the destination.
    fn may_stay(&self, file: &ListedFile) -> io::Result<bool> {
        let parent = self.root.parent(&file.path)?;
        let stat = sys::statat(&parent, file.path.name(), AtFlags::SYMLINK_NOFOLLOW)?;

        Ok(FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
            && u64::try_from(stat.st_size) == Ok(file.size)
            && stat.st_uid == rustix::process::geteuid().as_raw()
            && !Mode::from_raw_mode(stat.st_mode).intersects(Mode::SUID | Mode::SGID)
            && stat.st_nlink == 1)
    }

    /// Returns the entry of a local file with its hash, unless it is unreadable or changing.
    fn hash(&self, path: &TreePath) -> Option<Entry> {
        let read = read_blocks(self.root, path, |_, _, _| Ok(())).ok()?;
        if read.changed { None } else { Some(read.entry) }
    }

    /// Gives a local file the sender's mode and time if it has the sender's content. Returns whether
    /// it is now a copy of the sender's file.
    fn adopt(&mut self, path: &TreePath, local: &Entry, remote: &Entry) -> bool {
        if remote.content().is_none() || remote.content() != local.content() {
            return false;
        }
        if (local.mode, local.stamp.mtime_ns) == (remote.mode, remote.stamp.mtime_ns) {
            return self.root.is_unchanged(path, local);
        }

        let outcome = self.target.stage.set(path, remote.mode, remote.stamp.mtime_ns, local);
        matches!(outcome, Ok(Outcome::Done(_)))
    }

    /// Requests and receives files. Returns those that have arrived damaged.
    fn fetch(
        &mut self,
        files: Vec<ListedFile>,
        reuses_blocks: bool,
    ) -> Result<Vec<ListedFile>, CopyError> {
        let mut waiting_files = VecDeque::from(files);
        let mut damaged_files = Vec::new();

        while !waiting_files.is_empty() {
            for request in self.send_requests(&mut waiting_files, reuses_blocks)? {
                match request.receive(&mut self.channel, &mut self.target, &self.partial_files)? {
                    Answer::Arrived { version, is_complete } => {
                        self.place(&request.file, *version, is_complete)?;
                    }
                    Answer::Damaged => damaged_files.push(request.file),
                    Answer::Gone => {
                        self.partial_files.remove(&request.file.path);
                        add_path(&mut self.report.vanished, request.file.name.as_bytes());
                    }
                }
            }
        }
        Ok(damaged_files)
    }

    /// Asks for as many of the waiting files as fit into one request.
    fn send_requests(
        &mut self,
        waiting_files: &mut VecDeque<ListedFile>,
        reuses_blocks: bool,
    ) -> Result<Vec<Request>, CopyError> {
        let mut requests = Vec::new();
        let mut bases = 0;
        let mut signature_bytes = 0;

        while bases < BASES_MAX
            && signature_bytes < REQUEST_SIGNATURE_BYTES
            && let Some(file) = waiting_files.pop_front()
        {
            let mut request = Request { file, basis: Basis::default(), resumed_bytes: 0 };
            if reuses_blocks && request.file.size >= LARGE_FILE_BYTES {
                self.find_basis(&mut request);
                bases += usize::from(request.basis.covered_bytes() > 0);
            }

            self.channel.send(Step::WantFile(request.file.index))?;
            for page in request.basis.signature().pages() {
                signature_bytes += page.len();
                self.channel.send(Step::Signature(page.to_vec()))?;
            }
            requests.push(request);
        }

        self.channel.send(Step::SendFiles(true))?;
        Ok(requests)
    }

    /// Gives a request the blocks of an interrupted copy, and after them those of the old file.
    fn find_basis(&self, request: &mut Request) {
        let ListedFile { path, size, .. } = &request.file;

        // A partial file must not take up the room that the whole file needs.
        if self.root.free_bytes().is_ok_and(|free| free < *size) {
            self.partial_files.remove(path);
        }
        self.partial_files.add_to(&mut request.basis, path);
        request.resumed_bytes = request.basis.covered_bytes();

        // The old file may be missing or unreadable, and then has nothing to offer.
        let _ = request.basis.add(self.root, path);
        if request.basis.covered_bytes() == 0 {
            request.basis = Basis::default();
        }
    }

    /// Moves a received file into place, unless it is incomplete and would destroy another version.
    fn place(
        &mut self,
        file: &ListedFile,
        version: Version,
        is_complete: bool,
    ) -> Result<(), CopyError> {
        let name = file.name.as_bytes();

        if !is_complete {
            // A log is never complete, but its new version loses nothing of the old one.
            let is_harmless = !self.root.exists(&file.path).map_err(at(name))?
                || self.target.stage.continues(&version.file, &file.path).unwrap_or(false);
            if !is_harmless {
                self.partial_files.remove(&file.path);
                self.target.stage.discard(version.file);
                add_path(&mut self.report.kept, name);
                return Ok(());
            }
            add_path(&mut self.report.incomplete, name);
        }

        let Entry { mode, stamp, .. } = version.entry;
        self.target.finish_file(&file.path, name, version.file, mode, stamp.mtime_ns)?;
        self.count_file(file, stamp.size, version.reused_bytes);
        Ok(())
    }

    /// Records that the destination has a file, which then needs no partial file any more.
    fn count_file(&mut self, file: &ListedFile, size: u64, reused_bytes: u64) {
        if size.max(file.size) >= LARGE_FILE_BYTES {
            self.partial_files.remove(&file.path);
        }

        self.report.files += 1;
        self.report.bytes = self.report.bytes.saturating_add(size);
        self.report.reused_bytes = self.report.reused_bytes.saturating_add(reused_bytes);
    }
}

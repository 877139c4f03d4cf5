//! The client's view of the sandbox's tree, updated from scans, responses and notifications. All
//! input is bounded here, and content hashes in listings are not trusted.

use towline_filesync::classes::is_never_synced;
use towline_filesync::tree::{ENTRIES_MAX, LISTED_MAX};
use towline_filesync::wire::{self, FilesKind, PAGE_ENTRIES_MAX};
use towline_filesync::{Entry, TreePath};
use towline_proto::v1;

use super::engine::Engine;
use super::link::{Receiver, Sender, SyncError, printable};
use super::lookup::lookup;
use super::trees;
use crate::lookup::Detail;

/// Limits on the bytes and files of pushed content. Anything beyond them is requested later.
const PUSHED_BYTES_MAX: usize = 4 << 20;
const PUSHED_FILES_MAX: usize = 1024;

impl Engine {
    /// Requests all changes since the guest's last report.
    pub(super) fn scan_guest(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let request = v1::FilesScan { known: self.state.head.index.clone(), ..Default::default() };
        self.request_scan(request, out, incoming).map(drop)
    }

    /// Sends a scan request with the current layout, and applies the answer. Returns the guest's
    /// verification, if it sent one.
    pub(super) fn request_scan(
        &mut self,
        request: v1::FilesScan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Option<v1::FilesVerification>, SyncError> {
        (self.progress)("scanning the sandbox's files".to_owned());
        out.send(FilesKind::Scan, &v1::FilesScan { git_layout: self.git.for_scan(), ..request })?;
        let mut all = v1::FilesEntries::default();
        let mut scanned: v1::FilesScanned = loop {
            let frame = incoming.next("waiting for the sandbox's list of files")?;
            if !wire::is(&frame, FilesKind::Entries) {
                break wire::expect(&frame, FilesKind::Scanned, "SCANNED")?;
            }
            let page: v1::FilesEntries = wire::expect(&frame, FilesKind::Entries, "ENTRIES")?;
            self.gather(&mut all, page)?;
        };
        // Buffered notifications predate this scan.
        self.apply_notifications(incoming)?;
        let verification = scanned.verification.take();
        self.take_scan(all, scanned)?;
        self.unlisted.values_mut().for_each(|(_, lists)| *lists += 1);
        self.is_remote_current = true;
        self.groups.is_scanned = true;
        Ok(verification)
    }

    /// Looks up paths that raced, since their cached entries may be wrong.
    pub(super) fn lookup_raced(
        &mut self,
        paths: &[TreePath],
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        lookup(paths, Detail::Metadata, out, incoming, |path, now, incoming| {
            let Some(known) = self.state.guest.get(&path) else { return };
            if !now.as_ref().is_some_and(|now| now.is_version(known)) {
                self.answered(&path, now.as_ref(), incoming);
                self.mark_remote_change(path);
            }
        })
    }

    fn gather(&self, all: &mut v1::FilesEntries, page: v1::FilesEntries) -> Result<(), SyncError> {
        if page.changed.len().max(page.unlisted.len()) > PAGE_ENTRIES_MAX {
            return Err(SyncError::Protocol("a page lists too many paths".to_owned()));
        }
        all.changed.extend(page.changed);
        all.unlisted.extend(page.unlisted);
        let listed = all.changed.len().max(all.unlisted.len()) + self.state.guest.len();
        if listed > 2 * ENTRIES_MAX {
            return Err(SyncError::Protocol("the listing has too many paths".to_owned()));
        }
        let contents = || all.contents.iter().chain(&page.contents);
        let bytes: usize = contents().map(|content| content.inline.len()).sum();
        if bytes <= PUSHED_BYTES_MAX && contents().count() <= PUSHED_FILES_MAX {
            all.contents.extend(page.contents);
        }
        Ok(())
    }

    /// Applies the guest's buffered notifications.
    pub(super) fn apply_notifications(&mut self, incoming: &mut Receiver) -> Result<(), SyncError> {
        let mut all = v1::FilesEntries::default();
        for (answers, news) in incoming.notifications() {
            if let Some(mut entries) = news.entries {
                let is_old = |path: &[Vec<u8>]| {
                    let path = TreePath::from_components(path);
                    path.is_ok_and(|path| self.answered.get(&path).is_some_and(|at| *at > answers))
                };
                entries.changed.retain(|entry| !is_old(&entry.path));
                entries.unlisted.retain(|path| !is_old(&path.path));
                entries.contents.retain(|content| {
                    content.entry.as_ref().is_some_and(|entry| !is_old(&entry.path))
                });
                self.gather(&mut all, entries)?;
            }
            if let Some(scanned) = news.scanned {
                self.take_scan(std::mem::take(&mut all), scanned)?;
            }
        }
        if !incoming.has_notifications() {
            self.answered.clear();
        }
        Ok(())
    }

    /// Records the guest's response for a path, which supersedes earlier notifications.
    pub(super) fn answered(&mut self, path: &TreePath, entry: Option<&Entry>, incoming: &Receiver) {
        match entry {
            Some(entry) => {
                let entry = entry.clone().with_content(None);
                self.state.guest.insert(path.clone(), entry);
            }
            None => self.state.guest.remove(path),
        }
        self.answered.insert(path.clone(), incoming.answers());
    }

    fn take_scan(
        &mut self,
        found: v1::FilesEntries,
        scanned: v1::FilesScanned,
    ) -> Result<(), SyncError> {
        if scanned.complete {
            self.state.guest.clear();
            self.dirty_paths = None;
        }
        for path in found.unlisted {
            let path = TreePath::from_components(&path.path).map_err(wire::WireError::from)?;
            self.state.guest.remove(&path);
            self.mark_remote_change(path);
        }
        for message in found.changed {
            let (path, entry) = Entry::from_wire(message).map_err(wire::WireError::from)?;
            trees::check(&path)?;
            let Some(entry) = entry.filter(|_| !is_never_synced(&path)) else { continue };
            let known = self.state.guest.get(&path);
            if known.is_some_and(|known| {
                entry.is_version(known) && entry.only_ignored == known.only_ignored
            }) {
                continue;
            }
            // Drop the untrusted hash. Contents are hashed on download or looked up explicitly.
            self.state.guest.insert(path.clone(), entry.with_content(None));
            self.mark_remote_change(path);
        }
        for content in found.contents {
            let path = content.entry.as_ref().map(|entry| TreePath::from_components(&entry.path));
            let Some(Ok(path)) = path else { continue };
            if self.pushed_bytes + content.inline.len() <= PUSHED_BYTES_MAX {
                self.pushed_bytes += content.inline.len();
                self.pushed.insert(path, content);
            }
        }
        self.state.head.index = scanned.index;
        self.remote_git_locked = scanned.git_locked;
        self.report.unwatched_there = scanned.unwatched;
        self.report.ignored_count = scanned.ignored;
        self.report.ignored = wire::paths(scanned.ignored_paths)?;
        self.ignored_there.clone_from(&self.report.ignored);
        self.report.hard_linked = wire::paths(scanned.hard_linked)?;
        self.report.special_modes = wire::paths(scanned.special_modes)?;
        self.report.skipped.clear();
        for skipped in scanned.skipped.into_iter().take(LISTED_MAX) {
            let path = wire::paths(vec![v1::FilesPath { path: skipped.path }])?.remove(0);
            self.report.skipped.push((path, printable(&skipped.reason)));
        }
        Ok(())
    }

    fn mark_remote_change(&mut self, path: TreePath) {
        self.pushed.remove(&path);
        if let Some(dirty_paths) = &mut self.dirty_paths {
            dirty_paths.insert(path.clone());
        }
        self.remote_changes.insert(path);
    }
}

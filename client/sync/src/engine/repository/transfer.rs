//! Reads a repository's files from either side into memory, and writes edits to either side. Every
//! write is a compare-and-swap against the version that was read.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use towline_filesync::tree::{Outcome, Scan, Stage, read_small};
use towline_filesync::wire::{self, FilesKind, PAGE_BYTES};
use towline_filesync::{BLOCK, Entry, Kind, Stamp, TreePath, entry};
use towline_proto::v1::{self, files_op::What};
use towline_system::time::unix_time;

use super::find::{Repository, witnesses};
use super::snapshot::{Edit, File, Role, Snapshot};
use super::{Stop, blocked};
use crate::engine::Engine;
use crate::error::protocol_error;
use crate::error::{SyncError, printable};
use crate::transfer::REQUEST_PATHS_MAX;
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::find;

/// Limit on the total size of one side's refs, reflogs, indexes and operation state.
const SNAPSHOT_BYTES_MAX: u64 = 512 << 20;

/// Edits that are sent before their results are awaited.
const EDITS_PER_BATCH: usize = 1024;

impl Engine {
    /// Reads the laptop's side, as the round's scan listed it.
    pub(super) fn read_laptop(
        &self,
        repository: &Repository,
        local: &Scan,
    ) -> Result<Snapshot, Stop> {
        let listed = self.parts_in(repository, &local.entries, local);
        check_size(repository, &listed)?;

        let mut snapshot = Snapshot::default();
        for (inner, entry) in listed {
            let file = self.read_local_file(repository, &inner)?;
            if !file.entry.survived_as(&entry) && !Role::is_touched_by_readers(&inner) {
                return Err(Stop::Raced);
            }
            snapshot.0.insert(inner, file);
        }

        // Git may have packed refs since the scan, which leaves the listing of loose refs incomplete.
        for path in
            witnesses(repository).iter().filter(|path| self.is_part_of(repository, path, local))
        {
            if !is_listed(
                self.folder.root.stat(path).ok().flatten().as_ref(),
                local.entries.get(path),
            ) {
                return Err(Stop::Raced);
            }
        }
        Ok(snapshot)
    }

    pub(super) fn read_local_file(
        &self,
        repository: &Repository,
        inner: &TreePath,
    ) -> Result<File, Stop> {
        let path = repository.folder_path(inner.as_bytes()).ok_or(Stop::Raced)?;
        let entry = self.folder.root.stat(&path).map_err(blocked(&path))?.ok_or(Stop::Raced)?;
        if entry.kind != Kind::File {
            return Ok(File { entry, bytes: Bytes::new() });
        }

        // A change of the file during the read explains a read error too, so it is checked first.
        let read =
            read_small(&self.folder.root, &path, usize::try_from(entry.stamp.size).unwrap_or(0));
        if !self.folder.root.is_unchanged(&path, &entry) {
            return Err(Stop::Raced);
        }
        let bytes = read.map_err(blocked(&path))?.ok_or(Stop::Raced)?;
        Ok(File { entry, bytes: bytes.into() })
    }

    /// Reads the sandbox's side, as it was last listed. Only files that differ from `known` are
    /// fetched.
    pub(super) fn read_guest(
        &mut self,
        repository: &Repository,
        known: &Snapshot,
        local: &Scan,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Snapshot, Stop> {
        let listed = self.parts_in(repository, self.ledger.guest(), local);
        check_size(repository, &listed)?;

        let mut snapshot = Snapshot::default();
        let mut to_fetch = Vec::new();
        for (inner, entry) in listed {
            match known.0.get(&inner).filter(|file| entry.is_version(&file.entry)) {
                Some(file) => {
                    snapshot.0.insert(inner, file.clone());
                }
                None if entry.kind == Kind::Directory => {
                    snapshot.0.insert(inner, File { entry, bytes: Bytes::new() });
                }
                None => to_fetch.extend(
                    repository.folder_path(inner.as_bytes()).map(|path| (inner, path, entry)),
                ),
            }
        }

        // Every response must be read to keep the stream in step, so a failure is returned at the end.
        let mut stop = None;
        for batch in to_fetch.chunks(REQUEST_PATHS_MAX) {
            let paths = batch.iter().map(|(_, path, _)| wire::path(path)).collect();
            out.send(FilesKind::Get, &v1::FilesGet { paths, ..Default::default() })?;
            let mut page = Vec::new().into_iter();
            for (inner, path, listed) in batch {
                match receive_file(path, listed, &mut page, incoming)? {
                    Ok(file) => {
                        self.answered(path, Some(&file.entry), incoming);
                        snapshot.0.insert(inner.clone(), file);
                    }
                    Err(reason) => stop = Some(reason),
                }
            }
        }
        if let Some(stop) = stop {
            return Err(stop);
        }

        // As on the laptop, make sure that git has not packed refs since they were listed.
        if snapshot.differences(known).iter().any(|(_, role)| role.stores_refs()) {
            let mut paths = witnesses(repository);
            paths.retain(|path| self.is_part_of(repository, path, local));
            let current = find(FilesKind::Lookup, &paths, out, incoming)?;
            if !paths.iter().all(|path| is_listed(current.get(path), self.ledger.guest().get(path)))
            {
                return Err(Stop::Raced);
            }
        }
        Ok(snapshot)
    }

    /// Fetches the listed versions of small files. One that has changed is left out, and tried again.
    pub(super) fn fetch_files(
        &mut self,
        to_fetch: &[(TreePath, Entry)],
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeMap<TreePath, File>, SyncError> {
        let mut files = BTreeMap::new();
        for batch in to_fetch.chunks(REQUEST_PATHS_MAX) {
            let paths = batch.iter().map(|(path, _)| wire::path(path)).collect();
            out.send(FilesKind::Get, &v1::FilesGet { paths, ..Default::default() })?;

            let mut page = Vec::new().into_iter();
            for (path, listed) in batch {
                match receive_file(path, listed, &mut page, incoming)? {
                    Ok(file) => {
                        files.insert(path.clone(), file);
                    }
                    Err(Stop::Raced) => {
                        self.pending.raced.insert(path.clone());
                    }
                    Err(_) => {}
                }
            }
        }

        Ok(files)
    }

    /// Applies edits to the folder, and records them in `laptop`.
    pub(super) fn write_laptop(
        &mut self,
        repository: &Repository,
        edits: &[&Edit],
        laptop: &mut Snapshot,
    ) -> Result<(), Stop> {
        if edits.is_empty() {
            return Ok(());
        }

        let mut stage =
            Stage::open(&self.folder.root, None, false).map_err(blocked(&repository.directory))?;
        for edit in edits {
            let path = repository.folder_path(edit.path.as_bytes()).ok_or(Stop::Raced)?;
            let expected = laptop.0.get(&edit.path).map(|file| &file.entry);
            let outcome = match &edit.file {
                None => stage.remove(&path, expected),
                Some(file) => put(&mut stage, &path, file, expected),
            };

            match (outcome.map_err(blocked(&path))?, &edit.file) {
                (Outcome::Done(Some(entry)), Some(file)) => {
                    self.report.came_down += 1;
                    self.schedule_flush(&path);
                    laptop.0.insert(edit.path.clone(), File { entry, bytes: file.bytes.clone() });
                }
                (Outcome::Done(None), None) => {
                    self.report.removed_here += 1;
                    laptop.0.remove(&edit.path);
                }
                // The directory contains a path that syncs as a file.
                (Outcome::NotEmpty, None) => {}
                _ => return Err(Stop::Raced),
            }
        }

        self.report_rescued(&mut stage);
        stage.close().map_err(blocked(&repository.directory))
    }

    /// Applies edits to the sandbox, and records those that succeed in `guest`.
    pub(super) fn write_guest(
        &mut self,
        repository: &Repository,
        edits: &[&Edit],
        guest: &mut Snapshot,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), Stop> {
        for edits in edits.chunks(EDITS_PER_BATCH) {
            self.unflushed.is_remote = true;
            let paths = edits.iter().map(|edit| repository.folder_path(edit.path.as_bytes()));
            let paths = paths.collect::<Option<Vec<TreePath>>>().ok_or(Stop::Raced)?;
            send_edits(edits, &paths, guest, out)?;
            if std::mem::take(&mut self.initial.releases_after_edits) {
                out.send(FilesKind::ReleaseCommands, &())?;
            }

            // Take the results of the whole batch, even after a failure: later edits may have succeeded.
            let mut stop = None;
            let mut awaited = edits.iter().zip(&paths);
            let mut has_ended = !self.remote.features.is_live;
            while awaited.len() > 0 || !has_ended {
                let page: v1::FilesResults =
                    incoming.expect(FilesKind::Results, "waiting for its results")?;
                if page.results.len() > awaited.len() || page.results.is_empty() && !page.last {
                    return Err(protocol_error("a page has the wrong number of results").into());
                }
                for (result, (edit, path)) in page.results.into_iter().zip(awaited.by_ref()) {
                    stop = stop.or(self.take_edit_result(result, edit, path, guest, incoming)?);
                }
                has_ended |= page.last;
                if page.last && awaited.len() > 0 {
                    return Err(protocol_error("too few results").into());
                }
            }

            if let Some(stop) = stop {
                return Err(stop);
            }
        }
        Ok(())
    }

    /// Records the sandbox's answer to one edit in `guest`. Returns why the edit failed, if it did.
    fn take_edit_result(
        &mut self,
        result: v1::FilesResult,
        edit: &Edit,
        path: &TreePath,
        guest: &mut Snapshot,
        incoming: &Receiver,
    ) -> Result<Option<Stop>, SyncError> {
        let outcome = result.outcome();
        match (outcome, entry_for(path, result.entry)?, &edit.file) {
            (v1::FilesOutcome::Done, Some(mut entry), Some(file)) => {
                self.answered(path, Some(&entry), incoming);
                self.report.went_up += 1;
                self.report.bytes += file.bytes.len() as u64;

                let sent = &file.entry.stamp;
                if sent.mtime_ns != entry.stamp.mtime_ns || sent.size != entry.stamp.size {
                    // Git may have replaced it already, so it must be fetched.
                    entry.stamp = Stamp::default();
                }
                guest.0.insert(edit.path.clone(), File { entry, bytes: file.bytes.clone() });
            }
            (v1::FilesOutcome::Done, None, None) => {
                self.answered(path, None, incoming);
                self.report.removed_there += 1;
                guest.0.remove(&edit.path);
            }
            // The directory contains a path that syncs as a file.
            (v1::FilesOutcome::NotEmpty, _, None) => {}
            (v1::FilesOutcome::Failed, ..) => return Ok(Some(failure(path, &result.message))),
            _ => return Ok(Some(Stop::Raced)),
        }
        Ok(None)
    }
}

/// Returns whether a path is still as it was listed, which includes being absent.
fn is_listed(current: Option<&Entry>, listed: Option<&Entry>) -> bool {
    match (current, listed) {
        (Some(current), Some(listed)) => current.survived_as(listed),
        (None, None) => true,
        _ => false,
    }
}

fn check_size(repository: &Repository, listed: &BTreeMap<TreePath, Entry>) -> Result<(), Stop> {
    let bytes = listed.values().map(|entry| entry.stamp.size).fold(0, u64::saturating_add);
    if bytes <= SNAPSHOT_BYTES_MAX {
        return Ok(());
    }
    let limit = SNAPSHOT_BYTES_MAX >> 20;
    let reason =
        format!("its refs, reflogs and indexes exceed {limit} MiB; `git gc` may shrink them");
    Err(Stop::Blocked(repository.directory.clone(), reason))
}

fn failure(path: &TreePath, message: &str) -> Stop {
    Stop::Blocked(path.clone(), format!("in the sandbox: {}", printable(message)))
}

fn put(
    stage: &mut Stage,
    path: &TreePath,
    file: &File,
    expected: Option<&Entry>,
) -> io::Result<Outcome> {
    if file.is_directory() {
        return stage.directory(path, file.entry.mode | 0o700, expected);
    }

    let mut staged = stage.file(file.bytes.len() as u64)?;
    for (number, block) in file.bytes.chunks(BLOCK).enumerate() {
        staged.block((number * BLOCK) as u64, block)?;
    }

    // A file that the merge has created has no time yet.
    let now = unix_time();
    let mtime_ns = match file.entry.stamp.mtime_ns {
        0 => i64::try_from(now.as_nanos()).unwrap_or_default(),
        listed => listed,
    };
    let staged = stage.finish(staged, file.entry.mode & 0o666 | 0o600, mtime_ns)?;
    stage.put(path, staged, expected)
}

fn send_edits(
    edits: &[&Edit],
    paths: &[TreePath],
    guest: &Snapshot,
    out: &Sender,
) -> Result<(), SyncError> {
    let mut page = v1::FilesOps::default();
    let mut page_bytes = 0;
    for (at, (edit, path)) in edits.iter().zip(paths).enumerate() {
        // A path is edited twice if a file and a directory change places.
        let is_removed = edits[..at].iter().any(|earlier| earlier.path == edit.path);
        let expected =
            if is_removed { None } else { guest.0.get(&edit.path).map(|file| &file.entry) };

        let what = match &edit.file {
            Some(file) => What::Put(file.entry.clone().with_content(None).to_wire(path)),
            None => What::Remove(wire::path(path)),
        };
        let bytes = edit.file.as_ref().map_or(&[][..], |file| &file.bytes);
        let streamed = bytes.len() > BLOCK;
        let inline = if streamed { Vec::new() } else { bytes.to_vec() };
        let expected = Some(entry::to_wire(path, expected));
        let op =
            v1::FilesOp { expected, what: Some(what), inline, streamed, from: 0, from_seed: false };
        page_bytes += prost::Message::encoded_len(&op);
        page.ops.push(op);

        if streamed || page_bytes >= PAGE_BYTES {
            out.send(FilesKind::Ops, &std::mem::take(&mut page))?;
            page_bytes = 0;
        }
        if streamed {
            for (number, block) in bytes.chunks(BLOCK).enumerate() {
                out.frame(wire::data((number * BLOCK) as u64, block))?;
            }
            out.send(FilesKind::OpEnd, &v1::FilesEnd { whole: true, entry: None })?;
        }
    }
    out.send(FilesKind::Ops, &v1::FilesOps { last: true, ..page })
}

/// Receives the response to a GET for one file, which must be the listed version.
fn receive_file(
    path: &TreePath,
    listed: &Entry,
    page: &mut std::vec::IntoIter<v1::FilesContent>,
    incoming: &mut Receiver,
) -> Result<Result<File, Stop>, SyncError> {
    // The buffer starts out zeroed, because blocks of zeros are not sent.
    let mut bytes = vec![0; usize::try_from(listed.stamp.size).unwrap_or(0)];

    let mut content = next_content(page, incoming)?;
    if content.streamed {
        let mut next_offset = 0;
        loop {
            let frame = incoming.next("waiting for a file's content")?;
            if !wire::is(&frame, FilesKind::Data) {
                let _: v1::FilesEnd =
                    wire::expect(&frame, FilesKind::ContentEnd, "DATA or CONTENT_END")?;
                break;
            }
            let (offset, block) = wire::split_data(&frame)?;
            if !(next_offset..SNAPSHOT_BYTES_MAX).contains(&offset) {
                return Err(protocol_error("a block is out of order or beyond the limit"));
            }
            next_offset = offset + BLOCK as u64;
            copy_block(&mut bytes, offset, &block);
        }
        content = next_content(page, incoming)?;
    }

    copy_block(&mut bytes, 0, &content.inline);
    Ok(match (content.outcome(), entry_for(path, content.entry)?) {
        (v1::FilesOutcome::Done, Some(entry)) if entry.survived_as(listed) => {
            Ok(File { entry: entry.with_content(None), bytes: bytes.into() })
        }
        (v1::FilesOutcome::Failed, _) => Err(failure(path, &content.message)),
        _ => Err(Stop::Raced),
    })
}

/// Copies a block into a file's buffer. A block that does not fit belongs to another version of the file
/// than the listed one, and is dropped.
fn copy_block(bytes: &mut [u8], offset: u64, block: &[u8]) {
    let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get_mut(offset..));
    if let Some(place) = rest.and_then(|rest| rest.get_mut(..block.len())) {
        place.copy_from_slice(block);
    }
}

fn next_content(
    page: &mut std::vec::IntoIter<v1::FilesContent>,
    incoming: &mut Receiver,
) -> Result<v1::FilesContent, SyncError> {
    if page.len() == 0 {
        let next: v1::FilesContents = incoming.expect(FilesKind::Contents, "waiting for files")?;
        *page = next.contents.into_iter();
    }
    page.next().ok_or_else(|| protocol_error("empty page"))
}

/// Decodes the entry of a response, which must be for this path.
fn entry_for(path: &TreePath, entry: Option<v1::Entry>) -> Result<Option<Entry>, SyncError> {
    match wire::entries(entry.into_iter().collect())?.pop() {
        Some((answered, entry)) if answered == *path => Ok(entry),
        _ => Err(protocol_error("a response is for the wrong path")),
    }
}

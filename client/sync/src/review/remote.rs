//! Reads a sandbox's folder over a files stream, without any sync state. All input is bounded.

use std::collections::BTreeMap;
use std::io;

use towline_filesync::compression::WINDOW_LOG;
use towline_filesync::tree::{ENTRIES_MAX, LISTED_MAX};
use towline_filesync::wire::{self, FilesKind, WireError};
use towline_filesync::{Entry, Kind, TreePath};
use towline_proto::v1;

use super::changes::{Mode, Skipped, Version};
use super::{ReviewError, failed};
use crate::error::SyncError;
use crate::error::printable;
use crate::request::Progress;
use crate::transfer::REQUEST_PATHS_MAX;
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::Detail;
use crate::transfer::lookup::lookup;

/// Limit on the paths and symlink targets of a listing, in bytes.
const LISTING_BYTES_MAX: usize = 512 << 20;

pub(super) struct Remote {
    out: Sender,
    incoming: Receiver,
    progress: Progress,
    pub(super) incarnation: Vec<u8>,
}

fn violation(text: &str) -> SyncError {
    SyncError::Protocol(text.to_owned())
}

impl Remote {
    pub(super) fn open(
        out: Sender,
        mut incoming: Receiver,
        git_layout: Vec<u8>,
        progress: Progress,
    ) -> Result<Self, SyncError> {
        let hello = v1::FilesHello {
            protocol: wire::GROUPS_VERSION,
            git: true,
            git_layout,
            packed: true,
            // Only a live session sends keepalives while it hashes a large file.
            live: true,
            window_log: WINDOW_LOG,
            ..v1::FilesHello::default()
        };
        out.send(FilesKind::Hello, &hello)?;
        let ready: v1::FilesReady = incoming.expect(FilesKind::Ready, "waiting for its READY")?;
        Ok(Self { out, incoming, progress, incarnation: ready.incarnation })
    }

    /// Lists the files and symlinks that the sandbox does not ignore, and the paths that it cannot read.
    pub(super) fn list(&mut self) -> Result<(BTreeMap<TreePath, Entry>, Vec<Skipped>), SyncError> {
        (self.progress)("scanning the sandbox's files".to_owned());
        self.out.send(FilesKind::Scan, &v1::FilesScan { verify: true, ..Default::default() })?;

        let mut entries = BTreeMap::new();
        let mut bytes = 0;
        let scanned: v1::FilesScanned = loop {
            let frame = self.incoming.next("waiting for the sandbox's list of files")?;
            if !wire::is(&frame, FilesKind::Entries) {
                break wire::expect(&frame, FilesKind::Scanned, "SCANNED")?;
            }
            let page: v1::FilesEntries = wire::expect(&frame, FilesKind::Entries, "ENTRIES")?;
            for (path, entry) in wire::entries(page.changed)? {
                let entry = entry.filter(|entry| entry.kind != Kind::Directory);
                entries.extend(entry.map(|entry| (path, entry.with_content(None))));
            }
            bytes += frame.body.len();
            if entries.len() > ENTRIES_MAX || bytes > LISTING_BYTES_MAX {
                return Err(violation("the listing has too many paths"));
            }
        };

        let skipped = scanned.skipped.into_iter().take(LISTED_MAX).map(|skipped| {
            let path = TreePath::from_components(&skipped.path).map_err(WireError::from)?;
            Ok(Skipped { path, reason: printable(&skipped.reason), is_work: false })
        });
        Ok((entries, skipped.collect::<Result<_, SyncError>>()?))
    }

    /// Returns those of the paths that are files or symlinks, ignored or not.
    pub(super) fn find(
        &mut self,
        paths: &[TreePath],
        detail: Detail,
    ) -> Result<BTreeMap<TreePath, Entry>, SyncError> {
        let mut entries = BTreeMap::new();
        let progress = &self.progress;
        lookup(paths, detail, &self.out, &mut self.incoming, |path, entry, _| {
            if detail == Detail::Contents && entries.len().is_multiple_of(64) {
                progress(format!("{} of {} files compared", entries.len(), paths.len()));
            }
            if let Some(entry) = entry
                && entry.kind != Kind::Directory
            {
                entries.insert(path, entry);
            }
        })?;
        Ok(entries)
    }

    /// Downloads files, each of which must have its listed size.
    pub(super) fn download(
        &mut self,
        files: &[(&TreePath, usize)],
    ) -> Result<BTreeMap<TreePath, Version>, ReviewError> {
        let mut versions = BTreeMap::new();
        for batch in files.chunks(REQUEST_PATHS_MAX) {
            let paths = batch.iter().map(|(path, _)| wire::path(path)).collect();
            self.out.send(FilesKind::Get, &v1::FilesGet { paths, ..Default::default() })?;
            let mut page = Vec::new().into_iter();
            for (path, size) in batch {
                (self.progress)(format!("{} of {} files read", versions.len(), files.len()));
                versions.insert((*path).clone(), self.file(path, *size, &mut page)?);
            }
        }
        Ok(versions)
    }

    fn file(
        &mut self,
        path: &TreePath,
        size: usize,
        page: &mut Page,
    ) -> Result<Version, ReviewError> {
        // The buffer starts out zeroed, because blocks of zeros are not sent.
        let mut bytes = vec![0; size];
        let mut content = self.content(page)?;
        if content.streamed {
            while let Some((offset, block)) = self.block()? {
                copy_block(path, &mut bytes, offset, &block)?;
            }
            content = self.content(page)?;
        }
        copy_block(path, &mut bytes, 0, &content.inline)?;

        if content.outcome() == v1::FilesOutcome::Failed {
            let error = io::Error::other(printable(&content.message));
            return Err(failed("read the sandbox's", path.as_path())(error));
        }

        let is_done = content.outcome() == v1::FilesOutcome::Done;
        let entry = Entry::from_wire(content.entry.unwrap_or_default());
        let (answered, entry) = entry.map_err(|error| violation(&error.to_string()))?;
        if answered != *path {
            return Err(violation("a response is for the wrong path").into());
        }
        match entry {
            Some(entry)
                if is_done && entry.kind == Kind::File && entry.stamp.size == size as u64 =>
            {
                Ok(Version::new(Mode::of(&entry), bytes))
            }
            _ => Err(ReviewError::Raced(path.clone())),
        }
    }

    /// Receives the next block of a large file; `None` at its end.
    fn block(&mut self) -> Result<Option<(u64, bytes::Bytes)>, SyncError> {
        let frame = self.incoming.next("waiting for a file's content")?;
        if wire::is(&frame, FilesKind::Data) {
            return Ok(Some(wire::split_data(&frame)?));
        }
        let _: v1::FilesEnd = wire::expect(&frame, FilesKind::ContentEnd, "DATA or CONTENT_END")?;
        Ok(None)
    }

    fn content(&mut self, page: &mut Page) -> Result<v1::FilesContent, SyncError> {
        if page.len() == 0 {
            let next: v1::FilesContents =
                self.incoming.expect(FilesKind::Contents, "waiting for files")?;
            *page = next.contents.into_iter();
        }
        page.next().ok_or_else(|| violation("empty page"))
    }
}

/// Copies a block into a file's buffer. If it does not fit, the file has grown since it was listed.
fn copy_block(
    path: &TreePath,
    bytes: &mut [u8],
    offset: u64,
    block: &[u8],
) -> Result<(), ReviewError> {
    let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get_mut(offset..));
    let Some(place) = rest.and_then(|rest| rest.get_mut(..block.len())) else {
        return Err(ReviewError::Raced(path.clone()));
    };
    place.copy_from_slice(block);
    Ok(())
}

/// The responses of a page that have not been handled yet.
type Page = std::vec::IntoIter<v1::FilesContent>;

//! The node's end of an initial upload: the part of the files protocol that fills an empty tree.
//!
//! Anything else ends the upload without an error, as does a limit. The guest then gets the same
//! request, and gives its usual answer.

use std::io;

use towline_filesync::compression::{Compressor, Decompressor, WINDOW_LOG};
use towline_filesync::wire::{self, Change, FilesKind, Op, Payload, WireError};
use towline_filesync::{BLOCK, Entry, Kind, Stamp, TreePath, entry, initial};
use towline_proto::frame::Frame;
use towline_proto::v1;

use super::IndexId;
use crate::vm::ext4::{self, Attributes, Content, FileSystem};

/// Limits that bound the memory of an upload to about 200 MB.
const ENTRIES_MAX: usize = 500_000;
const LISTING_BYTES_MAX: usize = 48 << 20;
const EXTENTS_MAX: usize = 100_000;
/// The size up to which a file's block numbers fit an extent.
const FILE_BYTES_MAX: u64 = 8 << 40;

/// The reason why a frame was not handled completely.
#[derive(Debug)]
enum Stop {
    /// The rest is left to the guest, for this reason.
    HandOver(&'static str),
    Disk(io::Error),
}

impl From<WireError> for Stop {
    fn from(_: WireError) -> Self {
        Self::HandOver("an invalid frame")
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

/// A file whose content is arriving.
#[derive(Debug)]
struct Incoming {
    path: TreePath,
    parent: u32,
    entry: Entry,
    content: Content,
    /// The lowest offset of the next block.
    next: u64,
}

/// Writes the ops of one stream into a file system.
#[derive(Debug)]
pub(super) struct Receiver {
    file_system: FileSystem,
    folder: u32,
    owner: (u32, u32),
    now_ns: i64,
    index: IndexId,
    listing: Vec<u8>,
    entries: usize,
    streaming: Option<Incoming>,
    /// Whether frames are compressed, which on one machine takes longer than sending them.
    pub(super) compresses: bool,
    decompressor: Option<Decompressor>,
    compressor: Option<Compressor>,
    has_ended: bool,
}

impl Receiver {
    /// Creates the folder in a new file system, whose time is `now_ns`.
    pub(super) fn new(
        mut file_system: FileSystem,
        owner: (u32, u32),
        now_ns: i64,
        index: IndexId,
    ) -> Self {
        let with = Attributes { mode: 0o755, uid: owner.0, gid: owner.1, mtime_ns: now_ns };
        Self {
            folder: file_system.add_directory(ext4::ROOT, initial::FOLDER.as_bytes(), with),
            file_system,
            owner,
            now_ns,
            index,
            listing: Vec::new(),
            entries: 0,
            streaming: None,
            compresses: true,
            decompressor: None,
            compressor: None,
            has_ended: false,
        }
    }

    /// Returns whether the upload takes no further frames.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Handles a frame and returns its reply, if any. Blocks.
    pub(super) fn take(&mut self, frame: Frame) -> io::Result<Option<Frame>> {
        let mut results = v1::FilesResults::default();
        let reply = match self.handle(frame, &mut results) {
            Ok(reply) => reply,
            Err(Stop::Disk(error)) => return Err(error),
            Err(Stop::HandOver(reason)) => {
                tracing::info!(
                    reason,
                    entries = self.entries,
                    "the guest gets the rest of the folder"
                );
                self.has_ended = true;
                None
            }
        };
        if results == v1::FilesResults::default() {
            return Ok(reply);
        }
        let results = wire::frame(FilesKind::Results, &results);
        self.compressor.as_mut().map_or(Ok(results.clone()), |it| it.compress(&results)).map(Some)
    }

    /// Drops an incomplete file, adds the listing and completes the file system. Blocks.
    pub(super) fn finish(mut self) -> io::Result<IndexId> {
        if let Some(file) = self.streaming.take() {
            self.file_system.discard(file.content)?;
        }

        let mut content = Content::default();
        self.file_system.write(&mut content, 0, &self.listing)?;
        let with = Attributes { mode: 0o600, uid: 0, gid: 0, mtime_ns: self.now_ns };
        let content = (content, self.listing.len() as u64);
        self.file_system.add_file(ext4::ROOT, initial::LISTING.as_bytes(), with, content)?;
        self.file_system.finish()?;

        drop(self.listing);
        crate::memory::trim();
        tracing::debug!(entries = self.entries, "initial upload written");
        Ok(self.index)
    }

    /// Returns the reply to a request, or adds to `results`.
    fn handle(
        &mut self,
        mut frame: Frame,
        results: &mut v1::FilesResults,
    ) -> Result<Option<Frame>, Stop> {
        if wire::is(&frame, FilesKind::Packed) {
            let decompressor = self.decompressor.take().map_or_else(Decompressor::new, Ok)?;
            frame = self.decompressor.insert(decompressor).decompress(&frame)?;
        }

        // The node answers questions only about an empty tree. Later ones need the guest.
        let is_empty = self.entries == 0;
        if wire::is(&frame, FilesKind::Hello) && is_empty {
            return self.hello(wire::expect(&frame, FilesKind::Hello, "HELLO")?).map(Some);
        }
        if wire::is(&frame, FilesKind::Scan) && is_empty {
            let scanned =
                v1::FilesScanned { index: self.index(), complete: true, ..Default::default() };
            return Ok(Some(wire::frame(FilesKind::Scanned, &scanned)));
        }
        if (wire::is(&frame, FilesKind::Lookup) || wire::is(&frame, FilesKind::Writers)) && is_empty
        {
            let paths = frame.decode::<v1::FilesLookup>().map_err(WireError::from)?.paths;
            let entries = wire::paths(paths)?.iter().map(entry::nothing).collect();
            return Ok(Some(wire::frame(FilesKind::Found, &v1::FilesFound { entries })));
        }

        if wire::is(&frame, FilesKind::Data) {
            let (offset, bytes) = wire::split_data(&frame)?;
            self.write(offset, &bytes)?;
        } else if wire::is(&frame, FilesKind::OpEnd) {
            let end: v1::FilesEnd = wire::expect(&frame, FilesKind::OpEnd, "OP_END")?;
            results.results.push(self.end_file(end.whole)?);
        } else if wire::is(&frame, FilesKind::Ops) {
            let ops: v1::FilesOps = wire::expect(&frame, FilesKind::Ops, "OPS")?;
            let last = ops.last;
            for op in wire::ops(ops)? {
                results.results.extend(self.op(op)?);
            }
            (results.last, self.has_ended) = (last, last);
        } else {
            return Err(Stop::HandOver("a request that needs the guest"));
        }
        Ok(None)
    }

    fn index(&self) -> Option<v1::FilesIndex> {
        Some(v1::FilesIndex { id: self.index.to_vec(), sequence: initial::SEQUENCE - 1 })
    }

    fn hello(&mut self, hello: v1::FilesHello) -> Result<Frame, Stop> {
        self.compressor =
            (hello.packed && self.compresses).then(|| Compressor::new(0)).transpose()?;
        let ready = v1::FilesReady {
            protocol: wire::GROUPS_VERSION,
            // As `Root::birth` will find it.
            incarnation: [u64::from(self.folder).to_le_bytes(), self.now_ns.to_le_bytes()].concat(),
            index: self.index(),
            packed: self.compresses,
            live: true,
            parts: Vec::new(),
            window_log: WINDOW_LOG,
            dependencies: true,
            initial: true,
            ..v1::FilesReady::default()
        };
        Ok(wire::frame(FilesKind::Ready, &ready))
    }

    /// Handles an op. Returns no result if its content follows.
    fn op(&mut self, op: Op) -> Result<Option<v1::FilesResult>, Stop> {
        let (Op { path, expected: None, change: Change::Put(entry, payload) }, None) =
            (op, &self.streaming)
        else {
            return Err(Stop::HandOver("an op that creates nothing"));
        };

        let parent = path
            .components()
            .take(path.depth() - 1)
            .try_fold(self.folder, |directory, name| self.file_system.find(directory, name));
        let parent = parent.filter(|parent| self.file_system.can_add(*parent, path.name()));
        let parent = parent.ok_or(Stop::HandOver("a path that cannot be created"))?;

        let is_within_limits = self.entries < ENTRIES_MAX
            && self.listing.len() < LISTING_BYTES_MAX
            && entry.stamp.size <= FILE_BYTES_MAX;
        if !is_within_limits {
            return Err(Stop::HandOver("too many files, or too large a file"));
        }
        self.check_room()?;

        let name = path.name();
        let with = self.attributes(&entry);
        let inode = match (entry.kind, payload) {
            (Kind::Directory, Payload::Inline(_)) => {
                self.file_system.add_directory(parent, name, with)
            }
            (Kind::Symlink, Payload::Inline(_)) => {
                self.file_system.add_symlink(parent, name, with, entry.target())?
            }
            (Kind::File, payload @ (Payload::Inline(_) | Payload::Streamed(0))) => {
                let content = Content::default();
                self.streaming = Some(Incoming { path, parent, entry, content, next: 0 });
                let Payload::Inline(bytes) = payload else { return Ok(None) };
                if !bytes.is_empty() {
                    self.write(0, &bytes)?;
                }
                return self.end_file(true).map(Some);
            }
            _ => return Err(Stop::HandOver("a resumed transfer")),
        };

        let stamp = Stamp { inode: inode.into(), ..Stamp::default() };
        Ok(Some(self.record(&path, entry, stamp)))
    }

    /// Leaves room for the next block and for the listing.
    fn check_room(&self) -> Result<(), Stop> {
        let has_room = self.file_system.has_room((BLOCK + self.listing.len()) as u64);
        if has_room { Ok(()) } else { Err(Stop::HandOver("a disk that is nearly full")) }
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Stop> {
        self.check_room()?;

        // Blocks come whole and in order. A gap between them is a hole in the file.
        const UNEXPECTED: Stop = Stop::HandOver("an unexpected block");
        let file = self.streaming.as_mut().ok_or(UNEXPECTED)?;
        let expected_len = file.entry.stamp.size.saturating_sub(offset).min(BLOCK as u64);
        let is_next_block = offset >= file.next
            && offset.is_multiple_of(BLOCK as u64)
            && expected_len > 0
            && bytes.len() as u64 == expected_len
            && file.content.extents() < EXTENTS_MAX;
        if !is_next_block {
            return Err(UNEXPECTED);
        }

        file.next = offset + BLOCK as u64;
        Ok(self.file_system.write(&mut file.content, offset, bytes)?)
    }

    /// Adds the current file, unless it changed while the client read it.
    fn end_file(&mut self, is_whole: bool) -> Result<v1::FilesResult, Stop> {
        let Incoming { path, parent, entry, content, .. } =
            self.streaming.take().ok_or(Stop::HandOver("the end of no file"))?;
        if !is_whole {
            self.file_system.discard(content)?;
            return Ok(result(v1::FilesOutcome::Changed, entry::nothing(&path)));
        }
        let with = self.attributes(&entry);
        let size = entry.stamp.size;
        let inode = self.file_system.add_file(parent, path.name(), with, (content, size))?.into();
        let stamp = Stamp { inode, size, mtime_ns: with.mtime_ns, ctime_ns: self.now_ns };
        Ok(self.record(&path, entry, stamp))
    }

    fn attributes(&self, entry: &Entry) -> Attributes {
        let (mode, mtime_ns) = match entry.kind {
            Kind::File => (entry.mode, ext4::storable_time(entry.stamp.mtime_ns)),
            Kind::Directory => (entry.mode, self.now_ns),
            Kind::Symlink => (0o777, self.now_ns),
        };
        Attributes { mode, uid: self.owner.0, gid: self.owner.1, mtime_ns }
    }

    /// Lists a new entry as a scan in the guest would, and returns its result.
    fn record(&mut self, path: &TreePath, sent: Entry, stamp: Stamp) -> v1::FilesResult {
        let mode = if sent.kind == Kind::Symlink { 0 } else { sent.mode };
        let entry =
            Entry { mode, stamp, racy: false, only_ignored: false, ..sent }.with_content(None);
        initial::push(&mut self.listing, path, &entry);
        self.entries += 1;
        result(v1::FilesOutcome::Done, entry.to_wire(path))
    }
}

fn result(outcome: v1::FilesOutcome, entry: v1::Entry) -> v1::FilesResult {
    v1::FilesResult { outcome: outcome.into(), entry: Some(entry), message: String::new() }
}

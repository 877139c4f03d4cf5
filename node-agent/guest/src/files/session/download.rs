//! Sends the contents of the files that the client requests.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use prost::Message as _;
use towline_filesync::tree::{FileReader, Signature, Stage};
use towline_filesync::wire::{self, FilesKind, PAGE_BYTES, PAGE_ENTRIES_MAX, WireError};
use towline_filesync::{BLOCK, Entry, TreePath, entry};
use towline_proto::frame::Frame;
use towline_proto::v1;

use super::{Fault, Session};
use crate::files::wire::Wire;
use crate::refusal::Refusal;

/// Maximum files per request that are flushed individually before reading. More are flushed
/// together.
const FLUSH_EACH_MAX: usize = 32;

/// Size limit of the signatures of one request. They can describe 256 GiB of files.
const SIGNATURE_BYTES_MAX: usize = 64 << 20;

/// Longest wait of a background download for a file's writer to close it.
const WRITER_TIMEOUT: Duration = Duration::from_secs(10);
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The signatures of the client's versions of some files.
#[derive(Debug, Default)]
pub(super) struct Signatures {
    by_path: BTreeMap<TreePath, Signature>,
    bytes: usize,
}

impl Signatures {
    /// Takes a BASIS frame. Pages beyond the size limit are dropped, so their blocks are sent.
    pub(super) fn add(&mut self, frame: &Frame) -> Result<(), Fault> {
        let page: v1::FilesBasis = wire::expect(frame, FilesKind::Basis, "BASIS")?;
        let path = TreePath::from_components(&page.path).map_err(WireError::from)?;

        self.bytes = self.bytes.saturating_add(frame.body.len());
        if self.bytes > SIGNATURE_BYTES_MAX {
            return Ok(());
        }

        if !self.by_path.entry(path).or_default().add_page(&page.digests) {
            return Err(Refusal::invalid("a file's signature is malformed").into());
        }
        Ok(())
    }
}

/// The client's conditions for the version of one file.
#[derive(Debug, Clone, Copy)]
struct Conditions {
    /// The file keeps changing, so a private copy is to be sent.
    from_copy: bool,
    /// A file that is open for writing is not to be sent.
    only_closed: bool,
}

impl Session {
    /// Answers the HELLO of a stream that only downloads. It takes no lock, so that the client's
    /// session stays responsive.
    pub(super) fn begin_downloads(
        &mut self,
        wire: &Wire,
        hello: &v1::FilesHello,
    ) -> Result<(), Fault> {
        self.is_background = true;
        let ready =
            v1::FilesReady { protocol: self.version, sends_deltas: true, ..Default::default() };
        wire.send(FilesKind::Ready, &ready)?;

        if hello.packed { wire.pack(hello.window_log) } else { Ok(()) }
    }

    /// Answers a GET.
    pub(super) fn get(&mut self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesGet = wire::expect(frame, FilesKind::Get, "GET")?;
        let paths = wire::paths(request.paths)?;
        let prefixes = wire::received_prefixes(request.parts)?;
        let from_copy = BTreeSet::from_iter(wire::paths(request.from_copy)?);
        let only_closed = BTreeSet::from_iter(wire::paths(request.only_closed)?);
        let signatures = std::mem::take(&mut self.signatures).by_path;
        self.flush_for_download(&paths)?;

        let mut replies = Replies { wire, page: v1::FilesContents::default(), bytes: 0 };
        for path in paths {
            let conditions = Conditions {
                from_copy: from_copy.contains(&path),
                only_closed: only_closed.contains(&path),
            };

            // A private copy lives as long as its stage.
            let mut stage = None;
            let reader = self.open_version(&path, conditions, &mut stage).and_then(|mut reader| {
                if let Some(prefix) = prefixes.get(&path) {
                    reader.pass_over(prefix, |_| {})?;
                }
                Ok(reader.until_changed())
            });

            let content = replies.stream(&path, reader, signatures.get(&path))?;
            self.count_download(&content);
            if let Some(Ok((_, Some(sent)))) = content.entry.clone().map(Entry::from_wire) {
                self.note_answer(&path, Some(&sent))?;
            }
            replies.add(content)?;
        }
        replies.send_page()
    }

    /// Makes sure that content which the client receives survives a crash of the guest. Its loss
    /// would look like an edit. A live session needs no flush here, because its client requests a
    /// barrier before it relies on the content.
    fn flush_for_download(&mut self, paths: &[TreePath]) -> Result<(), Fault> {
        if self.live || self.is_background {
            return Ok(());
        }

        if paths.len() <= FLUSH_EACH_MAX {
            for path in paths {
                // A file that cannot be flushed cannot be read either, which is reported.
                let _ = self.root.flush(path);
            }
        } else if !self.flushed {
            self.root.sync().map_err(|error| Refusal::io("flushing the sandbox's disk", &error))?;
            self.flushed = true;
        }
        Ok(())
    }

    /// Opens a version of a file that meets the client's conditions. If there is none, it fails with
    /// `NotFound`, which the client sees as a change.
    fn open_version(
        &self,
        path: &TreePath,
        conditions: Conditions,
        stage: &mut Option<Stage>,
    ) -> io::Result<FileReader> {
        if !conditions.from_copy && !conditions.only_closed {
            return FileReader::open(&self.root, path);
        }
        if conditions.from_copy {
            *stage = self.open_stage().ok();
        }

        // A command may be waiting for any stream but a background one.
        let timeout = if self.is_background { WRITER_TIMEOUT } else { Duration::ZERO };
        let deadline = Instant::now() + timeout;
        loop {
            match stage.as_mut().map(|stage| stage.snapshot(path)) {
                Some(Ok(Some(copy))) => return Ok(copy),
                Some(Ok(None)) => {}
                // Without room for a copy, the file itself may still stay unchanged for long enough.
                Some(Err(_)) | None => {
                    *stage = None;
                    if !self.root.is_open_for_writing(path) {
                        return FileReader::open(&self.root, path);
                    }
                }
            }
            if Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(WRITER_POLL_INTERVAL);
        }

        if conditions.only_closed {
            return Err(io::ErrorKind::NotFound.into());
        }
        FileReader::open(&self.root, path)
    }
}

/// The replies to one GET, which are collected into pages.
struct Replies<'a> {
    wire: &'a Wire,
    page: v1::FilesContents,
    bytes: usize,
}

impl Replies<'_> {
    /// Reads a file, and returns its outcome. The blocks of a large file are sent at once.
    fn stream(
        &mut self,
        path: &TreePath,
        reader: io::Result<FileReader>,
        signature: Option<&Signature>,
    ) -> Result<v1::FilesContent, Fault> {
        let mut is_announced = false;
        let content = content(reader, path, |entry, offset, block| {
            // An empty first block means that the client already has the preceding bytes.
            if !std::mem::replace(&mut is_announced, true) {
                self.announce(path, entry, if block.is_empty() { offset } else { 0 })?;
            }
            if block.is_empty() {
                return Ok(());
            }

            let is_known = signature.is_some_and(|signature| signature.has(offset, block));
            self.wire.send_frame(wire::data(offset, if is_known { &[] } else { block }))
        })?;

        if is_announced {
            let whole = content.outcome() == v1::FilesOutcome::Done;
            self.wire.send(FilesKind::ContentEnd, &v1::FilesEnd { whole, entry: None })?;
        }
        Ok(content)
    }

    /// Announces that the blocks of a file follow, starting at the offset `from`.
    fn announce(&mut self, path: &TreePath, entry: &Entry, from: u64) -> Result<(), Fault> {
        self.send_page()?;
        let head = v1::FilesContent {
            entry: Some(entry.to_wire(path)),
            streamed: true,
            from,
            ..v1::FilesContent::default()
        };
        self.wire.send(FilesKind::Contents, &v1::FilesContents { contents: vec![head] })
    }

    fn add(&mut self, content: v1::FilesContent) -> Result<(), Fault> {
        self.bytes += content.encoded_len();
        self.page.contents.push(content);

        let is_full = self.bytes >= PAGE_BYTES || self.page.contents.len() >= PAGE_ENTRIES_MAX;
        if is_full { self.send_page() } else { Ok(()) }
    }

    fn send_page(&mut self) -> Result<(), Fault> {
        self.bytes = 0;
        if self.page.contents.is_empty() {
            return Ok(());
        }
        self.wire.send(FilesKind::Contents, &std::mem::take(&mut self.page))
    }
}

/// Reads one file. A large file's blocks go to `streamed`; a small file is returned inline.
pub(super) fn content(
    reader: io::Result<FileReader>,
    path: &TreePath,
    mut streamed: impl FnMut(&Entry, u64, &[u8]) -> Result<(), Fault>,
) -> Result<v1::FilesContent, Fault> {
    // The reader's callback can only return an IO error. A failure of the stream is therefore kept in
    // `fault`, so that it ends the session instead of being reported for this file.
    let mut inline = Vec::new();
    let mut fault = None;
    let read = reader.and_then(|reader| {
        reader.blocks(|entry, offset, block| {
            if entry.stamp.size <= BLOCK as u64 {
                inline = block.to_vec();
                return Ok(());
            }
            streamed(entry, offset, block).map_err(|error| {
                fault = Some(error);
                io::Error::from(io::ErrorKind::BrokenPipe)
            })
        })
    });
    if let Some(fault) = fault {
        return Err(fault);
    }

    let mut content = v1::FilesContent { entry: Some(entry::nothing(path)), ..Default::default() };
    match read {
        Ok(read) if !read.changed => {
            content.set_outcome(v1::FilesOutcome::Done);
            content.entry = Some(read.entry.to_wire(path));
            content.inline = inline;
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            content.set_outcome(v1::FilesOutcome::Failed);
            content.message = error.to_string();
        }
        // The file has changed while it was read, or has been removed.
        Ok(_) | Err(_) => content.set_outcome(v1::FilesOutcome::Changed),
    }
    Ok(content)
}

/// Discards the blocks of a file that has grown since the scan. The client requests it later.
pub(super) fn no_stream(_: &Entry, _: u64, _: &[u8]) -> Result<(), Fault> {
    Ok(())
}

//! Requests files from the guest, receives their contents into a stage, and checks each response.
//!
//! The guest is untrusted: a response must match the requested path, blocks must stay within the
//! announced size, and some disk space is always left free.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc;

use rustix::io::Errno;
use towline_filesync::tree::{Basis, Part, Parts, Root, Stage, StagedFile};
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{BLOCK, ContentId, Entry, Kind, TreePath};
use towline_proto::frame::Frame;
use towline_proto::v1;

use super::REQUEST_PATHS_MAX;
use super::link::{Receiver, Sender};
use super::progress::TransferProgress;
use crate::error::{SyncError, printable, protocol_error};
use crate::request::Progress;

/// Local disk space that downloads always leave free.
pub(crate) const DISK_RESERVE: u64 = 64 << 20;

/// Bytes written between two checks of the free space.
const DISK_CHECK: u64 = 8 << 20;

/// Maximum number of files with a basis in one GET. Each keeps a file open until it has arrived.
const BASES_MAX: usize = 16;

/// A stage that is opened on first use.
#[derive(Debug, Default)]
pub(crate) struct LazyStage(pub(crate) Option<Stage>);

impl LazyStage {
    pub(crate) fn get(&mut self, root: &Root) -> Result<&mut Stage, SyncError> {
        let stage = match self.0.take() {
            Some(stage) => stage,
            None => Stage::open(root, None, false)
                .map_err(SyncError::local("prepare changes in the folder"))?,
        };
        Ok(self.0.insert(stage))
    }
}

/// A file to fetch.
#[derive(Debug, Clone)]
pub(crate) struct FileRequest {
    pub(crate) path: TreePath,
    /// The size in the sandbox's listing.
    pub(crate) size: u64,
    /// The local file at this path is an earlier version, whose blocks need not be sent again.
    pub(crate) has_basis: bool,
    /// The file has changed during an earlier attempt, so the guest is to send a private copy.
    pub(crate) from_copy: bool,
    /// The file counts as changed while it is open for writing.
    pub(crate) only_closed: bool,
}

impl FileRequest {
    /// Requests a whole file as it is.
    pub(crate) fn plain(path: TreePath, size: u64) -> Self {
        Self { path, size, has_basis: false, from_copy: false, only_closed: false }
    }
}

/// The result of fetching one path.
#[derive(Debug)]
pub(crate) enum Fetched {
    File { entry: Entry, file: StagedFile, content: ContentId },
    Changed,
    Failed(String),
}

/// The place where fetched files arrive.
pub(crate) struct Inbox<'a> {
    pub(crate) root: &'a Root,
    pub(crate) stage: &'a mut LazyStage,
    /// The partial files of broken streams. A stream that breaks now adds its own.
    pub(crate) parts: &'a mut Parts,
    /// Contents that the guest has pushed without a request.
    pub(crate) pushed: BTreeMap<TreePath, v1::FilesContent>,
    pub(crate) progress: Progress,
}

/// Fetches files, and passes each to `take` with its index. `take` also gets the stream, unless the
/// guest had pushed the content.
pub(crate) fn fetch(
    requests: &[FileRequest],
    inbox: Inbox<'_>,
    out: &Sender,
    incoming: &mut Receiver,
    mut take: impl FnMut(usize, Fetched, &mut LazyStage, Option<&Receiver>) -> Result<(), SyncError>,
) -> Result<(), SyncError> {
    let bytes = requests.iter().map(|request| request.size).fold(0, u64::saturating_add);
    let progress = TransferProgress::new(&inbox.progress, requests.len(), bytes);
    let missing: Vec<&FileRequest> =
        requests.iter().filter(|request| !inbox.pushed.contains_key(&request.path)).collect();
    let parts = inbox.parts.to_wire();
    let root = inbox.root;

    std::thread::scope(|scope| {
        // The requests go out on a thread of their own, because the responses could otherwise fill
        // the stream in both directions. An edit's content is usually pushed, and needs neither.
        let (opened_bases, bases) = mpsc::sync_channel(BASES_MAX);
        let requester = if missing.is_empty() {
            None
        } else {
            Some(scope.spawn(move || send_requests(&missing, &parts, root, out, &opened_bases)))
        };

        let mut responses = Responses { incoming, inbox, page: Vec::new().into_iter(), progress };
        for (index, request) in requests.iter().enumerate() {
            let was_requested = !responses.inbox.pushed.contains_key(&request.path);
            let basis = if was_requested && request.has_basis { bases.recv().ok() } else { None };
            let fetched = responses.next(&request.path, basis.as_ref())?;

            let stream = if was_requested { Some(&*responses.incoming) } else { None };
            take(index, fetched, responses.inbox.stage, stream)?;
            responses.progress.finished(request.size);
        }

        match requester.map(std::thread::ScopedJoinHandle::join) {
            None => Ok(()),
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    })
}

/// Sends the GETs, each after the signatures of its files. The bases go to the receiving thread, in
/// the order of their files.
fn send_requests(
    requests: &[&FileRequest],
    parts: &[v1::FilesPart],
    root: &Root,
    out: &Sender,
    opened_bases: &mpsc::SyncSender<Basis>,
) -> Result<(), SyncError> {
    let mut requests = requests.iter().peekable();
    while requests.peek().is_some() {
        let mut get = v1::FilesGet { parts: parts.to_vec(), ..Default::default() };
        let mut bases = Vec::new();
        while get.paths.len() < REQUEST_PATHS_MAX && bases.len() < BASES_MAX {
            let Some(request) = requests.next() else { break };
            get.paths.push(wire::path(&request.path));
            if request.from_copy {
                get.from_copy.push(wire::path(&request.path));
            }
            if request.only_closed {
                get.only_closed.push(wire::path(&request.path));
            }
            if request.has_basis {
                bases.push(send_signature(&request.path, root, out)?);
            }
        }

        out.send(FilesKind::Get, &get)?;
        // The receiving thread is gone only if it has failed, and it reports why.
        if bases.into_iter().any(|basis| opened_bases.send(basis).is_err()) {
            break;
        }
    }
    Ok(())
}

/// Reads a local file and sends its signature. An unreadable file has none, and is fetched whole.
fn send_signature(path: &TreePath, root: &Root, out: &Sender) -> Result<Basis, SyncError> {
    let mut basis = Basis::default();
    if basis.add(root, path).is_err() {
        return Ok(Basis::default());
    }

    for page in basis.signature().pages() {
        let message = v1::FilesBasis { path: path.to_wire(), digests: page.to_vec() };
        out.send(FilesKind::Basis, &message)?;
    }
    Ok(basis)
}

/// The stream of file contents, in request order.
struct Responses<'a, 'b> {
    incoming: &'a mut Receiver,
    inbox: Inbox<'b>,
    page: std::vec::IntoIter<v1::FilesContent>,
    progress: TransferProgress,
}

impl Responses<'_, '_> {
    /// Receives the response for this path, including the blocks of a large file.
    fn next(&mut self, path: &TreePath, basis: Option<&Basis>) -> Result<Fetched, SyncError> {
        let first = match self.inbox.pushed.remove(path) {
            Some(content) => v1::FilesContent { streamed: false, ..content },
            None => self.content()?,
        };
        let announced = checked_entry(&first, path)?;
        if !first.streamed {
            return self.finish(&first, announced, None);
        }

        let announced =
            announced.ok_or_else(|| protocol_error("content was streamed for a missing file"))?;
        let mut received = IncomingFile::begin(path, &announced, first.from, &mut self.inbox)?;
        match self.blocks(&mut received, basis) {
            Ok(last) => self.finish(&last, checked_entry(&last, path)?, Some(received)),
            Err(error) => {
                // The next stream resumes from this offset.
                if let Some(stage) = self.inbox.stage.0.take() {
                    self.inbox.parts.keep(path.clone(), announced.stamp, received.part, stage);
                }
                Err(error)
            }
        }
    }

    /// Completes a file with the guest's final message about it.
    fn finish(
        &mut self,
        content: &v1::FilesContent,
        entry: Option<Entry>,
        received: Option<IncomingFile>,
    ) -> Result<Fetched, SyncError> {
        let has_gap = received.as_ref().is_some_and(|received| received.has_gap);
        let is_whole = content.outcome() == v1::FilesOutcome::Done && !has_gap;
        let Some(entry) = entry.filter(|entry| is_whole && entry.kind == Kind::File) else {
            if let (Some(received), Some(stage)) = (received, &mut self.inbox.stage.0) {
                stage.discard(received.part.into_file().0);
            }
            if content.outcome() == v1::FilesOutcome::Failed {
                return Ok(Fetched::Failed(printable(&content.message)));
            }
            return Ok(Fetched::Changed);
        };

        let mut received = match received {
            Some(received) if received.size != entry.stamp.size => {
                return Err(protocol_error("a file's size differs from the announced size"));
            }
            Some(received) => received,
            None => IncomingFile::new(entry.stamp.size, &mut self.inbox)?,
        };
        if content.inline.len() > BLOCK {
            return Err(protocol_error("inline content exceeds one block"));
        }
        if !content.inline.is_empty() {
            received.block(0, &content.inline, self.inbox.root)?;
        }

        let (file, content) = received.part.into_file();
        Ok(Fetched::File { entry, file, content })
    }

    /// Receives the blocks of a large file, and returns its trailer.
    fn blocks(
        &mut self,
        received: &mut IncomingFile,
        basis: Option<&Basis>,
    ) -> Result<v1::FilesContent, SyncError> {
        loop {
            let frame = self.incoming.next("waiting for a file's content")?;
            if !wire::is(&frame, FilesKind::Data) {
                let _: v1::FilesEnd =
                    wire::expect(&frame, FilesKind::ContentEnd, "DATA or CONTENT_END")?;
                return self.content();
            }

            let (offset, block) = split(&frame)?;
            match basis {
                Some(basis) if block.is_empty() => received.copy(offset, basis, self.inbox.root)?,
                _ => received.block(offset, &block, self.inbox.root)?,
            }
            self.progress.reached(offset);
        }
    }

    fn content(&mut self) -> Result<v1::FilesContent, SyncError> {
        loop {
            if let Some(content) = self.page.next() {
                return Ok(content);
            }
            let page: v1::FilesContents =
                self.incoming.expect(FilesKind::Contents, "waiting for files")?;
            if page.contents.is_empty() {
                return Err(protocol_error("empty page"));
            }
            self.page = page.contents.into_iter();
        }
    }
}

/// A file that is being received.
struct IncomingFile {
    part: Part,
    size: u64,
    /// The bytes that may be written before the free space is checked again.
    until_check: u64,
    /// The end of the last block that the guest has named.
    offset: u64,
    /// A block of the basis has changed since its signature was sent, so the file is incomplete.
    has_gap: bool,
}

impl IncomingFile {
    fn new(size: u64, inbox: &mut Inbox<'_>) -> Result<Self, SyncError> {
        let part = inbox.stage.get(inbox.root)?.part(size);
        Ok(Self::of(part.map_err(SyncError::local("create a file in the folder"))?, size))
    }

    fn of(part: Part, size: u64) -> Self {
        Self { part, size, until_check: 0, offset: 0, has_gap: false }
    }

    /// Starts receiving a file at offset `from`. An earlier stream delivered the bytes before it.
    fn begin(
        path: &TreePath,
        announced: &Entry,
        from: u64,
        inbox: &mut Inbox<'_>,
    ) -> Result<Self, SyncError> {
        let size = announced.stamp.size;
        let stage = inbox.stage.get(inbox.root)?;
        match inbox.parts.take(path, announced.stamp, from, stage) {
            Ok(Some(part)) => Ok(Self::of(part, size)),
            Ok(None) if from == 0 => Self::new(size, inbox),
            Ok(None) => Err(protocol_error("a transfer resumes without a partial file")),
            // The partial file was deleted. The next stream transfers the whole file.
            Err(error) => Err(SyncError::Cut { doing: "resuming a file", source: Some(error) }),
        }
    }

    /// Takes a block from the local version, in place of one that the guest has left out.
    fn copy(&mut self, offset: u64, basis: &Basis, root: &Root) -> Result<(), SyncError> {
        if offset < self.offset || offset >= self.size {
            return Err(protocol_error("a block is out of order"));
        }
        self.offset = offset + BLOCK as u64;

        if let Ok(Some(block)) = basis.block(offset) {
            return self.block(offset, &block, root);
        }
        self.has_gap = true;
        Ok(())
    }

    fn block(&mut self, offset: u64, block: &[u8], root: &Root) -> Result<(), SyncError> {
        let length = block.len() as u64;
        if self.until_check < length {
            check_free_space(root)?;
            self.until_check = DISK_CHECK;
        }
        self.until_check -= length;

        self.part.block(offset, block).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => protocol_error(&error.to_string()),
            _ => SyncError::local("write a file in the folder")(error),
        })
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOSPC | Errno::DQUOT))
}

fn check_free_space(root: &Root) -> Result<(), SyncError> {
    let free = root.free_bytes().map_err(SyncError::local("check the free disk space"))?;
    if free < DISK_RESERVE + DISK_CHECK {
        let error = io::Error::from(io::ErrorKind::StorageFull);
        return Err(SyncError::local("download the sandbox's files without filling this disk")(
            error,
        ));
    }
    Ok(())
}

fn split(frame: &Frame) -> Result<(u64, bytes::Bytes), SyncError> {
    Ok(wire::split_data(frame)?)
}

/// Decodes the entry of a response, which must be for the requested path.
fn checked_entry(
    content: &v1::FilesContent,
    requested: &TreePath,
) -> Result<Option<Entry>, SyncError> {
    let entry = content.entry.clone().ok_or_else(|| protocol_error("a response has no entry"))?;
    let (path, entry) = wire::entries(vec![entry])?.remove(0);
    if path != *requested {
        return Err(protocol_error("a response is for the wrong path"));
    }
    Ok(entry)
}

//! Receives the contents of the requested files into the stage, and checks each response.

use std::collections::BTreeMap;
use std::io;

use rustix::io::Errno;
use towline_filesync::tree::{Part, Stage, StagedFile};
use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{BLOCK, ContentId, Entry, Kind, TreePath};
use towline_proto::frame::Frame;
use towline_proto::v1;

use super::protocol_error;
use crate::engine::Engine;
use crate::link::{Receiver, SyncError};
use crate::progress::TransferProgress;

/// Local disk space that downloads always leave free.
const DISK_RESERVE: u64 = 64 << 20;

/// Bytes written between two checks of the free space.
const DISK_CHECK: u64 = 8 << 20;

/// A stage that is opened on first use.
pub(super) struct LazyStage(pub(super) Option<Stage>);

impl LazyStage {
    pub(super) fn get(&mut self, engine: &Engine) -> Result<&mut Stage, SyncError> {
        let stage = match self.0.take() {
            Some(stage) => stage,
            None => Stage::open(&engine.root, None, false)
                .map_err(SyncError::local("prepare changes in the folder"))?,
        };
        Ok(self.0.insert(stage))
    }
}

/// The result of fetching one path.
pub(super) enum Fetched {
    File { entry: Entry, file: StagedFile, content: ContentId },
    Changed,
    Failed(String),
}

/// The stream of file contents, in request order.
pub(super) struct Responses<'a> {
    pub(super) incoming: &'a mut Receiver,
    /// Contents that the guest pushed without a request.
    pub(super) pushed: BTreeMap<TreePath, v1::FilesContent>,
    pub(super) page: std::vec::IntoIter<v1::FilesContent>,
    pub(super) progress_meter: TransferProgress,
}

impl Responses<'_> {
    /// Receives the response for this path, including the blocks of a large file.
    pub(super) fn next(
        &mut self,
        path: &TreePath,
        engine: &mut Engine,
        stage: &mut LazyStage,
    ) -> Result<Fetched, SyncError> {
        let first = match self.pushed.remove(path) {
            Some(content) => v1::FilesContent { streamed: false, ..content },
            None => self.content()?,
        };
        let announced = checked(&first, path)?;
        let streamed = first.streamed;
        if !streamed {
            return self.finish(first, announced, None, engine, stage);
        }
        let announced =
            announced.ok_or_else(|| protocol_error("content was streamed for a missing file"))?;
        let mut received = Received::begin(path, &announced, first.from, engine, stage)?;
        let last = match self.rest(&mut received, engine) {
            Ok(last) => last,
            Err(error) => {
                // The next stream resumes from this offset.
                if let Some(stage) = stage.0.take() {
                    engine.parts.keep(path.clone(), announced.stamp, received.part, stage);
                }
                return Err(error);
            }
        };
        let entry = checked(&last, path)?;
        self.finish(last, entry, Some(received), engine, stage)
    }

    fn finish(
        &self,
        content: v1::FilesContent,
        entry: Option<Entry>,
        received: Option<Received>,
        engine: &Engine,
        stage: &mut LazyStage,
    ) -> Result<Fetched, SyncError> {
        let drop = |received: Option<Received>, stage: &mut LazyStage| {
            if let (Some(received), Some(stage)) = (received, &mut stage.0) {
                stage.discard(received.part.into_file().0);
            }
        };
        let entry = match (content.outcome(), entry) {
            (v1::FilesOutcome::Done, Some(entry)) if entry.kind == Kind::File => entry,
            (v1::FilesOutcome::Failed, _) => {
                drop(received, stage);
                return Ok(Fetched::Failed(crate::link::printable(&content.message)));
            }
            _ => {
                drop(received, stage);
                return Ok(Fetched::Changed);
            }
        };
        let size = entry.stamp.size;
        let mut received = match received {
            Some(received) if received.size != size => {
                return Err(protocol_error("a file's size differs from the announced size"));
            }
            Some(received) => received,
            None => Received::new(size, engine, stage)?,
        };
        if !content.inline.is_empty() {
            if content.inline.len() > BLOCK {
                return Err(protocol_error("inline content exceeds one block"));
            }
            received.block(0, &content.inline, engine)?;
        }
        let (file, content) = received.part.into_file();
        Ok(Fetched::File { entry, file, content })
    }

    /// Receives the blocks of a large file and its trailer.
    fn rest(
        &mut self,
        received: &mut Received,
        engine: &Engine,
    ) -> Result<v1::FilesContent, SyncError> {
        loop {
            let frame = self.incoming.next("waiting for a file's content")?;
            if !wire::is(&frame, FilesKind::Data) {
                let _: v1::FilesEnd =
                    wire::expect(&frame, FilesKind::ContentEnd, "DATA or CONTENT_END")?;
                return self.content();
            }
            let (offset, block) = split(&frame)?;
            received.block(offset, &block, engine)?;
            self.progress_meter.reached(offset);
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
struct Received {
    part: Part,
    size: u64,
    until_check: u64,
}

impl Received {
    fn new(size: u64, engine: &Engine, stage: &mut LazyStage) -> Result<Self, SyncError> {
        let part = stage
            .get(engine)?
            .part(size)
            .map_err(SyncError::local("create a file in the folder"))?;
        Ok(Self { part, size, until_check: 0 })
    }

    /// Starts receiving a file at offset `from`. An earlier stream delivered the bytes before it.
    fn begin(
        path: &TreePath,
        announced: &Entry,
        from: u64,
        engine: &mut Engine,
        stage: &mut LazyStage,
    ) -> Result<Self, SyncError> {
        let size = announced.stamp.size;
        // The partial file was deleted; the next stream transfers the whole file.
        let gone = |error| SyncError::Cut { doing: "resuming a file", source: Some(error) };
        let open = stage.get(engine)?;
        match engine.parts.take(path, announced.stamp, from, open).map_err(gone)? {
            Some(part) => Ok(Self { part, size, until_check: 0 }),
            None if from == 0 => Self::new(size, engine, stage),
            None => Err(protocol_error("a transfer resumes without a partial file")),
        }
    }

    fn block(&mut self, offset: u64, block: &[u8], engine: &Engine) -> Result<(), SyncError> {
        let length = block.len() as u64;
        if self.until_check < length {
            check_free_space(engine)?;
            self.until_check = DISK_CHECK;
        }
        self.until_check -= length;
        let written = self.part.block(offset, block);
        written.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => protocol_error(&error.to_string()),
            _ => SyncError::local("write a file in the folder")(error),
        })
    }
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOSPC | Errno::DQUOT))
}

fn check_free_space(engine: &Engine) -> Result<(), SyncError> {
    let free = engine.root.free_bytes().map_err(SyncError::local("check the free disk space"))?;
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
fn checked(content: &v1::FilesContent, requested: &TreePath) -> Result<Option<Entry>, SyncError> {
    let entry = content.entry.clone().ok_or_else(|| protocol_error("a response has no entry"))?;
    let (path, entry) = wire::entries(vec![entry])?.remove(0);
    if path != *requested {
        return Err(protocol_error("a response is for the wrong path"));
    }
    Ok(entry)
}

//! The sending side of an upload: reads the files of its jobs and builds their frames.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc;

use prost::Message as _;
use towline_filesync::chunks::{CHUNK_MIN, Chunked, Source};
use towline_filesync::tree::{FileReader, read_blocks};
use towline_filesync::wire::{self, FilesKind, PAGE_BYTES, ReceivedPrefix};
use towline_filesync::{BLOCK, Entry, Kind, TreePath, entry, guard};
use towline_proto::v1::{self, files_op::What};

use super::{Job, JobKind, Sent};
use crate::error::SyncError;
use crate::ledger::Journal;
use crate::transfer::dedup::{Files, FrameSink};
use crate::transfer::digests::{Blocks, DigestCache};
use crate::transfer::progress::TransferProgress;

/// Changes in one frame.
const OPS_PER_FRAME: usize = 1024;

/// Reading a file of this size may take a while without producing output, because zeros and resumed
/// prefixes are not sent.
const FLUSH_BEFORE_BYTES: u64 = 1 << 20;

/// Before a file of this size, draining all offers is worth a round trip.
const DRAIN_BEFORE_BYTES: u64 = 64 << 20;

/// A file of at most one block.
pub(super) struct SmallFile {
    entry: Entry,
    inline: Vec<u8>,
    source: Option<Source>,
}

impl SmallFile {
    /// Wraps content that has been read, and caches its digest.
    fn new(files: Files<'_>, path: &TreePath, entry: Entry, inline: Vec<u8>) -> Self {
        let mut source = None;
        if let Some(digests) = files.digests
            && inline.len() >= CHUNK_MIN
        {
            let digest = blake3::hash(&inline);
            digests.add(path, &entry, &[(0, digest)]);
            source = Some(Source { digest, unread: None });
        }
        Self { entry, inline, source }
    }
}

/// Returns whether an entry is a file of at most one block, which is sent inside its op.
fn is_small(entry: &Entry) -> bool {
    entry.kind == Kind::File && entry.stamp.size <= BLOCK as u64
}

/// Returns zeros in place of a file's block.
fn placeholder(entry: &Entry, offset: u64) -> &'static [u8] {
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    &ZEROS[..usize::try_from(entry.stamp.size - offset).map_or(BLOCK, |rest| rest.min(BLOCK))]
}

impl Job {
    /// Returns whether this version of the file may be sent. A group's files are valid only as
    /// listed.
    fn takes(&self, read: &Entry) -> bool {
        self.group_size == 0
            || matches!(&self.kind, JobKind::Put(listed, _) if read.survived_as(listed))
    }

    /// Looks up the listed version's digests. A group's files are always read.
    fn cached(&self, files: Files<'_>) -> Option<(Entry, Blocks)> {
        match &self.kind {
            JobKind::Put(listed, _) if self.group_size == 0 => {
                files.digests?.get(&self.path, listed)
            }
            _ => None,
        }
    }

    /// Prepares a small file. Any other, and any that fails, is read when it is sent.
    pub(super) fn preload(&self, files: Files<'_>) -> Option<SmallFile> {
        if !matches!(&self.kind, JobKind::Put(listed, _) if is_small(listed)) {
            return None;
        }

        // If the node probably has the content, the cached digest is offered without reading the file.
        // Otherwise it is better to read it here than in the thread that compresses.
        if files.digests.is_some_and(DigestCache::node_has_most)
            && let Some((entry, blocks)) = self.cached(files)
            && let [(_, digest)] = blocks[..]
        {
            let source = Some(Source { digest, unread: Some((self.path.clone(), 0)) });
            return Some(SmallFile { inline: placeholder(&entry, 0).to_vec(), entry, source });
        }

        let mut inline = Vec::new();
        let read = read_blocks(files.root, &self.path, |now, _, block| {
            inline = block.to_vec();
            if is_small(now) { Ok(()) } else { Err(io::ErrorKind::FileTooLarge.into()) }
        });
        let read = read.ok().filter(|read| !read.changed && self.takes(&read.entry))?;
        Some(SmallFile::new(files, &self.path, read.entry, inline))
    }

    fn op(&self, what: What) -> v1::FilesOp {
        v1::FilesOp {
            expected: Some(entry::to_wire(&self.path, self.expected.as_ref())),
            what: Some(what),
            ..v1::FilesOp::default()
        }
    }
}

/// Reads the laptop's files and sends them.
pub(super) struct Uploader<'a> {
    /// The sandbox's partial files from an earlier stream.
    prefixes: BTreeMap<TreePath, ReceivedPrefix>,
    out: FrameSink<'a>,
    sent_tx: mpsc::Sender<Sent>,
    progress_meter: TransferProgress,
    page: v1::FilesOps,
    /// The sources of the page's chunks, if the batch uses the cache of digests.
    sources: Vec<Source>,
    bytes: usize,
    /// A file of the current group was not sent whole, so the rest is not sent.
    is_torn: bool,
    journal: Journal,
    /// The versions that the next frame completes.
    versions: Vec<(TreePath, Entry)>,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(
        out: FrameSink<'a>,
        prefixes: BTreeMap<TreePath, ReceivedPrefix>,
        sent_tx: mpsc::Sender<Sent>,
        progress_meter: TransferProgress,
        journal: Journal,
    ) -> Self {
        let page = v1::FilesOps::default();
        Self {
            prefixes,
            out,
            sent_tx,
            progress_meter,
            page,
            sources: Vec::new(),
            bytes: 0,
            is_torn: false,
            journal,
            versions: Vec::new(),
        }
    }

    /// Sends all jobs. If `is_atomic`, the guest answers for a group only once it has all of its jobs.
    /// The jobs of a group are then passed to the receiving thread only after the last one was sent.
    pub(super) fn send_all(
        mut self,
        jobs: &[Job],
        preloaded: impl Iterator<Item = Option<SmallFile>>,
        is_atomic: bool,
    ) -> Result<(), SyncError> {
        let mut unreported = Vec::new();
        let mut rest_of_group = 0;
        for (index, preloaded) in preloaded.enumerate() {
            let job = jobs[index].clone();

            // A job outside of any group counts as a group of one.
            if rest_of_group == 0 {
                rest_of_group = job.group_size.max(1);
                self.is_torn = false;
                if is_atomic && job.group_size > 0 {
                    let group = jobs[index..].iter().take(job.group_size);
                    let paths = group.map(|job| wire::path(&job.path)).collect();
                    self.flush()?;
                    let group = v1::FilesLookup { paths, ..Default::default() };
                    self.frame(wire::frame(FilesKind::Group, &group).into())?;
                }
            }

            rest_of_group -= 1;
            let size = job.bytes();
            unreported.push(if self.is_torn {
                Sent::Raced(job.path)
            } else {
                self.send(job, preloaded)?
            });
            self.progress_meter.finished(size);

            if is_atomic && rest_of_group > 0 {
                continue;
            }
            // The receiving end is gone only when the barrier failed.
            if unreported.drain(..).any(|sent| self.sent_tx.send(sent).is_err()) {
                return Ok(());
            }
        }

        self.page.last = true;
        self.flush()?;
        self.drain()?;
        self.out.end()
    }

    /// Notes a version that the next frame puts in place.
    fn note_version(&mut self, job: &Job, version: &Entry) {
        // The base of a git index has the id of its staged content, and not that of its bytes.
        if !guard::goes_up_only(&job.path) {
            self.versions.push((job.path.clone(), version.clone()));
        }
    }

    fn frame(&mut self, frame: Chunked) -> Result<(), SyncError> {
        // If the results never come, the journal tells the next round what may have arrived.
        if let Err(error) = self.journal.announce_uploads(std::mem::take(&mut self.versions)) {
            self.out.abort(io::Error::other(error.to_string()));
            return Err(error);
        }

        if self.out.send(frame)? {
            // The receiver is gone only if the barrier failed, and then no reply comes.
            let _ = self.sent_tx.send(Sent::Offer);
            self.progress_meter.waiting(self.out.waiting());
        }
        Ok(())
    }

    fn drain(&mut self) -> Result<(), SyncError> {
        self.out.drain(|bytes| self.progress_meter.waiting(bytes))
    }

    fn send(&mut self, job: Job, preloaded: Option<SmallFile>) -> Result<Sent, SyncError> {
        match job.kind.clone() {
            JobKind::Remove => {
                self.add(&job, What::Remove(wire::path(&job.path)), Vec::new())?;
                Ok(Sent::Job(Box::new((job, None))))
            }
            JobKind::Set(local, mode) => {
                if job.expected.as_ref().is_some_and(|remote| remote.mode != mode) {
                    self.note_version(&job, &local);
                }
                let new_entry = Entry { mode, ..local.clone() };
                self.add(&job, What::Set(new_entry.to_wire(&job.path)), Vec::new())?;
                Ok(Sent::Job(Box::new((job, Some(local)))))
            }
            JobKind::Put(local, mode) if local.kind != Kind::File => {
                self.note_version(&job, &local);
                let new_entry = Entry { mode, ..local.clone() };
                self.add(&job, What::Put(new_entry.to_wire(&job.path)), Vec::new())?;
                Ok(Sent::Job(Box::new((job, Some(local)))))
            }
            JobKind::Put(_, mode) => match preloaded {
                Some(file) => self.send_inline(job, mode, file),
                None => self.send_file(job, mode),
            },
        }
    }

    fn send_inline(&mut self, job: Job, mode: u32, file: SmallFile) -> Result<Sent, SyncError> {
        let new_entry = Entry { mode, holds: None, ..file.entry };
        self.sources.extend(file.source);
        self.note_version(&job, &file.entry);
        self.add(&job, What::Put(new_entry.to_wire(&job.path)), file.inline)?;
        Ok(Sent::Job(Box::new((job, Some(file.entry)))))
    }

    /// Offers a large file by its cached digests if it can, and otherwise reads it.
    fn send_file(&mut self, job: Job, mode: u32) -> Result<Sent, SyncError> {
        let files = self.out.files;
        let cached = job.cached(files).filter(|(entry, _)| {
            entry.stamp.size > BLOCK as u64
                && !self.prefixes.contains_key(&job.path)
                && files.root.is_unchanged(&job.path, entry)
        });
        let Some((entry, blocks)) = cached else { return self.read_and_send(job, mode) };

        self.announce(&job, &Entry { holds: None, ..entry }, mode, 0)?;
        for (offset, digest) in blocks {
            self.progress_meter.reached(offset);
            let source = Source { digest, unread: Some((job.path.clone(), offset)) };
            self.frame(
                Chunked::data(offset, placeholder(&entry, offset)).with_sources(vec![source]),
            )?;
        }

        self.note_version(&job, &entry);
        self.end_file(&v1::FilesEnd { whole: true, entry: None })?;
        Ok(Sent::Job(Box::new((job, Some(entry)))))
    }

    /// Sends a block that has been read, and adds its digest to `blocks`.
    fn send_block(
        &mut self,
        offset: u64,
        block: &[u8],
        blocks: Option<&mut Blocks>,
    ) -> Result<(), SyncError> {
        let mut sources = Vec::new();
        if let Some(blocks) = blocks {
            let digest = blake3::hash(block);
            blocks.push((offset, digest));
            if block.len() >= CHUNK_MIN {
                sources.push(Source { digest, unread: None });
            }
        }
        self.frame(Chunked::data(offset, block).with_sources(sources))
    }

    fn end_file(&mut self, end: &v1::FilesEnd) -> Result<(), SyncError> {
        self.frame(wire::frame(FilesKind::OpEnd, end).into())
    }

    fn read_and_send(&mut self, job: Job, mode: u32) -> Result<Sent, SyncError> {
        let files = self.out.files;
        // A resumed transfer lacks the digests of its first blocks.
        let digests = if self.prefixes.contains_key(&job.path) { None } else { files.digests };
        let mut blocks = Blocks::new();
        let mut inline = Vec::new();
        let mut streamed = false;
        let mut send_error = None;

        if job.bytes() >= FLUSH_BEFORE_BYTES {
            // The read may outlast the timeout for the results of the queued ops.
            self.flush()?;
        }
        if job.bytes() >= DRAIN_BEFORE_BYTES {
            self.drain()?;
        }

        // A file of one block is collected and sent inline below. A larger one is announced with its
        // first block, and then streamed.
        let read = self.open(&job.path).and_then(|reader| {
            reader.blocks(|now, offset, block| {
                if now.stamp.size <= BLOCK as u64 {
                    inline = block.to_vec();
                    return Ok(());
                }

                self.progress_meter.reached(offset);
                let sent = match (std::mem::replace(&mut streamed, true), block) {
                    // The sandbox already has the bytes before this offset.
                    (false, []) => self.announce(&job, now, mode, offset),
                    (false, _) => self.announce(&job, now, mode, 0),
                    (true, _) => Ok(()),
                };
                let sent = sent.and_then(|()| match block {
                    [] => Ok(()),
                    block => self.send_block(offset, block, digests.and(Some(&mut blocks))),
                });
                sent.map_err(|error| {
                    send_error = Some(error);
                    io::Error::from(io::ErrorKind::BrokenPipe)
                })
            })
        });
        if let Some(error) = send_error {
            return Err(error);
        }

        // A file that changed during the read is torn. The guest must not put it in place.
        let is_whole = read.as_ref().is_ok_and(|read| !read.changed && job.takes(&read.entry));
        self.is_torn = !is_whole;
        if streamed {
            if is_whole && let Ok(read) = &read {
                self.note_version(&job, &read.entry);
            }
            self.end_file(&v1::FilesEnd { whole: is_whole, entry: None })?;
        }
        if is_whole && let (Some(digests), Ok(read)) = (digests, &read) {
            digests.add(&job.path, &read.entry, &blocks);
        }

        match read {
            // The op was announced, so a result follows; it reports no change unless the file was
            // whole.
            Ok(read) if streamed => Ok(Sent::Job(Box::new((job, Some(read.entry))))),
            Err(_) if streamed => {
                Ok(Sent::Job(Box::new((job, Some(Entry::new(Kind::File, mode))))))
            }
            Ok(_) if !is_whole => Ok(Sent::Raced(job.path)),
            Ok(read) => {
                let file = SmallFile::new(files, &job.path, read.entry, inline);
                self.send_inline(job, mode, file)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Sent::Raced(job.path)),
            Err(error) => Ok(Sent::Failed(job.path, error.to_string())),
        }
    }

    /// Opens a file and skips the prefix that the sandbox already has.
    fn open(&mut self, path: &TreePath) -> io::Result<FileReader> {
        let mut reader = FileReader::open(self.out.files.root, path)?;
        if let Some(prefixes) = self.prefixes.remove(path) {
            reader.pass_over(&prefixes, |offset| self.progress_meter.reached(offset))?;
        }
        Ok(reader)
    }

    /// Announces that the blocks of a file follow, starting at `from`.
    fn announce(&mut self, job: &Job, now: &Entry, mode: u32, from: u64) -> Result<(), SyncError> {
        let new_entry = Entry { mode, ..now.clone() };
        let op =
            v1::FilesOp { streamed: true, from, ..job.op(What::Put(new_entry.to_wire(&job.path))) };
        self.page.ops.push(op);
        self.flush()
    }

    fn add(&mut self, job: &Job, what: What, inline: Vec<u8>) -> Result<(), SyncError> {
        let op = v1::FilesOp { inline, ..job.op(what) };
        self.bytes += op.encoded_len();
        self.page.ops.push(op);
        if self.bytes < PAGE_BYTES && self.page.ops.len() < OPS_PER_FRAME {
            Ok(())
        } else {
            self.flush()
        }
    }

    fn flush(&mut self) -> Result<(), SyncError> {
        self.bytes = 0;
        let page = std::mem::take(&mut self.page);
        if page.ops.is_empty() && !page.last {
            return Ok(());
        }
        let sources = std::mem::take(&mut self.sources);
        self.frame(Chunked::ops(&page).with_sources(sources))
    }
}

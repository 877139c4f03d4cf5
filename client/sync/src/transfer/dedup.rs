//! Deduplicates one batch of upload frames against the node's chunk store (decision 0039).
//!
//! The first frames are sent directly, so a small edit costs no round trip. Later frames are
//! offered, and completed in order as the replies arrive.

use std::io;
use std::sync::mpsc;

use towline_filesync::chunks::{Chunked, Offers};
use towline_filesync::tree::{FileReader, Root};
use towline_proto::v1::ChunksHave;

use crate::error::SyncError;
use crate::transfer::digests::DigestCache;
use crate::transfer::link::Sender;

/// Bytes sent without an offer. At 100 Mbit/s they take as long as a 20 ms round trip.
const DIRECT_BYTES: usize = 256 << 10;

/// The files that a batch uploads.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    pub(crate) root: &'a Root,
    pub(crate) digests: Option<&'a DigestCache>,
}

impl Files<'_> {
    /// Reads the content of a frame's placeholders, unless the node has their chunks. An offer
    /// cannot be withdrawn, so a file that has changed since then ends the stream.
    fn load(self, frame: &mut Chunked, have: &[bool], out: &Sender) -> Result<(), SyncError> {
        let Some(digests) = self.digests else { return Ok(()) };
        digests.note_reply(have);
        let result = frame.load(have, |path, offset, buffer| {
            FileReader::open(self.root, path)?.read_exact_at(buffer, offset)
        });
        result.map_err(|error| {
            digests.discard();
            out.abort(error);
            SyncError::Cut { doing: "reading a file that the node lacks", source: None }
        })
    }

    /// Sends the rest of the oldest offer.
    fn complete(
        self,
        offers: &mut Offers,
        answer: &ChunksHave,
        out: &Sender,
    ) -> Result<(), SyncError> {
        if let Some(oldest) = offers.oldest_mut() {
            self.load(oldest, &answer.have, out)?;
        }
        out.send_uncompressed(offers.rest(answer)?)
    }
}

/// The sink for the frames of one batch.
pub(crate) struct FrameSink<'a> {
    pub(crate) files: Files<'a>,
    out: Sender,
    /// `None`: the node has no store.
    answers: Option<mpsc::Receiver<ChunksHave>>,
    direct_bytes: usize,
    offers: Option<Offers>,
}

impl<'a> FrameSink<'a> {
    pub(crate) fn new(
        files: Files<'a>,
        out: Sender,
        answers: Option<mpsc::Receiver<ChunksHave>>,
    ) -> Self {
        Self { files, out, answers, direct_bytes: 0, offers: None }
    }

    /// Sends or queues a frame. Returns true if it was offered; the caller must then read the
    /// stream until the reply arrives.
    pub(crate) fn send(&mut self, mut next: Chunked) -> Result<bool, SyncError> {
        let answers = match &self.answers {
            Some(answers) if self.direct_bytes >= DIRECT_BYTES => answers,
            _ => {
                self.files.load(&mut next, &[], &self.out)?;
                self.direct_bytes = self.direct_bytes.saturating_add(next.frame.body.len());
                return self.out.frame(next.frame).map(|()| false);
            }
        };

        let offers = self.offers.take().map_or_else(Offers::new, Ok);
        let offers = self.offers.insert(offers.map_err(SyncError::local("compress a file"))?);

        // Complete at most one answered offer here, unless room is needed. If this offer were queued
        // behind the data of all answered ones, the link would sit idle while its reply travels.
        if let Ok(answer) = answers.try_recv() {
            self.files.complete(offers, &answer, &self.out)?;
        }
        while !offers.has_room_for(&next) {
            self.files.complete(offers, &wait(answers)?, &self.out)?;
        }
        self.out.send_uncompressed(offers.offer(next)).map(|()| true)
    }

    /// Fails the stream, whose receiver would otherwise wait for the results of unsent frames.
    pub(crate) fn abort(&self, error: io::Error) {
        self.out.abort(error);
    }

    /// Returns the number of bytes still to be sent.
    pub(crate) fn waiting(&self) -> u64 {
        self.offers.as_ref().map_or(0, |offers| offers.bytes() as u64)
    }

    /// Sends all queued frames, reporting the remaining bytes after each.
    pub(crate) fn drain(&mut self, mut report: impl FnMut(u64)) -> Result<(), SyncError> {
        let (Some(offers), Some(answers)) = (&mut self.offers, &self.answers) else {
            return Ok(());
        };
        while !offers.is_empty() {
            self.files.complete(offers, &wait(answers)?, &self.out)?;
            report(offers.bytes() as u64);
        }
        Ok(())
    }

    /// Ends a drained batch.
    pub(crate) fn end(self) -> Result<(), SyncError> {
        self.offers.map_or(Ok(()), |offers| self.out.send_uncompressed(offers.end()))
    }
}

/// Waits for a reply. The stream's reader enforces the timeout.
fn wait(answers: &mpsc::Receiver<ChunksHave>) -> Result<ChunksHave, SyncError> {
    answers
        .recv()
        .map_err(|_| SyncError::Cut { doing: "querying the node's chunk store", source: None })
}

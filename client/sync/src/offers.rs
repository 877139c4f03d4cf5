//! The frames of one run of changes, without what the node's chunk store has (decision 0039).
//!
//! The first of them go as they are, so that an edit waits for no answer. The others are offered, and follow
//! in order as answers come.

use std::sync::mpsc;

use towline_filesync::chunks::{Chunked, Offers};
use towline_proto::v1::ChunksHave;

use super::link::{Sender, SyncError};

/// Bytes that go unasked: at 100 Mbit/s they take as long as a question over 20 ms.
const UNASKED: usize = 256 << 10;

/// Where the frames of a run go.
pub(super) struct Outlet {
    out: Sender,
    /// `None`: the node has no store.
    answers: Option<mpsc::Receiver<ChunksHave>>,
    unasked: usize,
    offers: Option<Offers>,
}

impl Outlet {
    pub(super) fn new(out: Sender, answers: Option<mpsc::Receiver<ChunksHave>>) -> Self {
        Self { out, answers, unasked: 0, offers: None }
    }

    /// Sends a frame, now or later. True: it was offered, and somebody must read the stream until the answer
    /// has come.
    pub(super) fn send(&mut self, next: Chunked) -> Result<bool, SyncError> {
        let Some(answers) = self.answers.as_ref().filter(|_| self.unasked >= UNASKED) else {
            self.unasked = self.unasked.saturating_add(next.frame.body.len());
            return self.out.frame(next.frame).map(|()| false);
        };
        let offers = self.offers.take().map_or_else(Offers::new, Ok);
        let offers = self.offers.insert(offers.map_err(SyncError::local("compress a file"))?);
        // One for one: behind all that is answered, this offer would leave the link idle for a round trip.
        if let Ok(answer) = answers.try_recv() {
            self.out.as_it_is(offers.rest(&answer)?)?;
        }
        while !offers.has_room_for(&next) {
            self.out.as_it_is(offers.rest(&wait(answers)?)?)?;
        }
        self.out.as_it_is(offers.offer(next)).map(|()| true)
    }

    /// Bytes that are still to be sent.
    pub(super) fn waiting(&self) -> u64 {
        self.offers.as_ref().map_or(0, |offers| offers.bytes() as u64)
    }

    /// Sends all that waits, and tells after each frame how many bytes still do.
    pub(super) fn drain(&mut self, mut tell: impl FnMut(u64)) -> Result<(), SyncError> {
        let (Some(offers), Some(answers)) = (&mut self.offers, &self.answers) else {
            return Ok(());
        };
        while !offers.is_empty() {
            self.out.as_it_is(offers.rest(&wait(answers)?)?)?;
            tell(offers.bytes() as u64);
        }
        Ok(())
    }

    /// Ends a run that was drained.
    pub(super) fn end(self) -> Result<(), SyncError> {
        self.offers.map_or(Ok(()), |offers| self.out.as_it_is(offers.end()))
    }
}

/// Whoever reads the stream bounds this wait.
fn wait(answers: &mpsc::Receiver<ChunksHave>) -> Result<ChunksHave, SyncError> {
    answers.recv().map_err(|_| SyncError::Cut { doing: "asking its node", source: None })
}

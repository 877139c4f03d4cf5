//! The initial upload, which a new sandbox's node writes into the disk while the sandbox starts
//! (decision 0053). It is an ordinary round against an empty tree.

use std::sync::Arc;

use towline_filesync::initial;

use super::engine::{Direction, Engine, RoundMode};
use super::link::{Receiver, Sender, SyncError};

impl Engine {
    /// Uploads as much as the node takes. Pending requests wait for the next stream, to the guest,
    /// which gets the rest.
    pub(super) fn upload_initially(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        if let Some(request) = incoming.first_request() {
            self.progress = request.progress.clone();
        }
        let done = self.round(RoundMode::Barrier(Direction::Up), out, incoming);
        self.progress = Arc::new(|_| {});
        match (&done, &mut self.state.head.index) {
            (Ok(()), Some(index)) => index.sequence = initial::SEQUENCE,
            (Ok(()), None) => {}
            // Results may be missing. With the node's sequence number, the guest lists everything.
            (Err(error), _) => tracing::debug!(%error, "the initial upload ended early"),
        }
        done
    }
}

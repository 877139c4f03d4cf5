//! The initial upload, which a new sandbox's node writes into the disk while the sandbox starts
//! (decision 0053). It is an ordinary round against an empty tree.

use tokio::sync::oneshot;
use towline_filesync::initial;
use towline_proto::v1;

use crate::engine::Engine;
use crate::error::SyncError;
use crate::plan::RoundMode;
use crate::request::Direction;
use crate::request::no_progress;
use crate::target::{SyncTarget, UPLOAD_MARKER};
use crate::transfer::link::{Receiver, Sender};

/// The engine's state from the start of an initial upload to its first barrier with the guest.
#[derive(Default)]
pub(crate) struct InitialUpload {
    /// The stream's peer is the node, which takes the initial upload.
    pub(crate) is_running: bool,
    /// The sandbox is private, and has yet to receive the folder.
    pub(crate) is_for_private_copy: bool,
    /// Takes the HELLO with which the stream to the guest is opened early.
    pub(crate) next_stream: Option<oneshot::Sender<v1::FilesHello>>,
    /// The next handshake is on that stream.
    pub(crate) is_hello_sent: bool,
    /// The guest delays commands until it gets `RELEASE_COMMANDS`.
    pub(crate) delays_commands: bool,
    /// `RELEASE_COMMANDS` is to be sent after the next batch of a repository's edits.
    pub(crate) releases_after_edits: bool,
}

impl InitialUpload {
    pub(super) fn new(target: &SyncTarget) -> Self {
        let is_for_private_copy = target.sandbox_state().join(UPLOAD_MARKER).exists();
        Self { is_for_private_copy, ..Self::default() }
    }
}

impl Engine {
    /// Uploads as much as the node takes. Pending requests wait for the next stream, to the guest,
    /// which gets the rest.
    pub(crate) fn upload_initially(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        if let Some(request) = incoming.first_request() {
            self.progress = request.progress.clone();
        }
        let result = self.round(RoundMode::Barrier(Direction::Up), out, incoming);
        self.progress = no_progress();

        if let Err(error) = &result {
            // Some results may be missing, so the ledger's tree may be incomplete. The index keeps the
            // node's sequence number, which makes the guest send a complete listing.
            tracing::debug!(%error, "the initial upload ended early");
            return result;
        }

        let index = self.ledger.index().cloned();
        self.ledger
            .set_index(index.map(|index| v1::FilesIndex { sequence: initial::SEQUENCE, ..index }));
        self.ledger.commit()
    }
}

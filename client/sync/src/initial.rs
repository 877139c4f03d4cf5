//! The initial upload, which a new sandbox's node writes into the disk while the sandbox starts
//! (decision 0053). It is an ordinary round against an empty tree.

use std::sync::Arc;

use tokio::sync::oneshot;
use towline_filesync::initial;
use towline_proto::v1;

use super::engine::{Direction, Engine, RoundMode};
use super::link::{Receiver, Sender, SyncError};
use super::seed::Seed;

/// The engine's state from the start of an initial upload to its first barrier with the guest.
#[derive(Default)]
pub(super) struct InitialUpload {
    /// Takes the HELLO with which the stream to the guest is opened early.
    pub(super) next_stream: Option<oneshot::Sender<v1::FilesHello>>,
    /// The next handshake is on that stream.
    pub(super) is_hello_sent: bool,
    /// The guest holds commands until it gets `RELEASE_COMMANDS`.
    pub(super) holds_commands: bool,
    /// That frame follows the next batch of a repository's edits.
    pub(super) releases_after_edits: bool,
    /// The files that the node already has. `None` if it keeps no seeds.
    pub(super) seed: Option<Arc<Seed>>,
}

impl Engine {
    /// Takes the node's answer to the handshake.
    pub(super) fn begin_initial_upload(&mut self, ready: &v1::FilesReady) {
        self.state.head.index.clone_from(&ready.index);
        // File systems without modes, such as FAT, also lack the change times that identify a version.
        let uses_seed = ready.keeps_seed && self.root.features().has_modes;
        self.initial.seed =
            uses_seed.then(|| Arc::new(Seed::load(&self.shared_state, &ready.seed)));
    }

    /// Records the uploaded versions if they are the node's new seed.
    fn record_seed(&mut self) {
        let Some((seed, index)) = self.initial.seed.take().zip(self.state.head.index.as_ref())
        else {
            return;
        };
        let uploaded = self.state.bases.iter().map(|(path, base)| (path, base.laptop()));
        if initial::becomes_seed(self.report.bytes, seed.reused_bytes())
            && let Err(error) = seed.save_next(&index.id, uploaded)
        {
            tracing::debug!(%error, "could not record the folder's seed");
        }
    }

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
        self.record_seed();
        match (&done, &mut self.state.head.index) {
            (Ok(()), Some(index)) => index.sequence = initial::SEQUENCE,
            (Ok(()), None) => {}
            // Results may be missing. With the node's sequence number, the guest lists everything.
            (Err(error), _) => tracing::debug!(%error, "the initial upload ended early"),
        }
        done
    }
}

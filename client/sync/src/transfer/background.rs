//! Downloads one file on a stream of its own, so that the session's stream stays free for barriers.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};

use tokio::task::AbortHandle;
use towline_filesync::TreePath;
use towline_filesync::compression::WINDOW_LOG;
use towline_filesync::tree::{Parts, Root};
use towline_filesync::wire::{self, FilesKind};
use towline_proto::v1;

use super::fetch::{Fetched, FileRequest, Inbox, LazyStage, fetch};
use super::link::{Receiver, Sender};
use crate::error::{SyncError, protocol_error};
use crate::request::no_progress;

/// Blocking work on a stream.
pub(crate) type StreamWork = Box<dyn FnOnce(Sender, Receiver) + Send>;

/// Opens another stream to the sandbox, and runs work on it. Aborting the task closes the stream. The
/// work is dropped if no stream can be opened.
pub(crate) type StreamSource = Arc<dyn Fn(StreamWork) -> AbortHandle + Send + Sync>;

/// A download in progress. It is cancelled when it is dropped.
#[derive(Debug)]
pub(crate) struct BackgroundDownload {
    pub(crate) path: TreePath,
    task: AbortHandle,
    outcome: mpsc::Receiver<Outcome>,
}

/// The end of a background download.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The guest has answered. The stage has the file.
    Answered(Box<Fetched>, LazyStage),
    /// The stream has broken, or could not be opened. These partial files remain.
    Broken(Parts),
}

impl BackgroundDownload {
    /// Starts a download, which may resume one of `parts`. `wake` is called when it has ended.
    pub(crate) fn start(
        request: FileRequest,
        root: Root,
        mut parts: Parts,
        streams: &StreamSource,
        wake: impl FnOnce() + Send + 'static,
    ) -> Self {
        let path = request.path.clone();
        let (outcome_tx, outcome) = mpsc::channel();

        let task = streams(Box::new(move |out, mut incoming| {
            let mut stage = LazyStage::default();
            let inbox = Inbox {
                root: &root,
                stage: &mut stage,
                parts: &mut parts,
                pushed: BTreeMap::new(),
                progress: no_progress(),
            };
            let outcome = match download(request, inbox, &out, &mut incoming) {
                Ok(fetched) => Outcome::Answered(Box::new(fetched), stage),
                Err(error) => {
                    tracing::debug!(%error, "a background download ended early");
                    Outcome::Broken(parts)
                }
            };
            if outcome_tx.send(outcome).is_ok() {
                wake();
            }
        }));
        Self { path, task, outcome }
    }

    /// Returns the outcome if the download has ended.
    pub(crate) fn poll(&self) -> Option<Outcome> {
        match self.outcome.try_recv() {
            Ok(outcome) => Some(outcome),
            Err(mpsc::TryRecvError::Empty) => None,
            Err(mpsc::TryRecvError::Disconnected) => Some(Outcome::Broken(Parts::default())),
        }
    }

    /// Closes the stream, and returns the outcome, which has any data that has arrived.
    pub(crate) fn stop(self) -> Outcome {
        self.task.abort();
        self.outcome.recv().unwrap_or_else(|_| Outcome::Broken(Parts::default()))
    }
}

impl Drop for BackgroundDownload {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn download(
    request: FileRequest,
    inbox: Inbox<'_>,
    out: &Sender,
    incoming: &mut Receiver,
) -> Result<Fetched, SyncError> {
    let hello = v1::FilesHello {
        protocol: wire::GROUPS_VERSION,
        packed: true,
        window_log: WINDOW_LOG,
        downloads_only: true,
        ..v1::FilesHello::default()
    };
    out.send(FilesKind::Hello, &hello)?;
    let ready: v1::FilesReady = incoming.expect(FilesKind::Ready, "waiting for its READY")?;
    if !ready.sends_deltas {
        return Err(protocol_error("the second stream reached an older guest agent"));
    }

    let mut result = Fetched::Changed;
    fetch(&[request], inbox, out, incoming, |_, fetched, _, _| {
        result = fetched;
        Ok(())
    })?;
    Ok(result)
}

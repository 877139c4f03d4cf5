//! The chunk store: a cache of the folder content that clients have uploaded. It makes a second
//! sandbox, a renamed directory or a small edit to a large file cheap to sync (decision 0039).
//!
//! The node proxies a files stream and reassembles its frames (`towline_filesync::chunks`). The
//! guest takes no part: it cannot query or fill the store, or answer on the node's behalf.

mod store;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use towline_filesync::chunks::Assembler;
use towline_filesync::wire::WireError;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{StreamError, StreamErrorCode};
use towline_streams::{FrameReader, FrameWriter};

use crate::streams::{BATCH_BYTES, read_batch};
use store::{Scope, Segments};

/// The store's directory within the data directory.
pub const FOLDER: &str = "chunks";

/// Streams per sandbox that may use the store at once, each with up to 27 MiB of the node's memory.
/// Further streams are spliced unchanged.
const STREAMS_MAX: usize = 2;

/// Interval for confirming to the client that its frames arrive. On a slow link an upload continues
/// for minutes after the last reply.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Capacity of the queue for the node's own replies.
const QUEUE: usize = 16;

/// A node's chunk store.
#[derive(Debug, Clone)]
pub struct Chunks {
    segments: Arc<Segments>,
    streams: Arc<Mutex<BTreeMap<SandboxId, Weak<Semaphore>>>>,
}

/// One files stream's handle on the chunk store.
#[derive(Debug)]
pub struct Access {
    scope: Scope,
    assembler: Assembler,
    _slot: OwnedSemaphorePermit,
}

impl Chunks {
    /// Opens the store in a data directory and limits it to `mib` MiB. A limit of 0 disables the
    /// store and deletes its content.
    pub fn open(data: &Path, mib: u64) -> Option<Self> {
        let bytes_max = mib.saturating_mul(1 << 20);
        let segments = Arc::new(Segments::open(data.join(FOLDER), bytes_max));
        (mib > 0).then(|| Self { segments, streams: Arc::default() })
    }

    /// Returns a handle for one stream, or `None` if the sandbox has too many. Chunks are scoped to
    /// the user and the project: no other user or project can find them.
    pub fn access(&self, sandbox: SandboxId, project: &str, user: &str) -> Option<Access> {
        self.access_as(sandbox, project, user, user)
    }

    /// Like [`Self::access`]. The chunks are found under `unique_name`, which a later user of the same
    /// name does not get, and are deleted when `user` is removed.
    pub(super) fn access_as(
        &self,
        sandbox: SandboxId,
        project: &str,
        user: &str,
        unique_name: &str,
    ) -> Option<Access> {
        let mut all = self.streams.lock();
        all.retain(|_, slots| slots.strong_count() > 0);

        let slots = all.get(&sandbox).and_then(Weak::upgrade);
        let slots = slots.unwrap_or_else(|| Arc::new(Semaphore::new(STREAMS_MAX)));
        all.insert(sandbox, Arc::downgrade(&slots));

        Some(Access {
            scope: Scope::new(Arc::clone(&self.segments), project, user, unique_name),
            assembler: Assembler::default(),
            _slot: slots.try_acquire_owned().ok()?,
        })
    }

    /// Deletes the chunks of all projects but these, and those of the removed users. Blocks.
    pub(crate) fn retain<'a>(
        &self,
        projects: impl Iterator<Item = &'a str>,
        removed_users: &[&str],
    ) {
        self.segments.retain(projects, removed_users);
    }
}

impl Access {
    /// Proxies a files stream whose OPEN has been sent to the guest. Each direction runs to its own
    /// end, as in [`towline_streams::splice`].
    pub async fn carry(
        self,
        from_laptop: FrameReader<impl AsyncRead + Unpin>,
        to_laptop: FrameWriter<impl AsyncWrite + Unpin>,
        from_guest: FrameReader<impl AsyncRead + Unpin>,
        to_guest: FrameWriter<impl AsyncWrite + Unpin>,
    ) -> io::Result<()> {
        let (replies, queued) = mpsc::channel(QUEUE);
        let (up, down) = tokio::join!(
            self.up(from_laptop, to_guest, replies),
            down(from_guest, to_laptop, queued)
        );
        up.and(down)
    }

    async fn up(
        mut self,
        mut from_laptop: FrameReader<impl AsyncRead + Unpin>,
        mut to_guest: FrameWriter<impl AsyncWrite + Unpin>,
        replies: mpsc::Sender<Frame>,
    ) -> io::Result<()> {
        let mut last_keepalive = Instant::now();
        while let Some(mut batch) = read_batch(&mut from_laptop).await? {
            while !batch.is_empty() {
                // Frames stay in order, so one that is not for the store goes out before later ones
                // are handled.
                if let Some(frame) = batch.pop_front_if(|frame| !is_for_store(frame)) {
                    to_guest.send(&frame).await?;
                    continue;
                }

                // The store blocks, so the stream's state moves to a blocking thread and back.
                let outputs;
                (outputs, self, batch) =
                    spawn_blocking(move || (self.take(&mut batch), self, batch)).await?;
                for output in outputs {
                    output.send(&mut to_guest, &replies).await?;
                }

                if last_keepalive.elapsed() >= KEEPALIVE_INTERVAL
                    && replies.try_send(ready()).is_ok()
                {
                    last_keepalive = Instant::now();
                }
            }
        }
        to_guest.finish().await
    }

    /// Handles frames until the reassembled ones fill a batch. Does blocking disk I/O.
    fn take(&mut self, batch: &mut VecDeque<Frame>) -> Vec<Output> {
        let mut store = self.scope.reader();
        let mut outputs = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(frame) = batch.pop_front_if(|frame| is_for_store(frame))
        {
            let output = if frame.is(FrameKind::ChunksOffer) {
                self.assembler.answer(&frame, &mut store).map(Output::Reply).map(Some)
            } else {
                self.assembler.assemble(&frame, &mut store).map(|whole| whole.map(Output::ToGuest))
            };
            outputs.extend(output.unwrap_or_else(|error| Some(Output::Refusal(error))));

            match outputs.last() {
                Some(Output::ToGuest(whole)) => bytes += whole.body.len(),
                Some(Output::Refusal(_)) => break,
                Some(Output::Reply(_)) | None => {}
            }
        }
        outputs
    }
}

/// The result of a frame for the store.
enum Output {
    ToGuest(Frame),
    Reply(Frame),
    Refusal(WireError),
}

impl Output {
    async fn send(
        self,
        to_guest: &mut FrameWriter<impl AsyncWrite + Unpin>,
        replies: &mpsc::Sender<Frame>,
    ) -> io::Result<()> {
        match self {
            Self::ToGuest(frame) => to_guest.send(&frame).await,
            Self::Reply(frame) => replies.send(frame).await.map_err(io::Error::other),
            Self::Refusal(error) => {
                let code = StreamErrorCode::Invalid.into();
                let refusal = StreamError { code, message: error.to_string() };
                // The client may already have disconnected.
                let _ = replies.send(Frame::message(FrameKind::Error, &refusal)).await;
                Err(io::Error::other(error))
            }
        }
    }
}

fn is_for_store(frame: &Frame) -> bool {
    frame.is(FrameKind::ChunksOffer) || frame.is(FrameKind::ChunksRest)
}

async fn down(
    mut from_guest: FrameReader<impl AsyncRead + Unpin>,
    mut to_laptop: FrameWriter<impl AsyncWrite + Unpin>,
    mut queued: mpsc::Receiver<Frame>,
) -> io::Result<()> {
    // The first frame tells the client that this stream has a chunk store.
    to_laptop.send(&ready()).await?;
    loop {
        // Both branches are cancel-safe.
        let frame = tokio::select! {
            biased;
            Some(frame) = queued.recv() => frame,
            frame = from_guest.next() => match frame? {
                Some(frame) if frame.is(FrameKind::ChunksHave) => {
                    return Err(io::Error::other("the guest sent a frame that only the chunk store may send"));
                }
                Some(frame) => frame,
                None => return to_laptop.finish().await,
            },
        };
        to_laptop.send(&frame).await?;
    }
}

fn ready() -> Frame {
    Frame::raw(FrameKind::ChunksReady, Bytes::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_per_sandbox_are_limited() {
        let data = tempfile::tempdir().unwrap();
        let chunks = Chunks::open(data.path(), 1).unwrap();
        let access = |id| chunks.access(SandboxId::from_bytes([id; 16]), "shop", "ann");
        let mut open: Vec<_> = (0..STREAMS_MAX).map(|_| access(1).unwrap()).collect();
        assert!(access(1).is_none() && access(2).is_some());
        open.pop();
        assert!(access(1).is_some());
    }

    #[tokio::test]
    async fn a_guest_cannot_answer_for_the_store() {
        let forged = Frame::raw(FrameKind::ChunksHave, Bytes::new()).to_bytes();
        let mut received = Vec::new();
        let (_say, queued) = mpsc::channel(1);
        let ended =
            down(FrameReader::new(&forged[..]), FrameWriter::new(&mut received), queued).await;
        assert!(ended.is_err());
        assert_eq!(received, ready().to_bytes());
    }
}

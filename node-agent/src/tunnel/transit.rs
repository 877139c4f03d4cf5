//! The two ends of a move between clusters: exports a checkpoint's content to a client, and imports
//! an arriving sandbox's disk from one.
//!
//! Each stream has a blocking thread, behind short queues. The node sends an empty DISK_EXTENT as a
//! keep-alive, because hashing a disk can take minutes.

mod export;
mod import;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use towline_checkpoints::{Error, Progress};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{DiskExportOpen, DiskExtent, DiskImportOpen, StreamErrorCode};

use super::Tunnel;
use crate::gates::Refused;
use crate::{crashes, streams};

/// Maximum concurrent transfers, in both directions together.
const TRANSFERS_MAX: usize = 8;
/// Frames queued in each direction.
const QUEUE_CAPACITY: usize = 4;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a client that neither sends nor reads counts as gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time that a client gets to read a refusal before its stream is reset.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The transfers in progress.
#[derive(Debug)]
pub(super) struct Transfers {
    permits: Semaphore,
    imports: Mutex<BTreeMap<SandboxId, Weak<ImportSlot>>>,
}

/// The right to write one sandbox's disk. The newest stream takes it over, because the stream of a
/// killed client stays open for a while.
#[derive(Debug, Default)]
struct ImportSlot {
    newest: watch::Sender<u64>,
    writer: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Transfers {
    fn default() -> Self {
        Self { permits: Semaphore::new(TRANSFERS_MAX), imports: Mutex::default() }
    }
}

impl Transfers {
    fn import_slot(&self, sandbox: SandboxId) -> Arc<ImportSlot> {
        let mut imports = self.imports.lock();
        imports.retain(|_, slot| slot.strong_count() > 0);
        let slot = imports.get(&sandbox).and_then(Weak::upgrade).unwrap_or_default();
        imports.insert(sandbox, Arc::downgrade(&slot));
        slot
    }

    /// Runs `work` on a blocking thread, connected to the stream, until either of them ends.
    async fn run(
        &self,
        stream: &mut LinkStream,
        work: impl FnOnce(&mut Peer) -> Result<(), Refused> + Send + 'static,
    ) -> Result<(), Refused> {
        let _permit = self.permits.try_acquire().map_err(|_| {
            let why = format!("the node is transferring {TRANSFERS_MAX} disks already; try later");
            Refused::new(StreamErrorCode::Limit, why)
        })?;

        // Returning for any reason drops `cancel`, which stops the thread.
        let (to_work, incoming) = mpsc::channel(QUEUE_CAPACITY);
        let (outgoing, mut from_work) = mpsc::channel(QUEUE_CAPACITY);
        let cancel = CancelOnDrop(Progress::default());
        let progress = cancel.0.clone();
        let mut peer = Peer { incoming, outgoing, progress, runtime: Handle::current() };
        let working = crashes::spawn_blocking(move || work(&mut peer));

        let LinkStream { reader, writer } = stream;

        let receive = async {
            while let Ok(Some(frame)) = reader.next().await {
                // The work may have ended, and its last frames must still be sent.
                let _ = to_work.send(frame).await;
            }
        };

        let send = async {
            loop {
                let frame = match timeout(KEEP_ALIVE_INTERVAL, from_work.recv()).await {
                    Ok(Some(frame)) => frame,
                    Ok(None) => return working.await.map_err(internal)?,
                    Err(_) => Frame::message(FrameKind::DiskExtent, &DiskExtent::default()),
                };
                let sent = timeout(IDLE_TIMEOUT, writer.send(&frame)).await;
                sent.map_err(|_| client_gone())?.map_err(|_| client_gone())?;
            }
        };

        tokio::select! {
            () = receive => Err(client_gone()),
            result = send => result,
        }
    }
}

struct CancelOnDrop(Progress);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// The client, as the blocking thread sees it.
struct Peer {
    incoming: mpsc::Receiver<Frame>,
    outgoing: mpsc::Sender<Frame>,
    /// Cancelled when the stream ends.
    progress: Progress,
    runtime: Handle,
}

impl Peer {
    fn send(&self, kind: FrameKind, message: &impl prost::Message) -> Result<(), Refused> {
        self.outgoing.blocking_send(Frame::message(kind, message)).map_err(|_| client_gone())
    }

    fn receive(&mut self) -> Result<Frame, Refused> {
        let next = async { timeout(IDLE_TIMEOUT, self.incoming.recv()).await };
        self.runtime.block_on(next).ok().flatten().ok_or_else(client_gone)
    }
}

impl Tunnel {
    /// Serves the content of one of the sandbox's checkpoints.
    pub(super) async fn export_disk(
        &self,
        sandbox: SandboxId,
        open: &DiskExportOpen,
        mut stream: LinkStream,
    ) {
        let serve = async {
            let checkpoints = self.checkpoints.get().ok_or_else(|| internal("it is starting"))?;
            let export = export::Export::open(checkpoints, sandbox, open).await?;
            self.transfers.run(&mut stream, move |peer| export.send(peer)).await
        };
        let result = serve.await;
        finish(stream, result).await;
    }

    /// Serves one round of an arriving sandbox's import.
    pub(super) async fn import_disk(
        &self,
        sandbox: SandboxId,
        open: &DiskImportOpen,
        mut stream: LinkStream,
    ) {
        // Take the slot over. The new number ends any earlier stream for this sandbox.
        let slot = self.transfers.import_slot(sandbox);
        let mut own_number = 0;
        slot.newest.send_modify(|newest| {
            *newest += 1;
            own_number = *newest;
        });
        let mut newest = slot.newest.subscribe();

        let dir = self.sandboxes.sandbox(sandbox);
        let open = open.clone();
        let serve = async {
            // The thread outlives a stream that ends, and keeps the slot until it has stopped writing.
            let slot_guard = (Arc::clone(&slot), Arc::clone(&slot.writer).lock_owned().await);
            let transfer = self.transfers.run(&mut stream, move |peer| {
                let _slot_guard = slot_guard;
                import::serve(&dir, &open, peer)
            });
            transfer.await
        };

        let result = tokio::select! {
            result = serve => result,
            _ = newest.wait_for(|newest| *newest != own_number) => Err(taken_over()),
        };
        finish(stream, result).await;
    }
}

async fn finish(mut stream: LinkStream, result: Result<(), Refused>) {
    let Err(refused) = result else {
        let _ = stream.writer.finish().await;
        return;
    };
    tracing::debug!(reason = refused.message, "disk transfer ended");
    streams::refuse(&mut stream.writer, &refused).await;
    // A client that is still sending would otherwise see a reset instead of the reason.
    let drain = async { while let Ok(Some(_)) = stream.reader.next().await {} };
    let _ = timeout(LINGER_TIMEOUT, drain).await;
}

fn client_gone() -> Refused {
    Refused::new(StreamErrorCode::TimedOut, "the client has stopped transferring the disk")
}

fn taken_over() -> Refused {
    Refused::new(StreamErrorCode::TakenOver, "another client is moving this sandbox")
}

fn invalid(message: impl ToString) -> Refused {
    Refused::new(StreamErrorCode::Invalid, message.to_string())
}

fn internal(cause: impl std::fmt::Display) -> Refused {
    Refused::new(
        StreamErrorCode::Internal,
        format!("the node could not transfer the disk: {cause}"),
    )
}

fn store_failed(error: Error) -> Refused {
    match error {
        Error::NoSpace { .. } => no_space(),
        Error::Invalid(_) => invalid(error),
        _ => internal(error),
    }
}

fn no_space() -> Refused {
    let why = "the node has no space for the sandbox's disk: free some, and repeat the move";
    Refused::new(StreamErrorCode::NoSpace, why)
}

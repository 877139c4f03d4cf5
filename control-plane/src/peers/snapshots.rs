//! Resumable snapshot transfers to one member. After a broken connection, the transfer continues
//! from the offset that the member has received (see `snapshot_receiver`). Raft sees only the final
//! outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use tokio::task::JoinSet;
use tonic::Code;
use towline_control_core::Input;
use towline_proto::v1::snapshot_piece::Piece;
use towline_proto::v1::{RaftMessage, SnapshotLabel, SnapshotPiece};
use towline_rpc::grpc;
use towline_rpc::members::Members;
use towline_rpc::retry::RetrySchedule;
use towline_rpc::tls::ClientConfig;
use tracing::{debug, info, warn};

use super::{RECONNECT, SendError};
use crate::driver::Handle;

/// Chunk size. A partially received chunk is sent again after a reconnect.
const PIECE_BYTES: usize = 256 << 10;
/// Deadline for a whole transfer. The core's own timeout is slightly longer.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The snapshot transfers to one member, one at a time.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The term of the latest transfer.
    term: u64,
    busy: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Snapshots {
    /// Starts sending this message's snapshot, unless a transfer is in progress, whose outcome Raft
    /// will receive.
    pub(super) fn carry(
        &mut self,
        message: RaftMessage,
        addresses: Arc<parking_lot::Mutex<Members>>,
        tls: Arc<ClientConfig>,
        core: Handle,
    ) {
        // A transfer from an earlier term is replaced, because the member would ignore it.
        if self.busy.load(Ordering::Relaxed) && self.term >= message.term {
            return;
        }

        let to = message.to;
        let busy = Arc::new(AtomicBool::new(true));
        self.term = message.term;
        self.busy = Arc::clone(&busy);
        self.tasks = JoinSet::new(); // Aborts the previous transfer.

        self.tasks.spawn(async move {
            // The checksum of a large state would block other tasks.
            let prepared =
                tokio::task::spawn_blocking(move || Snapshot::new(message, addresses, tls));
            let Ok(snapshot) = prepared.await else { return };
            let index = snapshot.label.index;

            let sent = tokio::time::timeout(SNAPSHOT_TIMEOUT, snapshot.carry()).await;
            let result = sent.map_err(SendError::from).and_then(|sent| sent);
            match &result {
                Ok(()) => info!(to, index, "snapshot sent"),
                Err(error) => warn!(to, index, %error, "snapshot transfer failed"),
            }

            busy.store(false, Ordering::Relaxed);
            let _ = core.report(Input::SnapshotSent { to, arrived: result.is_ok() }).await;
        });
    }
}

/// One snapshot transfer.
struct Snapshot {
    /// The Raft message, without the state.
    message: RaftMessage,
    state: Bytes,
    label: SnapshotLabel,
    addresses: Arc<parking_lot::Mutex<Members>>,
    tls: Arc<ClientConfig>,
}

impl Snapshot {
    fn new(
        mut message: RaftMessage,
        addresses: Arc<parking_lot::Mutex<Members>>,
        tls: Arc<ClientConfig>,
    ) -> Self {
        let record = message.snapshot.get_or_insert_default();
        let state = Bytes::from(std::mem::take(&mut record.state));
        let index = record.index;
        let term = record.term;
        let length = state.len() as u64;
        let crc32c = crc32c::crc32c(&state);
        let label = SnapshotLabel { index, term, length, crc32c };
        Self { message, state, label, addresses, tls }
    }

    /// Retries until the snapshot is delivered or refused.
    async fn carry(&self) -> Result<(), SendError> {
        let mut backoff = RetrySchedule::new(RECONNECT);
        loop {
            let address = self.addresses.lock().current().to_owned();
            let Err(error) = self.resume(&address).await else { return Ok(()) };
            if let SendError::Status(status) = &error
                && matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied)
            {
                return Err(error);
            }
            debug!(address, %error, "snapshot transfer interrupted");
            tokio::time::sleep(backoff.next(Duration::ZERO).unwrap_or(RECONNECT.longest)).await;
        }
    }

    /// Sends the remaining bytes over a dedicated connection. Its keepalive is more lenient than
    /// that of the message connection, because a snapshot can delay pings on a slow link by
    /// seconds.
    async fn resume(&self, address: &str) -> Result<(), SendError> {
        let mut member = grpc::replication(grpc::connect(address, Arc::clone(&self.tls)).await?);
        let arrived = match member.ask_snapshot(self.label).await {
            Ok(arrived) => arrived.into_inner().bytes,
            // Older builds cannot resume.
            Err(status) if status.code() == Code::Unimplemented => 0,
            Err(status) => return Err(status.into()),
        };

        let from = usize::try_from(arrived).unwrap_or(usize::MAX).min(self.state.len());
        debug!(address, from, "sending snapshot");
        member.carry_snapshot(stream::iter(self.pieces(from))).await?;
        Ok(())
    }

    /// Returns the stream's chunks: the message, the state from offset `from`, and the CRC of the
    /// whole state.
    fn pieces(&self, from: usize) -> impl Iterator<Item = SnapshotPiece> + use<> {
        let first = SnapshotPiece {
            piece: Some(Piece::Message(self.message.clone())),
            label: Some(self.label),
            from: from as u64,
            part_crc32c: None,
        };
        let last = Piece::Crc32c(self.label.crc32c);
        let last = SnapshotPiece { piece: Some(last), ..SnapshotPiece::default() };
        let state = self.state.clone();
        let parts = (from..state.len()).step_by(PIECE_BYTES).map(move |at| {
            let part = &state[at..state.len().min(at + PIECE_BYTES)];
            let part_crc32c = Some(crc32c::crc32c(part));
            let piece = Some(Piece::State(part.to_vec()));
            SnapshotPiece { piece, part_crc32c, ..SnapshotPiece::default() }
        });
        std::iter::once(first).chain(parts).chain(std::iter::once(last))
    }
}

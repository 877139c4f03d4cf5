//! Carries snapshots to one member, however often the connection breaks: each goes on from what has
//! arrived there. raft hears only how it ended. Left out: what the other end keeps (`arriving.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use tokio::task::JoinSet;
use tonic::Code;
use towline_control_core::Input;
use towline_link::members::Members;
use towline_link::retry::Backoff;
use towline_link::rpc;
use towline_link::tls::ClientConfig;
use towline_proto::v1::snapshot_piece::Piece;
use towline_proto::v1::{RaftMessage, SnapshotLabel, SnapshotPiece};
use tracing::{debug, info, warn};

use super::{CarryError, PAUSES, lock};
use crate::driver::Handle;

/// Bytes of the state in one piece: what is half there when a connection breaks comes again.
const PIECE_BYTES: usize = 256 << 10;
/// A snapshot that takes longer has failed. The core waits for that a little longer.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The snapshots for one member, one at a time.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// In which the last one was sent.
    term: u64,
    busy: Arc<AtomicBool>,
    carrying: JoinSet<()>,
}

impl Snapshots {
    /// Carries the snapshot of this message, unless one is on its way: raft hears of that.
    pub(super) fn carry(
        &mut self,
        message: RaftMessage,
        addresses: Arc<std::sync::Mutex<Members>>,
        tls: Arc<ClientConfig>,
        core: Handle,
    ) {
        // One of an earlier term would arrive for nothing: no member listens to it any more.
        if self.busy.load(Ordering::Relaxed) && self.term >= message.term {
            return;
        }
        let (to, busy) = (message.to, Arc::new(AtomicBool::new(true)));
        self.term = message.term;
        self.busy = Arc::clone(&busy);
        self.carrying = JoinSet::new(); // which ends the one before
        self.carrying.spawn(async move {
            let snapshot = Snapshot::new(message, addresses, tls);
            let index = snapshot.label.index;
            let sent = tokio::time::timeout(SNAPSHOT_TIMEOUT, snapshot.carry()).await;
            let result = sent.map_err(CarryError::from).and_then(|sent| sent);
            match &result {
                Ok(()) => info!(to, index, "snapshot sent"),
                Err(error) => warn!(to, index, %error, "snapshot not sent"),
            }
            busy.store(false, Ordering::Relaxed);
            let _ = core.report(Input::SnapshotSent { to, arrived: result.is_ok() }).await;
        });
    }
}

/// One of them.
struct Snapshot {
    /// Without the state.
    message: RaftMessage,
    state: Bytes,
    label: SnapshotLabel,
    addresses: Arc<std::sync::Mutex<Members>>,
    tls: Arc<ClientConfig>,
}

impl Snapshot {
    fn new(
        mut message: RaftMessage,
        addresses: Arc<std::sync::Mutex<Members>>,
        tls: Arc<ClientConfig>,
    ) -> Self {
        let record = message.snapshot.get_or_insert_default();
        let state = Bytes::from(std::mem::take(&mut record.state));
        let (index, term) = (record.index, record.term);
        let (length, crc32c) = (state.len() as u64, crc32c::crc32c(&state));
        let label = SnapshotLabel { index, term, length, crc32c };
        Self { message, state, label, addresses, tls }
    }

    /// Tries until it has arrived, or is refused.
    async fn carry(&self) -> Result<(), CarryError> {
        let mut backoff = Backoff::new(PAUSES);
        loop {
            let address = lock(&self.addresses).current().to_owned();
            let Err(error) = self.go_on(&address).await else { return Ok(()) };
            if let CarryError::Status(status) = &error
                && matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied)
            {
                return Err(error);
            }
            debug!(address, %error, "a snapshot broke off");
            tokio::time::sleep(backoff.next(Duration::ZERO).unwrap_or(PAUSES.longest)).await;
        }
    }

    /// Sends what has not arrived yet, over a connection of its own. It is not as close as that for
    /// messages: a slow link takes seconds for a sign of life while a snapshot fills it.
    async fn go_on(&self, address: &str) -> Result<(), CarryError> {
        let mut member = rpc::replication(rpc::connect(address, Arc::clone(&self.tls)).await?);
        let arrived = match member.ask_snapshot(self.label).await {
            Ok(arrived) => arrived.into_inner().bytes,
            // A member of before this could be asked keeps nothing.
            Err(status) if status.code() == Code::Unimplemented => 0,
            Err(status) => return Err(status.into()),
        };
        let from = usize::try_from(arrived).unwrap_or(usize::MAX).min(self.state.len());
        debug!(address, from, "a snapshot goes on");
        member.carry_snapshot(stream::iter(self.pieces(from))).await?;
        Ok(())
    }

    /// The message, the state from there on, and the CRC of all of it.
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

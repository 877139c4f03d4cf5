//! Serves an object of the store to another node: EXPORT_DATA frames, of which the last is empty,
//! or an ERROR.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use prost::Message as _;
use tokio::time::timeout;
use towline_checkpoints::{Digest, Error, Lineage};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{CheckpointObjectOpen, SignedTicket, StreamErrorCode, Ticket};

use super::Checkpoints;
use super::metrics::Flow;
use crate::gates::Refused;
use crate::streams;
use crate::vm::launch::blocking;

/// Size of a frame's body.
const PIECE_BYTES: usize = 256 << 10;
/// Time for which the receiving node may accept no data.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

impl Checkpoints {
    /// Serves one object, if it is in one of the lineages of the stream's verified ticket.
    pub(crate) async fn serve(
        &self,
        open: &CheckpointObjectOpen,
        ticket: &[u8],
        mut stream: LinkStream,
    ) {
        let ticket =
            SignedTicket::decode(ticket).and_then(|signed| Ticket::decode(&*signed.ticket));
        let lineages = ticket.unwrap_or_default().lineages;

        match blocking(|| self.find_object(open, &lineages)) {
            Ok(file) => {
                if let Err(error) = self.send(&file, open.offset, &mut stream).await {
                    tracing::debug!(%error, "object of a checkpoint not sent");
                }
            }
            Err(refused) => streams::refuse(&mut stream.writer, &refused).await,
        }
    }

    /// Opens an object in one of the stores in memory, or else in the store on the disk.
    fn find_object(
        &self,
        open: &CheckpointObjectOpen,
        lineages: &[Vec<u8>],
    ) -> Result<File, Refused> {
        for store in self.overflow.stores() {
            if let Ok(file) = open_object(&store, open, lineages) {
                return Ok(file);
            }
        }
        open_object(&self.store, open, lineages)
    }

    async fn send(&self, file: &File, mut offset: u64, stream: &mut LinkStream) -> io::Result<()> {
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let len = blocking(|| file.read_at(&mut piece, offset))?;
            piece.truncate(len);
            let frame = Frame::raw(FrameKind::ExportData, piece);
            timeout(SEND_TIMEOUT, stream.writer.send(&frame)).await??;
            if len == 0 {
                return timeout(SEND_TIMEOUT, stream.writer.finish()).await?;
            }
            offset += len as u64;
            self.metrics.count(Flow::Sent, len as u64);
        }
    }
}

fn open_object(
    store: &towline_checkpoints::Store,
    open: &CheckpointObjectOpen,
    lineages: &[Vec<u8>],
) -> Result<File, Refused> {
    if !lineages.contains(&open.lineage) {
        return Err(Refused::new(StreamErrorCode::Ticket, "the ticket is not for this checkpoint"));
    }
    let file = Lineage::try_from(&open.lineage[..])
        .and_then(|lineage| store.open_object(lineage, Digest::try_from(&open.digest[..])?));
    file.map_err(|error| match error {
        Error::Missing { .. } => Refused::new(StreamErrorCode::Internal, "its copy is incomplete"),
        Error::Corrupt { .. } => Refused::new(StreamErrorCode::Internal, "its copy is damaged"),
        error => Refused::new(StreamErrorCode::Internal, error.to_string()),
    })
}

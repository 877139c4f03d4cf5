//! The two halves of a stream as tokio IO types. Dropping an unfinished half notifies the peer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use towline_proto::mux::StreamId;

use super::shared::Shared;

/// Limit on slices per vectored write. A header and a body need two.
const SLICES_MAX: usize = 8;
/// Bytes of a reader's buffer that are zeroed at once. The buffer may be far larger than the data.
const ZEROED_MAX: usize = 8 << 10;

/// The sending half of a stream. `shutdown` sends FIN and waits until all data is transmitted;
/// dropping the half before that resets the stream.
#[derive(Debug)]
pub struct MuxSend {
    shared: Arc<Shared>,
    id: StreamId,
}

/// The receiving half of a stream. Dropping it before EOF makes the peer's writes fail.
#[derive(Debug)]
pub struct MuxRecv {
    shared: Arc<Shared>,
    id: StreamId,
}

pub(super) fn pair(shared: &Arc<Shared>, id: StreamId) -> (MuxSend, MuxRecv) {
    (MuxSend { shared: Arc::clone(shared), id }, MuxRecv { shared: Arc::clone(shared), id })
}

impl MuxSend {
    /// Resets the stream. The peer's reader gets an error with this code.
    pub fn reset(self, code: u32) {
        self.shared.reset(self.id, code);
    }
}

impl Drop for MuxSend {
    fn drop(&mut self) {
        self.shared.release_sender(self.id);
    }
}

impl Drop for MuxRecv {
    fn drop(&mut self) {
        self.shared.release_receiver(self.id);
    }
}

impl AsyncWrite for MuxSend {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.shared.poll_write(cx, self.id, &[bytes])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut list: [&[u8]; SLICES_MAX] = [&[]; SLICES_MAX];
        for (slot, slice) in list.iter_mut().zip(slices) {
            *slot = slice;
        }
        self.shared.poll_write(cx, self.id, &list)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The driver sends buffered data without being asked.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shared.poll_finish(cx, self.id)
    }
}

impl AsyncRead for MuxRecv {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = into.filled().len();
        while into.remaining() > 0 {
            let initialized = into.initialized().len() - into.filled().len();
            let step = into.remaining().min(initialized.max(ZEROED_MAX));
            let len = match self.shared.poll_read(cx, self.id, into.initialize_unfilled_to(step)) {
                Poll::Ready(Ok(len)) => len,
                // An error recurs at the next read.
                _ if into.filled().len() > start => break,
                other => return other.map_ok(drop),
            };

            into.advance(len);
            if len < step {
                break;
            }
        }

        Poll::Ready(Ok(()))
    }
}

//! The limit on a server's output.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

/// Maximum bytes of stdout and stderr since a call last began or ended.
pub(super) const OUTPUT_MAX: usize = 16 << 20;

/// A writer that counts its bytes, and fails once the count exceeds [`OUTPUT_MAX`].
pub(super) struct Meter<'a, W> {
    inner: W,
    count: &'a Cell<usize>,
}

impl<'a, W> Meter<'a, W> {
    pub(super) fn new(inner: W, count: &'a Cell<usize>) -> Self {
        Self { inner, count }
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for Meter<'_, W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.count.get() > OUTPUT_MAX {
            return Poll::Ready(Err(io::ErrorKind::FileTooLarge.into()));
        }
        // The output of a server whose session has ended is discarded, so that it can still exit.
        let written =
            ready!(Pin::new(&mut self.inner).poll_write(cx, bytes)).unwrap_or(bytes.len());
        self.count.set(self.count.get() + written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

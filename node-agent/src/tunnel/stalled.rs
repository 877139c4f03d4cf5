//! Limits the number of stalled streams per connection.
//!
//! Data that a sandbox does not read occupies the flow-control window of the client's connection,
//! which all of its streams share, including those to other sandboxes. A few streams may stall
//! indefinitely, as a stopped command's does. Further ones are reset, or one sandbox could block
//! all others.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep_until};

/// A stream is stalled once its writes have blocked for `STALL_TIMEOUT` while it accepted less than
/// `PROGRESS_MIN` bytes.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_MIN: usize = 256 << 10;
/// Maximum stalled streams per connection. Together they hold half of its window.
const STALLED_MAX: usize = 8;

/// The count of one connection's stalled streams.
#[derive(Debug, Clone)]
pub(super) struct Stalled {
    count: Arc<AtomicUsize>,
    timeout: Duration,
    progress_min: usize,
}

impl Default for Stalled {
    fn default() -> Self {
        Self { count: Arc::default(), timeout: STALL_TIMEOUT, progress_min: PROGRESS_MIN }
    }
}

impl Stalled {
    /// Wraps the writer to a sandbox, so that it fails if it stalls when the limit is reached.
    pub(super) fn bound<W>(&self, to: W) -> StallGuard<W> {
        let stalled = self.clone();
        let waited = Duration::ZERO;
        StallGuard {
            to,
            stalled,
            timer: None,
            waits_since: None,
            waited,
            written_bytes: 0,
            is_counted: false,
        }
    }
}

/// The writer returned by [`Stalled::bound`].
#[derive(Debug)]
pub(super) struct StallGuard<W> {
    to: W,
    stalled: Stalled,
    timer: Option<Pin<Box<Sleep>>>,
    waits_since: Option<Instant>,
    /// Time blocked and bytes written since the stream last made enough progress.
    waited: Duration,
    written_bytes: usize,
    is_counted: bool,
}

impl<W> StallGuard<W> {
    fn record_write(&mut self, bytes: usize) {
        self.waited += self.waits_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        self.written_bytes += bytes;
        if self.written_bytes >= self.stalled.progress_min {
            self.waited = Duration::ZERO;
            self.written_bytes = 0;
            self.clear_stall();
        }
    }

    fn clear_stall(&mut self) {
        if std::mem::take(&mut self.is_counted) {
            self.stalled.count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Resolves to an error when the stream must be reset.
    fn poll_stall(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.is_counted {
            return Poll::Pending;
        }

        let until = Instant::now() + self.stalled.timeout.saturating_sub(self.waited);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
        if self.waits_since.is_none() {
            self.waits_since = Some(Instant::now());
            timer.as_mut().reset(until);
        }
        ready!(timer.as_mut().poll(cx));

        // The stream has stalled. It may stay so if the connection has few others that do.
        self.is_counted = true;
        if self.stalled.count.fetch_add(1, Ordering::Relaxed) < STALLED_MAX {
            return Poll::Pending;
        }
        self.clear_stall();
        let why = "the sandbox is not reading this stream, and too many others have stalled";
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why))
    }
}

impl<W> Drop for StallGuard<W> {
    fn drop(&mut self) {
        self.clear_stall();
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for StallGuard<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.to).poll_write(cx, bytes) {
            Poll::Ready(result) => {
                self.record_write(result.as_ref().map_or(0, |bytes| *bytes));
                Poll::Ready(result)
            }
            Poll::Pending => self.poll_stall(cx).map(Err),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.to).poll_flush(cx))?;
        // All data is delivered. The blocked time is kept, so a stream that stalls again soon
        // counts at once.
        self.clear_stall();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.to).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn streams_beyond_the_stall_limit_are_reset() {
        let stalled = Stalled { timeout: Duration::ZERO, progress_min: 3, ..Stalled::default() };
        let mut streams = Vec::new();
        for _ in 0..STALLED_MAX {
            let (near, far) = duplex(1);
            let mut near = stalled.bound(near);
            near.write_all(b"x").await.unwrap();
            streams.push((near, far));
        }
        // Poll each stream until it counts as stalled.
        for (number, (near, _)) in streams.iter_mut().enumerate() {
            poll_fn(|cx| {
                assert!(Pin::new(&mut *near).poll_write(cx, b"y").is_pending());
                let counted = stalled.count.load(Ordering::Relaxed) > number;
                if counted { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
        let (near, _far) = duplex(1);
        let mut one_more = stalled.bound(near);
        let error = one_more.write_all(b"xy").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        // A stream that is read again frees its slot, but only after enough bytes.
        let (near, far) = &mut streams[0];
        for left in [STALLED_MAX, STALLED_MAX - 1] {
            far.read_u8().await.unwrap();
            near.write_all(b"y").await.unwrap();
            assert_eq!(stalled.count.load(Ordering::Relaxed), left);
        }
        drop(streams);
        assert_eq!(stalled.count.load(Ordering::Relaxed), 0);
    }
}

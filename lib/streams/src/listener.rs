//! The guest's end of a guest link over a listening socket. The newest connection is the node.
//!
//! It behaves like a virtio-serial port: a disconnect is not EOF, and writes block while no node is
//! connected. It never polls.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{UnixListener, UnixStream};

/// A listening socket.
pub trait Accept {
    /// The type of an accepted connection.
    type Stream: AsyncRead + AsyncWrite + Unpin;

    /// Polls for the next connection.
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Self::Stream>>;
}

impl Accept for UnixListener {
    type Stream = UnixStream;

    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<UnixStream>> {
        Self::poll_accept(self, cx).map_ok(|(stream, _)| stream)
    }
}

/// A listening socket presented as one continuous byte pipe.
#[derive(Debug)]
pub struct LinkListener<L: Accept> {
    listener: L,
    node: Option<L::Stream>,
    /// The waker of a writer that is waiting for a connection.
    writer: Option<Waker>,
}

impl LinkListener<UnixListener> {
    /// Wraps a listening Unix socket. Must be called inside a tokio runtime with IO enabled.
    pub fn of_unix(listener: std::os::unix::net::UnixListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self::new(UnixListener::from_std(listener)?))
    }
}

impl<L: Accept> LinkListener<L> {
    /// Wraps a listening socket.
    pub fn new(listener: L) -> Self {
        Self { listener, node: None, writer: None }
    }

    /// Accepts all pending connections and keeps the newest.
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Poll::Ready(accepted) = self.listener.poll_accept(cx) {
            match accepted {
                Ok(stream) => {
                    self.node = Some(stream);
                    if let Some(writer) = self.writer.take() {
                        writer.wake();
                    }
                }
                // The peer disconnected before the accept.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl<L: Accept + Unpin> AsyncRead for LinkListener<L> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_accept(cx)?;
        let Some(node) = &mut self.node else { return Poll::Pending };

        let filled_before = into.filled().len();
        match Pin::new(node).poll_read(cx, into) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(())) if into.filled().len() > filled_before => Poll::Ready(Ok(())),
            // The node disconnected. The accept above has registered a waker for the next
            // connection.
            Poll::Ready(_) => {
                self.node = None;
                Poll::Pending
            }
        }
    }
}

impl<L: Accept + Unpin> AsyncWrite for LinkListener<L> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(node) = &mut self.node {
            match Pin::new(node).poll_write(cx, bytes) {
                // The reader will see the disconnect and drop the connection.
                Poll::Ready(Err(_)) => {}
                other => return other,
            }
        }

        // Wait for the next connection, whose accept wakes this writer.
        self.writer = Some(cx.waker().clone());
        Poll::Pending
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_new_connection_replaces_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("l");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let mut guest = LinkListener::of_unix(listener).unwrap();

        // A write blocks until a node connects.
        let write = async {
            guest.write_all(b"hello").await.unwrap();
            // Only reading accepts connections, and it then wakes the writer.
        };
        let early = tokio::time::timeout(std::time::Duration::from_millis(20), write).await;
        assert!(early.is_err(), "no node is connected yet");

        let mut first = UnixStream::connect(&path).await.unwrap();
        first.write_all(b"1").await.unwrap();
        let mut byte = [0];
        guest.read_exact(&mut byte).await.unwrap();
        guest.write_all(b"a").await.unwrap();
        first.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, *b"a");

        // A second connection replaces the first, which is still open.
        let mut second = UnixStream::connect(&path).await.unwrap();
        second.write_all(b"2").await.unwrap();
        guest.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, *b"2");
        assert_eq!(first.read(&mut byte).await.unwrap(), 0, "the first connection is closed");

        // A disconnect is not EOF for the guest.
        drop(second);
        let mut third = UnixStream::connect(&path).await.unwrap();
        third.write_all(b"3").await.unwrap();
        guest.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, *b"3");
        guest.write_all(b"c").await.unwrap();
        third.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, *b"c");
    }
}

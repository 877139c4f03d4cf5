//! Adaptors of byte streams.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::MAX_HEAD;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A stream that first returns bytes which were already read from it.
#[derive(Debug)]
pub struct Prefixed<S> {
    prefix: Bytes,
    stream: S,
}

impl<S> Prefixed<S> {
    pub fn new(prefix: impl Into<Bytes>, stream: S) -> Self {
        Self { prefix: prefix.into(), stream }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Prefixed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.prefix.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let length = self.prefix.len().min(buffer.remaining());
        buffer.put_slice(&self.prefix.split_to(length));
        Poll::Ready(Ok(()))
    }
}

/// A copy of the next HTTP/1 request head.
///
/// hyper drops the `Content-Length` of a chunked request, so only the copy shows that a request had
/// both. A pipelined head is missed, and is forwarded with chunked framing alone.
#[derive(Debug, Clone, Default)]
pub(crate) struct RawHead(Arc<Mutex<Option<Vec<u8>>>>);

impl RawHead {
    pub(crate) fn record(&self) {
        *self.0.lock() = Some(Vec::new());
    }

    /// Stops recording, and returns the bytes read since [`RawHead::record`].
    pub(crate) fn take(&self) -> Vec<u8> {
        self.0.lock().take().unwrap_or_default()
    }
}

/// A stream that fills a [`RawHead`].
pub(crate) struct Recorded<S> {
    pub(crate) head: RawHead,
    pub(crate) stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for Recorded<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if let Some(head) = &mut *self.head.0.lock() {
            let read = &buffer.filled()[before..];
            head.extend_from_slice(&read[..read.len().min(MAX_HEAD - head.len())]);
        }
        Poll::Ready(Ok(()))
    }
}

/// A TLS stream that may end without `close_notify`, as those of many servers do.
///
/// An error there would reset the guest's connection and discard the last bytes sent to it. The
/// framing of HTTP and WebSockets still shows a truncated message, unless it has no length.
pub(crate) struct LenientEnd<S> {
    pub(crate) stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientEnd<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(context, buffer)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }
}

/// A stream that discards what is written after the server has closed it.
///
/// A server may refuse an upload and close without reading it. An error would end the exchange
/// before that response has been read. Reading then shows the end of the stream.
pub(crate) struct LenientWrites<S> {
    pub(crate) stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientWrites<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientWrites<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices)) {
            Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => {
                Ok(slices.iter().map(|slice| slice.len()).sum())
            }
            result => result,
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

macro_rules! forward_writes {
    ($adaptor:ident) => {
        impl<S: AsyncWrite + Unpin> AsyncWrite for $adaptor<S> {
            fn poll_write(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.stream).poll_write(context, bytes)
            }

            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                slices: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.stream).poll_write_vectored(context, slices)
            }

            fn is_write_vectored(&self) -> bool {
                self.stream.is_write_vectored()
            }

            fn poll_flush(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                Pin::new(&mut self.stream).poll_flush(context)
            }

            fn poll_shutdown(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                Pin::new(&mut self.stream).poll_shutdown(context)
            }
        }
    };
}

forward_writes!(LenientEnd);
forward_writes!(Prefixed);
forward_writes!(Recorded);

//! Passes a server's informational (1xx) responses to an HTTP/1.1 guest.
//!
//! hyper's server cannot send them, and it answers `Expect: 100-continue` itself as soon as the
//! body is read. The guest would then upload a body that the server is about to refuse. So the
//! guest's stream omits hyper's answer, and carries the server's.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::MAX_HEAD;

const HYPER_CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The informational responses of one guest connection.
#[derive(Clone, Default)]
pub(crate) struct Interim(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    unsent: BytesMut,
    omits_continue: bool,
    /// The task of the connection.
    waker: Option<Waker>,
}

impl Interim {
    /// Leaves it to the server to answer the current request's `Expect`.
    pub(crate) fn omit_continue(&self) {
        self.0.lock().omits_continue = true;
    }

    /// Queues a response, unless the guest is far behind.
    pub(crate) fn send(&self, status: StatusCode, headers: &HeaderMap) {
        let mut state = self.0.lock();
        if state.unsent.len() > MAX_HEAD {
            return;
        }

        let reason = status.canonical_reason().unwrap_or_default();
        state.unsent.extend(format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).bytes());
        for (name, value) in headers {
            state.unsent.extend([name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].concat());
        }
        state.unsent.extend_from_slice(b"\r\n");
        state.waker.iter().for_each(Waker::wake_by_ref);
    }

    /// Waits, in the task of the connection, until the final response may follow.
    pub(crate) async fn sent(&self) {
        std::future::poll_fn(|_| {
            if self.0.lock().unsent.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// A guest's stream that carries informational responses.
pub(crate) struct WithInterim<S> {
    pub(crate) interim: Interim,
    pub(crate) stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for WithInterim<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WithInterim<S> {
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
        if std::mem::take(&mut self.interim.0.lock().omits_continue)
            && slices.first().is_some_and(|slice| slice.starts_with(HYPER_CONTINUE))
        {
            return Poll::Ready(Ok(HYPER_CONTINUE.len()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Writes the queue. hyper calls this whenever it is polled and its own buffer is empty.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { interim, stream } = self.get_mut();
        let mut state = interim.0.lock();
        state.waker = Some(context.waker().clone());

        while !state.unsent.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, &state.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => state.unsent.advance(written),
            }
            // `Interim::sent` may be waiting.
            context.waker().wake_by_ref();
        }
        Pin::new(stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

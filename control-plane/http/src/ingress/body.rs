//! The limits on a request's body.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::time::Sleep;

use super::limits::BODY_MAX;

/// A body that fails if it is too long, or if its sender pauses for too long.
struct Bounded {
    inner: Body,
    bytes_left: u64,
    timeout: Duration,
    pause: Option<Pin<Box<Sleep>>>,
}

pub(super) fn bounded(inner: Body, timeout: Duration) -> Body {
    Body::new(Bounded { inner, bytes_left: BODY_MAX, timeout, pause: None })
}

impl http_body::Body for Bounded {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) else {
            let timeout = self.timeout;
            let pause = self.pause.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
            ready!(pause.as_mut().poll(context));
            return Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())));
        };

        self.pause = None;
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(io::Error::other)?;
            let remaining =
                self.bytes_left.checked_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
            self.bytes_left = remaining.ok_or(io::ErrorKind::FileTooLarge)?;
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn an_endless_or_silent_body_fails() {
        let chunk = Bytes::from(vec![0; 1 << 20]);
        let chunks = stream::repeat_with(move || io::Result::Ok(chunk.clone()));
        let mut endless = bounded(Body::from_stream(chunks), Duration::ZERO);
        let mut passed = 0;
        while let Some(Ok(_)) = endless.frame().await {
            passed += 1 << 20;
        }
        assert_eq!(passed, BODY_MAX);
        let silent = Body::from_stream(stream::pending::<io::Result<Bytes>>());
        assert!(bounded(silent, Duration::ZERO).collect().await.is_err());
    }
}

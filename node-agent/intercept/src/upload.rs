//! The body of a request, which a server may answer without reading.
//!
//! To drop the rest of such a body would reset the guest's stream or connection, and many clients
//! then report that instead of the response. So the rest is read and discarded.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::BoxError;
use crate::body::Tracked;
use crate::tasks::Tasks;

/// The time for which a guest's data is discarded once the server takes no more of it.
pub(crate) const LINGER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Upload {
    /// `None` only while this is dropped.
    body: Option<Tracked>,
    rest: Option<oneshot::Sender<Tracked>>,
}

impl Upload {
    pub(crate) fn new(body: Tracked) -> Self {
        Self { body: Some(body), rest: None }
    }

    /// Has a task discard whatever the server does not read. Returns a token that is cancelled
    /// when the upload is over.
    pub(crate) fn discard_rest(&mut self, tasks: &Tasks) -> CancellationToken {
        let (sender, rest) = oneshot::channel::<Tracked>();
        self.rest = Some(sender);
        let over = CancellationToken::new();
        let guard = over.clone().drop_guard();
        tasks.spawn(async move {
            if let Ok(body) = rest.await {
                discard(body, LINGER_TIMEOUT).await;
            }
            drop(guard);
        });
        over
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(rest), Some(body)) = (self.rest.take(), self.body.take()) {
            let _ = rest.send(body);
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

/// Reads a body until its end or the timeout.
pub(crate) async fn discard(mut body: impl Body + Unpin, timeout: Duration) {
    let read = async { while body.frame().await.is_some_and(|frame| frame.is_ok()) {} };
    let _ = tokio::time::timeout(timeout, read).await;
}

//! The bodies that pass through the proxy.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::BoxError;
use crate::exchange::Flight;
use crate::inflate::Inflater;
use crate::mask::{Mask, Masker};

/// The silence after which a streaming server is taken to have finished a message.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(10);

/// The body of a response to the guest.
pub(crate) type GuestBody = UnsyncBoxBody<Bytes, BoxError>;

/// An unchanged body. Its request is in flight until it is dropped.
pub(crate) struct Tracked {
    body: Incoming,
    _flight: Arc<Flight>,
}

impl Tracked {
    pub(crate) fn new(body: Incoming, flight: Arc<Flight>) -> Self {
        Self { body, _flight: flight }
    }
}

impl Body for Tracked {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(context).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body, decompressed if necessary, in which secrets are masked.
pub(crate) struct Masked {
    /// `None` after the end.
    body: Option<Tracked>,
    inflater: Option<Box<Inflater>>,
    masker: Masker,
    /// Whether the length is unknown, so that the guest may be waiting for a complete message.
    streaming: bool,
    pause: Option<Pin<Box<Sleep>>>,
    trailers: Option<HeaderMap>,
}

impl Masked {
    pub(crate) fn new(body: Tracked, mask: Mask, inflater: Option<Box<Inflater>>) -> Self {
        Self {
            streaming: body.size_hint().exact().is_none(),
            body: Some(body),
            inflater,
            masker: Masker::new(mask),
            pause: None,
            trailers: None,
        }
    }

    /// Advances by one step, and returns the bytes that it released, which may be none.
    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, BoxError>> {
        if let Some(inflater) = self.inflater.as_mut().filter(|i| !i.input.is_empty()) {
            self.masker.push(&inflater.step()?);
            return Poll::Ready(Ok(self.masker.take_safe()));
        }
        let frame = match self.body.as_mut().map(|body| Pin::new(body).poll_frame(context)) {
            Some(Poll::Pending) => return self.poll_pause(context).map(Ok),
            Some(Poll::Ready(frame)) => frame.transpose()?,
            None => None,
        };
        self.pause = None;
        match (frame.map(Frame::into_data), &mut self.inflater) {
            (Some(Ok(data)), Some(inflater)) => inflater.input = data,
            (Some(Ok(data)), None) => self.masker.push(&data),
            (last, inflater) => {
                if let Some(inflater) = inflater {
                    self.masker.push(&inflater.finish()?);
                }
                self.trailers = last.and_then(|frame| frame.err()?.into_trailers().ok());
                self.body = None;
                return Poll::Ready(Ok(self.masker.finish()));
            }
        }
        Poll::Ready(Ok(self.masker.take_safe()))
    }

    fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<Bytes> {
        if !self.streaming || self.masker.pending() == 0 {
            return Poll::Pending;
        }
        let pause = self.pause.get_or_insert_with(|| Box::pin(tokio::time::sleep(PAUSE_TIMEOUT)));
        ready!(pause.as_mut().poll(context));
        let released = self.masker.take_at_pause();
        if released.is_empty() { Poll::Pending } else { Poll::Ready(released) }
    }
}

impl Body for Masked {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        while self.body.is_some() {
            let data = ready!(self.poll_step(context))?;
            if !data.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        Poll::Ready(self.trailers.take().map(|mut trailers| {
            self.masker.mask.headers(&mut trailers);
            Ok(Frame::trailers(trailers))
        }))
    }
}

//! Requests name the step of a trace that they are asked from, and are answered in a step of their own
//! (`trace.rs`).

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::Either;
use http::{HeaderValue, Request, Response};
use tonic::{Code, Status};
use tower::Service;

use towline_telemetry::trace::{self, Span, TRACEPARENT};

/// Longest name of a step: what strangers ask for may be anything.
const NAME_MAX: usize = 100;

/// The client's part, around its channel.
#[derive(Debug, Clone)]
pub struct TracedChannel<C>(pub(super) C);

impl<C, B> Service<Request<B>> for TracedChannel<C>
where
    C: Service<Request<B>>,
{
    type Response = C::Response;
    type Error = C::Error;
    type Future = C::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), C::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> C::Future {
        let traceparent = trace::traceparent();
        if !traceparent.is_empty()
            && let Ok(value) = HeaderValue::try_from(traceparent)
        {
            request.headers_mut().insert(TRACEPARENT, value);
        }
        self.0.call(request)
    }
}

/// The server's part, around its services.
#[derive(Debug, Clone)]
pub(super) struct TracedService<S>(pub(super) S);

type Answered<R, E> = Pin<Box<dyn Future<Output = Result<Response<R>, E>> + Send>>;

impl<S, B, R> Service<Request<B>> for TracedService<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Error: 'static,
    S::Future: Send + 'static,
    R: 'static,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = Either<Answered<R, S::Error>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if !trace::is_recorded() {
            return Either::Right(self.0.call(request));
        }
        let span = step_of(&request);
        Either::Left(Box::pin(answered(span, self.0.call(request))))
    }
}

fn step_of<B>(request: &Request<B>) -> Span {
    let asker = request.headers().get(TRACEPARENT).and_then(|value| value.to_str().ok());
    let name: String = request.uri().path().chars().skip(1).take(NAME_MAX).collect();
    Span::with_remote_parent(&name, asker.unwrap_or_default())
}

/// A stream is answered when it begins.
async fn answered<R, E>(
    span: Span,
    answer: impl Future<Output = Result<Response<R>, E>>,
) -> Result<Response<R>, E> {
    let answer = span.instrument(answer).await;
    let refused = answer.as_ref().ok().and_then(|it| Status::from_header_map(it.headers()));
    if let Some(status) = refused.filter(|status| status.code() != Code::Ok) {
        span.set_error(status.message());
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tower::service_fn;

    use super::*;

    #[tokio::test]
    async fn a_request_is_answered_in_the_trace_that_it_is_asked_from() {
        trace::record(&SdkTracerProvider::builder().build());
        let service = service_fn(|_: Request<()>| async {
            tokio::task::yield_now().await;
            Ok::<_, Infallible>(Response::new(trace::traceparent()))
        });
        let mut client = TracedChannel(TracedService(service));
        let span = Span::with_remote_parent("laptop", "");
        let answer = span.instrument(async { client.call(Request::new(())).await }).await;
        let (asker, answer) = (span.traceparent(), answer.unwrap().into_body());
        assert_eq!(&asker[3..35], &answer[3..35], "one trace");
        assert_ne!(&asker[36..52], &answer[36..52], "a step of its own");
    }
}

//! Trace propagation for gRPC. Clients send the current span's `traceparent`, and servers handle
//! each request in a child span.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::Either;
use http::{HeaderValue, Request, Response};
use tonic::{Code, Status};
use tower::Service;

use towline_telemetry::trace::{self, Span, TRACEPARENT};

/// Limit on a span's name, which is taken from the untrusted request path.
const NAME_MAX: usize = 100;

/// A client channel that adds the `traceparent` header to each request.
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

/// Server middleware that runs each request in its own span.
#[derive(Debug, Clone)]
pub(super) struct TracedService<S>(pub(super) S);

type ResponseFuture<R, E> = Pin<Box<dyn Future<Output = Result<Response<R>, E>> + Send>>;

impl<S, B, R> Service<Request<B>> for TracedService<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Error: 'static,
    S::Future: Send + 'static,
    R: 'static,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = Either<ResponseFuture<R, S::Error>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if !trace::is_recorded() {
            return Either::Right(self.0.call(request));
        }
        let span = span_for(&request);
        Either::Left(Box::pin(respond_in_span(span, self.0.call(request))))
    }
}

fn span_for<B>(request: &Request<B>) -> Span {
    let caller = request.headers().get(TRACEPARENT).and_then(|value| value.to_str().ok());
    let name: String = request.uri().path().chars().skip(1).take(NAME_MAX).collect();
    Span::with_remote_parent(&name, caller.unwrap_or_default())
}

/// Awaits the response inside `span`. For a streaming call, the span ends when the stream starts.
async fn respond_in_span<R, E>(
    span: Span,
    response: impl Future<Output = Result<Response<R>, E>>,
) -> Result<Response<R>, E> {
    let response = span.instrument(response).await;
    if let Ok(response) = &response
        && let Some(status) = Status::from_header_map(response.headers())
        && status.code() != Code::Ok
    {
        span.set_error(status.message());
    }
    response
}

#[cfg(test)]
mod tests {

    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tower::service_fn;

    use super::*;

    #[tokio::test]
    async fn a_request_is_handled_in_the_callers_trace() {
        trace::record(&SdkTracerProvider::builder().build());
        let service = service_fn(|_: Request<()>| async {
            tokio::task::yield_now().await;
            Ok::<_, !>(Response::new(trace::traceparent()))
        });
        let mut client = TracedChannel(TracedService(service));
        let span = Span::with_remote_parent("laptop", "");
        let response = span.instrument(async { client.call(Request::new(())).await }).await;
        let caller = span.traceparent();
        let response = response.unwrap().into_body();
        assert_eq!(&caller[3..35], &response[3..35], "one trace");
        assert_ne!(&caller[36..52], &response[36..52], "a separate span");
    }
}

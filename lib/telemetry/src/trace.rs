//! Distributed tracing. A request's spans in all processes form one trace, linked by the W3C
//! `traceparent` header.
//!
//! Without an exporter a [`Span`] is a no-op and costs one atomic load. These are not `tracing`
//! spans, because connections opened while handling a request would keep those open.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::OnceLock;

use futures_util::future::Either;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{FutureExt, SpanKind, Status, TraceContextExt, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

/// The W3C header that identifies the caller's span.
pub const TRACEPARENT: &str = "traceparent";
/// Longest `traceparent` accepted from a peer. Version 00 has 55 characters; later versions may
/// have more.
const TRACEPARENT_MAX: usize = 128;

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Starts recording spans through the given provider. Only the first call has an effect.
pub fn record(by: &SdkTracerProvider) {
    let _ = TRACER.set(by.tracer("towline"));
}

#[cfg(feature = "logging")]
pub(crate) fn tracer() -> Option<&'static SdkTracer> {
    TRACER.get()
}

/// Returns whether spans are being recorded.
pub fn is_recorded() -> bool {
    TRACER.get().is_some()
}

/// Returns the `traceparent` of the current span, or an empty string if there is none.
pub fn traceparent() -> String {
    if is_recorded() { Context::map_current(format_traceparent) } else { String::new() }
}

/// One operation in a trace. The span ends when it is dropped; the default span is a no-op.
#[derive(Debug, Default)]
#[must_use = "a span ends when it is dropped"]
pub struct Span(Option<Context>);

impl Span {
    /// Starts a server span under the remote span `traceparent`. Starts a new trace if that is
    /// empty or invalid.
    pub fn with_remote_parent(name: &str, traceparent: &str) -> Self {
        let Some(tracer) = TRACER.get() else { return Self(None) };
        Self::begin(tracer, name, SpanKind::Server, &parse_traceparent(traceparent))
    }

    /// Starts a child of this span.
    pub fn child(&self, name: &str) -> Self {
        let (Some(tracer), Some(parent)) = (TRACER.get(), &self.0) else { return Self(None) };
        Self::begin(tracer, name, SpanKind::Internal, parent)
    }

    /// Starts a child of the current span. Returns a no-op span if there is no current span.
    pub fn child_of_current(name: &str) -> Self {
        let Some(tracer) = TRACER.get() else { return Self(None) };
        let parent = Context::current();
        if !parent.has_active_span() {
            return Self(None);
        }
        Self::begin(tracer, name, SpanKind::Internal, &parent)
    }

    fn begin(tracer: &SdkTracer, name: &str, kind: SpanKind, parent: &Context) -> Self {
        let span = tracer.span_builder(name.to_owned()).with_kind(kind);
        Self(Some(parent.with_span(tracer.build_with_context(span, parent))))
    }

    /// Adds an attribute.
    pub fn with_attribute(self, key: &'static str, value: impl Display) -> Self {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(key, value.to_string()));
        }
        self
    }

    /// Marks the span as failed.
    pub fn set_error(&self, why: impl Display) {
        if let Some(context) = &self.0 {
            context.span().set_status(Status::error(why.to_string()));
        }
    }

    /// Returns this span's `traceparent`, or an empty string for a no-op span.
    pub fn traceparent(&self) -> String {
        self.0.as_ref().map(format_traceparent).unwrap_or_default()
    }

    /// Makes this the current span while `work` runs, so that outgoing requests carry it as their
    /// parent.
    pub fn instrument<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        match &self.0 {
            Some(context) => Either::Left(work.with_context(context.clone())),
            None => Either::Right(work),
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(context) = &self.0 {
            context.span().end();
        }
    }
}

/// Parses a remote span's `traceparent`.
pub(crate) fn parse_traceparent(traceparent: &str) -> Context {
    if traceparent.len() > TRACEPARENT_MAX {
        return Context::new();
    }
    let headers = HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]);
    TraceContextPropagator::new().extract_with_context(&Context::new(), &headers)
}

fn format_traceparent(context: &Context) -> String {
    let span = context.span();
    let span = span.span_context();
    if !span.is_valid() {
        return String::new();
    }
    format!("00-{}-{}-{:02x}", span.trace_id(), span.span_id(), span.trace_flags())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits a `traceparent` into its trace id and span id.
    fn parts(traceparent: &str) -> (&str, &str) {
        assert_eq!(traceparent.len(), 55, "{traceparent}");
        (&traceparent[3..35], &traceparent[36..52])
    }

    #[test]
    fn spans_join_the_trace_of_their_remote_parent() {
        record(&SdkTracerProvider::builder().build());
        let caller = Span::with_remote_parent("laptop", "").traceparent();
        let span = Span::with_remote_parent("node", &caller);
        let part = span.child("boot").with_attribute("cpus", 2);
        let names = [caller, span.traceparent(), part.traceparent()];
        let [caller, span, part] = names.each_ref().map(|name| parts(name));
        assert!(caller.0 == span.0 && span.0 == part.0, "one trace");
        assert!(caller.1 != span.1 && span.1 != part.1, "three spans");
        for nonsense in ["", "00-12-34-01", "0".repeat(1 << 20).as_str()] {
            assert_ne!(
                parts(&Span::with_remote_parent("node", nonsense).traceparent()).0,
                caller.0
            );
        }
    }

    #[tokio::test]
    async fn a_span_is_current_only_inside_the_instrumented_future() {
        record(&SdkTracerProvider::builder().build());
        let span = Span::with_remote_parent("laptop", "");
        let seen = span.instrument(async {
            tokio::task::yield_now().await;
            (traceparent(), Span::child_of_current("part").traceparent())
        });
        let (seen, part) = seen.await;
        assert_eq!(seen, span.traceparent());
        assert!(parts(&part).0 == parts(&seen).0 && part != seen);
        assert_eq!(traceparent() + &Span::child_of_current("nothing").traceparent(), "");
        assert_eq!(Span::default().child("nothing").traceparent(), "");
    }
}

//! The steps of a request through all processes, as spans of one trace: whoever asks another says which step
//! it asks from, by W3C's `traceparent`.
//!
//! Where nothing is exported (`telemetry.rs`) a step is nothing, and making one costs a look at one word.
//! Steps are no `tracing` spans, because connections that are made on the way would keep those open.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::OnceLock;

use futures_util::future::Either;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{FutureExt, SpanKind, Status, TraceContextExt, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

/// The header of a request that names the step which it is asked from.
pub const TRACEPARENT: &str = "traceparent";
/// Longest that is taken from others: W3C's has 55 characters, and later versions of it may have more.
const TRACEPARENT_MAX: usize = 128;

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Has steps exported from now on, by whoever is named first.
pub fn record(by: &SdkTracerProvider) {
    let _ = TRACER.set(by.tracer("towline"));
}

/// Whether steps are exported.
pub fn is_recorded() -> bool {
    TRACER.get().is_some()
}

/// Names the step that is being done, for whoever is asked next; empty where there is none.
pub fn traceparent() -> String {
    if is_recorded() { Context::map_current(name_of) } else { String::new() }
}

/// One step of a request. It ends when this is dropped.
#[derive(Debug, Default)]
#[must_use = "a step ends when it is dropped"]
pub struct Span(Option<Context>);

impl Span {
    /// What is asked from the step that `traceparent` names; where it names none, a trace begins.
    pub fn with_remote_parent(name: &str, traceparent: &str) -> Self {
        let Some(tracer) = TRACER.get() else { return Self(None) };
        Self::begin(tracer, name, SpanKind::Server, &named(traceparent))
    }

    /// A part of this one.
    pub fn child(&self, name: &str) -> Self {
        let (Some(tracer), Some(whole)) = (TRACER.get(), &self.0) else { return Self(None) };
        Self::begin(tracer, name, SpanKind::Internal, whole)
    }

    /// A part of the step that is being done; nothing where there is none.
    pub fn child_of_current(name: &str) -> Self {
        let Some(tracer) = TRACER.get() else { return Self(None) };
        let whole = Context::current();
        if !whole.has_active_span() {
            return Self(None);
        }
        Self::begin(tracer, name, SpanKind::Internal, &whole)
    }

    fn begin(tracer: &SdkTracer, name: &str, kind: SpanKind, whole: &Context) -> Self {
        let span = tracer.span_builder(name.to_owned()).with_kind(kind);
        Self(Some(whole.with_span(tracer.build_with_context(span, whole))))
    }

    /// Says more about it.
    pub fn with_attribute(self, key: &'static str, value: impl Display) -> Self {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(key, value.to_string()));
        }
        self
    }

    /// Says that it came to nothing.
    pub fn set_error(&self, why: impl Display) {
        if let Some(context) = &self.0 {
            context.span().set_status(Status::error(why.to_string()));
        }
    }

    /// Names it, for whoever is asked next; empty where it is nothing.
    pub fn traceparent(&self) -> String {
        self.0.as_ref().map(name_of).unwrap_or_default()
    }

    /// Does the work as this step: what is asked of others on the way names it.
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

/// The step that another process has named.
fn named(traceparent: &str) -> Context {
    if traceparent.len() > TRACEPARENT_MAX {
        return Context::new();
    }
    let headers = HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]);
    TraceContextPropagator::new().extract_with_context(&Context::new(), &headers)
}

fn name_of(context: &Context) -> String {
    let span = context.span();
    let span = span.span_context();
    match span.is_valid() {
        true => format!("00-{}-{}-{:02x}", span.trace_id(), span.span_id(), span.trace_flags()),
        false => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The trace and the step in it.
    fn parts(traceparent: &str) -> (&str, &str) {
        assert_eq!(traceparent.len(), 55, "{traceparent}");
        (&traceparent[3..35], &traceparent[36..52])
    }

    #[test]
    fn what_is_asked_is_of_the_askers_trace() {
        record(&SdkTracerProvider::builder().build());
        let asker = Span::with_remote_parent("laptop", "").traceparent();
        let span = Span::with_remote_parent("node", &asker);
        let part = span.child("boot").with_attribute("cpus", 2);
        let names = [asker, span.traceparent(), part.traceparent()];
        let [asker, span, part] = names.each_ref().map(|name| parts(name));
        assert!(asker.0 == span.0 && span.0 == part.0, "one trace");
        assert!(asker.1 != span.1 && span.1 != part.1, "three steps");
        for nonsense in ["", "00-12-34-01", "0".repeat(1 << 20).as_str()] {
            assert_ne!(parts(&Span::with_remote_parent("node", nonsense).traceparent()).0, asker.0);
        }
    }

    #[tokio::test]
    async fn a_step_is_named_only_while_it_is_done() {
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

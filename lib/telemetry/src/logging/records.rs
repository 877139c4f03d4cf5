//! Passes `tracing` events to the OTLP exporter. The SDK attaches the current span to each record.

use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_sdk::logs::SdkLoggerProvider;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::{Layer, Registry};

/// Log targets of the exporter's own transport. Exporting their events would cause an endless loop
/// of exports.
const OWN_TRANSPORT: [&str; 6] = ["h2", "hyper", "reqwest", "rustls", "tonic", "tower"];

pub(super) fn layer(logs: &SdkLoggerProvider) -> Box<dyn Layer<Registry> + Send + Sync> {
    let others =
        filter_fn(|event| !OWN_TRANSPORT.iter().any(|own| event.target().starts_with(own)));
    OpenTelemetryTracingBridge::new(logs).with_filter(others).boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use futures_util::FutureExt;
    use opentelemetry::InstrumentationScope;
    use opentelemetry::logs::{AnyValue, Severity};
    use opentelemetry_sdk::error::OTelSdkResult;
    use opentelemetry_sdk::logs::{LogProcessor, SdkLogRecord};
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;
    use crate::trace::{self, Span};

    /// A processor that captures records instead of exporting them.
    #[derive(Debug, Clone, Default)]
    struct Capture(Arc<Mutex<Vec<SdkLogRecord>>>);

    impl LogProcessor for Capture {
        fn emit(&self, record: &mut SdkLogRecord, _: &InstrumentationScope) {
            self.0.lock().unwrap().push(record.clone());
        }

        fn force_flush(&self) -> OTelSdkResult {
            Ok(())
        }
    }

    #[test]
    fn an_event_becomes_a_record_with_the_current_span() {
        trace::record(&SdkTracerProvider::builder().build());
        let capture = Capture::default();
        let logs = SdkLoggerProvider::builder().with_log_processor(capture.clone()).build();
        let subscriber = tracing_subscriber::registry().with(layer(&logs));
        let span = Span::with_remote_parent("test", "");
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(node = "a", count = 3_u64, "silent");
            tracing::info!(target: "h2::client", "the exporter's own");
            span.instrument(async { tracing::info!("asked") }).now_or_never()
        });
        let capture = capture.0.lock().unwrap();
        let [first, second] = &capture[..] else { panic!("two lines: {capture:?}") };
        assert_eq!(first.body(), Some(&AnyValue::from("silent")));
        assert_eq!(first.severity_number(), Some(Severity::Warn));
        let fields = first.attributes_iter().map(|(key, value)| (key.as_str(), value));
        let wanted = [("node", &AnyValue::from("a")), ("count", &AnyValue::from(3_i64))];
        assert_eq!(fields.collect::<Vec<_>>(), wanted);
        assert!(first.trace_context().is_none());
        let named = second.trace_context().expect("a span").span_id.to_string();
        assert!(span.traceparent().contains(&named));
    }
}

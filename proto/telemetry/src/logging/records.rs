//! Converts `tracing` events to OTLP log records. The SDK attaches the current span to each record.

use std::fmt;
use std::time::SystemTime;

use opentelemetry::logs::{AnyValue, LogRecord, Logger, Severity};
use opentelemetry_sdk::logs::{SdkLogRecord, SdkLogger};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Log targets of the exporter's own transport. Exporting their events would cause an endless loop
/// of exports.
const OWN_TRANSPORT: [&str; 6] = ["h2", "hyper", "reqwest", "rustls", "tonic", "tower"];

/// A layer that forwards events to the exporter.
#[derive(Debug)]
pub(super) struct OtlpLayer(SdkLogger);

impl OtlpLayer {
    pub(super) fn new(logger: SdkLogger) -> Self {
        Self(logger)
    }
}

impl<S: Subscriber> Layer<S> for OtlpLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if OWN_TRANSPORT.iter().any(|own| metadata.target().starts_with(own)) {
            return;
        }
        let mut record = self.0.create_log_record();
        record.set_timestamp(SystemTime::now());
        record.set_target(metadata.target());
        record.set_severity_text(metadata.level().as_str());
        record.set_severity_number(severity(*metadata.level()));
        event.record(&mut Fields(&mut record));
        self.0.emit(record);
    }
}

fn severity(level: Level) -> Severity {
    match level {
        Level::ERROR => Severity::Error,
        Level::WARN => Severity::Warn,
        Level::INFO => Severity::Info,
        Level::DEBUG => Severity::Debug,
        _ => Severity::Trace,
    }
}

/// A visitor that copies an event's fields to a record. The message becomes the record's body.
struct Fields<'a>(&'a mut SdkLogRecord);

impl Fields<'_> {
    fn set(&mut self, field: &Field, value: impl Into<AnyValue>) {
        match field.name() {
            "message" => self.0.set_body(value.into()),
            name => self.0.add_attribute(name, value),
        }
    }
}

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.set(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field, value.to_owned());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.set(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        match i64::try_from(value) {
            Ok(value) => self.set(field, value),
            Err(_) => self.set(field, value.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use futures_util::FutureExt;
    use opentelemetry::InstrumentationScope;
    use opentelemetry::logs::LoggerProvider;
    use opentelemetry_sdk::error::OTelSdkResult;
    use opentelemetry_sdk::logs::{LogProcessor, SdkLoggerProvider};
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
        let subscriber = tracing_subscriber::registry().with(OtlpLayer::new(logs.logger("test")));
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

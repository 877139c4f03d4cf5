//! Exports events as OTLP log records, and those with a duration also as spans.
//!
//! Events have a queue of their own, so a flood of them cannot displace the process's log. Nothing
//! here waits for the collector.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use opentelemetry::logs::{AnyValue, LogRecord as _, Logger as _, LoggerProvider as _, Severity};
use opentelemetry::trace::{Span as _, SpanContext, Status, TraceContextExt as _, Tracer as _};
use opentelemetry::{Array, KeyValue};
use opentelemetry_otlp::RetryPolicy;
use opentelemetry_sdk::logs::SdkLogger;

use super::FLUSH_TIMEOUT;
use super::backlog::Backlog;
pub use super::backlog::Counts;
use super::exporter::Exporter;
use super::settings::Settings;
use crate::trace;

/// Environment variable that disables the export of events when set to `off`.
const SWITCH_VARIABLE: &str = "TOWLINE_OTLP_EVENTS";
/// The size above which an attribute is only on the log record, and not on the span.
const SPAN_VALUE_MAX: usize = 4 << 10;
/// The memory that a value takes besides its text.
const VALUE_OVERHEAD: usize = 64;

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A text.
    Text(String),
    /// A whole number.
    Integer(i64),
    /// A flag.
    Flag(bool),
    /// A list of texts.
    List(Vec<String>),
}

impl Value {
    fn size(&self) -> usize {
        match self {
            Self::Text(text) => VALUE_OVERHEAD + text.len(),
            Self::Integer(_) | Self::Flag(_) => VALUE_OVERHEAD,
            Self::List(list) => list.iter().map(|text| VALUE_OVERHEAD + text.len()).sum(),
        }
    }
}

/// An event to export.
#[derive(Debug, Clone)]
pub struct Event {
    /// The event's name, such as `process.start`.
    pub name: &'static str,
    /// A one-line description.
    pub summary: String,
    /// The time of the event, or of the end of its operation.
    pub time: SystemTime,
    /// Whether it reports a denial or failure.
    pub is_warning: bool,
    /// The attributes.
    pub attributes: Vec<(Cow<'static, str>, Value)>,
    /// The W3C `traceparent` of the span that caused it; may be empty.
    pub traceparent: String,
    /// The name and duration of the operation that the event ends.
    pub span: Option<(String, Duration)>,
}

/// The exporter of events.
#[derive(Debug)]
pub struct EventExporter {
    /// `None` if only spans are exported.
    logs: Option<(Exporter, SdkLogger)>,
    backlog: Arc<Backlog>,
}

impl EventExporter {
    /// Starts the exporter. Returns `None` if the environment names no collector.
    pub fn start(service: &str) -> Option<Self> {
        let settings = Settings(|name: &str| std::env::var(name).ok());
        if settings.is(SWITCH_VARIABLE, "off") {
            return None;
        }

        let backlog = Arc::<Backlog>::default();
        let retry = RetryPolicy::recommended();
        // `logging::init` has already warned about invalid settings.
        let exporter = Exporter::start_for_events(service, &retry, &settings, &backlog).ok()?;
        let logs = exporter.and_then(|exporter| {
            let logger = exporter.logs.as_ref()?.logger("towline.events");
            Some((exporter, logger))
        });
        if logs.is_none() && !trace::is_recorded() {
            return None;
        }
        Some(Self { logs, backlog })
    }

    /// Queues an event, or counts it as dropped if the queue is full.
    pub fn export(&self, event: Event) {
        let context = span(&event);
        let Some((_, logger)) = &self.logs else { return };

        let sizes = event.attributes.iter().map(|(name, value)| name.len() + value.size());
        self.backlog.admit(event.summary.len() + sizes.sum::<usize>(), || {
            let mut record = logger.create_log_record();
            let severity = if event.is_warning { Severity::Warn } else { Severity::Info };
            record.set_event_name(event.name);
            record.set_timestamp(event.time);
            record.set_severity_number(severity);
            record.set_severity_text(severity.name());
            record.set_body(event.summary.into());

            record.add_attributes(event.attributes.into_iter().map(|(name, value)| {
                let value: AnyValue = match value {
                    Value::Text(text) => text.into(),
                    Value::Integer(number) => number.into(),
                    Value::Flag(flag) => flag.into(),
                    Value::List(list) => list.into_iter().collect(),
                };
                (name, value)
            }));

            if context.is_valid() {
                let flags = Some(context.trace_flags());
                record.set_trace_context(context.trace_id(), context.span_id(), flags);
            }
            logger.emit(record);
        });
    }

    /// Returns the number of events by their fate so far.
    pub fn counts(&self) -> Counts {
        self.backlog.counts()
    }

    /// Exports the queued events, for at most two seconds. Blocks.
    pub fn shutdown(&self) {
        let Some((exporter, _)) = &self.logs else { return };
        if let Err(error) = exporter.shutdown(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "the last events were not exported");
        }
    }
}

/// Records the event's span, if it has one. Returns the span to which its log record belongs.
fn span(event: &Event) -> SpanContext {
    let parent = trace::parse_traceparent(&event.traceparent);
    let (Some(tracer), Some((name, duration))) = (trace::tracer(), &event.span) else {
        return parent.span().span_context().clone();
    };

    let small = event.attributes.iter().filter(|(_, value)| value.size() <= SPAN_VALUE_MAX);
    let attributes = small.cloned().map(|(name, value)| match value {
        Value::Text(text) => KeyValue::new(name, text),
        Value::Integer(number) => KeyValue::new(name, number),
        Value::Flag(flag) => KeyValue::new(name, flag),
        Value::List(list) => {
            let list = Array::String(list.into_iter().map(Into::into).collect());
            KeyValue::new(name, opentelemetry::Value::Array(list))
        }
    });

    let start = event.time.checked_sub(*duration).unwrap_or(event.time);
    let builder = tracer.span_builder(name.clone()).with_start_time(start);
    let mut span = builder.with_attributes(attributes).start_with_context(tracer, &parent);
    if event.is_warning {
        span.set_status(Status::error(""));
    }
    span.end_with_timestamp(event.time);
    span.span_context().clone()
}

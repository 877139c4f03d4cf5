//! Exports the events of all sandboxes to the operator's OTLP collector.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use towline_proto::events;
use towline_proto::v1::{FeedEntry, exit_status::How, feed_entry::What};
use towline_telemetry::logging::events::{Event, EventExporter, Value};
use towline_telemetry::metrics::Metrics;

use crate::feed::{Feeds, Origin};

/// Maximum length of the part of a span's name that a guest chooses, in characters.
const SPAN_NAME_MAX: usize = 64;

/// Starts the export, if the environment names a collector.
pub(super) fn start(feeds: &Feeds) -> Option<Arc<EventExporter>> {
    let exporter = Arc::new(EventExporter::start("towline-node-agent")?);
    let sink = Arc::clone(&exporter);
    feeds.set_sink(Arc::new(move |origin: &Origin, entry: &FeedEntry| {
        sink.export(event(origin, entry));
    }));
    Some(exporter)
}

pub(super) fn add_metrics(exporter: &EventExporter, all: &mut Metrics) {
    let counts = exporter.counts();
    let counts =
        [("exported", counts.exported), ("failed", counts.failed), ("dropped", counts.dropped)];
    let counts = counts.map(|(outcome, count)| (outcome.to_owned(), count));
    all.counter_family("node_otlp_events", "Events for the OTLP collector", "outcome", counts);
}

fn event(origin: &Origin, entry: &FeedEntry) -> Event {
    let identity = [
        ("towline.sandbox.id", Value::Text(origin.id.to_string())),
        ("towline.sandbox.name", Value::Text(origin.name.clone())),
        ("towline.project", Value::Text(origin.project.clone())),
        ("towline.owner", Value::Text(origin.owner.clone())),
        ("towline.event.sequence", Value::Integer(entry.sequence.cast_signed())),
    ];
    let own = events::attributes(entry).into_iter().map(|(name, value)| {
        let value = match value {
            events::Value::Text(text) => Value::Text(text),
            events::Value::Integer(number) => Value::Integer(number),
            events::Value::Flag(flag) => Value::Flag(flag),
            events::Value::List(list) => Value::List(list),
        };
        (name, value)
    });
    let identity = identity.into_iter().map(|(name, value)| (Cow::Borrowed(name), value));

    Event {
        name: events::name(entry),
        summary: events::summary(entry),
        time: UNIX_EPOCH + Duration::from_millis(entry.unix_ms),
        is_warning: events::is_denial(entry) || entry.what.as_ref().is_some_and(has_failed),
        attributes: identity.chain(own).collect(),
        traceparent: match &entry.what {
            Some(What::Command(command)) => command.traceparent.clone(),
            _ => String::new(),
        },
        span: entry.what.as_ref().and_then(span),
    }
}

fn has_failed(what: &What) -> bool {
    match what {
        What::Command(command) => {
            command.exit.as_ref().is_some_and(|exit| exit.how != Some(How::Code(0)))
        }
        What::Mcp(call) => !call.error.is_empty(),
        other => matches!(other, What::Alert(_) | What::Dropped(_)),
    }
}

/// Returns the name and duration of the operation that an entry ends.
fn span(what: &What) -> Option<(String, Duration)> {
    let (operation, target, duration_ms) = match what {
        What::Command(command) if command.exit.is_some() => {
            let program = command.argv.first().and_then(|it| it.rsplit(|b| *b == b'/').next());
            ("exec", events::text(program.unwrap_or_default()), command.duration_ms)
        }
        What::Mcp(call) => ("tools/call", call.tool.clone(), call.duration_ms),
        What::Agent(event) => ("agent", event.name.clone(), event.duration_ms?),
        _ => return None,
    };
    let target: String = target.chars().take(SPAN_NAME_MAX).collect();
    Some((
        format!("{operation} {target}").trim_end().to_owned(),
        Duration::from_millis(duration_ms),
    ))
}

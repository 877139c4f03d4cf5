//! Converts OTLP requests to events, within limits and without secrets.

use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::LogsData;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::TracesData;
use prost::Message as _;
use serde_json::Value;
use towline_images::secrets::redact_arguments;
use towline_proto::v1::AgentEvent;

/// Maximum attributes of an event.
const ATTRIBUTES_MAX: usize = 48;
/// Maximum lengths of a name and of any other text, in bytes.
const NAME_MAX: usize = 128;
const TEXT_MAX: usize = 2048;

/// The content of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    Logs,
    Traces,
    Metrics,
}

impl Signal {
    pub(super) fn of_path(path: &str) -> Option<Self> {
        match path.strip_prefix("/opentelemetry.proto.collector.").unwrap_or(path) {
            "/v1/logs" | "logs.v1.LogsService/Export" => Some(Self::Logs),
            "/v1/traces" | "trace.v1.TraceService/Export" => Some(Self::Traces),
            "/v1/metrics" | "metrics.v1.MetricsService/Export" => Some(Self::Metrics),
            _ => None,
        }
    }
}

type Pairs = Vec<(String, String)>;

/// Passes each log record or span of a request to `add`. Returns `None` if the request is malformed.
pub(super) fn read(
    signal: Signal,
    body: &[u8],
    is_json: bool,
    mut add: impl FnMut(AgentEvent),
) -> Option<()> {
    match signal {
        Signal::Metrics => {}
        _ if is_json => read_json(signal, &serde_json::from_slice(body).ok()?, add),
        // A request has the same encoding as these messages.
        Signal::Logs => {
            for group in LogsData::decode(body).ok()?.resource_logs {
                let service = service(resource_pairs(group.resource));
                for log in group.scope_logs.into_iter().flat_map(|scope| scope.log_records) {
                    add(event(
                        &service,
                        &log.event_name,
                        &text(log.body),
                        pairs(log.attributes),
                        None,
                    ));
                }
            }
        }
        Signal::Traces => {
            for group in TracesData::decode(body).ok()?.resource_spans {
                let service = service(resource_pairs(group.resource));
                for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                    let nanos = span.end_time_unix_nano.saturating_sub(span.start_time_unix_nano);
                    add(event(&service, &span.name, "", pairs(span.attributes), Some(nanos)));
                }
            }
        }
    }
    Some(())
}

fn read_json(signal: Signal, request: &Value, mut add: impl FnMut(AgentEvent)) {
    let [groups, scopes, items, name] = match signal {
        Signal::Traces => ["resourceSpans", "scopeSpans", "spans", "name"],
        _ => ["resourceLogs", "scopeLogs", "logRecords", "eventName"],
    };
    for group in list(&request[groups]) {
        let service = service(json_pairs(&group["resource"]));
        for item in list(&group[scopes]).iter().flat_map(|scope| list(&scope[items])) {
            let nanos = if signal == Signal::Traces { Some(json_duration_ns(item)) } else { None };
            let name = json_scalar(&item[name]);
            let body = json_text(&item["body"]);
            add(event(&service, &name, &body, json_pairs(item), nanos));
        }
    }
}

fn json_duration_ns(span: &Value) -> u64 {
    // JSON may have a 64-bit number as a string.
    let start: u64 = json_scalar(&span["startTimeUnixNano"]).parse().unwrap_or(0);
    let end: u64 = json_scalar(&span["endTimeUnixNano"]).parse().unwrap_or(0);
    end.saturating_sub(start)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn json_pairs(owner: &Value) -> Pairs {
    let attributes = list(&owner["attributes"]).iter();
    attributes.map(|it| (json_scalar(&it["key"]), json_text(&it["value"]))).collect()
}

/// Returns the text of an `AnyValue`, which is an object with one key.
fn json_text(value: &Value) -> String {
    value.as_object().and_then(|it| it.values().next()).map(json_scalar).unwrap_or_default()
}

fn json_scalar(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn resource_pairs(resource: Option<Resource>) -> Pairs {
    pairs(resource.unwrap_or_default().attributes)
}

fn pairs(attributes: Vec<KeyValue>) -> Pairs {
    attributes.into_iter().map(|it| (it.key, text(it.value))).collect()
}

fn text(value: Option<AnyValue>) -> String {
    match value.and_then(|it| it.value) {
        Some(any_value::Value::StringValue(text)) => text,
        Some(any_value::Value::BoolValue(flag)) => flag.to_string(),
        Some(any_value::Value::IntValue(number)) => number.to_string(),
        Some(any_value::Value::DoubleValue(number)) => number.to_string(),
        Some(any_value::Value::ArrayValue(array)) => {
            Value::from_iter(array.values.into_iter().map(Some).map(text)).to_string()
        }
        Some(any_value::Value::KvlistValue(map)) => Value::from_iter(pairs(map.values)).to_string(),
        _ => String::new(),
    }
}

fn service(resource: Pairs) -> String {
    let name = resource.into_iter().find(|(key, _)| key == "service.name");
    name.map(|(_, name)| clean(&name, NAME_MAX)).unwrap_or_default()
}

fn event(service: &str, name: &str, body: &str, pairs: Pairs, nanos: Option<u64>) -> AgentEvent {
    let mut event = AgentEvent {
        service: service.to_owned(),
        name: clean(name, NAME_MAX),
        body: clean(body, TEXT_MAX),
        attributes: pairs.into_iter().take(ATTRIBUTES_MAX).filter_map(clean_attribute).collect(),
        duration_ms: nanos.map(|nanos| nanos / 1_000_000),
    };
    if event.name.is_empty() {
        event.name = event.attributes.remove("event.name").unwrap_or_default();
    }
    event
}

/// Returns an attribute within the limits and without secrets, or `None` if its name had one.
fn clean_attribute((key, value): (String, String)) -> Option<(String, String)> {
    let key = key[..key.floor_char_boundary(NAME_MAX)].to_owned();

    // The filter recognises some secrets by their name, so it gets the name too. Numbers bypass it,
    // because it would take `input_tokens` for a secret.
    if value.len() <= NAME_MAX && value.parse::<f64>().is_ok() {
        return Some((key, value));
    }
    let both = clean(&format!("{key}={value}"), key.len() + TEXT_MAX);
    let value = both.strip_prefix(&key)?.strip_prefix('=')?.to_owned();
    Some((key, value))
}

/// Returns the start of a text, without secrets.
fn clean(text: &str, max: usize) -> String {
    let mut all = [text.as_bytes().to_vec()];
    redact_arguments(&mut all);
    let text = String::from_utf8_lossy(&all[0]);
    text[..text.floor_char_boundary(max)].to_owned()
}

/// Panics if an event exceeds a limit.
pub(super) fn assert_bounded(event: &AgentEvent) {
    assert!(event.attributes.len() <= ATTRIBUTES_MAX);
    assert!(event.service.len() <= NAME_MAX && event.body.len() <= TEXT_MAX);
    let mut texts = event.attributes.values().chain([&event.name]);
    assert!(texts.all(|text| text.len() <= TEXT_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_log_record_loses_its_secrets_and_garbage_is_refused() {
        let request = br#"{"resourceLogs": [{
            "resource": {"attributes": [{"key": "service.name", "value": {"stringValue": "coder"}}]},
            "scopeLogs": [{"logRecords": [{"body": {"stringValue": "done"}, "attributes": [
                {"key": "event.name", "value": {"stringValue": "tool_result"}},
                {"key": "duration_ms", "value": {"intValue": 12}},
                {"key": "DB_PASSWORD", "value": {"stringValue": "k8Hq2vLx9PzR"}}]}]}]}]}"#;
        let mut events = Vec::new();
        assert_eq!(read(Signal::Logs, request, true, |event| events.push(event)), Some(()));
        let [AgentEvent { service, name, body, attributes, .. }] = &events[..] else { panic!() };
        assert_eq!([service, name, body], ["coder", "tool_result", "done"]);
        assert_eq!(attributes.values().collect::<Vec<_>>(), ["[redacted]", "12"]);
        assert_eq!(read(Signal::Traces, request, false, drop), None);
    }
}

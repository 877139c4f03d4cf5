//! Process-wide logging to stderr, as text or JSON, filtered by `TOWLINE_LOG`.
//!
//! If `OTEL_EXPORTER_OTLP_ENDPOINT` or a signal's own endpoint is set, log records and [`trace`]
//! spans are also exported to that OTLP collector. Otherwise no exporter is created.

mod backlog;
pub mod events;
mod exporter;
mod http;
mod records;
mod settings;

use std::time::Duration;

use opentelemetry_otlp::RetryPolicy;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::trace;
use exporter::Exporter;
use settings::Settings;

/// Environment variable with the log filter, such as `debug` or `towline_link=trace,info`.
pub const LOG_VARIABLE: &str = "TOWLINE_LOG";
/// Environment variable with the log format: `text` (the default) or `json`, one object per line.
pub const FORMAT_VARIABLE: &str = "TOWLINE_LOG_FORMAT";

/// Timeout for flushing the exporter at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Owner of the exporter. [`Telemetry::shutdown`] flushes it.
#[derive(Debug)]
#[must_use = "unflushed telemetry is lost without `shutdown`"]
pub struct Telemetry {
    exporter: Option<Exporter>,
}

/// Initialises logging and tracing for a server, at level `info` by default. Call it once.
pub fn init(service: &str) -> Telemetry {
    init_with(service, "info", &RetryPolicy::recommended())
}

/// Like [`init`], for a command, with another default filter. An invalid filter is ignored with a
/// warning. Failed exports are not retried, so an absent collector does not delay the exit.
pub fn init_at(service: &str, default: &str) -> Telemetry {
    init_with(service, default, &RetryPolicy::disabled())
}

fn init_with(service: &str, default: &str, retry: &RetryPolicy) -> Telemetry {
    let wanted = std::env::var(LOG_VARIABLE).unwrap_or_else(|_| default.into());
    let (filter, filter_error) = match EnvFilter::try_new(&wanted) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new(default), Some(error)),
    };
    let format = std::env::var(FORMAT_VARIABLE).unwrap_or_default();
    let colour = std::env::var_os("NO_COLOR").is_none() && stderr_is_terminal();

    let settings = Settings(|name: &str| std::env::var(name).ok());
    let (exporter, export_error) = match Exporter::start(service, retry, &settings) {
        Ok(exporter) => (exporter, None),
        Err(error) => (None, Some(error)),
    };

    let mut outputs = vec![lines(format == "json", colour, std::io::stderr)];
    if let Some(logs) = exporter.as_ref().and_then(|exporter| exporter.logs.as_ref()) {
        outputs.push(records::layer(logs));
    }
    if let Some(spans) = exporter.as_ref().and_then(|exporter| exporter.spans.as_ref()) {
        trace::record(spans);
    }
    // A second call, as in tests, leaves the first subscriber in place.
    let _ = tracing_subscriber::registry().with(outputs.with_filter(filter)).try_init();

    // Problems with the settings can be logged only now that a subscriber exists.
    if let Some(error) = filter_error {
        tracing::warn!(%error, variable = LOG_VARIABLE, "log filter ignored");
    }
    if !matches!(format.as_str(), "" | "text" | "json") {
        tracing::warn!(
            format,
            variable = FORMAT_VARIABLE,
            "unknown log format; expected text or json"
        );
    }
    if let Some(error) = export_error {
        tracing::warn!(%error, "OTLP export is disabled");
    }

    Telemetry { exporter }
}

/// Returns the layer that formats and writes log lines.
fn lines<W>(json: bool, colour: bool, writer: W) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'writer> MakeWriter<'writer> + Send + Sync + 'static,
{
    let lines = tracing_subscriber::fmt::layer::<Registry>().with_writer(writer);
    if json { lines.json().boxed() } else { lines.with_ansi(colour).boxed() }
}

impl Telemetry {
    /// Flushes the exporter, for at most two seconds. Blocks: call it last, outside async code or
    /// in `spawn_blocking`.
    pub fn shutdown(self) {
        let Some(exporter) = &self.exporter else { return };
        if let Err(error) = exporter.shutdown(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "the last spans and log lines were not exported");
        }
    }
}

fn stderr_is_terminal() -> bool {
    use std::io::IsTerminal;
    std::io::stderr().is_terminal()
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use super::*;

    /// A writer that captures its output.
    #[derive(Debug, Clone, Default)]
    struct Capture(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Capture {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written(json: bool) -> String {
        let capture = Capture::default();
        let writer = capture.clone();
        let lines = lines(json, false, move || writer.clone());
        let subscriber = tracing_subscriber::registry().with(lines);
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(sandbox = "two\nlines", "it \"failed\"");
        });
        let text = String::from_utf8(capture.0.lock().unwrap().clone()).unwrap();
        assert!(text.ends_with('\n'), "{text}");
        text
    }

    #[test]
    fn json_logs_have_one_escaped_object_per_line() {
        let line = written(true);
        assert_eq!(line.lines().count(), 1, "{line}");
        assert!(line.starts_with('{') && line.ends_with("}\n"), "{line}");
        let level = r#""level":"WARN""#;
        let sandbox = r#""sandbox":"two\nlines""#;
        for part in [level, sandbox, r#""message":"it \"failed\"""#] {
            assert!(line.contains(part), "no `{part}` in {line}");
        }
        assert!(written(false).contains(" WARN "), "the text format");
    }
}

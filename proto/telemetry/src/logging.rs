//! Process-wide logging to stderr, as text or JSON, filtered by `TOWLINE_LOG`.
//!
//! If `OTEL_EXPORTER_OTLP_ENDPOINT` is set, log records and [`trace`] spans are also exported to
//! that OTLP collector. Otherwise no exporter is created.

mod records;

use std::time::{Duration, Instant};

use opentelemetry::logs::LoggerProvider;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::SdkLoggerProvider;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tokio::runtime::Runtime;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::trace;
use records::OtlpLayer;

/// Environment variable with the log filter, such as `debug` or `towline_link=trace,info`.
pub const LOG_VARIABLE: &str = "TOWLINE_LOG";
/// Environment variable with the log format: `text` (the default) or `json`, one object per line.
pub const FORMAT_VARIABLE: &str = "TOWLINE_LOG_FORMAT";
const OTLP_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

/// Timeout for flushing the exporter at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Owner of the exporter. [`Telemetry::shutdown`] flushes it.
#[derive(Debug)]
#[must_use = "unflushed telemetry is lost without `shutdown`"]
pub struct Telemetry {
    exporter: Option<Exporter>,
}

/// The OTLP exporter. It has its own threads and runtime, so it can flush after the process's
/// runtime has stopped.
#[derive(Debug)]
struct Exporter {
    spans: SdkTracerProvider,
    logs: SdkLoggerProvider,
    runtime: Option<Runtime>,
}

impl Drop for Exporter {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background(); // may be dropped in async code
        }
    }
}

/// Initialises logging and tracing for a server, at level `info` by default. Call it once.
pub fn init(service: &str) -> Telemetry {
    init_at(service, "info")
}

/// Like [`init`], with another default filter. An invalid filter is ignored with a warning.
pub fn init_at(service: &str, default: &str) -> Telemetry {
    let wanted = std::env::var(LOG_VARIABLE).unwrap_or_else(|_| default.into());
    let (filter, bad) = match EnvFilter::try_new(&wanted) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new(default), Some(error)),
    };
    let format = std::env::var(FORMAT_VARIABLE).unwrap_or_default();
    let colour = std::env::var_os("NO_COLOR").is_none() && stderr_is_terminal();
    let (exporter, failed) = match exporter(service) {
        Ok(exporter) => (exporter, None),
        Err(error) => (None, Some(error)),
    };
    let mut outputs = vec![lines(format == "json", colour, std::io::stderr)];
    if let Some(exporter) = &exporter {
        outputs.push(OtlpLayer::new(exporter.logs.logger("towline")).boxed());
        trace::record(&exporter.spans);
    }
    // A second call, as in tests, leaves the first subscriber in place.
    let _ = tracing_subscriber::registry().with(outputs.with_filter(filter)).try_init();
    if let Some(error) = bad {
        tracing::warn!(%error, variable = LOG_VARIABLE, "log filter ignored");
    }
    if !matches!(format.as_str(), "" | "text" | "json") {
        tracing::warn!(
            format,
            variable = FORMAT_VARIABLE,
            "unknown log format; expected text or json"
        );
    }
    if let Some(error) = failed {
        tracing::warn!(%error, variable = OTLP_VARIABLE, "OTLP export is disabled");
    }
    Telemetry { exporter }
}

/// Returns the layer that formats and writes log lines.
fn lines<W>(json: bool, colour: bool, writer: W) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'writer> MakeWriter<'writer> + Send + Sync + 'static,
{
    let lines = tracing_subscriber::fmt::layer::<Registry>().with_writer(writer);
    match json {
        true => lines.json().boxed(),
        false => lines.with_ansi(colour).boxed(),
    }
}

impl Telemetry {
    /// Flushes the exporter, for at most two seconds. Blocks: call it last, outside async code or
    /// in `spawn_blocking`.
    pub fn shutdown(self) {
        let Some(exporter) = &self.exporter else { return };
        let until = Instant::now() + FLUSH_TIMEOUT;
        let left = || until.saturating_duration_since(Instant::now());
        let spans = exporter.spans.shutdown_with_timeout(left());
        let logs = exporter.logs.shutdown_with_timeout(left());
        if let Err(error) = spans.and(logs) {
            tracing::warn!(%error, "the last spans and log lines were not exported");
        }
    }
}

fn exporter(service: &str) -> Result<Option<Exporter>, Box<dyn std::error::Error>> {
    if std::env::var_os(OTLP_VARIABLE).is_none_or(|endpoint| endpoint.is_empty()) {
        return Ok(None);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("otlp")
        .enable_all()
        .build()?;
    let inside = runtime.enter();
    let spans = opentelemetry_otlp::SpanExporter::builder().with_tonic().build()?;
    let logs = opentelemetry_otlp::LogExporter::builder().with_tonic().build()?;
    let resource = Resource::builder().with_service_name(service.to_owned()).build();
    let spans = SdkTracerProvider::builder()
        .with_batch_exporter(spans)
        .with_resource(resource.clone())
        .build();
    let logs = SdkLoggerProvider::builder().with_batch_exporter(logs).with_resource(resource);
    let logs = logs.build();
    drop(inside);
    Ok(Some(Exporter { spans, logs, runtime: Some(runtime) }))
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
        let (level, sandbox) = (r#""level":"WARN""#, r#""sandbox":"two\nlines""#);
        for part in [level, sandbox, r#""message":"it \"failed\"""#] {
            assert!(line.contains(part), "no `{part}` in {line}");
        }
        assert!(written(false).contains(" WARN "), "the text format");
    }
}

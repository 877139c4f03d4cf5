//! Builds the OTLP exporters that the environment asks for.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use opentelemetry::KeyValue;
use opentelemetry_otlp::{RetryPolicy, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::logs::{
    BatchConfigBuilder, BatchLogProcessor, LogExporter, SdkLoggerProvider,
};
use opentelemetry_sdk::trace::SdkTracerProvider;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::Runtime;
use tonic::transport::ClientTlsConfig;

use super::backlog::{Accounted, Backlog, RECORDS_MAX};
use super::http::HttpExporter;
use super::settings::{Collector, Settings, Signal};

/// Default timeout of one export, as in the OTLP specification.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

type Built<T> = Result<T, Box<dyn Error>>;

/// The OTLP exporters. They have their own threads and runtime, so they can flush after the
/// process's runtime has stopped.
#[derive(Debug)]
pub(super) struct Exporter {
    pub(super) spans: Option<SdkTracerProvider>,
    pub(super) logs: Option<SdkLoggerProvider>,
    runtime: Option<Runtime>,
}

impl Drop for Exporter {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background(); // may be dropped in async code
        }
    }
}

impl Exporter {
    /// Starts the exporters. Returns `None` if no signal has a collector.
    pub(super) fn start(
        service: &str,
        retry: &RetryPolicy,
        settings: &Settings<impl Fn(&str) -> Option<String>>,
    ) -> Built<Option<Self>> {
        let traces = settings.collector(Signal::Traces)?;
        let logs = settings.collector(Signal::Logs)?;
        Self::build(service, retry, settings, [traces, logs], None)
    }

    /// Like [`Self::start`], for log records only, which `backlog` admits.
    pub(super) fn start_for_events(
        service: &str,
        retry: &RetryPolicy,
        settings: &Settings<impl Fn(&str) -> Option<String>>,
        backlog: &Arc<Backlog>,
    ) -> Built<Option<Self>> {
        let logs = settings.collector(Signal::Logs)?;
        Self::build(service, retry, settings, [None, logs], Some(backlog))
    }

    fn build(
        service: &str,
        retry: &RetryPolicy,
        settings: &Settings<impl Fn(&str) -> Option<String>>,
        [traces, logs]: [Option<Collector>; 2],
        backlog: Option<&Arc<Backlog>>,
    ) -> Built<Option<Self>> {
        if traces.is_none() && logs.is_none() {
            return Ok(None);
        }

        // The exporters attach to the runtime that is current when they are built. Put the runtime
        // into `exporter` at once, whose drop can shut it down even in async code.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("otlp")
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let mut exporter = Self { spans: None, logs: None, runtime: Some(runtime) };
        let _inside = handle.enter();
        let resource = resource(service, settings.names_service());

        if let Some(collector) = traces {
            let provider = SdkTracerProvider::builder().with_resource(resource.clone());
            let provider = match collector {
                Collector::Http(url) => {
                    provider.with_batch_exporter(http(&url, Signal::Traces, settings)?)
                }
                Collector::Grpc { tls } => {
                    let builder = opentelemetry_otlp::SpanExporter::builder().with_tonic();
                    let roots = if tls { Some(roots(Signal::Traces, settings)) } else { None };
                    provider.with_batch_exporter(grpc(builder, retry, roots).build()?)
                }
            };
            exporter.spans = Some(provider.build());
        }

        if let Some(collector) = logs {
            let batches = match collector {
                Collector::Http(url) => log_batches(http(&url, Signal::Logs, settings)?, backlog),
                Collector::Grpc { tls } => {
                    let builder = opentelemetry_otlp::LogExporter::builder().with_tonic();
                    let roots = if tls { Some(roots(Signal::Logs, settings)) } else { None };
                    log_batches(grpc(builder, retry, roots).build()?, backlog)
                }
            };
            let provider =
                SdkLoggerProvider::builder().with_resource(resource).with_log_processor(batches);
            exporter.logs = Some(provider.build());
        }

        Ok(Some(exporter))
    }

    /// Exports what is still queued, for at most `timeout`.
    pub(super) fn shutdown(&self, timeout: Duration) -> OTelSdkResult {
        // Both exporters share the one deadline.
        let deadline = Instant::now() + timeout;
        let spans = self.spans.as_ref().map_or(Ok(()), |spans| {
            spans.shutdown_with_timeout(deadline.saturating_duration_since(Instant::now()))
        });
        let logs = self.logs.as_ref().map_or(Ok(()), |logs| {
            logs.shutdown_with_timeout(deadline.saturating_duration_since(Instant::now()))
        });
        spans.and(logs)
    }
}

fn log_batches(
    exporter: impl LogExporter + 'static,
    backlog: Option<&Arc<Backlog>>,
) -> BatchLogProcessor {
    let Some(backlog) = backlog else { return BatchLogProcessor::builder(exporter).build() };
    let config = BatchConfigBuilder::default().with_max_queue_size(2 * RECORDS_MAX).build();
    let exporter = Accounted(exporter, Arc::clone(backlog));
    BatchLogProcessor::builder(exporter).with_batch_config(config).build()
}

/// Describes this process. `towline.component` tells processes apart that share a service name.
fn resource(service: &str, is_named: bool) -> Resource {
    let component = KeyValue::new("towline.component", service.to_owned());
    let resource = Resource::builder().with_attribute(component);
    if is_named { resource.build() } else { resource.with_service_name(service.to_owned()).build() }
}

/// Returns the CAs that may have issued the collector's certificate.
fn roots(signal: Signal, settings: &Settings<impl Fn(&str) -> Option<String>>) -> RootCertStore {
    let loaded = match settings.option(signal, "CERTIFICATE") {
        Some(file) => rustls_native_certs::load_certs_from_paths(Some(Path::new(&file)), None),
        None => rustls_native_certs::load_native_certs(),
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    roots
}

fn grpc<B: WithTonicConfig>(builder: B, retry: &RetryPolicy, roots: Option<RootCertStore>) -> B {
    let builder = builder.with_retry_policy(retry.clone());
    match roots {
        Some(roots) => builder.with_tls_config(ClientTlsConfig::new().trust_anchors(roots.roots)),
        None => builder,
    }
}

fn http(
    url: &str,
    signal: Signal,
    settings: &Settings<impl Fn(&str) -> Option<String>>,
) -> Built<HttpExporter> {
    let url: reqwest::Url = url.parse()?;
    let roots = match url.scheme() {
        "https" => roots(signal, settings),
        "http" => RootCertStore::empty(),
        _ => return Err("the OTLP endpoint must start with http:// or https://".into()),
    };

    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;

    let mut headers = HeaderMap::new();
    for (name, value) in settings.headers(signal) {
        let mut value = HeaderValue::from_bytes(&value)?;
        value.set_sensitive(true);
        headers.insert(HeaderName::try_from(name)?, value);
    }

    let timeout = settings.option(signal, "TIMEOUT").and_then(|ms| ms.parse().ok());
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls.with_root_certificates(roots).with_no_client_auth())
        .default_headers(headers)
        .timeout(timeout.map_or(EXPORT_TIMEOUT, Duration::from_millis))
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy();
    Ok(HttpExporter::new(client.build()?, url))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use opentelemetry::Key;
    use opentelemetry::logs::{Logger as _, LoggerProvider as _};
    use opentelemetry::trace::{Tracer as _, TracerProvider as _};
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
    use prost::Message as _;

    use super::*;
    use crate::logging::settings::tests::settings;

    /// Accepts one HTTP request, and returns its head and body.
    fn receive(listener: &TcpListener) -> (String, Vec<u8>) {
        let (mut stream, _) = listener.accept().unwrap();
        let mut head = String::new();
        let mut byte = [0];
        while !head.ends_with("\r\n\r\n") {
            stream.read_exact(&mut byte).unwrap();
            head.push(char::from(byte[0]));
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        stream.read_exact(&mut body).unwrap();
        let response = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(response).unwrap();
        (head, body)
    }

    #[test]
    fn spans_and_logs_reach_an_http_collector() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let collector = std::thread::spawn(move || [receive(&listener), receive(&listener)]);
        let words =
            format!("~ENDPOINT=http://{address} ~PROTOCOL=http/protobuf ~HEADERS=key=a%20b");
        let exporter = Exporter::start("tow", &RetryPolicy::disabled(), &settings(&words));
        let exporter = exporter.unwrap().unwrap();
        drop(exporter.spans.as_ref().unwrap().tracer("test").start("tow run"));
        let logger = exporter.logs.as_ref().unwrap().logger("test");
        logger.emit(logger.create_log_record());
        exporter.shutdown(Duration::from_secs(60)).unwrap();
        let mut requests = collector.join().unwrap();
        requests.sort();
        let [(logs, _), (traces, body)] = requests;
        assert!(logs.starts_with("POST /v1/logs "), "{logs}");
        assert!(traces.starts_with("POST /v1/traces ") && traces.contains("key: a b"), "{traces}");
        let request = ExportTraceServiceRequest::decode(&body[..]).unwrap();
        assert_eq!(request.resource_spans[0].scope_spans[0].spans[0].name, "tow run");
    }

    #[test]
    fn a_chosen_service_name_is_not_overwritten() {
        let name = |words: &str| {
            let resource = resource("tow", settings(words).names_service());
            assert_eq!(resource.get(&Key::new("towline.component")), Some("tow".into()));
            resource.get(&Key::new("service.name"))
        };
        assert_eq!(name(""), Some("tow".into()));
        for words in ["OTEL_SERVICE_NAME=ci", "OTEL_RESOURCE_ATTRIBUTES=a=b,service.name=ci"] {
            assert_ne!(name(words), Some("tow".into()), "{words}");
        }
    }
}

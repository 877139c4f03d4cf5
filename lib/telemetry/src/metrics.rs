//! A plain HTTP server for Prometheus metrics (`/metrics`) and health checks (`/healthz`,
//! `/readyz`, `/livez`).
//!
//! Each process defines its own metrics. Values are collected on every scrape; only histograms are
//! stored between scrapes.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderName};
use axum::routing::get;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
pub use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::histogram::exponential_buckets;
use prometheus_client::registry::{Registry, Unit};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;

/// Timeout for collecting a report. A slower process counts as unhealthy.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Age at which a connection is closed, after its current request has been answered.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(120);

/// Media type of the metrics. A scraper would take `text/plain` for Prometheus's older format.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A failure of the metrics server.
#[derive(Debug, thiserror::Error)]
#[error("the metrics server stopped")]
pub struct ServeError(#[source] pub tonic::transport::Error);

type Labels = [(&'static str, String); 1];

/// A process's health and metrics at the time of a scrape.
#[derive(Debug)]
pub struct Report {
    /// The reason why the process is unhealthy, or `None` if it is healthy.
    pub unwell: Option<String>,
    /// The current metrics.
    pub figures: Metrics,
}

/// Serves until `stop` completes. `collect` runs for each request; if it fails or takes over two
/// seconds, the response is 503 with the reason.
pub async fn serve<A, F>(
    listener: TcpListener,
    collect: A,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError>
where
    A: Fn() -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<Report, String>> + Send + 'static,
{
    serve_router(listener, router(collect), stop).await
}

/// Like [`serve`], and also serves `/readyz`. `unready` returns the reason why the process cannot
/// serve requests, or `None` if it can.
pub async fn serve_with_readiness<A, F, R, G>(
    listener: TcpListener,
    collect: A,
    unready: R,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError>
where
    A: Fn() -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<Report, String>> + Send + 'static,
    R: Fn() -> G + Clone + Send + Sync + 'static,
    G: Future<Output = Option<String>> + Send + 'static,
{
    let readiness = get(move || {
        let unready = unready();
        health(async { Ok(Report { unwell: unready.await, figures: Metrics::default() }) })
    });
    serve_router(listener, router(collect).route("/readyz", readiness), stop).await
}

fn router<A, F>(collect: A) -> axum::Router
where
    A: Fn() -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<Report, String>> + Send + 'static,
{
    let for_metrics = collect.clone();
    let for_health = collect;
    axum::Router::new()
        .route("/metrics", get(move || render_metrics(for_metrics())))
        // A supervisor restarts a process that fails this check, so it depends on no other process.
        .route("/livez", get(async || "ok\n"))
        .route("/healthz", get(move || health(for_health())))
}

async fn serve_router(
    listener: TcpListener,
    router: axum::Router,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    Server::builder()
        .accept_http1(true)
        .max_connection_age(MAX_CONNECTION_AGE)
        .add_routes(router.into())
        .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stop)
        .await
        .map_err(ServeError)
}

type ErrorResponse = (StatusCode, String);

async fn render_metrics(
    report: impl Future<Output = Result<Report, String>>,
) -> Result<([(HeaderName, &'static str); 1], String), ErrorResponse> {
    let Metrics(registry) = await_report(report).await?.figures;
    let mut text = String::new();
    let encoded = encode(&mut text, &registry);
    encoded.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(([(CONTENT_TYPE, OPEN_METRICS)], text))
}

async fn health(
    report: impl Future<Output = Result<Report, String>>,
) -> Result<&'static str, ErrorResponse> {
    await_report(report).await?.unwell.map_or(Ok("ok\n"), |why| Err(unavailable(&why)))
}

async fn await_report(
    report: impl Future<Output = Result<Report, String>>,
) -> Result<Report, ErrorResponse> {
    match tokio::time::timeout(COLLECT_TIMEOUT, report).await {
        Ok(answer) => answer.map_err(|why| unavailable(&why)),
        Err(_) => Err(unavailable(&format!("no answer within {} s", COLLECT_TIMEOUT.as_secs()))),
    }
}

fn unavailable(why: &str) -> ErrorResponse {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"))
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that can rise and fall.
    Gauge,
    /// A total. Its name gets the suffix `_total`.
    Counter,
}

/// A set of metrics. Every name gets the prefix `towline_`.
#[derive(Debug)]
pub struct Metrics(Registry);

impl Default for Metrics {
    fn default() -> Self {
        Self(Registry::with_prefix("towline"))
    }
}

impl Metrics {
    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: u64) {
        let gauge: Gauge = Gauge::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        self.0.register(name, help, gauge);
    }

    /// Adds a gauge with one series for each value of `label`.
    pub fn gauge_family(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (String, u64)>,
    ) {
        let family: Family<Labels, Gauge> = Family::default();
        for (label_value, value) in values {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            family.get_or_create(&[(label, label_value)]).set(value);
        }
        self.0.register(name, help, family);
    }

    /// Adds a counter with one series for each value of `label`. The name gets the suffix `_total`.
    pub fn counter_family(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (String, u64)>,
    ) {
        let family: Family<Labels, Counter> = Family::default();
        for (label_value, value) in values {
            family.get_or_create(&[(label, label_value)]).inc_by(value);
        }
        self.0.register(name, help, family);
    }

    /// Adds a metric whose series have any number of labels.
    pub fn family(
        &mut self,
        name: &str,
        help: &str,
        kind: Kind,
        series: impl IntoIterator<Item = (Vec<(&'static str, String)>, f64)>,
    ) {
        let gauges: Family<Vec<(&str, String)>, Gauge<f64, AtomicU64>> = Family::default();
        let counters: Family<Vec<(&str, String)>, Counter<f64, AtomicU64>> = Family::default();
        for (labels, value) in series {
            match kind {
                Kind::Gauge => gauges.get_or_create(&labels).set(value),
                Kind::Counter => counters.get_or_create(&labels).inc_by(value),
            };
        }
        match kind {
            Kind::Gauge => self.0.register(name, help, gauges),
            Kind::Counter => self.0.register(name, help, counters),
        }
    }

    /// Adds a duration histogram. The name gets the suffix `_seconds`.
    pub fn durations(&mut self, name: &str, help: &str, durations: &Histogram) {
        self.0.register_with_unit(name, help, Unit::Seconds, durations.clone());
    }

    /// Adds a duration histogram with one series for each outcome. The name gets the suffix
    /// `_seconds`.
    pub fn outcomes(&mut self, name: &str, help: &str, outcomes: &Outcomes) {
        self.0.register_with_unit(name, help, Unit::Seconds, outcomes.0.clone());
    }
}

/// Returns resource amounts as label values and numbers, in the base units that all metrics use.
pub fn resources(cpus: u64, memory_mib: u64, disk_mib: u64) -> Vec<(String, u64)> {
    vec![
        ("cpus".to_owned(), cpus),
        ("memory_bytes".to_owned(), memory_mib.saturating_mul(1 << 20)),
        ("disk_bytes".to_owned(), disk_mib.saturating_mul(1 << 20)),
    ]
}

/// Duration histograms, labelled by outcome.
#[derive(Debug, Clone)]
pub struct Outcomes(Family<Labels, Histogram, fn() -> Histogram>);

impl Outcomes {
    /// Creates an empty family. `like` creates the histogram of each new outcome.
    pub fn new(like: fn() -> Histogram) -> Self {
        Self(Family::new_with_constructor(like))
    }

    /// Records one observation.
    pub fn count(&self, outcome: &str, took: Duration) {
        let histogram = self.0.get_or_create(&[("outcome", outcome.to_owned())]);
        histogram.observe(took.as_secs_f64());
    }
}

/// Returns a duration histogram with `bounds` buckets, each twice as wide as the previous one.
pub fn histogram(first: Duration, bounds: u16) -> Histogram {
    Histogram::new(exponential_buckets(first.as_secs_f64(), 2.0, bounds))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    fn unwell() -> Report {
        let mut figures = Metrics::default();
        figures.gauge("session", "Help", 1);
        figures.gauge_family("free", "Help", "resource", resources(1, 2, 3));
        figures.counter_family("link_bytes", "Help", "direction", [("in".to_owned(), 5)]);
        let starts = Outcomes::new(|| histogram(Duration::from_millis(10), 3));
        starts.count("warm", Duration::from_millis(15));
        figures.outcomes("start", "Help", &starts);
        Report { unwell: Some("no leader".to_owned()), figures }
    }

    async fn get_path(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: it\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn metrics_have_units_and_an_unhealthy_process_reports_the_reason() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, || async { Ok(unwell()) }, std::future::pending()));
        let health = get_path(address, "/healthz").await;
        assert!(health.starts_with("HTTP/1.1 503"), "{health}");
        assert!(health.ends_with("no leader\n"), "{health}");
        let figures = get_path(address, "/metrics").await;
        assert!(figures.starts_with("HTTP/1.1 200"), "{figures}");
        for line in [
            "content-type: application/openmetrics-text; version=1.0.0",
            "towline_session 1",
            "towline_free{resource=\"disk_bytes\"} 3145728",
            "towline_link_bytes_total{direction=\"in\"} 5",
            "towline_start_seconds_count{outcome=\"warm\"} 1",
            "# EOF",
        ] {
            assert!(figures.contains(line), "no `{line}` in {figures}");
        }
    }
}

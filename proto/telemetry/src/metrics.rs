//! What operators watch of a process: figures for Prometheus (`/metrics`), and whether it is well
//! (`/healthz`), over plain HTTP, where the configuration asks for it.
//!
//! Figures are counted when they are asked for; only durations are kept. Which there are is left to each process.

use std::time::Duration;

use axum::http::StatusCode;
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

/// A process that does not answer within this time is not well.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// After this a connection is closed, once its request is answered; who wants more opens another.
const CONNECTION_MAX: Duration = Duration::from_secs(120);

/// A failure of the metrics server.
#[derive(Debug, thiserror::Error)]
#[error("the metrics server stopped")]
pub struct ServeError(#[source] pub tonic::transport::Error);

type Labels = [(&'static str, String); 1];

/// What a process says of itself.
#[derive(Debug)]
pub struct Report {
    /// Why it is not well, if it is not.
    pub unwell: Option<String>,
    /// What it counts.
    pub figures: Metrics,
}

/// Serves until `stop` is ready. `ask` has two seconds for its answer; its error says why there is none.
pub async fn serve<A, F>(
    listener: TcpListener,
    ask: A,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError>
where
    A: Fn() -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<Report, String>> + Send + 'static,
{
    let (of_figures, of_health) = (ask.clone(), ask);
    let router = axum::Router::new()
        .route("/metrics", get(move || figures(of_figures())))
        .route("/healthz", get(move || health(of_health())));
    Server::builder()
        .accept_http1(true)
        .max_connection_age(CONNECTION_MAX)
        .add_routes(router.into())
        .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stop)
        .await
        .map_err(ServeError)
}

type Refusal = (StatusCode, String);

async fn figures(asked: impl Future<Output = Result<Report, String>>) -> Result<String, Refusal> {
    let Metrics(registry) = condition(asked).await?.figures;
    let mut text = String::new();
    let encoded = encode(&mut text, &registry);
    encoded.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(text)
}

async fn health(
    asked: impl Future<Output = Result<Report, String>>,
) -> Result<&'static str, Refusal> {
    condition(asked).await?.unwell.map_or(Ok("ok\n"), |why| Err(unavailable(&why)))
}

async fn condition(asked: impl Future<Output = Result<Report, String>>) -> Result<Report, Refusal> {
    match tokio::time::timeout(ANSWER_MAX, asked).await {
        Ok(answer) => answer.map_err(|why| unavailable(&why)),
        Err(_) => Err(unavailable(&format!("no answer within {} s", ANSWER_MAX.as_secs()))),
    }
}

fn unavailable(why: &str) -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"))
}

/// Figures by name; `towline_` is put before each.
#[derive(Debug)]
pub struct Metrics(Registry);

impl Default for Metrics {
    fn default() -> Self {
        Self(Registry::with_prefix("towline"))
    }
}

impl Metrics {
    /// Adds what may rise and fall.
    pub fn gauge(&mut self, name: &str, help: &str, value: u64) {
        let gauge: Gauge = Gauge::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        self.0.register(name, help, gauge);
    }

    /// The same for several, told apart by a label.
    pub fn gauge_family(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (String, u64)>,
    ) {
        let family: Family<Labels, Gauge> = Family::default();
        for (word, value) in values {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            family.get_or_create(&[(label, word)]).set(value);
        }
        self.0.register(name, help, family);
    }

    /// Adds sums that only ever rise, told apart by a label; `_total` is put after the name.
    pub fn counter_family(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (String, u64)>,
    ) {
        let family: Family<Labels, Counter> = Family::default();
        for (word, value) in values {
            family.get_or_create(&[(label, word)]).inc_by(value);
        }
        self.0.register(name, help, family);
    }

    /// Adds how long something took; `_seconds` is put after the name.
    pub fn durations(&mut self, name: &str, help: &str, durations: &Histogram) {
        self.0.register_with_unit(name, help, Unit::Seconds, durations.clone());
    }

    /// The same by what became of it.
    pub fn outcomes(&mut self, name: &str, help: &str, outcomes: &Outcomes) {
        self.0.register_with_unit(name, help, Unit::Seconds, outcomes.0.clone());
    }
}

/// What there is of each resource, under the names and in the units of all figures.
pub fn resources(cpus: u64, memory_mib: u64, disk_mib: u64) -> Vec<(String, u64)> {
    let bytes = |mib: u64| mib.saturating_mul(1 << 20);
    vec![
        ("cpus".to_owned(), cpus),
        ("memory_bytes".to_owned(), bytes(memory_mib)),
        ("disk_bytes".to_owned(), bytes(disk_mib)),
    ]
}

/// How long something took, by what became of it.
#[derive(Debug, Clone)]
pub struct Outcomes(Family<Labels, Histogram, fn() -> Histogram>);

impl Outcomes {
    /// Nothing yet; each outcome gets a histogram like this.
    pub fn new(like: fn() -> Histogram) -> Self {
        Self(Family::new_with_constructor(like))
    }

    /// Counts one.
    pub fn count(&self, outcome: &str, took: Duration) {
        let histogram = self.0.get_or_create(&[("outcome", outcome.to_owned())]);
        histogram.observe(took.as_secs_f64());
    }
}

/// A histogram of durations: so many bounds, each twice the one before.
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
        Report { unwell: Some("nobody leads".to_owned()), figures }
    }

    async fn ask(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: it\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn figures_have_units_and_who_is_unwell_says_why() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, || async { Ok(unwell()) }, std::future::pending()));
        let health = ask(address, "/healthz").await;
        assert!(health.starts_with("HTTP/1.1 503"), "{health}");
        assert!(health.ends_with("nobody leads\n"), "{health}");
        let figures = ask(address, "/metrics").await;
        assert!(figures.starts_with("HTTP/1.1 200"), "{figures}");
        for line in [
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

//! A client for Cloud Hypervisor's HTTP API. Each request has its own connection and timeout.
//!
//! Based on Cloud Hypervisor's `vmm/src/api/openapi/cloud-hypervisor.yaml`, reduced to the calls
//! and fields in use. The guest may have compromised the VMM, so responses are limited in size.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout_at};
use towline_system::time::Poll;

use super::super::{HypervisorError, connect};
use crate::error::chain;

/// File name of the API socket.
pub(super) const API_SOCKET: &str = "api.sock";
/// Maximum size of a response. A VM's description takes a few KiB.
const RESPONSE_MAX: usize = 256 << 10;
/// Maximum characters of an error response that are shown.
const SHOWN_MAX: usize = 500;
/// Time allowed for a new process to start listening.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The API of the Cloud Hypervisor that runs in a directory.
#[derive(Debug)]
pub(super) struct Api<'a>(pub(super) &'a Path);

/// The reason why an API request failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("{status}: {body}")]
    Status { status: hyper::StatusCode, body: String },
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
}

/// The response to `vmm.ping`.
#[derive(Debug, Deserialize)]
pub(super) struct Ping {
    #[serde(default)]
    pub(super) build_version: String,
    #[serde(default)]
    pub(super) version: String,
}

/// The response to `vm.info`.
#[derive(Debug, Deserialize)]
pub(super) struct VmInfo {
    pub(super) state: String,
}

impl Api<'_> {
    /// Waits until the VMM listens and returns its version. Cancel this if the process exits.
    pub(super) async fn ping(&self) -> Result<Ping, HypervisorError> {
        const ORDER: &str = "vmm.ping";
        let poll = Poll::new(CONNECT_TIMEOUT, RETRY_INTERVAL);
        let stream = loop {
            match connect(self.0, API_SOCKET).await {
                Ok(stream) => break stream,
                Err(_) if poll.pause_with(sleep).await => {}
                Err(error) => return Err(self.refused(ORDER, error.to_string())),
            }
        };

        let call = exchange(stream, Method::GET, ORDER, Bytes::new());
        let answer = self.within(ORDER, CONNECT_TIMEOUT, call).await?;
        serde_json::from_slice(&answer).map_err(|error| self.refused(ORDER, error.to_string()))
    }

    /// Returns the state of the VM.
    pub(super) async fn info(&self) -> Result<VmInfo, HypervisorError> {
        const ORDER: &str = "vm.info";
        let call = async {
            let stream = connect(self.0, API_SOCKET).await?;
            exchange(stream, Method::GET, ORDER, Bytes::new()).await
        };
        let answer = self.within(ORDER, CONNECT_TIMEOUT, call).await?;
        serde_json::from_slice(&answer).map_err(|error| self.refused(ORDER, error.to_string()))
    }

    /// Sends a PUT request and waits up to `bound` for the response.
    pub(super) async fn order<T: Serialize + Sync>(
        &self,
        order: &'static str,
        body: Option<&T>,
        bound: Duration,
    ) -> Result<(), HypervisorError> {
        let body = match body {
            Some(body) => {
                serde_json::to_vec(body).map_err(|e| self.refused(order, e.to_string()))?
            }
            None => Vec::new(),
        };
        let call = async {
            let stream = connect(self.0, API_SOCKET).await?;
            exchange(stream, Method::PUT, order, body.into()).await
        };
        self.within(order, bound, call).await.map(drop)
    }

    async fn within<T>(
        &self,
        order: &'static str,
        bound: Duration,
        call: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, HypervisorError> {
        let call = timeout_at(Instant::now() + bound, call).await;
        let call = call.unwrap_or(Err(RequestError::TimedOut(bound)));
        call.map_err(|error| self.refused(order, chain(&error)))
    }

    fn refused(&self, order: &'static str, problem: String) -> HypervisorError {
        HypervisorError::Refused { dir: self.0.to_owned(), order, problem }
    }
}

/// Performs one request on a new connection.
async fn exchange(
    stream: UnixStream,
    method: Method,
    order: &str,
    body: Bytes,
) -> Result<Bytes, RequestError> {
    let (mut sender, connection) = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await?;
    let request = Request::builder()
        .method(method)
        .uri(format!("/api/v1/{order}"))
        .header("Host", "localhost")
        .header("Content-Type", "application/json")
        .body(Full::new(body))?;

    // The connection must be polled for the response to arrive.
    let answer = async {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_MAX).collect().await;
        Ok::<_, RequestError>((status, body.map_err(RequestError::Body)?.to_bytes()))
    };
    tokio::pin!(answer);
    let (status, body) = tokio::select! {
        answer = &mut answer => answer,
        // The connection may fail, or finish before the response that it has read is consumed.
        ended = connection => {
            ended?;
            answer.await
        }
    }?;

    if status.is_success() {
        return Ok(body);
    }
    let body: String = String::from_utf8_lossy(&body)
        .chars()
        .filter(|c| !c.is_control())
        .take(SHOWN_MAX)
        .collect();
    Err(RequestError::Status { status, body })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Answers each connection with the next response, and returns the requests received.
    fn serve(dir: &Path, answers: &'static [&'static str]) -> std::thread::JoinHandle<Vec<String>> {
        use std::io::{Read, Write};
        let listener = UnixListener::bind(dir.join(API_SOCKET)).unwrap();
        std::thread::spawn(move || {
            let serve_one = |answer: &&str| {
                let (mut stream, _) = listener.accept().unwrap();
                let mut call = vec![0; 4096];
                let len = stream.read(&mut call).unwrap();
                stream.write_all(answer.as_bytes()).unwrap();
                String::from_utf8_lossy(&call[..len]).into_owned()
            };
            answers.iter().map(serve_one).collect()
        })
    }

    #[tokio::test]
    async fn requests_are_sent_and_errors_reported() {
        let dir = tempfile::tempdir().unwrap();
        let server = serve(
            dir.path(),
            &[
                "HTTP/1.1 200 OK\r\nContent-Length: 45\r\n\r\n{\"build_version\":\"v53.0\",\"version\":\"53.0.0\"} ",
                "HTTP/1.1 204 \r\n\r\n",
                "HTTP/1.1 500 \r\nContent-Length: 12\r\n\r\nno such\ndisk",
                "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc",
                "no HTTP at all\r\n\r\n",
            ],
        );
        let api = Api(dir.path());
        assert_eq!(api.ping().await.unwrap().build_version, "v53.0");
        let bound = Duration::from_secs(20);
        api.order("vm.create", Some(&serde_json::json!({"a": 1})), bound).await.unwrap();
        let refused = api.order::<()>("vm.boot", None, bound).await.unwrap_err().to_string();
        assert!(refused.contains("refused vm.boot: 500") && refused.contains("no suchdisk"));
        let odd = api.ping().await.unwrap_err().to_string();
        assert!(odd.contains("vmm.ping"), "{odd}");
        api.order::<()>("vm.boot", None, bound).await.unwrap_err();
        let call = server.join().unwrap();
        assert!(call[1].starts_with("PUT /api/v1/vm.create") && call[1].ends_with("{\"a\":1}"));
    }

    #[tokio::test]
    async fn a_hung_vmm_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let _listener = UnixListener::bind(dir.path().join(API_SOCKET)).unwrap();
        let api = Api(dir.path());
        let bound = Duration::from_millis(50);
        let refused = api.order::<()>("vm.boot", None, bound).await.unwrap_err().to_string();
        assert!(refused.contains("vm.boot"), "{refused}");
    }
}

//! Forwards gRPC calls from a Unix socket to a channel, without decoding them.

use std::io;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixStream;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::PREFETCH_HEADER;
use crate::status::RpcError;

/// The servers to which calls are forwarded.
pub trait Upstream: Clone + Send + Sync + 'static {
    /// Returns the address of the server for the next call, and a channel to it.
    fn current(&self) -> Result<(String, Channel), RpcError>;

    /// Records that a call to a server has failed.
    fn failed(&self, endpoint: &str, error: &RpcError);

    /// Takes the encoded `Prefetch` that came with a response.
    fn prefetched(&self, message: &[u8]);
}

/// Returns a channel to the process that runs [`serve`] at the socket's other end. It never reconnects.
pub fn channel(socket: UnixStream) -> Channel {
    let mut socket = Some(TokioIo::new(socket));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(socket.take().ok_or_else(|| io::Error::from(io::ErrorKind::BrokenPipe)))
    });
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector)
}

/// Forwards calls until the socket closes.
pub async fn serve(socket: UnixStream, upstream: impl Upstream) {
    let service = hyper::service::service_fn(move |request| {
        let upstream = upstream.clone();
        async move {
            let response = forward(request, upstream).await;
            Ok::<_, !>(response.unwrap_or_else(|error| Status::from(error).into_http()))
        }
    });
    let server = http2::Builder::new(TokioExecutor::new());
    if let Err(error) = server.serve_connection(TokioIo::new(socket), service).await {
        tracing::debug!(%error, "forwarded connection ended");
    }
}

async fn forward(
    mut request: http::Request<Incoming>,
    upstream: impl Upstream,
) -> Result<http::Response<Body>, RpcError> {
    let (endpoint, channel) = upstream.current()?;
    request.headers_mut().insert(PREFETCH_HEADER, http::HeaderValue::from_static(""));
    let response = channel.oneshot(request.map(Body::new)).await;
    let response =
        response.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http());

    // A response has its status in the headers only if the call has failed.
    if let Some(status) = Status::from_header_map(response.headers()) {
        upstream.failed(&endpoint, &status.into());
    }

    let metadata = MetadataMap::from_headers(response.headers().clone());
    if let Some(message) = metadata.get_bin(PREFETCH_HEADER).and_then(|text| text.to_bytes().ok()) {
        upstream.prefetched(&message);
    }
    Ok(response)
}

//! Receives the OpenTelemetry logs and spans of programs in a sandbox, such as coding agents.
//!
//! The node answers connections to [`HOST`] itself, so they need no rule in a policy and nothing
//! leaves the node. Metrics are accepted and discarded, so that an exporter does not retry them.

mod records;

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, Semaphore};
use towline_proto::frame::FrameKind;
use towline_proto::v1::{
    EgressOpen, EgressOpened, EgressProtocol, FeedSource, StreamErrorCode, egress_open::Target,
    feed_entry::What,
};
use towline_streams::{FrameReader, FrameWriter};

use super::{Feed, entry};
use crate::gates::Refused;
use crate::{crashes, streams};
use records::Signal;

/// The name at which a sandbox reaches the receiver.
const HOST: &str = "otlp.towline.internal";
const GRPC_PORT: u32 = 4317;
const HTTP_PORT: u32 = 4318;
/// Maximum size of a request, also after decompression.
const BODY_MAX: usize = 1 << 20;
/// Maximum connections of one sandbox, and requests on each.
const CONNECTIONS_MAX: usize = 32;
const REQUESTS_MAX: u32 = 4;
/// Time allowed for the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between the requests of one sandbox. A request also costs a microsecond per byte.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
/// The length of the flag and the size before a gRPC message.
const GRPC_PREFIX: usize = 5;

/// Limits the requests that are decoded at once on the node. Each takes many times its size.
static DECODERS: Semaphore = Semaphore::const_new(2);

/// Returns whether a name is the receiver's.
pub(crate) fn is_host(name: &str) -> bool {
    name.eq_ignore_ascii_case(HOST)
}

/// Returns whether a connection is for the receiver.
pub(crate) fn is_target(open: &EgressOpen) -> bool {
    matches!(&open.target, Some(Target::Name(name)) if is_host(name))
}

/// The reason why a request is refused.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("send a POST to /v1/logs or /v1/traces")]
    Path,
    #[error("the request is larger than {} KiB, or incomplete: send smaller batches", BODY_MAX >> 10)]
    Size,
    #[error("the request is not OTLP in protobuf or JSON, plain or gzipped")]
    Content,
}

/// The receiver of one sandbox.
#[derive(Debug)]
pub(crate) struct Receiver {
    feed: Arc<Feed>,
    connections: Semaphore,
    /// Locked while a request is read and recorded.
    turn: Mutex<()>,
}

impl Receiver {
    pub(crate) fn new(feed: Arc<Feed>) -> Arc<Self> {
        Arc::new(Self {
            feed,
            connections: Semaphore::new(CONNECTIONS_MAX),
            turn: Mutex::default(),
        })
    }

    /// Serves a guest's connection until it ends.
    pub(crate) async fn serve<R, W>(
        self: &Arc<Self>,
        open: &EgressOpen,
        reader: FrameReader<R>,
        mut writer: FrameWriter<W>,
    ) where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        let is_served =
            open.protocol() == EgressProtocol::Tcp && [GRPC_PORT, HTTP_PORT].contains(&open.port);
        let permit = if is_served { self.connections.try_acquire().ok() } else { None };
        let Some(_permit) = permit else {
            let why =
                format!("{HOST} takes {CONNECTIONS_MAX} connections to {GRPC_PORT} or {HTTP_PORT}");
            let refused = Refused::new(StreamErrorCode::ConnectionRefused, why);
            return streams::refuse(&mut writer, &refused).await;
        };

        if writer.send_message(FrameKind::EgressOpened, &EgressOpened {}).await.is_err() {
            return;
        }
        let (from, first) = reader.into_parts();
        let from = tokio::io::AsyncReadExt::chain(std::io::Cursor::new(first), from);
        let stream = TokioIo::new(tokio::io::join(from, writer.into_inner()));

        let this = Arc::clone(self);
        let is_grpc = open.port == GRPC_PORT;
        let service =
            service_fn(move |request| Box::pin(Arc::clone(&this).answer(request, is_grpc)));
        let served = if is_grpc {
            let mut server = http2::Builder::new(TokioExecutor::new());
            server.max_concurrent_streams(REQUESTS_MAX).serve_connection(stream, service).await
        } else {
            http1::Builder::new().half_close(true).serve_connection(stream, service).await
        };
        if let Err(error) = served {
            tracing::debug!(%error, "telemetry connection broke");
        }
    }

    async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        is_grpc: bool,
    ) -> Result<Response<BoxBody<Bytes, !>>, !> {
        let kind = request.headers().get(CONTENT_TYPE);
        let is_json = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
        let result = self.take(request, is_grpc, is_json).await;
        Ok(if is_grpc { grpc_response(&result) } else { http_response(&result, is_json) })
    }

    async fn take(
        &self,
        request: Request<Incoming>,
        is_grpc: bool,
        is_json: bool,
    ) -> Result<(), Problem> {
        let (head, body) = request.into_parts();
        let signal =
            if head.method == Method::POST { Signal::of_path(head.uri.path()) } else { None };

        let _turn = self.turn.lock().await;
        let body = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, BODY_MAX).collect()).await;
        let mut body = body.ok().and_then(Result::ok).ok_or(Problem::Size)?.to_bytes();
        let signal = signal.ok_or(Problem::Path)?;

        let mut is_gzip = head.headers.get(CONTENT_ENCODING).is_some_and(|it| it == "gzip");
        if is_grpc {
            is_gzip = body.get(..GRPC_PREFIX).ok_or(Problem::Content)?[0] == 1;
            body = body.slice(GRPC_PREFIX..);
        }

        let feed = Arc::clone(&self.feed);
        let permit = DECODERS.acquire().await;
        let record = crashes::spawn_blocking(move || {
            let _permit = permit;
            let body = if is_gzip { gunzip(&body) } else { Ok(body) };
            let len = body.as_ref().map_or(BODY_MAX, Bytes::len);
            let result = body.and_then(|body| {
                let read = records::read(signal, &body, is_json, |event| {
                    feed.record(entry(FeedSource::Agent, What::Agent(event)));
                });
                read.ok_or(Problem::Content)
            });
            (result, len)
        });
        let (result, len) = record.await.map_err(|_| Problem::Content)?;

        // The request keeps its turn during the pause, which limits the rate of the whole sandbox.
        tokio::time::sleep(REQUEST_INTERVAL + Duration::from_micros(len as u64)).await;
        result
    }
}

fn gunzip(packed: &[u8]) -> Result<Bytes, Problem> {
    let mut body = Vec::new();
    let mut reader = flate2::read::GzDecoder::new(packed).take(BODY_MAX as u64 + 1);
    reader.read_to_end(&mut body).map_err(|_| Problem::Content)?;
    if body.len() > BODY_MAX { Err(Problem::Size) } else { Ok(body.into()) }
}

/// Fuzz entry point: reads arbitrary bytes as the body of each kind of request.
pub fn fuzz(bytes: &[u8]) {
    let body = gunzip(bytes).unwrap_or_else(|_| Bytes::copy_from_slice(bytes));
    for signal in [Signal::Logs, Signal::Traces] {
        for is_json in [false, true] {
            records::read(signal, &body, is_json, |event| records::assert_bounded(&event));
        }
    }
}

fn response(kind: &'static str, body: BoxBody<Bytes, !>) -> Response<BoxBody<Bytes, !>> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn http_response(result: &Result<(), Problem>, is_json: bool) -> Response<BoxBody<Bytes, !>> {
    let (status, kind, text) = match result {
        Ok(()) if is_json => (StatusCode::OK, "application/json", "{}".to_owned()),
        Ok(()) => (StatusCode::OK, "application/x-protobuf", String::new()),
        Err(problem) => {
            let status = match problem {
                Problem::Path => StatusCode::NOT_FOUND,
                Problem::Size => StatusCode::PAYLOAD_TOO_LARGE,
                Problem::Content => StatusCode::BAD_REQUEST,
            };
            (status, "text/plain", format!("{problem}\n"))
        }
    };
    let mut response = response(kind, Full::new(Bytes::from(text)).boxed());
    *response.status_mut() = status;
    response
}

fn grpc_response(result: &Result<(), Problem>) -> Response<BoxBody<Bytes, !>> {
    let (status, message) = match result {
        Ok(()) => (tonic::Status::ok(""), Bytes::from_static(&[0; GRPC_PREFIX])),
        Err(Problem::Path) => (tonic::Status::unimplemented("not an OTLP service"), Bytes::new()),
        Err(problem) => (tonic::Status::invalid_argument(problem.to_string()), Bytes::new()),
    };
    let mut trailers = HeaderMap::new();
    // The texts are constant, and valid in a header.
    let _ = status.add_header(&mut trailers);
    let body = Full::new(message).with_trailers(std::future::ready(Some(Ok(trailers))));
    response("application/grpc", body.boxed())
}

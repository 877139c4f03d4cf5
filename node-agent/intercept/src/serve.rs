//! Runs a guest's connection: its TLS, its HTTP server, and the watch on the rules.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, BufReader};
use tokio::time::timeout;

use crate::exchange::{self, Proxy, Upgrade};
use crate::failure::Failure;
use crate::interim::WithInterim;
use crate::streams::{Recorded, Stream};
use crate::tasks::Tasks;
use crate::upload::LINGER_TIMEOUT;
use crate::upstream::{MAX_HEADER_LIST, Upstream};
use crate::{
    Authority, AuthorityError, BUFFER, Denial, Destination, Hooks, MAX_HEAD, MAX_HEADERS,
    MAX_STREAMS, Prefixed, Roots, request, tls, websocket,
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for the next HTTP/1 request head, which includes the wait between requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// The lifetime of a connection that is only refused.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The flow control windows of HTTP/2, which bound the data that waits for a slow server.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;

/// The layer beneath HTTP, on both sides.
#[derive(Debug, Clone)]
pub enum Transport {
    Plain,
    Tls { authority: Arc<Authority>, roots: Roots },
}

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(
        "the TLS server name is {}, but the connection is to {dialled}",
        sent.as_deref().unwrap_or("missing")
    )]
    ServerName { sent: Option<String>, dialled: String },
    #[error("the client's TLS handshake failed ({0}): check that it trusts the sandbox's CA")]
    Handshake(io::Error),
    #[error("a request in flight is no longer allowed")]
    Revoked,
    #[error("the client did not send a request in time")]
    Timeout,
    #[error("HTTP failed: {0}")]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

/// Proxies a guest's requests to `target` until either side closes, or until a change revokes a
/// request in flight. Dropping the future closes both sides.
pub async fn serve<S, H>(
    guest: S,
    target: Destination,
    transport: Transport,
    hooks: H,
) -> Result<(), ServeError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Hooks,
{
    // Subscribe first, so that no change during the handshake is missed.
    let mut changes = hooks.changes();
    let (stream, http2) = open(Box::new(guest), &target, &transport).await?;
    let roots = match transport {
        Transport::Plain => None,
        Transport::Tls { roots, .. } => Some(roots),
    };
    let (tasks, _end_tasks) = Tasks::new();
    let proxy = Proxy::new(hooks, Upstream::new(target, roots, http2, tasks.clone()));

    let revoked = async {
        while changes.changed().await.is_ok() {
            if proxy.has_revoked_flight() {
                return;
            }
        }
        std::future::pending::<()>().await;
    };
    // A revocation is checked first, so that no more data passes once it is known.
    tokio::select! {
        biased;
        () = revoked => Err(ServeError::Revoked),
        result = run(stream, http2, proxy.clone(), tasks) => result,
    }
}

async fn run<H: Hooks>(
    stream: Box<dyn Stream>,
    http2: bool,
    proxy: Arc<Proxy<H>>,
    tasks: Tasks,
) -> Result<(), ServeError> {
    let shared = proxy.clone();
    let service = service_fn(move |request| Box::pin(shared.clone().answer(request)));
    if http2 {
        return Ok(http2_server(tasks).serve_connection(TokioIo::new(stream), service).await?);
    }

    proxy.raw_head.record();
    let stream = WithInterim { interim: proxy.interim.clone(), stream };
    let stream = TokioIo::new(Recorded { head: proxy.raw_head.clone(), stream });
    let mut connection = http1_server().serve_connection(stream, service).with_upgrades();
    match (&mut connection).await {
        Err(error) if error.is_timeout() => return Err(ServeError::Timeout),
        result => result?,
    }

    let upgrade = proxy.upgrade.lock().take();
    if let Some(Upgrade { guest, server, mask, flight }) = upgrade {
        websocket::relay(TokioIo::new(guest.await?), TokioIo::new(server.await?), mask).await?;
        drop(flight);
    } else if let Some(parts) = connection.into_parts() {
        // The guest may still be sending an upload that the server has refused.
        let mut guest = parts.io.into_inner();
        let _ = timeout(LINGER_TIMEOUT, tokio::io::copy(&mut guest, &mut tokio::io::sink())).await;
    }
    Ok(())
}

/// Answers a guest's requests with 403, and contacts no server.
pub async fn refuse<S>(
    guest: S,
    target: Destination,
    transport: Transport,
    denial: Denial,
) -> Result<(), ServeError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (tasks, _end_tasks) = Tasks::new();
    let run = async move {
        let (stream, http2) = open(Box::new(guest), &target, &transport).await?;
        let stream = TokioIo::new(stream);

        let failure = Failure::Denied(denial);
        let answered = Arc::new(tokio::sync::Notify::new());
        let notify = answered.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let (head, body) = request.into_parts();
            let response = failure.response(&target, &request::line(&head));
            notify.notify_one();
            async move {
                if exchange::needs_draining(&head) {
                    exchange::drain(body).await;
                }
                Ok::<_, !>(response)
            }
        });

        // The connection ends after one answer, so that a retry is decided by the rules that apply then.
        if http2 {
            let mut connection = Box::pin(http2_server(tasks).serve_connection(stream, service));
            tokio::select! {
                result = &mut connection => return result.map_err(ServeError::from),
                () = answered.notified() => connection.as_mut().graceful_shutdown(),
            }
            connection.await?;
        } else {
            let connection = http1_server().keep_alive(false).serve_connection(stream, service);
            connection.await?;
        }
        Ok(())
    };
    timeout(REFUSAL_TIMEOUT, run).await.map_err(|_| ServeError::Timeout)?
}

/// Returns the stream that carries HTTP, and whether that is HTTP/2.
async fn open(
    mut guest: Box<dyn Stream>,
    target: &Destination,
    transport: &Transport,
) -> Result<(Box<dyn Stream>, bool), ServeError> {
    let open = async move {
        let Transport::Tls { authority, .. } = transport else {
            let mut start = [0; 4];
            guest.read_exact(&mut start).await?;
            let stream: Box<dyn Stream> = Box::new(Prefixed::new(start.to_vec(), guest));
            return Ok((stream, &start == b"PRI "));
        };

        // rustls reads a few kilobytes at a time.
        let stream =
            tls::accept(BufReader::with_capacity(BUFFER, guest), target, authority).await?;
        let http2 = stream.get_ref().1.alpn_protocol() == Some(tls::HTTP2);
        Ok::<(Box<dyn Stream>, bool), ServeError>((Box::new(stream), http2))
    };
    timeout(HANDSHAKE_TIMEOUT, open).await.map_err(|_| ServeError::Timeout)?
}

fn http1_server() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .title_case_headers(true)
        .auto_date_header(false)
        .max_headers(MAX_HEADERS)
        .max_header_size(MAX_HEAD)
        .max_buf_size(BUFFER);
    builder
}

fn http2_server(tasks: Tasks) -> http2::Builder<Tasks> {
    let mut builder = http2::Builder::new(tasks);
    builder
        .auto_date_header(false)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_LIST)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(BUFFER);
    builder
}

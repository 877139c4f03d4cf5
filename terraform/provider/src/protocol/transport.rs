//! The gRPC server. It passes each call on as bytes, so a call runs to its end even if Terraform
//! stops waiting for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf as _, BufMut as _, Bytes};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::Grpc;
use tonic::{Request, Response, Status};

use super::handshake::Listener;

const PROVIDER_SERVICE: &str = "/tfplugin6.Provider/";
const SHUTDOWN: &str = "/plugin.GRPCController/Shutdown";
/// Size limit of a request, in bytes. A plan request carries a resource three times.
const REQUEST_MAX: usize = 64 << 20;

/// A call of the provider service, or `Shutdown`.
pub(super) struct Call {
    pub(super) method: String,
    pub(super) request: Bytes,
    pub(super) reply: oneshot::Sender<Result<Vec<u8>, Status>>,
}

/// Accepts connections until one of them has requested a shutdown and closed.
pub(super) async fn serve(listener: &Listener, queue: mpsc::Sender<Call>) -> io::Result<()> {
    let shutdown = Arc::new(AtomicBool::new(false));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.socket.accept() => {
                let router = Router { queue: queue.clone(), shutdown: Arc::clone(&shutdown) };
                connections.spawn(connection(accepted?.0, listener.tls.clone(), router));
            }
            Some(_) = connections.join_next() => {
                if shutdown.load(Ordering::Relaxed) {
                    return Ok(());
                }
            }
        }
    }
}

async fn connection(
    socket: UnixStream,
    tls: Option<TlsAcceptor>,
    router: Router,
) -> anyhow::Result<()> {
    let stream = match tls {
        Some(tls) => Either::Left(tls.accept(socket).await?),
        None => Either::Right(socket),
    };
    let service = hyper::service::service_fn(move |request| router.clone().route(request));
    let server = http2::Builder::new(TokioExecutor::new());
    Ok(server.serve_connection(TokioIo::new(stream), service).await?)
}

#[derive(Clone)]
struct Router {
    queue: mpsc::Sender<Call>,
    shutdown: Arc<AtomicBool>,
}

impl Router {
    async fn route(self, request: http::Request<Incoming>) -> Result<http::Response<Body>, !> {
        let path = request.uri().path().to_owned();
        // Terraform also opens go-plugin's streams for stdio and for brokering, which are optional.
        if path != SHUTDOWN && !path.starts_with(PROVIDER_SERVICE) {
            return Ok(Status::unimplemented(path).into_http());
        }
        let service = tower::service_fn(move |request: Request<Bytes>| {
            self.clone().forward(path.clone(), request.into_inner())
        });
        Ok(Grpc::new(Raw).max_decoding_message_size(REQUEST_MAX).unary(service, request).await)
    }

    async fn forward(self, path: String, request: Bytes) -> Result<Response<Vec<u8>>, Status> {
        let method = path.strip_prefix(PROVIDER_SERVICE).unwrap_or_else(|| {
            self.shutdown.store(true, Ordering::Relaxed);
            "Shutdown"
        });
        let (reply, response) = oneshot::channel();
        // A failed send drops `reply`, which the next line reports.
        let _ = self.queue.send(Call { method: method.to_owned(), request, reply }).await;
        let response =
            response.await.map_err(|_| Status::unavailable("the provider is exiting"))?;
        response.map(Response::new)
    }
}

/// A codec that leaves messages encoded.
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

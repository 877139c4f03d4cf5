//! A server for envd, the protocol in which E2B's SDKs run commands and access files.
//!
//! Each `EnvdOpen` stream is one HTTP/1.1 connection. There is no listener and no token here: the
//! stream's ticket is the credential. `process` runs commands on the exec table. `files` has each
//! file operation done by a `worker`, a process in the workload that runs `program` as the requested
//! user, so the guest agent itself opens no path of a client. Processes and polling watchers outlive
//! connections.

mod backlog;
mod connect;
mod envelope;
mod error;
mod files;
#[doc(hidden)] // internal
pub mod fuzzing;
mod job;
mod process;
mod program;
mod startup;
mod worker;

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::Semaphore;
use towline_proto::frame::FrameKind;
use towline_proto::v1::{EgressOpened, StreamErrorCode};
use towline_streams::{FrameReader, FrameWriter};

pub(crate) use program::run as run_worker;

use crate::exec::ExecTable;
use crate::refusal::Refusal;
use connect::{Request, Response};
use error::{Error, Result};
use files::Files;
use process::Processes;
use startup::Startup;

/// Maximum connections at once.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum bytes that a connection buffers in each direction, and so the size of a request's head.
const BUFFER_MAX: usize = 128 << 10;
/// Time allowed for the head of the next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The state that all connections share.
#[derive(Debug)]
pub struct Envd {
    execs: Arc<ExecTable>,
    connections: Semaphore,
    processes: Arc<Processes>,
    files: Files,
    startup: Startup,
}

impl Envd {
    /// Creates a server whose commands run in this table.
    pub fn new(execs: &Arc<ExecTable>) -> Self {
        let processes = Processes::new(Arc::clone(execs));
        Self {
            execs: Arc::clone(execs),
            connections: Semaphore::new(CONNECTIONS_MAX),
            files: Files::new(Arc::clone(execs)),
            startup: Startup::new(Arc::clone(execs), Arc::clone(&processes)),
            processes,
        }
    }

    async fn respond(&self, request: Request) -> Response {
        self.startup.begin();

        let method = request.method().clone();
        let uri = request.uri().clone();

        if method == "POST" {
            if let Some(name) = uri.path().strip_prefix("/process.Process/") {
                return self.processes.call(name, request).await;
            }
            if let Some(name) = uri.path().strip_prefix("/filesystem.Filesystem/") {
                return self.files.call(name, request).await;
            }
        }

        let response = match (method.as_str(), uri.path()) {
            ("GET", "/health") => Ok(connect::empty(StatusCode::NO_CONTENT)),

            ("GET", "/envs") => Ok(connect::json(StatusCode::OK, &serde_json::json!(self.envs()))),
            ("GET" | "HEAD", "/files") => self.files.download(request).await,
            ("POST", "/files") => self.files.upload(request).await,
            ("POST", "/init") => {
                self.init(request).await.map(|()| connect::empty(StatusCode::NO_CONTENT))
            }
            (method, path) => Err(Error::unsupported(format!("`{method} {path}`"))),
        };
        response.unwrap_or_else(|error| connect::json(error.status(), &error.to_rest()))
    }

    async fn init(&self, request: Request) -> Result<()> {
        if connect::next_data(&mut request.into_body()).await?.is_some() {
            return Err(Error::unsupported("a body in `POST /init`"));
        }
        self.startup.until_ready().await
    }

    fn envs(&self) -> BTreeMap<String, String> {
        startup::variables(&self.execs.settings())
    }
}

/// Serves one connection after its OPEN frame.
pub async fn serve<R, W>(envd: &Envd, reader: FrameReader<R>, mut writer: FrameWriter<W>)
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let Ok(_connection) = envd.connections.try_acquire() else {
        let message =
            format!("{CONNECTIONS_MAX} E2B connections are open to this sandbox: close one first");
        let refusal = Refusal::new(StreamErrorCode::Limit, message);
        let _ = writer.send_message(FrameKind::Error, &refusal.to_message()).await;
        let _ = writer.finish().await;
        return;
    };

    if writer.send_message(FrameKind::EgressOpened, &EgressOpened {}).await.is_err() {
        return;
    }

    // The rest of the stream is HTTP, whose first bytes the frame reader may have buffered.
    let (reader, buffered) = reader.into_parts();
    let stream = tokio::io::join(Cursor::new(buffered).chain(reader), writer.into_inner());
    let service =
        service_fn(|request| Box::pin(async move { Ok::<_, !>(envd.respond(request).await) }));

    // An error is the client's own, or means that it has left.
    let _ = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(BUFFER_MAX)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

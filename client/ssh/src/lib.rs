//! An SSH server that runs on the client and serves one sandbox.
//!
//! OpenSSH starts it as a `ProxyCommand` and talks to it over pipes, so it needs no authentication:
//! it has the rights of the user who started it. Each channel becomes a stream to the guest agent.
//! The guest never speaks SSH, so it cannot open channels of its own.
//!
//! `handler` turns the client's requests into jobs, which `session` and `forward` carry out.
//! `config` edits OpenSSH's configuration.

mod command;
pub mod config;
mod forward;
mod handler;
mod host_key;
mod session;

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use russh::server::Handle;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use towline_proto::v1::{self, forward_open::Listener};
use towline_sdk::transport::Transport;

use handler::{Channels, Handler, Job};
pub use host_key::{HostKey, InvalidKey};

/// Maximum number of a channel's requests that wait to be read.
const REQUESTS_MAX: usize = 4096;

/// The sandbox that a connection serves.
pub trait Sandbox: Transport {
    /// The failure of any operation.
    type Error: From<towline_sdk::Error>;

    /// Returns the command that starts a shell, to which `-c COMMAND` can be appended. It is used
    /// only if the guest agent is too old to start the account's shell.
    fn shell(&self) -> Vec<Vec<u8>>;

    /// Completes a session's command, and syncs files to the sandbox.
    fn before(&self, command: &mut v1::ExecStart) -> impl Future<Output = Result<(), Self::Error>>;

    /// Syncs a session's changes back.
    fn after(&self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Opens a listener in the sandbox.
    fn listen(&self, listener: Listener) -> impl Future<Output = Result<Listening, Self::Error>>;

    /// Returns the lines that explain a failure to the user.
    fn explain(&self, error: Self::Error) -> impl Future<Output = String>;

    /// Shows a warning that belongs to no session.
    fn warn(&self, text: &str);
}

/// A listener in the sandbox, which closes when this is dropped.
#[derive(Debug)]
pub struct Listening {
    /// The listener's path, if it is a Unix socket.
    pub path: Vec<u8>,
    /// The accepted connections.
    pub connections: mpsc::Receiver<UnixStream>,
}

/// The failure of an SSH connection.
#[derive(Debug, thiserror::Error)]
#[error("the SSH connection failed")]
pub struct ConnectionError(#[from] russh::Error);

/// Serves one connection until the client leaves or `stop` completes. Commands that are still
/// running then get SIGHUP.
pub async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    key: HostKey,
    sandbox: &impl Sandbox,
    stop: impl Future<Output = ()>,
) -> Result<(), ConnectionError> {
    let mut config = russh::server::Config::default();
    config.keys = vec![key.0];
    config.inactivity_timeout = None;
    config.channel_buffer_size = REQUESTS_MAX;

    let channels = Channels::default();
    let (queue, mut jobs) = mpsc::unbounded_channel();
    let handler = Handler::new(channels.clone(), queue);
    let (handle, connection) =
        russh::server::start_stream(Arc::new(config), stream, handler).await?;
    let mut connection = Box::pin(connection);
    let mut stop = std::pin::pin!(stop);

    let mut running = FuturesUnordered::new();
    let ended = loop {
        tokio::select! {
            ended = &mut connection => break ended,
            () = &mut stop => break Ok(()),
            Some(job) = jobs.recv() => running.push(Box::pin(run(job, sandbox, &handle, &channels))),
            Some(()) = running.next() => {}
        }
    };

    // Closing the channels hangs up the jobs. Wait for them, so that they can clean up.
    drop(connection);
    channels.close_all();
    while running.next().await.is_some() {}
    match ended {
        // A client may exit without a goodbye.
        Ok(()) | Err(russh::Error::IO(_) | russh::Error::Disconnect) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn run(job: Job, sandbox: &impl Sandbox, handle: &Handle, channels: &Channels) {
    match job {
        Job::Session(request) => session::run(sandbox, handle, channels, *request).await,
        Job::Connect(request) => forward::connect(sandbox, channels, request).await,
        Job::Listen(request) => forward::listen(sandbox, handle, channels, request).await,
    }
}

//! Forwarded connections: into the sandbox (`-L`, `-D` and `-W`), and out of it (`-R` and `-A`).

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use russh::server::{ChannelOpenHandle, Handle, Msg};
use russh::{Channel, ChannelOpenFailure, ChannelWriteHalf};
use tokio::io::{AsyncBufRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use towline_proto::v1::{self, forward_open::Listener};
use towline_sdk::{human, ids};

use crate::handler::Channels;
use crate::{Listening, Sandbox, command};

/// `SSH_OPEN_CONNECT_FAILED`.
const CONNECT_FAILED: u32 = 2;
/// Maximum length of the guest's reason for a failed connection.
const REASON_MAX: u64 = 256;
/// The number of ports that are tried for a remote forward that names none.
const PORT_ATTEMPTS: usize = 8;
/// The ports from which such a forward gets one: those above Linux's ephemeral range.
const FREE_PORTS: std::ops::Range<u32> = 61_000..65_536;
/// Time for which the sandbox can still read the data of a closed channel.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// A request for a connection from inside the sandbox.
pub(crate) struct Connect {
    pub(crate) channel: Channel<Msg>,
    /// The guest agent's `connect` program, with the destination.
    pub(crate) start: Box<v1::ExecStart>,
    pub(crate) reply: ChannelOpenHandle,
}

/// A request for a listener on the sandbox's loopback interface.
pub(crate) struct Listen {
    /// The requested address, by which the client recognises the listener's connections.
    pub(crate) address: String,
    /// 0 for any port.
    pub(crate) port: u32,
    /// Receives the port, and is dropped on failure.
    pub(crate) bound: oneshot::Sender<u32>,
    pub(crate) cancelled: oneshot::Receiver<()>,
}

/// Connects inside the sandbox, answers the request, and relays the connection.
pub(crate) async fn connect(sandbox: &impl Sandbox, channels: &Channels, request: Connect) {
    let Connect { channel, start, reply } = request;
    let id = channel.id();
    let (mut reader, writer) = channel.split();
    let (stdout, mut chunks) = command::pipe();
    let (stderr, mut errors) = command::pipe();
    let stdin = Box::pin(reader.make_reader());
    let controls = mpsc::channel(1);
    let running =
        command::run(sandbox, *start, stdin, (stdout, stderr), controls, channels.closed(id));

    let receiving = async {
        // The program writes a first word once it is connected. Without one, the request is rejected
        // below.
        if chunks.read_u32().await.is_err() {
            return Some(reply);
        }
        reply.accept().await;
        tokio::select! {
            _ = deliver_chunks(&mut chunks, &writer) => {}
            () = channels.closed(id) => {}
        }
        command::discard(chunks).await;
        None
    };

    // The program's standard error says why a connection failed. It comes from the guest, so only its
    // start is used.
    let reason = async {
        let mut reason = Vec::new();
        let _ = (&mut errors).take(REASON_MAX).read_to_end(&mut reason).await;
        command::discard(errors).await;
        human::printable(String::from_utf8_lossy(&reason).trim())
    };

    let (ended, unanswered, reason) = tokio::join!(running, receiving, reason);
    match unanswered {
        None => drop(writer.close().await),
        Some(reply) => {
            let reason = match ended {
                Some(Err(error)) => sandbox.explain(error.into()).await.replace('\n', "; "),
                _ => reason,
            };
            reply.reject(ChannelOpenFailure::Other { code: CONNECT_FAILED, reason }).await;
        }
    }
    channels.close(id);
}

/// Sends the data in the output of `connect` to a channel, and then the end of the data.
async fn deliver_chunks(
    chunks: &mut (impl AsyncBufRead + Unpin),
    channel: &ChannelWriteHalf<Msg>,
) -> std::io::Result<()> {
    let mut writer = Box::pin(channel.make_writer());
    loop {
        match chunks.read_u32().await? {
            0 => return channel.eof().await.map_err(std::io::Error::other),
            length => {
                tokio::io::copy_buf(&mut (&mut *chunks).take(length.into()), &mut writer).await?
            }
        };
    }
}

/// Listens in the sandbox, and relays each connection to the client.
pub(crate) async fn listen(
    sandbox: &impl Sandbox,
    handle: &Handle,
    channels: &Channels,
    request: Listen,
) {
    let Listen { address, port, bound, cancelled } = request;
    let (port, listening) = match bind(sandbox, port).await {
        Ok(listening) => listening,
        Err(error) => return sandbox.warn(&sandbox.explain(error).await),
    };
    let _ = bound.send(port);
    relay_all(
        listening,
        channels,
        async || handle.channel_open_forwarded_tcpip(&*address, port, "127.0.0.1", 0).await,
        async { drop(cancelled.await) },
    )
    .await;
}

async fn bind<S: Sandbox>(sandbox: &S, wanted: u32) -> Result<(u32, Listening), S::Error> {
    let mut attempt = 1;
    loop {
        let port = if wanted == 0 { random_port() } else { wanted };
        match sandbox.listen(Listener::Port(v1::PortListener { port })).await {
            Err(_) if wanted == 0 && attempt < PORT_ATTEMPTS => attempt += 1,
            listening => return Ok((port, listening?)),
        }
    }
}

fn random_port() -> u32 {
    FREE_PORTS.start + u32::from_le_bytes(ids::random()) % (FREE_PORTS.end - FREE_PORTS.start)
}

/// Relays each of a listener's connections to a new channel. Once `stop` completes, closes the
/// listener and waits for its connections to end.
pub(crate) async fn relay_all(
    mut listening: Listening,
    channels: &Channels,
    open: impl AsyncFn() -> Result<Channel<Msg>, russh::Error>,
    stop: impl Future<Output = ()>,
) {
    let mut connections = FuturesUnordered::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            Some(socket) = listening.connections.recv() => connections.push(carry(socket, &open, channels)),
            Some(()) = connections.next() => {}
            () = &mut stop => break,
        }
    }

    drop(listening);
    while connections.next().await.is_some() {}
}

async fn carry(
    socket: UnixStream,
    open: &impl AsyncFn() -> Result<Channel<Msg>, russh::Error>,
    channels: &Channels,
) {
    match open().await {
        Ok(channel) => relay(socket, channel, channels).await,
        Err(error) => tracing::debug!(%error, "the client refused a forwarded connection"),
    }
}

async fn relay(mut socket: UnixStream, channel: Channel<Msg>, channels: &Channels) {
    let id = channel.id();
    let (mut reader, writer) = channel.split();
    let (mut from_sandbox, mut to_sandbox) = socket.split();

    let inward = async {
        let _ = tokio::io::copy(&mut Box::pin(reader.make_reader()), &mut to_sandbox).await;
        let _ = to_sandbox.shutdown().await;
    };
    let outward = async {
        let mut to_client = Box::pin(writer.make_writer());
        tokio::select! {
            _ = tokio::io::copy(&mut from_sandbox, &mut to_client) => drop(writer.eof().await),
            () = channels.closed(id) => {}
        }
    };

    // After the client has closed the channel, the sandbox gets a limited time to read what is left.
    let abandoned = async {
        channels.closed(id).await;
        tokio::time::sleep(LINGER_TIMEOUT).await;
    };

    tokio::select! {
        _ = async { tokio::join!(inward, outward) } => drop(writer.close().await),
        () = abandoned => {}
    }
    channels.close(id);
}

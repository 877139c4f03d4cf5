//! Byte streams to a sandbox: to one of its ports, or to its guest agent's server for the E2B API.
//!
//! Opening a tunnel wakes a sleeping sandbox. Unlike a connection to a published port, a tunnel is
//! not resumed: it fails when its link to the node breaks, or when the sandbox falls asleep.

use std::any::Any;
use std::io::{self, Cursor};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::oneshot;
use towline_link::stream::LinkStream;
use towline_proto::durable::Outgoing;
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, StreamErrorCode, stream_open::Kind, tcp_open::How};
use towline_streams::{Attachment, DetachReason, Pipe, Socket};

use crate::transport::{Connector, LinkLease, WAKES_MAX, disconnected, stalled, unexpected};
use crate::{Client, Error, ErrorKind, Result, ids};

const OPERATION: &str = "connection to the sandbox";
/// Timeout for the guest's answer. A server whose listen queue is full delays it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Delays before each further attempt, after a rejected ticket or a broken link.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(200), Duration::from_secs(1)];
/// Time that a server has to listen again after a wake, in case its sandbox had to boot.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
const LISTEN_INTERVAL: Duration = Duration::from_millis(100);
/// Time that the sandbox has to close a connection whose tunnel was dropped, before it is reset.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of the buffer between a tunnel and its stream, in each direction.
const BUFFER_LEN: usize = 128 << 10;

/// A connection to a server in a sandbox. If the connection breaks, reading fails.
pub struct Tunnel {
    io: Pin<Box<dyn Io>>,
    is_broken: Arc<AtomicBool>,
    /// Keeps the connection's link or task alive until the tunnel is dropped.
    _guard: Box<dyn Any + Send>,
}

trait Io: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Io for T {}

/// A stream that the guest has accepted, and what keeps its link open.
struct Accepted {
    stream: LinkStream,
    link: (LinkLease, Arc<Connector>),
}

impl Client {
    /// Connects to a port on the sandbox's loopback. If nothing listens there, the error's kind is
    /// [`ErrorKind::Stream`] with [`StreamErrorCode::ConnectionRefused`].
    pub async fn open_port(&self, sandbox: SandboxId, port: u16) -> Result<Tunnel> {
        let connect = v1::TcpConnect { port: port.into(), ..Default::default() };
        let how = Some(How::Connect(connect));
        let kind = Kind::Tcp(v1::TcpOpen { stream_id: ids::random::<16>().to_vec(), how });
        let accepted = self.open_stream(sandbox, kind, FrameKind::TcpConnected).await?;

        let pipe = Pipe::new(&self.tunnel_memory);
        let attachment = pipe.attach(0).map_err(|error| Error::protocol(error.to_string()))?;
        let (ours, io) = tokio::io::duplex(BUFFER_LEN);
        let (drop_signal, dropped) = oneshot::channel();
        let is_broken = Arc::default();
        let end = PipeEnd { io, pipe, is_broken: Arc::clone(&is_broken) };
        tokio::spawn(carry(end, attachment, accepted, dropped));
        Ok(Tunnel { io: Box::pin(ours), is_broken, _guard: Box::new(drop_signal) })
    }

    /// Connects to the guest agent's server for the E2B API, which speaks HTTP/1.1.
    pub async fn open_envd(&self, sandbox: SandboxId) -> Result<Tunnel> {
        let kind = Kind::Envd(v1::EnvdOpen {});
        let accepted = self.open_stream(sandbox, kind, FrameKind::EgressOpened).await?;
        let (receive, rest, send) = accepted.stream.into_io();
        let io = Box::pin(tokio::io::join(Cursor::new(rest).chain(receive), send));
        Ok(Tunnel { io, is_broken: Arc::default(), _guard: Box::new(accepted.link) })
    }

    async fn open_stream(
        &self,
        sandbox: SandboxId,
        kind: Kind,
        answer: FrameKind,
    ) -> Result<Accepted> {
        let connector = self.connector().await?;
        let open = v1::StreamOpen { kind: Some(kind), ..Default::default() };
        let mut delays = RETRY_DELAYS.into_iter();
        let mut wakes = 0..WAKES_MAX;
        let mut refresh = false;
        let mut woke_at = None;
        loop {
            let error = match attempt(connector, sandbox, &open, refresh, answer).await {
                Ok(accepted) => return Ok(accepted),
                Err(error) => error,
            };
            refresh = true;

            // Choose the delay before the next attempt. Without one, the error is final.
            let delay = match error.kind() {
                ErrorKind::Stream(StreamErrorCode::NotRunning) => {
                    let is_awake = wakes.next().is_some() && connector.wake(sandbox).await?;
                    woke_at = Some(Instant::now());
                    if is_awake { Some(Duration::ZERO) } else { None }
                }
                ErrorKind::Stream(StreamErrorCode::ConnectionRefused) => {
                    let is_starting =
                        woke_at.is_some_and(|woke_at| woke_at.elapsed() < LISTEN_TIMEOUT);
                    refresh = false;
                    if is_starting { Some(LISTEN_INTERVAL) } else { None }
                }
                ErrorKind::Stream(StreamErrorCode::Ticket) => delays.next(),
                ErrorKind::TimedOut => None,
                _ if error.is_retryable() => delays.next(),
                _ => None,
            };
            tokio::time::sleep(delay.ok_or(error)?).await;
        }
    }
}

async fn attempt(
    connector: &Arc<Connector>,
    sandbox: SandboxId,
    open: &v1::StreamOpen,
    refresh: bool,
    answer: FrameKind,
) -> Result<Accepted> {
    let (mut stream, lease) = connector.open_raw(sandbox, open, refresh).await?;
    let frame = tokio::time::timeout(ANSWER_TIMEOUT, stream.reader.next()).await;
    match frame.map_err(|_| stalled(OPERATION, ANSWER_TIMEOUT))? {
        Ok(Some(frame)) if frame.is(answer) => {
            Ok(Accepted { stream, link: (lease, Arc::clone(connector)) })
        }
        Ok(Some(frame)) if frame.is(FrameKind::Error) => {
            Err(frame.decode::<v1::StreamError>()?.into())
        }
        Ok(Some(frame)) => Err(unexpected(&frame, OPERATION)),
        Ok(None) | Err(_) => Err(disconnected(OPERATION)),
    }
}

/// Moves the data of a TCP connection, until it ends or shortly after its tunnel is `dropped`.
async fn carry(
    end: PipeEnd,
    attachment: Attachment,
    accepted: Accepted,
    dropped: oneshot::Receiver<()>,
) {
    let Accepted { stream: LinkStream { mut reader, mut writer }, link: _link } = accepted;
    let pipe = Arc::clone(&end.pipe);
    let remote = async {
        match pipe.carry(attachment, &mut reader, &mut writer).await {
            DetachReason::Complete => {}
            // Without a reset, the guest would keep the connection so that it can be resumed.
            DetachReason::Reset => drop(writer.send(&Outgoing::Reset.to_frame()).await),
            _ => pipe.abandon(),
        }
        let _ = writer.finish().await;
    };

    let linger = async {
        let _ = dropped.await;
        tokio::time::sleep(LINGER_TIMEOUT).await;
        pipe.abandon();
        tokio::time::sleep(LINGER_TIMEOUT).await;
    };
    tokio::select! {
        _ = async { tokio::join!(pipe.local(end), remote) } => {}
        () = linger => {}
    }
}

/// The pipe's end of a tunnel's buffer.
struct PipeEnd {
    io: DuplexStream,
    pipe: Arc<Pipe>,
    is_broken: Arc<AtomicBool>,
}

impl Socket for PipeEnd {
    fn halves(
        &mut self,
    ) -> (impl AsyncRead + Unpin + Send + '_, impl AsyncWrite + Unpin + Send + '_) {
        tokio::io::split(&mut self.io)
    }

    fn reset(self) {
        self.is_broken.store(!self.pipe.is_in_ended(), Ordering::Release);
    }
}

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Tunnel").finish_non_exhaustive()
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(self.io.as_mut().poll_read(context, buffer))?;
        let is_end = room > 0 && buffer.remaining() == room;
        if is_end && self.is_broken.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(context)
    }
}

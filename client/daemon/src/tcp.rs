//! The client side of a forwarded TCP connection, which resumes on a new stream whenever the
//! current one breaks.
//!
//! [`Pipe`] does the buffering and acknowledging. After each break, this module retries for up to
//! an hour. The local socket is reset if that time runs out, or the sandbox is gone or asleep.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::TCP_FIRST_BYTES_MAX;
use towline_proto::v1::{self, StreamErrorCode, tcp_open::How};
use towline_sdk::network::ReconnectBackoff;
use towline_sdk::transport::WAKES_MAX;
use towline_streams::{
    Attachment, DetachReason, FrameReader, FrameWriter, MemoryBudget, Pipe, Socket,
};

/// Timeout for establishing a connection. It outlasts a restart of every component on the path.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for resuming a connection. It matches the time for which the guest agent retains one.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Time for which a "not running" error is retried. A restarted node may be adopting the sandbox.
const NOT_RUNNING_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a closed port is retried after a wake. Without its memory, a server starts again.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one attempt to open a stream and receive the response.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum delay between attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The sandbox's end of a forwarded connection.
#[derive(Debug, Clone)]
#[doc(hidden)] // internal
pub enum ForwardTarget {
    /// A port of the sandbox.
    Port(u16),
    /// A Unix socket of the sandbox, by its absolute path.
    Unix(Vec<u8>),
    /// A connection that a reverse forward has announced, identified by its id.
    Announced(Vec<u8>),
}

/// The name under which `ForwardTarget` was released.
#[doc(hidden)]
pub use ForwardTarget as Target;

/// A failure to open a stream.
#[derive(Debug)]
pub struct NoStream {
    /// A description of the failure.
    pub message: String,
    /// The machine-readable category.
    pub code: StreamErrorCode,
    /// Whether a retry may succeed.
    pub retry: bool,
}

/// Opens streams to one sandbox.
pub trait Dialer {
    /// The read half of a stream.
    type Reader: AsyncRead + Unpin + Send;
    /// The write half of a stream.
    type Writer: AsyncWrite + Unpin + Send;

    /// Opens a stream whose first frame carries `open`. If `refresh` is set, a new ticket is
    /// fetched.
    fn dial(
        &self,
        open: v1::TcpOpen,
        refresh: bool,
    ) -> impl Future<Output = Result<Stream<Self::Reader, Self::Writer>, NoStream>> + Send;

    /// Wakes a sandbox that has refused a new connection. Returns whether it may accept one now. The
    /// default suits a dialer whose streams wake it by themselves.
    fn wake(&self) -> impl Future<Output = Result<bool, NoStream>> + Send {
        async { Ok(false) }
    }

    /// Returns whether the sandbox is known to sleep.
    fn is_asleep(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }
}

/// An open stream to the guest.
#[derive(Debug)]
pub struct Stream<R, W> {
    /// Frames from the guest.
    pub reader: FrameReader<R>,
    /// Frames to the guest.
    pub writer: FrameWriter<W>,
    /// A guard that must live as long as the stream.
    pub held: Option<Box<dyn std::any::Any + Send>>,
}

/// The outcome of a forwarded connection.
#[derive(Debug)]
pub enum Ended {
    /// One of the endpoints closed or reset the connection.
    Closed,
    /// The guest or the node refused the connection.
    Refused(v1::StreamError),
    /// The connection could not be established or resumed, for the given reason.
    Lost(String),
}

/// Forwards `socket` to `target` until the connection ends.
pub async fn forward<D: Dialer, S: Socket>(
    dialer: &D,
    id: [u8; 16],
    target: &ForwardTarget,
    socket: S,
    memory: &Arc<MemoryBudget>,
) -> Ended {
    let pipe = Pipe::new(memory);
    let remote = async {
        let mut session = Session::new(&pipe, id, target);
        let ended = session.run(dialer).await;
        if !matches!(ended, Ended::Closed) {
            pipe.abandon();
        }
        ended
    };
    tokio::join!(pipe.local(socket), remote).1
}

/// The state of one connection across its streams.
struct Session<'a> {
    pipe: &'a Pipe,
    id: [u8; 16],
    target: &'a ForwardTarget,
    /// Whether an open was attempted. The guest may then know the connection and its first bytes.
    open_attempted: bool,
    connected: bool,
    /// Timeout for resuming after a break.
    resume_timeout: Duration,
}

/// The reason why a stream failed to open or ended.
enum Interruption {
    Ended(Ended),
    /// A transient failure: retry.
    Broken(String),
    /// The ticket was rejected: retry with a new one.
    Ticket(String),
    /// The sandbox is not running: retry for [`NOT_RUNNING_TIMEOUT`].
    NotRunning(String),
}

/// Returns the end of a connection whose guest has violated the protocol.
fn protocol_error(what: String) -> Interruption {
    Interruption::Ended(Ended::Lost(what))
}

impl<'a> Session<'a> {
    fn new(pipe: &'a Pipe, id: [u8; 16], target: &'a ForwardTarget) -> Self {
        Self {
            pipe,
            id,
            target,
            open_attempted: false,
            connected: false,
            resume_timeout: RESUME_TIMEOUT,
        }
    }

    async fn run<D: Dialer>(&mut self, dialer: &D) -> Ended {
        let mut deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut not_running_until = None;
        let mut backoff = ReconnectBackoff::up_to(MAX_BACKOFF);
        let mut refresh = false;
        let mut wakes = 0;
        let mut listens_by = Instant::now();

        loop {
            // Open a stream, and carry the connection over it for as long as it lasts.
            let began = Instant::now();
            let interruption = match self.open(dialer, refresh).await {
                Ok((attachment, mut stream)) => {
                    let Stream { reader, writer, .. } = &mut stream;
                    let reason = self.pipe.carry(attachment, reader, writer).await;
                    // The timeout starts at the break, regardless of the connection's age.
                    deadline = Instant::now() + self.resume_timeout;
                    not_running_until = None;
                    backoff.reset();
                    let interruption = self.on_detach(reason);
                    if matches!(interruption, Interruption::Ended(Ended::Closed)) {
                        let _ = timeout(OPEN_TIMEOUT, stream.writer.finish()).await;
                    }
                    interruption
                }
                Err(interruption) => interruption,
            };

            // Decide whether another stream is worth trying.
            let why = match interruption {
                // The sandbox has just been woken, and its server may not listen yet.
                Interruption::Ended(Ended::Refused(error))
                    if error.code() == StreamErrorCode::ConnectionRefused
                        && Instant::now() < listens_by =>
                {
                    error.message
                }
                Interruption::Ended(ended) => return ended,
                Interruption::Broken(why) => why,
                Interruption::Ticket(why) => {
                    refresh = true;
                    why
                }
                Interruption::NotRunning(why) => {
                    // The sandbox may have moved to another node.
                    refresh = true;
                    if self.connected {
                        // A sleeping sandbox is not woken for an established connection. That is
                        // reset instead; the peer's next request opens a new one, which wakes it.
                        if dialer.is_asleep().await {
                            return Ended::Refused(v1::StreamError {
                                code: StreamErrorCode::NotRunning.into(),
                                message: "the sandbox has fallen asleep".into(),
                            });
                        }
                    } else if wakes < WAKES_MAX
                        && !matches!(self.target, ForwardTarget::Announced(_))
                    {
                        match dialer.wake().await {
                            Ok(true) => {
                                wakes += 1;
                                listens_by = Instant::now() + LISTEN_TIMEOUT;
                                continue;
                            }
                            Err(error) if !error.retry => return Ended::Lost(error.message),
                            Ok(false) | Err(_) => {}
                        }
                    }

                    let until =
                        *not_running_until.get_or_insert(Instant::now() + NOT_RUNNING_TIMEOUT);
                    deadline = deadline.min(until);
                    why
                }
            };

            tracing::debug!(why, "link of a forwarded connection lost");

            // Give up at the deadline, or if the local peer has left before the connection was
            // established.
            if Instant::now() >= deadline || !self.connected && self.pipe.is_local_ended() {
                return Ended::Lost(why);
            }
            backoff.after(began).await;
        }
    }

    /// Opens a stream and waits for the guest to confirm the connection.
    async fn open<D: Dialer>(
        &mut self,
        dialer: &D,
        refresh: bool,
    ) -> Result<(Attachment, Stream<D::Reader, D::Writer>), Interruption> {
        let is_first = !std::mem::replace(&mut self.open_attempted, true);
        let open = v1::TcpOpen { stream_id: self.id.to_vec(), how: Some(self.how()) };

        let opening = async {
            let mut stream = dialer.dial(open, refresh).await.map_err(|e| self.on_dial_error(e))?;
            let first = self.first_frame(&mut stream, is_first).await;
            Ok((first, stream))
        };
        let Ok(opened) = timeout(OPEN_TIMEOUT, opening).await else {
            return Err(Interruption::Broken("the sandbox's node did not answer".into()));
        };
        let (first, stream) = opened?;
        let frame = match first {
            Ok(Some(frame)) => frame,
            Ok(None) => return Err(Interruption::Broken("the stream ended".into())),
            Err(error) => return Err(Interruption::Broken(error.to_string())),
        };

        if frame.is(FrameKind::Error) {
            return Err(self.on_error_frame(frame.decode().unwrap_or_default()));
        }
        if !frame.is(FrameKind::TcpConnected) {
            return Err(protocol_error(format!("the guest answered with kind {}", frame.kind)));
        }
        let connected: v1::TcpConnected =
            frame.decode().map_err(|error| protocol_error(error.to_string()))?;
        let attachment = self.pipe.attach(connected.received_offset);
        let attachment = attachment.map_err(|error| protocol_error(error.to_string()))?;

        self.connected = true;
        Ok((attachment, stream))
    }

    /// Reads the guest's first frame.
    ///
    /// Local data that arrives in the meantime is sent right behind the open, to save a round trip.
    /// That is safe only on the first attempt, where the guest is certain to accept the open's own
    /// bytes.
    async fn first_frame<R, W>(
        &self,
        stream: &mut Stream<R, W>,
        is_first: bool,
    ) -> std::io::Result<Option<Frame>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let Stream { reader, writer, .. } = stream;
        if is_first {
            tokio::select! {
                frame = reader.next() => return frame,
                (offset, bytes) = self.pipe.next_first(TCP_FIRST_BYTES_MAX) => {
                    // If the guest stopped reading, its error frame arrives on the reader.
                    let _ = writer.send_data(FrameKind::TcpData, offset, &bytes).await;
                }
            }
        }
        reader.next().await
    }

    fn how(&self) -> How {
        if self.connected {
            let received_offset = self.pipe.received_offset();
            return How::Resume(v1::TcpResume { received_offset });
        }
        match self.target {
            ForwardTarget::Port(port) => {
                let first = self.pipe.first(TCP_FIRST_BYTES_MAX).to_vec();
                How::Connect(v1::TcpConnect { port: (*port).into(), first, ..Default::default() })
            }
            ForwardTarget::Unix(path) => {
                let first = self.pipe.first(TCP_FIRST_BYTES_MAX).to_vec();
                How::Connect(v1::TcpConnect { port: 0, first, unix_path: path.clone() })
            }
            ForwardTarget::Announced(id) => {
                How::Accept(v1::TcpAccept { connection_id: id.clone() })
            }
        }
    }

    fn on_dial_error(&self, error: NoStream) -> Interruption {
        match (error.code, error.retry) {
            (_, true) => Interruption::Broken(error.message),
            // An established connection may recover once the node has adopted the sandbox.
            (StreamErrorCode::NotRunning, _) if self.connected => {
                Interruption::NotRunning(error.message)
            }
            _ => Interruption::Ended(Ended::Lost(error.message)),
        }
    }

    fn on_error_frame(&self, error: v1::StreamError) -> Interruption {
        match error.code() {
            StreamErrorCode::Ticket => Interruption::Ticket(error.message),
            StreamErrorCode::NotRunning => Interruption::NotRunning(error.message),
            StreamErrorCode::Internal if self.connected => Interruption::Broken(error.message),
            // The guest discards a connection once both ends have received everything.
            StreamErrorCode::UnknownExec if self.connected && self.pipe.is_in_ended() => {
                Interruption::Ended(Ended::Closed)
            }
            _ => Interruption::Ended(Ended::Refused(error)),
        }
    }

    fn on_detach(&self, reason: DetachReason) -> Interruption {
        match reason {
            DetachReason::Complete | DetachReason::Reset => Interruption::Ended(Ended::Closed),
            DetachReason::Cut => Interruption::Broken("the stream ended".into()),
            DetachReason::TakenOver => {
                Interruption::Ended(Ended::Lost("another stream took over the connection".into()))
            }
            DetachReason::Refused(error) => self.on_error_frame(error),
            DetachReason::Broken(error) => Interruption::Ended(Ended::Lost(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{DuplexStream, ReadHalf, WriteHalf, duplex, split};

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_millis(500);

    /// A dialer whose only stream breaks after more than [`TEST_TIMEOUT`].
    #[derive(Default)]
    struct OneShotDialer(AtomicBool);

    impl Dialer for OneShotDialer {
        type Reader = ReadHalf<DuplexStream>;
        type Writer = WriteHalf<DuplexStream>;

        async fn dial(
            &self,
            _: v1::TcpOpen,
            _: bool,
        ) -> Result<Stream<Self::Reader, Self::Writer>, NoStream> {
            if self.0.swap(true, Ordering::Relaxed) {
                let message = "asked again".to_owned();
                let code = StreamErrorCode::Internal;
                return Err(NoStream { message, code, retry: false });
            }
            let (near, remote) = duplex(1 << 16);
            tokio::spawn(async move {
                let mut writer = FrameWriter::new(remote);
                let connected = v1::TcpConnected::default();
                writer.send_message(FrameKind::TcpConnected, &connected).await.unwrap();
                tokio::time::sleep(TEST_TIMEOUT + TEST_TIMEOUT / 5).await;
            });
            let (read, write) = split(near);
            let reader = FrameReader::new(read);
            let writer = FrameWriter::new(write);
            Ok(Stream { reader, writer, held: None })
        }
    }

    #[tokio::test]
    async fn the_resume_timeout_starts_at_the_break() {
        let pipe = Pipe::new(&MemoryBudget::new(1 << 20));
        let target = ForwardTarget::Port(80);
        let mut session = Session::new(&pipe, [7; 16], &target);
        session.resume_timeout = TEST_TIMEOUT;
        let ended = session.run(&OneShotDialer::default()).await;
        assert!(matches!(&ended, Ended::Lost(why) if why == "asked again"), "{ended:?}");
    }
}

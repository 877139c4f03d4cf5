//! The laptop's end of a forwarded connection: dials the sandbox, carries bytes over one link after
//! another, and takes the connection up again whenever a link breaks.
//!
//! What is kept and acknowledged is `towline_streams::Pipe`'s. The bound here: from each break on a
//! link is tried again for [`RESUME_MAX`]; then, or when the sandbox is gone, the local socket is
//! reset.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::TCP_FIRST_BYTES_MAX;
use towline_proto::v1::{self, StreamErrorCode, tcp_open::How};
use towline_sdk::network::ReconnectBackoff;
use towline_streams::{Attachment, FrameReader, FrameWriter, Memory, Over, Pipe, Socket};

/// How long a connection is tried that is not there yet: longer than a restart of all on the way.
const CONNECT_MAX: Duration = Duration::from_secs(600);
/// How long a broken link is tried again: as long as the guest agent keeps the connection.
const RESUME_MAX: Duration = Duration::from_secs(60 * 60);
/// How long a sandbox that does not run is tried again: its node may be taking it over.
const NOT_RUNNING_MAX: Duration = Duration::from_secs(20);
/// Bound on one attempt to open the stream and hear the answer.
const OPEN_MAX: Duration = Duration::from_secs(30);
/// Longest pause between attempts.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// What a connection goes to.
#[derive(Debug, Clone)]
pub enum Target {
    /// A port of the sandbox.
    Port(u16),
    /// A connection that was announced by a forward.
    Announced(Vec<u8>),
}

/// Says why there is no stream.
#[derive(Debug)]
pub struct NoStream {
    /// What happened.
    pub message: String,
    /// What a program goes by.
    pub code: StreamErrorCode,
    /// Whether trying again may help.
    pub retry: bool,
}

/// Opens streams to one sandbox.
pub trait Dialer {
    /// What a stream is read from.
    type Reader: AsyncRead + Unpin + Send;
    /// What a stream is written to.
    type Writer: AsyncWrite + Unpin + Send;

    /// Opens a stream whose first frame holds `open`; `anew` after the ticket was refused.
    fn dial(
        &self,
        open: v1::TcpOpen,
        anew: bool,
    ) -> impl Future<Output = Result<Stream<Self::Reader, Self::Writer>, NoStream>> + Send;
}

/// One opened stream.
#[derive(Debug)]
pub struct Stream<R, W> {
    /// From the guest.
    pub reader: FrameReader<R>,
    /// To the guest.
    pub writer: FrameWriter<W>,
    /// What must live as long as the stream.
    pub held: Option<Box<dyn std::any::Any + Send>>,
}

/// How a connection ended.
#[derive(Debug)]
pub enum Ended {
    /// By one of its own ends.
    Closed,
    /// The other end was not there.
    Refused(v1::StreamError),
    /// The way to it was lost.
    Lost(String),
}

/// Carries one connection to its end.
pub async fn forward<D: Dialer, S: Socket>(
    dialer: &D,
    id: [u8; 16],
    target: &Target,
    socket: S,
    memory: &Arc<Memory>,
) -> Ended {
    let pipe = Pipe::new(memory);
    let far = async {
        let mut session = Session::new(&pipe, id, target);
        let ended = session.run(dialer).await;
        if !matches!(ended, Ended::Closed) {
            pipe.abandon();
        }
        ended
    };
    tokio::join!(pipe.local(socket), far).1
}

/// One connection over its links.
struct Session<'a> {
    pipe: &'a Pipe,
    id: [u8; 16],
    target: &'a Target,
    /// The guest may know it, and have some of its first bytes.
    asked: bool,
    connected: bool,
    /// How long a broken link is tried again.
    patience: Duration,
}

/// Why one link was of no use, or not any more.
enum Stop {
    Ended(Ended),
    /// Try again.
    Broken(String),
    /// Try again with another ticket.
    Ticket(String),
    /// Try again for a short while.
    NotRunning(String),
}

impl<'a> Session<'a> {
    fn new(pipe: &'a Pipe, id: [u8; 16], target: &'a Target) -> Self {
        Self { pipe, id, target, asked: false, connected: false, patience: RESUME_MAX }
    }

    async fn run<D: Dialer>(&mut self, dialer: &D) -> Ended {
        let mut deadline = Instant::now() + CONNECT_MAX;
        let mut not_running = None;
        let mut pauses = ReconnectBackoff::up_to(PAUSE_MAX);
        let mut anew = false;
        loop {
            let began = Instant::now();
            let stop = match self.open(dialer, anew).await {
                Ok((attachment, mut stream)) => {
                    let Stream { reader, writer, .. } = &mut stream;
                    let over = self.pipe.carry(attachment, reader, writer).await;
                    // From its break on, however long it held.
                    deadline = Instant::now() + self.patience;
                    not_running = None;
                    pauses.reset();
                    let stop = self.left(over);
                    if matches!(stop, Stop::Ended(Ended::Closed)) {
                        let _ = timeout(OPEN_MAX, stream.writer.finish()).await;
                    }
                    stop
                }
                Err(stop) => stop,
            };
            let why = match stop {
                Stop::Ended(ended) => return ended,
                Stop::Broken(why) => why,
                Stop::Ticket(why) => {
                    anew = true;
                    why
                }
                Stop::NotRunning(why) => {
                    // Another node may have it by now.
                    anew = true;
                    let until = *not_running.get_or_insert(Instant::now() + NOT_RUNNING_MAX);
                    deadline = deadline.min(until);
                    why
                }
            };
            tracing::debug!(why, "link of a forwarded connection lost");
            if Instant::now() >= deadline || !self.connected && self.pipe.is_local_ended() {
                return Ended::Lost(why);
            }
            pauses.after(began).await;
        }
    }

    /// Opens a stream and hears that the connection is there.
    async fn open<D: Dialer>(
        &mut self,
        dialer: &D,
        anew: bool,
    ) -> Result<(Attachment, Stream<D::Reader, D::Writer>), Stop> {
        let is_first = !std::mem::replace(&mut self.asked, true);
        let open = v1::TcpOpen { stream_id: self.id.to_vec(), how: Some(self.how()) };
        let opening = async {
            let mut stream = dialer.dial(open, anew).await.map_err(|e| self.no_stream(e))?;
            let first = self.answer(&mut stream, is_first).await;
            Ok((first, stream))
        };
        let late = || Stop::Broken("the sandbox's node did not answer".into());
        let (first, stream) = timeout(OPEN_MAX, opening).await.map_err(|_| late())??;
        let frame = match first {
            Ok(Some(frame)) => frame,
            Ok(None) => return Err(Stop::Broken("the stream ended".into())),
            Err(error) => return Err(Stop::Broken(error.to_string())),
        };
        if frame.is(FrameKind::Error) {
            return Err(self.refused(frame.decode().unwrap_or_default()));
        }
        let hostile = |what: String| Stop::Ended(Ended::Lost(what));
        if !frame.is(FrameKind::TcpConnected) {
            return Err(hostile(format!("the guest answered with kind {}", frame.kind)));
        }
        let connected: v1::TcpConnected =
            frame.decode().map_err(|error| hostile(error.to_string()))?;
        let attachment = self.pipe.attach(connected.received_offset);
        let attachment = attachment.map_err(|error| hostile(error.to_string()))?;
        self.connected = true;
        Ok((attachment, stream))
    }

    /// Hears the guest's first frame. What is said here meanwhile follows the open, so that its answer
    /// takes one round trip, too: only behind the first open, whose own bytes the guest surely takes.
    async fn answer<R, W>(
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
                    // A guest that does not listen any more has said why.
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
            Target::Port(port) => {
                let first = self.pipe.first(TCP_FIRST_BYTES_MAX).to_vec();
                How::Connect(v1::TcpConnect { port: (*port).into(), first })
            }
            Target::Announced(id) => How::Accept(v1::TcpAccept { connection_id: id.clone() }),
        }
    }

    fn no_stream(&self, error: NoStream) -> Stop {
        match (error.code, error.retry) {
            (_, true) => Stop::Broken(error.message),
            // A connection that was there may be again: its node is taking the sandbox over.
            (StreamErrorCode::NotRunning, _) if self.connected => Stop::NotRunning(error.message),
            _ => Stop::Ended(Ended::Lost(error.message)),
        }
    }

    fn refused(&self, error: v1::StreamError) -> Stop {
        match error.code() {
            StreamErrorCode::Ticket => Stop::Ticket(error.message),
            StreamErrorCode::NotRunning => Stop::NotRunning(error.message),
            StreamErrorCode::Internal if self.connected => Stop::Broken(error.message),
            // The guest forgets a connection when both ends have all.
            StreamErrorCode::UnknownExec if self.connected && self.pipe.is_in_ended() => {
                Stop::Ended(Ended::Closed)
            }
            _ => Stop::Ended(Ended::Refused(error)),
        }
    }

    fn left(&self, over: Over) -> Stop {
        match over {
            Over::Complete | Over::Reset => Stop::Ended(Ended::Closed),
            Over::Cut => Stop::Broken("the stream ended".into()),
            Over::TakenOver => Stop::Ended(Ended::Lost("another stream took it up".into())),
            Over::Refused(error) => self.refused(error),
            Over::Broken(error) => Stop::Ended(Ended::Lost(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{DuplexStream, ReadHalf, WriteHalf, duplex, split};

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(500);

    /// A link that breaks after more than [`PATIENCE`]; then there is none.
    #[derive(Default)]
    struct Once(AtomicBool);

    impl Dialer for Once {
        type Reader = ReadHalf<DuplexStream>;
        type Writer = WriteHalf<DuplexStream>;

        async fn dial(
            &self,
            _: v1::TcpOpen,
            _: bool,
        ) -> Result<Stream<Self::Reader, Self::Writer>, NoStream> {
            if self.0.swap(true, Ordering::Relaxed) {
                let (message, code) = ("asked again".to_owned(), StreamErrorCode::Internal);
                return Err(NoStream { message, code, retry: false });
            }
            let (near, far) = duplex(1 << 16);
            tokio::spawn(async move {
                let mut writer = FrameWriter::new(far);
                let connected = v1::TcpConnected::default();
                writer.send_message(FrameKind::TcpConnected, &connected).await.unwrap();
                tokio::time::sleep(PATIENCE + PATIENCE / 5).await;
            });
            let (read, write) = split(near);
            let (reader, writer) = (FrameReader::new(read), FrameWriter::new(write));
            Ok(Stream { reader, writer, held: None })
        }
    }

    #[tokio::test]
    async fn an_old_connection_is_taken_up_again_as_a_young_one_is() {
        let (pipe, target) = (Pipe::new(&Memory::new(1 << 20)), Target::Port(80));
        let mut session = Session::new(&pipe, [7; 16], &target);
        session.patience = PATIENCE;
        let ended = session.run(&Once::default()).await;
        assert!(matches!(&ended, Ended::Lost(why) if why == "asked again"), "{ended:?}");
    }
}

//! Running commands in a sandbox.
//!
//! A command survives the loss of any connection between it and the caller. The stream is reopened,
//! and each byte of input and output is delivered exactly once. [`ExecClient`] is the protocol's
//! state machine, for callers that also need a terminal or signals.

mod background;
pub mod commands;
mod protocol;

use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use towline_proto::frame::FrameKind;
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_proto::v1::{self, StreamErrorCode, stream_open::Kind};
use towline_streams::FrameWriter;

pub use background::{Ended, follow, run_until, start_detached};
pub use protocol::{Event, ExecClient, ExecMode, Outgoing, ProtocolError, Stream};

use crate::network::ReconnectBackoff;
use crate::transport::{OpenedStream, Transport, disconnected};
use crate::{Error, ErrorKind, Result, ids};

/// Most bytes of stdout and stderr together that [`output`] collects.
pub const OUTPUT_MAX: usize = 64 << 20;
/// Time without a connection after which a command is abandoned. It keeps running in the sandbox.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Timeout for sending the last acknowledgement, which lets the guest free the command's output.
const FINAL_ACK_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of frames that may wait to be written.
const SEND_QUEUE: usize = 4;

/// Returns a command with these arguments, in the sandbox's default directory and environment.
/// As with `docker exec`, the image's entrypoint is not used, unless there are no arguments.
pub fn command(argv: impl IntoIterator<Item: Into<Vec<u8>>>) -> v1::ExecStart {
    let argv: Vec<Vec<u8>> = argv.into_iter().map(Into::into).collect();
    v1::ExecStart { no_entrypoint: !argv.is_empty(), argv, ..Default::default() }
}

/// Makes a command the sandbox's main command, which starts again at each boot until it exits by
/// itself. It then continues after a move or a restore. Start it with [`start_detached`].
pub fn restarting(command: v1::ExecStart) -> v1::ExecStart {
    v1::ExecStart { main: true, detached: true, restart: true, ..command }
}

/// How a command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitStatus {
    /// It exited with this code.
    Code(i32),
    /// This signal terminated it.
    Signal(i32),
}

impl ExitStatus {
    /// Returns whether the exit code is 0.
    pub fn success(self) -> bool {
        self == Self::Code(0)
    }
}

/// The status and the collected output of a finished command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// The exit status.
    pub status: ExitStatus,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

/// Runs a command without input and collects at most [`OUTPUT_MAX`] bytes of its output.
pub async fn output(sandbox: &impl Transport, command: v1::ExecStart) -> Result<Output> {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut exec = Exec::new(command, tokio::io::empty(), &mut stdout, &mut stderr);
    exec.output_budget = Some(OUTPUT_MAX);
    let status = exec.run(sandbox).await?;
    Ok(Output { status, stdout, stderr })
}

/// Runs a command with streamed input and output. Dropping the future leaves the command running.
pub async fn run(
    sandbox: &impl Transport,
    command: v1::ExecStart,
    stdin: impl AsyncRead + Unpin,
    stdout: impl AsyncWrite + Unpin,
    stderr: impl AsyncWrite + Unpin,
) -> Result<ExitStatus> {
    Exec::new(command, stdin, stdout, stderr).run(sandbox).await
}

/// An event for a running command, other than input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Sends this signal to the command, or to the foreground job of its terminal.
    Signal(i32),
    /// Changes the size of the command's terminal.
    Resize {
        /// The number of lines.
        rows: u32,
        /// The number of characters in a line.
        columns: u32,
    },
}

/// Like [`run`], and also applies `controls`.
pub async fn run_controlled(
    sandbox: &impl Transport,
    command: v1::ExecStart,
    stdin: impl AsyncRead + Unpin,
    stdout: impl AsyncWrite + Unpin,
    stderr: impl AsyncWrite + Unpin,
    controls: mpsc::Receiver<Control>,
) -> Result<ExitStatus> {
    Exec { controls, ..Exec::new(command, stdin, stdout, stderr) }.run(sandbox).await
}

/// Writes queued frames to an exec stream, and finishes the stream when the queue closes.
pub async fn write_queue(
    mut writer: FrameWriter<OwnedWriteHalf>,
    mut queue: mpsc::Receiver<Outgoing>,
) -> std::io::Result<()> {
    while let Some(outgoing) = queue.recv().await {
        match outgoing {
            Outgoing::Frame(frame) => writer.send(&frame).await?,
            Outgoing::Stdin(offset, bytes) => {
                writer.send_data(FrameKind::Stdin, offset, &bytes).await?;
            }
        }
    }
    writer.finish().await
}

/// Queues the final acknowledgement, and waits briefly for `writing`, the queue's [`write_queue`].
/// This is best effort: without it, the guest retains the last output until it evicts the command.
pub async fn close_queue(
    client: &mut ExecClient,
    queue: mpsc::Sender<Outgoing>,
    writing: impl Future<Output = std::io::Result<()>>,
) {
    let queueing = async move {
        while let Some(outgoing) = client.next_outgoing() {
            let is_queued = match outgoing {
                Outgoing::Frame(_) => queue.send(outgoing).await.is_ok(),
                Outgoing::Stdin(..) => queue.try_send(outgoing).is_ok(),
            };
            if !is_queued {
                break;
            }
        }
    };
    let _ = timeout(FINAL_ACK_TIMEOUT, async { tokio::join!(queueing, writing) }).await;
}

/// The state of one command, which outlives each stream.
struct Exec<I, O, E> {
    client: ExecClient,
    stdin: I,
    stdout: O,
    stderr: E,
    controls: mpsc::Receiver<Control>,
    /// Bytes of output that may still be accepted; `None` for no limit.
    output_budget: Option<usize>,
    /// Start of the current outage.
    offline_since: Option<Instant>,
}

impl<I: AsyncRead + Unpin, O: AsyncWrite + Unpin, E: AsyncWrite + Unpin> Exec<I, O, E> {
    fn new(command: v1::ExecStart, stdin: I, stdout: O, stderr: E) -> Self {
        let mut client = ExecClient::new(ids::exec_id().to_vec(), ExecMode::Start(command));
        client.identify(u64::from_le_bytes(ids::random()));
        let (_, controls) = mpsc::channel(1);
        Self { client, stdin, stdout, stderr, controls, output_budget: None, offline_since: None }
    }

    async fn run(&mut self, sandbox: &impl Transport) -> Result<ExitStatus> {
        let mut backoff = ReconnectBackoff::up_to(MAX_BACKOFF);
        loop {
            let began = Instant::now();
            let result = match sandbox.open_stream(Kind::Exec(self.client.open())).await {
                Ok(stream) => self.pump(stream).await,
                Err(error) => Err(error),
            };
            match result {
                Err(error) if self.should_reconnect(&error) => {
                    tracing::debug!(%error, "reconnecting");
                }
                result => return result,
            }

            self.client.broken();
            backoff.after(began).await;
        }
    }

    fn should_reconnect(&mut self, error: &Error) -> bool {
        use StreamErrorCode::{Internal, NotRunning, Ticket};
        // A node agent that is restarting refuses streams for a moment.
        let may_be_restarting = self.client.started()
            && matches!(error.kind(), ErrorKind::Stream(Internal | NotRunning | Ticket));
        (error.is_retryable() || may_be_restarting)
            && self.offline_since.get_or_insert_with(Instant::now).elapsed() < RECONNECT_TIMEOUT
    }

    /// Exchanges frames on one stream until the command exits or the stream breaks.
    async fn pump(&mut self, stream: OpenedStream) -> Result<ExitStatus> {
        let OpenedStream { mut reader, writer, .. } = stream;
        let (sender, queue) = mpsc::channel(SEND_QUEUE);
        let mut writing = std::pin::pin!(write_queue(writer, queue));
        let mut can_write = true;
        let mut input = BytesMut::new();

        let status = loop {
            input.reserve(DATA_CHUNK_MAX);
            let mut stdin = (&mut self.stdin).take(DATA_CHUNK_MAX as u64);
            tokio::select! {
                frame = reader.next() => {
                    let frame = frame.ok().flatten().ok_or_else(|| disconnected("command"))?;
                    let event = self.client.on_frame(&frame);
                    let event = event.map_err(|error| Error::protocol(error.to_string()))?;
                    if let Some(status) = self.on_event(event).await? {
                        break status;
                    }
                }
                Ok(permit) = sender.reserve(), if can_write && self.client.wants_to_send() => {
                    if let Some(outgoing) = self.client.next_outgoing() {
                        permit.send(outgoing);
                    }
                }
                Some(control) = self.controls.recv() => match control {
                    Control::Signal(signal) => self.client.signal(signal),
                    Control::Resize { rows, columns } => self.client.resize(rows, columns),
                },
                // Keep reading after a failed write: the exit status may be on its way.
                _ = &mut writing, if can_write => can_write = false,
                read = stdin.read_buf(&mut input), if self.client.input_room() >= DATA_CHUNK_MAX => {
                    match read.map_err(|error| Error::io("could not read the input", error))? {
                        0 => self.client.on_input_end(),
                        _ => self.client.on_input(input.split().freeze()),
                    }
                }
            }
        };

        if can_write {
            close_queue(&mut self.client, sender, writing).await;
        }
        Ok(status)
    }

    /// Handles an event. Returns the exit status once the command has ended.
    async fn on_event(&mut self, event: Event) -> Result<Option<ExitStatus>> {
        use v1::exit_status::How;
        match event {
            Event::Started(_) => self.offline_since = None,
            Event::Output(stream, bytes) => {
                self.write_output(stream, &bytes).await?;
                self.client.consumed(stream, bytes.len());
            }
            Event::Exited(exit) => {
                return match exit.status.and_then(|status| status.how) {
                    Some(How::Code(code)) => Ok(Some(ExitStatus::Code(code))),
                    Some(How::Signal(signal)) => Ok(Some(ExitStatus::Signal(signal))),
                    None => Err(Error::protocol("the command ended without an exit status")),
                };
            }
            Event::Refused(error) => return Err(error.into()),
            Event::Nothing => {}
        }
        Ok(None)
    }

    async fn write_output(&mut self, stream: Stream, bytes: &[u8]) -> Result<()> {
        if let Some(budget) = &mut self.output_budget {
            *budget = budget.checked_sub(bytes.len()).ok_or_else(|| {
                let message = format!("the output exceeds {} MiB: stream it", OUTPUT_MAX >> 20);
                Error::new(ErrorKind::OutputTooLarge, message)
            })?;
        }
        let written = match stream {
            Stream::Stdout => write_and_flush(&mut self.stdout, bytes).await,
            Stream::Stderr => write_and_flush(&mut self.stderr, bytes).await,
        };
        written.map_err(|error| Error::io("could not write the output", error))
    }
}

async fn write_and_flush(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

//! Carries a durable exec: opens its stream, moves bytes, and opens it again whenever it breaks.
//!
//! All decisions about offsets are `client.rs`'s. How long a broken link is tried again is for
//! `away.rs` to say; then the command is left running and the user told so. Nothing in here waits
//! for our own output while the guest could be heard, or the other way round.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::Instant;
use towline_proto::frame::Frame;
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_proto::v1;
use towline_sdk::exec::{Event, ExecClient, Outgoing, Stream, write_queue};
use towline_sdk::network;
use towline_streams::{FrameReader, FrameWriter};

use super::away::{Away, interrupts};
use super::detach::DetachKeys;
use super::output::{Output, Written};
use super::signals::{Received, Signals};
use super::stdin;
use crate::error::{Exit, Failure};
use crate::signal::Termination;
use crate::tunnel::terminal::{self, RawMode};

/// Bound on one attempt to open the stream and hear STARTED.
const OPEN_MAX: Duration = Duration::from_secs(30);
/// An attempt that fails later than this has heard nothing from anybody.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a command may live on after nobody reads its output any more.
const DEAF_MAX: Duration = Duration::from_secs(5);
/// How long the last acknowledgement may take.
const GOODBYE_MAX: Duration = Duration::from_millis(200);
/// After a termination signal was forwarded: the pause before each probe of the guest, and how long
/// it has to answer one. A dead link takes much longer to break.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// Frames that wait for the link.
const SEND_QUEUE: usize = 4;

/// One opened stream.
#[derive(Debug)]
pub struct Wire {
    /// From the guest.
    pub reader: FrameReader<OwnedReadHalf>,
    /// To the guest.
    pub writer: FrameWriter<OwnedWriteHalf>,
}

/// Says why a stream could not be opened.
#[derive(Debug)]
pub struct DialError {
    /// What went wrong.
    pub error: anyhow::Error,
    /// Whether trying again may help.
    pub retry: bool,
}

/// What is known about a sandbox whose stream broke.
#[derive(Debug)]
pub enum Verdict {
    /// The command may still be there.
    MayComeBack,
    /// It cannot be.
    Gone(anyhow::Error),
}

/// Opens streams to one sandbox.
pub trait Dialer {
    /// Opens a stream whose first frame holds `open`.
    fn dial(&self, open: v1::ExecOpen) -> impl Future<Output = Result<Wire, DialError>>;
    /// Says whether it makes sense to dial again.
    fn verdict(&self) -> impl Future<Output = Verdict>;
    /// Whether the guest answers a request of its own.
    fn probe(&self) -> impl Future<Output = bool> {
        async { true }
    }
    /// Says something to the person in front, or to whoever reads the log where there is none.
    fn notice(&self, text: &str);
    /// What to type to take an exec up again.
    fn again(&self, exec_id: &[u8]) -> String;
}

/// What our side of the command is.
#[derive(Debug, Clone)]
pub struct Io {
    /// Standard input is read and passed on.
    pub stdin: bool,
    /// The command has a terminal.
    pub terminal: bool,
    /// Signals that we receive go to the command.
    pub forward_signals: bool,
    /// Keys that leave.
    pub detach_keys: Vec<u8>,
    /// Return as soon as the command runs.
    pub only_start: bool,
}

/// How it ended.
#[derive(Debug)]
pub enum Ended {
    /// The command did.
    Exited(v1::ExitStatus),
    /// It runs (or its kept output is all shown), and we leave.
    Left,
    /// We were told to leave by a signal.
    Signalled(i32),
    /// The same while the link was away, or by ctrl-c: the command runs, as after [`Self::Left`].
    GaveUp(i32),
    /// Nobody reads our output any more.
    OutputClosed,
}

impl Ended {
    /// Returns our exit code.
    pub fn exit(&self) -> Exit {
        use v1::exit_status::How;
        match self {
            Self::Exited(status) => match status.how {
                Some(How::Code(code)) => Exit(code.to_le_bytes()[0]),
                Some(How::Signal(signal)) => Exit::of_signal(signal),
                None => Exit(crate::error::TOWLINE_FAILED),
            },
            Self::Left => Exit::OK,
            Self::Signalled(signal) | Self::GaveUp(signal) => Exit::of_signal(*signal),
            Self::OutputClosed => Exit::of_signal(rustix::process::Signal::PIPE.as_raw()),
        }
    }
}

/// What is known of a command that is no longer followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It did not begin.
    NeverBegan,
    /// It runs, or nobody knows.
    MayRun,
    /// It ended.
    Over,
}

/// Why a stream is no longer used.
enum Stop {
    Ended(Ended),
    Broken(anyhow::Error),
    /// Somebody answered, and may say something else in a moment.
    Refused(anyhow::Error),
    Failed(anyhow::Error),
}

/// Runs an exec to its end, over as many streams as it takes.
pub async fn run(dialer: &impl Dialer, client: ExecClient, io: Io) -> anyhow::Result<Ended> {
    follow(dialer, client, io).await.0
}

/// As [`run`], and says what is known of the command then, also where that failed.
pub async fn follow(
    dialer: &impl Dialer,
    client: ExecClient,
    io: Io,
) -> (anyhow::Result<Ended>, Fate) {
    match Session::new(dialer, client, io) {
        Ok(mut session) => (session.run().await, session.fate()),
        Err(error) => (Err(error), Fate::NeverBegan),
    }
}

/// Our descriptors and the state machine, which outlive each stream.
struct Session<'a, D> {
    dialer: &'a D,
    client: ExecClient,
    io: Io,
    input: Option<mpsc::Receiver<Bytes>>,
    detach: DetachKeys,
    output: Output,
    /// Dropped before `signals`: no signal may end `tow` in raw mode.
    raw: Option<RawMode>,
    signals: Signals,
    /// Stdout and stderr that nobody reads.
    closed: [bool; 2],
    deaf_since: Option<Instant>,
    /// Streams on which it was asked for, but for those on which somebody said no.
    asked: u32,
    /// The command was heard once.
    begun: bool,
    /// Since the link broke.
    away: Option<Away>,
    /// A signal came while there was no stream.
    signalled: bool,
    /// A termination signal that was forwarded and may not have arrived.
    unconfirmed: Option<i32>,
    /// The last attempt has: the network may be back at any moment. The next one follows at once, and whether
    /// the sandbox is gone is asked beside it.
    met_silence: bool,
}

impl<'a, D: Dialer> Session<'a, D> {
    fn new(dialer: &'a D, mut client: ExecClient, io: Io) -> anyhow::Result<Self> {
        client.identify(u64::from_le_bytes(towline_sdk::ids::random()));
        if !io.stdin {
            client.on_input_end();
        }
        Ok(Self {
            dialer,
            client,
            input: None,
            detach: DetachKeys::new(io.detach_keys.clone()),
            output: Output::spawn().context("starting the output thread")?,
            signals: Signals::listen().context("listening to signals")?,
            raw: None,
            closed: [false; 2],
            deaf_since: None,
            asked: 0,
            begun: false,
            away: None,
            signalled: false,
            unconfirmed: None,
            met_silence: false,
            io,
        })
    }

    async fn run(&mut self) -> anyhow::Result<Ended> {
        loop {
            let stop = match self.dial().await {
                Ok(wire) => self.pump(wire).await,
                Err(stop) => stop,
            };
            self.client.broken();
            let (why, refused) = match stop {
                Stop::Ended(ended) => return Ok(ended),
                Stop::Failed(error) => return Err(error),
                Stop::Broken(why) => (why, false),
                Stop::Refused(why) => (why, true),
            };
            if let Some(ended) = self.on_unreachable() {
                return Ok(ended);
            }
            if let Some(ended) = self.wait(why, refused).await? {
                return Ok(ended);
            }
        }
    }

    fn fate(&self) -> Fate {
        match self.client.exit() {
            Some(_) => Fate::Over,
            // It may run although nobody has heard so.
            None if self.asked > 0 => Fate::MayRun,
            None => Fate::NeverBegan,
        }
    }

    /// Opens a stream, within a bound.
    async fn dial(&mut self) -> Result<Wire, Stop> {
        let dialer = self.dialer;
        let dialing = tokio::time::timeout(OPEN_MAX, dialer.dial(self.client.open()));
        let (began, asks) = (Instant::now(), self.met_silence);
        let dialing = async {
            tokio::select! {
                dialled = dialing => Ok(dialled),
                Verdict::Gone(error) = async { dialer.verdict().await }, if asks => Err(Stop::Failed(error)),
            }
        };
        let dialled = self.meanwhile(Box::pin(dialing)).await.map_err(Stop::Ended)??;
        self.met_silence = !matches!(dialled, Ok(Ok(_))) && began.elapsed() > SILENCE;
        match dialled {
            Ok(Ok(wire)) => {
                self.asked += 1;
                Ok(wire)
            }
            Ok(Err(error)) if error.retry => Err(Stop::Broken(error.error)),
            Ok(Err(error)) => Err(Stop::Failed(error.error)),
            Err(_) => Err(Stop::Broken(
                Failure::new("the sandbox's node did not answer")
                    .hint("`tow status` says how the cluster is")
                    .into(),
            )),
        }
    }

    /// Waits before the next attempt; fails when there is none.
    async fn wait(&mut self, why: anyhow::Error, refused: bool) -> anyhow::Result<Option<Ended>> {
        tracing::debug!(%why, "link lost");
        let (now, runs) = (Instant::now(), self.client.started());
        let new = || Away::new(now, runs, terminal::is_watched());
        let away = self.away.get_or_insert_with(new);
        // It begins now: asking takes long where there is no link, and one may be back by then.
        let pause = away.failed(now, refused, &why.to_string()).map(network::pause);
        if self.met_silence && pause.is_some() {
            return Ok(None);
        }
        let dialer = self.dialer;
        match self.meanwhile(Box::pin(dialer.verdict())).await {
            Ok(Verdict::MayComeBack) => {}
            Ok(Verdict::Gone(error)) => return Err(error),
            Err(ended) => return Ok(Some(ended)),
        }
        match pause {
            Some(pause) => Ok(self.meanwhile(pause).await.err()),
            None => Err(self.gave_up(why)),
        }
    }

    fn gave_up(&self, why: anyhow::Error) -> anyhow::Error {
        let now = Instant::now();
        let how_long = self.away.as_ref().map_or_else(String::new, |away| away.how_long(now));
        let failure = if self.client.started() {
            let again = self.dialer.again(self.client.exec_id());
            Failure::new(format!(
                "no link to the sandbox for {how_long}: not waiting any longer; the command goes on"
            ))
            .hint(format!("`{again}` takes it up again; `tow status` says how the cluster is"))
        } else {
            Failure::new(format!("could not reach the sandbox for {how_long}"))
                .hint("`tow status` says how the cluster is")
        };
        failure.because(why).into()
    }

    /// Does something while there is no stream, and hears meanwhile what the person in front wants.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Ended> {
        let mut work = std::pin::pin!(work);
        loop {
            let tell_at = self.away.as_ref().map(Away::tell_at);
            let takes_keys = self.raw.is_some() && self.client.input_room() >= DATA_CHUNK_MAX;
            let ended = tokio::select! {
                done = &mut work => return Ok(done),
                received = self.signals.next() => self.on_signal_away(received),
                bytes = next_input(&mut self.input), if takes_keys => self.on_keys_away(bytes),
                () = sleep_until(tell_at), if tell_at.is_some() => {
                    self.tell();
                    None
                }
            };
            if let Some(ended) = ended {
                return Err(ended);
            }
        }
    }

    fn tell(&mut self) {
        if let Some(away) = &mut self.away {
            let text = away.tell(Instant::now());
            self.dialer.notice(&text);
        }
    }

    /// A signal while the command is not heard. It is queued for the command, unless it ends the
    /// wait or is the second one.
    fn on_signal_away(&mut self, received: Received) -> Option<Ended> {
        if let Received::Signal(signal) = received
            && (std::mem::replace(&mut self.signalled, true) || self.ends_wait(signal))
        {
            return Some(self.leave(signal));
        }
        self.on_signal(received)
    }

    /// Whether one such signal ends the wait for a link. Only ctrl-c for a command that may run takes
    /// two, and only if a person is there to press it again.
    fn ends_wait(&self, signal: i32) -> bool {
        let may_run = self.client.started() || self.asked > 0;
        let is_watched = self.away.as_ref().map_or_else(terminal::is_watched, Away::is_watched);
        let takes_two = signal == rustix::process::Signal::INT.as_raw() && may_run && is_watched;
        Termination::includes(signal) && !takes_two
    }

    /// The guest cannot be reached: a signal that was forwarded counts as one that came just now.
    fn on_unreachable(&mut self) -> Option<Ended> {
        let signal = self.unconfirmed.take()?;
        if self.ends_wait(signal) {
            return Some(self.leave(signal));
        }
        self.signalled = true;
        self.dialer.notice("the sandbox does not answer: ctrl-c again ends the wait");
        None
    }

    /// The same of keys in raw mode, from when on the user knows that the link is away.
    fn on_keys_away(&mut self, bytes: Option<Bytes>) -> Option<Ended> {
        if self.away.as_ref().is_some_and(Away::is_told) {
            let pressed = bytes.as_deref().map_or(0, interrupts);
            if pressed + usize::from(self.signalled) > 1 {
                return Some(self.leave(rustix::process::Signal::INT.as_raw()));
            }
            self.signalled |= pressed > 0;
        }
        self.on_input(bytes)
    }

    /// The waiting ends, not a command that runs.
    fn leave(&self, signal: i32) -> Ended {
        match self.client.started() {
            true => Ended::GaveUp(signal),
            false => Ended::Signalled(signal),
        }
    }

    /// Uses one stream for as long as it lasts.
    async fn pump(&mut self, wire: Wire) -> Stop {
        let Wire { mut reader, writer } = wire;
        let (send, queue) = mpsc::channel(SEND_QUEUE);
        let mut writing = std::pin::pin!(write_queue(writer, queue));
        let mut writer_failed = false;
        let mut probe = None;
        let stop = loop {
            if self.unconfirmed.is_some() && probe.is_none() {
                probe = Some(Box::pin(is_reachable(self.dialer)));
            }
            let deaf_for = self.deaf_since.map(|since| since + DEAF_MAX);
            // A stream that was opened again is no link before the command is heard.
            let tell_at = self.away.as_ref().map(Away::tell_at);
            let stop = tokio::select! {
                frame = reader.next() => self.on_read(frame),
                permit = send.reserve(), if self.client.wants_to_send() && !writer_failed => {
                    if let (Ok(permit), Some(outgoing)) = (permit, self.client.next_outgoing()) {
                        permit.send(outgoing);
                    }
                    None
                }
                // A writer that failed is no reason to stop reading: EXIT may be on its way.
                _ = &mut writing, if !writer_failed => {
                    writer_failed = true;
                    None
                }
                // One read is a chunk at most: the guest takes no byte over the window.
                bytes = next_input(&mut self.input),
                    if self.client.input_room() >= DATA_CHUNK_MAX =>
                {
                    let ended = match self.away.is_some() && self.raw.is_some() {
                        true => self.on_keys_away(bytes),
                        false => self.on_input(bytes),
                    };
                    ended.map(Stop::Ended)
                }
                Some(written) = self.output.written() => {
                    self.on_written(written);
                    None
                }
                received = self.signals.next() => {
                    let ended = match self.away.is_some() || self.signalled {
                        true => self.on_signal_away(received),
                        false => self.on_signal(received),
                    };
                    ended.map(Stop::Ended)
                }
                () = sleep_until(tell_at), if tell_at.is_some() => {
                    self.tell();
                    None
                }
                reachable = or_pending(probe.as_mut()) => {
                    probe = None;
                    self.unconfirmed.take_if(|_| reachable);
                    self.on_unreachable().map(Stop::Ended)
                }
                () = sleep_until(deaf_for), if deaf_for.is_some() => {
                    Some(Stop::Ended(Ended::OutputClosed))
                }
            };
            if let Some(stop) = stop {
                break stop;
            }
        };
        self.finish(stop, send, writing, writer_failed).await
    }

    fn on_read(&mut self, frame: std::io::Result<Option<Frame>>) -> Option<Stop> {
        // A guest that is heard again gets the next ctrl-c.
        self.signalled &= self.away.is_some() || !matches!(frame, Ok(Some(_)));
        match frame {
            Ok(Some(frame)) => match self.client.on_frame(&frame) {
                Ok(event) => self.on_event(event),
                Err(error) => Some(Stop::Failed(
                    anyhow::Error::from(error).context("the guest broke the protocol"),
                )),
            },
            Ok(None) if self.client.ends_without_exit() => Some(Stop::Ended(Ended::Left)),
            Ok(None) => Some(Stop::Broken(anyhow::anyhow!("the stream ended"))),
            Err(error) => Some(Stop::Broken(error.into())),
        }
    }

    fn on_event(&mut self, event: Event) -> Option<Stop> {
        match event {
            Event::Started(started) => self.on_started(&started),
            Event::Output(stream, bytes) => {
                match self.closed[index(stream)] {
                    true => self.client.consumed(stream, bytes.len()),
                    false => self.output.write(stream, bytes),
                }
                None
            }
            Event::Exited(exit) => {
                Some(Stop::Ended(Ended::Exited(exit.status.unwrap_or_default())))
            }
            Event::Refused(error) => {
                if !self.client.started() && error.code() != v1::StreamErrorCode::TakenOver {
                    self.asked -= 1;
                }
                Some(self.refusal(&error))
            }
            Event::Nothing => None,
        }
    }

    fn on_started(&mut self, started: &v1::ExecStarted) -> Option<Stop> {
        let first = !std::mem::replace(&mut self.begun, true);
        self.signalled = false;
        let was_told = self.away.take().filter(Away::is_told);
        if let Some(away) = &was_told {
            let how_long = away.how_long(Instant::now());
            self.dialer.notice(&format!("the link is back after {how_long}"));
        }
        if self.io.only_start {
            return Some(Stop::Ended(Ended::Left));
        }
        if first {
            self.io.terminal |= started.terminal;
            return self.begin().err().map(Stop::Failed);
        }
        if was_told.is_some() && self.io.terminal {
            // What was said is on the command's screen: told its size, it draws that anew.
            self.resize();
        }
        None
    }

    /// The command runs: from now on our input and terminal are its.
    fn begin(&mut self) -> anyhow::Result<()> {
        // Before anything is read: an early Ctrl-D is the command's.
        if self.io.terminal && self.io.stdin {
            self.raw = RawMode::enter().context("switching the terminal to raw mode")?;
        }
        if self.io.stdin {
            self.input = Some(stdin::spawn().context("starting the input thread")?);
        }
        if self.io.terminal {
            self.resize();
        }
        Ok(())
    }

    fn resize(&mut self) {
        let (rows, columns) = terminal::size();
        self.client.resize(rows, columns);
    }

    fn on_input(&mut self, bytes: Option<Bytes>) -> Option<Ended> {
        let Some(bytes) = bytes else {
            self.input = None;
            if self.raw.is_some() {
                // The terminal is gone: that is a hangup, also where the signal comes later.
                return Some(Ended::Signalled(rustix::process::Signal::HUP.as_raw()));
            }
            self.client.on_input_end();
            return None;
        };
        if self.raw.is_none() || self.detach.is_off() {
            self.client.on_input(bytes);
            return None;
        }
        let typed = self.detach.on_typed(&bytes);
        self.client.on_input(typed.pass.into());
        typed.detach.then_some(Ended::Left)
    }

    /// Turns a refusal of the node or guest into what the user sees and the exit code says.
    fn refusal(&self, error: &v1::StreamError) -> Stop {
        use v1::StreamErrorCode as Code;
        let failure = Failure::new(towline_sdk::human::printable(&error.message));
        match error.code() {
            Code::CommandNotFound => Stop::Failed(failure.code(crate::error::NOT_FOUND).into()),
            Code::CannotExecute => Stop::Failed(failure.code(crate::error::CANNOT_EXECUTE).into()),
            Code::TakenOver => {
                let again = self.dialer.again(self.client.exec_id());
                let text = format!("another `tow` took this command over; `{again}` takes it back");
                Stop::Failed(failure.hint(text).into())
            }
            // The node or the link is restarting: what it says now may be otherwise in a moment.
            Code::Internal if self.client.started() => Stop::Refused(failure.into()),
            Code::Ticket | Code::NotRunning => Stop::Refused(failure.into()),
            _ => Stop::Failed(failure.into()),
        }
    }

    fn on_written(&mut self, written: Written) {
        let (stream, len) = match written {
            Written::Bytes(stream, len) => (stream, len),
            Written::Failed(stream, len, error) => {
                self.on_output_closed(stream, &error);
                (stream, len)
            }
        };
        self.client.consumed(stream, len);
    }

    /// The command learns that nobody reads, as it would here: by SIGPIPE. What it still writes is
    /// taken and dropped, so that it can end in its own way, for a bounded time.
    fn on_output_closed(&mut self, stream: Stream, error: &std::io::Error) {
        if !self.closed[index(stream)] {
            tracing::debug!(?stream, %error, "output closed");
            self.closed[index(stream)] = true;
            self.client.signal(rustix::process::Signal::PIPE.as_raw());
            self.deaf_since.get_or_insert_with(Instant::now);
        }
    }

    fn on_signal(&mut self, received: Received) -> Option<Ended> {
        match received {
            Received::Resized if self.io.terminal => self.resize(),
            Received::Resized => {}
            Received::Continued => {
                if let Some(raw) = &self.raw {
                    let _ = raw.again();
                }
            }
            Received::Signal(signal) if self.io.forward_signals => {
                if Termination::includes(signal) {
                    self.unconfirmed = Some(signal);
                }
                self.client.signal(signal);
            }
            Received::Signal(signal) => return Some(Ended::Signalled(signal)),
        }
        None
    }

    /// Writes what has arrived, acknowledges it, and says goodbye.
    async fn finish(
        &mut self,
        stop: Stop,
        send: mpsc::Sender<Outgoing>,
        mut writing: std::pin::Pin<&mut impl Future<Output = std::io::Result<()>>>,
        writer_failed: bool,
    ) -> Stop {
        let ended = match stop {
            Stop::Ended(ended @ (Ended::Exited(_) | Ended::Left)) if !self.io.only_start => ended,
            other => return other,
        };
        while self.client.output_pending() {
            tokio::select! {
                Some(written) = self.output.written() => self.on_written(written),
                // Whoever should read our output may never do so.
                received = self.signals.next() => if let Received::Signal(signal) = received {
                    return Stop::Ended(Ended::Signalled(signal));
                },
            }
        }
        // The guest may forget the command now. It does so by itself later: no need to insist.
        while let Some(outgoing) = self.client.next_outgoing() {
            if send.try_send(outgoing).is_err() {
                break;
            }
        }
        drop(send);
        if !writer_failed {
            let _ = tokio::time::timeout(GOODBYE_MAX, &mut writing).await;
        }
        let own_pipe =
            self.closed[0] && matches!(&ended, Ended::Exited(status) if by_sigpipe(status));
        Stop::Ended(if own_pipe { Ended::OutputClosed } else { ended })
    }
}

fn by_sigpipe(status: &v1::ExitStatus) -> bool {
    status.how == Some(v1::exit_status::How::Signal(rustix::process::Signal::PIPE.as_raw()))
}

fn index(stream: Stream) -> usize {
    match stream {
        Stream::Stdout => 0,
        Stream::Stderr => 1,
    }
}

async fn next_input(input: &mut Option<mpsc::Receiver<Bytes>>) -> Option<Bytes> {
    match input {
        Some(input) => input.recv().await,
        None => std::future::pending().await,
    }
}

/// Whether the guest answers a probe within [`PROBE_TIMEOUT`].
async fn is_reachable(dialer: &impl Dialer) -> bool {
    let answered = async {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if dialer.probe().await {
                return;
            }
        }
    };
    tokio::time::timeout(PROBE_TIMEOUT, answered).await.is_ok()
}

async fn or_pending<F: Future>(work: Option<F>) -> F::Output {
    match work {
        Some(work) => work.await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
#[path = "driver_tests.rs"]
mod tests;

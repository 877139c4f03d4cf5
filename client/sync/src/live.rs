//! The sync session of one folder: transfers edits continuously and runs barriers on request.
//!
//! A broken stream is reopened, and the engine's state survives it. Deletions and files being
//! written are deferred until the folder is idle or the next barrier.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use towline_filesync::TreePath;
use towline_filesync::guard::Held;
use towline_filesync::tree::{PARTS_KEPT_MAX, Parts};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::FilesOpen;
use towline_sdk::human;
use towline_sdk::network::ReconnectBackoff;
use towline_streams::{FrameReader, FrameWriter};

use super::engine::{Direction, Engine, Pace};
use super::link::{self, Next, Receiver, Sender, SyncError};
use super::state::Store;
use super::{Progress, Report, Target};
use crate::memory;

/// Maximum number of retries of a barrier whose stream breaks.
const ATTEMPTS: u32 = 5;

/// Initial and maximum backoff before a stream is reopened.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// A stream that lasted this long resets the backoff.
const STEADY: Duration = Duration::from_secs(10);

/// Time for which an unreachable sandbox is retried without a pending request. It equals the time
/// that a foreground command waits.
const AWAY_MAX: Duration = Duration::from_secs(12 * 60 * 60);

/// Time for which a sandbox is retried that responds but whose streams keep failing.
const FAILING_MAX: Duration = Duration::from_secs(15 * 60);

/// Time for which a sandbox is retried that is reported as not running. Its node may be adopting
/// it.
const NOT_RUNNING_MAX: Duration = Duration::from_secs(2 * 60);

/// Shorter outages are not reported.
const TELL_AFTER: Duration = Duration::from_secs(60);

/// The folder counts as idle after this long without a change.
const QUIET: Duration = Duration::from_secs(1);

/// Maximum pause between two scans during continuous changes: incremental scans, then full scans.
const BREATHS_MAX: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// Both disks are flushed after this much idle time, and at the latest after [`REST_MAX`].
const REST: Duration = Duration::from_secs(5);
const REST_MAX: Duration = Duration::from_secs(60);

/// Capacity of the queue of barrier requests.
const ASKS: usize = 16;

/// A files stream on which OPEN has been sent.
#[derive(Debug)]
pub struct Stream<R, W> {
    /// The frames from the sandbox.
    pub reader: FrameReader<R>,
    /// The frames to the sandbox.
    pub writer: FrameWriter<W>,
    /// A guard that must live as long as the stream.
    pub held: Option<Box<dyn fmt::Debug + Send>>,
}

/// A failure to open a stream.
#[derive(Debug)]
pub struct NoStream {
    /// The error for pending requests.
    pub error: anyhow::Error,
    /// Trying again may help.
    pub retry: bool,
}

/// Opens streams to one sandbox.
pub trait Opener: Send + Sync + 'static {
    /// The stream's read half.
    type Reader: AsyncRead + Unpin + Send;
    /// The stream's write half.
    type Writer: AsyncWrite + Unpin + Send;

    /// Opens a stream. `anew` is set if the previous one was refused.
    fn open(
        &self,
        open: FilesOpen,
        anew: bool,
    ) -> impl Future<Output = Result<Stream<Self::Reader, Self::Writer>, NoStream>> + Send;
}

/// A request for a barrier, with optional extras.
#[derive(Debug, Clone)]
pub struct Wish {
    /// The side that must see the other's edits.
    pub direction: Direction,
    /// Guarded changes at and below these paths are accepted once.
    pub accept: Vec<TreePath>,
    /// A path whose sync status to explain.
    pub why: Option<TreePath>,
}

/// The state of a folder after a barrier.
#[derive(Debug, Default)]
pub struct State {
    /// The activity since the previous barrier.
    pub report: Report,
    /// All of the sandbox's changes that are held.
    pub held: Vec<(TreePath, Held)>,
    /// The answer to [`Wish::why`].
    pub why: Option<String>,
}

/// A pending barrier request.
pub(super) struct Ask {
    wish: Wish,
    progress: Progress,
    reply: oneshot::Sender<anyhow::Result<State>>,
}

impl fmt::Debug for Ask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ask").field("wish", &self.wish).finish_non_exhaustive()
    }
}

impl Ask {
    fn answer(self, state: anyhow::Result<State>) {
        // The requester may have gone.
        let _ = self.reply.send(state);
    }
}

/// A running sync session.
#[derive(Debug)]
pub struct Live {
    asker: Asker,
    task: JoinHandle<()>,
}

/// A handle for requesting barriers.
#[derive(Debug, Clone)]
pub struct Asker(mpsc::Sender<Ask>);

impl Live {
    /// Starts a session, which begins at the first request. With `at_once` it begins immediately,
    /// to take over from another daemon. Must be called within a Tokio runtime.
    pub fn start(target: Target, opener: impl Opener, at_once: bool) -> Self {
        let (asks, asked) = mpsc::channel(ASKS);
        let task = async move {
            keep(target, opener, asked, at_once).await;
            memory::trim_malloc();
        };
        Self { asker: Asker(asks), task: tokio::spawn(task) }
    }

    /// Returns a handle for requesting barriers.
    pub fn asker(&self) -> Asker {
        self.asker.clone()
    }

    /// Returns whether the session has ended because the sandbox is gone or unreachable.
    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Completes pending barriers, flushes both disks and ends the session.
    pub async fn end(self) {
        drop(self.asker);
        let _ = self.task.await;
    }
}

impl Asker {
    /// Runs a barrier and handles the rest of the request; `None` if the session has ended.
    pub async fn ask(&self, wish: Wish, progress: Progress) -> Option<anyhow::Result<State>> {
        let (reply, state) = oneshot::channel();
        self.0.send(Ask { wish, progress, reply }).await.ok()?;
        state.await.ok()
    }
}

async fn keep(target: Target, opener: impl Opener, mut asked: mpsc::Receiver<Ask>, at_once: bool) {
    let first = if at_once { None } else { asked.recv().await };
    if first.is_none() && !at_once {
        return;
    }
    let quiet: Progress = Arc::new(|_| {});
    let progress = first.as_ref().map_or(quiet, |first| first.progress.clone());
    let engine = match begin(&target, &progress).await {
        Ok(engine) => engine,
        Err(error) => match first {
            Some(first) => return first.answer(Err(error)),
            None => {
                return tracing::info!(error = format!("{error:#}"), "failed to start folder sync");
            }
        },
    };
    let looking = look_ahead(engine, progress);
    let (mut engine, mut opened) = tokio::join!(looking, open(&opener, false));
    let mut asks = VecDeque::from_iter(first);
    if asks.is_empty() {
        // A later request needs a fresh scan.
        engine.look_anew();
    }
    let (mut broken, mut began) = (Broken::default(), Instant::now());
    let mut unasked = ReconnectBackoff::up_to(PAUSES.1);
    loop {
        // Only a refusal invalidates the ticket, which commands and ports also need to reconnect.
        let mut anew = false;
        let (NoStream { error, retry }, patience) = match opened {
            Ok(Stream { reader, writer, held }) => {
                let waiting = std::mem::take(&mut asks);
                let work = move |out, incoming| follow(engine, waiting, &out, incoming);
                let ended = link::with_stream(reader, writer, &mut asked, work).await;
                drop(held);
                engine = ended.engine;
                asks = ended.asks;
                let Err(error) = ended.why else { return };
                anew = matches!(error, SyncError::Refused { .. });
                if let Some(held) = ended.held {
                    broken.answered(held);
                }
                if ended.barriers > 0 {
                    // The next barrier gets all of its attempts.
                    broken.times = 0;
                }
                let patience = match error.is_not_running() {
                    true => Some(NOT_RUNNING_MAX),
                    false => ended.held.map(|_| FAILING_MAX),
                };
                (NoStream { retry: error.may_retry(), error: error.into() }, patience)
            }
            Err(none) => (none, None),
        };
        // A later request needs a fresh scan.
        engine.look_anew();
        if broken.heard.elapsed() > PARTS_KEPT_MAX {
            engine.parts = Parts::default();
        }
        let (may_pass, pause) = (broken.may_pass(Instant::now(), patience), broken.again());
        tracing::debug!(error = format!("{error:#}"), ?pause, "the folder's stream broke");
        if !retry || broken.times > ATTEMPTS && !asks.is_empty() {
            fail(&target, std::mem::take(&mut asks), error, broken.away());
            if !retry {
                break;
            }
            broken.times = 0;
        }
        if asks.is_empty() {
            if !may_pass {
                let folder = target.folder.display();
                tracing::info!(%folder, "stopped reconnecting to the sandbox");
                break;
            }
            // The time spent on the last attempt counts towards the backoff, and a new request ends
            // it.
            tokio::select! {
                () = unasked.after(began) => {}
                ask = asked.recv() => {
                    let Some(ask) = ask else { break };
                    (ask.progress)(broken.text());
                    asks.push_back(ask);
                }
            }
        } else {
            asks.iter().for_each(|ask| (ask.progress)(broken.text()));
            tokio::time::sleep(pause).await;
        }
        began = Instant::now();
        opened = open(&opener, anew).await;
    }
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || engine.suspend()).await {
        // Its directory is gone if the sandbox was removed.
        tracing::debug!(%error, "failed to save the unflushed sync state");
    }
}

/// Scans the folder while the stream is being opened.
async fn look_ahead(mut engine: Engine, progress: Progress) -> Engine {
    let looking = tokio::task::spawn_blocking(move || {
        engine.look_ahead(&progress);
        engine
    });
    match looking.await {
        Ok(engine) => engine,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

async fn open<O: Opener>(opener: &O, anew: bool) -> Result<Stream<O::Reader, O::Writer>, NoStream> {
    let session_id = session_id().map_err(|error| NoStream { error, retry: false })?;
    let open = FilesOpen { session_id, protocol: GUEST_PROTOCOL, chunks: true };
    let opened = opener.open(open, anew).await;
    opened.map_err(|NoStream { error, retry }| {
        let error = error.context("could not open a stream for the folder's files");
        NoStream { error, retry }
    })
}

/// Fails all pending requests. The first one gets the cause.
fn fail(target: &Target, asks: VecDeque<Ask>, error: anyhow::Error, away: Option<String>) {
    let shown = target.folder.display();
    let away = away.map(|away| format!(", which has not been reached for {away}"));
    let away = away.unwrap_or_default();
    let mut error = Some(error);
    for ask in asks {
        let error = error.take().unwrap_or_else(|| anyhow::anyhow!("another attempt has failed"));
        let context = format!("could not synchronise `{shown}` with the sandbox{away}");
        ask.answer(Err(error.context(context)));
    }
}

/// The retry state of a failing stream.
struct Broken {
    times: u32,
    /// The time of the sandbox's last response.
    heard: Instant,
    /// The start of the current run of failures from a responding peer, and its timeout.
    failing: Option<(Instant, Duration)>,
}

impl Default for Broken {
    fn default() -> Self {
        Self { times: 0, heard: Instant::now(), failing: None }
    }
}

impl Broken {
    /// Records that the sandbox responded on a stream that lasted this long.
    fn answered(&mut self, held: Duration) {
        match held > STEADY {
            true => *self = Self::default(),
            false => self.heard = Instant::now(),
        }
    }

    /// Returns whether to retry without a pending request. `patience` is the timeout if the peer
    /// responded.
    fn may_pass(&mut self, now: Instant, patience: Option<Duration>) -> bool {
        // A different kind of failure starts its own timeout.
        let before = self.failing.filter(|(_, before)| Some(*before) == patience);
        self.failing = patience.map(|patience| before.unwrap_or((now, patience)));
        let (since, max) = self.failing.unwrap_or((self.heard, AWAY_MAX));
        now.duration_since(since) < max
    }

    /// Counts a failure and returns the backoff.
    fn again(&mut self) -> Duration {
        let pause = PAUSES.0.saturating_mul(1 << self.times.min(8)).min(PAUSES.1);
        self.times += 1;
        pause
    }

    /// Returns the duration of the outage, if it is long enough to report.
    fn away(&self) -> Option<String> {
        let away = self.heard.elapsed();
        (away >= TELL_AFTER).then(|| human::duration(away))
    }

    /// Returns the progress message for pending requests.
    fn text(&self) -> String {
        let what = match self.away() {
            Some(away) => format!("the sandbox has not been reached for {away}"),
            None => "the stream broke".to_owned(),
        };
        format!("{what}, trying again ({} of {ATTEMPTS})", self.times.clamp(1, ATTEMPTS))
    }
}

async fn begin(target: &Target, progress: &Progress) -> anyhow::Result<Engine> {
    let (target, progress) = (target.clone(), progress.clone());
    let open = move || -> Result<Engine, SyncError> {
        let waiting = || progress("waiting for another `tow` that syncs this folder".into());
        let store = Store::open(&target.state, waiting)?;
        Engine::new(&target, Arc::new(store))
    };
    Ok(tokio::task::spawn_blocking(open).await??)
}

/// The outcome of one stream.
struct Ended {
    engine: Engine,
    asks: VecDeque<Ask>,
    why: Result<(), SyncError>,
    /// The time for which the sandbox responded; `None` if it never did.
    held: Option<Duration>,
    /// The number of barriers completed.
    barriers: u64,
}

/// Syncs over one stream until it breaks or the session ends.
fn follow(mut engine: Engine, asks: VecDeque<Ask>, out: &Sender, mut incoming: Receiver) -> Ended {
    asks.into_iter().rev().for_each(|ask| incoming.put_back(ask));
    let began = Instant::now();
    let mut barriers = 0;
    let why = serve(&mut engine, out, &mut incoming, &mut barriers);
    let held = match &why {
        _ if incoming.answers() > 0 => Some(began.elapsed()),
        // A refused handshake shows that the peer is reachable, however long it took.
        Err(error @ SyncError::Refused { .. }) if !error.is_not_running() => Some(Duration::ZERO),
        _ => None,
    };
    Ended { engine, asks: incoming.into_asks(), why, held, barriers }
}

fn serve(
    engine: &mut Engine,
    out: &Sender,
    incoming: &mut Receiver,
    barriers: &mut u64,
) -> Result<(), SyncError> {
    engine.greet(out, incoming)?;
    if incoming.is_unasked() && !engine.is_live {
        // A guest without live sync would lock its folder until the stream ends.
        return Ok(());
    }
    // Without a pending request, this stream resumes an existing session.
    let mut waits = incoming.is_unasked() && engine.catch_up(out, incoming)?;
    let mut rested = Instant::now();
    loop {
        if !engine.is_unsaved() {
            rested = Instant::now();
        } else if rested.elapsed() > REST_MAX {
            engine.rest(out, incoming)?;
        }
        let patience = if waits { Some(QUIET) } else { engine.is_unsaved().then_some(REST) };
        match incoming.wait(patience)? {
            Next::Ask(ask) => {
                engine.progress = ask.progress.clone();
                let done = engine.fulfil(&ask.wish, out, incoming);
                engine.progress = Arc::new(|_| {});
                match done {
                    Ok(state) => ask.answer(Ok(state)),
                    Err(error) => {
                        incoming.put_back(ask);
                        return Err(error);
                    }
                }
                *barriers += 1;
                waits = false;
                if !engine.is_live {
                    // A guest without live sync locks its folder until the stream ends.
                    return engine.rest(out, incoming);
                }
            }
            Next::Changed => {
                let began = Instant::now();
                waits = engine.follow(Pace::Live, out, incoming)?;
                // Limit a constantly changing sandbox to half of one local CPU.
                let longest = BREATHS_MAX[usize::from(engine.is_blind())];
                incoming.pause(began.elapsed().min(longest))?;
            }
            Next::Quiet if waits => waits = engine.follow(Pace::Quiet, out, incoming)?,
            Next::Quiet => engine.rest(out, incoming)?,
            Next::End => return engine.rest(out, incoming),
        }
    }
}

fn session_id() -> anyhow::Result<Vec<u8>> {
    let mut id = vec![0; 16];
    rustix::rand::getrandom(&mut id[..], rustix::rand::GetRandomFlags::empty())
        .context("could not generate a session id")?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use towline_proto::frame::FrameKind;
    use towline_proto::v1::{StreamError, StreamErrorCode};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn each_way_to_fail_has_its_own_time() {
        let mut broken = Broken::default();
        let begin = broken.heard;
        let mut may_pass =
            |minutes: u32, patience| broken.may_pass(begin + MINUTE * minutes, patience);
        assert!(may_pass(0, Some(FAILING_MAX)) && may_pass(14, Some(FAILING_MAX)));
        assert!(may_pass(14, Some(NOT_RUNNING_MAX)), "its node has just begun to take it over");
        assert!(!may_pass(16, Some(NOT_RUNNING_MAX)));
        assert!(may_pass(17, None) && !may_pass(12 * 60, None));
        assert!(may_pass(12 * 60, Some(FAILING_MAX)) && !may_pass(13 * 60, Some(FAILING_MAX)));
    }

    /// Returns the time for which the sandbox counts as responding if the handshake gets this
    /// error.
    async fn held(code: StreamErrorCode) -> Option<Duration> {
        let scratch = tempfile::tempdir().unwrap();
        let target =
            Target { folder: scratch.path().to_owned(), state: scratch.path().join("state") };
        let quiet: Progress = Arc::new(|_| {});
        let engine = begin(&target, &quiet).await.unwrap();
        let (near, far) = tokio::io::duplex(64 << 10);
        let (reader, writer) = tokio::io::split(near);
        let (_from_laptop, to_laptop) = tokio::io::split(far);
        let error = StreamError { code: code.into(), message: "no".into() };
        FrameWriter::new(to_laptop).send_message(FrameKind::Error, &error).await.unwrap();
        let (_asks, mut asked) = mpsc::channel(ASKS);
        let work = move |out, incoming| follow(engine, VecDeque::new(), &out, incoming).held;
        let (reader, writer) = (FrameReader::new(reader), FrameWriter::new(writer));
        link::with_stream(reader, writer, &mut asked, work).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn whoever_refuses_the_greeting_is_there() {
        assert_eq!(held(StreamErrorCode::Limit).await, Some(Duration::ZERO));
        assert_eq!(held(StreamErrorCode::NotRunning).await, None);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn whoever_wants_a_barrier_ends_a_pause() {
        let (near, _far) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(near);
        let (asks, mut asked) = mpsc::channel(ASKS);
        let wish = Wish { direction: Direction::Up, accept: Vec::new(), why: None };
        let asking = tokio::spawn(async move { Asker(asks).ask(wish, Arc::new(|_| {})).await });
        let work = |_: Sender, mut incoming: Receiver| {
            incoming.pause(Duration::from_secs(60)).unwrap();
            matches!(incoming.wait(None), Ok(Next::Ask(_)))
        };
        let (reader, writer) = (FrameReader::new(reader), FrameWriter::new(writer));
        let paused = link::with_stream(reader, writer, &mut asked, work);
        let asked = tokio::time::timeout(Duration::from_secs(30), paused).await;
        assert!(asked.expect("the pause goes on"));
        assert!(asking.await.unwrap().is_none(), "it was not made");
    }
}

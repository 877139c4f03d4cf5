//! Keeps a folder and a sandbox's copy of it alike for as long as somebody wants that: edits go over as
//! they are made, and a barrier makes sure of it.
//!
//! A stream that breaks is opened anew; what the engine knows outlives it. What is removed, or still
//! being written, waits until nothing has happened for a while, or for the next barrier.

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

/// How often a barrier is begun anew when its stream breaks.
const ATTEMPTS: u32 = 5;

/// First and longest wait before a stream is opened anew.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// A stream that held so long was not broken from the beginning.
const STEADY: Duration = Duration::from_secs(10);

/// How long a sandbox is looked for that cannot be reached, while nobody asks for it: as long as a command in
/// the foreground waits for it.
const AWAY_MAX: Duration = Duration::from_secs(12 * 60 * 60);

/// The same of one that answers, and whose streams break all the same.
const FAILING_MAX: Duration = Duration::from_secs(15 * 60);

/// The same of one that is said not to run: its node may be taking it over.
const NOT_RUNNING_MAX: Duration = Duration::from_secs(2 * 60);

/// A shorter absence is no news.
const TELL_AFTER: Duration = Duration::from_secs(60);

/// After so long without a change there is none under way.
const QUIET: Duration = Duration::from_secs(1);

/// Longest pause between two looks while something changes all the time; the second one where each look is
/// one at everything.
const BREATHS_MAX: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// After so long without a change everything is put on the disks, and after so long at the latest.
const REST: Duration = Duration::from_secs(5);
const REST_MAX: Duration = Duration::from_secs(60);

/// Barriers that wait for their turn.
const ASKS: usize = 16;

/// A stream for a folder's files, OPEN sent.
#[derive(Debug)]
pub struct Stream<R, W> {
    /// From the sandbox.
    pub reader: FrameReader<R>,
    /// To it.
    pub writer: FrameWriter<W>,
    /// What must live as long.
    pub held: Option<Box<dyn fmt::Debug + Send>>,
}

/// Why there is no stream.
#[derive(Debug)]
pub struct NoStream {
    /// For who waits for a barrier.
    pub error: anyhow::Error,
    /// Trying again may help.
    pub retry: bool,
}

/// Opens streams to one sandbox.
pub trait Opener: Send + Sync + 'static {
    /// From the sandbox.
    type Reader: AsyncRead + Unpin + Send;
    /// To it.
    type Writer: AsyncWrite + Unpin + Send;

    /// Opens one; `anew`: the last one was refused.
    fn open(
        &self,
        open: FilesOpen,
        anew: bool,
    ) -> impl Future<Output = Result<Stream<Self::Reader, Self::Writer>, NoStream>> + Send;
}

/// What somebody wants of a folder; a barrier always.
#[derive(Debug, Clone)]
pub struct Wish {
    /// Who must see the other's edits.
    pub direction: Direction,
    /// What is guarded at and below these paths is taken over this once.
    pub accept: Vec<TreePath>,
    /// Why this path is, or is not, the same on both sides.
    pub why: Option<TreePath>,
}

/// How a folder is after a barrier.
#[derive(Debug, Default)]
pub struct State {
    /// What has been done since the last one.
    pub report: Report,
    /// All that the sandbox changed and this machine does not take over.
    pub held: Vec<(TreePath, Held)>,
    /// The answer to [`Wish::why`].
    pub why: Option<String>,
}

/// Somebody who waits for a barrier.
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
        // Who asked may have left.
        let _ = self.reply.send(state);
    }
}

/// A folder that is kept.
#[derive(Debug)]
pub struct Live {
    asker: Asker,
    task: JoinHandle<()>,
}

/// Asks for barriers of a folder.
#[derive(Debug, Clone)]
pub struct Asker(mpsc::Sender<Ask>);

impl Live {
    /// Begins with the first barrier that is asked for, or `at_once`: where another daemon has kept the
    /// folder until now. Inside a runtime.
    pub fn start(target: Target, opener: impl Opener, at_once: bool) -> Self {
        let (asks, asked) = mpsc::channel(ASKS);
        let task = async move {
            keep(target, opener, asked, at_once).await;
            memory::trim_malloc();
        };
        Self { asker: Asker(asks), task: tokio::spawn(task) }
    }

    /// For whoever wants barriers while this is kept.
    pub fn asker(&self) -> Asker {
        self.asker.clone()
    }

    /// Whether it has ended, because the sandbox is gone or cannot be reached.
    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Puts everything on the disks and ends, after the barriers that are under way.
    pub async fn end(self) {
        drop(self.asker);
        let _ = self.task.await;
    }
}

impl Asker {
    /// Makes both sides agree as of now, and does what else is wished; `None` when this has ended.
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
            None => return tracing::info!(error = format!("{error:#}"), "the folder is not kept"),
        },
    };
    let looking = look_ahead(engine, progress);
    let (mut engine, mut opened) = tokio::join!(looking, open(&opener, false));
    let mut asks = VecDeque::from_iter(first);
    if asks.is_empty() {
        // Who asks from now on wants what is here then.
        engine.look_anew();
    }
    let (mut broken, mut began) = (Broken::default(), Instant::now());
    let mut unasked = ReconnectBackoff::up_to(PAUSES.1);
    loop {
        // Only a refusal speaks against the ticket, which commands and ports need to come back, too.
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
                    // The next one has all of its attempts.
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
        // Who asks from now on wants what is here then.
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
                tracing::info!(%folder, "the sandbox is not looked for any longer");
                break;
            }
            // Who has waited for an answer need not wait again, nor whoever asks now.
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
        tracing::debug!(%error, "the unflushed sync state is not kept");
    }
}

/// Looks at the folder while the way to the sandbox is made.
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

/// Tells everybody who waits, the first one why.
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

/// A stream that does not hold.
struct Broken {
    times: u32,
    /// When the sandbox answered last.
    heard: Instant,
    /// Since when somebody answers, in vain, and how long that may go on.
    failing: Option<(Instant, Duration)>,
}

impl Default for Broken {
    fn default() -> Self {
        Self { times: 0, heard: Instant::now(), failing: None }
    }
}

impl Broken {
    /// The sandbox answered on a stream that held for so long.
    fn answered(&mut self, held: Duration) {
        match held > STEADY {
            true => *self = Self::default(),
            false => self.heard = Instant::now(),
        }
    }

    /// Whether it is tried again although nobody asks. `patience`: with somebody who answers.
    fn may_pass(&mut self, now: Instant, patience: Option<Duration>) -> bool {
        // What fails in another way than before has its own time.
        let before = self.failing.filter(|(_, before)| Some(*before) == patience);
        self.failing = patience.map(|patience| before.unwrap_or((now, patience)));
        let (since, max) = self.failing.unwrap_or((self.heard, AWAY_MAX));
        now.duration_since(since) < max
    }

    /// Counts once more, and says how long to wait.
    fn again(&mut self) -> Duration {
        let pause = PAUSES.0.saturating_mul(1 << self.times.min(8)).min(PAUSES.1);
        self.times += 1;
        pause
    }

    /// For how long the sandbox has been silent, if that is worth a word.
    fn away(&self) -> Option<String> {
        let away = self.heard.elapsed();
        (away >= TELL_AFTER).then(|| human::duration(away))
    }

    /// What is told to whoever waits.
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

/// What is left of the work on one stream.
struct Ended {
    engine: Engine,
    asks: VecDeque<Ask>,
    why: Result<(), SyncError>,
    /// For how long the sandbox answered; `None`: not at all.
    held: Option<Duration>,
    /// How many were made.
    barriers: u64,
}

/// Keeps both sides alike over one stream, until it breaks or nobody wants it any more.
fn follow(mut engine: Engine, asks: VecDeque<Ask>, out: &Sender, mut incoming: Receiver) -> Ended {
    asks.into_iter().rev().for_each(|ask| incoming.put_back(ask));
    let began = Instant::now();
    let mut barriers = 0;
    let why = serve(&mut engine, out, &mut incoming, &mut barriers);
    let held = match &why {
        _ if incoming.answers() > 0 => Some(began.elapsed()),
        // Whoever refuses the greeting is there, however long that took.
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
        // It would hold the sandbox's folder until the stream ends.
        return Ok(());
    }
    // Without a barrier to make, this is another stream for a folder that was kept all along.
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
                    // It holds the sandbox's folder until the stream ends.
                    return engine.rest(out, incoming);
                }
            }
            Next::Changed => {
                let began = Instant::now();
                waits = engine.follow(Pace::Live, out, incoming)?;
                // A sandbox that changes all the time has half of a processor here, not all of it.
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
        .context("the kernel gave no randomness")?;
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

    /// For how long the sandbox has answered if this is what is said to the greeting.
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

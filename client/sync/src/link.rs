//! A files stream as blocking code sees it: frames out, answers in, each wait for one bounded.
//!
//! The engine reads and writes the disk all the time, so it runs on a thread of its own; here are
//! the two queues between it and the rest, and the errors that it ends with. What comes unasked (the
//! sandbox's news, changes in the folder, somebody who wants a barrier) is kept until it has time.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::sync::mpsc as blocking;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use towline_filesync::chunks::OFFERS_MAX;
use towline_filesync::packed::{Packer, Unpacker};
use towline_filesync::tree::Listing;
use towline_filesync::wire::{self, FilesKind, PAGE_ENTRIES_MAX, WireError};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{self, StreamError, StreamErrorCode};
use towline_streams::{Alarm, FrameReader, FrameWriter};

use super::live::Ask;

/// How long either side may be silent, or take nothing, before the stream counts as cut. A guest at
/// work on a long scan says so every two seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Frames that wait in each queue.
const QUEUE: usize = 4;

/// Bytes of news that wait; whoever has more to tell is asked for a list.
const NEWS_MAX: usize = 64 << 20;

/// What an item of the news takes at least, however short it is on the way.
const NEWS_ITEM: usize = 512;

/// What a program does with a file comes in several events: they are looked at together.
const TOGETHER: Duration = Duration::from_micros(500);

/// Longest wait for a file whose closing may be under way. One that takes longer goes when it is quiet.
const CLOSING_MAX: Duration = Duration::from_millis(100);

/// Why a barrier ended early.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The stream broke: a new one may succeed.
    #[error("the stream to the sandbox broke while {doing}")]
    Cut {
        /// What was being waited for.
        doing: &'static str,
        /// The stream's error, if it had one.
        #[source]
        source: Option<io::Error>,
    },
    /// The sandbox said no.
    #[error("the sandbox could not synchronise files: {message}")]
    Refused {
        /// For programs.
        code: StreamErrorCode,
        /// For people.
        message: String,
    },
    /// The sandbox sent what no guest agent sends.
    #[error("the sandbox broke the file protocol: {0}")]
    Protocol(String),
    /// The laptop's file system.
    #[error("could not {what}")]
    Local {
        /// What was tried.
        what: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// Another barrier holds the folder.
    #[error("another `tow` has synchronised this folder for more than {0:?}; it may hang")]
    Busy(Duration),
}

impl From<WireError> for SyncError {
    fn from(error: WireError) -> Self {
        Self::Protocol(error.to_string())
    }
}

impl SyncError {
    /// Whether a new stream may help.
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Cut { .. } => true,
            Self::Refused { code, .. } => {
                let passing = [
                    StreamErrorCode::Internal,
                    StreamErrorCode::Ticket,
                    StreamErrorCode::Limit,
                    StreamErrorCode::NotRunning,
                ];
                passing.contains(code)
            }
            Self::Protocol(_) | Self::Local { .. } | Self::Busy(_) => false,
        }
    }

    /// Whether the sandbox is said not to run: a node that was restarted says so until it has taken it over.
    pub(super) fn is_not_running(&self) -> bool {
        matches!(self, Self::Refused { code: StreamErrorCode::NotRunning, .. })
    }

    /// Wraps an error of the laptop's file system.
    pub(super) fn local(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Local { what, source }
    }
}

/// What the work waits for.
#[derive(Debug)]
pub(super) enum Input {
    /// The sandbox says something, or the stream broke.
    Frame(io::Result<Frame>),
    /// Something may have changed in the folder.
    Changed,
    /// Somebody wants a barrier.
    Ask(Ask),
    /// Nobody will ask for one any more.
    End,
}

/// What there is to do when no answer is waited for.
#[derive(Debug)]
pub(super) enum Next {
    /// A barrier.
    Ask(Ask),
    /// Either side may have changed.
    Changed,
    /// Nothing happened for as long as was said.
    Quiet,
    /// Nobody needs this any more.
    End,
}

/// The receiving half.
#[derive(Debug)]
pub(super) struct Receiver {
    handle: Handle,
    inputs: mpsc::Receiver<Input>,
    /// Leads to `inputs`, without keeping them open.
    changes: mpsc::WeakSender<Input>,
    alarm: Option<Alarm>,
    unpacker: Option<Unpacker>,
    /// What came while something else was waited for.
    asks: VecDeque<Ask>,
    /// With how many answers had come before.
    news: Vec<(u64, v1::FilesNews)>,
    answers: u64,
    news_bytes: usize,
    has_changed: bool,
    ends: bool,
    /// The node has a chunk store.
    has_store: bool,
    /// Who makes offers to it now, and how many of them it has answered.
    offering: Option<(blocking::SyncSender<v1::ChunksHave>, u64)>,
}

/// The sending half; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Sender {
    handle: Handle,
    frames: mpsc::Sender<Frame>,
    /// Held while a frame goes out: packed frames must stay in order.
    packer: Arc<Mutex<Option<Packer>>>,
}

impl Receiver {
    /// The next answer; an ERROR frame ends the work with what it says.
    pub(super) fn next(&mut self, doing: &'static str) -> Result<Frame, SyncError> {
        loop {
            let input = self.input(doing)?;
            if let Some(frame) = self.sort(input, doing)? {
                self.answers += 1;
                return Ok(frame);
            }
        }
    }

    /// Whatever comes next while something is waited for.
    fn input(&mut self, doing: &'static str) -> Result<Input, SyncError> {
        let next = async { tokio::time::timeout(SILENCE_MAX, self.inputs.recv()).await };
        match self.handle.block_on(next) {
            Ok(input) => input.ok_or(SyncError::Cut { doing, source: None }),
            Err(_) => {
                let text = format!("nothing came for {SILENCE_MAX:?}");
                let source = Some(io::Error::new(io::ErrorKind::TimedOut, text));
                Err(SyncError::Cut { doing, source })
            }
        }
    }

    /// Where the node's answers to offers come from now on, whenever this reads the stream; `None` where it
    /// has no chunk store.
    pub(super) fn begin_offers(&mut self) -> Option<blocking::Receiver<v1::ChunksHave>> {
        let (answer, answers) = self.has_store.then(|| blocking::sync_channel(OFFERS_MAX))?;
        self.offering = Some((answer, 0));
        Some(answers)
    }

    /// Reads until so many offers are answered. The sandbox has answered all that was sent before them.
    pub(super) fn until_answered(&mut self, offers: u64) -> Result<(), SyncError> {
        let doing = "asking its node";
        while self.offering.as_ref().is_some_and(|(_, answered)| *answered < offers) {
            let input = self.input(doing)?;
            if let Some(frame) = self.sort(input, doing)? {
                return Err(unasked(&frame));
            }
        }
        Ok(())
    }

    /// Whoever waits for another answer to an offer hears that none comes.
    pub(super) fn end_offers(&mut self) {
        self.offering = None;
    }

    fn pass_on_have(&mut self, frame: &Frame) -> Result<(), SyncError> {
        let offering = self.offering.as_mut().filter(|_| frame.body.len() <= PAGE_ENTRIES_MAX);
        let (answer, answered) = offering.ok_or_else(|| unasked(frame))?;
        *answered += 1;
        match answer.try_send(frame.decode().map_err(WireError::from)?) {
            Err(blocking::TrySendError::Full(_)) => Err(unasked(frame)),
            // Whoever has given up says why.
            Ok(()) | Err(blocking::TrySendError::Disconnected(_)) => Ok(()),
        }
    }

    /// The next frame as the message that must come.
    pub(super) fn expect<M: prost::Message + Default>(
        &mut self,
        kind: FilesKind,
        doing: &'static str,
    ) -> Result<M, SyncError> {
        let frame = self.next(doing)?;
        Ok(wire::expect(&frame, kind, doing)?)
    }

    /// Waits for something to do; `patience`: until it is called quiet.
    pub(super) fn wait(&mut self, patience: Option<Duration>) -> Result<Next, SyncError> {
        loop {
            if let Some(ask) = self.asks.pop_front() {
                return Ok(Next::Ask(ask));
            }
            if self.ends {
                return Ok(Next::End);
            }
            if std::mem::take(&mut self.has_changed) {
                return Ok(Next::Changed);
            }
            if !self.listen(patience)? {
                return Ok(Next::Quiet);
            }
        }
    }

    /// Does nothing for so long, or until somebody wants a barrier.
    pub(super) fn pause(&mut self, length: Duration) -> Result<(), SyncError> {
        let began = Instant::now();
        while self.asks.is_empty() && !self.ends {
            let left = length.saturating_sub(began.elapsed());
            if left.is_zero() || !self.listen(Some(left))? {
                break;
            }
        }
        Ok(())
    }

    /// Keeps what comes next while no answer is waited for; false when nothing came for so long.
    fn listen(&mut self, patience: Option<Duration>) -> Result<bool, SyncError> {
        let doing = "waiting for changes";
        let next = async {
            match patience {
                Some(patience) => tokio::time::timeout(patience, self.inputs.recv()).await,
                None => Ok(self.inputs.recv().await),
            }
        };
        let input = match self.handle.block_on(next) {
            Ok(Some(input)) => input,
            Ok(None) => return Err(SyncError::Cut { doing, source: None }),
            Err(_) => return Ok(false),
        };
        match self.sort(input, doing)? {
            None => Ok(true),
            Some(frame) => Err(unasked(&frame)),
        }
    }

    /// Keeps what is no answer for later.
    fn sort(&mut self, input: Input, doing: &'static str) -> Result<Option<Frame>, SyncError> {
        let mut frame = match input {
            Input::Frame(Ok(frame)) => frame,
            Input::Frame(Err(error)) => return Err(SyncError::Cut { doing, source: Some(error) }),
            Input::Changed => {
                self.has_changed = true;
                return Ok(None);
            }
            Input::Ask(ask) => {
                self.asks.push_back(ask);
                return Ok(None);
            }
            Input::End => {
                self.ends = true;
                return Ok(None);
            }
        };
        if frame.is(FrameKind::Error) {
            let error: StreamError = frame.decode().map_err(WireError::from)?;
            return Err(SyncError::Refused {
                code: error.code(),
                message: printable(&error.message),
            });
        }
        if frame.is(FrameKind::ChunksReady) {
            self.has_store = true;
            return Ok(None);
        }
        if frame.is(FrameKind::ChunksHave) {
            return self.pass_on_have(&frame).map(|()| None);
        }
        if wire::is(&frame, FilesKind::Packed) {
            let unpacker = match self.unpacker.take() {
                Some(unpacker) => unpacker,
                None => Unpacker::new().map_err(SyncError::local("expand what comes back"))?,
            };
            frame = self.unpacker.insert(unpacker).unpack(&frame)?;
        }
        if !wire::is(&frame, FilesKind::News) {
            return Ok(Some(frame));
        }
        let news: v1::FilesNews = wire::expect(&frame, FilesKind::News, "NEWS")?;
        let items = |entries: &v1::FilesEntries| {
            entries.changed.len() + entries.unlisted.len() + entries.contents.len()
        };
        let items = 1 + news.entries.as_ref().map_or(0, items);
        self.news_bytes += frame.body.len() + items * NEWS_ITEM;
        if self.news_bytes > NEWS_MAX {
            // On the next stream it is asked for a list.
            let source = Some(io::Error::other("it tells more than can be taken over"));
            return Err(SyncError::Cut { doing, source });
        }
        if news == v1::FilesNews::default() {
            // It is still at it.
            return Ok(None);
        }
        self.has_changed |= news.scanned.is_some();
        self.news.push((self.answers, news));
        Ok(None)
    }

    /// How many answers have come.
    pub(super) fn answers(&self) -> u64 {
        self.answers
    }

    /// What the sandbox has said unasked, as far as it has said it, each with how many answers had come
    /// before.
    pub(super) fn news(&mut self) -> Vec<(u64, v1::FilesNews)> {
        let is_last = |(_, news): &(u64, v1::FilesNews)| news.scanned.is_some();
        let whole = self.news.iter().rposition(is_last).map_or(0, |at| at + 1);
        if whole == self.news.len() {
            self.news_bytes = 0;
        }
        self.news.drain(..whole).collect()
    }

    /// Whether it has begun to say something that is not taken over yet.
    pub(super) fn has_news(&self) -> bool {
        !self.news.is_empty()
    }

    /// Listens to what the kernel tells of the folder, whose listing was just brought up to date.
    pub(super) fn watch(&mut self, here: &Listing) -> Result<(), SyncError> {
        if let Some(alarm) = &self.alarm {
            alarm.seen_to(Duration::ZERO);
            return Ok(());
        }
        let Some(descriptor) = here.descriptor() else { return Ok(()) };
        let changes = self.changes.clone();
        let _inside = self.handle.enter();
        let alarm = Alarm::new(descriptor, TOGETHER, move || {
            let changes = changes.upgrade();
            async move {
                if let Some(changes) = changes {
                    let _ = changes.send(Input::Changed).await;
                }
            }
        });
        self.alarm = Some(alarm.map_err(SyncError::local("watch the folder"))?);
        Ok(())
    }

    /// Says again soon that the folder may have changed, for a file that is open.
    pub(super) fn look_again(&self) {
        if let Some(alarm) = &self.alarm {
            alarm.ring_again(CLOSING_MAX);
        }
    }

    /// Whether nobody waits for a barrier.
    pub(super) fn is_unasked(&self) -> bool {
        self.asks.is_empty()
    }

    /// Puts a barrier back that could not be made on this stream.
    pub(super) fn put_back(&mut self, ask: Ask) {
        self.asks.push_front(ask);
    }

    /// The barriers that nobody has made.
    pub(super) fn into_asks(mut self) -> VecDeque<Ask> {
        self.inputs.close();
        while let Ok(input) = self.inputs.try_recv() {
            if let Input::Ask(ask) = input {
                self.asks.push_back(ask);
            }
        }
        self.asks
    }
}

impl Sender {
    /// Compresses frames from here on.
    pub(super) fn pack(&self, window_log: u32) -> io::Result<()> {
        let packer = Packer::new(window_log)?;
        *self.packer.lock().unwrap_or_else(PoisonError::into_inner) = Some(packer);
        Ok(())
    }

    /// Sends a message.
    pub(super) fn send(
        &self,
        kind: FilesKind,
        message: &impl prost::Message,
    ) -> Result<(), SyncError> {
        self.frame(wire::frame(kind, message))
    }

    /// Sends a frame.
    pub(super) fn frame(&self, frame: Frame) -> Result<(), SyncError> {
        let mut packer = self.packer.lock().unwrap_or_else(PoisonError::into_inner);
        let frame = match &mut *packer {
            Some(packer) => packer.pack(&frame).map_err(SyncError::local("compress a file"))?,
            None => frame,
        };
        self.as_it_is(frame)
    }

    /// Sends a frame that is not compressed for the sandbox.
    pub(super) fn as_it_is(&self, frame: Frame) -> Result<(), SyncError> {
        let doing = "sending to it";
        let send = async { tokio::time::timeout(SILENCE_MAX, self.frames.send(frame)).await };
        match self.handle.block_on(send) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(SyncError::Cut { doing, source: None }),
            Err(_) => Err(SyncError::Cut { doing, source: Some(io::ErrorKind::TimedOut.into()) }),
        }
    }
}

/// Runs blocking work over a stream, and moves its frames and what is asked of it until it is done.
pub(super) async fn with_stream<R, W, T>(
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
    asked: &mut mpsc::Receiver<Ask>,
    work: impl FnOnce(Sender, Receiver) -> T + Send + 'static,
) -> T
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
    T: Send + 'static,
{
    let handle = Handle::current();
    let (to_work, inputs) = mpsc::channel(QUEUE);
    let (outgoing, mut from_work) = mpsc::channel::<Frame>(QUEUE);
    let sender = Sender { handle: handle.clone(), frames: outgoing, packer: Arc::default() };
    let receiver = Receiver {
        handle,
        inputs,
        changes: to_work.downgrade(),
        alarm: None,
        unpacker: None,
        asks: VecDeque::new(),
        news: Vec::new(),
        answers: 0,
        news_bytes: 0,
        has_changed: false,
        ends: false,
        has_store: false,
        offering: None,
    };
    let work = tokio::task::spawn_blocking(move || work(sender, receiver));
    let feed = async {
        let mut may_ask = true;
        loop {
            // Both branches are cancel-safe.
            let input = tokio::select! {
                next = reader.next() => match next {
                    Ok(Some(frame)) => Input::Frame(Ok(frame)),
                    Ok(None) => break,
                    Err(error) => Input::Frame(Err(error)),
                },
                ask = asked.recv(), if may_ask => match ask {
                    Some(ask) => Input::Ask(ask),
                    None => {
                        may_ask = false;
                        Input::End
                    }
                },
            };
            let last = matches!(input, Input::Frame(Err(_)));
            if to_work.send(input).await.is_err() || last {
                break;
            }
        }
        drop(to_work);
        forever().await;
    };
    let drain = async {
        while let Some(frame) = from_work.recv().await {
            if writer.send(&frame).await.is_err() {
                break;
            }
        }
        drop(from_work);
        let _ = writer.finish().await;
        forever().await;
    };
    tokio::select! {
        () = feed => unreachable!("it waits for the work"),
        () = drain => unreachable!("it waits for the work"),
        done = work => match done {
            Ok(done) => done,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        },
    }
}

fn unasked(frame: &Frame) -> SyncError {
    SyncError::Protocol(format!("it sent a frame of kind {} that nobody asked for", frame.kind))
}

fn forever() -> impl Future<Output = ()> {
    std::future::pending()
}

/// What a guest says, without what a terminal would obey.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(500).map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

//! A blocking interface to a files stream, with a timeout on every wait for the peer.
//!
//! The engine does disk I/O constantly, so it runs on its own thread. This module has its two
//! queues and its errors. Unsolicited input (remote notifications, local changes, barrier requests)
//! is buffered until the engine is ready.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::mpsc as blocking;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use towline_filesync::chunks::OFFERS_MAX;
use towline_filesync::compression::{Compressor, Decompressor};
use towline_filesync::tree::Listing;
use towline_filesync::wire::{self, FilesKind, PAGE_ENTRIES_MAX, WireError};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{self, StreamError};
use towline_streams::{FrameReader, FrameWriter, ReadinessNotifier};

use crate::error::{SyncError, printable};
use crate::request::PendingRequest;

/// The stream counts as broken if a read or write stalls this long. During a long scan the guest
/// sends a keepalive every two seconds.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Capacity of each queue, in frames.
const QUEUE: usize = 4;

/// Size limit of buffered notifications. Above it, the stream is reopened and the guest is
/// rescanned.
const NOTIFICATION_BYTES_MAX: usize = 64 << 20;

/// Minimum memory cost of a notification item, regardless of its encoded size.
const NOTIFICATION_ITEM_BYTES: usize = 512;

/// Delay that coalesces the several events of one file operation.
const DEBOUNCE: Duration = Duration::from_micros(500);

/// Maximum wait for a file that may be closing. After that it syncs when the folder is idle.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// An input of the engine's thread.
#[derive(Debug)]
pub(crate) enum Input {
    /// A frame from the sandbox, or a stream error.
    Frame(io::Result<Frame>),
    /// Something may have changed in the folder.
    Changed,
    /// A barrier request.
    Request(PendingRequest),
    /// The request channel is closed.
    End,
}

/// The next event for an idle engine.
#[derive(Debug)]
pub(crate) enum Next {
    /// A barrier request.
    Request(PendingRequest),
    /// Either side may have changed.
    Changed,
    /// The timeout elapsed without an event.
    Idle,
    /// The session is no longer needed.
    End,
}

/// The receiving half.
#[derive(Debug)]
pub(crate) struct Receiver {
    handle: Handle,
    inputs: mpsc::Receiver<Input>,
    /// A sender for `inputs` that does not keep the channel open.
    changes: mpsc::WeakSender<Input>,
    alarm: Option<ReadinessNotifier>,
    decompressor: Option<Decompressor>,
    /// Barrier requests that arrived during another wait.
    requests: VecDeque<PendingRequest>,
    /// Buffered notifications, each with the number of responses that preceded it.
    notifications: Vec<(u64, v1::FilesNews)>,
    answers: u64,
    notification_bytes: usize,
    has_changed: bool,
    is_closed: bool,
    /// The node has a chunk store.
    has_store: bool,
    /// The channel to the current uploader, and the number of offers answered.
    offering: Option<(blocking::SyncSender<v1::ChunksHave>, u64)>,
}

/// The sending half; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Sender {
    handle: Handle,
    frames: mpsc::Sender<Frame>,
    /// The receiving half's queue.
    inputs: mpsc::WeakSender<Input>,
    /// Locked while a frame goes out, because packed frames must stay in order.
    compressor: Arc<Mutex<Option<Compressor>>>,
}

impl Receiver {
    /// Returns the next response. An ERROR frame becomes an error.
    pub(crate) fn next(&mut self, doing: &'static str) -> Result<Frame, SyncError> {
        loop {
            let input = self.input(doing)?;
            if let Some(frame) = self.dispatch(input, doing)? {
                self.answers += 1;
                return Ok(frame);
            }
        }
    }

    /// Waits for the next input, with a timeout.
    fn input(&mut self, doing: &'static str) -> Result<Input, SyncError> {
        let next = async { tokio::time::timeout(STREAM_TIMEOUT, self.inputs.recv()).await };
        match self.handle.block_on(next) {
            Ok(input) => input.ok_or(SyncError::Cut { doing, source: None }),
            Err(_) => {
                let text = format!("no data for {STREAM_TIMEOUT:?}");
                let source = Some(io::Error::new(io::ErrorKind::TimedOut, text));
                Err(SyncError::Cut { doing, source })
            }
        }
    }

    /// Returns a channel for the node's replies to offers, which is fed while this stream is read;
    /// `None` if the node has no chunk store.
    pub(crate) fn begin_offers(&mut self) -> Option<blocking::Receiver<v1::ChunksHave>> {
        if !self.has_store {
            return None;
        }
        let (answer, answers) = blocking::sync_channel(OFFERS_MAX);
        self.offering = Some((answer, 0));
        Some(answers)
    }

    /// Reads until this many offers are answered. The sandbox has already answered everything sent
    /// before them.
    pub(crate) fn until_answered(&mut self, offers: u64) -> Result<(), SyncError> {
        let doing = "querying the node's chunk store";
        while self.offering.as_ref().is_some_and(|(_, answered)| *answered < offers) {
            let input = self.input(doing)?;
            if let Some(frame) = self.dispatch(input, doing)? {
                return Err(unsolicited(&frame));
            }
        }
        Ok(())
    }

    /// Closes the channel of replies to offers.
    pub(crate) fn end_offers(&mut self) {
        self.offering = None;
    }

    fn forward_offer_reply(&mut self, frame: &Frame) -> Result<(), SyncError> {
        if frame.body.len() > PAGE_ENTRIES_MAX {
            return Err(unsolicited(frame));
        }
        let (answer, answered) = self.offering.as_mut().ok_or_else(|| unsolicited(frame))?;
        *answered += 1;
        match answer.try_send(frame.decode().map_err(WireError::from)?) {
            Err(blocking::TrySendError::Full(_)) => Err(unsolicited(frame)),
            // An uploader that has stopped reports its own error.
            Ok(()) | Err(blocking::TrySendError::Disconnected(_)) => Ok(()),
        }
    }

    /// Decodes the next response, which must be of this kind.
    pub(crate) fn expect<M: prost::Message + Default>(
        &mut self,
        kind: FilesKind,
        doing: &'static str,
    ) -> Result<M, SyncError> {
        let frame = self.next(doing)?;
        Ok(wire::expect(&frame, kind, doing)?)
    }

    /// Waits for the next event, or returns [`Next::Idle`] after `timeout`.
    pub(crate) fn wait(&mut self, timeout: Option<Duration>) -> Result<Next, SyncError> {
        loop {
            if let Some(request) = self.requests.pop_front() {
                return Ok(Next::Request(request));
            }
            if self.is_closed {
                return Ok(Next::End);
            }
            if std::mem::take(&mut self.has_changed) {
                return Ok(Next::Changed);
            }
            if !self.poll_input(timeout)? {
                return Ok(Next::Idle);
            }
        }
    }

    /// Sleeps for this long, or until a barrier is requested.
    pub(crate) fn pause(&mut self, length: Duration) -> Result<(), SyncError> {
        let began = Instant::now();
        while self.requests.is_empty() && !self.is_closed {
            let remaining = length.saturating_sub(began.elapsed());
            if remaining.is_zero() || !self.poll_input(Some(remaining))? {
                break;
            }
        }
        Ok(())
    }

    /// Buffers the next input while no response is expected. Returns false on timeout.
    fn poll_input(&mut self, timeout: Option<Duration>) -> Result<bool, SyncError> {
        let doing = "waiting for changes";
        let next = async {
            match timeout {
                Some(timeout) => tokio::time::timeout(timeout, self.inputs.recv()).await,
                None => Ok(self.inputs.recv().await),
            }
        };
        let input = match self.handle.block_on(next) {
            Ok(Some(input)) => input,
            Ok(None) => return Err(SyncError::Cut { doing, source: None }),
            Err(_) => return Ok(false),
        };
        match self.dispatch(input, doing)? {
            None => Ok(true),
            Some(frame) => Err(unsolicited(&frame)),
        }
    }

    /// Returns the input if it is a response, and otherwise buffers it.
    fn dispatch(&mut self, input: Input, doing: &'static str) -> Result<Option<Frame>, SyncError> {
        let mut frame = match input {
            Input::Frame(Ok(frame)) => frame,
            Input::Frame(Err(error)) => return Err(SyncError::Cut { doing, source: Some(error) }),
            Input::Changed => {
                self.has_changed = true;
                return Ok(None);
            }
            Input::Request(request) => {
                self.requests.push_back(request);
                return Ok(None);
            }
            Input::End => {
                self.is_closed = true;
                return Ok(None);
            }
        };

        // Errors and the frames of the node's chunk store do not count as responses.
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
            return self.forward_offer_reply(&frame).map(|()| None);
        }

        if wire::is(&frame, FilesKind::Packed) {
            let decompressor = match self.decompressor.take() {
                Some(decompressor) => decompressor,
                None => Decompressor::new().map_err(SyncError::local("decompress downloads"))?,
            };
            frame = self.decompressor.insert(decompressor).decompress(&frame)?;
        }
        if !wire::is(&frame, FilesKind::News) {
            return Ok(Some(frame));
        }

        // A notification is buffered until the engine asks for it. The guest is untrusted, so the buffer
        // is bounded.
        let notifications: v1::FilesNews = wire::expect(&frame, FilesKind::News, "NEWS")?;
        let items = 1 + notifications.entries.as_ref().map_or(0, |entries| {
            entries.changed.len() + entries.unlisted.len() + entries.contents.len()
        });
        self.notification_bytes += frame.body.len() + items * NOTIFICATION_ITEM_BYTES;
        if self.notification_bytes > NOTIFICATION_BYTES_MAX {
            // The next stream starts with a scan.
            let source = Some(io::Error::other("too many change notifications"));
            return Err(SyncError::Cut { doing, source });
        }

        if notifications == v1::FilesNews::default() {
            // A keepalive.
            return Ok(None);
        }
        self.has_changed |= notifications.scanned.is_some();
        self.notifications.push((self.answers, notifications));
        Ok(None)
    }

    /// Returns the number of responses received.
    pub(crate) fn answers(&self) -> u64 {
        self.answers
    }

    /// Takes the complete notification batches, each with the number of responses that preceded it.
    pub(crate) fn notifications(&mut self) -> Vec<(u64, v1::FilesNews)> {
        // A batch ends with the notification that has `scanned`.
        let last_end =
            self.notifications.iter().rposition(|(_, notification)| notification.scanned.is_some());
        let complete = last_end.map_or(0, |at| at + 1);
        if complete == self.notifications.len() {
            self.notification_bytes = 0;
        }
        self.notifications.drain(..complete).collect()
    }

    /// Returns whether any notification is still buffered.
    pub(crate) fn has_notifications(&self) -> bool {
        !self.notifications.is_empty()
    }

    /// Subscribes to the watcher of a freshly refreshed listing.
    pub(crate) fn watch(&mut self, local: &Listing) -> Result<(), SyncError> {
        if let Some(alarm) = &self.alarm {
            alarm.rearm(Duration::ZERO);
            return Ok(());
        }

        let Some(descriptor) = local.descriptor() else { return Ok(()) };
        let changes = self.changes.clone();
        let _runtime_guard = self.handle.enter();
        let alarm = ReadinessNotifier::new(descriptor, DEBOUNCE, move || {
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

    /// Returns a function with which another thread can start a round.
    pub(crate) fn waker(&self) -> impl FnOnce() + Send + use<> {
        let changes = self.changes.clone();
        let handle = self.handle.clone();
        move || {
            if let Some(changes) = changes.upgrade() {
                handle.spawn(async move { drop(changes.send(Input::Changed).await) });
            }
        }
    }

    /// Schedules another change event, to retry a file that is open.
    pub(crate) fn recheck_soon(&self) {
        if let Some(alarm) = &self.alarm {
            alarm.recheck(CLOSE_TIMEOUT);
        }
    }

    /// Returns whether no barrier request is pending.
    pub(crate) fn has_no_requests(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the oldest pending barrier request.
    pub(crate) fn first_request(&self) -> Option<&PendingRequest> {
        self.requests.front()
    }

    /// Requeues a request that could not be served on this stream.
    pub(crate) fn requeue(&mut self, request: PendingRequest) {
        self.requests.push_front(request);
    }

    /// Returns the requests that were not served.
    pub(crate) fn into_requests(mut self) -> VecDeque<PendingRequest> {
        self.inputs.close();
        while let Ok(input) = self.inputs.try_recv() {
            if let Input::Request(request) = input {
                self.requests.push_back(request);
            }
        }
        self.requests
    }
}

impl Sender {
    /// Fails the receiving half, which would otherwise wait for replies to frames that were not sent.
    pub(crate) fn abort(&self, error: io::Error) {
        if let Some(inputs) = self.inputs.upgrade() {
            self.handle.spawn(async move { drop(inputs.send(Input::Frame(Err(error))).await) });
        }
    }

    /// Enables compression for subsequent frames.
    pub(crate) fn compress(&self, window_log: u32) -> io::Result<()> {
        let compressor = Compressor::new(window_log)?;
        *self.compressor.lock() = Some(compressor);
        Ok(())
    }

    /// Sends a message.
    pub(crate) fn send(
        &self,
        kind: FilesKind,
        message: &impl prost::Message,
    ) -> Result<(), SyncError> {
        self.frame(wire::frame(kind, message))
    }

    /// Sends a frame.
    pub(crate) fn frame(&self, frame: Frame) -> Result<(), SyncError> {
        let mut compressor = self.compressor.lock();
        let frame = match &mut *compressor {
            Some(compressor) => {
                compressor.compress(&frame).map_err(SyncError::local("compress a file"))?
            }
            None => frame,
        };
        self.send_uncompressed(frame)
    }

    /// Sends a frame without compressing it.
    pub(crate) fn send_uncompressed(&self, frame: Frame) -> Result<(), SyncError> {
        let doing = "sending to it";
        let send = async { tokio::time::timeout(STREAM_TIMEOUT, self.frames.send(frame)).await };
        match self.handle.block_on(send) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(SyncError::Cut { doing, source: None }),
            Err(_) => Err(SyncError::Cut { doing, source: Some(io::ErrorKind::TimedOut.into()) }),
        }
    }
}

/// Runs blocking work on a stream, forwarding frames and barrier requests until the work returns.
pub(crate) async fn with_stream<R, W, T>(
    mut reader: FrameReader<R>,
    mut writer: FrameWriter<W>,
    request_rx: &mut mpsc::Receiver<PendingRequest>,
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
    let sender = Sender {
        handle: handle.clone(),
        frames: outgoing,
        inputs: to_work.downgrade(),
        compressor: Arc::default(),
    };
    let receiver = Receiver {
        handle,
        inputs,
        changes: to_work.downgrade(),
        alarm: None,
        decompressor: None,
        requests: VecDeque::new(),
        notifications: Vec::new(),
        answers: 0,
        notification_bytes: 0,
        has_changed: false,
        is_closed: false,
        has_store: false,
        offering: None,
    };

    let work = tokio::task::spawn_blocking(move || work(sender, receiver));

    // Each pump closes its channel when it ends, and then waits forever. Only the work ends the call.
    let feed = async {
        let mut takes_requests = true;
        loop {
            // Both branches are cancel-safe.
            let input = tokio::select! {
                next = reader.next() => match next {
                    Ok(Some(frame)) => Input::Frame(Ok(frame)),
                    Ok(None) => break,
                    Err(error) => Input::Frame(Err(error)),
                },
                request = request_rx.recv(), if takes_requests => match request {
                    Some(request) => Input::Request(request),
                    None => {
                        takes_requests = false;
                        Input::End
                    }
                },
            };
            let is_last = matches!(input, Input::Frame(Err(_)));
            if to_work.send(input).await.is_err() || is_last {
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
        () = feed => unreachable!("never completes"),
        () = drain => unreachable!("never completes"),
        result = work => match result {
            Ok(result) => result,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        },
    }
}

fn unsolicited(frame: &Frame) -> SyncError {
    SyncError::Protocol(format!("unsolicited frame of kind {}", frame.kind))
}

fn forever() -> impl Future<Output = ()> {
    std::future::pending()
}

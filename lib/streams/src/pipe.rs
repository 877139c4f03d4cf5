//! Async IO for one end of a durable connection: a local socket on one side and successive links on
//! the other. `towline_proto::durable` implements the protocol.
//!
//! [`Pipe::local`] serves the socket for the connection's lifetime, and [`Pipe::carry`] serves one
//! link. They share the state under a lock that is always released before an await, and notify each
//! other of changes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use towline_proto::durable::{Durable, DurableError, Outgoing, Write};
use towline_proto::frame::FrameKind;
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_proto::v1::StreamError;

use crate::{FrameReader, FrameWriter};

/// Timeout for writing the data that preceded a reset, since the local peer may never read again.
const RESET_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of initial reads that each yield to the link. Otherwise the start of a long response
/// would wait until a whole window had been read.
const YIELDING_READS: u32 = 16;

/// A memory budget shared by several pipes. While it is exceeded, all use small windows.
#[derive(Debug)]
pub struct MemoryBudget {
    used: AtomicUsize,
    max: usize,
}

/// The local socket of a pipe.
pub trait Socket: Send {
    /// Returns the read and write halves.
    fn halves(
        &mut self,
    ) -> (impl AsyncRead + Unpin + Send + '_, impl AsyncWrite + Unpin + Send + '_);
    /// Closes the socket abortively, if its type supports that.
    fn reset(self);
}

/// The reason why a pipe stopped using a link.
#[derive(Debug)]
pub enum DetachReason {
    /// Both directions ended and were acknowledged.
    Complete,
    /// One end reset the connection.
    Reset,
    /// The link failed. Resume the connection on another one.
    Cut,
    /// A newer link replaced this one.
    TakenOver,
    /// The peer sent an error.
    Refused(StreamError),
    /// The peer violated the protocol.
    Broken(DurableError),
}

/// A token for one link attached to a pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attachment(u64);

/// One end of a durable connection.
#[derive(Debug)]
pub struct Pipe {
    inner: Mutex<Inner>,
    changed: watch::Sender<()>,
    memory: Arc<MemoryBudget>,
}

#[derive(Debug, Default)]
struct Inner {
    state: Durable,
    attachment: u64,
    attached: bool,
    /// Whether all data that preceded the peer's reset has been written.
    reset_delivered: bool,
    local_ended: bool,
}

enum Next {
    Send(Outgoing),
    Detach(DetachReason),
}

impl MemoryBudget {
    /// Creates a budget of `max` bytes.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max })
    }

    /// Records that one pipe's buffers went from `before` to `after` bytes.
    fn count(&self, before: usize, after: usize) {
        match after.checked_sub(before) {
            Some(more) => self.used.fetch_add(more, Ordering::Relaxed),
            None => self.used.fetch_sub(before - after, Ordering::Relaxed),
        };
    }

    fn is_exceeded(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.max
    }
}

impl Pipe {
    /// Creates a connection that draws on `memory`.
    pub fn new(memory: &Arc<MemoryBudget>) -> Arc<Self> {
        let inner = Mutex::default();
        Arc::new(Self { inner, changed: watch::Sender::new(()), memory: Arc::clone(memory) })
    }

    /// Serves the local socket until the connection has ended.
    pub async fn local(&self, mut socket: impl Socket) {
        let was_reset = {
            let (read, write) = socket.halves();
            let copying = async { tokio::join!(self.read_all(read), self.write_all(write)) };
            let drain_timeout = async {
                self.until_true(|inner| inner.state.is_reset()).await;
                tokio::time::sleep(RESET_DRAIN_TIMEOUT).await;
            };

            // A reset also ends the copying, so the reset cases are checked first.
            tokio::select! {
                biased;
                () = self.until_true(Inner::is_ready_to_reset) => true,
                () = drain_timeout => true,
                _ = copying => false,
            }
        };

        if was_reset {
            socket.reset();
        }
        self.change(|inner| inner.local_ended = true);
    }

    async fn read_all(&self, mut from: impl AsyncRead + Unpin) {
        let mut buffer = BytesMut::new();
        let mut first_reads = 0..YIELDING_READS;
        loop {
            let room = self.until(|inner| Some(inner.state.room()).filter(|&room| room > 0)).await;
            let room = room.min(DATA_CHUNK_MAX);
            buffer.reserve(room);

            let read = (&mut from).take(room as u64).read_buf(&mut buffer).await;
            match read {
                Ok(0) => return self.change(|inner| inner.state.on_read_end()),
                Ok(_) => {
                    let bytes = buffer.split().freeze();
                    self.change(|inner| inner.state.on_read(bytes));
                    if first_reads.next().is_some() {
                        tokio::task::yield_now().await;
                    }
                }
                Err(_) => return self.change(|inner| inner.state.on_local_reset()),
            }
        }
    }

    async fn write_all(&self, mut to: impl AsyncWrite + Unpin) {
        loop {
            let wrote = match self.until(|inner| inner.state.next_write()).await {
                Write::Bytes(bytes) => match to.write(&bytes).await {
                    Ok(0) => Err(io::ErrorKind::WriteZero.into()),
                    Ok(len) => {
                        self.change(|inner| inner.state.written(len));
                        Ok(())
                    }
                    Err(error) => Err(error),
                },
                Write::End => {
                    // The local peer may already have disconnected.
                    let _ = to.shutdown().await;
                    return self.change(|inner| inner.state.end_written());
                }
                Write::Reset => return self.change(|inner| inner.reset_delivered = true),
            };

            if wrote.is_err() {
                return self.change(|inner| inner.state.on_local_reset());
            }
        }
    }

    /// Attaches a new link, replacing any previous one. Its peer has received everything before
    /// `peer_received`.
    pub fn attach(&self, peer_received: u64) -> Result<Attachment, DurableError> {
        self.change(|inner| {
            inner.state.attach(peer_received)?;
            inner.attachment += 1;
            inner.attached = true;
            Ok(Attachment(inner.attachment))
        })
    }

    /// Serves one link until it ends, and returns the reason.
    pub async fn carry<R, W>(
        &self,
        attachment: Attachment,
        reader: &mut FrameReader<R>,
        writer: &mut FrameWriter<W>,
    ) -> DetachReason
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let reason = tokio::select! {
            reason = self.receive(attachment, reader) => reason,
            reason = self.send(attachment, writer) => reason,
        };

        // A newer link may have attached in the meantime, and must stay attached.
        self.change(|inner| {
            if inner.attachment == attachment.0 {
                inner.state.detach();
                inner.attached = false;
            }
        });
        reason
    }

    async fn receive<R: AsyncRead + Unpin>(
        &self,
        attachment: Attachment,
        reader: &mut FrameReader<R>,
    ) -> DetachReason {
        loop {
            let Ok(Some(frame)) = reader.next().await else {
                return self
                    .change(|inner| inner.detach_reason(attachment).unwrap_or(DetachReason::Cut));
            };

            if frame.is(FrameKind::Error) {
                return DetachReason::Refused(frame.decode().unwrap_or_default());
            }

            let result = self.change(|inner| {
                if inner.attachment != attachment.0 {
                    return Err(DetachReason::TakenOver);
                }
                inner.state.on_frame(&frame).map_err(DetachReason::Broken)
            });
            if let Err(reason) = result {
                return reason;
            }
        }
    }

    async fn send<W: AsyncWrite + Unpin>(
        &self,
        attachment: Attachment,
        writer: &mut FrameWriter<W>,
    ) -> DetachReason {
        loop {
            let next = self.until(|inner| {
                if inner.attachment != attachment.0 {
                    return Some(Next::Detach(DetachReason::TakenOver));
                }
                // Send everything that is due before reporting that the connection has ended.
                let outgoing = inner.state.next_outgoing().map(Next::Send);
                outgoing.or_else(|| inner.detach_reason(attachment).map(Next::Detach))
            });

            let sent = match next.await {
                Next::Detach(reason) => return reason,
                Next::Send(Outgoing::Data(offset, bytes)) => {
                    writer.send_data(FrameKind::TcpData, offset, &bytes).await
                }
                Next::Send(outgoing) => writer.send(&outgoing.to_frame()).await,
            };
            if sent.is_err() {
                return DetachReason::Cut;
            }
        }
    }

    /// Returns the early data available to send with the open request.
    pub fn first(&self, max: usize) -> Bytes {
        self.change(|inner| inner.state.first(max))
    }

    /// Waits for further early data and its offset, to send right after the open request.
    /// Cancel-safe.
    pub async fn next_first(&self, max: usize) -> (u64, Bytes) {
        self.until(|inner| inner.state.next_first(max)).await
    }

    /// Accepts the early data of an open request.
    pub fn on_first(&self, bytes: Bytes) -> Result<(), DurableError> {
        self.change(|inner| inner.state.on_data(0, bytes))
    }

    /// Returns the offset received so far, which the peer needs in order to resume.
    pub fn received_offset(&self) -> u64 {
        self.lock().state.received_offset()
    }

    /// Returns whether all of the peer's data and its EOF were written to the local socket.
    pub fn is_in_ended(&self) -> bool {
        self.lock().state.is_in_ended()
    }

    /// Returns whether the local socket is finished.
    pub fn is_local_ended(&self) -> bool {
        self.lock().local_ended
    }

    /// Waits until the local socket fails.
    pub async fn locally_reset(&self) {
        self.until_true(|inner| inner.state.is_locally_reset()).await;
    }

    /// Returns whether a link is attached, and the number of links so far.
    pub fn attached(&self) -> (bool, u64) {
        let inner = self.lock();
        (inner.attached, inner.attachment)
    }

    /// Aborts the connection: resets the local socket and ends the current link.
    pub fn abandon(&self) {
        self.change(|inner| inner.state.abandon());
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Modifies the state and notifies the tasks that wait for it.
    fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let result = self.locked(change);
        self.changed.send_replace(());
        result
    }

    /// Modifies the state and updates the memory budget.
    fn locked<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = self.lock();
        let before = inner.state.held();
        inner.state.set_low_memory(self.memory.is_exceeded());
        let result = change(&mut inner);
        self.memory.count(before, inner.state.held());
        result
    }

    /// Waits until `condition` is true of the state. Cancel-safe.
    async fn until_true(&self, condition: impl Fn(&Inner) -> bool) {
        self.until(|inner| if condition(inner) { Some(()) } else { None }).await;
    }

    /// Waits until `check` returns a value for the state. Cancel-safe.
    async fn until<T>(&self, mut check: impl FnMut(&mut Inner) -> Option<T>) -> T {
        let mut changes = self.changed.subscribe();
        loop {
            if let Some(result) = self.locked(&mut check) {
                return result;
            }
            // This cannot fail, because `self` owns the sender.
            let _ = changes.changed().await;
        }
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.memory.count(self.lock().state.held(), 0);
    }
}

impl Inner {
    /// Returns whether the local socket can be reset now: it has failed, or it has received all data
    /// that preceded the peer's reset.
    fn is_ready_to_reset(&self) -> bool {
        self.reset_delivered || self.state.is_locally_reset()
    }

    /// Returns why the link of `attachment` is no longer needed, if that is so.
    fn detach_reason(&self, attachment: Attachment) -> Option<DetachReason> {
        if self.attachment != attachment.0 {
            Some(DetachReason::TakenOver)
        } else if self.state.is_complete() {
            Some(DetachReason::Complete)
        } else if self.state.is_reset() {
            Some(DetachReason::Reset)
        } else {
            None
        }
    }
}

impl Socket for TcpStream {
    fn halves(
        &mut self,
    ) -> (impl AsyncRead + Unpin + Send + '_, impl AsyncWrite + Unpin + Send + '_) {
        self.split()
    }

    fn reset(self) {
        // With a zero linger time, closing sends RST.
        let _ = self.set_zero_linger();
    }
}

impl Socket for UnixStream {
    fn halves(
        &mut self,
    ) -> (impl AsyncRead + Unpin + Send + '_, impl AsyncWrite + Unpin + Send + '_) {
        self.split()
    }

    fn reset(self) {}
}

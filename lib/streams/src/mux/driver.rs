//! The IO loops of host and guest: write batches of frames, read input and detect session starts.
//!
//! A guest's port reports EOF while no node is connected. The guest ignores that and waits for the
//! marker of a new session.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use towline_proto::backoff::Backoff;
use towline_proto::mux::End;
use towline_proto::mux::preamble::{
    Found, GuestScan, HostScan, Marker, Nonce, answer, pad_after, preamble,
};
use towline_proto::mux::terms::Terms;

use super::shared::Shared;
use super::{GuestSession, handles};

/// Size of a guest's write batch, which is the most that its port accepts.
const BATCH: usize = 32 << 10;
/// Size of a node's write batch: a stream's full send buffer and its frame headers. Each batch
/// wakes the guest.
const HOST_BATCH: usize = 4 * BATCH + 64;
/// Size of the read buffer. Many 4 KiB reads from a guest's port share one allocation.
const READ_BUFFER: usize = 128 << 10;
/// Minimum free space for a read.
const READ_SPACE_MIN: usize = 4 << 10;
/// Limit on consecutive reads before the next write.
const READS_PER_ROUND: usize = 16;
/// Backoff for polling the port while no node is connected.
const DISCONNECTED_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(80));

pub(super) async fn run_host<S>(
    io: S,
    shared: Arc<Shared>,
    markers: Vec<Marker>,
    nonce: Nonce,
    terms: Terms,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let _end = EndOnDrop(Arc::clone(&shared));
    let mut pipe = Pipe::new(io);
    pipe.out = BytesMut::from(&preamble(&markers, &nonce, terms)[..]);
    let mut scan = HostScan::new(&markers, &nonce);

    let result = poll_fn(|cx| {
        loop {
            if let Some(error) = shared.error() {
                return Poll::Ready(Err(error));
            }

            let wrote = pipe.poll_write(cx, |cx, out| {
                shared.transmit(cx, out, HOST_BATCH);
                pad_after(out, &markers);
            })?;
            let read = pipe.poll_read(cx, |bytes| match bytes {
                Some(bytes) => receive_from_guest(&shared, &mut scan, bytes),
                None => Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the guest link's socket was closed by the other side",
                )),
            })?;

            if !wrote && !read {
                return Poll::<io::Result<()>>::Pending;
            }
        }
    })
    .await;

    if let Err(error) = &result {
        shared.end(error.kind(), &error.to_string());
    }
    result
}

fn receive_from_guest(shared: &Shared, scan: &mut HostScan, bytes: Bytes) -> io::Result<()> {
    let had_terms = scan.terms().is_some();
    let bytes = scan.push(bytes).map_err(invalid)?;
    if !had_terms && let Some(terms) = scan.terms() {
        shared.agree(terms);
    }
    shared.receive(bytes).map_err(invalid)
}

pub(super) async fn run_guest<S>(
    io: S,
    ours: Terms,
    mut scan: GuestScan,
    marker: Arc<Mutex<Marker>>,
    sessions: mpsc::Sender<GuestSession>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut pipe = Pipe::new(io);
    let mut current: Option<(Arc<Shared>, EndOnDrop)> = None;
    let mut scanned = Vec::new();
    let mut pause: Option<Pin<Box<Sleep>>> = None;
    let mut backoff = DISCONNECTED_BACKOFF;

    poll_fn(|cx| {
        loop {
            let wrote = match &current {
                Some((shared, _)) => {
                    pipe.poll_write(cx, |cx, out| shared.transmit(cx, out, BATCH))?
                }
                None => false,
            };

            if let Some(wait) = &mut pause {
                ready!(wait.as_mut().poll(cx));
                pause = None;
            }

            let mut disconnected = false;
            let read = pipe.poll_read(cx, |bytes| {
                match bytes {
                    Some(bytes) => {
                        let current_marker = *marker.lock();
                        if current_marker != scan.marker() {
                            scan.set_marker(current_marker);
                        }
                        scan.push(bytes, &mut scanned);
                    }
                    None => disconnected = true,
                }
                Ok(())
            })?;

            // Handle the session starts and the payload in the order in which they arrived.
            for item in scanned.drain(..) {
                match item {
                    Found::Session(nonce, host) => {
                        // Fail the previous session's handles before the new one is announced.
                        current = None;
                        let answer = answer(&scan.marker(), &nonce, ours.answer_to(host));
                        match start_session(&sessions, ours, host) {
                            Some(session) => current = Some(session),
                            None => continue,
                        }
                        pipe.out = BytesMut::from(&answer[..]);
                    }
                    Found::Bytes(bytes) => {
                        let Some((shared, _)) = &current else { continue };
                        if let Err(error) = shared.receive(bytes) {
                            shared.end(io::ErrorKind::InvalidData, &error.to_string());
                            current = None;
                            scan.end_session();
                        }
                    }
                }
            }

            // A port without a node reports EOF at once, so the next read has to wait.
            if read {
                backoff.reset();
            }
            if disconnected {
                pause = Some(Box::pin(sleep(backoff.next_delay())));
            } else if !wrote && !read {
                return Poll::Pending;
            }
        }
    })
    .await
}

/// Creates a session and sends it to `sessions`. Returns `None` if that channel is full or closed.
fn start_session(
    sessions: &mpsc::Sender<GuestSession>,
    ours: Terms,
    host: Terms,
) -> Option<(Arc<Shared>, EndOnDrop)> {
    let shared = Arc::new(Shared::new(End::Guest, ours));
    shared.agree(host);
    let end = EndOnDrop(Arc::clone(&shared));
    let (handle, incoming) = handles(&shared);
    sessions.try_send(GuestSession { handle, incoming }).ok()?;
    Some((shared, end))
}

/// A guard that fails a session's handles when its driver is dropped.
struct EndOnDrop(Arc<Shared>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end(io::ErrorKind::ConnectionReset, "the guest link's session ended");
    }
}

/// The pipe with its write and read buffers.
struct Pipe<S> {
    io: S,
    out: BytesMut,
    input: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Pipe<S> {
    fn new(io: S) -> Self {
        Self { io, out: BytesMut::with_capacity(BATCH + 64), input: BytesMut::new() }
    }

    /// Writes until the pipe is full or `fill` adds nothing. Returns whether any bytes were
    /// written.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        mut fill: impl FnMut(&mut Context<'_>, &mut BytesMut),
    ) -> io::Result<bool> {
        let mut wrote = false;
        loop {
            if self.out.is_empty() {
                self.out.clear();
                fill(cx, &mut self.out);
                if self.out.is_empty() {
                    return Ok(wrote);
                }
            }

            match Pin::new(&mut self.io).poll_write(cx, &self.out) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(len)) => {
                    self.out.advance(len);
                    wrote = true;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => return Ok(wrote),
            }
        }
    }

    /// Reads a bounded amount of input and passes it to `on_input`, with `None` for EOF. Returns
    /// whether any bytes were read.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        mut on_input: impl FnMut(Option<Bytes>) -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut is_eof = false;
        let mut received = false;
        for _ in 0..READS_PER_ROUND {
            if self.input.capacity() - self.input.len() < READ_SPACE_MIN {
                if !self.input.is_empty() {
                    received = true;
                    on_input(Some(self.input.split().freeze()))?;
                }
                self.input.reserve(READ_BUFFER);
            }

            match poll_read_into(&mut self.io, cx, &mut self.input) {
                Poll::Ready(Ok(0)) => {
                    is_eof = true;
                    break;
                }
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => break,
            }
        }

        if !self.input.is_empty() {
            received = true;
            on_input(Some(self.input.split().freeze()))?;
        }
        if is_eof {
            on_input(None)?;
        }
        Ok(received)
    }
}

fn poll_read_into<S: AsyncRead + Unpin>(
    io: &mut S,
    cx: &mut Context<'_>,
    input: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    tokio_util::io::poll_read_buf(Pin::new(io), cx, input)
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// A pipe that yields this many bytes and then blocks.
    struct Once(usize);

    impl AsyncRead for Once {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            into: &mut tokio::io::ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let len = self.0.min(into.remaining());
            if len == 0 {
                return Poll::Pending;
            }
            into.put_slice(&vec![1; len]);
            self.0 -= len;
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for Once {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &[u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Input can produce output for which nothing else wakes the driver, so every read must be
    /// reported, including one flushed because the buffer was nearly full.
    #[test]
    fn every_read_is_reported_as_progress() {
        for bytes in (1..200).chain(READ_BUFFER - READ_SPACE_MIN..READ_BUFFER + READ_SPACE_MIN) {
            let mut pipe = Pipe::new(Once(bytes));
            let mut taken = 0;
            let mut cx = Context::from_waker(Waker::noop());
            let received = pipe.poll_read(&mut cx, |bytes| {
                taken += bytes.map_or(0, |bytes| bytes.len());
                Ok(())
            });
            assert_eq!((received.unwrap(), taken), (true, bytes));
            assert!(!pipe.poll_read(&mut cx, |_| unreachable!()).unwrap());
        }
    }
}

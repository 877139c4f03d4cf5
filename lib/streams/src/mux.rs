//! The guest link's multiplexer over async IO: stream handles, and a driver future for each end.
//!
//! The [`MuxDriver`] future owns the pipe. Handles share the sans-IO state under a lock that they
//! take only briefly, and wake the driver. When a session ends, by an error, EOF or a newer session,
//! all its handles fail.

mod driver;
mod half;
mod shared;

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use towline_proto::mux::preamble::{GuestScan, Marker, Nonce};
use towline_proto::mux::terms::Terms;
use towline_proto::mux::{End, Priority, WINDOW};

use driver::{run_guest, run_host};
use shared::Shared;

pub use half::{MuxRecv, MuxSend};

/// Constructors for the host's and the guest's driver.
#[derive(Debug)]
pub struct MuxDriver;

/// A handle for opening streams. Clones share the session.
#[derive(Debug, Clone)]
pub struct MuxHandle {
    shared: Arc<Shared>,
}

/// The streams opened by the peer.
#[derive(Debug)]
pub struct Incoming {
    shared: Arc<Shared>,
}

/// The guest's handles for one session.
#[derive(Debug)]
pub struct GuestSession {
    /// Opens streams to the node.
    pub handle: MuxHandle,
    /// The streams opened by the node.
    pub incoming: Incoming,
}

/// The successive sessions started by the node.
#[derive(Debug)]
pub struct GuestSessions {
    sessions: mpsc::Receiver<GuestSession>,
    marker: Arc<parking_lot::Mutex<Marker>>,
}

impl MuxDriver {
    /// Starts a session as the node.
    ///
    /// `markers` lists every marker that the guest may have or receive during the session, newest
    /// secret first (`[secret, Marker::BOOT]`). The guest delays a partial match of its marker,
    /// so a batch that was not padded for it would stall until the next one. `nonce` must be fresh
    /// and random.
    ///
    /// The returned future is the driver. It must be polled for any progress, and fails when the
    /// pipe closes.
    pub fn host<S>(
        io: S,
        markers: &[Marker],
        nonce: Nonce,
    ) -> (MuxHandle, Incoming, impl Future<Output = io::Result<()>> + Send + use<S>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        Self::host_with(io, markers, nonce, Terms::new(WINDOW))
    }

    /// Like [`MuxDriver::host`], with custom terms.
    pub fn host_with<S>(
        io: S,
        markers: &[Marker],
        nonce: Nonce,
        terms: Terms,
    ) -> (MuxHandle, Incoming, impl Future<Output = io::Result<()>> + Send + use<S>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        let shared = Arc::new(Shared::new(End::Host, terms));
        let (handle, incoming) = handles(&shared);
        (handle, incoming, run_host(io, shared, markers.to_vec(), nonce, terms))
    }

    /// Accepts sessions as the guest. A read of zero bytes is not treated as EOF, since the node
    /// may reconnect. The returned future is the driver, which ends only on an IO error.
    pub fn guest<S>(
        io: S,
        marker: Marker,
    ) -> (GuestSessions, impl Future<Output = io::Result<()>> + Send + use<S>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        Self::guest_with(io, marker, Terms::new(WINDOW))
    }

    /// Like [`MuxDriver::guest`], with custom terms.
    pub fn guest_with<S>(
        io: S,
        marker: Marker,
        terms: Terms,
    ) -> (GuestSessions, impl Future<Output = io::Result<()>> + Send + use<S>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        let (sender, sessions) = mpsc::channel(4);
        let shared_marker = Arc::new(parking_lot::Mutex::new(marker));
        let driver =
            run_guest(io, terms, GuestScan::new(marker), Arc::clone(&shared_marker), sender);
        (GuestSessions { sessions, marker: shared_marker }, driver)
    }
}

impl GuestSessions {
    /// Waits for the next session. By then all streams of the previous one have ended.
    pub async fn next(&mut self) -> Option<GuestSession> {
        self.sessions.recv().await
    }

    /// Replaces the marker for all later sessions (`GuestConfigure.resync_marker`).
    pub fn set_marker(&self, marker: Marker) {
        *self.marker.lock() = marker;
    }

    /// Returns a function that replaces the marker, for the handler of CONFIGURE.
    pub fn marker_setter(&self) -> impl Fn(Marker) + Send + Sync + 'static + use<> {
        let shared = Arc::clone(&self.marker);
        move |marker| {
            *shared.lock() = marker;
        }
    }
}

impl MuxHandle {
    /// Opens a stream. The peer sees it with the first transmission.
    pub fn open(&self, priority: Priority) -> io::Result<(MuxSend, MuxRecv)> {
        let id = self.shared.open(priority)?;
        Ok(half::pair(&self.shared, id))
    }

    /// Returns whether the session has ended.
    pub fn is_ended(&self) -> bool {
        self.shared.is_ended()
    }

    /// Waits until the session ends and returns the reason.
    pub async fn ended(&self) -> io::Error {
        std::future::poll_fn(|cx| self.shared.poll_ended(cx)).await
    }

    /// Ends the session locally. All streams and the driver fail.
    pub fn close(&self) {
        self.shared.end(io::ErrorKind::ConnectionAborted, "the guest link was closed");
    }
}

impl Incoming {
    /// Accepts the next stream, or returns `None` once the session has ended. Cancel-safe.
    pub async fn next(&mut self) -> Option<(MuxSend, MuxRecv)> {
        let id = std::future::poll_fn(|cx| self.shared.poll_accept(cx)).await?;
        Some(half::pair(&self.shared, id))
    }
}

fn handles(shared: &Arc<Shared>) -> (MuxHandle, Incoming) {
    (MuxHandle { shared: Arc::clone(shared) }, Incoming { shared: Arc::clone(shared) })
}

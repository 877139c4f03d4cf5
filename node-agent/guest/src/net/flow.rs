//! The state of one workload connection, shared between the packet loop and the connection's task.
//! The SYN is retained until the node responds, and then the connection is either opened or ignored.
//!
//! The lock is taken only for short synchronous steps.

use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::connection::{Aborted, Connection};
use super::network::Shared;
use super::packet::{FlowKey, Segment};

/// A workload that acknowledges nothing for this long is considered gone, for example because its
/// network namespace was removed.
const ACK_TIMEOUT: Duration = Duration::from_secs(600);

/// One connection.
#[derive(Debug)]
pub(super) struct TcpFlow {
    state: Mutex<State>,
    /// Wakes the timer task when a deadline moves earlier.
    earlier: Notify,
    /// Signals that the workload has reset the connection.
    reset: Notify,
    buffer: usize,
}

/// Opening -> Open or Silent. A flow ends by being removed from the table.
#[derive(Debug)]
enum State {
    /// Contains the latest SYN.
    Opening(Vec<u8>),
    Open(Box<Open>),
    Silent,
}

#[derive(Debug)]
struct Open {
    connection: Connection,
    /// The timer task's next wake-up, as time since the network started.
    armed: Option<Duration>,
}

impl TcpFlow {
    /// Creates a flow for this SYN, with `buffer` bytes per direction.
    pub(super) fn opening(packet: &[u8], buffer: usize) -> Self {
        Self {
            state: Mutex::new(State::Opening(packet.to_vec())),
            earlier: Notify::new(),
            reset: Notify::new(),
            buffer,
        }
    }

    /// Handles a packet from the workload.
    pub(super) fn receive(&self, mut shared: &Shared, segment: &Segment, bytes: &[u8]) {
        let mut state = self.state.lock();
        match &mut *state {
            // A retransmitted SYN, possibly from a new socket.
            State::Opening(packet) if segment.opens => {
                packet.clear();
                packet.extend_from_slice(bytes);
            }
            State::Opening(_) | State::Silent => {}
            State::Open(open) => {
                open.connection.receive(bytes, shared.now(), &mut shared);
                if segment.resets && open.connection.is_closed() {
                    self.reset.notify_one();
                }
                self.arm(open, shared);
            }
        }
    }

    /// Answers the SYN after the node has connected.
    pub(super) fn accept(&self, mut shared: &Shared, key: &FlowKey) {
        let mut state = self.state.lock();
        if let State::Opening(packet) = &*state {
            let mut seed = [0; 8];
            // The kernel's generator was seeded during configuration.
            let _ = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty());
            let connection = Connection::accept(
                key,
                packet,
                u64::from_ne_bytes(seed),
                self.buffer,
                shared.now(),
                &mut shared,
            );
            *state = State::Open(Box::new(Open { connection, armed: None }));
        }
    }

    /// Ignores all further packets.
    pub(super) fn silence(&self) {
        *self.state.lock() = State::Silent;
    }

    /// Takes the retained SYN, if the flow is still opening.
    pub(super) fn waiting(&self) -> Option<Vec<u8>> {
        match &mut *self.state.lock() {
            State::Opening(packet) => Some(std::mem::take(packet)),
            State::Open(_) | State::Silent => None,
        }
    }

    /// Waits until the workload has reset the connection.
    pub(super) async fn was_reset(&self) {
        self.reset.notified().await;
    }

    /// Like [`Connection::poll_receive`], and sends the window update.
    pub(super) fn poll_receive(
        &self,
        shared: &Shared,
        cx: &mut Context<'_>,
        take: impl FnMut(&mut Context<'_>, &[u8]) -> Poll<usize>,
    ) -> Poll<Result<usize, Aborted>> {
        self.step(shared, |connection| connection.poll_receive(cx, take))
    }

    /// Like [`Connection::poll_send`], and sends the data.
    pub(super) fn poll_send(
        &self,
        shared: &Shared,
        cx: &mut Context<'_>,
        fill: impl FnMut(&mut Context<'_>, &mut [u8]) -> Poll<usize>,
    ) -> Poll<Result<usize, Aborted>> {
        self.step(shared, |connection| connection.poll_send(cx, fill))
    }

    /// Closes the sending half.
    pub(super) fn finish(&self, mut shared: &Shared) {
        if let State::Open(open) = &mut *self.state.lock() {
            open.connection.finish();
            open.connection.poll(shared.now(), &mut shared);
            self.arm(open, shared);
        }
    }

    /// Waits until the connection is closed.
    pub(super) fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut *self.state.lock() {
            State::Open(open) => open.connection.poll_closed(cx),
            State::Opening(_) | State::Silent => Poll::Ready(()),
        }
    }

    /// Resets the connection unless it is already closed.
    pub(super) fn abort(&self, mut shared: &Shared) {
        if let State::Open(open) = &mut *self.state.lock()
            && !open.connection.is_closed()
        {
            open.connection.abort();
            open.connection.poll(shared.now(), &mut shared);
        }
    }

    /// Runs the connection's timers. Returns if the workload is unresponsive for too long.
    pub(super) async fn run_timers(&self, shared: &Shared) {
        loop {
            let Some(due) = self.tick(shared) else { return };
            match due {
                Some(due) => tokio::select! {
                    () = tokio::time::sleep(due) => {}
                    () = self.earlier.notified() => {}
                },
                None => self.earlier.notified().await,
            }
        }
    }

    /// Sends due segments and returns the time until the next timer. Returns `None` if the workload
    /// is unresponsive.
    fn tick(&self, mut shared: &Shared) -> Option<Option<Duration>> {
        let mut state = self.state.lock();
        let State::Open(open) = &mut *state else { return Some(None) };
        let now = shared.now();
        open.connection.poll(now, &mut shared);
        if open.connection.unacked_for(now) > ACK_TIMEOUT {
            return None;
        }

        let due = open.connection.due(now);
        open.armed = due.map(|due| now + due);
        Some(due)
    }

    fn step(
        &self,
        mut shared: &Shared,
        step: impl FnOnce(&mut Connection) -> Poll<Result<usize, Aborted>>,
    ) -> Poll<Result<usize, Aborted>> {
        let mut state = self.state.lock();
        let State::Open(open) = &mut *state else { return Poll::Ready(Err(Aborted)) };
        let result = step(&mut open.connection);
        if matches!(result, Poll::Ready(Ok(len)) if len > 0) {
            open.connection.poll(shared.now(), &mut shared);
            self.arm(open, shared);
        }
        result
    }

    /// Wakes the timer task if the next deadline is earlier than its wake-up.
    fn arm(&self, open: &mut Open, shared: &Shared) {
        let now = shared.now();
        if let Some(due) = open.connection.due(now).map(|due| now + due)
            && open.armed.is_none_or(|armed| due < armed)
        {
            open.armed = Some(due);
            self.earlier.notify_one();
        }
    }
}

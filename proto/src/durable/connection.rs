//! The state machine of one forwarded connection, between frames and a local socket. Both ends use
//! it; opening and accepting the connection is left to the caller.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};

use super::{DurableError, Inbound, Outbound};
use crate::frame::{Frame, FrameKind};
use crate::limits::{DATA_CHUNK_MAX, TCP_FIRST_WINDOW, TCP_LOW_MEMORY_WINDOW, TCP_WINDOW};

/// Small received chunks are coalesced up to this length.
const COALESCE_MAX: usize = 4 << 10;
/// Size of the first data frame. Each later one is as long as all before it together. A frame is
/// forwarded only when complete, so small early frames keep the time to first byte low.
const FIRST_FRAME_LEN: usize = 1 << 10;

/// The next frame to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outgoing {
    /// TCP_DATA: an offset and its bytes, not copied.
    Data(u64, Bytes),
    /// TCP_EOF.
    End(u64),
    /// TCP_ACK: bytes before `offset` were delivered, and bytes before `limit` may be sent.
    Ack {
        /// The offset after the delivered bytes, plus one if EOF was delivered.
        offset: u64,
        /// The flow control limit.
        limit: u64,
    },
    /// TCP_RESET.
    Reset,
}

impl Outgoing {
    /// Encodes this as a frame. That copies `Data`, which is better sent directly.
    pub fn to_frame(&self) -> Frame {
        match self {
            Self::Data(offset, bytes) => Frame::data(FrameKind::TcpData, *offset, bytes),
            Self::End(offset) => Frame::data(FrameKind::TcpEof, *offset, &[]),
            Self::Ack { offset, limit } => {
                Frame::data(FrameKind::TcpAck, *offset, &limit.to_le_bytes())
            }
            Self::Reset => Frame::raw(FrameKind::TcpReset, Bytes::new()),
        }
    }
}

/// The next operation on the local socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Write these bytes. They stay queued until [`Durable::written`].
    Bytes(Bytes),
    /// Shut down the write side, then call [`Durable::end_written`].
    End,
    /// Reset the socket, because the peer reset the connection.
    Reset,
}

/// One end of a durable connection.
#[derive(Debug)]
pub struct Durable {
    live: bool,
    low_memory: bool,
    out: Outbound,
    /// The flow control limit granted by the peer.
    limit: u64,
    out_end_acked: bool,
    inbound: Inbound,
    queue: VecDeque<Bytes>,
    in_end: Option<u64>,
    in_end_written: bool,
    /// The flow control limit granted to the peer.
    granted: u64,
    /// The last acknowledged offset, counting EOF, and whether an ACK must be resent because the
    /// previous one may have been lost with its link.
    acked_offset: u64,
    ack_now: bool,
    local_reset: bool,
    reset_sent: bool,
    peer_reset: bool,
}

impl Default for Durable {
    fn default() -> Self {
        Self {
            live: false,
            low_memory: false,
            out: Outbound::default(),
            limit: TCP_FIRST_WINDOW as u64,
            out_end_acked: false,
            inbound: Inbound::default(),
            queue: VecDeque::new(),
            in_end: None,
            in_end_written: false,
            granted: TCP_FIRST_WINDOW as u64,
            acked_offset: 0,
            ack_now: false,
            local_reset: false,
            reset_sent: false,
            peer_reset: false,
        }
    }
}

impl Durable {
    /// Resumes on a new link, whose peer has received everything before `peer_received`.
    pub fn attach(&mut self, peer_received: u64) -> Result<(), DurableError> {
        if self.out.is_finished() && peer_received == self.out.end() + 1 {
            // The peer has our EOF too, which counts as one offset, so do not send it again.
            self.out.resume_at(self.out.end())?;
            self.out.next_end();
            self.out_end_acked = true;
        } else {
            self.out.resume_at(peer_received)?;
        }

        self.live = true;
        // An earlier acknowledgement may have been lost with the previous link, so repeat it.
        self.ack_now = self.delivered_offset() > 0 || self.granted > TCP_FIRST_WINDOW as u64;
        Ok(())
    }

    /// Stops sending until the next [`Self::attach`].
    pub fn detach(&mut self) {
        self.live = false;
    }

    /// Returns the offset received so far, which the peer needs in order to resume.
    pub fn received_offset(&self) -> u64 {
        self.inbound.received() + u64::from(self.in_end.is_some())
    }

    /// Enables or disables the smaller read and receive windows for memory pressure.
    pub fn set_low_memory(&mut self, low_memory: bool) {
        self.low_memory = low_memory;
    }

    /// Returns the number of buffered bytes in both directions.
    pub fn held(&self) -> usize {
        self.out.held() + self.queued()
    }

    /// Handles a frame from the peer. Unknown kinds are ignored for forward compatibility.
    pub fn on_frame(&mut self, frame: &Frame) -> Result<(), DurableError> {
        if frame.is(FrameKind::TcpReset) {
            self.peer_reset = true;
            return Ok(());
        }
        let kinds = [FrameKind::TcpData, FrameKind::TcpEof, FrameKind::TcpAck];
        if !kinds.into_iter().any(|kind| frame.is(kind)) {
            return Ok(());
        }

        let (offset, mut rest) =
            frame.split_data().map_err(|_| DurableError::Malformed(frame.kind))?;
        if frame.is(FrameKind::TcpData) {
            self.on_data(offset, rest)
        } else if frame.is(FrameKind::TcpEof) {
            self.on_end(offset)
        } else if rest.len() >= 8 {
            self.on_ack(offset, rest.get_u64_le());
            Ok(())
        } else {
            Err(DurableError::Malformed(frame.kind))
        }
    }

    /// Handles received data, including the early data in the open request.
    pub fn on_data(&mut self, offset: u64, bytes: Bytes) -> Result<(), DurableError> {
        let end = offset.saturating_add(bytes.len() as u64);
        if self.in_end.is_some_and(|in_end| end > in_end) {
            return Err(DurableError::AfterEnd);
        }

        let window = self.granted - self.inbound.consumed();
        if let Some(fresh) = self.inbound.take(offset, bytes, window)? {
            if self.local_reset || self.peer_reset {
                // No socket will take these bytes, so discard them.
                self.inbound.consume(fresh.len());
            } else {
                self.enqueue(&fresh);
            }
        }
        Ok(())
    }

    /// Queues a copy of `bytes`. A small slice would otherwise pin its whole receive buffer.
    fn enqueue(&mut self, bytes: &Bytes) {
        match self.queue.back_mut() {
            Some(last) if last.len() + bytes.len() <= COALESCE_MAX => {
                *last = [&last[..], &bytes[..]].concat().into();
            }
            _ => self.queue.push_back(Bytes::copy_from_slice(bytes)),
        }
    }

    fn on_end(&mut self, offset: u64) -> Result<(), DurableError> {
        let received = self.inbound.received();
        if offset > received {
            return Err(DurableError::Gap { expected: received, got: offset });
        }
        if offset < received || self.in_end.is_some_and(|end| end != offset) {
            return Err(DurableError::AfterEnd);
        }
        self.in_end = Some(offset);
        Ok(())
    }

    fn on_ack(&mut self, offset: u64, limit: u64) {
        self.out.acknowledge(offset);
        // Accept an acknowledgement of EOF only if all data was sent.
        if self.out.is_finished() && offset > self.out.end() && self.out.held() == 0 {
            self.out_end_acked = true;
        }
        self.limit = self.limit.max(limit);
    }

    /// Returns how many bytes may be read from the local socket.
    pub fn room(&self) -> usize {
        if self.out.is_finished() || self.local_reset || self.peer_reset {
            return 0;
        }
        let bound = if self.low_memory { TCP_LOW_MEMORY_WINDOW } else { TCP_WINDOW };
        bound.saturating_sub(self.out.held())
    }

    /// Handles bytes read from the local socket.
    pub fn on_read(&mut self, bytes: Bytes) {
        self.out.push(bytes);
    }

    /// Handles EOF on the local socket.
    pub fn on_read_end(&mut self) {
        self.out.finish();
    }

    /// Handles an error on the local socket. The peer is reset after the data already read.
    pub fn on_local_reset(&mut self) {
        self.local_reset = true;
        self.drop_queue();
    }

    /// Returns the next operation on the local socket.
    pub fn next_write(&self) -> Option<Write> {
        match self.queue.front() {
            _ if self.local_reset => None,
            Some(bytes) => Some(Write::Bytes(bytes.clone())),
            None if self.peer_reset => Some(Write::Reset),
            None if self.in_end.is_some() && !self.in_end_written => Some(Write::End),
            None => None,
        }
    }

    /// Records that the local socket accepted `bytes` bytes.
    pub fn written(&mut self, bytes: usize) {
        let mut remaining = bytes;
        while remaining > 0
            && let Some(front) = self.queue.front_mut()
        {
            let len = remaining.min(front.len());
            front.advance(len);
            remaining -= len;
            if front.is_empty() {
                self.queue.pop_front();
            }
        }
        self.inbound.consume(bytes - remaining);
    }

    /// Records that the local socket's write side was shut down.
    pub fn end_written(&mut self) {
        self.in_end_written = true;
    }

    /// Returns early data to send with the open request. It is resent unless acknowledged.
    pub fn first(&mut self, max: usize) -> Bytes {
        // Each open attempt restarts at zero: nothing is acknowledged before TCP_CONNECTED.
        if self.out.resume_at(0).is_err() {
            return Bytes::new();
        }
        self.out.next(self.limit, max).map_or_else(Bytes::new, |(_, bytes)| bytes)
    }

    /// Returns further early data and its offset, to send right after the open request. It is also
    /// resent unless acknowledged.
    pub fn next_first(&mut self, max: usize) -> Option<(u64, Bytes)> {
        self.out.next(self.limit, max)
    }

    /// Returns whether [`Self::next_outgoing`] has a frame.
    pub fn wants_to_send(&self) -> bool {
        self.live
            && !self.reset_sent
            && (self.ack_due() || self.reset_due() || self.out.wants_to_send(self.limit))
    }

    /// Takes the next frame to send. Acknowledgements come first, and a reset after all data.
    pub fn next_outgoing(&mut self) -> Option<Outgoing> {
        if !self.live || self.reset_sent {
            return None;
        }
        if self.ack_due() {
            return Some(self.ack());
        }

        let sent = usize::try_from(self.out.sent).unwrap_or(usize::MAX);
        let max = sent.clamp(FIRST_FRAME_LEN, DATA_CHUNK_MAX);
        if let Some((offset, bytes)) = self.out.next(self.limit, max) {
            return Some(Outgoing::Data(offset, bytes));
        }

        if self.reset_due() {
            self.reset_sent = true;
            return Some(Outgoing::Reset);
        }
        self.out.next_end().map(Outgoing::End)
    }

    /// Returns whether a reset is due. A server that closes with unread input resets its
    /// connection, but its earlier output must still be delivered, even if flow control delays it.
    fn reset_due(&self) -> bool {
        self.local_reset && !self.out.has_unsent()
    }

    /// Returns whether both directions have ended and been acknowledged.
    pub fn is_complete(&self) -> bool {
        self.out_end_acked && self.in_end_written && self.acked_offset == self.delivered_offset()
    }

    /// Returns whether all of the peer's data and its EOF have been delivered.
    pub fn is_in_ended(&self) -> bool {
        self.in_end_written
    }

    /// Returns whether the peer reset the connection or a local reset has been sent.
    pub fn is_reset(&self) -> bool {
        self.peer_reset || self.reset_sent
    }

    /// Returns whether the local socket failed.
    pub fn is_locally_reset(&self) -> bool {
        self.local_reset
    }

    /// Aborts the connection, so that the local socket is reset.
    pub fn abandon(&mut self) {
        self.peer_reset = true;
        self.drop_queue();
    }

    fn drop_queue(&mut self) {
        self.inbound.consume(self.queued());
        self.queue.clear();
    }

    fn queued(&self) -> usize {
        usize::try_from(self.inbound.received() - self.inbound.consumed()).unwrap_or(usize::MAX)
    }

    /// Returns the offset after the delivered bytes, counting EOF.
    fn delivered_offset(&self) -> u64 {
        self.inbound.consumed() + u64::from(self.in_end_written)
    }

    fn window(&self) -> u64 {
        let window = if self.low_memory { TCP_LOW_MEMORY_WINDOW } else { TCP_WINDOW };
        window as u64
    }

    fn ack_due(&self) -> bool {
        let step = self.window() / 4;
        // A sender under memory pressure has a small buffer and waits for this ACK.
        let small = TCP_LOW_MEMORY_WINDOW as u64 / 4;
        let window_growth = (self.inbound.consumed() + self.window()).saturating_sub(self.granted);

        self.ack_now
            || (self.in_end_written && self.acked_offset != self.delivered_offset())
            || self.inbound.unacknowledged() >= step
            || (self.inbound.is_drained() && self.inbound.unacknowledged() >= small)
            // Grow the initial window early, as it is too small for a long stream.
            || (window_growth >= step && self.inbound.unacknowledged() > 0)
    }

    fn ack(&mut self) -> Outgoing {
        self.ack_now = false;
        self.inbound.acknowledge();
        self.granted = self.granted.max(self.inbound.consumed() + self.window());
        self.acked_offset = self.delivered_offset();
        Outgoing::Ack { offset: self.acked_offset, limit: self.granted }
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;

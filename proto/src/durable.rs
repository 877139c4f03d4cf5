//! Sans-IO state of a durable stream, which survives the loss of its link: a resend buffer of
//! unacknowledged bytes, offsets and flow control.
//!
//! [`Outbound`] and [`Inbound`] are one direction each. [`Durable`] combines them into a forwarded
//! connection, and is the same on the client and in the guest:
//!
//! ```text
//! attach --> live --TCP_DATA, TCP_EOF, TCP_ACK--> complete     (both EOFs are acknowledged)
//!   ^          |---- TCP_RESET ------------------> reset
//!   +- detach -+                                               (link lost; resume by offset)
//! ```
//! Invariant: `acked <= sent <= end` on the sending side, and offsets only grow. EOF takes one offset
//! after the last byte, like TCP's FIN, so that it can be acknowledged. A sender never exceeds the
//! receiver's limit, which bounds the memory that a hostile peer can consume.

mod connection;

use std::collections::VecDeque;

use bytes::Bytes;

pub use connection::{Durable, Outgoing, Write};

/// A protocol violation by the peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurableError {
    /// Data starts beyond the end of the data received so far.
    #[error("the stream went from byte {expected} to byte {got}: {} bytes are missing", got - expected)]
    Gap {
        /// The expected offset.
        expected: u64,
        /// The received offset.
        got: u64,
    },
    /// Data exceeds the flow control limit.
    #[error("the peer exceeded the flow control limit")]
    Window,
    /// An offset lies outside the resend buffer.
    #[error("offset {wanted} was requested, but only {from} to {to} is buffered")]
    Gone {
        /// The requested offset.
        wanted: u64,
        /// The offset of the first buffered byte.
        from: u64,
        /// The offset after the last buffered byte.
        to: u64,
    },
    /// Data after EOF, or a second EOF at another offset.
    #[error("data after the end of the stream")]
    AfterEnd,
    /// A frame's body does not match its kind.
    #[error("a frame of kind {0} is malformed")]
    Malformed(u8),
}

/// The resend buffer of one direction: all bytes from the first unacknowledged one.
#[derive(Debug, Default)]
pub struct Outbound {
    chunks: VecDeque<Bytes>,
    /// Offset of the first buffered byte.
    acked: u64,
    sent: u64,
    end: u64,
    finished: bool,
    end_sent: bool,
}

impl Outbound {
    /// Starts the stream at `offset`. The bytes before it came from a previous sender.
    pub fn begin_at(&mut self, offset: u64) {
        self.acked = offset;
        self.sent = offset;
        self.end += offset;
    }

    /// Appends bytes.
    pub fn push(&mut self, bytes: Bytes) {
        self.end += bytes.len() as u64;
        if !bytes.is_empty() {
            self.chunks.push_back(bytes);
        }
    }

    /// Marks the end of the stream.
    pub fn finish(&mut self) {
        self.finished = true;
    }

    /// Returns whether the end of the stream has been marked.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Returns the offset of the next byte to send.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns the offset after the last byte.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of buffered bytes.
    pub fn held(&self) -> usize {
        usize::try_from(self.end - self.acked).unwrap_or(usize::MAX)
    }

    /// Discards the bytes before `offset`, which is clamped to the bytes sent.
    pub fn acknowledge(&mut self, offset: u64) {
        self.discard_before(offset.clamp(self.acked, self.sent));
    }

    /// Resumes sending at `offset`, on a new link.
    pub fn resume_at(&mut self, offset: u64) -> Result<(), DurableError> {
        if !(self.acked..=self.end).contains(&offset) {
            return Err(DurableError::Gone { wanted: offset, from: self.acked, to: self.end });
        }

        self.discard_before(offset);
        self.sent = offset;
        self.end_sent = false;
        Ok(())
    }

    /// Returns whether there are unsent bytes below `limit`, or an unsent EOF.
    pub fn wants_to_send(&self, limit: u64) -> bool {
        self.sent < self.end.min(limit)
            || (self.finished && !self.end_sent && self.sent == self.end)
    }

    /// Returns whether there are unsent bytes, regardless of flow control.
    pub fn has_unsent(&self) -> bool {
        self.sent < self.end
    }

    /// Takes the next bytes to send and their offset: at most `max`, and all below `limit`.
    pub fn next(&mut self, limit: u64, max: usize) -> Option<(u64, Bytes)> {
        let allowed = usize::try_from(limit.saturating_sub(self.sent)).unwrap_or(usize::MAX);
        let max = max.min(allowed);
        if max == 0 {
            return None;
        }

        // The buffer starts at `acked`, so skip the bytes that are sent but not yet acknowledged.
        let mut skip = self.sent - self.acked;
        for chunk in &self.chunks {
            let len = chunk.len() as u64;
            if skip < len {
                let rest = chunk.slice(usize::try_from(skip).ok()?..);
                let piece = rest.slice(..rest.len().min(max));
                let offset = self.sent;
                self.sent += piece.len() as u64;
                return Some((offset, piece));
            }
            skip -= len;
        }
        None
    }

    /// Takes the EOF offset, once all data is sent and the EOF is not.
    pub fn next_end(&mut self) -> Option<u64> {
        if !self.finished || self.end_sent || self.sent != self.end {
            return None;
        }
        self.end_sent = true;
        Some(self.end)
    }

    fn discard_before(&mut self, offset: u64) {
        let mut to_discard = offset.saturating_sub(self.acked);
        while let Some(front) = self.chunks.front_mut() {
            let len = front.len() as u64;
            if to_discard < len {
                *front = front.slice(usize::try_from(to_discard).unwrap_or(0)..);
                break;
            }
            to_discard -= len;
            self.chunks.pop_front();
        }
        self.acked = self.acked.max(offset);
    }
}

/// The offsets of a receiving direction.
#[derive(Debug, Clone, Copy, Default)]
pub struct Inbound {
    received: u64,
    consumed: u64,
    acked: u64,
}

impl Inbound {
    /// Returns the number of bytes received, without duplicates.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Returns the number of bytes delivered to the consumer.
    pub fn consumed(&self) -> u64 {
        self.consumed
    }

    /// Returns the number of bytes consumed but not yet acknowledged.
    pub fn unacknowledged(&self) -> u64 {
        self.consumed - self.acked
    }

    /// Returns whether all received bytes have been consumed.
    pub fn is_drained(&self) -> bool {
        self.consumed == self.received
    }

    /// Accepts bytes at `offset` and returns those that are new. Unconsumed bytes must not exceed
    /// `window`.
    pub fn take(
        &mut self,
        offset: u64,
        bytes: Bytes,
        window: u64,
    ) -> Result<Option<Bytes>, DurableError> {
        if offset > self.received {
            return Err(DurableError::Gap { expected: self.received, got: offset });
        }

        // After a resume, the peer may repeat bytes that have already arrived.
        let duplicate_len = usize::try_from(self.received - offset).unwrap_or(usize::MAX);
        if duplicate_len >= bytes.len() {
            return Ok(None);
        }

        let fresh = bytes.slice(duplicate_len..);
        let received = self.received + fresh.len() as u64;
        if received - self.consumed > window {
            return Err(DurableError::Window);
        }
        self.received = received;
        Ok(Some(fresh))
    }

    /// Skips to `offset`, past bytes that the sender has discarded.
    pub fn begin_at(&mut self, offset: u64) {
        if offset > self.received {
            let skipped = offset - self.received;
            self.received += skipped;
            self.consumed += skipped;
        }
    }

    /// Records that bytes were consumed.
    pub fn consume(&mut self, bytes: usize) {
        self.consumed = (self.consumed + bytes as u64).min(self.received);
    }

    /// Returns the offset to acknowledge and records it as acknowledged.
    pub fn acknowledge(&mut self) -> u64 {
        self.acked = self.consumed;
        self.acked
    }
}

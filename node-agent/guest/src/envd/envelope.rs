//! Connect's framing of streams, which workers use too: a flag byte, a big-endian 32-bit length and
//! the message. Also the memory budget for messages. Sans-IO.

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::{Error, Result};

/// The flag of an ordinary message.
pub(super) const MESSAGE: u8 = 0;
/// The flag of a stream's last message.
pub(super) const END: u8 = 2;
pub(super) const HEAD_LEN: usize = 5;
/// The size in which files are sent.
pub(super) const CHUNK: usize = 64 << 10;

/// Total bytes of large messages, and of the listed configurations of processes.
const BUDGET_MAX: usize = 32 << 20;
static BUDGET: Semaphore = Semaphore::const_new(BUDGET_MAX);

/// A part of the budget, which is returned on drop.
pub(super) type Reserved = SemaphorePermit<'static>;

pub(super) fn reserve(bytes: usize) -> Result<Reserved> {
    BUDGET.try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX)).map_err(|_| {
        Error::limit(format!(
            "requests and commands in this sandbox already hold {BUDGET_MAX} bytes: \
             wait for some to end"
        ))
    })
}

/// Returns the envelope of a message, which the callers keep far below 4 GiB.
pub(super) fn encode(flag: u8, message: &[u8]) -> Bytes {
    let len = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[flag][..], &len.to_be_bytes(), message].concat().into()
}

/// Returns the flag and the length in an envelope's head.
pub(super) fn head([flag, len @ ..]: [u8; HEAD_LEN], max: usize) -> Result<(u8, usize)> {
    match (flag, usize::try_from(u32::from_be_bytes(len))) {
        (MESSAGE | END, Ok(len)) if len <= max => Ok((flag, len)),
        (MESSAGE | END, _) => Err(Error::too_large("a message", max)),
        _ => Err(Error::unsupported(format!("compressed messages, or the envelope flag {flag}"))),
    }
}

/// Splits a stream into envelopes.
#[derive(Debug)]
pub(super) struct Decoder {
    buffer: BytesMut,
    max: usize,
    /// Covers the incomplete message, and otherwise the one that was last returned.
    reserved: Option<Reserved>,
    is_partial: bool,
}

impl Decoder {
    /// Creates a decoder for messages of at most `max` bytes.
    pub(super) fn new(max: usize) -> Self {
        Self { buffer: BytesMut::new(), max, reserved: None, is_partial: false }
    }

    /// Adds bytes. Call it only after `next` has returned `None`, which bounds the buffer.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the flag and the message of the next complete envelope.
    pub(super) fn next(&mut self) -> Result<Option<(u8, Bytes)>> {
        // The caller is done with the previous message, so its part of the budget is free again.
        if !self.is_partial {
            self.reserved = None;
        }

        let Some(first) = self.buffer.first_chunk() else { return Ok(None) };
        let (flag, len) = head(*first, self.max)?;
        if self.reserved.is_none() {
            self.reserved = Some(reserve(len.saturating_sub(CHUNK))?);
        }

        self.is_partial = self.buffer.len() < HEAD_LEN + len;
        if self.is_partial {
            return Ok(None);
        }

        self.buffer.advance(HEAD_LEN);
        let message = self.buffer.split_to(len).freeze();
        if len > CHUNK {
            // Copy the remaining bytes, which would otherwise keep the large allocation alive.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(Some((flag, message)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn decode(bytes: &[u8], step: usize, max: usize) -> (Vec<(u8, Vec<u8>)>, Result<bool>) {
        let mut decoder = Decoder::new(max);
        let mut all = Vec::new();
        for piece in bytes.chunks(step) {
            decoder.push(piece);
            loop {
                match decoder.next() {
                    Ok(Some((flag, message))) => all.push((flag, message.to_vec())),
                    Ok(None) => break,
                    Err(error) => return (all, Err(error)),
                }
            }
            assert!(decoder.buffer.len() < HEAD_LEN + max);
        }
        (all, Ok(decoder.is_empty()))
    }

    proptest! {
        #[test]
        fn messages_survive_any_split(
            sent in vec((prop_oneof![Just(MESSAGE), Just(END)], vec(any::<u8>(), 0..=40)), 0..8),
            step in 1..60usize,
        ) {
            let bytes: Vec<u8> = sent.iter().flat_map(|(flag, it)| encode(*flag, it)).collect();
            prop_assert_eq!(decode(&bytes, step, 40), (sent, Ok(true)));
        }

        #[test]
        fn any_input_decodes_alike_in_pieces_and_within_the_limit(
            bytes in vec(prop_oneof![8 => Just(0u8), 2 => 0..8u8, 1 => any::<u8>()], 0..80),
            step in 1..20usize,
        ) {
            prop_assert_eq!(decode(&bytes, step, 5), decode(&bytes, 100, 5));
        }
    }

    #[test]
    fn a_message_beyond_the_budget_is_refused_before_it_is_read() {
        let refused = decode(&[MESSAGE, 0x7f, 0, 0, 0], 5, usize::MAX / 2).1.unwrap_err();
        assert_eq!(refused.status(), 429);
    }
}

//! The multiplexer's wire format: stream id (u32), kind (u8) and length (u24), little endian, then
//! the body.
//!
//! DATA and PAD bodies are streamed. All other bodies are one u32 or empty, so the parser buffers
//! at most twelve bytes.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{MuxError, PIECE_MAX, StreamId};

/// Length of a frame header.
pub const HEADER_LEN: usize = 8;
/// Longest body of a PAD frame, large enough for a preamble.
pub(super) const PAD_MAX: usize = 64;

/// The type of a frame. Numbers are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// Opens a stream. The body is its priority.
    Open = 1,
    /// Stream data.
    Data = 2,
    /// Grants flow control credit. The body is the number of bytes.
    Credit = 3,
    /// The sender has finished.
    Fin = 4,
    /// The sender aborted the stream. The body is a code.
    Reset = 5,
    /// The receiver stopped reading. The body is a code.
    Stop = 6,
    /// Padding, ignored.
    Pad = 7,
}

impl Kind {
    fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Open,
            2 => Self::Data,
            3 => Self::Credit,
            4 => Self::Fin,
            5 => Self::Reset,
            6 => Self::Stop,
            7 => Self::Pad,
            _ => return None,
        })
    }

    fn allows(self, len: usize) -> bool {
        match self {
            Self::Open | Self::Credit | Self::Reset | Self::Stop => len == 4,
            Self::Data => len <= PIECE_MAX,
            Self::Fin => len == 0,
            Self::Pad => len <= PAD_MAX,
        }
    }
}

/// A parsed frame header. A DATA or PAD body follows in the input.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parsed {
    pub(super) id: StreamId,
    pub(super) kind: Kind,
    pub(super) len: usize,
    /// The body, for kinds that carry a u32.
    pub(super) value: u32,
}

/// An incremental parser of frame headers.
#[derive(Debug, Default)]
pub(super) struct Parser {
    buffer: [u8; HEADER_LEN + 4],
    len: usize,
}

impl Parser {
    /// Consumes one header. If the input is too short, buffers it and returns `None`.
    pub(super) fn next(&mut self, bytes: &mut Bytes) -> Result<Option<Parsed>, MuxError> {
        if !self.fill(bytes, HEADER_LEN) {
            return Ok(None);
        }

        let [a, b, c, d, kind, x, y, z, ..] = self.buffer;
        let id = StreamId(u32::from_le_bytes([a, b, c, d]));
        let len = u32::from_le_bytes([x, y, z, 0]) as usize;
        let known = Kind::from_wire(kind).filter(|kind| kind.allows(len));
        let kind = known.ok_or(MuxError::BadFrame { kind, len })?;

        // A body of one u32 is read together with its header. If it is incomplete, the next call
        // parses the buffered header again.
        let mut value = 0;
        if !matches!(kind, Kind::Data | Kind::Pad) && len == 4 {
            if !self.fill(bytes, HEADER_LEN + 4) {
                return Ok(None);
            }
            let [.., a, b, c, d] = self.buffer;
            value = u32::from_le_bytes([a, b, c, d]);
        }

        self.len = 0;
        Ok(Some(Parsed { id, kind, len, value }))
    }

    fn fill(&mut self, bytes: &mut Bytes, wanted: usize) -> bool {
        let take = wanted.saturating_sub(self.len).min(bytes.len());
        self.buffer[self.len..self.len + take].copy_from_slice(&bytes[..take]);
        bytes.advance(take);
        self.len += take;
        self.len >= wanted
    }
}

pub(super) fn put_header(out: &mut BytesMut, id: StreamId, kind: Kind, len: usize) {
    debug_assert!(kind.allows(len), "{kind:?} with {len} bytes");
    let len = u32::try_from(len).expect("bodies are at most PIECE_MAX");
    out.put_u32_le(id.0);
    out.put_u32_le(len << 8 | u32::from(kind as u8));
}

pub(super) fn put_u32(out: &mut BytesMut, id: StreamId, kind: Kind, value: u32) {
    put_header(out, id, kind, 4);
    out.put_u32_le(value);
}

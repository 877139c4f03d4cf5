//! Chooses the size of an upload's requests. Pure: it learns only from the failures that it is
//! shown.
//!
//! A blob is sent in one request, which every registry supports. Chunks are a fallback for
//! gateways that limit a request's size or duration, because support for them varies: ghcr.io
//! rejects chunks above 4 MiB, and Google Artifact Registry rejects all.

use std::num::NonZeroU64;

use super::error::PullError;

/// Default chunk size. It is above every registry's minimum, yet little is lost if a registry
/// discards an incomplete chunk.
const CHUNK_SIZE: u64 = 64 << 20;
/// The largest chunk that ghcr.io accepts.
const SMALL_CHUNK_SIZE: u64 = 4 << 20;
/// Minimum chunk size, and nginx's default limit. Smaller blobs are never split.
const CHUNK_SIZE_MIN: u64 = 1 << 20;
/// Number of interrupted whole uploads after which chunks are tried.
const INTERRUPTIONS_MAX: u32 = 2;

/// The next request that carries data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Piece {
    /// The whole blob, in the `PUT` that completes the upload.
    Whole,
    /// This many bytes, in a `PATCH`.
    Chunk(u64),
}

/// The known limits on the requests that a registry accepts for one blob.
#[derive(Debug)]
pub(crate) struct Strategy {
    size: u64,
    /// `None` while the blob is sent whole.
    chunk_size: Option<u64>,
    whole_refused: bool,
    chunks_refused: bool,
    interruptions: u32,
}

impl Strategy {
    /// Creates the strategy for a blob of `size` bytes. With `chunk_size`, it is never sent whole.
    pub(crate) fn new(size: u64, chunk_size: Option<NonZeroU64>) -> Self {
        let whole_refused = chunk_size.is_some();
        let chunk_size = chunk_size.map(NonZeroU64::get);
        Self { size, chunk_size, whole_refused, chunks_refused: false, interruptions: 0 }
    }

    /// Returns whether an interrupted upload can continue, which takes a chunk.
    pub(crate) fn can_resume(&self) -> bool {
        self.chunk_size.is_some() || !self.chunks_refused
    }

    /// Returns what to send to a registry that has `offset` bytes.
    pub(crate) fn next(&self, offset: u64) -> Piece {
        if offset == 0 && (self.chunk_size.is_none() || self.size <= CHUNK_SIZE_MIN) {
            return Piece::Whole;
        }
        Piece::Chunk(self.chunk_size.unwrap_or(CHUNK_SIZE).min(self.size - offset))
    }

    /// Learns from a failed request. Returns whether the upload should restart at once with
    /// requests of another size, which happens only a few times.
    pub(crate) fn adapt(&mut self, sent: Piece, error: &PullError) -> bool {
        let status = match error {
            PullError::Status { status, .. } => Some(*status),
            _ => None,
        };

        match (sent, status) {
            (Piece::Whole, Some(413)) if self.size > CHUNK_SIZE_MIN => {
                self.whole_refused = true;
                self.chunk_size = Some(smaller_chunk_size(self.size));
            }
            // After repeated interruptions, the next regular retry uses chunks.
            (Piece::Whole, _) => {
                let is_cut = matches!(error, PullError::Cut { .. } | PullError::Slow { .. });
                self.interruptions += u32::from(is_cut || matches!(status, Some(408 | 502 | 504)));
                if self.interruptions >= INTERRUPTIONS_MAX && !self.chunks_refused {
                    self.chunk_size = Some(CHUNK_SIZE);
                }
                return false;
            }
            // The registry does not take chunks, and has not refused the whole blob: go back to that.
            (Piece::Chunk(_), Some(400 | 405 | 409 | 413 | 416 | 501)) if !self.whole_refused => {
                self.chunks_refused = true;
                self.chunk_size = None;
            }
            (Piece::Chunk(length), Some(413)) if length > CHUNK_SIZE_MIN => {
                self.chunk_size = Some(smaller_chunk_size(length));
            }
            (Piece::Chunk(length), Some(416)) if length > SMALL_CHUNK_SIZE => {
                self.chunk_size = Some(SMALL_CHUNK_SIZE);
            }
            (Piece::Chunk(_), _) => return false,
        }
        true
    }
}

/// Returns the chunk size to try after a request of `length` bytes was too large.
fn smaller_chunk_size(length: u64) -> u64 {
    (length / 4).clamp(CHUNK_SIZE_MIN, CHUNK_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Fails the first request of a 1 GiB blob with each status in turn. Returns what is sent after
    /// each, and whether that is sent at once.
    fn after<const N: usize>(statuses: [u16; N]) -> [(Piece, bool); N] {
        let mut strategy = Strategy::new(1024 * MIB, None);
        assert_eq!(strategy.next(0), Piece::Whole);
        statuses.map(|status| {
            let (host, what, said) = Default::default();
            let error = PullError::Status { host, status, what, said };
            let restart = strategy.adapt(strategy.next(0), &error);
            (strategy.next(0), restart)
        })
    }

    #[test]
    fn chunks_shrink_to_the_minimum() {
        let expected = [(64, true), (16, true), (4, true), (1, true), (1, false)];
        assert_eq!(after([413; 5]), expected.map(|(mib, now)| (Piece::Chunk(mib * MIB), now)));
        let expected = [(64, true), (4, true), (4, false)];
        let expected = expected.map(|(mib, now)| (Piece::Chunk(mib * MIB), now));
        assert_eq!(after([413, 416, 416]), expected);
    }

    #[test]
    fn chunks_are_tried_once_after_repeated_interruptions() {
        let whole = Piece::Whole;
        let chunk = Piece::Chunk(64 * MIB);
        let expected = [(whole, false), (chunk, false), (whole, true), (whole, false)];
        assert_eq!(after([504, 504, 405, 504]), expected);
    }
}

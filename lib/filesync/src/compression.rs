//! Frame compression. Each frame becomes one PACKED frame, and all frames of a direction share a
//! window, so many small files cost little more than one large file.
//!
//! The frames are segments of a zstd stream (RFC 8878), flushed after each. A stream ends only at a
//! barrier after a large transfer; both ends then free its window, and the next frame starts a new
//! stream. The receiver limits the window and the decompressed size of a frame.

use std::fmt;
use std::io;

use bytes::Bytes;
use towline_proto::frame::Frame;
use towline_proto::limits::FRAME_BODY_MAX;
use zstd::stream::raw::{CParameter, DParameter, Decoder, Encoder, InBuffer, Operation, OutBuffer};

use crate::wire::{self, FilesKind, WireError};

/// The fastest level that benefits from a large window. Level 1 with long-distance matching takes
/// as long, and its output for source code is 7 % larger.
const LEVEL: i32 = 3;

/// Base-two logarithm of the largest supported window, in bytes. Source code repeats over longer
/// distances than the default window covers: 8 MiB reduce the output by a fifth.
pub const WINDOW_LOG: u32 = 23;
/// The window assumed for peers that advertise none.
const DEFAULT_WINDOW_LOG: u32 = 20;

/// Larger bodies are sent uncompressed, so that compression cannot exceed the frame limit.
const COMPRESSED_BODY_MAX: usize = FRAME_BODY_MAX - (64 << 10);

/// Minimum size at which an incompressible block predicts that the next ones are too.
const PROBE_BYTES_MIN: usize = 16 << 10;

/// Number of blocks of the same file sent uncompressed after an incompressible one.
const SKIPPED_BLOCKS: u32 = 8;

/// A stream with more input than this is reset at a barrier. Its window costs memory at both ends
/// and covers little of so large a folder.
const RESET_THRESHOLD: usize = 4 << 20;

/// Compresses the frames of one direction.
pub struct Compressor {
    encoder: Encoder<'static>,
    window_log: u32,
    /// The number of input bytes since the stream began.
    input_bytes: usize,
    blocks_to_skip: u32,
}

/// Decompresses the frames of one direction.
pub struct Decompressor(Decoder<'static>);

impl Compressor {
    /// Creates a compressor for a peer that advertised this window (0 if none). Fails only if
    /// memory is exhausted.
    pub fn new(window_log: u32) -> io::Result<Self> {
        let advertised = if window_log == 0 { DEFAULT_WINDOW_LOG } else { window_log };
        let mut encoder = Encoder::new(LEVEL)?;
        encoder.set_parameter(CParameter::WindowLog(
            advertised.clamp(DEFAULT_WINDOW_LOG, WINDOW_LOG),
        ))?;
        Ok(Self { encoder, window_log, input_bytes: 0, blocks_to_skip: 0 })
    }

    /// Returns the frame to send instead. Frames must be sent in the order of these calls.
    pub fn compress(&mut self, frame: &Frame) -> io::Result<Frame> {
        // Between the blocks of two files there is always another frame.
        let is_block = wire::is(frame, FilesKind::Data);
        if !is_block {
            self.blocks_to_skip = 0;
        }
        if self.blocks_to_skip > 0 || frame.body.len() > COMPRESSED_BODY_MAX {
            self.blocks_to_skip = self.blocks_to_skip.saturating_sub(1);
            return Ok(frame.clone());
        }

        let mut packed = Vec::with_capacity(frame.body.len() / 2 + 128);
        for part in [&[frame.kind][..], &frame.body] {
            let mut input = InBuffer::around(part);
            while input.pos() < part.len() {
                self.encoder.run(&mut input, &mut spare_capacity(&mut packed))?;
            }
        }
        while self.encoder.flush(&mut spare_capacity(&mut packed))? > 0 {}
        self.input_bytes += frame.body.len();

        let is_barrier =
            wire::is(frame, FilesKind::Barrier) || wire::is(frame, FilesKind::BarrierDone);
        if is_barrier && self.input_bytes > RESET_THRESHOLD {
            while self.encoder.finish(&mut spare_capacity(&mut packed), true)? > 0 {}
            *self = Self::new(self.window_log)?;
        }

        // A block that did not shrink suggests that the file's next blocks will not either.
        if is_block && packed.len() > PROBE_BYTES_MIN && packed.len() >= frame.body.len() {
            self.blocks_to_skip = SKIPPED_BLOCKS;
        }
        Ok(Frame { kind: FilesKind::Packed as u8, body: packed.into() })
    }
}

impl Decompressor {
    /// Creates a decompressor. Fails only if memory is exhausted.
    pub fn new() -> io::Result<Self> {
        let mut decoder = Decoder::new()?;
        decoder.set_parameter(DParameter::WindowLogMax(WINDOW_LOG))?;
        Ok(Self(decoder))
    }

    /// Returns the original frame.
    pub fn decompress(&mut self, packed: &Frame) -> Result<Frame, WireError> {
        let mut bytes = Vec::with_capacity(2 * packed.body.len() + 128);
        let mut input = InBuffer::around(&packed.body);
        let mut has_ended = false;
        // Done when the input is consumed and the output has spare capacity.
        while input.pos() < packed.body.len() || bytes.len() == bytes.capacity() {
            let run = self.0.run(&mut input, &mut spare_capacity(&mut bytes));
            has_ended |= run.map_err(|_| WireError::Packed("is corrupt"))? == 0;
            if bytes.len() > 1 + FRAME_BODY_MAX {
                return Err(WireError::Packed("exceeds the size limit"));
            }
        }

        // Free the finished stream's window, which the decoder would otherwise reuse.
        if has_ended && let Ok(fresh) = Self::new() {
            *self = fresh;
        }

        let mut body = Bytes::from(bytes);
        if body.is_empty() {
            return Err(WireError::Packed("is empty"));
        }
        let kind = body.split_to(1)[0];
        Ok(Frame { kind, body })
    }
}

/// Returns the buffer's spare capacity, growing the buffer if it is full.
fn spare_capacity(bytes: &mut Vec<u8>) -> OutBuffer<'_, Vec<u8>> {
    if bytes.len() == bytes.capacity() {
        bytes.reserve(bytes.len().max(1 << 10));
    }
    let written = bytes.len();
    OutBuffer::around_pos(bytes, written)
}

impl fmt::Debug for Compressor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compressor").finish_non_exhaustive()
    }
}

impl fmt::Debug for Decompressor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decompressor").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frame(kind: u8, body: Vec<u8>) -> Frame {
        Frame { kind, body: body.into() }
    }

    #[test]
    fn frames_share_a_window() {
        let mut compressor = Compressor::new(WINDOW_LOG).unwrap();
        let text: Vec<u8> = (0..400u32).flat_map(u32::to_le_bytes).collect();
        let first = compressor.compress(&frame(7, text.clone())).unwrap();
        let second = compressor.compress(&frame(7, text.clone())).unwrap();
        assert!(second.body.len() < 64 && first.body.len() > 10 * second.body.len());
        let mut decompressor = Decompressor::new().unwrap();
        for packed in [first, second] {
            assert_eq!(decompressor.decompress(&packed).unwrap(), frame(7, text.clone()));
        }
    }

    #[test]
    fn a_large_window_finds_distant_matches() {
        let mut noise = vec![0; 64 << 10];
        let mut again = |window_log| {
            let mut compressor = Compressor::new(window_log).unwrap();
            let mut sizes = Vec::new();
            for number in (0..40u8).chain([0]) {
                blake3::Hasher::new().update(&[number]).finalize_xof().fill(&mut noise);
                sizes.push(compressor.compress(&frame(7, noise.clone())).unwrap().body.len());
            }
            sizes[40] < sizes[0] / 10
        };
        assert_eq!([again(0), again(WINDOW_LOG)], [false, true]);
    }

    #[test]
    fn a_barrier_after_a_large_transfer_resets_both_ends() {
        let much = frame(7, (0..1u32 << 17).flat_map(u32::to_le_bytes).collect());
        let barrier = frame(FilesKind::Barrier as u8, vec![1]);
        let mut compressor = Compressor::new(WINDOW_LOG).unwrap();
        let mut decompressor = Decompressor::new().unwrap();
        // Returns whether a new decompressor can decode the frame after a barrier.
        let mut resets = |times| {
            for frame in std::iter::repeat_n(&much, times).chain([&barrier]) {
                assert_eq!(
                    decompressor.decompress(&compressor.compress(frame).unwrap()).unwrap(),
                    *frame
                );
            }
            let next = compressor.compress(&barrier).unwrap();
            assert_eq!(decompressor.decompress(&next).unwrap(), barrier);
            Decompressor::new().unwrap().decompress(&next) == Ok(barrier.clone())
        };
        let many = RESET_THRESHOLD / much.body.len() + 1;
        assert_eq!([resets(1), resets(many), resets(1)], [false, true, false]);
    }

    #[test]
    fn incompressible_blocks_are_skipped_then_probed_again() {
        let mut compressor = Compressor::new(WINDOW_LOG).unwrap();
        let mut noise = vec![0; 64 << 10];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let kinds: Vec<u8> =
            (0..10).map(|_| compressor.compress(&frame(89, noise.clone())).unwrap().kind).collect();
        let packed = FilesKind::Packed as u8;
        assert_eq!(kinds, [packed, 89, 89, 89, 89, 89, 89, 89, 89, packed]);
    }

    #[test]
    fn an_incompressible_file_does_not_affect_the_next() {
        let mut compressor = Compressor::new(WINDOW_LOG).unwrap();
        let mut noise = vec![0; 64 << 10];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let [block, end, many] = [FilesKind::Data, FilesKind::OpEnd, FilesKind::Ops];
        let mut is_packed = |kind: FilesKind, body: &[u8]| {
            let sent = compressor.compress(&frame(kind as u8, body.to_vec())).unwrap();
            wire::is(&sent, FilesKind::Packed)
        };
        assert!(is_packed(block, &noise) && !is_packed(block, &noise));
        assert!(is_packed(end, b""));
        assert!(is_packed(many, &noise) && is_packed(many, &noise), "small files are many");
        assert!(is_packed(block, &[b'a'; 64 << 10]));
    }

    #[test]
    fn decompression_bombs_are_rejected() {
        let mut encoder = Encoder::new(1).unwrap();
        let mut bomb = Vec::new();
        let zeros = vec![0; 64 << 20];
        let mut input = InBuffer::around(&zeros);
        while input.pos() < zeros.len() {
            encoder.run(&mut input, &mut spare_capacity(&mut bomb)).unwrap();
        }
        while encoder.flush(&mut spare_capacity(&mut bomb)).unwrap() > 0 {}
        assert!(bomb.len() < 64 << 10);
        let refused =
            Decompressor::new().unwrap().decompress(&frame(FilesKind::Packed as u8, bomb));
        assert_eq!(refused, Err(WireError::Packed("exceeds the size limit")));
    }

    proptest! {
        #[test]
        fn frames_round_trip(
            frames in prop::collection::vec((0u8..90, 0usize..300_000, any::<u8>()), 1..6),
        ) {
            let mut compressor = Compressor::new(WINDOW_LOG).unwrap();
            let mut decompressor = Decompressor::new().unwrap();
            for (kind, length, step) in frames {
                let mut byte = 0u8;
                let body = std::iter::repeat_with(|| { byte = byte.wrapping_add(step); byte });
                let frame = frame(kind, body.take(length).collect());
                let packed = compressor.compress(&frame).unwrap();
                let is_packed = packed.kind == FilesKind::Packed as u8;
                let out = if is_packed { decompressor.decompress(&packed).unwrap() } else { packed };
                prop_assert_eq!(out, frame);
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(body in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = Decompressor::new().unwrap().decompress(&frame(FilesKind::Packed as u8, body));
        }
    }
}

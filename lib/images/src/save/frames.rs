//! Compresses a stream as independent zstd frames on several threads.
//!
//! Frames have a fixed amount of input and are written in order, so the result does not depend on
//! the number of threads.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::thread::JoinHandle;

use zstd::bulk::Compressor;
use zstd::zstd_safe::compress_bound;

/// The input of one frame. Another size would give another digest.
const FRAME_BYTES: usize = 4 << 20;
/// More threads would wait for the archive's hash and the secret scan. Each needs about two frames of
/// memory.
const THREADS_MAX: usize = 4;

/// The input of the compression.
pub(super) struct Frames<W> {
    output: W,
    level: i32,
    threads: usize,
    /// The input of the next frame.
    input: Vec<u8>,
    compressing: VecDeque<JoinHandle<io::Result<Workspace>>>,
}

/// The memory with which one frame is compressed. It is used again for later frames, because new
/// memory costs a page fault for each of its pages.
struct Workspace {
    compressor: Compressor<'static>,
    input: Vec<u8>,
    frame: Vec<u8>,
}

impl Workspace {
    fn new(level: i32) -> io::Result<Self> {
        Ok(Self {
            compressor: Compressor::new(level)?,
            input: Vec::with_capacity(FRAME_BYTES),
            frame: Vec::with_capacity(compress_bound(FRAME_BYTES)),
        })
    }

    /// Moves the input into the frame.
    fn compress(mut self) -> io::Result<Self> {
        self.frame.clear();
        self.compressor.compress_to_buffer(&self.input, &mut self.frame)?;
        self.input.clear();
        Ok(self)
    }
}

impl<W: Write> Frames<W> {
    pub(super) fn new(output: W, level: i32, cpus: usize) -> Self {
        let threads = cpus.clamp(1, THREADS_MAX);
        Self { output, level, threads, input: Vec::new(), compressing: VecDeque::new() }
    }

    /// Returns the amount of input whose frames have not been written yet.
    pub(super) fn pending_bytes(&self) -> usize {
        self.compressing.len() * FRAME_BYTES + self.input.len()
    }

    /// Writes the remaining frames.
    pub(super) fn finish(mut self) -> io::Result<W> {
        // Compressed as a stream, a layer of one frame has the same digest as without frames.
        let last = zstd::encode_all(&self.input[..], self.level)?;
        while self.write_oldest()?.is_some() {}
        self.output.write_all(&last)?;
        Ok(self.output)
    }

    /// Waits for the oldest frame that is being compressed, writes it, and returns its memory.
    fn write_oldest(&mut self) -> io::Result<Option<Workspace>> {
        let Some(thread) = self.compressing.pop_front() else { return Ok(None) };
        let workspace = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        self.output.write_all(&workspace.frame)?;
        Ok(Some(workspace))
    }

    /// Starts to compress the input, once a thread is free.
    fn start_frame(&mut self) -> io::Result<()> {
        let is_busy = self.compressing.len() == self.threads;
        let finished = if is_busy { self.write_oldest()? } else { None };
        let mut workspace = match finished {
            Some(workspace) => workspace,
            None => Workspace::new(self.level)?,
        };

        std::mem::swap(&mut workspace.input, &mut self.input);
        let thread = std::thread::Builder::new().name("compress-frame".into());
        self.compressing.push_back(thread.spawn(move || workspace.compress())?);
        Ok(())
    }
}

impl<W: Write> Write for Frames<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.input.len() == FRAME_BYTES && !bytes.is_empty() {
            self.start_frame()?;
        }

        let len = bytes.len().min(FRAME_BYTES - self.input.len());
        self.input.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    /// Does nothing, because ending a frame early would change the digest.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::layer::compression::unpack_layer;

    fn compress(input: &[u8], cpus: usize, piece_bytes: usize) -> Vec<u8> {
        let mut frames = Frames::new(Vec::new(), 3, cpus);
        input.chunks(piece_bytes).for_each(|piece| frames.write_all(piece).unwrap());
        frames.finish().unwrap()
    }

    /// Released versions compressed each frame with a new compressor.
    #[test]
    fn a_used_compressor_gives_the_same_frames_as_a_new_one() {
        let input: Vec<u8> = (0..FRAME_BYTES / 2)
            .flat_map(|number| (number * number % 9973).to_le_bytes())
            .collect();
        let (whole_frames, last) = input.split_at(3 * FRAME_BYTES);

        let mut expected = Vec::new();
        for frame in whole_frames.chunks(FRAME_BYTES) {
            expected.extend(zstd::bulk::compress(frame, 3).unwrap());
        }
        expected.extend(zstd::encode_all(last, 3).unwrap());

        assert!(compress(&input, 1, 128 << 10) == expected);
    }

    #[test]
    fn the_result_depends_only_on_the_input_and_can_be_imported() {
        let all: Vec<u8> = (0..FRAME_BYTES / 2).flat_map(usize::to_le_bytes).collect();
        for length in [1, FRAME_BYTES, FRAME_BYTES + 1, 2 * FRAME_BYTES, all.len() - 1] {
            let input = &all[..length];
            let packed = compress(input, 1, 128 << 10);
            assert!(packed == compress(input, 64, 100_003), "{length}");
            let is_as_stream = packed == zstd::encode_all(input, 3).unwrap();
            assert_eq!(is_as_stream, length <= FRAME_BYTES, "{length}");
            let mut unpacked = Vec::new();
            let mut reader = unpack_layer(io::Cursor::new(packed), 1 << 30).unwrap();
            reader.read_to_end(&mut unpacked).unwrap();
            assert!(unpacked == input, "{length}");
        }
    }
}

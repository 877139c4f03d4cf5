//! Compresses a layer into its file on a thread of its own, so that receiving, validating and
//! hashing the entries can continue meanwhile.

use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::Compression;
use super::frames::Frames;
use crate::Digest;
use crate::digest::Hashing;

/// The levels are fixed, because another level would give another digest.
const ZSTD_LEVEL: i32 = 3;
const GZIP_LEVEL: u32 = 6;
/// The size of the batches that the thread gets, and the number that may wait.
const BATCH_BYTES: usize = 128 << 10;
const QUEUE_CAPACITY: usize = 16;

/// The input of the compression. Dropping it ends the thread and closes the file.
pub(super) struct Encoder {
    batch: Vec<u8>,
    queue: SyncSender<Vec<u8>>,
    written: Arc<AtomicU64>,
    consumed: Arc<AtomicU64>,
    /// This must be dropped after `queue`, because it runs until that is closed.
    thread: Thread,
}

impl Encoder {
    pub(super) fn new(file: File, compression: Compression) -> io::Result<Self> {
        let (queue, batches) = sync_channel(QUEUE_CAPACITY);
        let written = Arc::default();
        let output = Output { file, written: Arc::clone(&written) };
        let consumed = Arc::<AtomicU64>::default();
        let progress = Arc::clone(&consumed);
        let thread = std::thread::Builder::new().name("compress-layer".into());
        let thread = thread.spawn(move || compress(&batches, compression, output, &progress))?;
        Ok(Self { batch: Vec::new(), queue, written, consumed, thread: Thread(Some(thread)) })
    }

    /// Returns the size of the file so far.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns the amount of input that has been compressed into the file so far.
    pub(super) fn consumed(&self) -> u64 {
        self.consumed.load(Ordering::Acquire)
    }

    /// Completes the file, and returns its digest and size.
    pub(super) fn finish(mut self) -> io::Result<(Digest, u64)> {
        self.flush()?;
        drop(self.queue);
        Ok((self.thread.join()?, self.written.load(Ordering::Relaxed)))
    }
}

impl Write for Encoder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.batch.len() == BATCH_BYTES {
            self.flush()?;
        }
        let len = bytes.len().min(BATCH_BYTES - self.batch.len());
        self.batch.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    /// Passes the batch on. The compressed stream is not flushed, which would change it.
    fn flush(&mut self) -> io::Result<()> {
        let batch = std::mem::replace(&mut self.batch, Vec::with_capacity(BATCH_BYTES));
        // The thread ends early only with an error.
        self.queue.send(batch).or_else(|_| self.thread.join().map(drop))
    }
}

/// The thread that owns the file.
struct Thread(Option<JoinHandle<io::Result<Digest>>>);

impl Thread {
    fn join(&mut self) -> io::Result<Digest> {
        let result = self.0.take().ok_or(io::ErrorKind::BrokenPipe)?.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Thread {
    /// Waits for the thread, because removing a failed layer frees no space while it is open.
    fn drop(&mut self) {
        let _ = self.0.take().map(JoinHandle::join);
    }
}

fn compress(
    batches: &Receiver<Vec<u8>>,
    compression: Compression,
    output: Output,
    consumed: &AtomicU64,
) -> io::Result<Digest> {
    let output = Hashing::new(output);

    let output = match compression {
        Compression::ZstdFrames => {
            let cpus = std::thread::available_parallelism().map_or(1, usize::from);
            let mut frames = Frames::new(output, ZSTD_LEVEL, cpus);
            let mut received = 0;
            for batch in batches {
                frames.write_all(&batch)?;
                received += batch.len() as u64;
                consumed.store(received - frames.pending_bytes() as u64, Ordering::Release);
            }
            frames.finish()?
        }
        Compression::Zstd => {
            let mut encoder = zstd::Encoder::new(output, ZSTD_LEVEL)?;
            copy_batches(batches, &mut encoder, consumed)?;
            encoder.finish()?
        }
        Compression::Gzip => {
            // The gzip header has no file name or timestamp.
            let level = flate2::Compression::new(GZIP_LEVEL);
            let mut encoder = flate2::write::GzEncoder::new(output, level);
            copy_batches(batches, &mut encoder, consumed)?;
            encoder.finish()?
        }
    };
    Ok(output.digest())
}

/// Writes the batches until the queue is closed, and counts their bytes in `consumed`.
fn copy_batches(
    batches: &Receiver<Vec<u8>>,
    to: &mut dyn Write,
    consumed: &AtomicU64,
) -> io::Result<()> {
    for batch in batches {
        to.write_all(&batch)?;
        consumed.fetch_add(batch.len() as u64, Ordering::Release);
    }
    Ok(())
}

/// The layer's file.
struct Output {
    file: File,
    written: Arc<AtomicU64>,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.file.write(bytes)?;
        self.written.fetch_add(length as u64, Ordering::Relaxed);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Released versions wrote each piece straight into the encoder.
        #[test]
        fn batches_do_not_change_the_digest(
            lengths in prop::collection::vec(prop_oneof![1..600usize, 1..200_000usize], 1..16),
            mut state in 1..u64::MAX,
            mask in prop::sample::select(vec![0, 3, 15, 255]),
        ) {
            let mut byte = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                state.to_be_bytes()[0] & mask
            };
            let pieces = lengths.iter().map(|length| (0..*length).map(|_| byte()).collect());
            let pieces: Vec<Vec<u8>> = pieces.collect();
            let copy = |to: &mut dyn Write| pieces.iter().try_for_each(|piece| to.write_all(piece));
            let mut zstd = zstd::Encoder::new(Vec::new(), 3)?;
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(6));
            copy(&mut zstd)?;
            copy(&mut gzip)?;
            for (compression, direct) in
                [(Compression::Zstd, zstd.finish()?), (Compression::Gzip, gzip.finish()?)]
            {
                let mut encoder = Encoder::new(tempfile::tempfile()?, compression)?;
                copy(&mut encoder)?;
                prop_assert_eq!(encoder.finish()?, (Digest::of(&direct), direct.len() as u64));
            }
        }
    }

    #[test]
    fn the_output_is_released_when_the_encoder_is_dropped() {
        let mut encoder = Encoder::new(tempfile::tempfile().unwrap(), Compression::Gzip).unwrap();
        encoder.write_all(&vec![1; QUEUE_CAPACITY * BATCH_BYTES]).unwrap();
        let written = Arc::downgrade(&encoder.written);
        drop(encoder);
        assert!(written.upgrade().is_none());
    }

    #[test]
    fn a_full_disk_is_reported_to_the_writer() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut encoder = Encoder::new(full, Compression::Zstd).unwrap();
        let error = io::copy(&mut io::repeat(1), &mut encoder).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(encoder.finish().is_err());
    }
}

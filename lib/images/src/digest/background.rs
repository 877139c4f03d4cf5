//! Hashes a stream on a thread of its own, beside its compression.

use std::io::{self, Write};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use ring::digest::{Context, SHA256};

use super::Digest;

/// The size at which a batch is sent to the thread.
const BATCH_BYTES: usize = 256 << 10;
/// The number of batches that may wait, which bounds the memory.
const QUEUE_CAPACITY: usize = 8;

/// A writer like [`super::Hashing`]. Dropping it ends the thread, which holds only memory.
pub(crate) struct BackgroundHashing<T> {
    inner: T,
    bytes: u64,
    batch: Vec<u8>,
    queue: SyncSender<Vec<u8>>,
    thread: JoinHandle<Context>,
}

impl<T> BackgroundHashing<T> {
    pub(crate) fn new(inner: T) -> io::Result<Self> {
        let (queue, batches) = sync_channel::<Vec<u8>>(QUEUE_CAPACITY);
        let thread = std::thread::Builder::new().name("hash-layer".into()).spawn(move || {
            let mut hasher = Context::new(&SHA256);
            batches.iter().for_each(|batch| hasher.update(&batch));
            hasher
        })?;
        Ok(Self { inner, bytes: 0, batch: Vec::new(), queue, thread })
    }

    /// Returns the wrapped writer.
    pub(crate) fn inner(&self) -> &T {
        &self.inner
    }

    /// Returns the number of bytes so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the wrapped writer, the digest and the byte count.
    pub(crate) fn finish(self) -> (T, Digest, u64) {
        drop(self.queue);
        let mut hasher =
            self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        hasher.update(&self.batch);
        (self.inner, Digest::from_ring(hasher.finish()), self.bytes)
    }
}

impl<T: Write> Write for BackgroundHashing<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(bytes)?;
        if self.batch.len() + length > BATCH_BYTES {
            // This fails only if the thread has panicked, which `finish` passes on.
            let _ = self
                .queue
                .send(std::mem::replace(&mut self.batch, Vec::with_capacity(BATCH_BYTES)));
        }
        self.batch.extend_from_slice(&bytes[..length]);
        self.bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_does_not_depend_on_the_writes() {
        let bytes: Vec<u8> = (0..300_000u32).flat_map(u32::to_le_bytes).collect();
        for length in [511, BATCH_BYTES - 1, BATCH_BYTES, BATCH_BYTES + 1, bytes.len()] {
            let mut writer = BackgroundHashing::new(Vec::new()).unwrap();
            bytes.chunks(length).for_each(|piece| writer.write_all(piece).unwrap());
            assert!(writer.finish() == (bytes.clone(), Digest::of(&bytes), 1_200_000));
        }
    }
}

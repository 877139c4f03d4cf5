//! Streams a stored blob to a registry, in chunks that may have to be resent.
//!
//! A range may be read several times, but each byte is hashed once, in order. The last bytes are
//! sent only if the digest matches, so a registry never receives a complete corrupt blob, even if
//! it does not verify digests itself.

use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::error::PullError;
use crate::Store;
use crate::digest::Hashing;
use crate::document::Blob;
use crate::error::ImageError;
use crate::export::{damaged, open_blob};

/// Size of one read, and the number of read buffers queued for sending.
const READ_SIZE: usize = 128 << 10;
const QUEUE: usize = 4;

/// A blob that is being uploaded.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) blob: Blob,
    what: String,
    store: Store,
    reader: Arc<BlobReader>,
    /// Bytes of the current chunk that have been sent.
    bytes_sent: Arc<AtomicU64>,
}

#[derive(Debug)]
struct BlobReader {
    file: File,
    blob: Blob,
    verifier: Mutex<Verifier>,
}

struct Verifier {
    /// Hash of the prefix of the file that has been read.
    prefix: Hashing<io::Sink>,
    bytes: u64,
    fault: Option<ReadFailure>,
}

#[derive(Debug)]
enum ReadFailure {
    Damaged,
    Read(io::Error),
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Verifier").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Content {
    /// Opens a blob's file.
    pub(crate) fn open(store: &Store, blob: Blob, what: &str) -> Result<Content, ImageError> {
        let file = open_blob(store, blob, what)?;
        let prefix = Hashing::new(io::sink());
        let verifier = Mutex::new(Verifier { prefix, bytes: 0, fault: None });
        let reader = Arc::new(BlobReader { file, blob, verifier });
        let what = what.to_owned();
        let store = store.clone();
        let bytes_sent = Arc::default();
        Ok(Content { blob, what, store, reader, bytes_sent })
    }

    /// Returns the number of bytes of the most recent chunk that have been sent.
    pub(crate) fn bytes_sent(&self) -> &AtomicU64 {
        &self.bytes_sent
    }

    /// Returns a byte range of the blob as a request body.
    pub(crate) fn body(&self, part: Range<u64>) -> reqwest::Body {
        self.bytes_sent.store(0, Ordering::Relaxed);
        let (chunks, receiver) = mpsc::channel(QUEUE);
        let remaining = part.end - part.start;
        let reader = Arc::clone(&self.reader);
        // The task ends with the request, which drops the receiver.
        spawn_blocking(move || reader.read(part, &chunks));
        reqwest::Body::wrap(Part { receiver, remaining, bytes_sent: Arc::clone(&self.bytes_sent) })
    }

    /// Classifies a failed request as a local read failure or an interrupted transfer, if it is
    /// either.
    pub(crate) fn classify_error(&self, error: PullError, from: u64) -> PullError {
        if let Err(fault) = self.fault() {
            return fault.into();
        }
        match (error, self.bytes_sent.load(Ordering::Relaxed)) {
            (PullError::Unreachable { host, .. }, sent) if sent > 0 => {
                let what = self.what.clone();
                let size = self.blob.size;
                PullError::Cut { host, what, got: from + sent, size }
            }
            (error, _) => error,
        }
    }

    /// Checks that the whole blob has been read and matches its digest.
    pub(crate) fn verify(&self) -> Result<(), ImageError> {
        self.fault()?;
        let verifier = self.reader.verifier.lock();
        let is_intact =
            verifier.bytes == self.blob.size && verifier.prefix.digest() == self.blob.digest;
        if is_intact { Ok(()) } else { Err(self.damaged()) }
    }

    fn fault(&self) -> Result<(), ImageError> {
        let mut verifier = self.reader.verifier.lock();
        match verifier.fault.take() {
            None => Ok(()),
            Some(ReadFailure::Damaged) => Err(self.damaged()),
            Some(ReadFailure::Read(error)) => {
                Err(ImageError::io("read", self.store.blob(&self.blob.digest), error))
            }
        }
    }

    fn damaged(&self) -> ImageError {
        damaged(&self.store, self.what.clone(), &self.blob.digest)
    }
}

impl BlobReader {
    fn read(&self, part: Range<u64>, chunks: &mpsc::Sender<io::Result<Bytes>>) {
        let mut at = part.start;
        while at < part.end {
            let len = usize::try_from(part.end - at).unwrap_or(READ_SIZE).min(READ_SIZE);
            let mut chunk = vec![0; len];
            let read = self.file.read_exact_at(&mut chunk, at).map_err(ReadFailure::Read);
            if let Err(fault) = read.and_then(|()| self.check(at, &chunk)) {
                self.verifier.lock().fault = Some(fault);
                let _ = chunks.blocking_send(Err(io::ErrorKind::InvalidData.into()));
                return;
            }

            at += len as u64;
            if chunks.blocking_send(Ok(chunk.into())).is_err() {
                return;
            }
        }
    }

    /// Hashes the part of a buffer that has not been hashed yet, and verifies the digest at the end
    /// of the blob.
    fn check(&self, at: u64, chunk: &[u8]) -> Result<(), ReadFailure> {
        let mut verifier = self.verifier.lock();
        if at <= verifier.bytes
            && let Ok(hashed_len) = usize::try_from(verifier.bytes - at)
            && let Some(fresh) = chunk.get(hashed_len..)
        {
            verifier.prefix.write_all(fresh).map_err(ReadFailure::Read)?;
            verifier.bytes += fresh.len() as u64;
        }

        let is_last = at + chunk.len() as u64 == self.blob.size;
        if !is_last || verifier.prefix.digest() == self.blob.digest {
            return Ok(());
        }
        Err(ReadFailure::Damaged)
    }
}

/// Request body for one chunk of a blob.
struct Part {
    receiver: mpsc::Receiver<io::Result<Bytes>>,
    remaining: u64,
    bytes_sent: Arc<AtomicU64>,
}

impl http_body::Body for Part {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.receiver.poll_recv(context).map(|chunk| {
            let chunk = chunk?.inspect(|bytes| {
                self.remaining -= bytes.len() as u64;
                self.bytes_sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            });
            Some(chunk.map(Frame::data))
        })
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

//! Downloads one blob from a registry into the store.
//!
//! Data is written to `partial/<digest>`, which outlives the pull so that the next pull can resume.
//! The pull that has the file's lock downloads; other pulls wait, and take over if it fails. A blob
//! is therefore fetched once per tenant, across processes. It is moved into the store only after
//! its digest has been verified.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::time::{Duration, Instant};

use bytes::Bytes;
use reqwest::header::CONTENT_RANGE;
use reqwest::{Response, StatusCode};
use rustix::fs::FlockOperation;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::error::PullError;
use super::progress::LayerProgress;
use super::retry::{MIN_BYTES_PER_WINDOW, PROGRESS_THRESHOLD};
use super::session::{Get, Session};
use super::transport::chunk;
use crate::digest::Hashing;
use crate::document::Blob;
use crate::error::ImageError;
use crate::store::is_same_file;
use crate::{Digest, Store};

/// Number of buffers (about 10 KiB each) queued for the writer.
const QUEUE: usize = 64;
/// Interval for polling another pull's download of the same blob.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which another pull's download may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Downloads a blob unless the store already has it.
pub(crate) async fn fetch(
    session: &Session,
    store: &Store,
    blob: Blob,
    what: &str,
    layer_progress: &LayerProgress,
) -> Result<(), PullError> {
    let Some(file) = claim(store, blob, what, layer_progress).await? else {
        layer_progress.finish();
        return Ok(());
    };

    // Continue after the bytes that an earlier pull has left in the file.
    let resume_at = file.metadata().map_or(0, |meta| meta.len()).min(blob.size);
    let reserving_store = store.clone();
    let _space = blocking(move || reserving_store.reserve(blob.size - resume_at)).await?;

    let mut sink = Sink::open(file, resume_at);
    let resumed = resume_at > 0;
    layer_progress.set(resume_at);
    layer_progress.set_note("");
    download(session, blob, what, layer_progress, &mut sink).await?;
    let (mut file, mut actual_digest) = sink.close().await?;

    if actual_digest != blob.digest && resumed {
        // The resumed prefix was corrupt, for example because the disk lost its last writes.
        tracing::info!(digest = %blob.digest, "partial download was corrupt, restarting it");
        let mut sink = Sink::open(file, 0);
        download(session, blob, what, layer_progress, &mut sink).await?;
        (file, actual_digest) = sink.close().await?;
    }

    let store = store.clone();
    let what = what.to_owned();
    blocking(move || {
        let partial = store.partial(&blob.digest);
        if actual_digest != blob.digest {
            let _ = fs::remove_file(&partial);
            return Err(ImageError::WrongDigest {
                what,
                expected: blob.digest,
                found: actual_digest,
            });
        }
        store.publish_blob(&partial, &blob.digest)?;
        // Unlock only after publishing, so that a waiting pull finds the blob.
        drop(file);
        Ok(())
    })
    .await?;

    layer_progress.finish();
    Ok(())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, PullError> {
    Ok(spawn_blocking(work).await.map_err(|_| PullError::Interrupted)??)
}

/// Returns the blob's locked partial file, or `None` if the blob is in the store.
async fn claim(
    store: &Store,
    blob: Blob,
    what: &str,
    layer_progress: &LayerProgress,
) -> Result<Option<File>, PullError> {
    // The progress of the pull that has the lock, and the time at which it last changed.
    let mut last_size = 0;
    let mut last_progress = Instant::now();
    loop {
        let store = store.clone();
        let name = what.to_owned();
        match blocking(move || try_claim(&store, blob, &name)).await? {
            Claim::Stored => return Ok(None),
            Claim::Locked(file) => return Ok(Some(file)),
            Claim::Busy(size) => {
                layer_progress.set(size);
                layer_progress.set_note("downloading in another pull");
                if size != last_size {
                    last_size = size;
                    last_progress = Instant::now();
                }
            }
        }

        if last_progress.elapsed() > STALL_TIMEOUT {
            return Err(PullError::Waited { what: what.to_owned() });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

enum Claim {
    Stored,
    Locked(File),
    /// Another pull has the lock and has downloaded this many bytes.
    Busy(u64),
}

fn try_claim(store: &Store, blob: Blob, what: &str) -> Result<Claim, ImageError> {
    if is_stored(store, blob, what)? {
        return Ok(Claim::Stored);
    }

    let path = store.partial(&blob.digest);
    let mut options = File::options();
    options.create(true).truncate(false).read(true).write(true);
    let file = options.open(&path).map_err(|e| ImageError::io("open", &path, e))?;
    let size = file.metadata().map_err(|e| ImageError::io("open", &path, e))?.len();

    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        // The lock's previous owner may have renamed the file between our open and our lock.
        Ok(()) if !is_same_file(&file, &path) => Ok(Claim::Busy(size)),
        // It may also have finished just before our open, which then created a needless file.
        Ok(()) if is_stored(store, blob, what)? => {
            let _ = fs::remove_file(&path);
            Ok(Claim::Stored)
        }
        Ok(()) => {
            if size > blob.size {
                file.set_len(0).map_err(|e| ImageError::io("open", &path, e))?;
            }
            Ok(Claim::Locked(file))
        }
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(Claim::Busy(size)),
        Err(error) => Err(ImageError::io("open", &path, error.into())),
    }
}

/// Returns whether the store has a blob. Fails if it has another size than the manifest declares.
fn is_stored(store: &Store, blob: Blob, what: &str) -> Result<bool, ImageError> {
    if !store.has_blob(&blob.digest) {
        return Ok(false);
    }

    let Ok(meta) = fs::metadata(store.blob(&blob.digest)) else { return Ok(false) };
    if meta.len() != blob.size {
        let why = format!("{what} has {} bytes, not {}", meta.len(), blob.size);
        return Err(ImageError::document("manifest", why));
    }
    Ok(true)
}

/// Downloads the rest of the blob, reconnecting as needed.
async fn download(
    session: &Session,
    blob: Blob,
    what: &str,
    layer_progress: &LayerProgress,
    sink: &mut Sink,
) -> Result<(), PullError> {
    let mut failed = 0;
    // A restarted transfer counts as progress only beyond the furthest offset reached before.
    let mut furthest = sink.got;
    while sink.got < blob.size {
        let error = match attempt(session, blob, what, layer_progress, sink).await {
            Ok(()) => continue,
            Err(error) => error,
        };

        if sink.got.saturating_sub(furthest) >= PROGRESS_THRESHOLD {
            failed = 0;
        }
        furthest = furthest.max(sink.got);
        failed += 1;

        let Some(backoff) =
            error.transient().and_then(|requested| session.retry.backoff(failed, requested))
        else {
            return Err(error);
        };
        tracing::info!(%error, failed, got = sink.got, "blob download failed, retrying");
        layer_progress.set_note(format!("retrying ({error})"));
        tokio::time::sleep(backoff).await;
        layer_progress.set_note("");
    }
    Ok(())
}

/// Downloads as much as one connection delivers.
async fn attempt(
    session: &Session,
    blob: Blob,
    what: &str,
    layer_progress: &LayerProgress,
    sink: &mut Sink,
) -> Result<(), PullError> {
    let path = format!("blobs/{}", blob.digest);
    let get = Get { path: &path, accept: None, from: sink.got, what };
    let mut response = match session.get(get).await {
        Err(PullError::Status { status: 416, .. }) if sink.got > 0 => {
            return sink.restart().await;
        }
        response => response?,
    };

    if sink.got > 0 && !continues(&response, sink.got, blob.size) {
        // The registry cannot resume at this offset, so start again.
        sink.restart().await?;
        // A whole blob can be used as it is. Another range cannot, so the caller asks again.
        if response.status() == StatusCode::PARTIAL_CONTENT {
            return Ok(());
        }
    }

    let host = session.host();
    let mut window_start = Instant::now();
    let mut window_bytes = 0;
    loop {
        let bytes = match chunk(&mut response).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => break,
            Err(PullError::Unreachable { .. }) => {
                return Err(cut_short(host, what, sink.got, blob));
            }
            Err(error) => return Err(error),
        };

        let len = bytes.len() as u64;
        if sink.got + len > blob.size {
            let why = format!("{what} exceeds its declared size of {} bytes", blob.size);
            return Err(PullError::Protocol { host, why });
        }
        sink.write(bytes).await?;
        layer_progress.set(sink.got);

        // Give up a connection that only trickles, because it would never reach the read timeout.
        window_bytes += len;
        if window_start.elapsed() > session.retry.window {
            if window_bytes < MIN_BYTES_PER_WINDOW {
                return Err(PullError::Slow { host, what: "transfer stalled" });
            }
            window_start = Instant::now();
            window_bytes = 0;
        }
    }

    if sink.got < blob.size {
        return Err(cut_short(host, what, sink.got, blob));
    }
    Ok(())
}

/// Returns the error for a transfer that ended after `got` bytes of a blob.
fn cut_short(host: String, what: &str, got: u64, blob: Blob) -> PullError {
    PullError::Cut { host, what: what.to_owned(), got, size: blob.size }
}

/// Returns whether a response starts at offset `from` of a blob of `size` bytes.
fn continues(response: &Response, from: u64, size: u64) -> bool {
    let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    response.status() == StatusCode::PARTIAL_CONTENT
        && range.is_some_and(|range| begins_at(range, from, size))
}

/// Returns whether a `Content-Range` of the form `bytes FIRST-LAST/SIZE` matches `from` and `size`.
pub(crate) fn begins_at(range: &str, from: u64, size: u64) -> bool {
    let Some((span, total)) = range.strip_prefix("bytes ").and_then(|rest| rest.split_once('/'))
    else {
        return false;
    };
    let Some((first, _)) = span.split_once('-') else { return false };
    (total == "*" || total.parse() == Ok(size)) && first.parse() == Ok(from)
}

/// Writes and hashes downloaded data on a blocking thread, behind a short queue.
struct Sink {
    commands: mpsc::Sender<Command>,
    writer: JoinHandle<Result<(File, Digest), ImageError>>,
    got: u64,
}

enum Command {
    Write(Bytes),
    Restart,
}

impl Sink {
    fn open(file: File, keep: u64) -> Sink {
        let (commands, receiver) = mpsc::channel(QUEUE);
        Sink { commands, writer: spawn_blocking(move || write(file, keep, receiver)), got: keep }
    }

    async fn write(&mut self, bytes: Bytes) -> Result<(), PullError> {
        self.got += bytes.len() as u64;
        self.command(Command::Write(bytes)).await
    }

    /// Discards all data written so far.
    async fn restart(&mut self) -> Result<(), PullError> {
        self.got = 0;
        self.command(Command::Restart).await
    }

    async fn command(&mut self, command: Command) -> Result<(), PullError> {
        if self.commands.send(command).await.is_ok() {
            return Ok(());
        }
        // The writer exited early: return its error.
        let result = (&mut self.writer).await.map_err(|_| PullError::Interrupted)?;
        Err(result.map_or_else(PullError::Image, |_| PullError::Interrupted))
    }

    /// Waits for pending writes, and returns the file and its digest.
    async fn close(self) -> Result<(File, Digest), PullError> {
        drop(self.commands);
        Ok(self.writer.await.map_err(|_| PullError::Interrupted)??)
    }
}

fn write(
    file: File,
    keep: u64,
    mut commands: mpsc::Receiver<Command>,
) -> Result<(File, Digest), ImageError> {
    // Reading the resumed prefix hashes it, and leaves the file's position at its end.
    let mut hashing = truncate_and_rewind(&file, keep).map_err(write_failed)?;
    let mut buffer = vec![0; 128 << 10];
    while hashing.read(&mut buffer).map_err(write_failed)? > 0 {}

    while let Some(command) = commands.blocking_recv() {
        match command {
            Command::Write(bytes) => hashing.write_all(&bytes).map_err(write_failed)?,
            Command::Restart => hashing = truncate_and_rewind(&file, 0).map_err(write_failed)?,
        }
    }

    let (_, digest, _) = hashing.finish();
    Ok((file, digest))
}

/// Cuts a file to `length` bytes, and returns a handle that hashes it from its start.
fn truncate_and_rewind(file: &File, length: u64) -> std::io::Result<Hashing<File>> {
    file.set_len(length)?;
    let mut file = file.try_clone()?;
    file.seek(SeekFrom::Start(0))?;
    Ok(Hashing::new(file))
}

fn write_failed(error: std::io::Error) -> ImageError {
    ImageError::io("write", "the download", error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_range_must_start_at_the_resume_offset() {
        assert!(begins_at("bytes 5-9/10", 5, 10));
        assert!(begins_at("bytes 5-9/*", 5, 10));
        for bad in ["bytes 4-9/10", "bytes 5-9/11", "bytes */10", "5-9/10", "", "bytes x-9/10"] {
            assert!(!begins_at(bad, 5, 10), "{bad}");
        }
    }
}

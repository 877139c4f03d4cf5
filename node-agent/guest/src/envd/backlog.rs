//! Keeps a command running while a client does not read its stream.
//!
//! A client that reads applies backpressure. Once it has read nothing for a second, its messages wait
//! in a file without a name. If that fills up, the stream ends with an error after the last of them.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::connect::Pieces;
use super::error::{Error, Result};
use crate::configure::blocking;

/// Time without a read after which a stream counts as unread.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of the waiting messages of one stream. In base64, three quarters of that are output.
const BYTES_MAX: u64 = 64 << 20;

/// Returns the same messages, which it also takes from `source` while nobody reads them. They then
/// wait in `folder`.
pub(super) fn decouple(source: BoxStream<'static, Bytes>, folder: PathBuf) -> Pieces {
    with_limit(source, folder, BYTES_MAX)
}

fn with_limit(source: BoxStream<'static, Bytes>, folder: PathBuf, bytes_max: u64) -> Pieces {
    let (sender, mut receiver) = mpsc::channel(1);
    let backlog = Backlog { folder, bytes_max, file: None, start: 0, end: 0 };
    tokio::spawn(async move {
        tokio::select! {
            () = forward(source, backlog, &sender) => {}
            () = sender.closed() => {}
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
}

async fn forward(
    mut source: BoxStream<'static, Bytes>,
    mut backlog: Backlog,
    sender: &mpsc::Sender<Result<Bytes>>,
) {
    let mut is_stalled = false;
    let failure = loop {
        // Wait for the reader to have room. While it is stalled, move messages to the backlog.
        let permit = if is_stalled {
            tokio::select! {
                biased;
                permit = sender.reserve() => permit,
                message = source.next() => match message {
                    None => break None,
                    Some(message) => match backlog.push(message).await {
                        Ok(()) => continue,
                        Err(error) => break Some(error),
                    },
                },
            }
        } else if let Ok(permit) = timeout(STALL_TIMEOUT, sender.reserve()).await {
            permit
        } else {
            is_stalled = true;
            continue;
        };
        is_stalled = false;
        let Ok(permit) = permit else { return };

        // The backlog has the older messages, so it is emptied first.
        let next = match backlog.pop().await {
            None => source.next().await.map(Ok),
            waiting => waiting,
        };
        let Some(next) = next else { return };
        permit.send(next);
    };

    // The source has ended, or the backlog has failed. Release the command, then send the rest.
    drop(source);
    while let Some(waiting) = backlog.pop().await {
        if sender.send(waiting).await.is_err() {
            return;
        }
    }
    if let Some(error) = failure {
        let _ = sender.send(Err(error)).await;
    }
}

/// A queue of messages in a file, each after its length.
struct Backlog {
    folder: PathBuf,
    bytes_max: u64,
    /// Exists only while messages wait.
    file: Option<Arc<File>>,
    start: u64,
    end: u64,
}

impl Backlog {
    async fn push(&mut self, message: Bytes) -> Result<()> {
        let record = [&message.len().to_ne_bytes()[..], &message].concat();
        let end = self.end + record.len() as u64;
        if end > self.bytes_max {
            return Err(lost(&format!("over {} MiB of it were waiting", self.bytes_max >> 20)));
        }

        let existing = self.file.clone();
        let folder = self.folder.clone();
        let offset = self.end;
        let written = blocking(move || {
            let mut options = OpenOptions::new();
            options.read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE);
            let file = match existing {
                Some(file) => file,
                None => Arc::new(options.open(folder)?),
            };
            file.write_all_at(&record, offset).map(|()| file)
        });

        self.file =
            Some(written.await.map_err(|error| lost(&format!("could not be stored ({error})")))?);
        self.end = end;
        Ok(())
    }

    async fn pop(&mut self) -> Option<Result<Bytes>> {
        let file = self.file.take()?;
        let reader = Arc::clone(&file);
        let offset = self.start;
        let message = match blocking(move || read_message(&reader, offset)).await {
            Ok(message) => message,
            Err(error) => return Some(Err(Error::io("cannot read the waiting output", &error))),
        };

        self.start += (size_of::<usize>() + message.len()) as u64;
        if self.start < self.end {
            self.file = Some(file);
        } else {
            self.start = 0;
            self.end = 0;
        }
        Some(Ok(message.into()))
    }
}

/// Returns the error that ends a stream whose messages cannot be retained.
fn lost(cause: &str) -> Error {
    Error::limit(format!(
        "this stream was not read, and {cause}: the command still runs, so connect to it \
         again, or write its output to a file"
    ))
}

fn read_message(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<usize>()];
    file.read_exact_at(&mut length, offset)?;
    let mut message = vec![0; usize::from_ne_bytes(length)];
    file.read_exact_at(&mut message, offset + length.len() as u64)?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// Reads a stream of 100 messages only once its source has been released.
    async fn read_late(bytes_max: u64) -> Vec<Result<Bytes>> {
        let folder = tempfile::tempdir().unwrap();
        let (held, released) = oneshot::channel::<()>();
        let source = stream::iter(0..100u8).map(move |number| {
            let _held = &held;
            Bytes::from(vec![number; 1000])
        });
        let pieces = with_limit(source.boxed(), folder.path().to_owned(), bytes_max);
        released.await.unwrap_err();
        pieces.collect().await
    }

    #[tokio::test]
    async fn an_unread_stream_releases_its_source_and_keeps_a_prefix() {
        let (whole, cut) = tokio::join!(read_late(1 << 20), read_late(20_000));
        let expected: Vec<_> =
            (0..100u8).map(|number| Ok(Bytes::from(vec![number; 1000]))).collect();
        assert_eq!(whole, expected);
        let (last, prefix) = cut.split_last().unwrap();
        assert_eq!(prefix, &expected[..20]);
        assert_eq!(last.as_ref().unwrap_err().status(), 429);
    }
}

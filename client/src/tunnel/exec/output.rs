//! Writes a command's output to the client's stdout and stderr, in order, on a dedicated thread.
//!
//! The queue is unbounded, but only written bytes are acknowledged, so the guest's window
//! ([`towline_proto::limits::UNACKED_MAX`], enforced by `ExecClient`) limits its size.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::mpsc as blocking;

use bytes::Bytes;
use rustix::io::Errno;
use tokio::sync::mpsc;
use towline_system::descriptors::{self, Operation};

use towline_sdk::exec::Stream;

/// The result of writing one chunk.
#[derive(Debug)]
pub(super) enum Written {
    /// This many bytes were written.
    Bytes(Stream, usize),
    /// The write failed, for example on a closed pipe or a full disk. The rest of the chunk was
    /// dropped.
    Failed(Stream, usize, io::Error),
}

/// A handle to the output thread.
#[derive(Debug)]
pub(super) struct Output {
    queue: blocking::Sender<(Stream, Bytes)>,
    written: mpsc::UnboundedReceiver<Written>,
}

impl Output {
    pub(super) fn spawn() -> io::Result<Self> {
        let (queue, chunks) = blocking::channel::<(Stream, Bytes)>();
        let (report, written) = mpsc::unbounded_channel();
        std::thread::Builder::new().name("output".into()).spawn(move || {
            for (stream, bytes) in chunks {
                let outcome = match write(stream, &bytes) {
                    Ok(()) => Written::Bytes(stream, bytes.len()),
                    Err(errno) => Written::Failed(stream, bytes.len(), errno.into()),
                };
                if report.send(outcome).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { queue, written })
    }

    /// Queues a chunk.
    pub(super) fn write(&self, stream: Stream, bytes: Bytes) {
        // The thread ends only when this handle is dropped.
        let _ = self.queue.send((stream, bytes));
    }

    /// Waits until the next chunk has been written. Cancel-safe.
    pub(super) async fn written(&mut self) -> Option<Written> {
        self.written.recv().await
    }
}

fn write(stream: Stream, bytes: &[u8]) -> Result<(), Errno> {
    match stream {
        Stream::Stdout => write_all(io::stdout().as_fd(), bytes),
        Stream::Stderr => write_all(io::stderr().as_fd(), bytes),
    }
}

fn write_all(fd: BorrowedFd<'_>, mut bytes: &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        match rustix::io::write(fd, bytes) {
            Ok(len) => bytes = &bytes[len..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => {
                descriptors::wait(fd, Operation::Write, None)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

//! Reads standard input on a dedicated thread, because a blocking read cannot be cancelled.
//!
//! At most [`CHUNKS`] chunks are queued for the driver. The thread ends with the process, and takes
//! no more keys from a terminal once the driver has gone.

use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd;

use bytes::Bytes;
use rustix::io::Errno;
use tokio::sync::mpsc;
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_system::descriptors::{self, Operation};

use crate::tunnel::terminal::{FOREGROUND_POLL_INTERVAL, is_foreground};

/// Capacity of the input queue.
const CHUNKS: usize = 2;

/// Starts the reader thread. The channel closes at the end of input.
pub(super) fn spawn() -> io::Result<mpsc::Receiver<Bytes>> {
    let (send, receive) = mpsc::channel(CHUNKS);
    std::thread::Builder::new().name("stdin".into()).spawn(move || read_all(&send))?;
    Ok(receive)
}

fn read_all(send: &mpsc::Sender<Bytes>) {
    // With SIGTTIN blocked, a read of the terminal in the background fails instead of stopping `tow`.
    towline_workspace::signal::block(rustix::process::Signal::TTIN);
    let stdin = io::stdin();
    let is_terminal = stdin.is_terminal();

    loop {
        // Wait for keys without taking them. If the command has ended meanwhile, they belong to the
        // user's shell, even though `tow` still runs to sync the changes back.
        if is_terminal
            && descriptors::wait(&stdin, Operation::Read, None).is_ok()
            && send.is_closed()
        {
            return;
        }

        match read_some(stdin.as_fd()) {
            Ok(bytes) if bytes.is_empty() => return,
            Ok(bytes) => {
                if send.blocking_send(bytes.into()).is_err() {
                    return;
                }
            }
            Err(error) => {
                // Treat errors, such as a closed terminal or an unreadable descriptor, as the end
                // of input.
                tracing::debug!(%error, "standard input ended");
                return;
            }
        }
    }
}

fn read_some(fd: impl AsFd) -> Result<Vec<u8>, Errno> {
    let mut buffer = vec![0; DATA_CHUNK_MAX];
    let mut is_retry = false;

    loop {
        match rustix::io::read(&fd, &mut buffer[..]) {
            Ok(len) => {
                buffer.truncate(len);
                // Input is retained until acknowledged; avoid pinning 64 KiB per keystroke.
                if len < DATA_CHUNK_MAX / 4 {
                    buffer.shrink_to_fit();
                }
                return Ok(buffer);
            }
            Err(Errno::INTR) => {}
            Err(Errno::IO) if !is_foreground() => {
                is_retry = false;
                std::thread::sleep(FOREGROUND_POLL_INTERVAL);
            }
            // `tow` may have come to the foreground just after the read.
            Err(Errno::IO) if !is_retry => is_retry = true,
            // Another process that shares the descriptor made it non-blocking.
            Err(Errno::AGAIN) => {
                descriptors::wait(&fd, Operation::Read, None)?;
            }
            Err(error) => return Err(error),
        }
    }
}

//! A worker's side of its socket.

use std::io::{self, Cursor, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::envd::envelope::{self, CHUNK, HEAD_LEN, MESSAGE};
use crate::envd::error::{Error, Result};
use crate::envd::job::MESSAGE_MAX;

/// Returns the error of an operation on a path.
pub(super) fn cannot(what: &str, path: &Path, error: &io::Error) -> Error {
    Error::io(format!("cannot {what} `{}`", path.display()), error)
}

/// The socket. Each write sends one piece.
#[derive(Debug, Clone, Copy)]
pub(super) struct Socket<'a>(pub(super) &'a UnixStream);

impl<'a> Socket<'a> {
    /// Returns the next message, or `None` for the end message. Fails if the client has left.
    pub(super) fn receive(mut self) -> io::Result<Option<Vec<u8>>> {
        let mut head = [0; HEAD_LEN];
        self.0.read_exact(&mut head)?;
        let (flag, len) = envelope::head(head, MESSAGE_MAX).map_err(io::Error::other)?;
        let mut message = vec![0; len];
        self.0.read_exact(&mut message)?;
        Ok((flag == MESSAGE).then_some(message))
    }

    pub(super) fn send_as(mut self, flag: u8, message: &[u8]) -> io::Result<()> {
        self.0.write_all(&envelope::encode(flag, message))
    }

    /// Sends one piece.
    pub(super) fn send(self, piece: &[u8]) -> Result<()> {
        self.send_as(MESSAGE, piece).map_err(|error| Error::io("cannot answer", &error))
    }

    /// Sends any number of bytes in pieces.
    pub(super) fn send_all(self, bytes: &[u8]) -> Result<()> {
        bytes.chunks(CHUNK).try_for_each(|piece| self.send(piece))
    }

    /// Returns the bytes of all messages before the end message.
    pub(super) fn input(self) -> impl Read + 'a {
        let mut has_ended = false;
        Joined::new(move || {
            let message = if has_ended { None } else { self.receive()? };
            has_ended = message.is_none();
            Ok(message)
        })
    }
}

impl Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK);
        self.send_as(MESSAGE, &bytes[..len]).map(|()| len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader of the pieces that a function returns.
pub(super) struct Joined<F> {
    next: F,
    piece: Cursor<Vec<u8>>,
}

impl<F: FnMut() -> io::Result<Option<Vec<u8>>>> Joined<F> {
    pub(super) fn new(next: F) -> Self {
        Self { next, piece: Cursor::default() }
    }
}

impl<F: FnMut() -> io::Result<Option<Vec<u8>>>> Read for Joined<F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = self.piece.read(into)?;
            if len > 0 || into.is_empty() {
                return Ok(len);
            }
            let Some(piece) = (self.next)()? else { return Ok(0) };
            self.piece = Cursor::new(piece);
        }
    }
}

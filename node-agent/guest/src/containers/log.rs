//! The engine's output: a bounded file for the user, and its end for error messages.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use rustix::pipe::{PipeFlags, pipe_with};

use super::{FOLDER, in_folder};
use crate::nonblocking::NonBlocking;

/// The file's name in [`FOLDER`].
pub(super) const NAME: &str = "engine.log";
/// The file is in memory, and starts again at this size.
const FILE_MAX: usize = 1 << 20;
/// Bytes retained of the end of the output.
const TAIL_MAX: usize = 4096;
/// Maximum characters of the output in a message.
const QUOTE_MAX: usize = 300;
/// The beginnings of the lines with which the engines explain their exit.
const FATAL: [&str; 3] = ["failed to ", "unable to ", "Error"];

/// Creates the file in the sandbox.
pub(super) fn create() -> io::Result<File> {
    in_folder(FOLDER, |folder| {
        File::options().append(true).create_new(true).open(folder.join(NAME))
    })
}

/// A pipe that all runs of the engine write to.
#[derive(Debug)]
pub(super) struct Log {
    reader: NonBlocking,
    pub(super) writer: OwnedFd,
    output: Mutex<Output>,
}

#[derive(Debug)]
struct Output {
    file: File,
    size: usize,
    tail: Vec<u8>,
    no_space: Option<Instant>,
}

impl Log {
    pub(super) fn new(file: File) -> io::Result<Self> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        let output = Mutex::new(Output { file, size: 0, tail: Vec::new(), no_space: None });
        Ok(Self { reader: NonBlocking::new(reader)?, writer, output })
    }

    /// Copies the output to the file, for ever.
    pub(super) async fn pump(&self) {
        let mut buffer = vec![0; TAIL_MAX];
        while let Ok(len @ 1..) = self.reader.read(&mut buffer).await {
            self.lock().append(&buffer[..len]);
            tokio::task::yield_now().await;
        }
    }

    /// Adds a line of the guest agent's.
    pub(super) fn note(&self, text: &str) {
        let mut output = self.current();
        output.append(format!("towline: {text}\n").as_bytes());
        output.tail.clear();
    }

    /// Returns the line that best explains why the engine has exited.
    pub(super) fn last_words(&self) -> String {
        last_words(&String::from_utf8_lossy(&self.current().tail))
    }

    /// Returns the last time at which the engine reported a full disk.
    pub(super) fn no_space(&self) -> Option<Instant> {
        self.current().no_space
    }

    /// Returns the state, with the output that is still in the pipe.
    fn current(&self) -> MutexGuard<'_, Output> {
        let mut output = self.lock();
        let mut buffer = vec![0; 64 << 10];
        if let Ok(len) = self.reader.try_read(&mut buffer) {
            output.append(&buffer[..len]);
        }
        output
    }

    fn lock(&self) -> MutexGuard<'_, Output> {
        self.output.lock()
    }
}

impl Output {
    fn append(&mut self, bytes: &[u8]) {
        if self.size >= FILE_MAX && self.file.set_len(0).is_ok() {
            self.size = 0;
        }
        self.size += bytes.len();
        let _ = self.file.write_all(bytes);

        if String::from_utf8_lossy(bytes).contains("no space left on device") {
            self.no_space = Some(Instant::now());
        }

        self.tail.extend_from_slice(bytes);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_MAX));
    }
}

fn last_words(output: &str) -> String {
    let mut lines = output.lines().rev().map(str::trim).filter(|line| !line.is_empty());
    let fatal = lines.clone().find(|line| FATAL.iter().any(|start| line.starts_with(start)));
    fatal.or_else(|| lines.next()).unwrap_or("no output").chars().take(QUOTE_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fatal_line_is_preferred_to_the_last() {
        let output = "level=info starting\nfailed to start daemon: no iptables\n (exit status 4)\n";
        assert_eq!(last_words(output), "failed to start daemon: no iptables");
        assert_eq!(last_words("one\ntwo\n\n"), "two");
        assert_eq!(last_words(&"é".repeat(1000)).chars().count(), QUOTE_MAX);
    }

    #[test]
    fn the_file_and_the_tail_are_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let file = File::options().append(true).create(true).open(folder.path().join(NAME));
        let mut output = Output { file: file.unwrap(), size: 0, tail: Vec::new(), no_space: None };
        (0..5).for_each(|_| output.append(&vec![b'x'; FILE_MAX / 2]));
        assert_eq!(output.file.metadata().unwrap().len(), FILE_MAX as u64 / 2);
        assert_eq!((output.tail.len(), output.no_space), (TAIL_MAX, None));
        output.append(b"write /var/lib/docker/x: no space left on device\n");
        assert!(output.no_space.is_some());
    }
}

//! Reports the output of a build or a test as plain lines. A Dockerfile's steps cannot control the terminal.

use std::collections::VecDeque;
use std::io::{self};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

use crate::frontend::{Level, Reporter};

/// Length at which a line is broken.
const LINE_MAX: usize = 4096;
/// Number of final lines that are kept for a failure.
const TAIL_MAX: usize = 100;

/// A writer that reports lines, or for a quiet reporter only keeps the last ones.
#[derive(Debug)]
pub struct Log<'a> {
    reporter: &'a dyn Reporter,
    line: Vec<u8>,
    tail: VecDeque<String>,
}

impl<'a> Log<'a> {
    /// Creates an empty log.
    pub fn new(reporter: &'a dyn Reporter) -> Self {
        Self { reporter, line: Vec::new(), tail: VecDeque::new() }
    }

    /// Ends the log of a failed step, and prints the lines that were suppressed. Returns whether the
    /// builder ran out of disk space.
    pub fn fail(mut self) -> bool {
        self.end_line();
        if self.reporter.is_quiet() {
            self.tail.iter().for_each(|line| self.reporter.report(Level::Output, line));
        }
        self.tail.iter().any(|line| line.to_lowercase().contains("no space left on device"))
    }

    fn end_line(&mut self) {
        if self.line.is_empty() {
            return;
        }
        let line = plain(&String::from_utf8_lossy(&std::mem::take(&mut self.line)));
        if !self.reporter.is_quiet() {
            self.reporter.report(Level::Output, &line);
        }
        if self.tail.len() == TAIL_MAX {
            self.tail.pop_front();
        }
        self.tail.push_back(line);
    }
}

/// Removes colour sequences and control characters other than tabs.
fn plain(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let rest =
        parts.map(|part| part.split_once(|c| ('@'..='~').contains(&c)).map_or("", |part| part.1));
    let text = std::iter::once(first).chain(rest).flat_map(str::chars);
    text.filter(|c| *c == '\t' || !c.is_control()).collect()
}

impl AsyncWrite for Log<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        for &byte in bytes {
            self.line.push(byte);
            if matches!(byte, b'\n' | b'\r') || self.line.len() >= LINE_MAX {
                // The line feed of a CRLF would otherwise be an empty line.
                self.line.retain(|byte| !matches!(byte, b'\n' | b'\r'));
                self.end_line();
            }
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn lines_lose_their_control_sequences() {
        let mut log = Log::new(&());
        log.write_all(b"\x1b[1;31mred\x1b[0m\tx\r\n\x1b]0;title\x07\n").await.unwrap();
        assert_eq!(log.tail, ["red\tx", "]0;title"]);
        log.write_all(&[b'x'; LINE_MAX * (TAIL_MAX + 1)]).await.unwrap();
        assert_eq!((log.tail.len(), log.tail[0].len()), (TAIL_MAX, LINE_MAX));
    }
}

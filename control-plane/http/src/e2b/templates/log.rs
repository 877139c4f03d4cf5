//! The log of a build, which a hostile guest may flood.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::SystemTime;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::AsyncWrite;
use towline_sdk::human;

/// Size of the entries after which the output of commands is dropped.
const BYTES_MAX: usize = 512 << 10;
/// Size that an entry takes besides its text.
const ENTRY_BYTES: usize = 64;
/// Length at which a line of output is split.
const LINE_MAX: usize = 2048;
/// Number of lines of output in the error of a failed command.
const TAIL_LINES: usize = 10;
/// Maximum number of entries in a response.
const PAGE_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Log(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    list: Vec<(SystemTime, String)>,
    bytes: usize,
    /// The step that is running, as the SDKs name it: `base`, a number from 1, or `finalize`.
    step: Option<String>,
    /// The step's last lines of output, even if `list` has dropped them.
    tail: VecDeque<String>,
}

impl Entries {
    fn push(&mut self, text: String) {
        self.bytes += ENTRY_BYTES + text.len();
        self.list.push((SystemTime::now(), text));
    }
}

impl Log {
    /// Starts a step, or a further part of one.
    pub(super) fn begin(&self, step: &str, text: &str) {
        let mut entries = self.0.lock();
        entries.step = Some(step.to_owned());
        entries.tail.clear();
        entries.push(format!("[{step}] {}", human::excerpt(text)));
    }

    /// Adds a line to the current step, unless it is the last line already.
    pub(super) fn note(&self, text: &str) {
        let mut entries = self.0.lock();
        if entries.bytes < BYTES_MAX && entries.list.last().is_none_or(|(_, last)| last != text) {
            entries.push(text.to_owned());
        }
    }

    pub(super) fn step(&self) -> Option<String> {
        self.0.lock().step.clone()
    }

    /// Returns the current step's last output, with a line break before each line.
    pub(super) fn tail(&self) -> String {
        self.0.lock().tail.iter().flat_map(|line| ["\n", line.as_str()]).collect()
    }

    pub(super) fn page(&self, offset: usize, limit: Option<usize>) -> Vec<Value> {
        let count = limit.unwrap_or(PAGE_MAX).min(PAGE_MAX);
        let entries = self.0.lock();
        let page = entries.list.iter().skip(offset).take(count).map(|(time, message)| {
            let timestamp = humantime::format_rfc3339_millis(*time).to_string();
            json!({"timestamp": timestamp, "level": "info", "message": message})
        });
        page.collect()
    }

    /// Returns a writer for one output of a command.
    pub(super) fn writer(&self) -> Lines<'_> {
        Lines { log: self, line: Vec::new() }
    }

    fn output(&self, line: &[u8]) {
        let text = String::from_utf8_lossy(line).replace('\t', " ");
        let text = human::printable(&text);
        let mut entries = self.0.lock();
        if entries.bytes < BYTES_MAX {
            entries.push(text.clone());
            if entries.bytes >= BYTES_MAX {
                entries.push("The log is full, so further output is left out.".to_owned());
            }
        }

        if entries.tail.len() == TAIL_LINES {
            entries.tail.pop_front();
        }
        entries.tail.push_back(text);
    }
}

/// A writer that logs each line that is not empty.
#[derive(Debug)]
pub(super) struct Lines<'a> {
    log: &'a Log,
    line: Vec<u8>,
}

impl Lines<'_> {
    fn end_line(&mut self) {
        if !self.line.is_empty() {
            self.log.output(&self.line);
            self.line.clear();
        }
    }
}

impl Drop for Lines<'_> {
    fn drop(&mut self) {
        self.end_line();
    }
}

impl AsyncWrite for Lines<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        for &byte in bytes {
            let is_break = matches!(byte, b'\n' | b'\r');
            if is_break || self.line.len() == LINE_MAX {
                self.end_line();
            }
            if !is_break {
                self.line.push(byte);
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
    async fn a_flood_is_cut_but_keeps_its_end() {
        let log = Log::default();
        let mut writer = log.writer();
        writer.write_all(&vec![b'x'; 2 * BYTES_MAX]).await.unwrap();
        writer.write_all(b"\r\nthe\x07end").await.unwrap();
        drop(writer);
        assert!(log.0.lock().bytes < BYTES_MAX + 2 * LINE_MAX);
        assert!(log.tail().ends_with("x\nthe\u{fffd}end"));
    }
}

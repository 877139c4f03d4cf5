//! Streaming scan of one file, in fixed-size windows with surrounding context. It counts lines and
//! limits the number of findings.
//!
//! A position is evaluated only from its context ([`engine::BEFORE`] and [`engine::AFTER`]), in the
//! window in which it starts. Findings therefore do not depend on how the input is chunked.

use std::fmt;

use super::encoded::{self, Decoded, Decoder};
use super::engine::{self, AFTER, BEFORE};
use super::names::{self, Kind};
use super::{FINDINGS_MAX, Finding, Rule, assignment};

/// Size of a window. Large compared with its context, but small in memory.
const WINDOW: usize = 128 << 10;

/// The scan of one file. Its memory use is independent of the file's size.
pub struct FileScan {
    path: Vec<u8>,
    kind: Kind,
    window: usize,
    /// Searched bytes retained as context, followed by unsearched bytes.
    buffer: Vec<u8>,
    /// Number of bytes in the buffer that have been searched.
    searched: usize,
    /// Number of newlines before the start of the buffer.
    lines_before: u64,
    /// Whether the file has any byte other than whitespace and NUL.
    has_content: bool,
    /// The findings so far, each with its line.
    findings: Vec<(u64, Rule)>,
    /// The first two bytes, which may be a byte order mark.
    head: Vec<u8>,
    decoder: Decoder,
    /// The findings in encoded values.
    decoded: Vec<(u64, Rule)>,
}

impl FileScan {
    /// Starts the scan of the file at `path` in the image.
    pub fn new(path: &[u8]) -> Self {
        Self::with(path, names::kind_of(path), WINDOW)
    }

    /// Starts the scan of a text that is not a file.
    pub(super) fn of_text(place: &[u8]) -> Self {
        Self::with(place, Kind::Text, WINDOW)
    }

    pub(super) fn with(path: &[u8], kind: Kind, window: usize) -> Self {
        Self {
            path: path.to_vec(),
            kind,
            window,
            buffer: Vec::new(),
            searched: 0,
            lines_before: 0,
            has_content: false,
            findings: Vec::new(),
            head: Vec::new(),
            decoder: Decoder::new(encoded::LEVELS),
            decoded: Vec::new(),
        }
    }

    /// Scans the file's next bytes. Chunks can have any size.
    pub fn data(&mut self, bytes: &[u8]) {
        self.has_content =
            self.has_content || bytes.iter().any(|b| *b != 0 && !b.is_ascii_whitespace());

        let (head, rest) = bytes.split_at(bytes.len().min(2 - self.head.len()));
        self.head.extend(head);
        self.text(head);
        match self.head[..] {
            // Secrets are ASCII, so UTF-16 without its zero bytes shows them.
            [0xff, 0xfe] | [0xfe, 0xff] => {
                self.text(&rest.iter().copied().filter(|byte| *byte != 0).collect::<Vec<_>>());
            }
            _ => self.text(rest),
        }
    }

    fn text(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(self.window) {
            if self.is_full() {
                return;
            }
            self.decoder.data(piece, &mut |value| scan_decoded(value, &mut self.decoded));
            self.buffer.extend_from_slice(piece);
            while self.buffer.len() >= self.searched + self.window + AFTER {
                self.search(self.searched + self.window);
                self.trim_buffer();
            }
        }
    }

    /// Scans a hole of `len` zero bytes. Zeros beyond the context size cannot affect findings and
    /// are skipped, so large sparse files are cheap.
    pub fn zeros(&mut self, len: u64) {
        const ENOUGH: [u8; BEFORE + AFTER] = [0; BEFORE + AFTER];
        let enough = usize::try_from(len).map_or(ENOUGH.len(), |len| len.min(ENOUGH.len()));
        self.data(&ENOUGH[..enough]);
    }

    /// Finishes the scan and returns the findings, sorted by line.
    pub fn finish(mut self) -> Vec<Finding> {
        self.search_rest();
        if let Kind::Whole(rule) = self.kind
            && self.has_content
        {
            self.findings.insert(0, (0, rule));
        }

        self.drop_duplicates();
        self.findings.sort_by_key(|(line, rule)| (*line, rule.id));
        self.findings.truncate(FINDINGS_MAX);

        let path = self.path;
        self.findings
            .into_iter()
            .map(|(line, rule)| Finding { path: path.clone(), line, rule: rule.id })
            .collect()
    }

    fn search_rest(&mut self) {
        self.search(self.buffer.len());
        self.decoder.finish(&mut |value| scan_decoded(value, &mut self.decoded));
        for finding in std::mem::take(&mut self.decoded) {
            if !self.is_full() && !self.findings.contains(&finding) {
                self.findings.push(finding);
            }
        }
    }

    fn is_full(&self) -> bool {
        self.findings.len() >= FINDINGS_MAX
    }

    /// Searches the buffer up to `end`.
    fn search(&mut self, end: usize) {
        let mut counted = 0;
        let mut lines = self.lines_before;
        for (at, rule) in engine::search(&self.buffer, self.searched..end, self.kind) {
            if self.is_full() {
                break;
            }
            lines += newlines(&self.buffer[counted..at]);
            counted = at;
            if !self.findings.contains(&(lines + 1, rule)) {
                self.findings.push((lines + 1, rule));
            }
        }
        self.searched = end;
    }

    /// Discards searched bytes that are no longer needed as context.
    fn trim_buffer(&mut self) {
        let unneeded = self.searched.saturating_sub(BEFORE);
        self.lines_before += newlines(&self.buffer[..unneeded]);
        self.buffer.drain(..unneeded);
        self.searched -= unneeded;
    }

    /// Drops generic assignment findings on lines that a specific rule also matched.
    fn drop_duplicates(&mut self) {
        let explained: Vec<u64> = self
            .findings
            .iter()
            .filter(|(_, rule)| *rule != assignment::RULE)
            .map(|(line, _)| *line)
            .collect();
        self.findings.retain(|(line, rule)| *rule != assignment::RULE || !explained.contains(line));
    }
}

/// Scans a decoded value, and adds its findings under the line on which the value starts.
fn scan_decoded(value: Decoded, findings: &mut Vec<(u64, Rule)>) {
    if findings.len() >= FINDINGS_MAX {
        return;
    }

    let decoder = Decoder::new(value.levels);
    let mut scan = FileScan { decoder, ..FileScan::with(b"", Kind::Plain, WINDOW) };
    scan.data(&value.text);
    scan.search_rest();

    for (_, rule) in scan.findings {
        if !findings.contains(&(value.line, rule)) {
            findings.push((value.line, rule));
        }
    }
}

/// Omits the buffer, so that file content never reaches logs.
impl fmt::Debug for FileScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileScan")
            .field("path", &String::from_utf8_lossy(&self.path))
            .field("found", &self.findings)
            .finish_non_exhaustive()
    }
}

fn newlines(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

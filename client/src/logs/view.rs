//! Selects and formats the records of a log. Lines are counted across stdout and stderr.

use std::io::{self, Write};

use towline_proto::v1::{LogPart, LogRecord};

use crate::output::time;

/// The options for printing a log, and the position in each output.
#[derive(Debug)]
pub(super) struct View {
    since_ms: u64,
    timestamps: bool,
    /// Whether stdout and stderr are at the start of a line.
    at_line_start: [bool; 2],
}

/// The records to print.
#[derive(Debug)]
pub(super) struct Selected {
    pub(super) records: Vec<LogRecord>,
    /// Whether output that the log has dropped could have been selected too.
    pub(super) lacks_start: bool,
}

impl View {
    pub(super) fn new(since_ms: u64, timestamps: bool) -> Self {
        Self { since_ms, timestamps, at_line_start: [true; 2] }
    }

    /// Returns the last `lines` lines of the output that is recent enough.
    pub(super) fn select(&self, part: &LogPart, lines: usize) -> Selected {
        let mut records = Vec::new();
        let mut lines_wanted = lines;
        let mut is_last_byte = true;
        let mut lacks_start = part.offset > 0;

        for record in part.records.iter().rev() {
            if lines_wanted == 0 || record.unix_ms < self.since_ms {
                lacks_start = false;
                continue;
            }

            // Count newlines backwards until there are enough lines. The newline that ends the log
            // starts no line.
            let before_first = record.data.iter().rposition(|byte| {
                let ends_log = std::mem::take(&mut is_last_byte);
                if *byte == b'\n' && !ends_log {
                    lines_wanted -= 1;
                }
                lines_wanted == 0
            });
            let data = record.data[before_first.map_or(0, |at| at + 1)..].to_vec();
            records.push(LogRecord { data, ..*record });
        }

        records.reverse();
        Selected { records, lacks_start: lacks_start && lines_wanted > 0 }
    }

    /// Writes each record to the output that it came from.
    pub(super) fn print(&mut self, records: &[LogRecord]) -> io::Result<()> {
        for record in records {
            if record.stderr {
                self.write(record, &mut io::stderr().lock())?;
            } else {
                self.write(record, &mut io::stdout().lock())?;
            }
        }
        Ok(())
    }

    fn write(&mut self, record: &LogRecord, out: &mut impl Write) -> io::Result<()> {
        let stamp =
            if self.timestamps { time::rfc3339(record.unix_ms) + " " } else { String::new() };
        let at_line_start = &mut self.at_line_start[usize::from(record.stderr)];
        let mut bytes = Vec::new();
        for line in record.data.split_inclusive(|byte| *byte == b'\n') {
            if *at_line_start {
                bytes.extend_from_slice(stamp.as_bytes());
            }
            bytes.extend_from_slice(line);
            *at_line_start = line.ends_with(b"\n");
        }
        out.write_all(&bytes)?;
        out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a log that has dropped its start, with one record per second.
    fn log(records: &[&str]) -> LogPart {
        let record = |(second, text): (u64, &&str)| LogRecord {
            unix_ms: second * 1000,
            stderr: false,
            data: text.as_bytes().to_vec(),
        };
        LogPart {
            offset: 9,
            records: (1..).zip(records).map(record).collect(),
            ..Default::default()
        }
    }

    fn shown(mut view: View, part: &LogPart, lines: usize) -> (String, bool) {
        let selected = view.select(part, lines);
        let mut out = Vec::new();
        selected.records.iter().for_each(|record| view.write(record, &mut out).unwrap());
        (String::from_utf8(out).unwrap(), selected.lacks_start)
    }

    #[test]
    fn tail_counts_lines_across_records() {
        let part = log(&["a\nb", "b\n", "\nc\n"]);
        let cases = [(0, ""), (1, "c\n"), (2, "\nc\n"), (3, "bb\n\nc\n"), (4, "a\nbb\n\nc\n")];
        for (lines, text) in cases {
            assert_eq!(shown(View::new(0, false), &part, lines), (text.into(), lines == 4));
        }
        assert_eq!(shown(View::new(0, false), &log(&["a\nunfinished"]), 1).0, "unfinished");
    }

    #[test]
    fn since_drops_older_records_and_timestamps_start_each_line() {
        let part = log(&["old\n", "a\nb", "b\n"]);
        let text = "1970-01-01T00:00:02.000Z a\n1970-01-01T00:00:02.000Z bb\n";
        assert_eq!(shown(View::new(2000, true), &part, usize::MAX), (text.into(), false));
        assert_eq!(shown(View::new(2000, false), &part, 1).0, "bb\n");
    }
}

//! The newest output of a command, with the time of each write.
//!
//! The guest agent records it, and the node keeps a copy that outlives the VM. An offset counts the
//! bytes of stdout and stderr together. The whole log fits in one frame.

use std::collections::VecDeque;

use crate::limits::{DATA_CHUNK_MAX, LOG_MAX, LOG_TAIL};
use crate::v1::{CommandPosition, CommandUpdate, LogPart, LogRecord};

/// An upper bound on the bytes that encoding adds to a record.
const RECORD_OVERHEAD: usize = 32;
/// Writes within this time of a record's first one join it, so that tiny writes cost little.
const MERGE_WINDOW_MS: u64 = 100;

/// The log of one command.
#[derive(Debug, Default)]
pub struct CommandLog {
    exec_id: Vec<u8>,
    /// The offset of the oldest record.
    offset: u64,
    /// The offset after the newest record.
    end: u64,
    records: VecDeque<LogRecord>,
    /// The records' share of [`LOG_MAX`].
    size: usize,
    ended: bool,
}

impl CommandLog {
    /// Creates the empty log of a command.
    pub fn new(exec_id: &[u8]) -> Self {
        Self { exec_id: exec_id.to_vec(), ..Self::default() }
    }

    /// Returns the command's id; empty before the first command.
    pub fn exec_id(&self) -> &[u8] {
        &self.exec_id
    }

    /// Returns the offset after the newest output.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the log's share of the limits, in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns whether the command has exited and all of its output was recorded.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Records that no more output follows.
    pub fn finish(&mut self) {
        self.ended = true;
    }

    /// Appends output, and drops the oldest beyond [`LOG_MAX`].
    pub fn push(&mut self, unix_ms: u64, stderr: bool, data: &[u8]) {
        for data in data.chunks(DATA_CHUNK_MAX) {
            match self.records.back_mut() {
                Some(last)
                    if last.stderr == stderr
                        && unix_ms.abs_diff(last.unix_ms) < MERGE_WINDOW_MS
                        && last.data.len() + data.len() <= DATA_CHUNK_MAX =>
                {
                    last.data.extend_from_slice(data);
                }
                _ => {
                    self.records.push_back(LogRecord { unix_ms, stderr, data: data.to_vec() });
                    self.size += RECORD_OVERHEAD;
                }
            }
            self.size += data.len();
            self.end = self.end.saturating_add(data.len() as u64);

            while self.size > LOG_MAX
                && let Some(oldest) = self.records.pop_front()
            {
                self.size -= oldest.data.len() + RECORD_OVERHEAD;
                self.offset = self.offset.saturating_add(oldest.data.len() as u64);
            }
        }
    }

    /// Drops the oldest output until the size is at most `max`.
    pub fn shorten(&mut self, max: usize) {
        while self.size > max
            && let Some(oldest) = self.records.front_mut()
        {
            let dropped = oldest.data.len().min(self.size - max);
            oldest.data = oldest.data.split_off(dropped);
            self.size -= dropped;
            self.offset = self.offset.saturating_add(dropped as u64);
            if oldest.data.is_empty() {
                self.records.pop_front();
                self.size -= RECORD_OVERHEAD;
            }
        }

        self.records.shrink_to_fit();
    }

    /// Returns the output that is new to a reader who has read the command `exec_id` up to `offset`.
    /// That is the whole log if it belongs to another command.
    pub fn after(&self, exec_id: &[u8], offset: u64) -> LogPart {
        let read_to = if exec_id == self.exec_id { offset } else { 0 };
        let offset = read_to.clamp(self.offset, self.end);
        let mut missing = usize::try_from(self.end - offset).unwrap_or(usize::MAX);

        // Collect from the newest record backwards. The oldest one that is needed may be cut.
        let mut records = Vec::new();
        for record in self.records.iter().rev() {
            if missing == 0 {
                break;
            }
            let data = record.data[record.data.len().saturating_sub(missing)..].to_vec();
            missing -= data.len();
            records.push(LogRecord { data, ..*record });
        }
        records.reverse();

        let exec_id = self.exec_id.clone();
        LogPart { exec_id, offset, records, ended: self.ended, attachable: false }
    }

    /// Adds a part of another log. One that does not continue this log replaces it.
    pub fn apply(&mut self, part: &LogPart) {
        if part.exec_id != self.exec_id || part.offset != self.end {
            *self = Self { offset: part.offset, end: part.offset, ..Self::new(&part.exec_id) };
        }
        for record in &part.records {
            self.push(record.unix_ms, record.stderr, &record.data);
        }
        self.ended = part.ended;
    }
}

impl LogPart {
    /// Returns the offset after the last record.
    pub fn end(&self) -> u64 {
        let len: u64 = self.records.iter().map(|record| record.data.len() as u64).sum();
        self.offset.saturating_add(len)
    }
}

impl CommandUpdate {
    /// Returns the position of a reader who has this update.
    pub fn position(&self) -> Option<CommandPosition> {
        let part = self.part.as_ref()?;
        Some(CommandPosition {
            exec_id: part.exec_id.clone(),
            offset: part.end(),
            ended: part.ended,
            exited: self.info.as_ref()?.exited.is_some(),
        })
    }
}

/// One of the logs that share a limit.
#[derive(Debug, Clone, Copy)]
pub struct Share {
    /// Its size in bytes.
    pub size: usize,
    /// Whether its command has ended, and is not the newest main command.
    pub is_past: bool,
}

/// Returns the index of the log to shorten and its new size, if the logs exceed `total_max`. The
/// oldest past log is cut to its tail first. If none is left, the longest log is halved.
pub fn next_to_shorten(
    oldest_first: impl Iterator<Item = Share> + Clone,
    total_max: usize,
) -> Option<(usize, usize)> {
    if oldest_first.clone().map(|log| log.size).sum::<usize>() <= total_max {
        return None;
    }

    // The margin keeps a file's own overhead from selecting a log that is already short.
    let past = oldest_first.clone().position(|log| log.is_past && log.size > 2 * LOG_TAIL);
    if let Some(index) = past {
        return Some((index, LOG_TAIL));
    }

    let (index, longest) = oldest_first.enumerate().max_by_key(|(_, log)| log.size)?;
    Some((index, longest.size / 2))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::limits::FRAME_BODY_MAX;

    fn text(part: &LogPart) -> Vec<u8> {
        part.records.iter().flat_map(|record| record.data.clone()).collect()
    }

    #[test]
    fn a_reader_gets_exactly_what_it_lacks() {
        let mut log = CommandLog::new(b"a");
        log.push(1000, false, b"one ");
        log.push(1001, false, b"two ");
        log.push(1002, true, b"three");
        assert_eq!(log.after(b"", 0).records.len(), 2, "close writes are merged");
        assert_eq!(text(&log.after(b"a", 4)), b"two three");
        assert_eq!(text(&log.after(b"b", 4)), b"one two three");
        let beyond = log.after(b"a", 99);
        assert_eq!((beyond.offset, beyond.records.len()), (13, 0));
    }

    #[test]
    fn the_newest_output_is_kept_and_fits_in_a_frame() {
        for (len, writes) in [(1, 50_000), (100_000, 30)] {
            let mut log = CommandLog::new(&[7; 16]);
            for index in 0..writes {
                log.push(u64::MAX - index, index % 2 == 0, &vec![b'x'; len]);
            }
            log.push(0, false, b"last");
            let part = log.after(b"", 0);
            assert!(part.offset > 0 && part.encoded_len() <= FRAME_BODY_MAX);
            assert_eq!(part.end(), writes * len as u64 + 4);
            assert!(text(&part).ends_with(b"xlast"));
        }
    }

    #[test]
    fn a_copy_follows_the_log_across_gaps_and_commands() {
        let mut log = CommandLog::new(b"a");
        let mut copy = CommandLog::default();
        let mut update = |log: &CommandLog| {
            copy.apply(&log.after(copy.exec_id(), copy.end()));
            assert_eq!(copy.after(b"", 0), log.after(b"", 0));
        };
        log.push(1, false, b"first");
        update(&log);
        log.push(500, true, b"second");
        update(&log);
        log.push(900, false, &vec![b'x'; 2 * LOG_MAX]);
        log.finish();
        update(&log);
        update(&CommandLog::new(b"b"));
    }

    #[test]
    fn a_shortened_log_keeps_its_end_and_its_offsets() {
        let mut log = CommandLog::new(b"a");
        log.push(0, true, b"first");
        log.push(0, false, b"second");
        log.shorten(RECORD_OVERHEAD + 3);
        let part = log.after(b"", 0);
        assert_eq!((part.offset, text(&part), log.size()), (8, b"ond".into(), RECORD_OVERHEAD + 3));
        log.shorten(0);
        assert_eq!((log.after(b"", 0).offset, log.size()), (11, 0));
    }

    #[test]
    fn past_logs_are_shortened_before_the_longest() {
        let past = |size| Share { size, is_past: true };
        let current = |size| Share { size, is_past: false };
        let next = |logs: &[Share]| next_to_shorten(logs.iter().copied(), LOG_MAX);
        assert_eq!(next(&[past(LOG_MAX)]), None);
        assert_eq!(next(&[current(LOG_MAX), past(9), past(LOG_MAX / 2)]), Some((2, LOG_TAIL)));
        assert_eq!(next(&[past(LOG_TAIL), current(LOG_MAX), current(9)]), Some((1, LOG_MAX / 2)));
    }

    #[test]
    fn absurd_offsets_do_not_overflow() {
        let records = vec![LogRecord { unix_ms: 0, stderr: false, data: vec![0; 2 * LOG_MAX] }];
        let mut log = CommandLog::default();
        log.apply(&LogPart { offset: u64::MAX - 5, records, ..LogPart::default() });
        assert_eq!(log.after(b"", 0).end(), u64::MAX);
    }
}

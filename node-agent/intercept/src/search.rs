//! Finds the values of secrets in a stream, in one pass and without IO.
//!
//! The search follows every reading of the stream's escapes at once, as a regular expression
//! engine follows the states of an NFA. Its work for each byte and its memory are bounded.

use std::collections::VecDeque;
use std::ops::Range;

use crate::escapes::{OpenEscapes, Reading, Unit};
use crate::patterns::{Form, Patterns};

/// Minimum length of the start of a value that is withheld while the server pauses. A shorter one
/// would often end a complete message, and stall it.
const MIN_WITHHELD: usize = 4;
/// The bytes that the escapes of a match may take: this many for each character, or `MIN_SPELLING`
/// in all if that is more.
const SPELLING_FACTOR: u64 = 64;
const MIN_SPELLING: u64 = 256 << 10;
/// The partial matches that are followed for each reading: `MIN_CANDIDATES`, and more for each
/// secret. Only a value that repeats its own start can have more, and the earliest are then kept.
const MIN_CANDIDATES: usize = 64;
const CANDIDATES_PER_SECRET: usize = 4;

/// A partial match.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    escapes: OpenEscapes,
    /// The number of the form's bytes that have matched. While it is zero, any form may follow.
    matched: usize,
    form: usize,
    start: u64,
}

/// The search of one stream. Every call must be given the same patterns.
#[derive(Default)]
pub(crate) struct Search {
    /// The number of bytes that have been read.
    position: u64,
    candidates: Vec<Candidate>,
    /// The candidates before the last byte. The field only saves an allocation.
    previous: Vec<Candidate>,
    /// The latest positions that no reading has inside an escape.
    boundaries: VecDeque<u64>,
    /// The position after the last line feed, unless a match can span lines.
    line_start: u64,
}

impl Search {
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Reads `text` until `budget`, a number of steps, is spent. Returns the number of bytes read.
    /// Matches may overlap, and are found in the order of their ends.
    pub(crate) fn read<'a>(
        &mut self,
        patterns: &'a Patterns,
        text: &[u8],
        budget: &mut usize,
        mut on_match: impl FnMut(Range<u64>, &'a Form),
    ) -> usize {
        let start = self.position;
        let mut read = 0;
        while read < text.len() && *budget > 0 {
            if self.candidates.is_empty() {
                let skipped = patterns.skip(&text[read..]);
                self.add_boundaries(patterns, self.position..self.position + skipped as u64);
                self.position += skipped as u64;
                read += skipped;
            }
            *budget = budget.saturating_sub(self.candidates.len() + 1);
            self.step(patterns, text[read], &mut on_match);
            read += 1;
        }

        if !patterns.is_multiline
            && let Some(at) = memchr::memrchr(b'\n', &text[..read])
        {
            self.line_start = start + at as u64 + 1;
        }
        read
    }

    fn step<'a>(
        &mut self,
        patterns: &'a Patterns,
        byte: u8,
        on_match: &mut impl FnMut(Range<u64>, &'a Form),
    ) {
        let end = self.position + 1;
        if self.candidates.iter().all(|candidate| candidate.escapes.is_empty()) {
            self.add_boundaries(patterns, self.position..end);
        }

        // A match may start at any byte.
        self.candidates.push(Candidate { start: self.position, ..Candidate::default() });
        self.position = end;

        std::mem::swap(&mut self.candidates, &mut self.previous);
        let next = &mut self.candidates;
        for candidate in self.previous.drain(..) {
            let Candidate { escapes, matched, form, start } = candidate;
            let forms = if matched == 0 { 0..patterns.forms.len() } else { form..form + 1 };
            escapes.read(Unit::Byte(byte), &mut |reading| match reading {
                Reading::Open(escapes) => next.push(Candidate { escapes, ..candidate }),
                Reading::Complete(unit) => {
                    for form in forms.clone() {
                        let text = &patterns.forms[form].text;
                        match unit.find_at(text, matched) {
                            Some(matched) if matched < text.len() => {
                                let escapes = OpenEscapes::default();
                                next.push(Candidate { escapes, matched, form, start });
                            }
                            Some(_) => on_match(start..end, &patterns.forms[form]),
                            None => {}
                        }
                    }
                }
            });
        }

        self.prune(MIN_CANDIDATES + CANDIDATES_PER_SECRET * patterns.secret_count);
    }

    /// Keeps the earliest of equal candidates, and at most `limit` for each reading.
    fn prune(&mut self, limit: usize) {
        let candidates = &mut self.candidates;
        candidates.sort_unstable();
        candidates.dedup_by_key(|candidate| (candidate.escapes, candidate.matched, candidate.form));
        if candidates.len() > limit {
            let readings = candidates.chunk_by(|left, right| left.escapes == right.escapes);
            let survivors = readings.flat_map(|reading| {
                let (unmatched, matched) = reading.split_at(usize::from(reading[0].matched == 0));
                unmatched.iter().chain(&matched[matched.len().saturating_sub(limit)..])
            });
            *candidates = survivors.copied().collect();
        }
    }

    fn add_boundaries(&mut self, patterns: &Patterns, positions: Range<u64>) {
        let capacity = patterns.longest + 1;
        let first = positions.start.max(positions.end.saturating_sub(capacity as u64));
        self.boundaries.extend(first..positions.end);
        self.boundaries.drain(..self.boundaries.len().saturating_sub(capacity));
    }

    /// Returns the position before which no further match can start. That is after every complete
    /// line, so server-sent events are not delayed.
    ///
    /// The result must not reveal anything about the values, or the guest could test a guess by the
    /// size of the chunks that it receives. It therefore depends only on the length of the longest
    /// form. A match has a character for each boundary in it, so it spans no more boundaries than that.
    pub(crate) fn safe_end(&self, patterns: &Patterns) -> u64 {
        let boundary =
            if self.boundaries.len() > patterns.longest { self.boundaries.front() } else { None };
        let spelling = MIN_SPELLING.max(SPELLING_FACTOR * patterns.longest as u64);
        self.line_start.max(*boundary.unwrap_or(&0)).max(self.position.saturating_sub(spelling))
    }

    /// Returns the position at which a value seems to have started, or else the end.
    pub(crate) fn end_at_pause(&self, patterns: &Patterns) -> u64 {
        let started = self.candidates.iter().filter(|candidate| {
            candidate.matched + usize::from(!candidate.escapes.is_empty()) >= MIN_WITHHELD
        });
        let start = started.map(|candidate| candidate.start).min();
        start.unwrap_or(self.position).max(self.safe_end(patterns))
    }
}

//! Overwrites the values of secrets in responses, without IO.
//!
//! A mask is as long as the text that it covers, so that `Content-Length` and the length prefixes
//! inside a body, such as those of gRPC and git, stay correct.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::patterns::Patterns;
use crate::search::Search;

const MASK: u8 = b'*';
/// The steps of a stream's search after which other tasks get their turn.
const STREAM_BUDGET: usize = 100_000;
/// The steps of the search of a head, which cannot be interrupted. Whatever is left after them is
/// masked. Ordinary text takes at most a few steps for each byte.
const HEAD_BUDGET: usize = 4_000_000;
/// The standard headers whose URLs a client follows.
const URL_HEADERS: [&str; 4] = ["content-location", "link", "location", "refresh"];

/// Patterns, and the function that is told the name of each secret found.
#[derive(Clone)]
pub(crate) struct Mask {
    pub(crate) patterns: Arc<Patterns>,
    pub(crate) on_match: Arc<dyn Fn(&str) + Send + Sync>,
}

/// A match, or several that overlap.
struct Span<'a> {
    range: Range<usize>,
    /// The placeholder of the value that the whole span spells.
    placeholder: Option<&'a str>,
}

impl Mask {
    /// Masks a short text that is complete.
    pub(crate) fn bytes(&self, text: &[u8]) -> Vec<u8> {
        let mut budget = HEAD_BUDGET;
        replace(text, &self.spans(text, &mut budget), false)
    }

    /// Masks the values of headers or trailers, and drops those whose name has a match.
    ///
    /// A URL gets the placeholder instead of a mask. If the guest follows it, the placeholder
    /// becomes the value again, but only for the secret's hosts.
    pub(crate) fn headers(&self, headers: &mut HeaderMap) {
        let mut budget = HEAD_BUDGET;
        for (name, value) in &std::mem::take(headers) {
            if !self.spans(name.as_ref(), &mut budget).is_empty() {
                continue;
            }
            let spans = self.spans(value.as_bytes(), &mut budget);
            if spans.is_empty() {
                headers.append(name, value.clone());
            } else if let Ok(value) =
                HeaderValue::from_bytes(&replace(value.as_bytes(), &spans, is_url(name, value)))
            {
                headers.append(name, value);
            }
        }
    }

    /// Returns the spans of a complete text, in order.
    fn spans(&self, text: &[u8], budget: &mut usize) -> Vec<Span<'_>> {
        let mut spans: Vec<Span<'_>> = Vec::new();
        let read = Search::default().read(&self.patterns, text, budget, |positions, form| {
            (self.on_match)(&form.name);
            let range = offset(positions.start, 0)..offset(positions.end, 0);
            let mut span = Span { range, placeholder: form.placeholder.as_deref() };

            // Merge the earlier spans that overlap this one. A placeholder only survives if its value
            // spells the whole merged span.
            while let Some(earlier) = spans.pop_if(|earlier| earlier.range.end > span.range.start) {
                if earlier.range.start <= span.range.start && earlier.range.end == span.range.end {
                    let is_same = earlier.range == span.range;
                    let own = if is_same { span.placeholder } else { None };
                    span.placeholder = earlier.placeholder.or(own);
                } else if earlier.range.start < span.range.start {
                    span.placeholder = None;
                }
                span.range.start = span.range.start.min(earlier.range.start);
            }
            spans.push(span);
        });

        // The budget has run out, and the unsearched rest could contain a value.
        if read < text.len() {
            return vec![Span { range: 0..text.len(), placeholder: None }];
        }
        spans
    }
}

/// Returns whether a header contains a URL. APIs have their own, such as `Operation-Location`.
fn is_url(name: &HeaderName, value: &HeaderValue) -> bool {
    URL_HEADERS.contains(&name.as_str())
        || name.as_str().ends_with("-location")
        || value.as_bytes().starts_with(b"https://")
}

fn replace(text: &[u8], spans: &[Span<'_>], with_placeholders: bool) -> Vec<u8> {
    let mut output = Vec::with_capacity(text.len());
    let mut copied = 0;
    for Span { range, placeholder } in spans {
        output.extend_from_slice(&text[copied..range.start]);
        match placeholder {
            Some(placeholder) if with_placeholders => {
                output.extend_from_slice(placeholder.as_bytes());
            }
            _ => output.resize(output.len() + range.len(), MASK),
        }
        copied = range.end;
    }
    output.extend_from_slice(&text[copied..]);
    output
}

/// Returns the index of a stream's position in a buffer that begins at `start`, or zero if the
/// position is before it.
pub(crate) fn offset(position: u64, start: u64) -> usize {
    usize::try_from(position.saturating_sub(start)).unwrap_or(usize::MAX)
}

/// The state of a stream, which decides how much of it may be released.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    /// More is arriving, so every byte that a match could include is withheld.
    Flowing,
    /// The server has paused, so only the start of a value is withheld.
    Paused,
    Ended,
}

/// The mask of one stream of bytes. Bytes are pushed, searched, and taken once no match can include
/// them.
pub(crate) struct Masker {
    pub(crate) mask: Mask,
    search: Search,
    /// The bytes that have not been taken. Those that have been searched are masked.
    pending: BytesMut,
    /// The number of bytes that have been taken.
    taken: u64,
    /// The latest bytes that were masked.
    masked: Range<u64>,
}

impl Masker {
    pub(crate) fn new(mask: Mask) -> Self {
        Self { mask, search: Search::default(), pending: BytesMut::new(), taken: 0, masked: 0..0 }
    }

    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.pending.extend_from_slice(chunk);
    }

    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn pushed(&self) -> u64 {
        self.taken + self.pending.len() as u64
    }

    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    pub(crate) fn has_matched(&self) -> bool {
        !self.masked.is_empty()
    }

    pub(crate) fn is_searched(&self) -> bool {
        self.search.position() == self.pushed()
    }

    /// Searches and masks some of the pushed bytes. A call takes a few milliseconds at most.
    pub(crate) fn search(&mut self) {
        let unsearched = &self.pending[offset(self.search.position(), self.taken)..];
        let mut ranges = Vec::new();
        let mut budget = STREAM_BUDGET;
        self.search.read(&self.mask.patterns, unsearched, &mut budget, |range, form| {
            (self.mask.on_match)(&form.name);
            ranges.push(range);
        });

        for range in ranges {
            let extends = self.masked.contains(&range.start);
            let start = if extends { self.masked.end } else { range.start };
            self.pending[offset(start, self.taken)..offset(range.end, self.taken)].fill(MASK);
            self.masked = if extends { self.masked.start..range.end } else { range };
        }
    }

    /// Takes the bytes that may be released, which are none until all have been searched.
    pub(crate) fn take(&mut self, progress: Progress) -> Bytes {
        let end = match progress {
            _ if !self.is_searched() => self.taken,
            Progress::Flowing => self.search.safe_end(&self.mask.patterns),
            Progress::Paused => self.search.end_at_pause(&self.mask.patterns),
            Progress::Ended => self.pushed(),
        };
        let released = self.pending.split_to(offset(end, self.taken));
        self.taken += released.len() as u64;
        released.freeze()
    }
}

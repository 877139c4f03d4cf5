//! Overwrites the values of secrets in responses, without IO.
//!
//! A mask is as long as the value, so that `Content-Length` and the length prefixes inside a body,
//! such as those of gRPC and git, stay correct.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, AhoCorasickKind, BuildError, MatchKind};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use percent_encoding::percent_encode;

use crate::inject::RESERVED;

const MASK: u8 = b'*';
/// Minimum length of a base64 form. A shorter one would match by chance.
const MIN_BASE64: usize = 6;
/// Minimum length of the start of a value that is withheld while the server pauses. A shorter one
/// would often end a complete message, and stall it.
const MIN_WITHHELD: usize = 4;

/// The forms in which the values of some secrets may be echoed.
pub(crate) struct Patterns {
    automaton: AhoCorasick,
    /// Each form, and the name of its secret.
    forms: Vec<(Vec<u8>, String)>,
    /// The most bytes of a form that can precede a chunk.
    overlap: usize,
    multiline: bool,
}

impl Patterns {
    pub(crate) fn new(values: &[(&str, &[u8])]) -> Result<Self, BuildError> {
        let mut unique = BTreeMap::new();
        for &(name, value) in values {
            unique.extend(forms(value).into_iter().map(|form| (form, name.to_owned())));
        }
        let forms: Vec<_> = unique.into_iter().filter(|(form, _)| !form.is_empty()).collect();
        let automaton = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .kind(Some(AhoCorasickKind::ContiguousNFA))
            .build(forms.iter().map(|(form, _)| form))?;
        Ok(Self {
            overlap: automaton.max_pattern_len().saturating_sub(1),
            multiline: forms.iter().any(|(form, _)| form.contains(&b'\n')),
            automaton,
            forms,
        })
    }
}

/// Returns a value as it is, in lower case, and escaped for URIs, JSON and base64.
fn forms(value: &[u8]) -> Vec<Vec<u8>> {
    let mut texts = Vec::new();
    let uri = Cow::from(percent_encode(value, RESERVED)).into_owned();
    texts.extend([lower_case_escapes(&uri), uri.replace("%2F", "/"), uri.replace("%20", "+"), uri]);
    if let Ok(text) = str::from_utf8(value) {
        let quoted = serde_json::Value::from(text).to_string();
        let json = &quoted[1..quoted.len() - 1];
        texts.extend([json.replace('/', "\\/"), json.into()]);
    }
    // The value may start at any of three offsets in a base64 group. Each form has only the
    // characters that do not depend on the bytes around the value.
    for offset in 0..3_usize {
        let shifted = [&[0; 2][..offset], value].concat();
        let own = (offset * 8).div_ceil(6)..shifted.len() * 8 / 6;
        for engine in [STANDARD_NO_PAD, URL_SAFE_NO_PAD].iter().filter(|_| own.len() >= MIN_BASE64)
        {
            texts.push(engine.encode(&shifted)[own.clone()].into());
        }
    }
    let plain = [value.to_vec(), value.to_ascii_lowercase()];
    texts.into_iter().map(String::into_bytes).chain(plain).collect()
}

fn lower_case_escapes(uri: &str) -> String {
    let mut lower = uri.to_owned();
    for (at, _) in uri.match_indices('%') {
        lower[at..at + 3].make_ascii_lowercase();
    }
    lower
}

/// Patterns, and the function that is told the name of each secret found.
#[derive(Clone)]
pub(crate) struct Mask {
    pub(crate) patterns: Arc<Patterns>,
    pub(crate) found: Arc<dyn Fn(&str) + Send + Sync>,
}

impl Mask {
    /// Overwrites the matches of `text` in `output`. The two end at the same byte of the stream.
    fn overwrite(&self, text: &[u8], output: &mut [u8]) {
        for found in self.patterns.automaton.find_iter(text) {
            let index = |at: usize| output.len().saturating_sub(text.len() - at);
            let range = index(found.start())..index(found.end());
            output[range].fill(MASK);
            (self.found)(&self.patterns.forms[found.pattern().as_usize()].1);
        }
    }

    pub(crate) fn bytes(&self, text: &[u8]) -> Vec<u8> {
        let mut output = text.to_vec();
        self.overwrite(text, &mut output);
        output
    }

    /// Masks the values of headers or trailers, and drops those whose name has a match.
    pub(crate) fn headers(&self, headers: &mut HeaderMap) {
        let matches = |text: &[u8]| self.patterns.automaton.is_match(text);
        if !headers.iter().any(|(name, value)| matches(name.as_ref()) || matches(value.as_ref())) {
            return;
        }
        for (name, value) in &std::mem::take(headers) {
            if self.bytes(name.as_ref()) == name.as_str().as_bytes()
                && let Ok(value) = HeaderValue::from_bytes(&self.bytes(value.as_bytes()))
            {
                headers.append(name, value);
            }
        }
    }
}

/// The mask of one stream of bytes. Bytes are pushed, and taken once no match can include them.
///
/// The number of bytes withheld between chunks does not depend on the values, because the guest
/// could otherwise test a guess by the size of the chunks.
pub(crate) struct Masker {
    pub(crate) mask: Mask,
    /// The end of the stream so far, unmasked.
    tail: Vec<u8>,
    /// The masked bytes that have not been taken.
    pending: BytesMut,
}

impl Masker {
    pub(crate) fn new(mask: Mask) -> Self {
        Self { mask, tail: Vec::new(), pending: BytesMut::new() }
    }

    pub(crate) fn overlap(&self) -> usize {
        self.mask.patterns.overlap
    }

    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn push(&mut self, chunk: &[u8]) {
        let overlap = self.overlap();
        let border = chunk.len().min(overlap);
        let seam_end = self.pending.len() + border;
        self.pending.extend_from_slice(chunk);
        self.tail.extend_from_slice(&chunk[..border]);
        self.mask.overwrite(&self.tail, &mut self.pending[..seam_end]);
        if chunk.len() > border {
            self.mask.overwrite(chunk, &mut self.pending);
            self.tail.clear();
            self.tail.extend_from_slice(&chunk[chunk.len() - overlap..]);
        } else {
            self.tail.drain(..self.tail.len().saturating_sub(overlap));
        }
    }

    /// Takes all but the last `withheld` bytes.
    pub(crate) fn take(&mut self, withheld: usize) -> Bytes {
        self.pending.split_to(self.pending.len().saturating_sub(withheld)).freeze()
    }

    /// Takes the bytes that are safe whatever follows. Those include every complete line, so
    /// server-sent events are not delayed.
    pub(crate) fn take_safe(&mut self) -> Bytes {
        let line = memchr::memrchr(b'\n', &self.tail).filter(|_| !self.mask.patterns.multiline);
        self.take(self.tail.len() - line.map_or(0, |at| at + 1))
    }

    /// Takes all but the start of a value, for a server that has paused.
    pub(crate) fn take_at_pause(&mut self) -> Bytes {
        let starts_form = |length: &usize| {
            let end = &self.tail[self.tail.len() - length..];
            self.mask.patterns.forms.iter().any(|(f, _)| f.len() > *length && f.starts_with(end))
        };
        let withheld = (MIN_WITHHELD..=self.tail.len()).rev().find(starts_form);
        self.take(withheld.unwrap_or(0))
    }

    /// Takes the rest of a stream that has ended, and begins a new one.
    pub(crate) fn finish(&mut self) -> Bytes {
        self.tail.clear();
        self.take(0)
    }
}

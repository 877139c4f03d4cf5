//! Finds and decodes encoded text in a stream: base64, gzip inside base64, hexadecimal and
//! percent-encoding. The result does not depend on how the stream is chunked.

use std::io::Read as _;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

/// The levels of nesting that are decoded. A Helm release in a Secret's manifest needs all of them.
pub(super) const LEVELS: u8 = 4;
/// The levels that decompression costs. It can therefore happen only once on the way down.
const GZIP_LEVELS: u8 = 2;
/// Maximum ratio of decompressed to compressed size.
const GZIP_RATIO_MAX: u64 = 20;
/// Minimum length of an encoded value.
const RUN_MIN: usize = 24;
/// The part of a value that is decoded.
const RUN_MAX: usize = 1 << 20;
/// Minimum length of a line after which a value continues on the next one.
const WRAPPED_LINE_MIN: usize = 60;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Whether a byte can be part of an encoded value.
static IS_ENCODED: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0_u8;
    while byte < 128 {
        table[byte as usize] =
            byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'-' | b'_' | b'%');
        byte += 1;
    }
    table
};

/// A decoded value.
pub(super) struct Decoded {
    /// The line on which the value starts.
    pub(super) line: u64,
    pub(super) text: Vec<u8>,
    /// The levels that remain for values inside this one.
    pub(super) levels: u8,
}

/// The search for encoded values in one stream.
#[derive(Default)]
pub(super) struct Decoder {
    levels: u8,
    /// The current run of encoded characters, without its line breaks.
    run: Vec<u8>,
    /// The characters of the run on the current line.
    column: usize,
    /// The line breaks inside and after the run.
    breaks: u64,
    /// The line breaks of the stream so far.
    newlines: u64,
    previous: u8,
}

impl Decoder {
    pub(super) fn new(levels: u8) -> Self {
        Self { levels, ..Self::default() }
    }

    /// Consumes the stream's next bytes, and passes each value that ends in them to `on_value`.
    pub(super) fn data(&mut self, mut bytes: &[u8], on_value: &mut impl FnMut(Decoded)) {
        while self.levels > 0 && !bytes.is_empty() {
            if self.run.is_empty() {
                let (skipped, rest) = bytes.split_at(without_runs(bytes));
                self.newlines += memchr::memchr_iter(b'\n', skipped).count() as u64;
                self.previous = skipped.last().copied().unwrap_or(self.previous);
                bytes = rest;
            }

            // In `\n`, the letter is not part of a value.
            let is_escape = self.previous == b'\\' && matches!(bytes, [b'n' | b'r' | b't', ..]);
            let len = if is_escape {
                0
            } else {
                bytes.iter().take_while(|byte| IS_ENCODED[usize::from(**byte)]).count()
            };
            let (encoded, rest) = bytes.split_at(len);
            self.run.extend(&encoded[..encoded.len().min(RUN_MAX - self.run.len())]);
            self.column += encoded.len();
            self.previous = encoded.last().copied().unwrap_or(self.previous);

            // The next byte ends the value, unless it wraps it: a break after a full line of base64, or
            // further blanks after such a break.
            let Some((&byte, rest)) = rest.split_first() else { return };
            let is_full_line = self.column >= WRAPPED_LINE_MIN && self.column.is_multiple_of(4);
            let is_break = is_escape || byte == b'\\' || byte.is_ascii_whitespace();
            if !is_break || !(is_full_line || self.column == 0) {
                self.finish(on_value);
            }

            let newlines = u64::from(byte == b'\n');
            if !self.run.is_empty() {
                self.breaks += newlines;
            }
            self.newlines += newlines;
            self.column = 0;
            self.previous = byte;
            bytes = rest;
        }
    }

    /// Ends the current value.
    pub(super) fn finish(&mut self, on_value: &mut impl FnMut(Decoded)) {
        let line = self.newlines - std::mem::take(&mut self.breaks) + 1;
        if let Some((text, levels)) = decode(&self.run, self.levels) {
            on_value(Decoded { line, text, levels });
        }
        self.run.clear();
    }
}

/// Returns the length of a prefix in which no value starts. It looks at only a few of the bytes.
fn without_runs(bytes: &[u8]) -> usize {
    let mut start = 0;
    while let Some(window) = bytes.get(start..start + RUN_MIN)
        && let Some(last) = window.iter().rposition(|byte| !IS_ENCODED[usize::from(*byte)])
    {
        start += last + 1;
    }
    start
}

/// Decodes a run that begins like text, and returns the text and the remaining levels.
fn decode(run: &[u8], levels: u8) -> Option<(Vec<u8>, u8)> {
    let head = run.get(..RUN_MIN)?;
    let text = if run.contains(&b'%') {
        let text: Vec<u8> = run.iter().map(|b| if *b == b'+' { b' ' } else { *b }).collect();
        let decoded: Vec<u8> = percent_encoding::percent_decode(&text).collect();
        // Each valid escape shortens the text. Without any, it was not encoded.
        if decoded.len() >= run.len() {
            return None;
        }
        decoded
    } else if head.iter().all(u8::is_ascii_hexdigit) && is_text(&hex(head)) {
        hex(run)
    } else if head.starts_with(b"H4sI") && levels > GZIP_LEVELS {
        let packed = base64(run)?;
        let mut text = Vec::new();
        let limit = packed.len() as u64 * GZIP_RATIO_MAX;
        // The part before damage or truncation is still scanned.
        let _ = flate2::read::GzDecoder::new(&packed[..]).take(limit).read_to_end(&mut text);
        return Some((text, levels - GZIP_LEVELS));
    } else if is_text(&base64(head)?) {
        base64(run)?
    } else {
        return None;
    };
    Some((text, levels - 1))
}

fn base64(run: &[u8]) -> Option<Vec<u8>> {
    // A single character after the last group encodes nothing.
    let whole = &run[..run.len() - usize::from(run.len() % 4 == 1)];
    let standard = whole.iter().map(|byte| match byte {
        b'-' => b'+',
        b'_' => b'/',
        other => *other,
    });
    BASE64.decode(standard.collect::<Vec<_>>()).ok()
}

/// Decodes hexadecimal digits up to the first other character.
fn hex(run: &[u8]) -> Vec<u8> {
    let (pairs, _) = run.as_chunks::<2>();
    pairs.iter().map_while(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect()
}

/// Returns whether the bytes are the beginning of a UTF-8 text.
fn is_text(bytes: &[u8]) -> bool {
    !bytes.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace())
        && str::from_utf8(bytes).err().is_none_or(|error| error.error_len().is_none())
}

//! Decodes the text files that people write, as editors and shells save them.
//!
//! Notepad adds a byte order mark, and Windows PowerShell's `>` writes UTF-16. Both end lines with
//! CRLF.

use std::borrow::Cow;

/// The error for a file that is binary or in an unknown encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not valid text; save the file as UTF-8")]
pub struct NotText {
    /// The first invalid line, counted from 1.
    pub line: usize,
}

impl From<NotText> for std::io::Error {
    fn from(error: NotText) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Returns a UTF-8 or UTF-16 file as a string with LF line endings and no byte order mark.
pub fn decode(file: &[u8]) -> Result<String, NotText> {
    let bytes = with_line_feeds(&transcode(file));
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let end = valid.find('\0').unwrap_or(valid.len());
    if end < bytes.len() {
        return Err(NotText { line: 1 + valid[..end].matches('\n').count() });
    }
    Ok(valid.to_owned())
}

/// Removes a byte order mark and converts UTF-16 to UTF-8, for formats that allow arbitrary bytes.
/// Invalid UTF-16 becomes NUL, which the caller must refuse.
pub fn transcode(file: &[u8]) -> Cow<'_, [u8]> {
    match file {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes).into(),
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes).into(),
        // Without a mark, UTF-16 shows in the NUL bytes of its first two characters.
        [1..=0x7f, 0, 1..=0x7f, 0, ..] => from_utf16(file, u16::from_le_bytes).into(),
        [0, 1..=0x7f, 0, 1..=0x7f, ..] => from_utf16(file, u16::from_be_bytes).into(),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => rest.into(),
    }
}

/// Converts CRLF to LF. A lone CR ends a line only in a file that has no LF.
pub fn with_line_feeds(text: &[u8]) -> Vec<u8> {
    if !text.contains(&b'\n') {
        return text.iter().map(|&byte| if byte == b'\r' { b'\n' } else { byte }).collect();
    }
    let lines = text.split(|&byte| byte == b'\n');
    let lines: Vec<&[u8]> = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line)).collect();
    lines.join(&b'\n')
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    let (units, odd) = bytes.as_chunks::<2>();
    let decoded = char::decode_utf16(units.iter().copied().map(unit));
    let mut text: String = decoded.map(|character| character.unwrap_or('\0')).collect();
    if !odd.is_empty() {
        text.push('\0');
    }
    text.into_bytes()
}

/// Truncates text to `max` characters, ending it with an ellipsis if it was longer.
pub fn shortened(text: &str, max: usize) -> String {
    match text.char_indices().nth(max) {
        None => text.to_owned(),
        Some(_) => text.chars().take(max.saturating_sub(1)).chain(['…']).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_ending_gives_the_same_text() {
        let plain = "name = \"zoë 🦀\"\nsize = 2\n";
        for mark in ["", "\u{feff}"] {
            for ending in ["\n", "\r\n", "\r"] {
                let text = format!("{mark}{}", plain.replace('\n', ending));
                let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
                let files: [Vec<u8>; 3] =
                    [text.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
                for file in files {
                    assert_eq!(decode(&file).as_deref(), Ok(plain), "{file:?}");
                }
            }
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        assert_eq!(decode(b"a\rb\n").as_deref(), Ok("a\rb\n"));
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let latin1 = &b"a\r\nb\r\ncaf\xe9\r\n"[..];
        let utf16_appended = b"a\nb\0c\0";
        let utf32 = b"\xff\xfe\0\0a\0\0\0";
        let cut = b"\xff\xfea\0\n\0b";
        for (file, line) in [(latin1, 3), (utf16_appended, 2), (utf32, 1), (cut, 2)] {
            assert_eq!(decode(file), Err(NotText { line }), "{file:?}");
        }
    }
}

//! Caps output for a model's context, and keeps the rest as MCP resources.
//!
//! A limit counts the bytes that are sent, so it applies to a text after JSON has escaped it.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::AsyncWrite;

/// Maximum bytes of output in the result of one call.
pub const INLINE_MAX: usize = 16 << 10;
/// The start of the URI of a stored output, which continues with its number.
pub const URI_PREFIX: &str = "towline://output/";
/// Bytes that are kept of the start of a stream, and of its end.
const END_MAX: usize = 4 << 20;
/// Maximum bytes and number of stored outputs. The oldest are dropped first.
const STORED_BYTES_MAX: usize = 64 << 20;
const STORED_MAX: usize = 256;

/// A writer that keeps the start and the end of a stream of any length. Clones share the content.
#[derive(Debug, Clone, Default)]
pub struct Capture(Arc<Mutex<Ends>>);

#[derive(Debug, Default)]
struct Ends {
    head: Vec<u8>,
    tail: VecDeque<u8>,
    total: u64,
}

impl Capture {
    /// Appends bytes.
    pub fn push(&self, bytes: &[u8]) {
        let mut ends = self.0.lock();
        ends.total += bytes.len() as u64;

        // Fill the head first. Everything after it passes through the tail, which retains only the
        // newest bytes.
        let (head, rest) = bytes.split_at(bytes.len().min(END_MAX - ends.head.len()));
        ends.head.extend_from_slice(head);

        let rest = &rest[rest.len().saturating_sub(END_MAX)..];
        let excess = (ends.tail.len() + rest.len()).saturating_sub(END_MAX);
        ends.tail.drain(..excess);
        ends.tail.extend(rest);
    }

    /// Returns the number of bytes written, including those that were dropped.
    pub fn total(&self) -> u64 {
        self.0.lock().total
    }

    /// Returns the kept bytes, with a marker in place of the dropped ones.
    pub fn bytes(&self) -> Vec<u8> {
        let ends = self.0.lock();
        let marker = match ends.total - (ends.head.len() + ends.tail.len()) as u64 {
            0 => String::new(),
            dropped => format!("\n[{dropped} bytes were dropped; write such output to a file]\n"),
        };
        let (older, newer) = ends.tail.as_slices();
        [ends.head.as_slice(), marker.as_bytes(), older, newer].concat()
    }
}

impl AsyncWrite for Capture {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.push(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Output that fits a limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capped {
    /// The whole output, or its start and its end around a marker.
    pub text: String,
    /// The resource with the whole output, if `text` is not complete.
    pub uri: Option<String>,
}

/// The error for a URI that names no stored output.
#[derive(Debug, thiserror::Error)]
#[error("there is no such output; only the latest {} MiB are kept", STORED_BYTES_MAX >> 20)]
pub struct UnknownOutput;

/// The outputs that did not fit a result. Clones share the content.
#[derive(Debug, Clone, Default)]
pub struct Outputs(Arc<Mutex<Store>>);

#[derive(Debug, Default)]
struct Store {
    texts: VecDeque<(String, Arc<str>)>,
    count: u64,
}

impl Outputs {
    /// Returns the output as text of at most `limit` bytes, and stores it if it is longer.
    pub fn cap(&self, bytes: &[u8], limit: usize) -> Capped {
        self.cap_text(&String::from_utf8_lossy(bytes), bytes.len() as u64, limit)
    }

    /// Like [`Self::cap`], for a captured stream.
    pub fn cap_capture(&self, capture: &Capture, limit: usize) -> Capped {
        self.cap_text(&String::from_utf8_lossy(&capture.bytes()), capture.total(), limit)
    }

    /// Caps two streams to [`INLINE_MAX`] together. Each gets the room that the other leaves.
    pub fn cap_both(&self, first: &Capture, second: &Capture) -> (Capped, Capped) {
        // Replacement characters make the text longer than the stream.
        let bytes = second.bytes();
        let text = String::from_utf8_lossy(&bytes);
        let first = self.cap_capture(first, INLINE_MAX - sent_len(&text).min(INLINE_MAX / 2));
        let second = self.cap_text(&text, second.total(), INLINE_MAX - sent_len(&first.text));
        (first, second)
    }

    fn cap_text(&self, text: &str, total: u64, limit: usize) -> Capped {
        if head(text, limit).len() == text.len() {
            return Capped { text: text.to_owned(), uri: None };
        }
        let uri = self.store(text);
        let marker = marker(total, &uri);
        let half = limit.saturating_sub(sent_len(&marker)) / 2;
        Capped { text: [head(text, half), &marker, tail(text, half)].concat(), uri: Some(uri) }
    }

    /// Stores a text, and returns its URI.
    pub(crate) fn store(&self, text: &str) -> String {
        let mut store = self.0.lock();
        store.count += 1;
        let uri = format!("{URI_PREFIX}{}", store.count);

        let mut bytes =
            text.len() + store.texts.iter().map(|(_, stored)| stored.len()).sum::<usize>();
        while (bytes > STORED_BYTES_MAX || store.texts.len() >= STORED_MAX)
            && let Some((_, oldest)) = store.texts.pop_front()
        {
            bytes -= oldest.len();
        }

        store.texts.push_back((uri.clone(), text.into()));
        uri
    }

    /// Returns a stored output.
    pub fn get(&self, uri: &str) -> Result<Arc<str>, UnknownOutput> {
        let store = self.0.lock();
        let (_, text) =
            store.texts.iter().find(|(stored, _)| stored == uri).ok_or(UnknownOutput)?;
        Ok(Arc::clone(text))
    }

    /// Returns the URI and the size of each stored output, oldest first.
    pub fn list(&self) -> Vec<(String, usize)> {
        self.0.lock().texts.iter().map(|(uri, text)| (uri.clone(), text.len())).collect()
    }
}

/// Returns at most `limit` bytes of a text from `offset`, and the offset of the rest if any remains.
pub fn page(text: &str, offset: usize, limit: usize) -> (&str, Option<usize>) {
    let start = text.floor_char_boundary(offset);
    let end = start + head(&text[start..], limit).len();
    (&text[start..end], (end < text.len()).then_some(end))
}

/// Returns the text that stands for the middle of an output of `total` bytes.
pub(crate) fn marker(total: u64, uri: &str) -> String {
    format!("\n[truncated: {total} bytes in total; the rest is at {uri}]\n")
}

/// Returns the size of a text within a JSON string.
pub(crate) fn sent_len(text: &str) -> usize {
    text.chars().map(escaped_len).sum()
}

/// Returns the longest start of a text that fits a limit.
pub(crate) fn head(text: &str, limit: usize) -> &str {
    &text[..fitting(text.chars(), limit)]
}

/// Returns the longest end of a text that fits a limit.
pub(crate) fn tail(text: &str, limit: usize) -> &str {
    &text[text.len() - fitting(text.chars().rev(), limit)..]
}

/// Returns the UTF-8 length of as many characters as fit a limit.
fn fitting(characters: impl Iterator<Item = char>, limit: usize) -> usize {
    let mut sent = 0;
    let fitting = characters.take_while(|character| {
        sent += escaped_len(*character);
        sent <= limit
    });
    fitting.map(char::len_utf8).sum()
}

fn escaped_len(character: char) -> usize {
    match character {
        '"' | '\\' | '\u{8}' | '\u{c}' | '\n' | '\r' | '\t' => 2,
        ..' ' => 6,
        _ => character.len_utf8(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn serialized_len(text: &str) -> usize {
        serde_json::to_string(text).unwrap().len() - 2
    }

    proptest! {
        #[test]
        fn limits_apply_to_the_serialized_text(
            text in "[\\x00-\\x7fé\u{2028}🦀]{0,300}",
            limit in 100..400_usize,
        ) {
            let outputs = Outputs::default();
            let capped = outputs.cap(text.as_bytes(), limit);
            prop_assert_eq!(sent_len(&text), serialized_len(&text));
            prop_assert!(serialized_len(&capped.text) <= limit);
            prop_assert_eq!(capped.uri.is_some(), serialized_len(&text) > limit);
            let mut read = String::new();
            let mut offset = Some(0);
            while let Some(start) = offset {
                let (part, next) = page(&text, start, limit);
                prop_assert!(serialized_len(part) <= limit);
                read.push_str(part);
                offset = next;
            }
            prop_assert_eq!(read, text);
        }
    }

    fn capture(bytes: &[u8]) -> Capture {
        let capture = Capture::default();
        bytes.chunks(100_000).for_each(|chunk| capture.push(chunk));
        capture
    }

    #[test]
    fn long_output_keeps_both_ends_and_is_stored_whole() {
        let outputs = Outputs::default();
        let text = format!("first{}last", "é".repeat(20_000));
        assert_eq!(outputs.cap(b"short", INLINE_MAX), Capped { text: "short".into(), uri: None });
        let capped = outputs.cap(text.as_bytes(), INLINE_MAX);
        assert!(capped.text.len() <= INLINE_MAX && !capped.text.contains('\u{fffd}'));
        assert!(capped.text.starts_with("first") && capped.text.ends_with("last"));
        assert_eq!(*outputs.get(&capped.uri.unwrap()).unwrap(), text);
    }

    #[test]
    fn two_streams_share_the_limit_even_if_they_are_not_text() {
        for sizes in [(0, 50_000), (50_000, 10), (8_000, 8_000), (50_000, 50_000)] {
            let first = capture(&vec![0; sizes.0]);
            let second = capture(&vec![0xff; sizes.1]);
            let (first, second) = Outputs::default().cap_both(&first, &second);
            let size = serialized_len(&first.text) + serialized_len(&second.text);
            assert!((INLINE_MAX - 24..=INLINE_MAX).contains(&size), "{sizes:?}: {size}");
        }
    }

    #[test]
    fn a_capture_drops_only_the_middle() {
        let all = [&b"first"[..], &vec![b'x'; 2 * END_MAX], b"last"].concat();
        let kept = String::from_utf8(capture(&all).bytes()).unwrap();
        assert!(kept.starts_with("first") && kept.ends_with("last"));
        assert_eq!(kept.find("\n[9 bytes were dropped"), Some(END_MAX));
        assert_eq!(capture(&all[9..]).bytes(), all[9..]);
    }

    #[test]
    fn the_oldest_outputs_are_dropped() {
        let outputs = Outputs::default();
        let uris: Vec<String> = (0..=STORED_MAX).map(|_| outputs.store("text")).collect();
        assert!(outputs.get(&uris[0]).is_err() && outputs.get(&uris[1]).is_ok());
        outputs.store(&"x".repeat(STORED_BYTES_MAX));
        assert_eq!(outputs.list().len(), 1);
    }

    #[test]
    fn pages_end_between_characters() {
        assert_eq!(page("aéb", 0, 2), ("a", Some(1)));
        assert_eq!(page("aéb", 1, 3), ("éb", None));
        assert_eq!(page("aéb", usize::MAX, 3), ("", None));
    }
}

//! The spellings of sizes and durations in a stored document.
//!
//! Members and node agents of every release read stored documents, so these spellings never change.
//! Users write the wider grammar of `towline-settings`, which [`respell`] translates.

use std::time::Duration;

use toml::Spanned;
use towline_settings::duration::{self, DurationError};
use towline_settings::size::{self, SizeError};

/// The kind of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quantity {
    Bytes,
    /// A size that is rounded up to mebibytes, as a sandbox's memory is.
    Memory,
    Duration,
    /// A duration that needs a unit, because whoever writes `7` for a deadline means days.
    Age,
}

/// A value that is outside the grammar, with its text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SpellingError {
    #[error("`{0}` {1}")]
    Size(String, SizeError),
    #[error("`{0}` {1}")]
    Duration(String, DurationError),
}

/// Parses a stored size: a whole number and a unit.
pub(crate) fn stored_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let unit = unit.trim_start();
    let has_unit = !unit.is_empty() && unit.bytes().all(|byte| byte.is_ascii_alphabetic());
    if !number.is_empty() && has_unit { size::parse(text).ok() } else { None }
}

/// Parses a stored duration, in which `M` means months.
pub(crate) fn stored_duration(text: &str) -> Option<Duration> {
    humantime::parse_duration(text).ok()
}

/// Returns a document with its values in stored spellings, or `None` if they all are. An error comes
/// with its byte offset.
pub(crate) fn respell<'a>(
    document: &str,
    values: impl Iterator<Item = (&'a Spanned<String>, Quantity)>,
) -> Result<Option<String>, (usize, SpellingError)> {
    let mut edits = Vec::new();
    for (text, quantity) in values {
        let stored = stored_spelling(text.get_ref(), quantity);
        let stored = stored.map_err(|error| (text.span().start, error))?;
        edits.extend(stored.map(|stored| (text.span(), stored)));
    }
    if edits.is_empty() {
        return Ok(None);
    }

    edits.sort_by_key(|(span, _)| span.start);
    let mut respelt = String::new();
    let mut copied = 0;
    for (span, stored) in edits {
        respelt.push_str(&format!("{}\"{stored}\"", &document[copied..span.start]));
        copied = span.end;
    }
    Ok(Some(respelt + &document[copied..]))
}

/// Returns the spelling to store for a value, unless its own will do.
fn stored_spelling(text: &str, quantity: Quantity) -> Result<Option<String>, SpellingError> {
    match quantity {
        Quantity::Bytes | Quantity::Memory => {
            let bytes = size::parse(text)
                .map_err(|error| SpellingError::Size(crate::excerpt(text), error))?;
            if stored_bytes(text).is_some() {
                return Ok(None);
            }

            let is_rounded = quantity == Quantity::Memory && bytes >= 1 << 20;
            let stored = if is_rounded {
                bytes.checked_next_multiple_of(1 << 20).unwrap_or(bytes)
            } else {
                bytes
            };
            Ok(Some(size::exact(stored)))
        }
        // An age without a unit stays as it is, so that parsing the stored document refuses it.
        Quantity::Age if text.trim().parse::<u64>().is_ok() => Ok(None),
        Quantity::Duration | Quantity::Age => {
            let length = duration::parse(text)
                .map_err(|error| SpellingError::Duration(crate::excerpt(text), error))?;
            Ok(if stored_duration(text) == Some(length) {
                None
            } else {
                Some(duration::exact(length))
            })
        }
    }
}

//! Tables of secrets with a recognisable format: private keys, tokens with a service's prefix,
//! password hashes and URLs with passwords.
//!
//! A format is matched in three steps: a required keyword, a pattern that starts a fixed number of
//! bytes before the keyword, and a check of the value. Only keywords are searched for at every
//! byte, so a format with a rare keyword costs almost nothing.

mod cloud;
mod code;
mod keys;
mod logins;
mod models;
mod services;

use super::Rule;
use super::engine::Hit;
use super::value;

/// One format.
#[derive(Debug)]
pub(super) struct Format {
    pub(super) rule: Rule,
    /// Keywords, one of which occurs in every match. They are case-insensitive.
    pub(super) words: &'static [&'static str],
    /// Offset of the keyword from the start of the pattern.
    pub(super) back: usize,
    /// Whether the match must start at a word boundary.
    pub(super) word_boundary: bool,
    /// The regular expression. Its first group, if any, is the secret.
    pub(super) pattern: &'static str,
    /// Final check of a match.
    pub(super) check: fn(&Hit<'_>) -> bool,
}

/// Returns all formats.
pub(super) fn all() -> impl Iterator<Item = &'static Format> {
    let tables = [keys::ALL, cloud::ALL, code::ALL, models::ALL, services::ALL, logins::ALL];
    tables.into_iter().flatten()
}

/// Defines a format that starts at a word boundary and has a random value.
const fn token(
    id: &'static str,
    finds: &'static str,
    words: &'static [&'static str],
    pattern: &'static str,
) -> Format {
    Format {
        rule: Rule { id, finds },
        words,
        back: 0,
        word_boundary: true,
        pattern,
        check: is_token,
    }
}

impl Format {
    /// Makes the pattern start `back` bytes before the keyword.
    const fn back(self, back: usize) -> Self {
        Self { back, ..self }
    }

    /// Allows the keyword to be the end of a longer word, as in `MY_CLOUDFLARE_TOKEN`.
    const fn anywhere(self) -> Self {
        Self { word_boundary: false, ..self }
    }

    const fn check(self, check: fn(&Hit<'_>) -> bool) -> Self {
        Self { check, ..self }
    }
}

/// Returns whether the match ends at a word boundary and its value is not a placeholder.
fn is_token(hit: &Hit<'_>) -> bool {
    let continues =
        hit.text.last().is_some_and(is_word_byte) && hit.after.first().is_some_and(is_word_byte);
    !continues && value::is_token(hit.value)
}

fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

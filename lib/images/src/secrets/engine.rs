//! Searches a window for the keywords of all rules, and runs the corresponding rule at each match.
//!
//! Keywords are rare in ordinary data, so the search dominates the cost.

use std::ops::Range;
use std::sync::{LazyLock, OnceLock};

use regex::bytes::{Regex, RegexBuilder};

use super::formats::{self, Format};
use super::keywords::Keywords;
use super::names::Kind;
use super::{Rule, assignment};

/// Bytes of context that a rule can read before a keyword.
pub(super) const BEFORE: usize = 2 << 10;
/// Bytes that a rule can read from a keyword onwards. Enough for a long JWT, or for a private key's
/// headers and first lines.
pub(super) const AFTER: usize = 8 << 10;

/// A match of a format's pattern.
#[derive(Debug)]
pub(super) struct Hit<'w> {
    /// The context before the match.
    pub(super) before: &'w [u8],
    /// The whole match.
    pub(super) text: &'w [u8],
    /// The secret: the pattern's first group, or else the whole match.
    pub(super) value: &'w [u8],
    /// The context after the match.
    pub(super) after: &'w [u8],
}

impl Hit<'_> {
    /// Returns whether `needle` is within `distance` bytes before or after the match.
    pub(super) fn has_nearby(&self, needle: &[u8], distance: usize) -> bool {
        let before = &self.before[self.before.len().saturating_sub(distance)..];
        let after = &self.after[..self.after.len().min(distance)];
        memchr::memmem::find(before, needle).is_some()
            || memchr::memmem::find(after, needle).is_some()
    }
}

/// The rule that a keyword triggers.
#[derive(Debug, Clone, Copy)]
enum Matcher {
    /// A format, by index.
    Format(usize),
    Assignment,
}

struct Engine {
    words: Keywords,
    /// Indexed by keyword.
    matchers: Vec<Matcher>,
    formats: Vec<&'static Format>,
    /// Indexed by format. Compiled lazily, because most files need few patterns.
    patterns: Vec<OnceLock<Regex>>,
}

static ENGINE: LazyLock<Engine> = LazyLock::new(Engine::new);

/// Returns the matches whose keywords start in `range` of the window, in order of position.
pub(super) fn search(window: &[u8], range: Range<usize>, kind: Kind) -> Vec<(usize, Rule)> {
    search_values(window, range, kind).into_iter().map(|(at, rule, _)| (at, rule)).collect()
}

/// Like [`search`], with the part of the window that is each match's secret.
pub(super) fn search_values(
    window: &[u8],
    range: Range<usize>,
    kind: Kind,
) -> Vec<(usize, Rule, &[u8])> {
    let engine = &*ENGINE;
    let mut matches = Vec::new();
    engine.words.find(window, range, |number, word| {
        let start = word.start.saturating_sub(BEFORE);
        let near = &window[start..window.len().min(word.start + AFTER)];
        let at = word.start - start..word.end - start;
        let rule = match engine.matchers[number] {
            Matcher::Format(number) => engine.check_at(number, near, at.start),
            Matcher::Assignment => assignment::check_at(near, at, kind),
        };
        matches.extend(rule.map(|(rule, value)| (word.start, rule, value)));
    });
    matches
}

impl Engine {
    fn new() -> Self {
        let formats: Vec<&'static Format> = formats::all().collect();
        let of_formats = formats.iter().enumerate().flat_map(|(number, format)| {
            format.words.iter().map(move |word| (*word, Matcher::Format(number)))
        });
        let of_assignments = assignment::words().map(|word| (word, Matcher::Assignment));
        let (words, matchers): (Vec<&str>, Vec<Matcher>) = of_formats.chain(of_assignments).unzip();
        let patterns = formats.iter().map(|_| OnceLock::new()).collect();
        Self { words: Keywords::new(words), matchers, formats, patterns }
    }

    /// Returns the format's rule and the secret if the keyword at `at` is part of a match.
    fn check_at<'w>(&self, number: usize, near: &'w [u8], at: usize) -> Option<(Rule, &'w [u8])> {
        let format = self.formats[number];
        let place = at.checked_sub(format.back)?;
        if format.word_boundary && !is_word_boundary(&near[..place]) {
            return None;
        }

        let captures = self.pattern(number).captures(&near[place..])?;
        let text = captures.get(0)?.as_bytes();
        let value = captures.get(1).map_or(text, |group| group.as_bytes());
        let after = &near[place + text.len()..];
        let hit = Hit { before: &near[..place], text, value, after };
        (format.check)(&hit).then_some((format.rule, value))
    }

    fn pattern(&self, number: usize) -> &Regex {
        self.patterns[number].get_or_init(|| {
            // Match bytes rather than characters, because files can have any encoding.
            RegexBuilder::new(&format!(r"\A(?:{})", self.formats[number].pattern))
                .unicode(false)
                .build()
                .expect("the patterns are constant and a test compiles them all")
        })
    }
}

/// Returns whether a token can start after `before`. An escape such as `\n` counts as a word
/// boundary.
fn is_word_boundary(before: &[u8]) -> bool {
    match before {
        [.., b'\\', b'n' | b'r' | b't'] | [] => true,
        [.., last] => !last.is_ascii_alphanumeric() && *last != b'_',
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_patterns_are_well_formed() {
        for (number, format) in ENGINE.formats.iter().enumerate() {
            ENGINE.pattern(number);
            assert!(!format.words.is_empty(), "{}", format.rule.id);
        }
    }

    #[test]
    fn a_token_begins_after_an_escape_but_not_within_a_word() {
        assert!(is_word_boundary(b"") && is_word_boundary(b"x=") && is_word_boundary(br"x\n"));
        assert!(!is_word_boundary(b"x") && !is_word_boundary(b"_") && !is_word_boundary(b"n"));
    }
}

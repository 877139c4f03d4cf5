//! The patterns of one ignore file: decoding, limits, and gitignore(5) grammar. Pure.
//!
//! The `ignore` crate does the matching. Its grammar differs from git's in braces, bracket expressions
//! and trailing white space, so each line is translated first.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder, Glob};
use unicode_normalization::UnicodeNormalization as _;

use crate::names::fold_text;

/// Size limit of an ignore file.
pub const RULES_BYTES_MAX: usize = 1 << 20;

/// An ignore file that cannot be used. Without its rules, private files could be uploaded.
#[derive(Debug, thiserror::Error)]
#[error("the ignore file `{file}` {problem}")]
pub struct IgnoreFileError {
    /// Its path.
    pub file: String,
    /// The cause and the remedy.
    pub problem: Problem,
}

/// Why an ignore file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// It exceeds [`RULES_BYTES_MAX`].
    #[error("is larger than the limit of {} MiB; shorten it", RULES_BYTES_MAX >> 20)]
    TooLarge,
    /// Its patterns exceed the matcher's memory limit.
    #[error("has too many wildcard patterns; shorten it")]
    TooComplex,
    /// It is binary, or its encoding is unknown.
    #[error("is not valid text at line {0}; save it as UTF-8")]
    Encoding(usize),
    /// It is a symbolic link, a directory or a special file.
    #[error("is not a regular file; replace it with one")]
    NotAFile,
    /// Reading it failed.
    #[error("cannot be read: {0}; make it readable or remove it")]
    Unreadable(io::Error),
}

impl Problem {
    /// Names the file that has this problem.
    pub fn in_file(self, file: impl ToString) -> IgnoreFileError {
        IgnoreFileError { file: file.to_string(), problem: self }
    }
}

impl From<IgnoreFileError> for io::Error {
    fn from(error: IgnoreFileError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The grammar of an ignore file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grammar {
    /// Exactly git's.
    Git { ignore_case: bool },
    /// Git's, with `{a,b}` alternatives. Any line ending and trailing white space are accepted, and
    /// an accent matches both its composed and its decomposed form.
    Towignore,
}

/// A compiled ignore file.
#[derive(Debug, Clone)]
pub(crate) struct Patterns {
    matcher: Gitignore,
    /// A path matches in any case and any Unicode normalisation.
    ignore_case: bool,
}

impl Default for Patterns {
    fn default() -> Self {
        Self { matcher: Gitignore::empty(), ignore_case: false }
    }
}

impl Patterns {
    /// Compiles a file. Malformed patterns match nothing, as in git.
    pub(crate) fn compile(file: &[u8], grammar: Grammar) -> Result<Self, Problem> {
        Self::compile_with_case(file, grammar, grammar == Grammar::Git { ignore_case: true })
    }

    /// Like [`Self::compile`], with a choice of case for every grammar.
    pub(crate) fn compile_with_case(
        file: &[u8],
        grammar: Grammar,
        ignore_case: bool,
    ) -> Result<Self, Problem> {
        if file.is_empty() {
            return Ok(Self::default());
        }

        let mut builder = GitignoreBuilder::new("");
        if ignore_case {
            builder.case_insensitive(true).map_err(|_| Problem::TooComplex)?;
        }
        for line in lines(file, grammar)?.into_iter().flat_map(|line| spellings(line, grammar)) {
            // The crate keeps a source path with each pattern. It is used here for the line's text.
            let source = Some(PathBuf::from(OsStr::from_bytes(line.trim_ascii_end())));
            // A `.towignore` line goes to the crate as it is, if that accepts it. Others are translated.
            let is_added = grammar == Grammar::Towignore
                && str::from_utf8(&line).is_ok_and(|line| {
                    !line.contains("[:")
                        && builder.add_line(source.clone(), trim_white_space(line)).is_ok()
                });
            if !is_added && let Some(glob) = translate(&line, push_literal) {
                let _ = builder.add_line(source.clone(), &glob);
            }

            // The crate folds only ASCII.
            if ignore_case
                && !line.is_ascii()
                && let Some(glob) = translate(&line, push_folded)
            {
                let _ = builder.add_line(source, &glob);
            }
        }
        Ok(Self { matcher: builder.build().map_err(|_| Problem::TooComplex)?, ignore_case })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.matcher.is_empty()
    }

    /// Returns the last pattern that matches a path, which is relative to the file's directory.
    pub(crate) fn matching(&self, path: &[u8], is_directory: bool) -> Option<Pattern<'_>> {
        if let Some(pattern) = self.matching_bytes(path, is_directory) {
            return Some(pattern);
        }

        // The crate folds only ASCII, so any other path is tried again in its folded form.
        if !self.ignore_case || path.is_ascii() {
            return None;
        }
        self.matching_bytes(fold_text(str::from_utf8(path).ok()?).as_bytes(), is_directory)
    }

    fn matching_bytes(&self, path: &[u8], is_directory: bool) -> Option<Pattern<'_>> {
        match self.matcher.matched(Path::new(OsStr::from_bytes(path)), is_directory) {
            Match::None => None,
            Match::Ignore(glob) | Match::Whitelist(glob) => Some(Pattern(glob)),
        }
    }
}

/// One line of an ignore file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pattern<'a>(&'a Glob);

impl<'a> Pattern<'a> {
    /// False for a negated pattern.
    pub(crate) fn ignores(self) -> bool {
        !self.0.is_whitelist()
    }

    pub(crate) fn text(self) -> Cow<'a, str> {
        self.0.from().map(Path::to_string_lossy).unwrap_or_default()
    }
}

/// Returns the lines of a file, without blank lines and comments.
pub(crate) fn lines(file: &[u8], grammar: Grammar) -> Result<Vec<Vec<u8>>, Problem> {
    Ok(numbered_lines(file, grammar)?.into_iter().map(|(_, line)| line).collect())
}

/// Like [`lines`], with the number of each line.
pub(crate) fn numbered_lines(
    file: &[u8],
    grammar: Grammar,
) -> Result<Vec<(usize, Vec<u8>)>, Problem> {
    if file.len() > RULES_BYTES_MAX {
        return Err(Problem::TooLarge);
    }

    let text = towline_proto::text::transcode(file);
    let is_towignore = grammar == Grammar::Towignore;
    let mut lines = Vec::new();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        for line in line.split(|byte| is_towignore && *byte == b'\r') {
            let is_pattern = !line.is_empty() && !line.starts_with(b"#");
            if line.contains(&0) || is_towignore && is_pattern && str::from_utf8(line).is_err() {
                return Err(Problem::Encoding(number));
            }
            if is_pattern {
                lines.push((number, line.to_vec()));
            }
        }
    }
    Ok(lines)
}

/// Returns a line, and for a `.towignore` also its other Unicode normalisation forms. They look the
/// same on a screen, so the author cannot tell which one a file name has.
fn spellings(line: Vec<u8>, grammar: Grammar) -> Vec<Vec<u8>> {
    let mut spellings = Vec::new();
    // In a bracket expression, a decomposed accent would add its base letter to the set.
    if grammar == Grammar::Towignore
        && let Ok(text) = str::from_utf8(&line)
        && !text.is_ascii()
        && !text.contains('[')
    {
        let forms: [String; 2] = [text.nfc().collect(), text.nfd().collect()];
        spellings.extend(forms.into_iter().filter(|form| form != text).map(String::into_bytes));
    }
    spellings.push(line);
    spellings
}

/// Translates a line of git's grammar to the crate's; `None` if it matches nothing.
fn translate(line: &[u8], push: fn(&mut String, char)) -> Option<String> {
    let line = trim_spaces(line);
    let (negation, line) = line.strip_prefix(b"!").map_or(("", line), |rest| ("!", rest));
    let (line, slash) = line.strip_suffix(b"/").map_or((line, ""), |rest| (rest, "/"));
    let is_anchored = line.contains(&b'/');
    let line = String::from_utf8_lossy(line.strip_prefix(b"/").unwrap_or(line));
    let is_lossy = matches!(line, Cow::Owned(_));
    if line.is_empty() || is_lossy && !negation.is_empty() {
        return None;
    }

    let mut glob = format!("{negation}/{}", if is_anchored { "" } else { "**/" });
    let mut rest = &*line;
    while let Some(character) = next(&mut rest) {
        match character {
            '*' => {
                let is_double = rest.starts_with('*');
                rest = rest.trim_start_matches('*');
                let is_component =
                    glob.ends_with('/') && rest.chars().next().is_none_or(|c| c == '/');
                glob.push_str(if is_anchored && is_double && is_component { "**" } else { "*" });
            }
            '?' => glob.push('?'),
            '[' => glob.push_str(&bracket_expression(&mut rest)?),
            // The crate takes only UTF-8, so another byte stands for every byte above ASCII.
            char::REPLACEMENT_CHARACTER if is_lossy => glob.push_str("[^\0-\x7f]"),
            '\\' => push(&mut glob, next(&mut rest)?),
            literal => push(&mut glob, literal),
        }
    }
    if glob.ends_with('/') { None } else { Some(glob + slash) }
}

fn next(text: &mut &str) -> Option<char> {
    let mut characters = text.chars();
    let first = characters.next();
    *text = characters.as_str();
    first
}

/// Removes all kinds of trailing white space from a `.towignore` line, unless it ends with an escaped
/// space. The author cannot see it, and it would keep the pattern from matching.
fn trim_white_space(line: &str) -> &str {
    if line.ends_with("\\ ") { line } else { line.trim_end() }
}

/// Removes trailing spaces that are not escaped.
fn trim_spaces(line: &[u8]) -> &[u8] {
    let end = line.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    let backslashes = line[..end].iter().rev().take_while(|byte| **byte == b'\\').count();
    &line[..line.len().min(end + backslashes % 2)]
}

fn push_literal(glob: &mut String, character: char) {
    match character {
        '\\' => glob.push_str("[\\]"),
        '*' | '?' | '[' | '{' | '}' => glob.extend(['\\', character]),
        // The crate would trim a space from the end of a line.
        space if space.is_whitespace() => glob.extend(['{', space, '}']),
        _ => glob.push(character),
    }
}

fn push_folded(glob: &mut String, character: char) {
    fold_text(&character.to_string()).chars().for_each(|folded| push_literal(glob, folded));
}

/// Translates the text after a `[` to a plain list of characters; `None` if it is malformed.
fn bracket_expression(rest: &mut &str) -> Option<String> {
    let is_negated = rest.starts_with(['!', '^']);
    *rest = &rest[usize::from(is_negated)..];
    let mut members = std::collections::BTreeSet::new();
    let mut range_start = None;
    let mut is_first = true;

    loop {
        let character = next(rest)?;
        let class = rest
            .split_once(']')
            .and_then(|(name, after)| Some((name.strip_prefix(':')?.strip_suffix(':')?, after)));
        range_start = match (character, range_start, class) {
            (']', ..) if !is_first => break,
            ('[', _, Some((name, after))) => {
                members.extend(ascii_characters().filter(posix_class(name)?));
                *rest = after;
                None
            }
            ('-', Some(start), _) if !rest.starts_with(']') => {
                let end = next(rest).and_then(|end| unescape(end, rest))?;
                members
                    .extend(ascii_characters().chain([end]).filter(|c| (start..=end).contains(c)));
                None
            }
            _ => {
                let member = unescape(character, rest)?;
                members.insert(member);
                Some(member)
            }
        };
        is_first = false;
    }

    // No bracket expression matches a slash.
    members.remove(&'/');
    let negation = if is_negated { "!" } else { "" };
    let slash = if is_negated { "/" } else { "" };

    // The crate has no escapes here: `]` must be first, `-` last, and `!` not first. NUL serves as a
    // harmless first member, because no name contains it.
    let first = if members.remove(&']') { ']' } else { '\0' };
    let last = if members.remove(&'-') { "-" } else { "" };
    Some(format!("[{negation}{first}{slash}{}{last}]", String::from_iter(members)))
}

fn ascii_characters() -> impl Iterator<Item = char> {
    (1..=0x7f_u8).map(char::from)
}

fn unescape(character: char, rest: &mut &str) -> Option<char> {
    if character == '\\' { next(rest) } else { Some(character) }
}

fn posix_class(name: &str) -> Option<fn(&char) -> bool> {
    let contains: fn(&char) -> bool = match name {
        "alnum" => char::is_ascii_alphanumeric,
        "alpha" => char::is_ascii_alphabetic,
        "blank" => |c| matches!(c, ' ' | '\t'),
        "cntrl" => char::is_ascii_control,
        "digit" => char::is_ascii_digit,
        "graph" => char::is_ascii_graphic,
        "lower" => char::is_ascii_lowercase,
        "print" => |c| matches!(c, ' '..='~'),
        "punct" => char::is_ascii_punctuation,
        "space" => |c| matches!(c, ' ' | '\t' | '\n' | '\r'),
        "upper" => char::is_ascii_uppercase,
        "xdigit" => char::is_ascii_hexdigit,
        _ => return None,
    };
    Some(contains)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ignores(file: &[u8], grammar: Grammar, path: &[u8]) -> bool {
        let patterns = Patterns::compile(file, grammar).unwrap();
        patterns.matching(path, false).is_some_and(Pattern::ignores)
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn byte_order_marks_and_line_endings_are_understood() {
        let text = "\u{feff}first\r\n# comment\r\nsécond\r\n";
        for file in [text.into(), utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)] {
            for grammar in [Grammar::Towignore, Grammar::Git { ignore_case: false }] {
                assert!(ignores(&file, grammar, b"first"));
                assert!(ignores(&file, grammar, "sécond".as_bytes()));
            }
        }
        assert!(ignores(b"# comment\rfirst\rsecond\r", Grammar::Towignore, b"first"));
        assert!(ignores(b"# caf\xe9\nfirst\t\n", Grammar::Towignore, b"first"));
        assert!(ignores("first\u{a0}\n".as_bytes(), Grammar::Towignore, b"first"));
    }

    #[test]
    fn unknown_encodings_are_refused_with_the_line() {
        let appended = [&b"first\n"[..], &utf16("second\r\n", u16::to_le_bytes)].concat();
        for (file, line) in [(&appended[..], 2), (b"a\nb\ncaf\xe9\n", 3), (b"\xff\xfea\0b", 1)] {
            let problem = Patterns::compile(file, Grammar::Towignore).unwrap_err();
            assert!(matches!(problem, Problem::Encoding(at) if at == line), "{problem}");
        }
    }

    #[test]
    fn normalisation_forms_are_equal_only_in_towignore() {
        for name in ["caf\u{e9}", "\u{d55c}\u{ae00}", "\u{30ac}\u{30a4}\u{30c9}", "Vi\u{1ec7}t"] {
            let forms: [String; 2] = [name.nfc().collect(), name.nfd().collect()];
            for rule in &forms {
                for path in &forms {
                    let matches =
                        |file: &str, grammar| ignores(file.as_bytes(), grammar, path.as_bytes());
                    assert!(matches(rule, Grammar::Towignore), "{rule:?} {path:?}");
                    assert!(!matches(&format!("*\n!{rule}"), Grammar::Towignore));
                    assert_eq!(matches(rule, Grammar::Git { ignore_case: false }), rule == path);
                }
            }
        }
        assert!(!ignores("caf\u{e9}\ncaf[\u{e9}]".as_bytes(), Grammar::Towignore, b"cafe"));
    }

    #[test]
    fn braces_are_alternatives_only_in_towignore() {
        assert!(ignores(b"*.{key,crt}", Grammar::Towignore, b"a.key"));
        assert!(ignores(b"v[[:digit:]]", Grammar::Towignore, b"v1"));
        assert!(ignores(b"open{", Grammar::Towignore, b"open{"));
        assert!(!ignores(b"*.{key,crt}", Grammar::Git { ignore_case: false }, b"a.key"));
    }
}

//! Parses env files, in Docker's format or in dotenv syntax. Performs no IO.
//!
//! Values are often secrets, and any part of a malformed line may be a value. Messages therefore
//! give only the line's number.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use towline_proto::limits::ARGV_ENV_MAX;
use towline_proto::text;
use towline_settings::variables::{self, Dialect};

/// The syntax of an env file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// Everything after `=` is the value.
    Docker,
    /// Quotes, escapes, comments after a value and references to variables, as in Docker Compose.
    Dotenv,
}

/// An error or a warning about one line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {0}: {1}")]
pub struct AtLine(usize, Problem);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("it contains a NUL byte: save the file as UTF-8")]
    Nul,
    #[error("there is no variable name: write NAME=value")]
    NoName,
    #[error("the name contains white space: write NAME=value; `--dotenv` reads multi-line values")]
    Name,
    #[error("the quote is never closed")]
    OpenQuote,
    #[error("text follows the closing quote")]
    AfterQuote,
    #[error("write ${{NAME}} or ${{NAME:-default}}, or use single quotes for a literal `$`")]
    Reference,
    #[error("the variables are over the limit of {} MiB", ARGV_ENV_MAX >> 20)]
    TooLarge,
    #[error("the quotes stay in the value, as in Docker; use `--dotenv FILE` to remove them")]
    LiteralQuotes,
    #[error("the comment stays in the value, as in Docker; use `--dotenv FILE` to remove it")]
    LiteralComment,
    #[error("the spaces around the value stay, as in Docker; use `--dotenv FILE` to remove them")]
    LiteralSpaces,
    #[error("a `$` names a variable that is not set; use single quotes for a literal `$`")]
    Unset,
}

/// The content of an env file.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Parsed {
    /// `NAME=value`, in the file's order.
    pub variables: Vec<Vec<u8>>,
    /// The lines that probably do not mean what their author meant.
    pub warnings: Vec<AtLine>,
}

/// Parses a file. `lookup` provides the local variables, for references and for a name alone.
pub fn parse(
    file: &[u8],
    syntax: Syntax,
    lookup: &dyn Fn(&OsStr) -> Option<OsString>,
) -> Result<Parsed, AtLine> {
    let text = text::with_line_feeds(&text::transcode(file));
    if let Some(at) = text.iter().position(|byte| *byte == 0) {
        return Err(AtLine(1 + newlines(&text[..at]), Problem::Nul));
    }

    let mut parser =
        Parser { rest: &text, lookup, known: BTreeMap::new(), room: ARGV_ENV_MAX, warning: None };
    let mut parsed = Parsed::default();
    let mut line = 1;
    while !parser.rest.is_empty() {
        // An entry can span several lines, so the line number advances by what the parser has
        // consumed.
        let before = parser.rest;
        parsed.variables.extend(parser.entry(syntax).map_err(|problem| AtLine(line, problem))?);
        parsed.warnings.extend(parser.warning.take().map(|problem| AtLine(line, problem)));
        line += newlines(&before[..before.len() - parser.rest.len()]);
    }
    Ok(parsed)
}

fn newlines(text: &[u8]) -> usize {
    text.iter().filter(|byte| **byte == b'\n').count()
}

struct Parser<'a> {
    rest: &'a [u8],
    lookup: &'a dyn Fn(&OsStr) -> Option<OsString>,
    /// The variables of earlier lines.
    known: BTreeMap<&'a [u8], Vec<u8>>,
    /// The bytes that references may still add.
    room: usize,
    /// The warning about the current line.
    warning: Option<Problem>,
}

impl<'a> Parser<'a> {
    /// Consumes one line, or several for a quoted value.
    fn entry(&mut self, syntax: Syntax) -> Result<Option<Vec<u8>>, Problem> {
        // Files that were concatenated have further byte order marks.
        self.rest = self.rest.strip_prefix("\u{feff}".as_bytes()).unwrap_or(self.rest);
        let start = self.rest;
        let whole = self.line();
        let line = whole.trim_ascii_start();
        if line.is_empty() || line.starts_with(b"#") {
            return Ok(None);
        }

        let equals = line.iter().position(|byte| *byte == b'=');
        let written = &line[..equals.unwrap_or(line.len())];
        let name = without_export(written.trim_ascii_end());
        if name.is_empty() {
            return Err(Problem::NoName);
        } else if String::from_utf8_lossy(name).contains(char::is_whitespace) {
            return Err(Problem::Name);
        }

        let value = match (equals.map(|at| &line[at + 1..]), syntax) {
            (None, _) => (self.lookup)(OsStr::from_bytes(name)).map(OsString::into_vec),
            (Some(value), Syntax::Docker) => {
                // Docker refuses `NAME = value`, so there is no meaning to keep.
                let is_spaced = written.last().is_some_and(u8::is_ascii_whitespace);
                Some(self.literal(if is_spaced { value.trim_ascii() } else { value }))
            }
            (Some(value), Syntax::Dotenv) => Some(match value.trim_ascii_start() {
                quoted @ [quote @ (b'"' | b'\''), ..] => {
                    // A quoted value may span lines, so parsing goes back to just after the quote.
                    self.rest = &start[whole.len() - quoted.len() + 1..];
                    self.quoted(*quote)?
                }
                _ => self.expand(value[..comment(value)].trim_ascii(), Dialect::EnvFile)?,
            }),
        };

        let Some(value) = value else { return Ok(None) };
        let variable = [name, b"=", &value].concat();
        self.known.insert(name, value);
        Ok(Some(variable))
    }

    fn line(&mut self) -> &'a [u8] {
        let end = self.rest.iter().position(|byte| *byte == b'\n').unwrap_or(self.rest.len());
        let line = &self.rest[..end];
        self.rest = self.rest.get(end + 1..).unwrap_or_default();
        line
    }

    fn literal(&mut self, value: &[u8]) -> Vec<u8> {
        if matches!(value.trim_ascii_start(), [b'"' | b'\'', ..]) {
            self.warning = Some(Problem::LiteralQuotes);
        } else if value[comment(value)..].get(2).is_some_and(u8::is_ascii_whitespace) {
            self.warning = Some(Problem::LiteralComment);
        } else if value.trim_ascii() != value {
            self.warning = Some(Problem::LiteralSpaces);
        }
        value.to_vec()
    }

    /// Consumes a value after its opening quote, and the rest of its last line.
    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, Problem> {
        let rest = self.rest;
        // Find the closing quote. A backslash escapes one only between double quotes.
        let mut is_escaped = false;
        let end = rest.iter().position(|&byte| {
            let closes = byte == quote && !is_escaped;
            is_escaped = quote == b'"' && byte == b'\\' && !is_escaped;
            closes
        });
        let end = end.ok_or(Problem::OpenQuote)?;

        self.rest = &rest[end + 1..];
        if !matches!(self.line().trim_ascii_start(), [] | [b'#', ..]) {
            return Err(Problem::AfterQuote);
        }

        if quote == b'"' {
            self.expand(&rest[..end], Dialect::QuotedEnvFile)
        } else {
            Ok(rest[..end].to_vec())
        }
    }

    /// Replaces references and escapes.
    fn expand(&mut self, text: &[u8], dialect: Dialect) -> Result<Vec<u8>, Problem> {
        // References can multiply the size of a small file. All values therefore share one budget for
        // their growth.
        let bytes_max = text.len().saturating_add(self.room);
        let expanded = variables::expand(text, dialect, bytes_max, &mut |reference| {
            let earlier = self.known.get(reference.name.as_bytes()).cloned();
            let value = earlier
                .or_else(|| (self.lookup)(OsStr::new(reference.name)).map(OsString::into_vec));
            if value.is_none() && !reference.has_operator {
                self.warning = Some(Problem::Unset);
            }
            value
        });

        let value = expanded.map_err(|problem| match problem {
            variables::Problem::Syntax | variables::Problem::Required(_) => Problem::Reference,
            variables::Problem::TooLong => Problem::TooLarge,
        })?;
        self.room -= value.len().saturating_sub(text.len());
        Ok(value)
    }
}

fn without_export(name: &[u8]) -> &[u8] {
    match name.strip_prefix(b"export") {
        Some(rest @ [b' ' | b'\t', ..]) => rest.trim_ascii_start(),
        _ => name,
    }
}

/// Returns the position of the white space before a comment, or the value's length.
fn comment(value: &[u8]) -> usize {
    value
        .windows(2)
        .position(|pair| pair[0].is_ascii_whitespace() && pair[1] == b'#')
        .unwrap_or(value.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: impl AsRef<[u8]>, syntax: Syntax) -> Result<(Vec<String>, Vec<AtLine>), AtLine> {
        let parsed = parse(file.as_ref(), syntax, &|name| (name == "HERE").then(|| "here".into()))?;
        let text = |variable| String::from_utf8(variable).unwrap();
        Ok((parsed.variables.into_iter().map(text).collect(), parsed.warnings))
    }

    #[test]
    fn both_syntaxes_accept_marks_utf16_export_and_spaces() {
        let text = "\u{feff}export TOKEN=t1\r\n\r\n# note\r\n\u{feff}N = 2\r\nexport=3\r\nexport HERE\r\nGONE";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for syntax in [Syntax::Docker, Syntax::Dotenv] {
            for file in [text.as_bytes(), &utf16] {
                let (variables, warnings) = read(file, syntax).unwrap();
                assert_eq!(variables, ["TOKEN=t1", "N=2", "export=3", "HERE=here"]);
                assert_eq!(warnings, []);
            }
        }
    }

    #[test]
    fn dockers_syntax_keeps_quotes_and_comments_but_warns() {
        let file = "URL=\"http://a/\"\n# note\nB='x y'\nC=1 # one\nD=$HERE #2\n";
        let (variables, warnings) = read(file, Syntax::Docker).unwrap();
        assert_eq!(variables, ["URL=\"http://a/\"", "B='x y'", "C=1 # one", "D=$HERE #2"]);
        let quotes = |line| AtLine(line, Problem::LiteralQuotes);
        assert_eq!(warnings, [quotes(1), quotes(3), AtLine(4, Problem::LiteralComment)]);
        let spaces = (vec!["A=1 ".into()], vec![AtLine(1, Problem::LiteralSpaces)]);
        assert_eq!(read("A=1 ", Syntax::Docker), Ok(spaces));
    }

    #[test]
    fn dotenv_syntax_has_quotes_escapes_comments_and_references() {
        for (line, value) in [
            (r#"A="x y" # note"#, "x y"),
            (r#"A = "a\n\"b\"\\ \d \$HERE #""#, "a\n\"b\"\\ \\d $HERE #"),
            (r"A='$HERE\n\'", r"$HERE\n\"),
            ("A=\"one\r\ntwo\"\r\n", "one\ntwo"),
            ("A= a#b it's  # note", "a#b it's"),
            ("A= # note", ""),
            (r"A=C:\new 5$ $$ $1", r"C:\new 5$ $$ $1"),
            ("B=b\nE=\nA=$B/${HERE}s ${E:-d} ${E-d} ${GONE-d}", "b/heres d  d"),
        ] {
            let (variables, warnings) = read(line, Syntax::Dotenv).unwrap();
            assert_eq!((variables.last(), &warnings[..]), (Some(&format!("A={value}")), &[][..]));
        }
        let (variables, warnings) = read("A='\n'\nB=pa$word${GONE}", Syntax::Dotenv).unwrap();
        assert_eq!((&variables[1][..], warnings), ("B=pa$word", vec![AtLine(3, Problem::Unset)]));
    }

    #[test]
    fn errors_name_the_line() {
        let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(64));
        for (file, line, problem) in [
            ("A=1\n=2", 2, Problem::NoName),
            ("A=1\nmy name=2", 2, Problem::Name),
            ("A\u{a0}=1", 1, Problem::Name),
            ("A=1\n\nB=\0", 3, Problem::Nul),
            ("A=1\nB=\"x\nC=2", 2, Problem::OpenQuote),
            ("A='x'y", 1, Problem::AfterQuote),
            ("A=${B", 1, Problem::Reference),
            ("A=${B:?missing}", 1, Problem::Reference),
            (&doubling, 22, Problem::TooLarge),
        ] {
            assert_eq!(read(file, Syntax::Dotenv), Err(AtLine(line, problem)), "{file}");
        }
    }
}

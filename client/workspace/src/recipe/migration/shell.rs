//! Splits the shell code of a Dockerfile into commands and words, and remembers where each word is.
//!
//! The rules need to change single commands inside a long `RUN`, and to leave the rest as the author
//! wrote it. This is no parser: whatever is more than text and plain variables becomes
//! [`Piece::Other`], and the rules leave such words alone.

use std::ops::Range;

/// A part of a word.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Piece {
    /// Text without its quotes.
    Text(String),
    /// `$NAME`, `${NAME}` or `${NAME:-DEFAULT}`.
    Variable { name: String, default: Option<String>, is_quoted: bool },
    /// Anything else that a shell interprets, such as a wildcard or a redirection.
    Other,
}

/// A word of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Word {
    /// Its bytes in the code.
    pub(super) span: Range<usize>,
    pub(super) pieces: Vec<Piece>,
}

/// A command without operators.
#[derive(Debug, Clone, Default)]
pub(super) struct Command {
    pub(super) words: Vec<Word>,
    /// The operator that follows, such as `&&`. Empty at the end of the code.
    pub(super) operator: String,
}

impl Word {
    pub(super) fn of(text: &str) -> Self {
        Self { span: 0..0, pieces: vec![Piece::Text(text.to_owned())] }
    }

    /// Returns the word's value, if that is only text.
    pub(super) fn text(&self) -> Option<&str> {
        match self.pieces.as_slice() {
            [Piece::Text(text)] => Some(text),
            _ => None,
        }
    }

    pub(super) fn is(&self, text: &str) -> bool {
        self.text() == Some(text)
    }

    /// Returns the text up to the first piece of another kind.
    pub(super) fn start(&self) -> &str {
        match self.pieces.first() {
            Some(Piece::Text(text)) => text,
            _ => "",
        }
    }

    /// Returns whether the word has the form `NAME=VALUE`.
    pub(super) fn is_assignment(&self) -> bool {
        self.start().split_once('=').is_some_and(|(name, _)| is_name(name))
    }

    fn push(&mut self, text: &str) {
        match self.pieces.last_mut() {
            Some(Piece::Text(last)) => last.push_str(text),
            _ => self.pieces.push(Piece::Text(text.to_owned())),
        }
    }
}

impl Command {
    /// Returns the words from the program on, without the Dockerfile's keyword and flags, the
    /// shell's keywords and assignments.
    pub(super) fn invocation(&self) -> &[Word] {
        let prefixes = self.words.iter().take_while(|word| {
            let start = word.start();
            start.eq_ignore_ascii_case("RUN")
                || start.starts_with("--")
                || word.is_assignment()
                || super::is_in(super::PREFIXES, start)
        });
        &self.words[prefixes.count()..]
    }

    /// Returns the file name of the program.
    pub(super) fn program(&self) -> &str {
        let path = self.invocation().first().and_then(Word::text).unwrap_or_default();
        path.rsplit('/').next().unwrap_or_default()
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Splits code into its commands.
pub(super) fn commands(code: &str) -> Vec<Command> {
    let mut scanner = Scanner { code, at: 0 };
    let mut commands = Vec::new();
    let mut current = Command::default();
    loop {
        scanner.skip_blanks();
        if scanner.rest().is_empty() {
            break;
        }

        let operators = ["&&", "||", ";", "|", "&", "\n", "(", ")"];
        match operators.into_iter().find(|operator| scanner.rest().starts_with(operator)) {
            Some(operator) => {
                scanner.at += operator.len();
                current.operator = operator.to_owned();
                commands.push(std::mem::take(&mut current));
            }
            None => current.words.push(scanner.word()),
        }
    }

    commands.push(current);
    commands.retain(|command| !command.words.is_empty() || command.operator == "(");
    commands
}

struct Scanner<'a> {
    code: &'a str,
    at: usize,
}

impl<'a> Scanner<'a> {
    fn rest(&self) -> &'a str {
        &self.code[self.at..]
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest().chars().next()?;
        self.at += next.len_utf8();
        Some(next)
    }

    /// Skips a backslash at the end of a line. A Dockerfile's comments and empty lines may follow it.
    fn skip_continuation(&mut self) -> bool {
        let Some(rest) = self.rest().strip_prefix('\\') else { return false };
        let Some(rest) = rest.trim_start_matches([' ', '\t', '\r']).strip_prefix('\n') else {
            return false;
        };

        let skipped = rest
            .split_inclusive('\n')
            .take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'));
        self.at = self.code.len() - rest.len() + skipped.map(str::len).sum::<usize>();
        true
    }

    fn skip_blanks(&mut self) {
        loop {
            if self.rest().starts_with([' ', '\t', '\r']) {
                self.at += 1;
            } else if self.rest().starts_with('#') {
                self.at += self.rest().find('\n').unwrap_or(self.rest().len());
            } else if !self.skip_continuation() {
                return;
            }
        }
    }

    fn word(&mut self) -> Word {
        let start = self.at;
        let mut end = start;
        let mut word = Word::default();
        let mut quote = None;
        loop {
            if self.skip_continuation() {
                continue;
            }
            if quote.is_none() && self.rest().starts_with(|c| " \t\r\n;|&()".contains(c)) {
                break;
            }
            let Some(c) = self.next() else { break };

            match (quote, c) {
                (Some(open), _) if c == open => quote = None,
                (Some('\''), _) => word.push(c.encode_utf8(&mut [0; 4])),
                (None, '\'' | '"') => {
                    quote = Some(c);
                    word.push("");
                }
                (_, '\\') => {
                    let escaped = self.next().unwrap_or('\\');
                    if quote.is_some() && !"$`\"\\".contains(escaped) {
                        word.push("\\");
                    }
                    word.push(escaped.encode_utf8(&mut [0; 4]));
                }
                (_, '$') => word.pieces.push(self.expansion(quote.is_some())),
                (_, '`') => {
                    self.skip_until('`', '`');
                    word.pieces.push(Piece::Other);
                }
                (None, '<' | '>') => {
                    self.at += usize::from(self.rest().starts_with('&'));
                    word.pieces.push(Piece::Other);
                }
                (None, '*' | '?' | '~') => word.pieces.push(Piece::Other),
                // An address such as `[::]:80` matches no file, so a shell leaves it alone.
                (None, '[') if !self.rest().starts_with(':') => word.pieces.push(Piece::Other),
                _ => word.push(c.encode_utf8(&mut [0; 4])),
            }
            end = self.at;
        }

        if quote.is_some() {
            word.pieces.push(Piece::Other);
        }
        word.span = start..end;
        word
    }

    /// Reads what follows a `$`.
    fn expansion(&mut self, is_quoted: bool) -> Piece {
        let rest = self.rest();
        if rest.starts_with('(') {
            self.at += 1;
            self.skip_until('(', ')');
            return Piece::Other;
        }

        let (name, default) = if rest.starts_with('{') {
            self.at += 1;
            let inside = self.skip_until('{', '}');
            inside.split_once(":-").map_or((inside, None), |(name, text)| (name, Some(text)))
        } else {
            let length = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let name = &rest[..length.unwrap_or(rest.len())];
            self.at += name.len();
            (name, None)
        };

        let is_plain = default.is_none_or(|text| !text.contains(|c| "$`'\"\\*?~".contains(c)));
        if !is_name(name) || !is_plain {
            return Piece::Other;
        }
        Piece::Variable { name: name.to_owned(), default: default.map(str::to_owned), is_quoted }
    }

    /// Skips past the `close` that ends the current group, and returns the text before it.
    fn skip_until(&mut self, open: char, close: char) -> &'a str {
        let start = self.at;
        let mut depth = 1;
        while let Some(c) = self.next() {
            if c == close {
                depth -= 1;
                if depth == 0 {
                    return &self.code[start..self.at - 1];
                }
            } else if c == open {
                depth += 1;
            }
        }
        ""
    }
}

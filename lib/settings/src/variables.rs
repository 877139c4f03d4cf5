//! The replacement of `$NAME`, `${NAME}` and `${NAME-WORD}` with any of the operators `-`, `+`, `?`,
//! `:-`, `:+` and `:?`. The formats differ only in how they quote a `$`.

/// Maximum nesting of references and quotes.
const DEPTH_MAX: usize = 32;

/// The format whose text is expanded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// A step of an E2B template. It has no quoting, so a reference of another form stays as it is.
    Template,
    /// A value of a Compose file: `$$` is a `$`, and braces in a default must balance.
    Compose,
    /// A word of a Dockerfile, with the quotes and backslashes of a shell.
    Dockerfile,
    /// A value of an env file: `\$` is a `$`. An unset `$NAME` stays, as it may be part of a password.
    EnvFile,
    /// The same in double quotes, where `\n`, `\r`, `\t`, `\\` and `\"` are escapes too.
    QuotedEnvFile,
}

/// The reason why a text cannot be expanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// A reference or a quote is not closed, has an unknown operator, or is nested too deeply.
    Syntax,
    /// The variable with this name has the operator `?`, and no value.
    Required(String),
    /// The result exceeds the limit.
    TooLong,
}

/// A use of a variable.
#[derive(Debug, Clone, Copy)]
pub struct Reference<'a> {
    /// The variable's name.
    pub name: &'a str,
    /// Whether the text says what happens if the variable is unset.
    pub has_operator: bool,
}

/// Returns `text` with its references replaced by the values that `lookup` returns, if that has at
/// most `bytes_max` bytes.
pub fn expand(
    text: &[u8],
    dialect: Dialect,
    bytes_max: usize,
    lookup: &mut dyn FnMut(Reference<'_>) -> Option<Vec<u8>>,
) -> Result<Vec<u8>, Problem> {
    Expander { rest: text, dialect, bytes_max, lookup }.until(None, 0)
}

/// Like [`expand`], for text and values in UTF-8.
pub fn expand_str(
    text: &str,
    dialect: Dialect,
    bytes_max: usize,
    lookup: &mut dyn FnMut(Reference<'_>) -> Option<String>,
) -> Result<String, Problem> {
    let expanded = expand(text.as_bytes(), dialect, bytes_max, &mut |reference| {
        lookup(reference).map(String::into_bytes)
    })?;
    String::from_utf8(expanded).map_err(|_| Problem::Syntax)
}

struct Expander<'a> {
    rest: &'a [u8],
    dialect: Dialect,
    bytes_max: usize,
    lookup: &'a mut dyn FnMut(Reference<'_>) -> Option<Vec<u8>>,
}

impl Expander<'_> {
    /// Expands the input up to the byte `end`, or else all of it.
    fn until(&mut self, end: Option<u8>, depth: usize) -> Result<Vec<u8>, Problem> {
        use Dialect::{Compose, Dockerfile, EnvFile, QuotedEnvFile};
        if depth > DEPTH_MAX {
            return Err(Problem::Syntax);
        }

        let is_quoted = end == Some(b'"');
        let mut text = Vec::new();
        let mut open_braces = 0_usize;
        while text.len() <= self.bytes_max {
            let Some((&next, rest)) = self.rest.split_first() else {
                return if end.is_none() { Ok(text) } else { Err(Problem::Syntax) };
            };
            self.rest = rest;

            match (self.dialect, next, rest.first()) {
                _ if Some(next) == end && open_braces == 0 => return Ok(text),
                // An escape, which stands for the next byte.
                (Compose, b'$', Some(b'$'))
                | (EnvFile | QuotedEnvFile, b'\\', Some(b'$'))
                | (QuotedEnvFile | Dockerfile, b'\\', Some(b'\\' | b'"' | b'$')) => {
                    text.extend(self.take(1));
                }
                (Dockerfile, b'\\', _) if !is_quoted => text.extend(self.take(1)),
                (QuotedEnvFile, b'\\', Some(letter @ (b'n' | b'r' | b't'))) => {
                    text.push(match letter {
                        b'n' => b'\n',
                        b'r' => b'\r',
                        _ => b'\t',
                    });
                    self.take(1);
                }
                (Dockerfile, b'"', _) => text.extend(self.until(Some(b'"'), depth + 1)?),
                // Text in single quotes is literal.
                (Dockerfile, b'\'', _) if !is_quoted => {
                    let length = rest.iter().position(|byte| *byte == b'\'');
                    text.extend(self.take(length.ok_or(Problem::Syntax)?));
                    self.take(1);
                }
                (_, b'$', _) => text.extend(self.reference(depth)?),
                (Compose, b'{' | b'}', _) if end.is_some() => {
                    open_braces = if next == b'{' { open_braces + 1 } else { open_braces - 1 };
                    text.push(next);
                }
                _ => text.push(next),
            }
        }
        Err(Problem::TooLong)
    }

    /// Removes up to `length` bytes from the input, and returns them.
    fn take(&mut self, length: usize) -> Vec<u8> {
        let (taken, rest) = self.rest.split_at(length.min(self.rest.len()));
        self.rest = rest;
        taken.to_vec()
    }

    /// Expands the reference that follows a `$`.
    fn reference(&mut self, depth: usize) -> Result<Vec<u8>, Problem> {
        let braced = self.rest.strip_prefix(b"{");
        let (name, after) = split_name(braced.unwrap_or(self.rest));

        // A reference without an operator is complete here. With a colon, the operator treats an
        // empty value like an unset one.
        let (rejects_empty, operator, rest) = match (braced, after) {
            (None, _) if name.is_empty() => return Ok(b"$".to_vec()),
            (None, rest) => {
                self.rest = rest;
                let stays = matches!(self.dialect, Dialect::EnvFile | Dialect::QuotedEnvFile);
                let unset = if stays { format!("${name}") } else { String::new() };
                let value = (self.lookup)(Reference { name, has_operator: false });
                return Ok(value.unwrap_or(unset.into_bytes()));
            }
            (Some(_), [b'}', rest @ ..]) if !name.is_empty() => {
                self.rest = rest;
                return Ok(
                    (self.lookup)(Reference { name, has_operator: false }).unwrap_or_default()
                );
            }
            (Some(_), [b':', operator @ (b'-' | b'+' | b'?'), rest @ ..]) if !name.is_empty() => {
                (true, *operator, rest)
            }
            (Some(_), [operator @ (b'-' | b'+' | b'?'), rest @ ..]) if !name.is_empty() => {
                (false, *operator, rest)
            }
            _ if self.dialect == Dialect::Template => return Ok(b"$".to_vec()),
            _ => return Err(Problem::Syntax),
        };

        // The word after the operator may have references of its own.
        self.rest = rest;
        let word = self.until(Some(b'}'), depth + 1)?;
        let value = (self.lookup)(Reference { name, has_operator: true });
        let value = value.filter(|value| !(rejects_empty && value.is_empty()));
        match operator {
            b'-' => Ok(value.unwrap_or(word)),
            b'+' => Ok(value.map(|_| word).unwrap_or_default()),
            _ => value.ok_or_else(|| Problem::Required(name.to_owned())),
        }
    }
}

/// Splits text after the variable name with which it starts, which may be empty.
fn split_name(text: &[u8]) -> (&str, &[u8]) {
    let starts_with_digit = text.first().is_some_and(u8::is_ascii_digit);
    let name_bytes = text.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_');
    let length = if starts_with_digit { 0 } else { name_bytes.count() };
    let (name, rest) = text.split_at(length);
    (str::from_utf8(name).unwrap_or_default(), rest)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const ALL: [Dialect; 5] = [
        Dialect::Template,
        Dialect::Compose,
        Dialect::Dockerfile,
        Dialect::EnvFile,
        Dialect::QuotedEnvFile,
    ];

    fn expanded(text: &str, dialect: Dialect) -> Result<String, Problem> {
        expand_str(text, dialect, 4096, &mut |reference| match reference.name {
            "SET" => Some("é $SET".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        })
    }

    /// Returns each word within each operator.
    fn nested(words: &[String]) -> Vec<String> {
        let mut all = Vec::new();
        for name in ["SET", "EMPTY", "UNSET"] {
            for operator in ["-", ":-", "+", ":+"] {
                all.extend(words.iter().map(|word| format!("x${{{name}{operator}{word}}}y")));
            }
        }
        all
    }

    #[test]
    fn every_dialect_replaces_references_as_a_shell_does() {
        let plain = ["", "a:1", "$SET/", "${UNSET}", "${SET}_", "$EMPTY.", "${SET:?no}"];
        let plain = plain.map(str::to_owned).to_vec();
        let once = nested(&plain);
        let words = [nested(&once), once, plain].concat();
        let script: String = words.iter().map(|word| format!("echo \"{word}\"\n")).collect();
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &script]).env_clear().envs([("SET", "é $SET"), ("EMPTY", "")]);
        let printed = String::from_utf8(shell.output().unwrap().stdout).unwrap();
        assert_eq!(printed.lines().count(), words.len());
        for (word, line) in words.iter().zip(printed.lines()) {
            for dialect in ALL {
                assert_eq!(expanded(word, dialect).as_deref(), Ok(line), "{dialect:?}: {word}");
            }
        }
    }

    #[test]
    fn every_dialect_refuses_open_deep_long_and_missing_references() {
        for dialect in ALL {
            assert_eq!(expanded("${SET:-", dialect), Err(Problem::Syntax));
            assert_eq!(expanded(&"${A-".repeat(100_000), dialect), Err(Problem::Syntax));
            assert_eq!(expanded(&"$SET".repeat(1000), dialect), Err(Problem::TooLong));
            assert_eq!(expanded("${EMPTY:?no}", dialect), Err(Problem::Required("EMPTY".into())));
        }
    }
}

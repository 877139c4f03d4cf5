//! Substitutes build arguments in a word of a Dockerfile, as Docker's builder does.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// Maximum length of a word after its variables are replaced, in bytes.
pub(super) const WORD_MAX: usize = 4096;
/// Maximum nesting of substitutions and quotes.
const DEPTH_MAX: usize = 32;

/// The arguments that are set. One whose value could not be expanded is `None`.
pub(super) type Variables = BTreeMap<String, Option<String>>;

/// Removes quotes, and replaces `$NAME`, `${NAME}` and `${NAME-WORD}` with any of the operators `-`,
/// `+`, `?`, `:-`, `:+` and `:?`. Returns `None` for other substitutions, and beyond the limits.
pub(super) fn expand(word: &str, variables: &Variables) -> Option<String> {
    Expander { input: word.chars().peekable(), variables }.expand_until(None, 0)
}

struct Expander<'a> {
    input: Peekable<Chars<'a>>,
    variables: &'a Variables,
}

impl Expander<'_> {
    /// Expands the input up to the character `end`, or else all of it.
    fn expand_until(&mut self, end: Option<char>, depth: usize) -> Option<String> {
        let is_quoted = end == Some('"');
        let mut text = String::new();
        while depth <= DEPTH_MAX && text.len() <= WORD_MAX {
            let next = self.input.next();
            if next == end {
                return Some(text);
            }
            match next? {
                '$' => text += &self.substitution(depth)?,
                '"' => text += &self.expand_until(Some('"'), depth + 1)?,
                '\'' if !is_quoted => text.extend(self.input.by_ref().take_while(|c| *c != '\'')),
                '\\' if !is_quoted => text.extend(self.input.next()),
                '\\' => text.push(self.input.next_if(|c| "\"$\\".contains(*c)).unwrap_or('\\')),
                other => text.push(other),
            }
        }
        None
    }

    /// Expands the text after a `$`.
    fn substitution(&mut self, depth: usize) -> Option<String> {
        let is_braced = self.input.next_if_eq(&'{').is_some();
        let mut name = String::new();
        while let Some(letter) = self.input.next_if(|c| c.is_alphanumeric() || *c == '_') {
            name.push(letter);
        }
        if name.is_empty() {
            return (!is_braced).then(|| "$".to_owned());
        }
        let value = match self.variables.get(&name) {
            Some(value) => Some(value.clone()?),
            None => None,
        };
        if !is_braced || self.input.next_if_eq(&'}').is_some() {
            return Some(value.unwrap_or_default());
        }
        let empty_is_unset = self.input.next_if_eq(&':').is_some();
        let value = value.filter(|value| !(empty_is_unset && value.is_empty()));
        let operator = self.input.next()?;
        let word = self.expand_until(Some('}'), depth + 1)?;
        match operator {
            '-' => Some(value.unwrap_or(word)),
            '+' => Some(value.map(|_| word).unwrap_or_default()),
            // The builder refuses the Dockerfile if there is no value.
            '?' => Some(value.unwrap_or_default()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn variables() -> Variables {
        let known = [("SET", "a.example"), ("EMPTY", "")];
        let known = known.map(|(name, value)| (name.to_owned(), Some(value.to_owned())));
        known.into_iter().chain([("UNKNOWN".to_owned(), None)]).collect()
    }

    /// Returns each word within each substitution.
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
    fn words_expand_as_in_a_shell() {
        let plain = ["app:1", "$SET/", "${UNSET}", "\"$SET\"", "'$SET'", "\\$SET", "${SET:?no}"];
        let plain = plain.map(str::to_owned).to_vec();
        let once = nested(&plain);
        let words = [nested(&once), once, plain].concat();
        let script = format!("SET=a.example EMPTY=; printf '%s\\n' ={}", words.join(" ="));
        let output = Command::new("/bin/sh").env_clear().args(["-c", &script]).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(printed.lines().count(), words.len());
        for (word, line) in words.iter().zip(printed.lines()) {
            assert_eq!(expand(word, &variables()).as_deref(), Some(&line[1..]), "{word}");
        }
    }

    #[test]
    fn other_substitutions_and_excessive_words_are_not_guessed() {
        let deep = format!("{}{}", "${A-".repeat(100_000), "}".repeat(100_000));
        let long = "$SET".repeat(WORD_MAX);
        for word in ["${SET%.*}", "${SET/a/b}", "${SET", "${}", "$UNKNOWN", &deep, &long] {
            assert_eq!(expand(word, &variables()), None, "{word}");
        }
    }
}

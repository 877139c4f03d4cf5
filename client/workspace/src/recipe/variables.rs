//! Substitutes build arguments in a word of a Dockerfile, as Docker's builder does.

use std::collections::BTreeMap;

use towline_settings::variables::{Dialect, expand_str};

/// Maximum length of a word after its variables are replaced, in bytes.
pub(super) const WORD_MAX: usize = 4096;

/// The arguments that are set. One whose value could not be expanded is `None`.
pub(super) type Variables = BTreeMap<String, Option<String>>;

/// Removes quotes, and replaces `$NAME`, `${NAME}` and `${NAME-WORD}` with any of the operators `-`,
/// `+`, `?`, `:-`, `:+` and `:?`. Returns `None` for other substitutions, and beyond the limits.
pub(super) fn expand(word: &str, variables: &Variables) -> Option<String> {
    let mut is_known = true;
    let expanded = expand_str(word, Dialect::Dockerfile, WORD_MAX, &mut |reference| {
        let value = variables.get(reference.name)?;
        is_known &= value.is_some();
        value.clone()
    });
    if is_known { expanded.ok() } else { None }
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

//! "Did you mean" suggestions for errors in configuration files.

use crate::human;

/// Maximum length in bytes of a parser error that quotes the faulty line. A longer error is reduced
/// to its position and message.
const REPORT_MAX: usize = 600;

/// Formats a TOML error concisely. For an unknown key, suggests the closest known key.
pub fn explain_toml(error: &toml::de::Error) -> String {
    let message = error.message();
    if let Some((got, known)) = unknown_field(message) {
        let got = human::excerpt(got);
        return match nearest(&got, &known) {
            Some(near) => format!("unknown key `{got}`: did you mean `{near}`?"),
            None => format!("unknown key `{got}` (known: {})", human::excerpt(&known.join(", "))),
        };
    }
    let report = error.to_string();
    if report.len() <= REPORT_MAX {
        return report.trim_end().lines().map(human::printable).collect::<Vec<_>>().join("\n");
    }
    let position = report.lines().next().unwrap_or_default();
    format!("{}: {}", human::excerpt(position), human::excerpt(message))
}

/// Parses serde's "unknown field `x`, expected one of `a`, `b`" into the field and the
/// alternatives.
fn unknown_field(message: &str) -> Option<(&str, Vec<&str>)> {
    let rest = message.strip_prefix("unknown field `")?;
    let (got, rest) = rest.split_once('`')?;
    let known = rest.split('`').skip(1).step_by(2).collect();
    Some((got, known))
}

/// Returns the known word with the smallest edit distance to `got`, if that distance is at most a
/// third of the word's length. A distance of 1 is always accepted.
pub fn nearest<'a>(got: &str, known: &[&'a str]) -> Option<&'a str> {
    let (distance, word) =
        known.iter().map(|word| (strsim::levenshtein(got, word), *word)).min_by_key(|(d, _)| *d)?;
    (distance <= (word.chars().count().max(3) / 3).max(1)).then_some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_nearest_word_or_none() {
        let known = ["image", "shape", "env"];
        assert_eq!(nearest("imge", &known), Some("image"));
        assert_eq!(nearest("enviroment", &known), None);
        assert_eq!(nearest("evn", &known), None);
        assert_eq!(nearest("shap", &known), Some("shape"));
    }
}

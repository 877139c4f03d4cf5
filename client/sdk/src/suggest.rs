//! "Did you mean": the nearest known word to an unknown one, for errors about configuration.
//!
//! Pure text; nothing here decides anything.

use crate::human;

/// Bytes of a parser's report that quotes the faulty line; a longer one is reduced to its position.
const REPORT_MAX: usize = 600;

/// Explains a TOML error in a few short lines; an unknown key names the nearest known one.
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

/// Takes serde's "unknown field `x`, expected one of `a`, `b`" apart.
fn unknown_field(message: &str) -> Option<(&str, Vec<&str>)> {
    let rest = message.strip_prefix("unknown field `")?;
    let (got, rest) = rest.split_once('`')?;
    let known = rest.split('`').skip(1).step_by(2).collect();
    Some((got, known))
}

/// Returns the known word that is at most a third of its letters away, if any.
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

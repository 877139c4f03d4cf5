//! "Did you mean" suggestions for errors in configuration files.

pub use towline_settings::nearest;

use crate::human;

/// Maximum length in bytes of a parser error that quotes the faulty line. A longer error is reduced
/// to its position and message.
const REPORT_MAX: usize = 600;

/// Formats a TOML error concisely. An unknown key that has no advice from
/// [`towline_settings::from_toml`] yet gets the closest key of its table.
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

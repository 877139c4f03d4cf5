//! Durations: numbers with units in any case, such as `90s`, `1.5h` or `1d12h`. A number without a
//! unit counts seconds.

use std::time::Duration;

/// A mistake in a duration. Each message follows the duration's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[doc(hidden)] // internal
pub enum DurationError {
    /// The text is not a sequence of numbers and units.
    #[error("is not a duration: use for example 90s, 30m, 2h or 1d")]
    Syntax,
    /// `M` means minutes to some programs, and months to others.
    #[error("is ambiguous: write `m` for minutes or `months` for months")]
    Months,
}

/// Parses a duration.
#[doc(hidden)] // internal
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    if let Ok(seconds) = text.trim().parse() {
        return Ok(Duration::from_secs(seconds));
    }

    let duration = humantime::parse_duration(&text.to_ascii_lowercase());
    let duration = duration.map_err(|_| DurationError::Syntax)?;
    let mut units = text.split(|character: char| !character.is_alphabetic());
    if units.any(|unit| unit == "M") { Err(DurationError::Months) } else { Ok(duration) }
}

/// Parses the duration of a setting that can be disabled. `never` and `off` are `None`.
#[doc(hidden)] // internal
pub fn parse_or_never(text: &str) -> Result<Option<Duration>, DurationError> {
    let is_never = ["never", "off"].iter().any(|word| text.trim().eq_ignore_ascii_case(word));
    if is_never { Ok(None) } else { parse(text).map(Some) }
}

/// Returns a duration as a whole number of the largest unit that divides it, such as `90m`.
#[doc(hidden)] // internal
pub fn exact(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if duration.subsec_nanos() > 0 {
        return format!("{seconds}s {}ns", duration.subsec_nanos());
    }

    let units = [("d", 24 * 3600), ("h", 3600), ("m", 60)];
    let unit = units.into_iter().find(|(_, length)| seconds.is_multiple_of(*length));
    let (name, length) = unit.unwrap_or(("s", 1));
    format!("{}{name}", seconds / length)
}

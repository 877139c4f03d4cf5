//! Parses the durations that have a range and can be disabled.

use std::ops::RangeInclusive;
use std::time::Duration;

use towline_settings::duration::{self, DurationError};

use crate::human;

/// Returns the seconds of a duration, or 0 for `off`, `never` and `0`.
pub(crate) fn parse(text: &str, allowed: RangeInclusive<Duration>) -> Result<u64, String> {
    match duration::parse_or_never(text) {
        Ok(None) => Ok(0),
        Ok(Some(_)) if text.trim() == "0" => Ok(0),
        Ok(Some(length)) if allowed.contains(&length) => Ok(length.as_secs()),
        Err(error @ DurationError::Months) => Err(format!("`{}` {error}", human::excerpt(text))),
        _ => Err(format!(
            "expected a duration from {} to {}, such as `10m`, or `never`",
            human::timeout(allowed.start().as_secs()),
            human::timeout(allowed.end().as_secs()),
        )),
    }
}

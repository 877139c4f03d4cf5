//! Parsers for times, line counts and signals, and the error of all values.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};
use towline_settings::duration::{self, DurationError};
use towline_settings::size::SizeError;

/// The smallest number that is read as a Unix time (1973). A smaller one lacks its unit.
const UNIX_TIME_MIN: u64 = 100_000_000;

/// An invalid value. Each message follows the value's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error(transparent)]
    Size(SizeError),
    #[error(transparent)]
    Duration(DurationError),
    #[error("is not a time: use for example 10m, 2h, 2026-01-31 or 2026-01-31T09:00:00Z")]
    Time,
    #[error("is neither a number of lines nor `all`")]
    Lines,
    #[error("is neither a number of GPUs, such as 8 or 0.5, nor `none`")]
    Gpus,
    #[error("is not a signal: use a name such as HUP or SIGTERM, or a number from 1 to 64")]
    Signal,
}

/// An invalid value with its text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` {1}")]
pub struct Invalid(String, ValueError);

impl ValueError {
    pub(super) fn of(self, text: &str) -> Invalid {
        Invalid(towline_sdk::human::excerpt(text), self)
    }
}

/// Parses a time in the past and returns Unix milliseconds.
pub fn since_ms(text: &str) -> Result<u64, Invalid> {
    since(text.trim(), Timestamp::now(), TimeZone::system()).map_err(|error| error.of(text))
}

fn since(text: &str, now: Timestamp, zone: TimeZone) -> Result<u64, ValueError> {
    // A plain number is a Unix time. A small one is more likely an age without its unit, and is
    // refused.
    if let Ok(seconds) = text.parse::<f64>() {
        let time = Duration::try_from_secs_f64(seconds).map_err(|_| ValueError::Time)?;
        let is_time = time.is_zero() || time.as_secs() >= UNIX_TIME_MIN;
        return if is_time { Ok(millis(time)) } else { Err(ValueError::Time) };
    }

    match duration::parse(text.strip_suffix(" ago").unwrap_or(text)) {
        Ok(age) => return Ok(unix_ms(now).saturating_sub(millis(age))),
        Err(error @ DurationError::Months) => return Err(ValueError::Duration(error)),
        Err(_) => {}
    }

    if let Ok(time) = text.parse() {
        return Ok(unix_ms(time));
    }

    // A date or a time without an offset is in the local time zone.
    let local = text.parse::<civil::DateTime>().and_then(|time| time.to_zoned_datetime(zone));
    local.map(|time| unix_ms(time.timestamp())).map_err(|_| ValueError::Time)
}

fn unix_ms(time: Timestamp) -> u64 {
    u64::try_from(time.as_millisecond()).unwrap_or(0)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a number of lines. `all` is `usize::MAX`.
pub fn line_count(text: &str) -> Result<usize, Invalid> {
    if text == "all" {
        Ok(usize::MAX)
    } else {
        text.parse().map_err(|_| ValueError::Lines.of(text))
    }
}

/// Parses a signal: `HUP`, `SIGHUP`, `hup`, `1` or `RTMIN+3`.
pub fn signal(text: &str) -> Result<i32, Invalid> {
    towline_proto::signal::parse(text).ok_or_else(|| ValueError::Signal.of(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_relative_local_or_absolute() {
        let now: Timestamp = "2026-01-31T08:10:00Z".parse().unwrap();
        let since = |text| since(text, now, TimeZone::posix("CET-1").unwrap());
        let same = [
            "10m",
            "10 minutes ago",
            "2026-01-31T08:00:00Z",
            "2026-01-31T03:00:00.000-05:00",
            "2026-01-31 09:00",
            "1769846400",
        ];
        for text in same {
            assert_eq!(since(text), Ok(1_769_846_400_000), "{text}");
        }
        assert_eq!(since("2026-01-31"), Ok(1_769_846_400_000 - 9 * 3_600_000));
        assert_eq!(since("999years"), Ok(0));
        assert_eq!(since("10M"), Err(ValueError::Duration(DurationError::Months)));
        for text in ["", "10", "-5", "nan", "20260131", "01/02/2026", "soon"] {
            assert_eq!(since(text), Err(ValueError::Time), "{text}");
        }
    }
}

//! Formats points in time. The values may come from a guest, so any number is accepted.

use jiff::Timestamp;
use jiff::tz::TimeZone;

fn timestamp(unix_ms: u64) -> Timestamp {
    let valid = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    valid.unwrap_or(Timestamp::MAX)
}

/// Formats a time in the local time zone, such as `2026-01-31 09:00:00 CET`.
pub(crate) fn local(unix_ms: u64) -> String {
    in_zone(unix_ms, TimeZone::system())
}

fn in_zone(unix_ms: u64, zone: TimeZone) -> String {
    timestamp(unix_ms).to_zoned_datetime(zone).strftime("%Y-%m-%d %H:%M:%S %Z").to_string()
}

/// Formats a time as `--since` reads it, such as `2026-01-31T08:00:00.000Z`.
pub(crate) fn rfc3339(unix_ms: u64) -> String {
    format!("{:.3}", timestamp(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_follow_the_zone_and_any_number_is_accepted() {
        let zone = TimeZone::posix("CET-1").unwrap();
        assert_eq!(in_zone(1_769_846_400_000, zone), "2026-01-31 09:00:00 CET");
        assert!(rfc3339(u64::MAX).starts_with("9999-"));
    }
}

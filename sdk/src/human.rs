//! Plain-text formatting of tables, sizes and durations.

use std::time::Duration;

pub use towline_proto::text::shortened;
use towline_system::time::unix_time;

/// Aligns rows in columns and returns one line per row, starting with the heading row. Cells pass
/// through [`printable`], so they cannot inject terminal escape sequences.
pub fn table(rows: &[Vec<String>]) -> Vec<String> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();

    let mut widths = vec![0; columns];
    for row in &cells {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    cells.iter().map(|row| line(row, &widths)).collect()
}

fn line(row: &[String], widths: &[usize]) -> String {
    let mut text = String::new();
    for (cell, width) in row.iter().zip(widths) {
        text.push_str(cell);
        text.extend(std::iter::repeat_n(' ', width + 2 - cell.chars().count().min(*width)));
    }
    text.trim_end().to_owned()
}

/// Replaces each control character with U+FFFD.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

/// Returns a [`printable`] prefix of at most 200 characters, for quoting input in an error.
pub fn excerpt(text: &str) -> String {
    printable(&shortened(text, 200))
}

/// Formats a size given in mebibytes, such as `1.5 GiB`.
pub fn mib(mib: u64) -> String {
    bytes(mib << 20)
}

/// Formats a size given in bytes, such as `1.5 GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut scaled = bytes;
    let mut tenths = 0;
    while scaled >= 1024 && unit + 1 < UNITS.len() {
        tenths = (scaled % 1024) * 10 / 1024;
        scaled /= 1024;
        unit += 1;
    }
    match tenths {
        0 => format!("{scaled} {}", UNITS[unit]),
        _ => format!("{scaled}.{tenths} {}", UNITS[unit]),
    }
}

/// Formats the time elapsed since a Unix timestamp in milliseconds, such as `3 min`. Returns an
/// empty string for 0.
pub fn age(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return String::new();
    }
    let now = Duration::from_millis(now_ms());
    duration(now.saturating_sub(Duration::from_millis(unix_ms)))
}

/// Formats a timeout, such as `2h 30m`, or `never` for 0.
pub fn timeout(seconds: u64) -> String {
    match seconds {
        0 => "never".into(),
        seconds => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
    }
}

/// Formats the time remaining until a Unix timestamp in milliseconds, such as `in 3 min`. Returns
/// `now` if it has passed.
pub fn until(unix_ms: u64) -> String {
    let now = Duration::from_millis(now_ms());
    match Duration::from_millis(unix_ms).checked_sub(now) {
        Some(remaining) => format!("in {}", remaining_time(remaining)),
        None => "now".into(),
    }
}

/// Formats a [`duration`], with the minutes after the hours. A lifetime of two hours that has just
/// begun would otherwise appear to end in one hour.
fn remaining_time(remaining: Duration) -> String {
    let minutes = remaining.as_secs() / 60;
    if (60..24 * 60).contains(&minutes) && !minutes.is_multiple_of(60) {
        format!("{} {} min", duration(remaining), minutes % 60)
    } else {
        duration(remaining)
    }
}

/// Formats a duration in its largest whole unit, such as `3 min`.
pub fn duration(duration: Duration) -> String {
    match duration.as_secs() {
        s @ 0..60 => format!("{s} s"),
        s @ 60..3_600 => format!("{} min", s / 60),
        s @ 3_600..86_400 => format!("{} h", s / 3_600),
        s => format!("{} d", s / 86_400),
    }
}

/// Returns the current Unix time in milliseconds, the unit of the API's timestamps.
pub fn now_ms() -> u64 {
    let elapsed = unix_time();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_and_durations() {
        let cases = [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (2 << 30, "2 GiB")];
        for (size, text) in cases {
            assert_eq!(bytes(size), text);
        }
        assert_eq!(duration(Duration::from_secs(59)), "59 s");
        assert_eq!(duration(Duration::from_secs(7_200)), "2 h");
    }

    #[test]
    fn remaining_hours_have_their_minutes() {
        let cases = [(3_599, "59 min"), (3_600, "1 h"), (7_199, "1 h 59 min"), (90_060, "1 d")];
        for (seconds, text) in cases {
            assert_eq!(remaining_time(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn table_aligns_columns_and_replaces_control_characters() {
        let rows = [vec!["A".into(), "B".into()], vec!["long\x1b[0m".into(), "x".into()]];
        assert_eq!(table(&rows), ["A         B", "long\u{fffd}[0m  x"]);
    }
}

//! The grammars of sizes and durations.

use std::time::Duration;

use proptest::prelude::*;
use serde::Deserialize;
use towline_settings::duration::{self, DurationError};
use towline_settings::size::{self, SizeError};

#[test]
fn sizes_are_decimal_numbers_with_binary_units() {
    for text in ["1.5g", "1.5 GiB", "1536M", "1536MB", "1536Mi", " 1572864k ", "1610612736"] {
        assert_eq!(size::parse(text), Ok(1536 << 20), "{text}");
    }
    for text in ["", "g", ".g", "1.2.3g", "-1g", "1e3", "12q", "1 000m"] {
        assert_eq!(size::parse(text), Err(SizeError::Syntax), "{text}");
    }
    assert_eq!(size::parse("1,5g"), Err(SizeError::Comma));
    assert_eq!(size::parse("16777216t"), Err(SizeError::TooLarge));
}

#[test]
fn durations_are_numbers_with_units_in_any_case() {
    for text in ["90m", "1.5h", "1h30m", "1H 30Min", "90 minutes", "5400", " 5400s "] {
        assert_eq!(duration::parse(text), Ok(Duration::from_secs(5400)), "{text}");
    }
    for text in ["", "-1h", "1,5h", "1:30", "soon", "never", "99999999999999999999d"] {
        assert_eq!(duration::parse(text), Err(DurationError::Syntax), "{text}");
    }
    for text in ["10M", "1h 30 M", "1H30M"] {
        assert_eq!(duration::parse(text), Err(DurationError::Months), "{text}");
    }
    assert_eq!(["never", "Off"].map(duration::parse_or_never), [Ok(None); 2]);
}

#[test]
fn a_key_with_a_unit_takes_a_number_or_a_string() {
    #[derive(Debug, Default, Deserialize)]
    #[serde(default)]
    struct File {
        #[serde(deserialize_with = "towline_settings::field::mebibytes")]
        memory_mib: Option<u64>,
        #[serde(deserialize_with = "towline_settings::field::seconds")]
        lease_s: u64,
    }
    let read = |text: &str| toml::from_str(text).map(|file: File| (file.memory_mib, file.lease_s));
    assert_eq!(read(""), Ok((None, 0)));
    for [memory, lease] in [["1536", "90"], ["'1536'", "'90'"], ["'1.5g'", "'1m30s'"]] {
        let text = format!("memory_mib = {memory}\nlease_s = {lease}");
        assert_eq!(read(&text), Ok((Some(1536), 90)), "{text}");
    }
    for text in ["memory_mib = -1", "memory_mib = 1.5", "memory_mib = '1.5'", "lease_s = '1M'"] {
        assert!(read(text).is_err(), "{text}");
    }
}

proptest! {
    #[test]
    fn an_exact_size_reads_back(number: u32, shift in 0..32_u32) {
        let bytes = u64::from(number) << shift;
        prop_assert_eq!(size::parse(&size::exact(bytes)), Ok(bytes));
    }

    #[test]
    fn an_exact_duration_reads_back(
        minutes: u32,
        rest in prop_oneof![Just(0), 0..60_000_000_000_u64],
    ) {
        let length = Duration::from_secs(60 * u64::from(minutes)) + Duration::from_nanos(rest);
        prop_assert_eq!(duration::parse(&duration::exact(length)), Ok(length));
    }
}

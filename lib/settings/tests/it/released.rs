//! Whatever the parsers of 0.2.0 accepted keeps its meaning. They are copied here, and never change.

use std::time::Duration;

use proptest::prelude::*;
use towline_settings::duration::{self, DurationError};
use towline_settings::size;

const SIZES: &str = " ?\\+?[0-9]{0,5}(\\.[0-9]{0,3})? ?([kKmMgGtT][iI]?[bB]?|MiB|GiB|b|B)? ?";
const DURATIONS: &str = "\\+?[0-9]{1,4}|([0-9]{1,3}(\\.5)? ?\
                         (ms|s|S|sec|m|M|min|Min|h|H|hours|d|D|w|months|y) ?){1,3}";

fn shift(unit: &str) -> Option<u32> {
    match unit {
        "b" => Some(0),
        "k" | "kb" | "ki" | "kib" => Some(10),
        "m" | "mb" | "mi" | "mib" => Some(20),
        "g" | "gb" | "gi" | "gib" => Some(30),
        "t" | "tb" | "ti" | "tib" => Some(40),
        _ => None,
    }
}

fn size_in_flag(text: &str) -> Option<u64> {
    let lower = text.trim().to_ascii_lowercase();
    let unit = lower.trim_start_matches(|character| matches!(character, '0'..='9' | '.'));
    let number = &lower[..lower.len() - unit.len()];
    let shift = if unit.is_empty() { 0 } else { shift(unit.trim_start())? };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.pow(u32::try_from(fraction.len()).unwrap());
    u64::try_from((digits << shift).div_ceil(divisor)).ok()
}

fn size_in_policy(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    number.parse::<u64>().ok()?.checked_mul(1 << shift(&unit.trim_start().to_ascii_lowercase())?)
}

fn size_in_gc(text: &str) -> Option<u64> {
    [("MiB", 1 << 20), ("GiB", 1 << 30)].into_iter().find_map(|(unit, bytes)| {
        text.strip_suffix(unit)?.trim_end().parse::<u64>().ok()?.checked_mul(bytes)
    })
}

fn duration_in_timeout(text: &str) -> Option<Duration> {
    humantime::parse_duration(&text.to_ascii_lowercase()).ok().filter(|_| !has_capital_m(text))
}

/// Policies and Terraform accepted the same, except for a number without a unit.
fn duration_in_idle(text: &str) -> Option<Duration> {
    text.parse().map(Duration::from_secs).or(humantime::parse_duration(text)).ok()
}

fn has_capital_m(text: &str) -> bool {
    text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn sizes_keep_their_meaning(text in SIZES) {
        for released in [size_in_flag, size_in_policy, size_in_gc] {
            if let Some(bytes) = released(&text) {
                prop_assert_eq!(size::parse(&text), Ok(bytes));
            }
        }
    }

    #[test]
    fn durations_keep_their_meaning_unless_they_are_ambiguous(text in DURATIONS) {
        for released in [duration_in_timeout, duration_in_idle] {
            if let Some(length) = released(&text) {
                let expected = if has_capital_m(&text) { Err(DurationError::Months) } else { Ok(length) };
                prop_assert_eq!(duration::parse(&text), expected);
            }
        }
    }
}

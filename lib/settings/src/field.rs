//! Deserializers for keys that name their unit, for use with `#[serde(deserialize_with)]`.
//!
//! A number counts that unit, as in `memory_mib = 2048`. A string has a unit of its own, as in
//! `memory_mib = "2g"`, and is rounded up. The field is a `u64` or an `Option<u64>`.

use std::fmt;

use serde::de::{self, Deserializer, Unexpected, Visitor};

use crate::{duration, size};

/// Reads a size as mebibytes.
#[doc(hidden)] // internal
pub fn mebibytes<'de, D: Deserializer<'de>, T: From<u64>>(from: D) -> Result<T, D::Error> {
    from.deserialize_any(Unit::Mebibytes).map(T::from)
}

/// Reads a duration as seconds.
#[doc(hidden)] // internal
pub fn seconds<'de, D: Deserializer<'de>, T: From<u64>>(from: D) -> Result<T, D::Error> {
    from.deserialize_any(Unit::Seconds).map(T::from)
}

enum Unit {
    Mebibytes,
    Seconds,
}

fn invalid_text<E: de::Error>(error: impl fmt::Display) -> E {
    E::custom(format_args!("the value {error}"))
}

impl Visitor<'_> for Unit {
    type Value = u64;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Mebibytes => "a whole number of mebibytes, or a size such as \"1.5g\"",
            Self::Seconds => "a whole number of seconds, or a duration such as \"10m\"",
        })
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<u64, E> {
        u64::try_from(number).map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        // Quotation marks do not change the unit of a number.
        if let Ok(number) = text.trim().parse() {
            return Ok(number);
        }
        if text.trim().parse::<f64>().is_ok() {
            return Err(E::invalid_value(Unexpected::Str(text), &self));
        }

        Ok(match self {
            Self::Mebibytes => size::parse(text).map_err(invalid_text)?.div_ceil(1 << 20),
            Self::Seconds => {
                let duration = duration::parse(text).map_err(invalid_text)?;
                duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0))
            }
        })
    }
}

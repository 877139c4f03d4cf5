//! Sizes: a decimal number and a unit. As with Docker, `g`, `GB`, `Gi` and `GiB` are all powers of
//! 1024, and a number without a unit counts bytes.

/// A mistake in a size. Each message follows the size's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[doc(hidden)] // internal
pub enum SizeError {
    /// The text is not a number and a unit.
    #[error("is not a size: use for example 512m or 1.5g")]
    Syntax,
    /// A comma could separate decimals or thousands.
    #[error("is ambiguous: use a point for decimals and no thousands separator, as in 1.5g")]
    Comma,
    /// The size does not fit in 64 bits.
    #[error("is too large")]
    TooLarge,
}

/// Parses a size and returns bytes, rounded up.
#[doc(hidden)] // internal
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let text = text.trim();
    let lower = text.strip_prefix('+').unwrap_or(text).to_ascii_lowercase();
    let unit = lower.trim_start_matches(|character| matches!(character, '0'..='9' | '.' | ','));
    let number = &lower[..lower.len() - unit.len()];

    let shift = match unit.trim_start() {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(SizeError::Syntax),
    };

    if number.contains(',') {
        return Err(SizeError::Comma);
    }

    // Calculate with integers, so that the result is exact: 1.5g is (15 << 30) / 10.
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| SizeError::Syntax)?;
    let divisor = u32::try_from(fraction.len()).ok().and_then(|len| 10_u128.checked_pow(len));
    let scaled = digits.checked_mul(1 << shift).ok_or(SizeError::TooLarge)?;
    let bytes = scaled.div_ceil(divisor.ok_or(SizeError::Syntax)?);
    u64::try_from(bytes).map_err(|_| SizeError::TooLarge)
}

/// Returns a size as a whole number of the largest unit that divides it, such as `1536MiB`.
#[doc(hidden)] // internal
pub fn exact(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let unit = units.into_iter().find(|(_, shift)| bytes.trailing_zeros() >= *shift);
    let (name, shift) = unit.unwrap_or(("B", 0));
    format!("{}{name}", bytes >> shift)
}

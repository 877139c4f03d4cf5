//! The `[limits]` section.

use std::time::Duration;

/// The resources that a sandbox may spend. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// The largest memory size of the sandbox's shape.
    pub memory_mib: Option<u64>,
    /// The time without activity after which the sandbox is stopped.
    pub idle: Option<Duration>,
    /// The network traffic after which the sandbox is stopped.
    pub egress_bytes: Option<u64>,
}

impl Limits {
    /// Returns the lower of each pair of limits.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        fn lower<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
            a.into_iter().chain(b).min()
        }
        Self {
            memory_mib: lower(self.memory_mib, other.memory_mib),
            idle: lower(self.idle, other.idle),
            egress_bytes: lower(self.egress_bytes, other.egress_bytes),
        }
    }
}

/// The longest idle time.
const IDLE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The reason why a limit is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LimitError {
    #[error("expected a whole number above 0 with a unit, such as \"512MiB\" or \"16GiB\"")]
    Size,
    #[error("a memory limit is at least 1 MiB")]
    Memory,
    #[error("expected a duration from 1 second to 365 days, such as \"30m\" or \"2h\"")]
    Duration,
}

/// Parses a size. As with Docker, `G`, `GB` and `GiB` are all powers of 1024.
pub(crate) fn bytes(text: &str) -> Result<u64, LimitError> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let shift = match unit.trim_start().to_ascii_lowercase().as_str() {
        "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(LimitError::Size),
    };
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(1 << shift));
    bytes.filter(|bytes| *bytes > 0).ok_or(LimitError::Size)
}

pub(crate) fn mebibytes(text: &str) -> Result<u64, LimitError> {
    Some(bytes(text)? >> 20).filter(|mib| *mib > 0).ok_or(LimitError::Memory)
}

pub(crate) fn duration(text: &str) -> Result<Duration, LimitError> {
    let valid = |duration: &Duration| (Duration::from_secs(1)..=IDLE_MAX).contains(duration);
    humantime::parse_duration(text).ok().filter(valid).ok_or(LimitError::Duration)
}

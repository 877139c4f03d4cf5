//! The `[limits]` section.

use std::time::Duration;

use crate::spelling::{stored_bytes, stored_duration};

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
    #[error("expected a size above 0 with a unit, such as \"512MiB\" or \"16GiB\"")]
    Size,
    #[error("a memory limit is at least 1 MiB: write it with a unit, such as \"16GiB\"")]
    Memory,
    #[error("expected a duration from 1 second to 365 days, such as \"30m\" or \"2h\"")]
    Duration,
}

pub(crate) fn bytes(text: &str) -> Result<u64, LimitError> {
    stored_bytes(text).filter(|bytes| *bytes > 0).ok_or(LimitError::Size)
}

pub(crate) fn mebibytes(text: &str) -> Result<u64, LimitError> {
    Some(bytes(text)? >> 20).filter(|mib| *mib > 0).ok_or(LimitError::Memory)
}

pub(crate) fn duration(text: &str) -> Result<Duration, LimitError> {
    stored_duration(text)
        .filter(|duration| (Duration::from_secs(1)..=IDLE_MAX).contains(duration))
        .ok_or(LimitError::Duration)
}

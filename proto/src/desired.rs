//! Helpers for the [`Desired`] state of a sandbox.

use crate::v1::Desired;

impl Desired {
    /// Returns whether a sandbox in this desired state reserves CPU and memory.
    pub fn is_up(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

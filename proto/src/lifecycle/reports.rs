//! What the control plane needs to know about the values that it stores.

use crate::v1::{Desired, Phase};

impl Phase {
    /// Returns the phase's name, such as `running`.
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("PHASE_").to_ascii_lowercase()
    }

    /// Returns whether a run has ended with this phase.
    #[doc(hidden)] // internal
    pub fn is_end(self) -> bool {
        matches!(self, Self::Stopped | Self::Failed | Self::Lost)
    }

    /// Returns whether the node has destroyed the sandbox.
    #[doc(hidden)] // internal
    pub fn is_gone(self) -> bool {
        self == Self::Gone
    }

    /// Returns whether the node destroys the sandbox, or has done so.
    #[doc(hidden)] // internal
    pub fn is_deletion(self) -> bool {
        matches!(self, Self::Deleting | Self::Gone)
    }

    /// Returns whether the phase uses CPU and memory.
    #[doc(hidden)] // internal
    pub fn uses_compute(self) -> bool {
        matches!(
            self,
            Self::Preparing | Self::Booting | Self::Running | Self::Paused | Self::Unknown
        )
    }

    /// Returns whether a node may report the phase. Only the control plane writes the others.
    #[doc(hidden)] // internal
    pub fn is_reportable(self) -> bool {
        !matches!(self, Self::Unspecified | Self::Placed)
    }

    /// Returns the first version of log commands that has the phase.
    #[doc(hidden)] // internal
    pub fn first_version(self) -> u32 {
        match self {
            Self::Unspecified
            | Self::Placed
            | Self::Preparing
            | Self::Booting
            | Self::Running
            | Self::Stopping
            | Self::Stopped
            | Self::Failed
            | Self::Lost
            | Self::Deleting
            | Self::Gone => 1,
            Self::Paused => 3,
            Self::Unknown => 7,
        }
    }
}

impl Desired {
    /// Returns the first version of log commands that has the desired state.
    #[doc(hidden)] // internal
    pub fn first_version(self) -> u32 {
        match self {
            Self::Unspecified | Self::Running | Self::Stopped | Self::Deleted => 1,
            Self::Paused => 3,
        }
    }
}

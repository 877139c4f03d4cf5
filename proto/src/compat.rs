//! Names that earlier releases exported from this crate.

use crate::durable::Durable;
pub use crate::limits::{
    LEAF_RENEWAL_GRACE as LEAF_RETURN_MAX, TCP_LOW_MEMORY_WINDOW as TCP_PRESSED_WINDOW,
};
use crate::mux::terms::Terms;
use crate::v1::{Desired, Phase, Sandbox};

#[doc(hidden)]
impl Durable {
    pub fn set_pressed(&mut self, pressed: bool) {
        self.set_low_memory(pressed);
    }
}

#[doc(hidden)]
impl Terms {
    pub fn is_ours(&self) -> bool {
        self.is_supported()
    }
}

#[doc(hidden)]
impl Sandbox {
    pub fn is_gone(&self) -> bool {
        self.phase().is_gone()
    }

    pub fn should_run(&self) -> bool {
        self.desired() == Desired::Running
    }

    pub fn has_failed(&self) -> bool {
        self.phase() == Phase::Failed
    }

    pub fn is_unreachable(&self) -> bool {
        self.phase() == Phase::Unknown
    }

    pub fn guest_runs(&self) -> bool {
        self.phase() == Phase::Running
    }

    pub fn guest_is_frozen(&self) -> bool {
        self.phase() == Phase::Paused
    }

    pub fn guest_shuts_down(&self) -> bool {
        self.phase() == Phase::Stopping
    }
}

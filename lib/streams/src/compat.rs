//! Names that release 476c286 exported from this crate.

use std::time::Duration;

pub use crate::pipe::{DetachReason as Over, MemoryBudget as Memory};
pub use crate::readiness::ReadinessNotifier as Alarm;
pub use crate::requests::serve_requests as answer_each;

#[doc(hidden)]
impl Alarm {
    pub fn seen_to(&self, pause: Duration) {
        self.rearm(pause);
    }

    pub fn ring_again(&self, longest: Duration) {
        self.recheck(longest);
    }
}

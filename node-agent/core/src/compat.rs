//! Released names of items that have since been renamed.

use std::time::Duration;

use crate::{Assignment, Fork, NodeAgent};
pub use crate::{InvariantChecker as Watcher, Metrics as Figures};

pub(crate) mod bounds {
    pub use crate::bounds::{
        ADOPT_TIMEOUT as ADOPT_MAX, BOOT_TIMEOUT as BOOT_MAX, DESTROY_TIMEOUT as DESTROY_MAX,
        INITIAL_BACKOFF as RETRY_PAUSE, KILL_RETRY_INTERVAL as KILL_RETRY,
        PAUSE_TIMEOUT as PAUSE_MAX, PING_INTERVAL as PING_EVERY, PREPARE_TIMEOUT as PREPARE_MAX,
        PROBE_TIMEOUT as PROBE_MAX, RESUME_TIMEOUT as RESUME_MAX, STOP_TIMEOUT as STOP_MAX,
    };
}

impl Assignment {
    #[doc(hidden)]
    pub fn copies(&self) -> Option<Fork> {
        self.pending_fork()
    }
}

impl NodeAgent {
    #[doc(hidden)]
    pub fn figures(&self) -> Figures {
        self.metrics()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn pinging_every(self, interval: Duration) -> Self {
        self.with_ping_interval(interval)
    }
}

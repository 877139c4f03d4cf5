//! Paths that release 476c286 exported and that have since moved or been renamed.

pub use crate::metrics::{Metrics as Figures, MetricsSnapshot as Uncounted};
pub use crate::scheduler::placement::Requirements as Want;
pub use crate::scheduler::resources::Shortage as Short;
pub use crate::state::ApplyResult as Done;
pub use crate::state::preemption::PREEMPTED_REASON as MADE_ROOM;
pub use crate::state::quotas::Usage as Used;

pub mod command {
    pub use crate::raft::command::*;
}
pub mod fragmentation {
    pub use crate::scheduler::fragmentation::*;
}
pub mod gpus {
    pub use crate::scheduler::gpus::*;
}
pub mod placement {
    pub use crate::scheduler::placement::*;
}
pub mod ranking {
    pub use crate::scheduler::ranking::*;
}
pub mod resources {
    pub use crate::scheduler::resources::*;
}
pub mod snapshot {
    pub use crate::raft::snapshot::*;
}
pub mod wal {
    pub use crate::raft::wal::*;
}

impl crate::ControlPlane {
    #[doc(hidden)]
    pub fn figures(&self) -> crate::MetricsSnapshot {
        self.metrics()
    }
}

impl crate::state::dedup::Dedup {
    #[doc(hidden)]
    pub fn earlier(
        &self,
        key: &towline_proto::v1::Idempotency,
    ) -> Option<Result<Done, crate::Refusal>> {
        self.stored_response(key)
    }
}

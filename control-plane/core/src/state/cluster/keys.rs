//! The rotated keys. They are encrypted, and only the driver can read them.

use towline_proto::v1::{KeyPhase, KeyRing};

use crate::refusal::{Refusal, RefusalKind};
use crate::state::tenants::sessions::Sessions;
use crate::state::{ApplyResult, State};

impl State {
    /// Replaces the key ring. Of two successors of one generation, only the first is accepted.
    pub(in crate::state) fn set_key_ring(
        &mut self,
        ring: &KeyRing,
    ) -> Result<ApplyResult, Refusal> {
        if ring.generation <= self.key_ring.as_ref().map_or(0, |known| known.generation) {
            return Err(Refusal::new(RefusalKind::Raced, "the keys have just changed: try again"));
        }
        if ring.phase() == KeyPhase::Stable {
            // A certificate of the CA that is now retired may have created them.
            self.sessions = Sessions::default();
        }
        self.key_ring = Some(ring.clone());
        self.revision += 1;
        Ok(ApplyResult::Nothing)
    }
}

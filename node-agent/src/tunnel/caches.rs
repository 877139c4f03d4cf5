//! The caches of uploaded content that a files stream may use. They are private to a user and a
//! project, so there are none if an older control plane named no project.

use towline_node_core::Assignment;
use towline_proto::ids::SandboxId;
use towline_rpc::ticket::CheckedTicket;

use super::Tunnel;
use super::chunks::Access;
use crate::vm::seeds::{SeedKey, SeedSlot};

impl Tunnel {
    /// Returns a stream's handle on the chunk store.
    pub(super) fn chunks_of(&self, sandbox: SandboxId, ticket: &CheckedTicket) -> Option<Access> {
        let project = self.with_project(sandbox)?.project;
        self.chunks.as_ref()?.access_as(sandbox, &project, ticket.identity.name(), &user(ticket))
    }

    /// Returns an initial upload's handle on its seed. Seeds may take as much space as the chunk store.
    pub(super) fn seed_of(&self, sandbox: SandboxId, ticket: &CheckedTicket) -> Option<SeedSlot> {
        let bytes_max = self.chunks.as_ref()?.bytes_max;
        let Assignment { project, spec, .. } = self.with_project(sandbox)?;
        let key =
            SeedKey { project, user: user(ticket), folder: spec.folder.as_ref()?.path.clone() };
        Some(self.gates.seeds.acquire(sandbox, key, bytes_max))
    }

    fn with_project(&self, sandbox: SandboxId) -> Option<Assignment> {
        let assignment = self.sandboxes.sandbox(sandbox).record()?.assignment;
        if assignment.project.is_empty() { None } else { Some(assignment) }
    }
}

/// Returns a name that a later user with the same identity does not get.
fn user(ticket: &CheckedTicket) -> String {
    match ticket.identity_revision {
        0 => ticket.identity.to_string(),
        revision => format!("{} {revision}", ticket.identity),
    }
}

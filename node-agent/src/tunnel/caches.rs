//! The part of the chunk store that a files stream may use. It is private to a user and a project, so
//! there is none if an older control plane named no project.

use towline_proto::ids::SandboxId;
use towline_rpc::ticket::CheckedTicket;

use super::Tunnel;
use super::chunks::Access;

impl Tunnel {
    /// Returns a stream's handle on the chunk store.
    pub(super) fn chunks_of(&self, sandbox: SandboxId, ticket: &CheckedTicket) -> Option<Access> {
        let project = self.sandboxes.sandbox(sandbox).record()?.assignment.project;
        if project.is_empty() {
            return None;
        }
        self.chunks.as_ref()?.access_as(sandbox, &project, ticket.identity.name(), &user(ticket))
    }
}

/// Returns a name that a later user with the same identity does not get.
fn user(ticket: &CheckedTicket) -> String {
    match ticket.identity_revision {
        0 => ticket.identity.to_string(),
        revision => format!("{} {revision}", ticket.identity),
    }
}

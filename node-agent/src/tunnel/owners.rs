//! Ends an owner's access when they leave the sandbox's project, or the sandbox gets another owner.
//!
//! Clients cache tickets and streams outlive them, so the control plane's refusal of new tickets is
//! not enough.

use std::sync::Arc;

use towline_link::stream::LinkStream;
use towline_proto::purpose;
use towline_proto::v1::{StreamErrorCode, StreamOpen};
use towline_rpc::ticket::{CheckedTicket, TicketTarget};

use super::Tunnel;
use super::stalled::Stalled;
use crate::access::Accesses;
use crate::gates::Refused;
use crate::streams;

impl Tunnel {
    /// Sets the source of each sandbox's current owner. Only the first call has an effect.
    pub(crate) fn follow_owners(&self, access: Arc<Accesses>) {
        let _ = self.access.set(access);
    }

    /// Serves a stream for as long as the ownership that its ticket was issued for lasts.
    pub(super) async fn while_owner(
        &self,
        ticket: CheckedTicket,
        open: StreamOpen,
        mut stream: LinkStream,
        stalled: Stalled,
    ) {
        let access = match (ticket.target, self.access.get()) {
            (TicketTarget::Sandbox(id), Some(all)) if !ticket.owner.is_empty() => all.of(id),
            _ => return self.dispatch(ticket, open, stream, stalled).await,
        };

        let owner = ticket.owner.clone();
        let purpose = purpose::of(open.kind.as_ref());
        if !access.current().admits_owner(&owner, purpose) {
            // The client then asks for a new ticket, and the control plane explains its refusal.
            let why = "the sandbox's owner, or the owner's project, has changed";
            let refused = Refused::new(StreamErrorCode::Ticket, why);
            return streams::refuse(&mut stream.writer, &refused).await;
        }

        let access_ended = access
            .until(|current| if current.admits_owner(&owner, purpose) { None } else { Some(()) });
        tokio::select! {
            biased;
            () = access_ended => tracing::info!(owner, "stream ended with its owner's access"),
            () = self.dispatch(ticket, open, stream, stalled) => {}
        }
    }
}

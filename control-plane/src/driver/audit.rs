//! The queue of this member's events for the audit log, which `api::audit` sends to the leader.

use tokio::sync::broadcast;
use towline_proto::reason::Reason;
use towline_proto::v1::AuditEvent;

use super::Handle;

/// Capacity of the queue. Beyond it the oldest events are dropped, and their number is recorded.
const QUEUE_MAX: usize = 1024;

pub(super) fn channel() -> broadcast::Sender<AuditEvent> {
    broadcast::Sender::new(QUEUE_MAX)
}

impl Handle {
    /// Records the refusal of somebody who claims to be `name`, without waiting.
    pub(crate) fn record_refused_login(&self, name: &str, detail: &str) {
        // This fails only while the member starts or stops.
        let _ = self.unrecorded.send(AuditEvent {
            role: "anonymous".to_owned(),
            action: "login".to_owned(),
            target: name.to_owned(),
            detail: detail.to_owned(),
            refusal: Reason::NotLoggedIn.as_str().to_owned(),
            ..AuditEvent::default()
        });
    }

    pub(crate) fn unrecorded(&self) -> broadcast::Receiver<AuditEvent> {
        self.unrecorded.subscribe()
    }
}

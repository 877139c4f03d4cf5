//! The events of signing keys, attestations and scans.

use towline_proto::v1::{self, AuditEvent};

use super::{Described, Recorded, for_user, in_project};
use crate::audit::system_event;
use crate::input::supply_chain::SupplyChainRequest as Request;
use crate::state::State;

/// Describes a request of the actor of `by`.
pub(super) fn of_request(state: &State, by: AuditEvent, request: &Request) -> Described {
    let event = |action: &str, target: &str, detail: &str| AuditEvent {
        action: action.to_owned(),
        target: target.to_owned(),
        detail: detail.to_owned(),
        ..by.clone()
    };
    let read = |action| Described { event: event(action, "", ""), recorded: Recorded::IfDenied };
    let for_actor = |event, actor: &v1::ImageActor| {
        in_project(for_user(state, event, &actor.name), &actor.project)
    };
    let event = match request {
        Request::KeyFor(actor, digest) => for_actor(event("image.sign", digest, ""), actor),
        Request::AddFirstKey(key) => in_project(event("key.create", &key.id, ""), &key.project),
        Request::RotateKey(_, key) => in_project(event("key.rotate", &key.id, ""), &key.project),
        Request::SetAttestations(it) => {
            let actor = it.actor.clone().unwrap_or_default();
            for_actor(event("image.attest", &it.digest, &it.attestations), &actor)
        }
        Request::SetDatabase(it) => {
            event("scan-database.put", it.database.as_ref().map_or("", |it| &it.digest), "")
        }
        Request::ListKeys(_) => return read("key.read"),
        Request::GetImage(_) | Request::ListImages(_) => return read("image.read"),
        Request::GetDatabase => return read("scan-database.read"),
        Request::ReportScan(_) => return read("image.scan"),
    };
    Described { event, recorded: Recorded::Always }
}

/// Describes the new or overdue findings of an image.
pub(crate) fn of_findings(event: &v1::ImageEvent) -> AuditEvent {
    let action = if event.overdue { "image.overdue" } else { "image.finding" };
    let ids: Vec<&str> = event.findings.iter().map(|finding| finding.id.as_str()).collect();
    AuditEvent {
        target_id: event.digest.clone(),
        project: event.project.clone(),
        detail: format!("count={} worst={}", event.count, ids.join(",")),
        ..system_event(action, &event.name)
    }
}

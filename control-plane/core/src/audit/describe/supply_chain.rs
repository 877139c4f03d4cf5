//! The events of signing keys, attestations and scans.

use towline_proto::v1::{self, AuditEvent};

use super::{Described, Events, Recorded, for_user, in_project};
use crate::audit::system_event;
use crate::input::supply_chain::SupplyChainRequest as Request;
use crate::state::State;
use crate::state::catalog::supply_chain::refresh::check_listing_url;

/// Describes a request about the supply chain.
pub(super) fn of_request(events: Events<'_>, request: &Request) -> Described {
    let state = events.state;
    let event = match request {
        Request::KeyFor(actor, digest) => {
            for_actor(state, events.change("image.sign", digest), actor)
        }
        Request::AddFirstKey(key) => in_project(events.change("key.create", &key.id), &key.project),
        Request::RotateKey(_, key) => {
            in_project(events.change("key.rotate", &key.id), &key.project)
        }
        Request::SetAttestations(it) => {
            let actor = it.actor.clone().unwrap_or_default();
            for_actor(
                state,
                events.event("image.attest", &it.digest, it.attestations.clone()),
                &actor,
            )
        }
        Request::SetDatabase(it) => {
            events.change("scan-database.put", it.database.as_ref().map_or("", |it| &it.digest))
        }
        Request::SetRefresh(it) if it.url.is_empty() => {
            events.change("scan-database.refresh", "off")
        }
        // A URL that is refused may contain a password.
        Request::SetRefresh(it) if check_listing_url(&it.url).is_err() => {
            events.change("scan-database.refresh", "")
        }
        Request::SetRefresh(it) => {
            events.event("scan-database.refresh", &it.url, format!("interval_s={}", it.interval_s))
        }
        Request::ReportRefresh(it) => match &it.database {
            Some(database) => events.change("scan-database.put", &database.digest),
            None => return events.if_denied("scan-database.put"),
        },
        Request::ListKeys(_) => return events.if_denied("key.read"),
        Request::GetImage(_) | Request::ListImages(_) => return events.if_denied("image.read"),
        Request::GetDatabase => return events.if_denied("scan-database.read"),
        Request::ReportScan(_) => return events.if_denied("image.scan"),
    };

    Described { event, recorded: Recorded::Always }
}

/// Attributes an event to the person for whom a node acts.
fn for_actor(state: &State, event: AuditEvent, actor: &v1::ImageActor) -> AuditEvent {
    in_project(for_user(state, event, &actor.name), &actor.project)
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

//! The newest feature in the messages of the audit log and of single sign-on.

use towline_proto::v1;

use super::{Feature, newest, of_token};

pub(super) fn of_event(event: &v1::AuditEvent) -> Feature {
    let v1::AuditEvent {
        actor: _,
        role: _,
        on_behalf_of: _,
        action: _,
        target: _,
        target_id: _,
        project: _,
        owner: _,
        detail: _,
        refusal: _,
        count: _,
    } = event;
    Feature::SupplyChain
}

pub(crate) fn of_note(v1::AuditNote { command: _, event }: &v1::AuditNote) -> Feature {
    Feature::SupplyChain.max(newest(event.iter().map(of_event)))
}

pub(super) fn of_settings(settings: &v1::AuditSettings) -> Feature {
    let v1::AuditSettings { retention_s: _, entries_max: _ } = settings;
    Feature::SupplyChain
}

pub(super) fn of_record(record: &v1::AuditRecord) -> Feature {
    let v1::AuditRecord { settings, dropped_sequence: _, dropped_hash: _, entries } = record;
    let events = entries
        .iter()
        .filter_map(|v1::AuditEntry { sequence: _, time_ms: _, event, hash: _ }| event.as_ref());
    newest(settings.iter().map(of_settings).chain(events.map(of_event)))
}

pub(super) fn of_sign_on_record(record: &v1::SignOnRecord) -> Feature {
    let v1::SignOnRecord { user: _, issuer: _, subject: _, expires_ms: _ } = record;
    Feature::SupplyChain
}

pub(super) fn of_sign_on(command: &v1::SignOnCommand) -> Feature {
    let v1::SignOnCommand {
        record,
        spec: None | Some(v1::UserSpec { project: _, role: _ }),
        adopt: _,
        token,
    } = command;
    let parts = record.iter().map(of_sign_on_record).chain(token.iter().map(of_token));
    Feature::SupplyChain.max(newest(parts))
}

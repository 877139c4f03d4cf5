//! Decides whether anybody besides the provider uses the provider's user.
//!
//! Removing a user revokes every certificate with that name, and the cluster does not record
//! certificates. Only the audit log shows who else has one.

use std::collections::BTreeSet;

use towline_sdk::v1::{AuditEvent, ListAuditRequest};
use towline_sdk::{Client, Result};

use super::{DEFAULT_USER, Login};

/// Returns the reason for which the provider must not remove its user, if there is one. The
/// cluster checks that the user owns nothing, after the last deletion.
pub(crate) async fn reason_to_stay(client: &Client, login: &Login) -> Result<Option<&'static str>> {
    if !client.is_operator() {
        return Ok(Some("only an operator can remove a user"));
    }
    let admin = client.admin();
    let user = client.user();

    let oldest = admin.list_audit(ListAuditRequest { limit: 1, ..Default::default() }).await?;
    // The log is complete if it still has its first entry, and has existed from the start. One that was
    // enabled after an upgrade begins with `audit.configure` instead.
    let is_complete = oldest.entries.first().is_some_and(|entry| {
        entry.sequence == 1
            && entry.event.as_ref().is_some_and(|event| event.action != "audit.configure")
    });

    let about_user = ListAuditRequest { target: user.clone(), ..Default::default() };
    let entries = admin.find_audit(about_user).await?.entries;
    let events: Vec<_> = entries.into_iter().filter_map(|entry| entry.event).collect();
    Ok(judge(&events, is_complete, &user, login.is_repeatable))
}

/// Decides from the events about a user, oldest first.
fn judge(
    events: &[AuditEvent],
    is_complete: bool,
    user: &str,
    has_secret: bool,
) -> Option<&'static str> {
    // Only the events since the user's last removal matter.
    let events = match events.iter().rposition(|event| has_succeeded(event, "user.delete")) {
        Some(removal) => &events[removal + 1..],
        None if is_complete => events,
        None => return Some("the audit log does not reach back far enough to show who uses it"),
    };
    if with_action(events, "user.put").next().is_some() {
        return Some("an operator has created or changed it");
    }

    let is_shared = if user == DEFAULT_USER {
        // Providers with the operator secret log in again. The cluster creates a token for each
        // such login, and the login's event has the token's id.
        let for_secret = with_action(events, "token.create").filter(|event| event.role == "system");
        let ids: BTreeSet<_> = for_secret.map(|event| event.target_id.as_str()).collect();

        // Any other login cannot be repeated. Only the provider's own is expected, if it has used a
        // token.
        let final_logins = with_action(events, "login")
            .filter(|login| !login.detail.split(' ').any(|id| ids.contains(id)));
        final_logins.count() != usize::from(!has_secret)
    } else {
        with_action(events, "login").count() != 1
    };
    if is_shared { Some("others have logged in with that name") } else { None }
}

fn has_succeeded(event: &AuditEvent, action: &str) -> bool {
    event.action == action && event.refusal.is_empty()
}

/// Returns the events in which `action` was carried out.
fn with_action<'a>(events: &'a [AuditEvent], action: &str) -> impl Iterator<Item = &'a AuditEvent> {
    events.iter().filter(move |event| has_succeeded(event, action))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the events of logins with the secret (`s`) or a token (`t`), refused logins (`r`),
    /// changes (`p`) and removals (`d`).
    fn events(history: &str) -> Vec<AuditEvent> {
        let mut events = Vec::new();
        for (index, step) in history.char_indices() {
            let event = |action: &str| AuditEvent {
                action: action.into(),
                role: if step == 's' { "system" } else { "operator" }.into(),
                target_id: format!("token_{index}"),
                detail: format!("with token_{index}"),
                refusal: if step == 'r' { "NOT_LOGGED_IN" } else { "" }.into(),
                ..Default::default()
            };
            match step {
                'p' => events.push(event("user.put")),
                'd' => events.push(event("user.delete")),
                _ => events.extend([event("token.create"), event("login")]),
            }
        }
        events
    }

    #[test]
    fn a_user_goes_only_if_nobody_else_is_locked_out() {
        for case in 0..625 {
            let steps = [1, 5, 25, 125].map(|unit| ['s', 't', 'r', 'p', 'd'][case / unit % 5]);
            let before = String::from_iter(steps);
            let others = before.rsplit('d').next().unwrap();
            for (own, is_complete) in [('s', true), ('s', false), ('t', true), ('t', false)] {
                let events = events(&format!("{before}{own}"));
                let goes = |user| judge(&events, is_complete, user, own == 's').is_none();
                let is_known = is_complete || before.contains('d');
                assert_eq!(
                    goes(DEFAULT_USER),
                    is_known && !others.contains(['t', 'p']),
                    "{before}"
                );
                assert_eq!(goes("ci"), is_known && !others.contains(['s', 't', 'p']), "{before}");
            }
        }
    }
}

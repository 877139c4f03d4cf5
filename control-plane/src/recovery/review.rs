//! The list of what an operator may have to revoke or rotate again after a recovery.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use towline_control_core::State;
use towline_control_core::state::recovery::Grants;

use super::timestamp;

/// Maximum number of names of one kind in JSON, and in text.
const NAMES_MAX: usize = 1000;
const PRINTED_NAMES_MAX: usize = 10;

/// Returns one object for each kind of which the state has any.
pub(super) fn items(state: &State, now_ms: u64) -> Vec<Value> {
    let Grants {
        users,
        operators,
        nodes,
        tokens,
        sessions,
        secrets,
        signing_keys,
        policies,
        ceilings,
        allowances,
        shares,
    } = state.grants(now_ms);
    let rotation = match &state.key_ring {
        Some(ring) => format!("last changed {}", timestamp(ring.since_ms)),
        None => "never rotated".to_owned(),
    };

    let kinds = [
        ("users", users, "Users with access", "tow access revoke USER"),
        ("operators", operators, "Operators", "tow access set-role USER user"),
        ("nodes", nodes, "Nodes with access", "tow access revoke --node NODE"),
        ("tokens", tokens, "Usable tokens", "tow token revoke ID"),
        ("sessions", sessions, "Users whose console sessions end", "tow console"),
        ("secrets", secrets, "Secrets", "tow secret set NAME --project PROJECT"),
        ("signing_keys", signing_keys, "Signing keys", "tow key rotate --project PROJECT"),
        ("policies", policies, "Policies", "tow policy apply NAME FILE --project PROJECT"),
        ("ceilings", ceilings, "Ceilings", "tow policy ceiling set FILE [--project PROJECT]"),
        ("allowances", allowances, "Sandboxes with allowances", "tow policy revoke SANDBOX HOST"),
        ("shares", shares, "Sandboxes whose shares end", "tow share SANDBOX PORT"),
        ("cluster_keys", BTreeSet::from([rotation]), "The cluster's keys", "tow ca rotate"),
    ];

    let present = kinds.into_iter().filter(|(_, names, ..)| !names.is_empty());
    present
        .map(|(kind, names, title, command)| {
            json!({
                "kind": kind,
                "title": title,
                "count": names.len(),
                "names": names.iter().take(NAMES_MAX).collect::<Vec<_>>(),
                "command": command,
            })
        })
        .collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Formats the review in the report of a recovery or of its dry run.
pub(super) fn summary(report: &Value) -> String {
    let mut lines = vec![format!(
        "Once the member runs, it takes later revocations, handovers and restrictions from the nodes. \
         If `tow status` says that no node had any, repeat those made after {}. The state has:",
        text(&report["as_of"])
    )];

    for item in report["review"].as_array().into_iter().flatten() {
        let names = item["names"].as_array().into_iter().flatten();
        let mut names: Vec<_> = names.take(PRINTED_NAMES_MAX).map(text).collect();
        let more = item["count"].as_u64().unwrap_or_default().saturating_sub(names.len() as u64);
        if more > 0 {
            names.push(format!("and {more} more"));
        }
        lines.push(format!("  {}: {}", text(&item["title"]), names.join(", ")));
        lines.push(format!("      {}", text(&item["command"])));
    }

    lines.push(
        "Users and nodes that enrolled later are not listed, but their certificates are valid."
            .into(),
    );
    lines.push(match report["audit_entry"].as_u64() {
        Some(entry) => format!(
            "The recovery is audit entry {entry}. Keep earlier exports that reach that number: \
             they are the only record of the lost changes."
        ),
        None => "The audit log is not enabled, so it does not record the recovery.".into(),
    });
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut_and_counted() {
        let item = json!({ "title": "Nodes", "count": 10_000, "names": vec!["node"; NAMES_MAX] });
        let text = summary(&json!({ "review": [item] }));
        assert!(text.len() < 500 && text.contains("node, and 9990 more"), "{text}");
    }
}

//! Lists the differences between two policy documents, rule by rule.
//!
//! A line diff would hide a host that moves from `deny` to `allow`, so each entry has its key.

use std::collections::BTreeSet;

use toml::{Table, Value};
use towline_sdk::human;

/// Returns the removed entries, each after `- `, and then the added ones, each after `+ `.
pub(super) fn between(before: &str, after: &str) -> Vec<String> {
    let before = entries(before);
    let after = entries(after);
    let removed = before.difference(&after).map(|entry| format!("- {entry}"));
    removed.chain(after.difference(&before).map(|entry| format!("+ {entry}"))).collect()
}

fn entries(document: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let table: Table = document.parse().unwrap_or_default();
    table.iter().for_each(|(key, value)| collect(key, value, &mut all));
    all
}

fn collect(key: &str, value: &Value, all: &mut BTreeSet<String>) {
    match value {
        Value::Table(table) => {
            table.iter().for_each(|(name, value)| collect(&format!("{key}.{name}"), value, all));
        }
        Value::Array(items) => all.extend(items.iter().map(|item| entry(key, item))),
        other => {
            all.insert(entry(key, other));
        }
    }
}

fn entry(key: &str, value: &Value) -> String {
    human::printable(&format!("{key}: {value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_host_is_a_change_and_formatting_is_not() {
        let before = "[egress]\nallow = [\n'a.example',\n]\ndeny = [\n'b.example',\n]";
        assert!(
            between(before, "egress = { deny = ['b.example'], allow = ['a.example'] }").is_empty()
        );
        assert_eq!(
            between(before, "[egress]\nallow = [\n'a.example',\n'b.example',\n]\ndeny = [\n]"),
            ["- egress.deny: \"b.example\"", "+ egress.allow: \"b.example\""]
        );
    }
}

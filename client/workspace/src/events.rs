//! Formats a sandbox's events as lines.
//!
//! The strings come from a node and include names chosen by the guest, so control characters are
//! replaced.

use towline_proto::events;
use towline_proto::v1::{self, EgressDecision, FeedEntry, feed_entry::What};
use towline_sdk::connections::blocked;
use towline_sdk::human::printable;

/// Returns the entry's decision, if it is one.
pub fn egress(entry: &FeedEntry) -> Option<&EgressDecision> {
    match &entry.what {
        Some(What::Egress(decision)) => Some(decision),
        _ => None,
    }
}

/// Describes the attempted operation, such as `connect to mirror.example:443 (10.0.0.1)` or
/// `GET api.example:443/user`.
pub fn what(decision: &EgressDecision) -> String {
    printable(&events::operation(decision))
}

/// Formats an entry as one line, without its timestamp. An entry from inside the sandbox starts with
/// its source, so that it cannot pass for one of the node.
pub fn line(entry: &FeedEntry) -> String {
    let summary = printable(&events::summary(entry));
    match events::source_name(entry) {
        "node" | "client" => summary,
        source => format!("[{source}] {summary}"),
    }
}

/// Formats a call through the MCP gateway as a line.
pub fn mcp_line(call: &v1::McpCall) -> String {
    line(&FeedEntry { what: Some(What::Mcp(call.clone())), ..FeedEntry::default() })
}

/// Formats a connection that waits for approval as a line, with the command that approves it.
pub fn held_line(decision: &EgressDecision) -> String {
    let waiting = EgressDecision { held: true, ..decision.clone() };
    line(&FeedEntry { what: Some(What::Egress(waiting)), ..FeedEntry::default() })
}

fn times(count: u32) -> String {
    if count > 1 { format!(", {count} times") } else { String::new() }
}

/// Formats each distinct blocked connection as a line, with a hint on allowing it.
pub fn blocked_lines(entries: &[FeedEntry]) -> Vec<String> {
    let mut lines = Vec::new();
    for (_, decision) in &blocked(entries) {
        let rule = printable(&decision.rule);
        let hint = printable(&decision.hint);
        let count = times(decision.count);
        lines.push(format!("blocked: {} by rule `{rule}`{count}; {hint}", what(decision)));
    }
    lines
}

//! Formatting of sandbox events as text and JSON.
//!
//! The strings come from a node and include names chosen by the guest, so control characters are
//! replaced.

use serde_json::Value;
use towline_proto::v1::{self, EgressDecision, FeedEntry};
use towline_sdk::human;
use towline_sdk::views::{EgressView, EventView};

use super::json;

pub use towline_sdk::connections::blocked;
pub(crate) use towline_sdk::connections::held;
pub use towline_workspace::events::{blocked_lines, line, what};
pub(crate) use towline_workspace::events::{egress, held_line};

/// Returns an entry as `tow events --json` and `tow logs --json` print it.
pub fn entry(entry: &FeedEntry) -> Value {
    json::value(EventView::from(entry))
}

/// Returns the sandbox's latest phase change as an event.
pub fn phase(sandbox: &v1::Sandbox) -> Value {
    json::value(EventView::phase_change(sandbox))
}

/// Returns a decision of the network policy.
pub fn decision(decision: &EgressDecision) -> Value {
    json::value(EgressView::from(decision))
}

/// Formats the time of day in UTC, such as `14:03:07Z`.
pub fn clock(unix_ms: u64) -> String {
    let s = unix_ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}Z", s / 3600, s / 60 % 60, s % 60)
}

/// Formats a relative time, such as `5 s ago`.
pub fn ago(unix_ms: u64) -> String {
    match human::age(unix_ms) {
        age if age.is_empty() => "at an unknown time".into(),
        age => format!("{age} ago"),
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::EgressProtocol;
    use towline_proto::v1::feed_entry::What;

    use super::*;

    fn blocked_entry(sequence: u64, target: &str, count: u32) -> FeedEntry {
        let decision = EgressDecision {
            protocol: EgressProtocol::Tcp.into(),
            target: target.into(),
            port: 80,
            address: if target.contains("example") { "10.0.0.1".into() } else { String::new() },
            allowed: false,
            rule: "private 10.0.0.0/8".into(),
            hint: "an operator allows it".into(),
            count,
            ..Default::default()
        };
        FeedEntry { sequence, unix_ms: sequence, what: Some(What::Egress(decision)), source: 0 }
    }

    #[test]
    fn duplicates_are_merged_and_control_characters_replaced() {
        let entries = [
            blocked_entry(1, "10.0.0.1", 1),
            blocked_entry(2, "mirror.example", 1),
            blocked_entry(3, "10.0.0.1", 4),
            blocked_entry(4, "fd00::1", 1),
            blocked_entry(5, "a\x1b[2J", 1),
        ];
        let rest = "by rule `private 10.0.0.0/8`";
        assert_eq!(
            blocked_lines(&entries),
            [
                format!(
                    "blocked: connect to mirror.example:80 (10.0.0.1) {rest}; an operator allows it"
                ),
                format!("blocked: connect to 10.0.0.1:80 {rest}, 5 times; an operator allows it"),
                format!("blocked: connect to [fd00::1]:80 {rest}; an operator allows it"),
                format!("blocked: connect to a\u{fffd}[2J:80 {rest}; an operator allows it"),
            ]
        );
    }

    #[test]
    fn requests_secrets_and_held_connections_are_told_apart() {
        let with = |change: fn(&mut EgressDecision)| {
            let mut decision = egress(&blocked_entry(1, "a.example", 1)).unwrap().clone();
            change(&mut decision);
            FeedEntry { sequence: 1, unix_ms: 1, what: Some(What::Egress(decision)), source: 0 }
        };
        let entries = [
            with(|it| (it.method, it.path) = ("PUT".into(), "/x".into())),
            with(|it| it.secret = "TOKEN".into()),
            with(|it| it.held = true),
        ];
        let starts = [
            "blocked: PUT a.example:80/x by",
            "blocked: use the secret TOKEN at a.example:80 by",
            "held: connect to a.example:80",
        ];
        for (entry, start) in entries.iter().zip(starts) {
            assert!(line(entry).starts_with(start), "{}", line(entry));
        }
        assert_eq!((blocked(&entries).len(), held(&entries, 2).len()), (2, 1));
    }

    /// The JSON format is a public interface: a changed snapshot is a breaking change.
    #[test]
    fn events_are_printed_as_reviewed() {
        let note = FeedEntry {
            sequence: 2,
            unix_ms: 5,
            what: Some(What::Note("running".into())),
            source: 0,
        };
        let observed = v1::Observed {
            phase: v1::Phase::Stopped.into(),
            reason: "host restarted".into(),
            ..Default::default()
        };
        let sandbox = v1::Sandbox {
            desired: v1::Desired::Running.into(),
            since_ms: 7,
            observed: Some(observed),
            ..Default::default()
        };
        let all = [entry(&blocked_entry(1, "mirror.example", 3)), entry(&note), phase(&sandbox)];
        insta::assert_json_snapshot!(all);
    }
}

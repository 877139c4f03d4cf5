//! The blocked and held connections in a sandbox's feed, each with the time of its latest attempt.

use std::collections::HashMap;

use towline_proto::v1::{EgressDecision, FeedEntry, feed_entry::What};

/// Age after which a connection without an outcome no longer counts as waiting for approval. A node
/// lets one wait for a minute, and its clock may differ from this machine's.
const APPROVAL_WAIT_MAX_MS: u64 = 180_000;

/// Returns the connections that still wait for approval, oldest first.
pub fn held(entries: &[FeedEntry], now_ms: u64) -> Vec<(u64, EgressDecision)> {
    let mut all: Vec<(u64, EgressDecision)> = Vec::new();
    for entry in entries {
        let Some(What::Egress(decision)) = &entry.what else { continue };
        all.retain(|(_, other)| (&other.target, other.port) != (&decision.target, decision.port));
        if decision.held && now_ms.saturating_sub(entry.unix_ms) < APPROVAL_WAIT_MAX_MS {
            all.push((entry.unix_ms, decision.clone()));
        }
    }
    all
}

/// Returns the blocked connections with duplicates merged, ordered by their latest occurrence.
pub fn blocked(entries: &[FeedEntry]) -> Vec<(u64, EgressDecision)> {
    let mut all: Vec<(u64, EgressDecision)> = Vec::new();
    let mut positions = HashMap::new();
    for entry in entries.iter().rev() {
        let Some(What::Egress(it)) = &entry.what else { continue };
        if it.allowed || it.held {
            continue;
        }
        let key = (it.protocol, &it.target, it.port, &it.rule, &it.method, &it.path, &it.secret);
        let position = *positions.entry(key).or_insert(all.len());
        match all.get_mut(position) {
            Some((_, latest)) => latest.count = latest.count.saturating_add(it.count),
            None => all.push((entry.unix_ms, it.clone())),
        }
    }
    all.reverse();
    all
}

//! Stops a guest from flooding its feed. A repeated decision is emitted once and then counted, and
//! new decisions are rate-limited. Sans-IO: the caller passes the time.

use std::collections::BTreeMap;
use std::time::Duration;

use towline_proto::v1::EgressDecision;

/// Maximum distinct decisions that are remembered.
const KEYS_MAX: usize = 256;
/// Minimum interval between entries for the same decision.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Token bucket for entries: its size, and the interval at which it gains a token.
const BURST: u32 = 64;
const REFILL_INTERVAL: Duration = Duration::from_millis(250);

/// A decision's protocol, port, target, rule, method and path.
type Key = (i32, u32, [String; 4]);

/// Deduplicates and rate-limits decisions.
#[derive(Debug)]
pub(super) struct Coalescer {
    emitted: BTreeMap<Key, Emitted>,
    tokens: u32,
    refilled: Duration,
    /// Number of decisions dropped by the rate limit.
    suppressed: u64,
}

#[derive(Debug)]
struct Emitted {
    at: Duration,
    /// The decision, with the number of repeats since it was last emitted.
    since: EgressDecision,
}

impl Default for Coalescer {
    fn default() -> Self {
        Self { emitted: BTreeMap::new(), tokens: BURST, refilled: Duration::ZERO, suppressed: 0 }
    }
}

impl Coalescer {
    /// Accepts a decision and returns the entries to emit now.
    pub(super) fn take(&mut self, now: Duration, decision: EgressDecision) -> Vec<EgressDecision> {
        let d = &decision;
        let key = (d.protocol, d.port, [&d.target, &d.rule, &d.method, &d.path].map(String::clone));

        // A known decision is counted, and emitted with its count at most once per interval.
        if let Some(emitted) = self.emitted.get_mut(&key) {
            let count = emitted.since.count.saturating_add(1);
            emitted.since = EgressDecision { count, ..decision };
            if now.saturating_sub(emitted.at) < REPEAT_INTERVAL || !self.spend(now) {
                return Vec::new();
            }
            return self
                .emitted
                .get_mut(&key)
                .and_then(|emitted| emitted.emit(now))
                .into_iter()
                .collect();
        }

        if !self.spend(now) {
            self.suppressed += 1;
            return Vec::new();
        }

        let mut all = self.evict();
        let since = EgressDecision { count: 0, ..decision.clone() };
        self.emitted.insert(key, Emitted { at: now, since });
        all.push(EgressDecision { count: 1, ..decision });
        all
    }

    /// Returns whether the rate limit admits an entry that is never merged. Counts it otherwise.
    pub(super) fn admit(&mut self, now: Duration) -> bool {
        let is_admitted = self.spend(now);
        self.suppressed += u64::from(!is_admitted);
        is_admitted
    }

    /// Returns whether any count has not been emitted yet.
    pub(super) fn has_pending(&self) -> bool {
        self.suppressed > 0 || self.emitted.values().any(|emitted| emitted.since.count > 0)
    }

    /// Returns the pending repeat counts and the number of suppressed decisions.
    pub(super) fn flush(&mut self, now: Duration) -> (Vec<EgressDecision>, u64) {
        let emitted = self.emitted.values_mut().filter_map(|emitted| emitted.emit(now)).collect();
        (emitted, std::mem::take(&mut self.suppressed))
    }

    /// Evicts the least recently emitted decision if the table is full, and returns its pending
    /// count.
    fn evict(&mut self) -> Vec<EgressDecision> {
        if self.emitted.len() < KEYS_MAX {
            return Vec::new();
        }
        let oldest =
            self.emitted.iter().min_by_key(|(_, emitted)| emitted.at).map(|(key, _)| key.clone());
        match oldest.and_then(|key| self.emitted.remove(&key)) {
            Some(evicted) if evicted.since.count > 0 => vec![evicted.since],
            _ => Vec::new(),
        }
    }

    fn spend(&mut self, now: Duration) -> bool {
        let steps = now.saturating_sub(self.refilled).as_millis() / REFILL_INTERVAL.as_millis();
        let steps = u32::try_from(steps).unwrap_or(u32::MAX);
        if steps > 0 {
            self.tokens = self.tokens.saturating_add(steps).min(BURST);
            self.refilled = now;
        }

        let has_token = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        has_token
    }
}

impl Emitted {
    fn emit(&mut self, now: Duration) -> Option<EgressDecision> {
        if self.since.count == 0 {
            return None;
        }
        self.at = now;
        let emitted = self.since.clone();
        self.since.count = 0;
        Some(emitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decision(port: u32) -> EgressDecision {
        EgressDecision { target: "10.0.0.1".into(), port, count: 1, ..EgressDecision::default() }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_duplicate_is_emitted_once_then_counted() {
        let mut coalescer = Coalescer::default();
        assert_eq!(coalescer.take(at(0), decision(80)).len(), 1);
        for ms in 1..500 {
            assert!(coalescer.take(at(ms), decision(80)).is_empty());
        }
        let again = coalescer.take(at(10_000), decision(80));
        assert_eq!(again[0].count, 500);
        assert!(!coalescer.has_pending());
        coalescer.take(at(10_001), decision(80));
        assert_eq!(coalescer.flush(at(10_002)).0[0].count, 1);
    }

    #[test]
    fn distinct_decisions_are_rate_limited_and_counted() {
        let mut coalescer = Coalescer::default();
        let mut emitted = 0;
        for port in 0..60_000 {
            emitted += coalescer.take(at(u64::from(port)), decision(port)).len();
        }
        let (rest, suppressed) = coalescer.flush(at(60_000));
        assert!((200..=400).contains(&emitted), "{emitted}");
        assert_eq!(emitted as u64 + rest.len() as u64 + suppressed, 60_000);
        assert!(coalescer.emitted.len() <= KEYS_MAX);
    }
}

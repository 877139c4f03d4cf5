//! Decides when to take a snapshot, and how much of the log to keep behind it.

use super::ControlPlane;
use crate::formats::snapshot::{Frozen, Unencoded};
use crate::input::Effect;
use crate::random::mix;

/// Log entries retained behind a snapshot for slow members.
const TAIL_ENTRIES: u64 = 5000;
/// Log size at which a snapshot is due before the configured entry count is reached.
const SNAPSHOT_BYTES: usize = 16 << 20;
/// Number of records up to which a snapshot is cheap.
const FEW_RECORDS: usize = 10_000;

impl ControlPlane {
    pub(super) fn snapshot_saved(&mut self, index: u64, effects: &mut Vec<Effect>) {
        self.saving = None;
        self.saved = self.saved.max(index);

        // Retain the entries that the slowest member lacks, up to a limit.
        let keep = if self.replica.is_alone() { 0 } else { TAIL_ENTRIES };
        let slowest = self.replica.slowest().unwrap_or(index);
        let through = index.min(slowest.max(index.saturating_sub(keep)));

        // Retain the entries after a snapshot in transit, or its receiver would need another
        // snapshot.
        let through = through.min(self.replica.pending_snapshot().unwrap_or(through));
        // Raft still reads entries that it does not know to be applied, which lags on a slow disk.
        let through = through.min(self.replica.applied_in_raft());

        self.replica.compact(through);
        effects.push(Effect::Compact(through));
    }

    /// Starts encoding a snapshot for a member that needs compacted entries.
    pub(super) fn offer_snapshot(&mut self, effects: &mut Vec<Effect>) {
        // Raft repeats its request until it has a snapshot.
        if self.replica.snapshot_wanted() && !self.encoding {
            self.encoding = true;
            effects.push(Effect::EncodeSnapshot(self.freeze()));
        }
    }

    fn freeze(&self) -> Box<Unencoded> {
        let label = self.replica.label(self.applied);
        Box::new(Unencoded { label, state: Frozen::of(&self.state) })
    }

    pub(super) fn save_snapshot(&mut self, effects: &mut Vec<Effect>) {
        let entries = self.applied - self.saved.min(self.applied);
        let bytes_due =
            self.unsaved_bytes >= SNAPSHOT_BYTES && entries >= self.config.snapshot_entries / 10;
        let due = entries >= self.config.snapshot_entries || bytes_due;

        let records =
            self.state.sandboxes.len() + self.state.dedup.by_key.len() + self.state.audit.count();
        let threshold_bytes =
            snapshot_threshold_bytes(records, mix(self.config.member) ^ self.saved);
        if !due || self.saving.is_some() || self.unsaved_bytes < threshold_bytes {
            return;
        }

        self.unsaved_bytes = 0;
        self.saving = Some(self.applied);
        effects.push(Effect::SaveSnapshot(self.freeze()));
    }
}

/// Returns the log size that justifies a snapshot of `records` records: about a quarter of the
/// snapshot's size (Ongaro, 2014, section 5.1.2). `jitter` varies it, so that a majority rarely
/// snapshots at once.
fn snapshot_threshold_bytes(records: usize, jitter: u64) -> usize {
    records.saturating_sub(FEW_RECORDS) * (48 + (mix(jitter) % 32) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_threshold_grows_with_state_and_differs_per_member() {
        assert_eq!(snapshot_threshold_bytes(FEW_RECORDS, 7), 0);
        let large = [1, 2, 3].map(|member| snapshot_threshold_bytes(500_000, mix(member)));
        assert!(large.iter().all(|bytes| (20 << 20..40 << 20).contains(bytes)), "{large:?}");
        assert!(large.iter().any(|bytes| *bytes != large[0]));
    }
}

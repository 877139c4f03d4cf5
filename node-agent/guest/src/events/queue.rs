//! The events that the node has not confirmed yet. Sans-IO: the caller passes the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message as _;
use towline_proto::events;
use towline_proto::v1::{
    DroppedEvents, FeedEntry, FeedKind, GuestEvents, GuestEventsOpen, SyncEvent, feed_entry::What,
};

use super::millis;

/// Maximum cost of the waiting events. Changes of files may use only half of it.
const COST_MAX: usize = 4 << 20;
/// The memory of an event, beyond its encoded length.
const ENTRY_COST: usize = 200;
/// The cost at which a batch ends. With one more event, it still fits in a frame.
const BATCH_COST: usize = 512 << 10;
/// Time for which the changes that sync moves are added up.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Queue {
    entries: VecDeque<FeedEntry>,
    cost: usize,
    /// The numbers of the newest event, and of the newest that was sent. `None`: no node has asked.
    newest: u64,
    sent: Option<u64>,
    dropped: BTreeMap<FeedKind, u64>,
    /// The sums of sync, and the time at which they are due.
    syncs: Vec<SyncEvent>,
    syncs_due: Option<Duration>,
}

impl Queue {
    /// Returns a value that differs after any change that a waiting task cares about.
    pub(super) fn version(&self) -> (u64, Option<u64>, usize, Option<Duration>) {
        (self.newest, self.sent, self.dropped.len(), self.syncs_due)
    }

    /// Adds an event, or counts it if there is no room.
    pub(super) fn push(&mut self, time: Duration, what: What) {
        let entry = FeedEntry { unix_ms: millis(time), what: Some(what), ..FeedEntry::default() };
        let kind = events::kind(&entry);
        let limit = if kind == FeedKind::File { COST_MAX / 2 } else { COST_MAX };
        if self.cost < limit { self.append(entry) } else { self.count_dropped(kind, 1) }
    }

    pub(super) fn count_dropped(&mut self, kind: FeedKind, count: u64) {
        if count > 0 {
            *self.dropped.entry(kind).or_default() += count;
        }
    }

    pub(super) fn count_sync(
        &mut self,
        now: Duration,
        path: &[u8],
        upload: bool,
        (files, bytes): (u64, u64),
    ) {
        self.syncs_due.get_or_insert(now + SYNC_INTERVAL);
        match self.syncs.iter_mut().find(|it| it.path == path && it.upload == upload) {
            Some(sum) => {
                sum.files += files;
                sum.bytes += bytes;
            }
            None => {
                let path = path.to_vec();
                self.syncs.push(SyncEvent { upload, path, files, bytes, ..SyncEvent::default() });
            }
        }
    }

    /// Returns whether every event was sent, or no node wants any.
    pub(super) fn is_flushed(&mut self) -> bool {
        self.syncs_due = self.syncs_due.map(|_| Duration::ZERO);
        self.sent.is_none_or(|sent| sent == self.newest && self.syncs.is_empty())
    }

    /// Discards the events that the node has, and returns the next ones. Also returns the time after
    /// which there will be more without any change.
    pub(super) fn batch(
        &mut self,
        now: Duration,
        open: GuestEventsOpen,
        folder: &[u8],
    ) -> (GuestEvents, Option<Duration>) {
        while let Some(entry) = self.entries.pop_front_if(|it| it.sequence <= open.received) {
            self.cost -= cost(&entry);
        }

        // The sums of sync become events when they are due, or if the node wants an answer at once.
        if self.syncs_due.take_if(|due| *due <= now || !open.wait).is_some() {
            for mut sum in std::mem::take(&mut self.syncs) {
                if sum.path.is_empty() {
                    sum.path = folder.to_vec();
                }
                self.push(now, What::Sync(sum));
            }
        }

        // Reports of dropped events are exempt from the limit, or they would be dropped too.
        for (kind, count) in std::mem::take(&mut self.dropped) {
            let reason = "guest buffer full".to_owned();
            let what = Some(What::Dropped(DroppedEvents { kind: kind.into(), count, reason }));
            self.append(FeedEntry { unix_ms: millis(now), what, ..FeedEntry::default() });
        }

        let mut entries = Vec::new();
        let mut total = 0;
        for entry in &self.entries {
            if total >= BATCH_COST {
                break;
            }
            total += cost(entry);
            entries.push(entry.clone());
        }

        self.sent = Some(entries.last().map_or(self.newest, |entry| entry.sequence));
        let more = entries.len() < self.entries.len();
        let due = self.syncs_due.map(|due| due.saturating_sub(now));
        (GuestEvents { entries, now_ms: millis(now), more }, due)
    }

    fn append(&mut self, entry: FeedEntry) {
        self.newest += 1;
        let entry = FeedEntry { sequence: self.newest, ..entry };
        self.cost += cost(&entry);
        self.entries.push_back(entry);
    }
}

fn cost(entry: &FeedEntry) -> usize {
    entry.encoded_len() + ENTRY_COST
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{FileEvent, ProcessEvent};

    use super::*;

    #[test]
    fn a_flood_of_files_is_counted_and_leaves_room_for_processes() {
        let mut queue = Queue::default();
        (0..50_000).for_each(|_| queue.push(Duration::ZERO, What::File(FileEvent::default())));
        queue.push(Duration::ZERO, What::Process(ProcessEvent::default()));
        let mut open = GuestEventsOpen::default();
        let mut files = 0;
        let mut processes = 0;
        loop {
            let batch = queue.batch(Duration::ZERO, open, b"").0;
            assert_eq!(
                batch,
                queue.batch(Duration::ZERO, open, b"").0,
                "it is kept until confirmed"
            );
            let Some(last) = batch.entries.last() else { break };
            open.received = last.sequence;
            for entry in batch.entries {
                match entry.what.unwrap() {
                    What::File(_) => files += 1,
                    What::Dropped(dropped) => files += dropped.count,
                    _ => processes += 1,
                }
            }
        }
        assert_eq!((files, processes, queue.cost), (50_000, 1, 0));
    }
}

//! The lanes of a feed, their rate limits, and the merging of repeated events. Sans-IO: the caller
//! passes the time.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use towline_proto::events;
use towline_proto::v1::{FeedEntry, FeedKind, FeedSource, feed_entry::What};

/// The time in which a lane may receive as much as one of its files holds.
const REFILL_PERIOD: Duration = Duration::from_secs(16);
/// The cost of an entry beyond its encoded length.
const ENTRY_COST: u64 = 16;
/// Maximum distinct events whose repeats are counted.
const REPEATS_MAX: usize = 1024;

/// A part of a feed with its own files and rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Decisions, notes and MCP calls, in the files that older node agents read too.
    Node,
    /// Clients' commands, copies and connections.
    Clients,
    Alerts,
    /// Everything that the guest reports, except files.
    Processes,
    Files,
    Agents,
}

impl Lane {
    /// The lanes, in the order of their numbers.
    pub(super) const ALL: [Self; 6] =
        [Self::Node, Self::Clients, Self::Alerts, Self::Processes, Self::Files, Self::Agents];

    /// Returns the lane of an entry that is not for [`Self::Node`].
    pub(super) fn of(entry: &FeedEntry) -> Self {
        match (entry.source(), &entry.what) {
            (FeedSource::Guest, Some(What::File(_))) => Self::Files,
            (FeedSource::Guest, _) => Self::Processes,
            (FeedSource::Agent, _) => Self::Agents,
            (_, Some(What::Alert(_))) => Self::Alerts,
            _ => Self::Clients,
        }
    }

    pub(super) fn file_name(self) -> &'static str {
        match self {
            Self::Node => "feed",
            Self::Clients => "feed-clients",
            Self::Alerts => "feed-alerts",
            Self::Processes => "feed-processes",
            Self::Files => "feed-files",
            Self::Agents => "feed-agents",
        }
    }

    /// Returns the maximum size of each of the lane's two files.
    pub(super) const fn file_max(self) -> u64 {
        match self {
            Self::Node | Self::Alerts => 128 << 10,
            Self::Clients | Self::Agents => 1 << 20,
            Self::Processes | Self::Files => 4 << 20,
        }
    }

    pub(super) const fn entry_max(self) -> usize {
        match self {
            Self::Node | Self::Alerts => 4 << 10,
            Self::Clients | Self::Agents | Self::Processes | Self::Files => 3 * events::ARGV_MAX,
        }
    }
}

/// The rate limit of a lane: a token bucket of bytes.
#[derive(Debug)]
pub(super) struct Budget {
    size: u64,
    tokens: u64,
    refilled: Duration,
    dropped: BTreeMap<FeedKind, u64>,
}

impl Budget {
    pub(super) fn new(lane: Lane) -> Self {
        let size = lane.file_max();
        Self { size, tokens: size, refilled: Duration::ZERO, dropped: BTreeMap::new() }
    }

    /// Returns whether the entry is admitted. Counts the events that it stands for otherwise.
    pub(super) fn spend(&mut self, now: Duration, entry: &FeedEntry) -> bool {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.refilled, now));
        let gained = elapsed.as_micros() * u128::from(self.size) / REFILL_PERIOD.as_micros();
        let gained = u64::try_from(gained).unwrap_or(u64::MAX);
        self.tokens = self.tokens.saturating_add(gained).min(self.size);

        if let Some(remaining) = self.tokens.checked_sub(entry.encoded_len() as u64 + ENTRY_COST) {
            self.tokens = remaining;
            return true;
        }

        // The entry is dropped. It may stand for several events, all of which count.
        let events = match &entry.what {
            Some(What::Dropped(dropped)) => dropped.count,
            _ => count_of(&mut entry.clone()).map_or(1, |count| u64::from(*count)),
        };
        let dropped = self.dropped.entry(events::kind(entry)).or_default();
        *dropped = dropped.saturating_add(events.max(1));
        false
    }

    /// Returns the number of dropped events of each kind since the last call.
    pub(super) fn take_dropped(&mut self) -> BTreeMap<FeedKind, u64> {
        std::mem::take(&mut self.dropped)
    }
}

/// The events since the last flush that can be merged, each with the number of its repeats.
#[derive(Debug, Default)]
pub(super) struct Repeats(BTreeMap<Vec<u8>, FeedEntry>);

impl Repeats {
    /// Returns whether the entry repeats an earlier one, and counts it if so.
    pub(super) fn count(&mut self, entry: &FeedEntry) -> bool {
        if !matches!(entry.what, Some(What::File(_) | What::Connect(_) | What::Port(_))) {
            return false;
        }

        // Events are the same if they differ only in their time and their count.
        let mut first = FeedEntry { unix_ms: 0, ..entry.clone() };
        if let Some(count) = count_of(&mut first) {
            *count = 0;
        }
        let key = first.encode_to_vec();

        if let Some(earlier) = self.0.get_mut(&key) {
            earlier.unix_ms = entry.unix_ms;
            if let Some(count) = count_of(earlier) {
                *count = count.saturating_add(1);
            }
            return true;
        }

        if self.0.len() < REPEATS_MAX {
            self.0.insert(key, first);
        }
        false
    }

    /// Returns an entry for each event that was repeated, and forgets all.
    pub(super) fn flush(&mut self) -> Vec<FeedEntry> {
        // Only a repeat gives an entry a time.
        let all = std::mem::take(&mut self.0).into_values();
        all.filter(|entry| entry.unix_ms != 0).collect()
    }
}

fn count_of(entry: &mut FeedEntry) -> Option<&mut u32> {
    match entry.what.as_mut()? {
        What::File(event) => Some(&mut event.count),
        What::Connect(event) => Some(&mut event.count),
        What::Port(event) => Some(&mut event.count),
        _ => None,
    }
}

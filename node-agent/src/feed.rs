//! A sandbox's event log for its owner: egress decisions, MCP calls, starts and stops. It is stored
//! in the sandbox's directory, is bounded in size and survives restarts of the node agent.
//!
//! A guest can cause entries, so duplicates are counted instead of repeated and new entries are
//! rate-limited (`coalesce`). An entry that cannot be written to disk is still delivered.

mod coalesce;
mod file;
mod serve;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{EgressDecision, FeedEntry, McpCall, feed_entry::What};

use crate::store::Store;
use coalesce::Coalescer;
use file::FeedFile;

pub(crate) use serve::{add_mcp_call, serve};

/// Maximum entries per sandbox in memory. The files hold about as many.
const ENTRIES_MAX: usize = 1024;
/// Maximum length of a note, in characters.
const NOTE_MAX: usize = 300;
/// Maximum length of each text of an MCP call, in characters. All four fit in one stored entry.
const CALL_TEXT_MAX: usize = 240;
/// Delay from the first duplicate until the count is emitted.
const FLUSH_DELAY: Duration = Duration::from_secs(5);

/// One sandbox's feed.
#[derive(Debug)]
pub struct Feed {
    state: Mutex<State>,
    /// The newest sequence number.
    newest: watch::Sender<u64>,
    start: Instant,
}

#[derive(Debug)]
struct State {
    entries: VecDeque<FeedEntry>,
    file: FeedFile,
    coalescer: Coalescer,
    /// Allowed HTTP requests have a rate limit of their own, so that they crowd out no denial.
    requests: Coalescer,
    /// The rate limits of denied and of allowed MCP calls.
    calls: [Coalescer; 2],
    flush_due: bool,
    last_note: String,
}

impl Feed {
    /// Opens the feed in a directory and loads its entries.
    pub fn open(folder: &Path) -> Arc<Self> {
        let (file, entries) = FeedFile::open(folder);
        let mut entries = VecDeque::from(entries);
        entries.drain(..entries.len().saturating_sub(ENTRIES_MAX));
        let newest = entries.back().map_or(0, |entry| entry.sequence);
        let is_note = |entry: &FeedEntry| match &entry.what {
            Some(What::Note(note)) => Some(note.clone()),
            _ => None,
        };
        let last_note = entries.iter().rev().find_map(is_note).unwrap_or_default();
        let (coalescer, requests, calls) = Default::default();
        let state =
            State { entries, file, coalescer, requests, calls, flush_due: false, last_note };
        Arc::new(Self {
            state: Mutex::new(state),
            newest: watch::Sender::new(newest),
            start: Instant::now(),
        })
    }

    /// Records a decision.
    pub fn egress(self: &Arc<Self>, decision: EgressDecision) {
        let now = self.start.elapsed();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let decisions = match decision {
            // `tow approve` needs each of these at once. The limit on held connections bounds them.
            EgressDecision { held: true, .. } => vec![decision],
            _ if decision.allowed && !decision.method.is_empty() => {
                state.requests.take(now, decision)
            }
            _ => state.coalescer.take(now, decision),
        };
        for decision in decisions {
            self.append(&mut state, What::Egress(decision));
        }
        let has_pending = state.coalescer.has_pending() || state.requests.has_pending();
        if has_pending && !std::mem::replace(&mut state.flush_due, true) {
            tokio::spawn(flush_later(Arc::downgrade(self)));
        }
    }

    /// Records a call through the MCP gateway.
    fn mcp(self: &Arc<Self>, mut call: McpCall) {
        for text in [&mut call.server, &mut call.tool, &mut call.rule, &mut call.error] {
            *text = text.chars().filter(|c| !c.is_control()).take(CALL_TEXT_MAX).collect();
        }
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.calls[usize::from(call.allowed)].admit(self.start.elapsed()) {
            self.append(&mut state, What::Mcp(call));
        } else if !std::mem::replace(&mut state.flush_due, true) {
            tokio::spawn(flush_later(Arc::downgrade(self)));
        }
    }

    /// Records a note, unless it equals the previous note.
    pub fn note(&self, text: &str) {
        let text: String = text.chars().filter(|c| !c.is_control()).take(NOTE_MAX).collect();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.last_note != text {
            state.last_note.clone_from(&text);
            self.append(&mut state, What::Note(text));
        }
    }

    /// Returns up to `max` entries after this sequence number, oldest first.
    fn after(&self, sequence: u64, max: usize) -> Vec<FeedEntry> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let from = state.entries.partition_point(|entry| entry.sequence <= sequence);
        state.entries.range(from..).take(max).cloned().collect()
    }

    /// Emits the pending counts.
    fn flush(&self) {
        let now = self.start.elapsed();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.flush_due = false;
        let (decisions, suppressed) = state.coalescer.flush(now);
        let (requests, suppressed_requests) = state.requests.flush(now);
        for decision in decisions.into_iter().chain(requests) {
            self.append(&mut state, What::Egress(decision));
        }
        if suppressed_requests > 0 {
            let text = format!("{suppressed_requests} more requests were allowed than are listed");
            self.append(&mut state, What::Note(text));
        }
        let calls = state.calls.each_mut().map(|limit| limit.flush(now).1);
        for (count, verdict) in calls.into_iter().zip(["denied", "allowed"]).filter(|it| it.0 > 0) {
            let text = format!("{count} more MCP calls were {verdict} than are listed");
            self.append(&mut state, What::Note(text));
        }
        if suppressed > 0 {
            let text = format!("{suppressed} more connections were decided than are listed");
            self.append(&mut state, What::Note(text));
        }
    }

    fn append(&self, state: &mut State, what: What) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let sequence = *self.newest.borrow() + 1;
        let unix_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let entry = FeedEntry { sequence, unix_ms, what: Some(what), ..FeedEntry::default() };
        state.file.append(&entry);
        if state.entries.len() >= ENTRIES_MAX {
            state.entries.pop_front();
        }
        state.entries.push_back(entry);
        self.newest.send_replace(sequence);
    }
}

async fn flush_later(feed: Weak<Feed>) {
    sleep(FLUSH_DELAY).await;
    if let Some(feed) = feed.upgrade() {
        feed.flush();
    }
}

/// The feeds of this node's sandboxes.
#[derive(Debug)]
pub struct Feeds {
    store: Arc<Store>,
    feeds: Mutex<BTreeMap<SandboxId, Arc<Feed>>>,
}

impl Feeds {
    /// Creates the registry for the sandboxes of this store.
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self { store, feeds: Mutex::default() })
    }

    /// Returns a sandbox's feed, loading it on first use.
    pub fn of(&self, sandbox: SandboxId) -> Arc<Feed> {
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        let open = || Feed::open(&self.store.sandbox(sandbox).feed());
        Arc::clone(feeds.entry(sandbox).or_insert_with(open))
    }

    /// Returns a sandbox's feed, or `None` if the sandbox is not on this node.
    pub fn existing(&self, sandbox: SandboxId) -> Option<Arc<Feed>> {
        self.store.sandbox(sandbox).exists().then(|| self.of(sandbox))
    }

    /// Drops the feed of a destroyed sandbox.
    pub fn forget(&self, sandbox: SandboxId) {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner).remove(&sandbox);
    }
}

/// Fuzz entry point: parses arbitrary bytes as a feed file.
pub fn fuzz_file(bytes: &[u8]) {
    let (entries, good) = file::parse(bytes);
    assert!(good <= bytes.len() && entries.len() <= bytes.len());
}

/// Returns the entries stored in a directory.
#[cfg(test)]
pub(crate) fn file_of(folder: &Path) -> Vec<FeedEntry> {
    FeedFile::open(folder).1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocked(port: u32) -> EgressDecision {
        EgressDecision { target: "x".into(), port, count: 1, ..EgressDecision::default() }
    }

    #[tokio::test]
    async fn a_feed_counts_duplicates_and_survives_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let feed = Feed::open(dir.path());
        feed.note("running");
        feed.note("running");
        for _ in 0..100 {
            feed.egress(blocked(1));
        }
        feed.egress(blocked(2));
        assert_eq!(feed.after(0, 10).len(), 3);
        feed.flush();
        let emitted = feed.after(3, 10);
        let Some(What::Egress(decision)) = &emitted[0].what else { panic!("{emitted:?}") };
        assert_eq!((emitted.len(), decision.port, decision.count), (1, 1, 99));
        drop(feed);
        let feed = Feed::open(dir.path());
        assert_eq!(feed.after(0, 10).len(), 4);
        feed.note("running");
        feed.note("stopped");
        assert_eq!(feed.after(4, 10)[0].sequence, 5);
    }
}

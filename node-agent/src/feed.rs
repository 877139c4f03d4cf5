//! A sandbox's event log for its owner: commands, processes, files, network decisions, MCP calls,
//! starts and stops. It is stored in the sandbox's directory, is bounded in size, survives restarts of
//! the node agent, and stays for a while after the sandbox is removed (`removed`).
//!
//! A guest can cause entries, so duplicates are counted instead of repeated and new entries are
//! rate-limited (`coalesce` for decisions, `lane` for the rest). Each lane has its own files, so a
//! flood of one kind evicts no other. An entry that cannot be written to disk is still delivered.

mod coalesce;
mod file;
mod intake;
mod lane;
pub(crate) mod otlp;
mod registry;
mod removed;
mod serve;

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use towline_proto::events;
use towline_proto::v1::{
    AlertEvent, CommandEvent, DroppedEvents, EgressDecision, FeedEntry, FeedSource, McpCall,
    feed_entry::What,
};
use towline_system::time::unix_time;

use coalesce::Coalescer;
use file::FeedFile;
use lane::{Budget, Lane, Repeats};
use registry::Shared;

pub(crate) use self::registry::Owners;
#[doc(hidden)]
pub use otlp::fuzz as fuzz_otlp;
pub use registry::{Feeds, Origin, Sink};
pub use removed::Retention;
pub(crate) use serve::{add_mcp_call, serve};

/// Maximum decisions, notes and MCP calls per sandbox in memory. Their files hold about as many.
const ENTRIES_MAX: usize = 1024;
/// Maximum size of the newest entries of all kinds in memory. A reader that is further behind reads
/// the files.
const RECENT_BYTES_MAX: usize = 256 << 10;
/// Maximum length of a note, in characters.
const NOTE_MAX: usize = 300;
/// Maximum length of each text of an MCP call, in characters. All four fit in one stored entry.
const CALL_TEXT_MAX: usize = 240;
/// Delay from the first duplicate until the count is emitted.
const FLUSH_DELAY: Duration = Duration::from_secs(5);
/// Maximum readers of one feed that hold a copy of its files.
const BACKLOGS_MAX: usize = 4;

/// A function that sees each event, before any is merged or dropped, and returns the alerts for it.
pub(crate) struct Observer(pub(crate) Box<Observe>);
type Observe = dyn FnMut(&FeedEntry) -> Vec<AlertEvent> + Send;

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// One sandbox's feed.
#[derive(Debug)]
pub struct Feed {
    folder: PathBuf,
    origin: Option<Origin>,
    shared: Arc<Shared>,
    state: Mutex<State>,
    /// The newest sequence number.
    newest: watch::Sender<u64>,
    backlogs: Semaphore,
    start: Instant,
}

#[derive(Debug)]
struct State {
    /// The newest entries of [`Lane::Node`].
    entries: VecDeque<FeedEntry>,
    /// The newest entries of all lanes, without a gap, and their size.
    recent: VecDeque<FeedEntry>,
    recent_bytes: usize,
    /// The file and the rate limit of each of [`Lane::ALL`].
    lanes: Vec<(FeedFile, Budget)>,
    repeats: Repeats,
    coalescer: Coalescer,
    /// Allowed HTTP requests have a rate limit of their own, so that they crowd out no denial.
    requests: Coalescer,
    /// The rate limits of denied and of allowed MCP calls.
    calls: [Coalescer; 2],
    flush_due: bool,
    last_note: String,
    /// The newest commands, without their arguments.
    commands: VecDeque<CommandEvent>,
    /// Whether a client has used the E2B API, whose commands only the guest sees start.
    has_envd: bool,
    observer: Option<Observer>,
}

impl Feed {
    /// Opens the feed in a directory and loads its entries.
    pub fn open(folder: &Path) -> Arc<Self> {
        Self::open_for(folder, None, Arc::default())
    }

    fn open_for(folder: &Path, origin: Option<Origin>, shared: Arc<Shared>) -> Arc<Self> {
        let mut lanes = Vec::new();
        let mut newest = 0;
        for lane in Lane::ALL {
            let (file, last) = FeedFile::open(folder, lane);
            newest = newest.max(last);
            lanes.push((file, Budget::new(lane)));
        }

        let mut entries = VecDeque::from(file::entries(folder, Lane::Node));
        entries.drain(..entries.len().saturating_sub(ENTRIES_MAX));
        let last_note = entries.iter().rev().find_map(|entry| match &entry.what {
            Some(What::Note(note)) => Some(note.clone()),
            _ => None,
        });

        let state = State {
            last_note: last_note.unwrap_or_default(),
            entries,
            recent: VecDeque::new(),
            recent_bytes: 0,
            lanes,
            repeats: Repeats::default(),
            coalescer: Coalescer::default(),
            requests: Coalescer::default(),
            calls: Default::default(),
            flush_due: false,
            commands: VecDeque::new(),
            has_envd: false,
            observer: None,
        };
        Arc::new(Self {
            folder: folder.to_owned(),
            origin,
            shared,
            state: Mutex::new(state),
            newest: watch::Sender::new(newest),
            backlogs: Semaphore::new(BACKLOGS_MAX),
            start: Instant::now(),
        })
    }

    /// Replaces the observer. It runs under the feed's lock.
    pub(crate) fn observe_with(&self, observer: Observer) {
        self.lock().observer = Some(observer);
    }

    /// Records a decision.
    pub fn egress(self: &Arc<Self>, decision: EgressDecision) {
        let now = self.start.elapsed();
        let mut state = self.lock();
        let alerts = state.observe(&entry(FeedSource::Node, What::Egress(decision.clone())));

        let decisions = match decision {
            // `tow approve` needs each of these at once. The limit on waiting connections bounds them.
            EgressDecision { held: true, .. } => vec![decision],
            _ if decision.allowed && !decision.method.is_empty() => {
                state.requests.take(now, decision)
            }
            _ => state.coalescer.take(now, decision),
        };
        for decision in decisions {
            self.append_own(&mut state, What::Egress(decision));
        }

        if state.coalescer.has_pending() || state.requests.has_pending() {
            self.flush_soon(&mut state);
        }
        self.raise(&mut state, alerts);
    }

    /// Records a call through the MCP gateway.
    fn mcp(self: &Arc<Self>, mut call: McpCall) {
        for text in [&mut call.server, &mut call.tool, &mut call.rule, &mut call.error] {
            *text = text.chars().filter(|c| !c.is_control()).take(CALL_TEXT_MAX).collect();
        }

        let mut state = self.lock();
        let is_admitted = state.calls[usize::from(call.allowed)].admit(self.start.elapsed());
        let entry = entry(FeedSource::Client, What::Mcp(call));
        let alerts = state.observe(&entry);
        if is_admitted {
            self.append(&mut state, Lane::Node, entry);
        } else {
            self.flush_soon(&mut state);
        }
        self.raise(&mut state, alerts);
    }

    /// Records a note, unless it equals the previous note.
    pub fn note(&self, text: &str) {
        let text: String = text.chars().filter(|c| !c.is_control()).take(NOTE_MAX).collect();
        let mut state = self.lock();
        if state.last_note != text {
            state.last_note.clone_from(&text);
            self.append_own(&mut state, What::Note(text));
        }
    }

    /// Records an alert.
    pub fn alert(self: &Arc<Self>, alert: AlertEvent) {
        self.raise(&mut self.lock(), vec![alert]);
    }

    /// Records an event that `intake` has bounded and filtered.
    fn record(self: &Arc<Self>, entry: FeedEntry) {
        let mut state = self.lock();
        let alerts = state.observe(&entry);

        // A repeat is only counted now, and the next flush emits the count.
        if !state.repeats.count(&entry) {
            self.admit(&mut state, entry);
        }
        self.flush_soon(&mut state);
        self.raise(&mut state, alerts);
    }

    fn raise(self: &Arc<Self>, state: &mut State, alerts: Vec<AlertEvent>) {
        for mut alert in alerts {
            alert.cause = intake::excerpt(&alert.cause);
            self.shared.alerts.fetch_add(1, Ordering::Relaxed);
            self.admit(state, entry(FeedSource::Node, What::Alert(alert)));
            self.flush_soon(state);
        }
    }

    /// Appends an entry to its lane, or counts it if the lane's rate limit is reached.
    fn admit(&self, state: &mut State, entry: FeedEntry) {
        let lane = Lane::of(&entry);
        if state.lanes[lane as usize].1.spend(self.start.elapsed(), &entry) {
            self.append(state, lane, entry);
        }
    }

    /// Returns up to `max` entries of the node's lane after this sequence number, oldest first.
    fn after(&self, sequence: u64, max: usize) -> Vec<FeedEntry> {
        let state = self.lock();
        let from = state.entries.partition_point(|entry| entry.sequence <= sequence);
        state.entries.range(from..).take(max).cloned().collect()
    }

    fn flush_soon(self: &Arc<Self>, state: &mut State) {
        if !std::mem::replace(&mut state.flush_due, true) {
            tokio::spawn(flush_later(Arc::downgrade(self)));
        }
    }

    /// Emits the pending counts.
    fn flush(&self) {
        let now = self.start.elapsed();
        let mut state = self.lock();
        state.flush_due = false;

        let (decisions, connections) = state.coalescer.flush(now);
        let (requests, allowed_requests) = state.requests.flush(now);
        for decision in decisions.into_iter().chain(requests) {
            self.append_own(&mut state, What::Egress(decision));
        }

        let [denied_calls, allowed_calls] = state.calls.each_mut().map(|limit| limit.flush(now).1);
        for (count, what) in [
            (allowed_requests, "requests were allowed"),
            (denied_calls, "MCP calls were denied"),
            (allowed_calls, "MCP calls were allowed"),
            (connections, "connections were decided"),
        ] {
            if count > 0 {
                self.shared.dropped.fetch_add(count, Ordering::Relaxed);
                self.append_own(
                    &mut state,
                    What::Note(format!("{count} more {what} than are listed")),
                );
            }
        }

        for entry in state.repeats.flush() {
            self.admit(&mut state, entry);
        }
        for lane in Lane::ALL {
            for (kind, count) in state.lanes[lane as usize].1.take_dropped() {
                self.shared.dropped.fetch_add(count, Ordering::Relaxed);
                let dropped =
                    DroppedEvents { kind: kind.into(), count, reason: "rate limit".into() };
                self.append(&mut state, lane, entry(FeedSource::Node, What::Dropped(dropped)));
            }
        }
    }

    fn append_own(&self, state: &mut State, what: What) {
        self.append(state, Lane::Node, entry(FeedSource::Node, what));
    }

    /// Numbers, stores and publishes an entry. Every entry of every sandbox passes here.
    fn append(&self, state: &mut State, lane: Lane, entry: FeedEntry) {
        let sequence = *self.newest.borrow() + 1;
        let entry = FeedEntry { sequence, ..entry };
        state.lanes[lane as usize].0.append(&entry);

        if let (Some(sink), Some(origin)) = (self.shared.sink.get(), &self.origin) {
            sink(&self.shared.with_current_owner(origin), &entry);
        }
        if let (Some(What::Alert(alert)), Some(origin)) = (&entry.what, &self.origin) {
            let sandbox = origin.id;
            let summary = events::summary(&entry);
            tracing::warn!(%sandbox, action = alert.action, summary, "alert");
        }

        if lane == Lane::Node {
            if state.entries.len() >= ENTRIES_MAX {
                state.entries.pop_front();
            }
            state.entries.push_back(entry.clone());
        }

        while state.recent_bytes > RECENT_BYTES_MAX
            && let Some(oldest) = state.recent.pop_front()
        {
            state.recent_bytes -= memory_of(&oldest);
        }
        state.recent_bytes += memory_of(&entry);
        state.recent.push_back(entry);
        self.newest.send_replace(sequence);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn observe(&mut self, entry: &FeedEntry) -> Vec<AlertEvent> {
        self.observer.as_mut().map(|observer| (observer.0)(entry)).unwrap_or_default()
    }
}

/// Returns an entry of this instant, without a sequence number.
fn entry(source: FeedSource, what: What) -> FeedEntry {
    FeedEntry { sequence: 0, unix_ms: unix_ms(), what: Some(what), source: source.into() }
}

fn unix_ms() -> u64 {
    let now = unix_time();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn memory_of(entry: &FeedEntry) -> usize {
    size_of::<FeedEntry>() + entry.encoded_len()
}

async fn flush_later(feed: Weak<Feed>) {
    sleep(FLUSH_DELAY).await;
    if let Some(feed) = feed.upgrade() {
        feed.flush();
    }
}

/// Fuzz entry point: parses arbitrary bytes as a feed file.
pub fn fuzz_file(bytes: &[u8]) {
    let (bodies, good) = file::parse(bytes);
    assert!(good <= bytes.len() && bodies.len() <= bytes.len());
    for entry in bodies.into_iter().filter_map(|body| FeedEntry::decode(body).ok()) {
        let _ = (events::summary(&entry), events::attributes(&entry), intake::of_guest(entry.what));
    }
}

/// Returns the entries stored in a directory.
#[cfg(test)]
pub(crate) fn file_of(folder: &Path) -> Vec<FeedEntry> {
    file::entries(folder, Lane::Node)
}

#[cfg(test)]
mod tests;

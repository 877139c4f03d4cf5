//! Collects a guest's events for the sandbox's feed, and acts on the policy's rules for events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use towline_node_core::Input;
use towline_policy::{EventAction, EventWatch};
use towline_proto::events::{RULE_REASON, summary};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::feed_entry::What;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{AlertEvent, FeedEntry, GuestEvents, GuestEventsOpen};

use super::{Guest, GuestSupervisor};
use crate::access::meter::Meter;
use crate::access::now_ms;
use crate::crashes;
use crate::feed::{Feed, Observer};

/// Minimum interval between requests. A batch also costs a microsecond per byte.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a reader or a removal waits for the guest's newest events.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum events that are taken from one batch.
const BATCH_MAX: usize = 4096;

/// `GuestEvents` with its entries still encoded. Decoded, they can take a hundred times the memory.
#[derive(Clone, PartialEq, Message)]
struct EncodedBatch {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    entries: Vec<Bytes>,
    #[prost(uint64, tag = "2")]
    now_ms: u64,
    #[prost(bool, tag = "3")]
    more: bool,
}

/// The receiving end of one guest's events.
#[derive(Debug)]
pub(super) struct EventCollector {
    feed: Arc<Feed>,
    /// Counts synced changes as use. The bytes of a files stream include scans that find nothing.
    uses: Arc<Meter>,
    /// The guest's number of the newest recorded event.
    received: Mutex<u64>,
}

impl EventCollector {
    pub(super) fn new(feed: Arc<Feed>, uses: Arc<Meter>) -> Arc<Self> {
        Arc::new(Self { feed, uses, received: Mutex::default() })
    }

    /// Records the events that are new, and returns whether the guest has more. Blocks.
    fn take(&self, frame: &Frame) -> Option<bool> {
        if !frame.is(FrameKind::GuestEvents) {
            return None;
        }
        let batch: EncodedBatch = frame.decode().ok()?;

        // Two requests can overlap and return the same events, so skip those that are recorded.
        let mut received = self.received.lock();
        let entries = batch.entries.into_iter().take(BATCH_MAX);
        let entries = entries.filter_map(|bytes| FeedEntry::decode(bytes).ok());
        let entries: Vec<_> = entries.filter(|entry| entry.sequence > *received).collect();
        *received = entries.last().map_or(*received, |entry| entry.sequence);

        let syncs = entries.iter().filter(|entry| matches!(entry.what, Some(What::Sync(_))));
        self.uses.add(syncs.count());
        self.feed.add_from_guest(GuestEvents { entries, now_ms: batch.now_ms, more: false });
        Some(batch.more)
    }
}

/// The outcome of one request for events.
enum Fetched {
    Batch {
        len: usize,
        more: bool,
    },
    /// The stream failed.
    Nothing,
    /// The guest agent does not serve events, as an older one does not.
    Unsupported,
}

impl Guest {
    pub(crate) fn feed(&self) -> &Arc<Feed> {
        &self.events.feed
    }

    /// Records the events that have happened so far, unless the guest is paused or slow.
    pub(crate) async fn catch_up_on_events(&self) {
        if self.orders.try_lock().is_ok_and(|is_paused| !*is_paused) {
            let all = async {
                while let Fetched::Batch { more: true, .. } = self.fetch_events(false).await {}
            };
            let _ = timeout(CATCH_UP_TIMEOUT, all).await;
        }
    }

    /// Records events as they happen.
    pub(super) async fn collect_events(&self) -> ! {
        loop {
            let pause = match self.fetch_events(true).await {
                Fetched::Batch { len, .. } => {
                    REQUEST_INTERVAL.max(Duration::from_micros(len as u64))
                }
                Fetched::Nothing => RETRY_INTERVAL,
                Fetched::Unsupported => std::future::pending().await,
            };
            sleep(pause).await;
        }
    }

    async fn fetch_events(&self, wait: bool) -> Fetched {
        let received = *self.events.received.lock();
        let open = Kind::GuestEvents(GuestEventsOpen { received, wait });
        let Some(frame) = self.request(open).await else { return Fetched::Nothing };
        let events = Arc::clone(&self.events);
        let len = frame.body.len();
        match crashes::spawn_blocking(move || events.take(&frame)).await {
            Ok(Some(more)) => Fetched::Batch { len, more },
            Ok(None) | Err(_) => Fetched::Unsupported,
        }
    }
}

impl GuestSupervisor {
    /// Checks the sandbox's events against its rules from now on. The returned future pauses or stops
    /// the sandbox as they say.
    pub(super) fn watch_events(&self) -> impl Future<Output = !> + use<> {
        let egress = &self.served.egress;

        // The observer runs under the feed's lock and cannot wait, so it only leaves an order for
        // the returned future.
        let orders = watch::Sender::new(None);
        let access = Arc::clone(egress.access());
        let mut counts = EventWatch::default();
        let mut order = orders.subscribe();

        egress.feed().observe_with(Observer(Box::new(move |entry: &FeedEntry| {
            let fired = counts.check(&access.current().rules, entry, now_ms());
            let mut alerts = Vec::new();
            for (rule, action) in fired {
                let cause = summary(entry);
                let reason = super::sanitize(&format!("{RULE_REASON} `{rule}`: {cause}"));
                orders.send_if_modified(|order: &mut Option<(EventAction, String)>| {
                    // A stop is final, and a later pause must not replace it.
                    let is_stopping = matches!(order, Some((EventAction::Stop, _)));
                    if action == EventAction::Alert || is_stopping {
                        return false;
                    }
                    *order = Some((action, reason));
                    true
                });
                alerts.push(AlertEvent { rule, action: action.as_str().into(), cause });
            }
            alerts
        })));

        let sandbox = self.sandbox;
        let run = self.run;
        let inputs = self.inputs.clone();
        async move {
            while order.changed().await.is_ok() {
                let Some((action, reason)) = order.borrow_and_update().clone() else { continue };
                if action == EventAction::Pause {
                    let _ = inputs.send(Input::PauseRequested { sandbox, run, reason }).await;
                    sleep(REQUEST_INTERVAL).await;
                    continue;
                }

                // The core ignores a stop request unless the sandbox is running, so repeat it. This
                // task ends with the VM.
                loop {
                    let reason = reason.clone();
                    let _ = inputs.send(Input::StopRequested { sandbox, run, reason }).await;
                    sleep(RETRY_INTERVAL).await;
                }
            }
            std::future::pending().await
        }
    }
}

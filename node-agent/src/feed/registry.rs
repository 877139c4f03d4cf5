//! The feeds of all of a node's sandboxes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{FeedEntry, RemovedSandbox};
use towline_telemetry::metrics::Metrics;

use super::removed::{Removed, Retention};
use super::{Feed, unix_ms};
use crate::store::Store;

/// The source of each sandbox's owner, who changes with a handover.
pub(crate) trait Owners: Send + Sync {
    /// Returns the owner if it is in memory.
    fn current(&self, sandbox: SandboxId) -> Option<String>;

    /// Returns the owner and the revision at which it was named. May read the disk.
    fn stored(&self, sandbox: SandboxId) -> Option<(String, u64)>;
}

/// The sandbox that an entry belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The sandbox's id.
    pub id: SandboxId,
    /// The sandbox's name.
    pub name: String,
    /// The sandbox's project.
    pub project: String,
    /// The user who owns the sandbox.
    pub owner: String,
}

/// A receiver of every stored entry of every sandbox. It runs under the feed's lock, and must not
/// block.
pub type Sink = Arc<dyn Fn(&Origin, &FeedEntry) + Send + Sync>;

/// The state that all feeds of a node share.
#[derive(Default)]
pub(super) struct Shared {
    pub(super) sink: OnceLock<Sink>,
    /// The source of each sandbox's current owner.
    owners: OnceLock<Box<dyn Owners>>,
    /// The numbers of events that a rate limit dropped, and of alerts.
    pub(super) dropped: AtomicU64,
    pub(super) alerts: AtomicU64,
}

impl Shared {
    /// Returns an origin with the sandbox's current owner, who changes with a handover.
    pub(super) fn with_current_owner<'a>(&self, origin: &'a Origin) -> Cow<'a, Origin> {
        match self.owners.get().and_then(|owners| owners.current(origin.id)) {
            Some(owner) if owner != origin.owner => Cow::Owned(Origin { owner, ..origin.clone() }),
            _ => Cow::Borrowed(origin),
        }
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// A feed that has been loaded.
#[derive(Debug)]
enum Loaded {
    Resident(Arc<Feed>),
    /// It is in memory only while a guest or a reader has it.
    Released(Weak<Feed>),
}

/// The feeds of this node's sandboxes.
#[derive(Debug)]
pub struct Feeds {
    store: Arc<Store>,
    feeds: Mutex<BTreeMap<SandboxId, Loaded>>,
    shared: Arc<Shared>,
    pub(crate) removed: Arc<Removed>,
}

impl Feeds {
    /// Creates the registry for the sandboxes of this store, with the default retention.
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Self::with_retention(store, Retention::new(None, None))
    }

    /// Creates the registry for the sandboxes of this store.
    pub fn with_retention(store: Arc<Store>, retention: Retention) -> Arc<Self> {
        let removed = Arc::new(Removed::new(store.removed(), retention));
        Arc::new(Self { store, feeds: Mutex::default(), shared: Arc::default(), removed })
    }

    /// Sets the receiver of all entries. Only the first call has an effect.
    pub fn set_sink(&self, sink: Sink) {
        let _ = self.shared.sink.set(sink);
    }

    /// Sets the source of each sandbox's current owner. Only the first call has an effect.
    pub(crate) fn follow_owners(&self, owners: Box<dyn Owners>) {
        let _ = self.shared.owners.set(owners);
    }

    /// Returns a sandbox's feed, loading it on first use.
    pub fn of(&self, sandbox: SandboxId) -> Arc<Feed> {
        let mut feeds = self.feeds.lock();
        match feeds.entry(sandbox).or_insert_with(|| Loaded::Resident(self.open(sandbox))) {
            Loaded::Resident(feed) => Arc::clone(feed),
            Loaded::Released(known) => known.upgrade().unwrap_or_else(|| {
                let feed = self.open(sandbox);
                *known = Arc::downgrade(&feed);
                feed
            }),
        }
    }

    fn open(&self, sandbox: SandboxId) -> Arc<Feed> {
        let dir = self.store.sandbox(sandbox);
        let origin = dir.record().map(|record| {
            let it = record.assignment;
            Origin { id: sandbox, name: it.spec.name.clone(), project: it.project, owner: it.owner }
        });
        Feed::open_for(&dir.feed(), origin, Arc::clone(&self.shared))
    }

    /// Closes the files of a stopped sandbox's feed and frees its memory, whenever it is not in use.
    pub(crate) fn release(&self, sandbox: SandboxId, feed: &Arc<Feed>) {
        feed.flush();
        self.feeds.lock().insert(sandbox, Loaded::Released(Arc::downgrade(feed)));
    }

    /// Returns a sandbox's feed, or `None` if the sandbox is not on this node.
    pub fn existing(&self, sandbox: SandboxId) -> Option<Arc<Feed>> {
        self.store.sandbox(sandbox).exists().then(|| self.of(sandbox))
    }

    /// Moves a sandbox's feed out of its directory, before that is removed. Blocks.
    pub(crate) fn retain(&self, sandbox: SandboxId) {
        let dir = self.store.sandbox(sandbox);
        let Some(it) = dir.record().map(|record| record.assignment) else { return };
        let feed = self.of(sandbox);
        feed.flush();

        // The events go to the last owner. A handover does not renew the assignment.
        let last = self.shared.owners.get().and_then(|owners| owners.stored(sandbox));
        let (owner, revision) = match last {
            Some((owner, revision)) => (owner, revision.max(it.revision)),
            None => (it.owner, it.revision),
        };

        let removed = RemovedSandbox {
            id: sandbox.to_vec(),
            name: it.spec.name.clone(),
            project: it.project,
            owner,
            folder: it.spec.folder.as_ref().map(|folder| folder.path.clone()).unwrap_or_default(),
            removed_ms: unix_ms(),
            revision,
        };
        if let Err(error) =
            self.removed.add(&format!("{sandbox}-{}", it.epoch), removed, &dir.feed())
        {
            tracing::warn!(%sandbox, %error, "the events of a removed sandbox were not kept");
        }
    }

    /// Drops the feed of a destroyed sandbox.
    pub fn forget(&self, sandbox: SandboxId) {
        self.feeds.lock().remove(&sandbox);
    }

    pub(crate) fn add_metrics(&self, all: &mut Metrics) {
        let Shared { dropped, alerts, .. } = &*self.shared;
        let counts = [("dropped", dropped), ("alert", alerts)];
        let counts =
            counts.map(|(outcome, count)| (outcome.to_owned(), count.load(Ordering::Relaxed)));
        let help = "Events of sandboxes that a rate limit dropped, or that raised an alert";
        all.counter_family("node_events", help, "outcome", counts);
    }
}

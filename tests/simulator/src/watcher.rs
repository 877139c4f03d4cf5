//! A simulated watcher of all sandboxes. It reconnects often and resumes from its last bookmark,
//! usually on another member. At the end of a run its view must match the state.

use std::collections::{BTreeMap, BTreeSet};

use towline_control_core::State;
use towline_proto::v1::{self, watch_event::Event};

#[derive(Debug, Default)]
pub(crate) struct Watcher {
    /// The id of the current watch. Events of earlier watches are ignored.
    pub(crate) watch: u64,
    pub(crate) revision: u64,
    /// The delivery time of the latest batch. The stream preserves order.
    pub(crate) seen_at: u64,
    sandboxes: BTreeMap<Vec<u8>, v1::Sandbox>,
    /// The sandboxes that a full listing has not mentioned yet. Its bookmark removes them.
    unconfirmed: BTreeSet<Vec<u8>>,
}

impl Watcher {
    pub(crate) fn see(&mut self, events: Vec<v1::WatchEvent>) {
        for event in events {
            match event.event {
                Some(Event::Everything(_)) => {
                    self.unconfirmed = self.sandboxes.keys().cloned().collect();
                }
                Some(Event::Changed(sandbox)) => {
                    self.unconfirmed.remove(&sandbox.id);
                    self.sandboxes.insert(sandbox.id.clone(), sandbox);
                }
                Some(Event::Removed(id)) => drop(self.sandboxes.remove(&id)),
                Some(Event::Bookmark(revision)) => {
                    self.revision = revision;
                    let removed_ids = std::mem::take(&mut self.unconfirmed);
                    self.sandboxes.retain(|id, _| !removed_ids.contains(id));
                }
                None => {}
            }
        }
    }

    /// Describes a difference between the watcher's view and the state, if there is one.
    pub(crate) fn misses(&self, state: &State) -> Option<String> {
        let now = state.sandboxes.after(None).map(|(_, record)| state.view(record));
        let now: BTreeMap<Vec<u8>, v1::Sandbox> =
            now.map(|sandbox| (sandbox.id.clone(), sandbox)).collect();
        let ids: BTreeSet<&Vec<u8>> = self.sandboxes.keys().chain(now.keys()).collect();
        let id = ids.into_iter().find(|id| self.sandboxes.get(*id) != now.get(*id))?;

        let revision = self.sandboxes.get(id).map(|sandbox| sandbox.revision);
        let actual = now.get(id).map(|sandbox| sandbox.revision);
        Some(format!("the watcher sees a sandbox at revision {revision:?} instead of {actual:?}"))
    }
}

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
    all: BTreeMap<Vec<u8>, v1::Sandbox>,
    unnamed: BTreeSet<Vec<u8>>,
}

impl Watcher {
    pub(crate) fn see(&mut self, events: Vec<v1::WatchEvent>) {
        for event in events {
            match event.event {
                Some(Event::Everything(_)) => self.unnamed = self.all.keys().cloned().collect(),
                Some(Event::Changed(sandbox)) => {
                    self.unnamed.remove(&sandbox.id);
                    self.all.insert(sandbox.id.clone(), sandbox);
                }
                Some(Event::Removed(id)) => drop(self.all.remove(&id)),
                Some(Event::Bookmark(revision)) => {
                    self.revision = revision;
                    let gone = std::mem::take(&mut self.unnamed);
                    self.all.retain(|id, _| !gone.contains(id));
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
        let ids: BTreeSet<&Vec<u8>> = self.all.keys().chain(now.keys()).collect();
        let wrong = ids.into_iter().find(|id| self.all.get(*id) != now.get(*id))?;
        let seen = self.all.get(wrong).map(|sandbox| sandbox.revision);
        let actual = now.get(wrong).map(|sandbox| sandbox.revision);
        Some(format!("the watcher sees a sandbox at revision {seen:?} instead of {actual:?}"))
    }
}

//! Watches on all sandboxes, and the cache of recent changes that lets them resume.
//!
//! Changes are cached by revision, identically on all members, so a watcher can resume from its
//! last bookmark on any member. If that revision is no longer cached, it receives a full list.
//! Events are complete records, so duplicates are harmless.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, watch_event::Event};

use crate::caller::{Caller, Role};
use crate::input::{Effect, WatchId};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::tenants::visibility::{is_visible, user_of};
use crate::state::{Changes, State};

/// Maximum number of cached sandbox changes over all batches, which take a few MiB.
const CACHED_CHANGES_MAX: usize = 100_000;

/// The changes of one applied batch.
#[derive(Debug)]
struct CachedBatch {
    revision: u64,
    changed: BTreeSet<SandboxId>,
    /// Removed sandboxes and their owners.
    removed: Vec<(SandboxId, String)>,
}

impl CachedBatch {
    fn size(&self) -> usize {
        self.changed.len() + self.removed.len()
    }
}

#[derive(Debug, Default)]
pub(crate) struct WatchCache {
    watchers: BTreeMap<WatchId, Caller>,
    /// Cached batches, newest last.
    batches: VecDeque<CachedBatch>,
    size: usize,
    /// Changes up to this revision are not cached.
    compacted_revision: u64,
}

impl WatchCache {
    /// Empties the cache, so that watchers who resume from before `revision` get a full list.
    pub(crate) fn restart(&mut self, revision: u64) {
        self.batches.clear();
        self.size = 0;
        self.compacted_revision = revision;
    }

    /// Adds a watcher. Returns the changes since `after`, or a full list if they are not cached.
    pub(crate) fn add(
        &mut self,
        id: WatchId,
        caller: Caller,
        after: u64,
        state: &State,
    ) -> Vec<v1::WatchEvent> {
        let mut events = Vec::new();

        // Changes from before the caller's identity revision may be about an earlier user with the same
        // name, so they cannot be resumed from either.
        let oldest = self.compacted_revision.max(state.identity_revision(&caller.name));
        if after != 0 && (oldest..=state.revision).contains(&after) {
            let after = after + u64::from(is_planted(Planted::WatchGap));
            let missed = self.batches.iter().rev().take_while(|batch| batch.revision > after);
            let changed: BTreeSet<SandboxId> =
                missed.clone().flat_map(|batch| batch.changed.iter().copied()).collect();
            let removed = missed.flat_map(|batch| &batch.removed);
            let user = user_of(state, &caller);
            events.extend(removed.filter_map(|entry| removal(entry, &user)));
            events.extend(changed.into_iter().filter_map(|id| change(state, id, &caller)));
        } else {
            events.push(event(Event::Everything(true)));
            let all = state.sandboxes.after(None);
            events.extend(all.filter_map(|(id, _)| change(state, id, &caller)));
        }

        events.push(event(Event::Bookmark(state.revision)));
        self.watchers.insert(id, caller);
        events
    }

    pub(crate) fn remove(&mut self, id: WatchId) {
        self.watchers.remove(&id);
    }

    /// Caches a batch's changes and notifies the watchers.
    pub(crate) fn notify(&mut self, state: &State, changes: &Changes) -> Vec<Effect> {
        let mut removed = Vec::new();
        for sandbox in &changes.removed {
            if !is_planted(Planted::RemovalUntold)
                && let Ok(id) = SandboxId::try_from(&sandbox.id[..])
            {
                removed.push((id, sandbox.owner.clone()));
            }
        }
        if changes.sandboxes.is_empty() && removed.is_empty() {
            return Vec::new();
        }

        let mut effects = Vec::new();
        for (id, caller) in &self.watchers {
            let changed = changes.sandboxes.iter().filter_map(|id| change(state, *id, caller));
            let removals =
                removed.iter().filter_map(|entry| removal(entry, &user_of(state, caller)));
            let mut events: Vec<_> = changed.chain(removals).collect();
            if !events.is_empty() {
                events.push(event(Event::Bookmark(state.revision)));
                effects.push(Effect::WatchEvents(*id, events));
            }
        }

        // Cache the batch, and drop the oldest ones to stay within the limit.
        let changed = changes.sandboxes.clone();
        let batch = CachedBatch { revision: state.revision, changed, removed };
        self.size += batch.size();
        self.batches.push_back(batch);
        while self.size > CACHED_CHANGES_MAX
            && let Some(batch) = self.batches.pop_front()
        {
            self.size -= batch.size();
            self.compacted_revision = batch.revision;
        }
        effects
    }

    /// Ends all watches when this member loses leadership.
    pub(crate) fn end_all(&mut self, why: &Refusal) -> Vec<Effect> {
        let all = std::mem::take(&mut self.watchers);
        all.into_keys().map(|watch| Effect::WatchEnd(watch, Some(why.clone()))).collect()
    }
}

fn event(event: Event) -> v1::WatchEvent {
    v1::WatchEvent { event: Some(event) }
}

/// Returns a change event, unless the sandbox was removed (a separate event) or is not visible to
/// the caller.
fn change(state: &State, id: SandboxId, caller: &Caller) -> Option<v1::WatchEvent> {
    let record = state.sandboxes.get(id).filter(|record| is_visible(state, caller, record))?;
    Some(event(Event::Changed(state.view(record))))
}

fn removal((id, owner): &(SandboxId, String), caller: &Caller) -> Option<v1::WatchEvent> {
    let can_see = caller.role == Role::Operator || *owner == caller.name;
    can_see.then(|| event(Event::Removed(id.to_vec())))
}

#[cfg(test)]
#[path = "watch_cache_tests.rs"]
mod tests;

//! Who wants to see all that changes, and what changed lately.
//!
//! Changes are remembered by revision, and all members remember the same: a watcher that was cut off, or
//! whose member died, goes on from its last bookmark. What is older is not known any more, and it gets
//! everything anew. Events are whole records, so that one that comes twice does no harm.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, watch_event::Event};

use crate::input::{Caller, Effect, Role, WatchId};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::requests::reads::sees;
use crate::state::{Changes, State};

/// Sandboxes that are remembered as changed, over all batches: some MiB.
const KEPT_MAX: usize = 100_000;

/// What one batch changed.
#[derive(Debug)]
struct Step {
    revision: u64,
    changed: BTreeSet<SandboxId>,
    /// With whose they were.
    removed: Vec<(SandboxId, String)>,
}

impl Step {
    fn size(&self) -> usize {
        self.changed.len() + self.removed.len()
    }
}

#[derive(Debug, Default)]
pub(crate) struct WatchCache {
    watchers: BTreeMap<WatchId, Caller>,
    /// The newest last.
    kept: VecDeque<Step>,
    kept_size: usize,
    /// What changed up to this revision is not known.
    floor: u64,
}

impl WatchCache {
    /// Begins with a state of which nobody knows what led to it.
    pub(crate) fn restart(&mut self, revision: u64) {
        self.kept.clear();
        self.kept_size = 0;
        self.floor = revision;
    }

    /// Gives what happened since `after`, or all there is.
    pub(crate) fn add(
        &mut self,
        id: WatchId,
        caller: Caller,
        after: u64,
        state: &State,
    ) -> Vec<v1::WatchEvent> {
        let mut events = Vec::new();
        if after != 0 && (self.floor..=state.revision).contains(&after) {
            let after = after + u64::from(is_planted(Planted::WatchGap));
            let since = || self.kept.iter().rev().take_while(|step| step.revision > after);
            let changed: BTreeSet<SandboxId> =
                since().flat_map(|step| step.changed.iter().copied()).collect();
            let removed = since().flat_map(|step| &step.removed);
            events.extend(removed.filter_map(|gone| removal(gone, &caller)));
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

    /// Remembers what a batch changed, and tells who watches.
    pub(crate) fn tell(&mut self, state: &State, changes: &Changes) -> Vec<Effect> {
        let told = changes.removed.iter().filter(|_| !is_planted(Planted::RemovalUntold));
        let gone = told.filter_map(|sandbox| {
            Some((SandboxId::try_from(&sandbox.id[..]).ok()?, sandbox.owner.clone()))
        });
        let removed: Vec<_> = gone.collect();
        if changes.sandboxes.is_empty() && removed.is_empty() {
            return Vec::new();
        }
        let effects = self.watchers.iter().filter_map(|(id, caller)| {
            let changed = changes.sandboxes.iter().filter_map(|id| change(state, *id, caller));
            let gone = removed.iter().filter_map(|gone| removal(gone, caller));
            let mut events: Vec<_> = changed.chain(gone).collect();
            if events.is_empty() {
                return None;
            }
            events.push(event(Event::Bookmark(state.revision)));
            Some(Effect::WatchEvents(*id, events))
        });
        let effects = effects.collect();
        let changed = changes.sandboxes.clone();
        let step = Step { revision: state.revision, changed, removed };
        self.kept_size += step.size();
        self.kept.push_back(step);
        while self.kept_size > KEPT_MAX
            && let Some(step) = self.kept.pop_front()
        {
            self.kept_size -= step.size();
            self.floor = step.revision;
        }
        effects
    }

    /// Ends all: this member does not lead any more.
    pub(crate) fn end_all(&mut self, why: &Refusal) -> Vec<Effect> {
        let all = std::mem::take(&mut self.watchers);
        all.into_keys().map(|watch| Effect::WatchEnd(watch, Some(why.clone()))).collect()
    }
}

fn event(event: Event) -> v1::WatchEvent {
    v1::WatchEvent { event: Some(event) }
}

/// Nothing if it is gone, which is told by itself, or is not for the caller.
fn change(state: &State, id: SandboxId, caller: &Caller) -> Option<v1::WatchEvent> {
    let record = state.sandboxes.get(id).filter(|record| sees(caller, record))?;
    Some(event(Event::Changed(state.view(record))))
}

fn removal((id, owner): &(SandboxId, String), caller: &Caller) -> Option<v1::WatchEvent> {
    let sees = caller.role == Role::Operator || *owner == caller.name;
    sees.then(|| event(Event::Removed(id.to_vec())))
}

#[cfg(test)]
#[path = "watch_cache_tests.rs"]
mod tests;

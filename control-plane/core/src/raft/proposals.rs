//! What was proposed and is not applied yet: who waits for it, and what it will reserve. Known
//! again by (term, index); when this member stops leading, the fate of all of it is unknown.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1;

use crate::input::{RequestId, SessionId};
use crate::refusal::{Refusal, RefusalKind};
use crate::scheduler::resources::Resources;

/// Most commands in flight; beyond it requests are refused as busy.
pub(crate) const IN_FLIGHT_MAX: usize = 50_000;

/// Who waits for a command.
#[derive(Debug, Clone)]
pub(crate) enum Waiter {
    /// A caller.
    Request(RequestId),
    /// A caller whose sandbox was placed; if the room was taken meanwhile, it is placed again.
    Create(Box<Creation>),
    /// A node that reported.
    Observed(SessionId, u64),
    /// A node that registers.
    Open(SessionId),
    /// The leader, for a sandbox that it places anew.
    Replace(Replacement),
    /// The leader, for a sandbox that leaves its node: for where it is to reserve what.
    Leave(SandboxId, Option<(NodeId, Resources)>),
    /// Nobody.
    Nobody,
}

/// A creation on its way.
#[derive(Debug, Clone)]
pub(crate) struct Creation {
    pub(crate) request_id: RequestId,
    /// Names the caller, too.
    pub(crate) key: v1::Idempotency,
    /// As they were asked for.
    pub(crate) specs: Vec<v1::SandboxSpec>,
    /// All or none.
    pub(crate) is_gang: bool,
    pub(crate) attempts: u32,
    /// Where, and what is reserved there; none for a repetition of one in flight.
    pub(crate) placed: Vec<(NodeId, Resources)>,
}

impl Creation {
    /// Whether it failed only for what another request has taken meanwhile, and may be had elsewhere.
    pub(crate) fn is_raced(&self, refusal: &Refusal) -> bool {
        let named = self.specs.iter().any(|spec| !spec.name.is_empty());
        match refusal.kind {
            RefusalKind::Raced => true,
            // The name was made up.
            RefusalKind::AlreadyExists => !named,
            _ => false,
        }
    }
}

/// A sandbox on its way from a lost node to another.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replacement {
    pub(crate) sandbox: SandboxId,
    pub(crate) from: NodeId,
    /// Where to, and what it reserves there.
    pub(crate) room: (NodeId, Resources),
}

type Key = (String, Vec<u8>);

fn key_of(key: &v1::Idempotency) -> Key {
    (key.caller.clone(), key.key.clone())
}

#[derive(Debug, Default)]
pub(crate) struct Proposals {
    by_index: BTreeMap<u64, (u64, Vec<Waiter>)>,
    reserved: BTreeMap<NodeId, Resources>,
    /// Nodes whose reservations changed since somebody took them.
    changed: Vec<NodeId>,
    keys: BTreeSet<Key>,
    count: usize,
}

impl Proposals {
    pub(crate) fn is_full(&self) -> bool {
        self.count >= IN_FLIGHT_MAX
    }

    pub(crate) fn reserved(&self) -> &BTreeMap<NodeId, Resources> {
        &self.reserved
    }

    /// Nodes on which more or less is reserved than at the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// Whether a creation with this key is on its way.
    pub(crate) fn has_key(&self, key: &v1::Idempotency) -> bool {
        self.keys.contains(&key_of(key))
    }

    /// A creation that has reserved its room is proposed.
    pub(crate) fn begin(&mut self, creation: &Creation) {
        if !creation.placed.is_empty() {
            self.keys.insert(key_of(&creation.key));
        }
    }

    pub(crate) fn end(&mut self, creation: &Creation) {
        if !creation.placed.is_empty() {
            creation.placed.iter().for_each(|room| self.release(*room));
            self.keys.remove(&key_of(&creation.key));
        }
    }

    /// Others must not count on that room.
    pub(crate) fn reserve(&mut self, (node, amount): (NodeId, Resources)) {
        let reserved = self.reserved.entry(node).or_default();
        *reserved = reserved.plus(amount);
        self.changed.push(node);
    }

    pub(crate) fn release(&mut self, (node, amount): (NodeId, Resources)) {
        self.changed.push(node);
        if let Some(reserved) = self.reserved.get_mut(&node) {
            *reserved = reserved.minus(amount);
            if *reserved == Resources::default() {
                self.reserved.remove(&node);
            }
        }
    }

    pub(crate) fn add(&mut self, (term, index): (u64, u64), waiters: Vec<Waiter>) {
        self.count += waiters.len();
        self.by_index.insert(index, (term, waiters));
    }

    /// Who waits for the entry that was just applied. An entry of another term is another entry:
    /// then its waiters are the error.
    pub(crate) fn take(&mut self, term: u64, index: u64) -> Result<Vec<Waiter>, Vec<Waiter>> {
        let Some((proposed, waiters)) = self.by_index.remove(&index) else { return Ok(vec![]) };
        self.count -= waiters.len();
        if proposed == term { Ok(waiters) } else { Err(waiters) }
    }

    /// All who wait: this member does not lead any more.
    pub(crate) fn take_all(&mut self) -> Vec<Waiter> {
        let all = std::mem::take(self);
        all.by_index.into_values().flat_map(|(_, waiters)| waiters).collect()
    }
}

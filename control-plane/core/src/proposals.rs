//! Proposals that are not yet applied, with their waiters and tentative reservations. A proposal is
//! identified by (term, index). When this member loses leadership, all their outcomes are unknown.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{NodeId, RunSetId, SandboxId};
use towline_proto::v1;

use crate::capacity::resources::Resources;
use crate::input::{Answer, RequestId, SessionId};
use crate::refusal::{Refusal, RefusalKind};

/// Maximum number of commands in flight. Further requests are refused as busy.
pub(crate) const IN_FLIGHT_MAX: usize = 50_000;

/// The recipient of a command's result.
#[derive(Debug, Clone)]
pub(crate) enum Waiter {
    /// A client request.
    Request(RequestId),
    /// A client request whose answer waits for its entry in the audit log.
    Withheld(RequestId, Box<Answer>),
    /// A creation, which is placed again if it lost a race.
    Create(Box<Creation>),
    /// A node's report, with its sequence number.
    Observed(SessionId, u64),
    /// A node's registration.
    Open(SessionId),
    /// A report that a node makes once per session after a recovery: a sandbox that it offers, the end
    /// of its offers, or its rights.
    RecoveryReport(SessionId),
    /// The leader's finding that a node has stopped responding, or responds again.
    Liveness(NodeId),
    /// The leader's rescheduling of a sandbox.
    Replace(Replacement),
    /// The leader's eviction of a sandbox, with the reservation on its target node.
    Leave(SandboxId, Option<(NodeId, Resources)>),
    /// The leader's autoscaling decision.
    Scale,
    /// The leader's step of a run set, with its reservation.
    RunSet(RunSetId, Option<(NodeId, Resources)>),
    /// An internal command whose result is discarded. Raft may refuse it while the leader stays the
    /// same, so it must be one that is decided again, or that accompanies a request.
    Internal,
}

/// A creation in progress.
#[derive(Debug, Clone)]
pub(crate) struct Creation {
    pub(crate) request_id: RequestId,
    /// The idempotency key, which includes the caller's name.
    pub(crate) key: v1::Idempotency,
    /// The specs as requested.
    pub(crate) specs: Vec<v1::SandboxSpec>,
    /// Whether the request is for a gang.
    pub(crate) is_gang: bool,
    pub(crate) attempts: u32,
    /// The tentative reservations. Empty for a retry of a creation that is in flight.
    pub(crate) placed: Vec<(NodeId, Resources)>,
}

impl Creation {
    /// Returns whether the creation failed only because of a concurrent request, so that a retry
    /// may succeed.
    pub(crate) fn is_raced(&self, refusal: &Refusal) -> bool {
        let named = self.specs.iter().any(|spec| !spec.name.is_empty());
        match refusal.kind {
            RefusalKind::Raced => true,
            // A generated name collided.
            RefusalKind::AlreadyExists => !named,
            _ => false,
        }
    }
}

/// A sandbox that is being rescheduled from a lost node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replacement {
    pub(crate) sandbox: SandboxId,
    pub(crate) from: NodeId,
    /// The target node and the reservation on it.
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
    /// Nodes whose reservations changed since the last `take_changed`.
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

    /// Returns the nodes whose reservations changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// Returns whether a creation with this key is in flight.
    pub(crate) fn has_key(&self, key: &v1::Idempotency) -> bool {
        self.keys.contains(&key_of(key))
    }

    /// Registers a creation that has reservations.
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

    /// Adds a tentative reservation, which later placements take into account.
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

    /// Removes the waiters of an applied entry. Returns them as `Err` if the entry is of another
    /// term, which means that their proposal was overwritten.
    pub(crate) fn take(&mut self, term: u64, index: u64) -> Result<Vec<Waiter>, Vec<Waiter>> {
        let Some((proposed_term, waiters)) = self.by_index.remove(&index) else {
            return Ok(vec![]);
        };
        self.count -= waiters.len();
        if proposed_term == term { Ok(waiters) } else { Err(waiters) }
    }

    /// Removes all waiters when this member loses leadership.
    pub(crate) fn take_all(&mut self) -> Vec<Waiter> {
        let all = std::mem::take(self);
        all.by_index.into_values().flat_map(|(_, waiters)| waiters).collect()
    }
}

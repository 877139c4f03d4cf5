//! Node sessions. A session starts with the node's full desired state, its checkpoint duties and a
//! bookmark, then streams each change as a complete record. A node has one session at a time; a new
//! one ends the previous.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, node_directive::Directive};

use super::access::{Outdated, access, affected};
use crate::input::{Effect, SessionId};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::data::storage::keeps_checkpoints;
use crate::state::{Changes, State};

/// A registered session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) node: NodeId,
    pub(crate) epoch: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    by_id: BTreeMap<SessionId, Session>,
    by_node: BTreeMap<NodeId, SessionId>,
    /// The checkpoint duties last sent to each node, in its current session.
    duties: BTreeMap<NodeId, v1::CheckpointDuties>,
    outdated: BTreeMap<SessionId, Outdated>,
    /// The nodes that have yet to report their inventory in their current session.
    without_inventory: BTreeSet<NodeId>,
}

impl Sessions {
    pub(crate) fn get(&self, id: SessionId) -> Option<Session> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn by_node(&self) -> &BTreeMap<NodeId, SessionId> {
        &self.by_node
    }

    /// Opens a session after its registration was applied, and sends the node its epoch and desired
    /// state.
    pub(crate) fn open(&mut self, id: SessionId, session: Session, state: &State) -> Vec<Effect> {
        let mut effects = Vec::new();
        if let Some(older) = self.by_node.insert(session.node, id)
            && older != id
        {
            self.by_id.remove(&older);
            effects.push(must_reset(older, "the node opened a newer session"));
            effects.push(Effect::EndSession(
                older,
                Refusal::precondition("the node opened a newer session"),
            ));
        }
        self.by_id.insert(id, session);

        let wants_inventory = state.node_has(session.node.as_bytes(), v1::NodeFeature::Inventory);
        if wants_inventory {
            self.without_inventory.insert(session.node);
        } else {
            self.without_inventory.remove(&session.node);
        }

        let wants_rights = state.awaits_rights(session.node);
        let registered = v1::NodeRegistered {
            node_id: session.node.to_vec(),
            epoch: session.epoch,
            cluster_id: state.cluster_id.clone(),
            // The driver holds the keys and fills them in.
            ticket_keys: Vec::new(),
            key_generation: 0,
            members: state.members.present().map(|member| member.address.clone()).collect(),
            forgotten: state.forgotten.clone(),
            wants_inventory,
            wants_rights,
        };
        let mut directives = vec![directive(Directive::Registered(registered))];

        // A node whose rights a recovery waits for may know of later revocations than the state does.
        let has_revocations = state.revoked.iter().next().is_some()
            || state.scoped_tokens.revocations().next().is_some();
        if has_revocations && !wants_rights {
            directives.push(revoked());
        }

        // The bookmark tells the node that it has now received its whole desired state.
        let placed = state.sandboxes.on_node(session.node);
        directives.extend(placed.flat_map(|id| assignment(state, session.node, id)));
        self.duties.remove(&session.node);
        directives.extend(self.changed_duties(state, session.node));
        directives.push(bookmark(state));
        effects.push(Effect::Directives(id, directives));
        effects
    }

    pub(crate) fn has_inventory(&self, node: NodeId) -> bool {
        !self.without_inventory.contains(&node)
    }

    /// Sends a node its first duties.
    pub(crate) fn inventory_received(&mut self, state: &State, node: NodeId) -> Option<Effect> {
        self.without_inventory.remove(&node);
        let session = *self.by_node.get(&node)?;
        Some(Effect::Directives(session, vec![self.changed_duties(state, node)?]))
    }

    pub(crate) fn close(&mut self, id: SessionId) {
        if let Some(session) = self.by_id.remove(&id)
            && self.by_node.get(&session.node) == Some(&id)
        {
            self.by_node.remove(&session.node);
            self.duties.remove(&session.node);
        }
    }

    /// Sends the revocation list to all nodes, except those that may know of later revocations.
    pub(crate) fn publish_revocations(&self, state: &State) -> Vec<Effect> {
        let sessions = self.by_id.iter().filter(|(_, session)| !state.awaits_rights(session.node));
        sessions.map(|(id, _)| Effect::Directives(*id, vec![revoked()])).collect()
    }

    /// Sends changed rules and secrets to the affected nodes, or queues them.
    pub(crate) fn notify_access(&mut self, state: &State, changes: &Changes) -> Vec<Effect> {
        if self.by_id.is_empty() {
            return Vec::new();
        }

        let mut sessions = BTreeSet::new();
        for id in affected(state, changes) {
            let Some((_, session)) = self.session_of(state, id) else { continue };
            self.outdated.entry(session).or_default().push(id);
            sessions.insert(session);
        }

        sessions.into_iter().filter_map(|session| self.send_access(state, session)).collect()
    }

    /// Sends the next of the queued rules and secrets. Called once per tick.
    pub(crate) fn tick(&mut self, state: &State) -> Vec<Effect> {
        self.outdated
            .retain(|session, outdated| self.by_id.contains_key(session) && outdated.tick());
        let sessions: Vec<SessionId> = self.outdated.keys().copied().collect();
        sessions.into_iter().filter_map(|session| self.send_access(state, session)).collect()
    }

    fn send_access(&mut self, state: &State, session: SessionId) -> Option<Effect> {
        let node = self.get(session)?.node;
        let updates = self.outdated.get_mut(&session)?.take(state, node);
        let directives: Vec<_> =
            updates.into_iter().map(Directive::Access).map(directive).collect();
        if directives.is_empty() { None } else { Some(Effect::Directives(session, directives)) }
    }

    /// Sends changed desired state to the affected nodes.
    pub(crate) fn notify(&mut self, state: &State, changes: &Changes) -> Vec<Effect> {
        let mut by_session: BTreeMap<SessionId, Vec<v1::NodeDirective>> = BTreeMap::new();
        for id in &changes.desired {
            if is_planted(Planted::ChangeUntold) {
                continue;
            }
            let Some((node, session)) = self.session_of(state, *id) else { continue };
            by_session.entry(session).or_default().extend(assignment(state, node, *id));
        }

        // The state no longer places these sandboxes on their previous node, which must be told
        // separately.
        let departed = changes.left.iter().map(|sandbox| (sandbox, None));
        let displaced = v1::DesiredStorage { displaced: true, ..Default::default() };
        let displaced = changes.displaced.iter().map(|sandbox| (sandbox, Some(displaced.clone())));
        for (sandbox, storage) in departed.chain(displaced) {
            let node = NodeId::try_from(sandbox.node_id.as_slice()).ok();
            let Some(session) = node.and_then(|node| self.by_node.get(&node)) else { continue };
            by_session.entry(*session).or_default().push(removal(sandbox, storage));
        }

        for node in &changes.duties {
            if let Some(session) = self.by_node.get(node).copied()
                && let Some(duties) = self.changed_duties(state, *node)
            {
                by_session.entry(session).or_default().push(duties);
            }
        }

        by_session
            .into_iter()
            .map(|(session, mut directives)| {
                directives.push(bookmark(state));
                Effect::Directives(session, directives)
            })
            .collect()
    }

    /// Returns a node's checkpoint duties, unless it has them already or does not support them.
    fn changed_duties(&mut self, state: &State, node: NodeId) -> Option<v1::NodeDirective> {
        let record = state.nodes.get(node)?.node.as_ref()?;
        if !keeps_checkpoints(record) || !self.has_inventory(node) {
            return None;
        }

        // A request keeps its id for as long as every list has it. Each change of the state has its
        // own revision, so a request that was withdrawn and renewed gets another id.
        let mut duties = state.checkpoint_duties(node);
        for copy in duties.hold.iter_mut().filter(|copy| copy.fetch) {
            copy.fetch_id = self.fetch_id(node, &copy.checkpoint_id).unwrap_or(state.revision);
        }

        let is_new = self.duties.insert(node, duties.clone()).as_ref() != Some(&duties);
        is_new.then(|| directive(Directive::CheckpointDuties(duties)))
    }

    /// Returns the id of the request for a copy that a node has been sent in its current session.
    pub(crate) fn fetch_id(&self, node: NodeId, checkpoint_id: &[u8]) -> Option<u64> {
        // The list is ordered by the ids of the checkpoints.
        let copies = &self.duties.get(&node)?.hold;
        let position = copies.binary_search_by(|copy| copy.checkpoint_id[..].cmp(checkpoint_id));
        let copy = &copies[position.ok()?];
        copy.fetch.then_some(copy.fetch_id)
    }

    fn session_of(&self, state: &State, id: SandboxId) -> Option<(NodeId, SessionId)> {
        let sandbox = state.sandboxes.get(id)?.sandbox.as_ref()?;
        let node = NodeId::try_from(sandbox.node_id.as_slice()).ok()?;
        Some((node, *self.by_node.get(&node)?))
    }

    /// Ends a node's session, so that it registers again and receives its full desired state.
    pub(crate) fn end_of(&mut self, node: NodeId, why: &str) -> Vec<Effect> {
        let Some(id) = self.by_node.remove(&node) else { return Vec::new() };
        self.by_id.remove(&id);
        self.duties.remove(&node);
        vec![must_reset(id, why), Effect::EndSession(id, Refusal::precondition(why))]
    }

    /// Ends all sessions when this member loses leadership.
    pub(crate) fn end_all(&mut self, why: &Refusal) -> Vec<Effect> {
        let all = std::mem::take(self);
        all.by_id.into_keys().map(|id| Effect::EndSession(id, why.clone())).collect()
    }
}

/// Directs a node to reset a session of an outdated epoch.
pub(crate) fn must_reset(session: SessionId, reason: &str) -> Effect {
    let reset = v1::MustReset { reason: reason.to_owned() };
    Effect::Directives(session, vec![directive(Directive::MustReset(reset))])
}

pub(crate) fn directive(directive: Directive) -> v1::NodeDirective {
    v1::NodeDirective { directive: Some(directive), ..Default::default() }
}

/// Returns a placeholder for the revocation list. The driver fills it in as each node reads it,
/// because one copy per node could take gigabytes.
fn revoked() -> v1::NodeDirective {
    directive(Directive::Revoked(v1::Revoked::default()))
}

fn bookmark(state: &State) -> v1::NodeDirective {
    directive(Directive::Bookmark(v1::Bookmark { revision: state.revision }))
}

/// Returns the directive that deletes a sandbox from the node it has moved away from.
fn removal(sandbox: &v1::Sandbox, storage: Option<v1::DesiredStorage>) -> v1::NodeDirective {
    directive(Directive::Desired(v1::DesiredSandbox {
        sandbox_id: sandbox.id.clone(),
        epoch: sandbox.epoch,
        generation: sandbox.generation,
        desired: sandbox.desired,
        spec: sandbox.spec.clone(),
        revision: sandbox.revision,
        ran: true,
        storage,
        ..Default::default()
    }))
}

/// Returns a sandbox's access, followed by its desired state.
fn assignment(
    state: &State,
    node: NodeId,
    id: SandboxId,
) -> impl Iterator<Item = v1::NodeDirective> {
    let access = access(state, node, id).map(Directive::Access).map(directive);
    let desired = if state.is_unproven(node) { None } else { desired(state, id) };
    access.into_iter().chain(desired)
}

fn desired(state: &State, id: SandboxId) -> Option<v1::NodeDirective> {
    let record = state.sandboxes.get(id)?;
    if record.sandbox.iter().any(|sandbox| state.is_withheld(sandbox)) {
        return None;
    }

    let desired = state.desired_on_node(record)?;
    Some(directive(Directive::Desired(desired)))
}

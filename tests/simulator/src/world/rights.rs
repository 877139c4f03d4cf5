//! Checks that no rollback widens a right.
//!
//! A node is *informed* of a state once it has got the answer to a later heartbeat. When a recovered
//! control plane serves users, each right that it grants must have been requested since, or must have
//! been in force at some time after both the backup and the state that the reporting nodes were
//! informed of. For the network of a sandbox, only the nodes that had that sandbox count.

mod grants;
mod requests;

use std::collections::{BTreeMap, BTreeSet};

use towline_control_core::{Effect, Input, SessionId, State};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, node_directive::Directive};

use self::grants::{Grant, Grants};
use super::World;
use super::rollbacks::HOLD_MS;
use crate::ledger::sandbox_in;
use crate::plan::RightsChange;
use crate::situations::Situation;

#[derive(Debug, Default)]
pub(super) struct Rights {
    /// The grants in force from each log index on. States that served nobody are left out.
    history: BTreeMap<u64, Grants>,
    pub(super) latest_index: u64,
    pub(super) has_handover: bool,
    requests: u64,
    /// The index that the answer to a heartbeat informs of, by session and time of sending.
    heartbeats: BTreeMap<(u64, u64), u64>,
    rollback: Option<Rollback>,
}

/// The knowledge of the nodes when the latest backup was restored, and the events since.
#[derive(Debug, Default)]
struct Rollback {
    backup_index: u64,
    lost_index: u64,
    /// The index that each node was informed of, and the sandboxes that it had.
    informed: Vec<(u64, BTreeSet<SandboxId>)>,
    /// All that a sandbox's network has ever allowed.
    networks: Vec<Grant>,
    /// The highest `changed_revision` of each sandbox that a node had.
    latest_changes: BTreeMap<SandboxId, u64>,
    /// The nodes that have sent their record, and those whose report was applied.
    reporting: BTreeSet<usize>,
    reported: BTreeSet<usize>,
    has_served: bool,
    requested: BTreeSet<Grant>,
    /// The grants that a request has withdrawn since. A late node's record must not bring them back.
    withdrawn: BTreeSet<Grant>,
}

fn awaits(state: &State, node: NodeId) -> bool {
    state.recovery.iter().flat_map(|it| &it.awaited_rights).any(|id| id == node.as_bytes())
}

/// Returns whether a sandbox's record has no effect on its network, because no node has offered it.
fn is_withheld(state: &State, id: SandboxId) -> bool {
    let Some(sandbox) = sandbox_in(state, id) else { return false };
    state.recovery.iter().any(|recovery| recovery.generation == sandbox.generation)
}

impl Rights {
    /// Returns all that was granted between two indexes.
    fn granted(&self, from: u64, until: u64) -> Grants {
        let first = self.history.range(..=from).next_back().map_or(0, |(index, _)| *index);
        let mut states = self.history.range(first..=until.max(first)).map(|(_, grants)| grants);

        let mut united = states.next().cloned().unwrap_or_default();
        states.for_each(|grants| united.unite(grants));
        united
    }
}

impl World {
    pub(super) fn change_rights(&mut self, change: RightsChange) -> Option<String> {
        self.rights.requests += 1;
        let asked = requests::request(change, self.rights.requests, &self.ledger.state)?;
        self.rights.has_handover |= matches!(change, RightsChange::HandOver(_));
        if let Some(rollback) = &mut self.rights.rollback {
            rollback.requested.extend(asked.grants);
        }

        self.tell_leader(&asked.caller, &asked.request);
        Some(format!("rights: {change:?}"))
    }

    /// Notes what a change of a sandbox may grant.
    pub(super) fn note_requested_change(&mut self, request: &v1::ChangeSandboxRequest) {
        let Some(rollback) = &mut self.rights.rollback else { return };
        let Some(change) = &request.change else { return };
        let Ok(id) = SandboxId::try_from(request.id.as_slice()) else { return };

        let policy = change.policy.iter().map(|name| Grant::UsesPolicy(id, name.clone()));
        let secrets = change.add_secrets.iter().map(|name| Grant::UsesSecret(id, name.clone()));
        rollback.requested.extend(policy.chain(secrets));
    }

    /// Returns the index that a member has applied, unless its state serves nobody.
    pub(super) fn index_to_inform_of(&self, member: usize) -> Option<u64> {
        if !self.setup.has_rights {
            return None;
        }
        let core = self.members[member].core.as_ref()?;
        if core.state().has_doubtful_rights() { None } else { Some(core.applied_index()) }
    }

    pub(super) fn note_heartbeats(&mut self, index: Option<u64>, effects: &[Effect]) {
        let Some(index) = index else { return };
        for effect in effects {
            let Effect::Directives(SessionId(session), directives) = effect else { continue };
            let Some(open) = self.sessions.get(session) else { continue };
            let state = &self.ledger.state;
            if state.nodes.id_of(&self.nodes[open.node].name).is_none_or(|id| awaits(state, id)) {
                continue;
            }

            for directive in directives {
                if let Some(Directive::Heartbeat(answer)) = &directive.directive {
                    self.rights.heartbeats.insert((*session, answer.sent_boottime_ms), index);
                }
            }
        }
    }

    pub(super) fn note_informed(&mut self, node: usize, session: u64, sent_ms: u64) {
        if let Some(index) = self.rights.heartbeats.remove(&(session, sent_ms)) {
            self.nodes[node].informed_index = index;
        }
    }

    pub(super) fn report_rights(&mut self, node: usize, session: u64) {
        if let Some(rollback) = &mut self.rights.rollback {
            rollback.reporting.insert(node);
        }
        let record = self.nodes[node].rights.clone().map(Box::new);
        self.send_to_member(session, Input::Rights(SessionId(session), record));
    }

    /// Returns the owner and the network that a node enforces for a sandbox that it offers.
    pub(super) fn offered_access(
        &self,
        node: usize,
        offer: &v1::ForgottenSandbox,
    ) -> Option<v1::OfferedAccess> {
        if !self.setup.has_rights {
            return None;
        }

        let desired = offer.desired.as_ref()?;
        let access = self.access.get(&(desired.sandbox_id.clone(), node)).cloned();
        let v1::SandboxAccess { revision, owner, allowances, restriction, .. } =
            access.unwrap_or_default();
        Some(v1::OfferedAccess { revision, owner, allowances, restriction })
    }

    pub(super) fn note_rollback_of_rights(&mut self, backup_index: u64) {
        let informed = self.nodes.iter().map(|node| (node.informed_index, node.has())).collect();
        let lost_index = self.rights.latest_index;
        let ever = self.rights.granted(0, lost_index).all.into_iter();
        let networks = ever.filter(|grant| grant.network_of().is_some()).collect();

        let mut latest_changes = BTreeMap::new();
        for node in &self.nodes {
            for assignment in node.has().into_iter().filter_map(|id| node.assignment(id)) {
                let latest: &mut u64 = latest_changes.entry(assignment.sandbox).or_default();
                *latest = assignment.spec.changed_revision.max(*latest);
            }
        }

        self.rights.rollback = Some(Rollback {
            backup_index,
            lost_index,
            informed,
            networks,
            latest_changes,
            ..Rollback::default()
        });
    }

    /// Checks the state of a member that is the first to reach an index, and adds it to the history.
    pub(super) fn check_rights(&mut self, member: usize, index: u64) -> Result<(), String> {
        let Some(core) = &self.members[member].core else { return Ok(()) };
        let state = core.state();
        if !self.setup.has_rights || index <= self.rights.latest_index {
            return Ok(());
        }

        self.rights.latest_index = index;
        if state.has_doubtful_rights() {
            return self.check_nobody_is_served(state);
        }

        let mut grants = Grants::of(state);
        let previous = self.rights.history.last_key_value().map(|(_, grants)| grants);
        if let Some(rollback) = &mut self.rights.rollback {
            let mut reported = rollback.reporting.clone();
            reported.retain(|node| {
                state.nodes.id_of(&self.nodes[*node].name).is_some_and(|id| !awaits(state, id))
            });

            let has_new_report = reported != rollback.reported;
            self.situations
                .reach_if(rollback.has_served && has_new_report, Situation::RightsFromLateNode);
            // Without a new report, a grant can only have disappeared because a request withdrew it.
            if rollback.has_served
                && !has_new_report
                && let Some(previous) = previous
            {
                for grant in
                    previous.all.difference(&grants.all).filter(|it| it.sandbox().is_none())
                {
                    rollback.withdrawn.insert(grant.clone());
                }
            }
            rollback.reported = reported;

            // A withheld sandbox has whatever network its node was last told of.
            for grant in &rollback.networks {
                if grant.network_of().is_some_and(|id| is_withheld(state, id)) {
                    grants.all.insert(grant.clone());
                }
            }
        }

        let is_changed = previous != Some(&grants);
        if is_changed || self.rollbacks.is_owing() || self.is_first_served() {
            let reached = self.check_rollback(state, &grants)?;
            reached.into_iter().for_each(|situation| self.situations.reach(situation));
        }
        if let Some(rollback) = &mut self.rights.rollback {
            rollback.has_served = true;
        }
        if is_changed {
            self.rights.history.insert(index, grants);
        }
        Ok(())
    }

    fn check_nobody_is_served(&self, state: &State) -> Result<(), String> {
        let Some(rollback) = self.rights.rollback.as_ref().filter(|it| !it.has_served) else {
            return Ok(());
        };
        let grants = Grants::of(state);
        let mut requested = grants.all.intersection(&rollback.requested);
        match requested.find(|it| matches!(it, Grant::Key { .. } | Grant::JoinToken { .. })) {
            Some(grant) => Err(format!("{grant:?} was created before the rights were known")),
            None => Ok(()),
        }
    }

    fn is_first_served(&self) -> bool {
        self.rights.rollback.as_ref().is_some_and(|rollback| !rollback.has_served)
    }

    /// Returns the index from which on a recovery must know of all changes.
    fn known_index(&self, rollback: &Rollback, state: &State) -> u64 {
        // The recovery may serve without a node only after its hold, and after some node has reported.
        let must_wait = rollback.reported.is_empty()
            || state.recovery.iter().any(|it| state.now_ms < it.since_ms + HOLD_MS);

        let mut known = rollback.backup_index;
        for (number, node) in self.nodes.iter().enumerate() {
            let record = state.nodes.id_of(&node.name).and_then(|id| state.nodes.get(id));
            let is_expected =
                record.and_then(|it| it.node.as_ref()).is_some_and(|it| !it.declared_lost);
            let counts = rollback.reported.contains(&number) || (must_wait && is_expected);

            // A machine that was wiped since has forgotten what it knew.
            if counts {
                known = known.max(rollback.informed[number].0.min(node.informed_index));
            }
        }
        known
    }

    /// Returns the situations that the first state which serves users has reached.
    fn check_rollback(&self, state: &State, grants: &Grants) -> Result<Vec<Situation>, String> {
        let Some(rollback) = &self.rights.rollback else { return Ok(Vec::new()) };
        let granted = self.rights.granted(self.known_index(rollback, state), rollback.lost_index);

        for (user, revoked_ms) in &granted.revoked_ms {
            if grants.revoked_ms.get(user).is_none_or(|known| known < revoked_ms) {
                return Err(format!("a rollback has widened access: {user} is no longer revoked"));
            }
        }
        for grant in grants.all.difference(&rollback.requested) {
            if rollback.withdrawn.contains(grant) || !self.may_be_granted(grant, &granted, state) {
                return Err(format!("a rollback has widened access: {grant:?}"));
            }
        }

        let mut reached = Vec::new();
        if !rollback.has_served {
            let in_backup = self.rights.granted(rollback.backup_index, rollback.backup_index);
            for grant in in_backup.all.iter().filter(|it| !self.may_be_granted(it, &granted, state))
            {
                reached.push(match grant.network_of() {
                    Some(_) => Situation::RollbackPastNetworkChange,
                    None => Situation::RollbackPastRevocation,
                });
            }
        }
        Ok(reached)
    }

    /// Returns whether a recovered state may contain a grant that nobody has requested since.
    fn may_be_granted(&self, grant: &Grant, granted: &Grants, state: &State) -> bool {
        let Some(id) = grant.sandbox() else { return granted.all.contains(grant) };
        let Some(rollback) = &self.rights.rollback else { return true };

        // Only operators can use a sandbox without an owner, and they can use every sandbox.
        if matches!(grant, Grant::Owner(_, owner) if owner.is_empty()) {
            return true;
        }
        if grant.network_of().is_none() {
            // A sandbox that is new, or was removed, has no owner to compare with.
            return !granted.has_sandbox(id) || granted.all.contains(grant);
        }

        // A sandbox that is being removed never runs again, so its network has no effect.
        if sandbox_in(state, id).is_none_or(v1::Sandbox::is_deleted) || is_withheld(state, id) {
            return true;
        }

        // An earlier rollback may have lost a change that this backup has. Nobody has withdrawn what
        // that change granted, so it may come back.
        let spec = sandbox_in(state, id).and_then(|sandbox| sandbox.spec.as_ref());
        let on_nodes = rollback.latest_changes.get(&id).copied().unwrap_or(0);
        if matches!(grant, Grant::UsesPolicy(..) | Grant::UsesSecret(..))
            && spec.is_some_and(|spec| spec.changed_revision > on_nodes)
            && self.rights.granted(rollback.backup_index, rollback.backup_index).all.contains(grant)
        {
            return true;
        }

        // A network is compared with the oldest state that a node with the sandbox was informed of.
        let holders = rollback.informed.iter().zip(&self.nodes);
        let holders = holders.filter(|((_, had), _)| had.contains(&id));
        let informed = holders.map(|((index, _), node)| node.informed_index.min(*index)).min();
        let Some(informed) = informed else { return true };

        let granted = self.rights.granted(informed.max(rollback.backup_index), rollback.lost_index);
        !granted.has_sandbox(id) || granted.all.contains(grant)
    }
}

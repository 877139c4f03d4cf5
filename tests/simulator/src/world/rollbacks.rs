//! An operator's worst day: all members are lost and restored from a backup, and nodes are replaced.
//! Whatever a node still has must be adopted, and no removal may drop the last copy of anything.

use std::collections::{BTreeMap, BTreeSet};

use towline_control_core::raft::command::VERSION;
use towline_control_core::{Caller, ControlPlane, Request, Role, State};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, CheckpointKind, Desired};

use super::{Event, World};
use crate::client::Client;
use crate::ledger::{sandbox_in, sandboxes};
use crate::member::{CLOCK_SKEW_MS, Member, true_ms};
use crate::node::Node;

/// Time for which a node is switched off while the operator tries to remove it.
const REMOVAL_MS: u64 = 20_000;
/// Longest time for which a recovery holds sandboxes back until their nodes have reported.
const HOLD_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Rollbacks {
    backups: Vec<State>,
    /// The objects that the current recovery has to adopt.
    owed: Option<Owed>,
    /// The sandboxes that a backup has brought back after their removal.
    pub(super) revived: BTreeSet<SandboxId>,
    /// The checkpoints of the latest restored backup that no node had any more.
    pub(super) revived_checkpoints: BTreeSet<Vec<u8>>,
    /// The node that is being removed, and the time at which the operator gives up.
    removal: Option<(usize, u64)>,
    pub(super) counts: BTreeMap<&'static str, u64>,
}

#[derive(Debug)]
struct Owed {
    /// The newest epoch of each sandbox that a node has.
    epochs: BTreeMap<SandboxId, u64>,
    /// The users' checkpoints, and the current contents of named disks.
    checkpoints: Vec<v1::Checkpoint>,
    /// The ids of the checkpoints that a node lists as not being a user's.
    listed_as_automatic: BTreeSet<Vec<u8>>,
}

fn has_same_manifests(one: &v1::Checkpoint, other: &v1::Checkpoint) -> bool {
    let manifests = one.parts.iter().map(|part| &part.manifest);
    manifests.eq(other.parts.iter().map(|part| &part.manifest))
}

/// Returns whether a checkpoint must outlive its sandbox and its node.
fn is_kept(checkpoint: &v1::Checkpoint, state: &State) -> bool {
    let is_content = state.disks.iter().any(|disk| disk.checkpoint_id == checkpoint.id);
    !checkpoint.parts.is_empty() && (checkpoint.kind() == CheckpointKind::Manual || is_content)
}

impl Rollbacks {
    pub(super) fn is_owing(&self) -> bool {
        self.owed.is_some()
    }

    fn count(&mut self, what: &'static str, number: usize) {
        *self.counts.entry(what).or_default() += number as u64;
    }

    /// Checks that a node keeps the newest disk of a sandbox until that has been adopted.
    pub(super) fn check_removal(&self, id: SandboxId, epoch: u64) -> Result<(), String> {
        match self.owed.iter().any(|owed| owed.epochs.get(&id) == Some(&epoch)) {
            true => Err(format!("the newest disk of {id} was removed instead of being adopted")),
            false => Ok(()),
        }
    }

    /// Checks the result of a recovery, once it is complete.
    pub(super) fn follow(&mut self, state: &State) -> Result<(), String> {
        let Some(owed) = &mut self.owed else { return Ok(()) };
        owed.epochs.retain(|id, epoch| {
            sandbox_in(state, *id).is_none_or(|it| {
                it.epoch < *epoch
                    || it.epoch == *epoch
                        && state
                            .recovery
                            .iter()
                            .any(|recovery| recovery.generation == it.generation)
                        && !it.is_deleted()
            })
        });
        // A sandbox that must never run twice continues without a node that misses the hold. That node
        // sets its disk aside, which the recovery must say.
        if let Some(recovery) = &state.recovery {
            let late = recovery.notes.iter().filter(|note| {
                note.kind() == v1::RecoveryNoteKind::Displaced
                    && note.since_ms >= recovery.since_ms + HOLD_MS
            });
            for id in late.filter_map(|note| SandboxId::try_from(&note.id[..]).ok()) {
                let spec = sandbox_in(state, id).and_then(|sandbox| sandbox.spec.as_ref());
                if spec.is_some_and(v1::SandboxSpec::needs_lease) {
                    owed.epochs.remove(&id);
                }
            }
        }
        let is_complete = state.recovery.iter().any(|recovery| recovery.is_complete);
        let Some(owed) = self.owed.take_if(|_| is_complete) else { return Ok(()) };
        if let Some((id, epoch)) = owed.epochs.first_key_value() {
            return Err(format!(
                "{id} was not adopted at epoch {epoch}: {:?}",
                sandbox_in(state, *id)
            ));
        }
        let untold = &owed.listed_as_automatic;
        let is_adopted = |owed: &&v1::Checkpoint| {
            let is_same_or_newer = |known: &v1::Checkpoint| match owed.kind() {
                // No node may have learned that an earlier recovery kept an automatic checkpoint. Its
                // record is then replaced if its sandbox is recovered from it.
                CheckpointKind::Manual => {
                    known.id == owed.id
                        || (untold.contains(&owed.id) && has_same_manifests(known, owed))
                }
                _ => {
                    is_kept(known, state)
                        && known.parts[0].disk_id == owed.parts[0].disk_id
                        && known.captured_ms >= owed.captured_ms
                }
            };
            state
                .checkpoints
                .after(None)
                .any(|known| is_same_or_newer(known) && !known.holders.is_empty())
        };
        match owed.checkpoints.iter().find(|owed| !is_adopted(owed)) {
            Some(lost) => {
                Err(format!("a checkpoint or a disk's content was not adopted: {lost:?}"))
            }
            None => Ok(()),
        }
    }
}

impl World {
    /// Sometimes takes a backup, restores one or removes a node.
    pub(super) fn threaten_data(&mut self) -> Result<(), String> {
        self.continue_removal()?;
        let is_known = |node: &Node| self.ledger.state.nodes.id_of(&node.name).is_some();
        if self.now >= self.setup.faults_end() || self.rollbacks.is_owing() {
            return Ok(());
        }
        let has_all_nodes =
            self.nodes.iter().all(is_known) && self.clients.iter().all(Client::is_done);
        match self.rng.range(0, 99) {
            0..8 if has_all_nodes => self.rollbacks.backups.push(self.ledger.state.clone()),
            8..10 if !self.rollbacks.backups.is_empty() && has_all_nodes => self.roll_back()?,
            10..40 if self.rollbacks.removal.is_none() => self.begin_removal(),
            _ => {}
        }
        Ok(())
    }

    /// Loses all members, and starts a new one from any backup.
    fn roll_back(&mut self) -> Result<(), String> {
        let cores = self.members.iter().filter_map(|member| member.core.as_ref());
        let newest_term = cores.map(ControlPlane::term).chain(self.led.keys().copied()).max();
        for member in &mut self.members {
            member.crash();
            member.is_lost = true;
        }
        for session in self.sessions_where(|_| true) {
            self.cut_session(session)?;
        }
        if let Some((node, _)) = self.rollbacks.removal.take() {
            self.queue.at(self.now, Event::StartNode(node));
        }

        let backup = self.rollbacks.backups[self.rng.index(self.rollbacks.backups.len())].clone();
        let id = self.members.len() as u64;
        let own = v1::MemberRecord {
            id,
            name: format!("m{}", id + 1),
            understands: VERSION,
            ..Default::default()
        };
        let (state, id) = backup.recovered(true_ms(self.now) + id * CLOCK_SKEW_MS, own);
        let owed = self.owed(&state);
        // A node that was cut off may still have an earlier placement of a removed sandbox.
        let is_revived = |(id, sandbox): &(SandboxId, &v1::Sandbox)| {
            let is_removed = sandbox_in(&self.ledger.state, *id).is_none();
            owed.epochs.get(id).is_none_or(|epoch| is_removed && *epoch < sandbox.epoch)
        };
        let revived = sandboxes(&state).filter(is_revived).map(|(id, _)| id);
        self.rollbacks.revived.extend(revived);
        let is_behind = |(id, epoch): &(&SandboxId, &u64)| {
            sandbox_in(&state, **id).is_none_or(|it| it.epoch < **epoch)
        };
        let is_new = |checkpoint: &&v1::Checkpoint| {
            state.checkpoints.after(None).all(|it| it.id != checkpoint.id)
        };
        self.rollbacks.count("rollbacks", 1);
        self.rollbacks.count("placements", owed.epochs.iter().filter(is_behind).count());
        self.rollbacks.count("checkpoints", owed.checkpoints.iter().filter(is_new).count());
        let deleted = state.checkpoints.after(None).filter(|checkpoint| !self.has_copy(checkpoint));
        self.rollbacks.revived_checkpoints =
            deleted.map(|checkpoint| checkpoint.id.clone()).collect();
        self.operator.follow_rollback(&state);
        let index = self.ledger.roll_back(state.clone(), &owed.epochs);
        self.rollbacks.owed = Some(owed);
        let term = newest_term.unwrap_or(0) + 1000;
        self.members.push(Member::recovered(id, &state, index, term)?);
        self.queue
            .at(self.now + self.rng.range(1, 5000), Event::StartMember(self.members.len() - 1));
        Ok(())
    }

    /// Returns what the nodes have, and no user has deleted. An earlier rollback may have brought back
    /// something that the `recovered` state knows to be deleted.
    fn owed(&self, recovered: &State) -> Owed {
        let backup_ms = recovered.forgotten.last().map_or(0, |window| window.from_ms);
        let mut epochs: BTreeMap<SandboxId, u64> = BTreeMap::new();
        let mut removed = Vec::new();
        for node in &self.nodes {
            for assignment in node.has().into_iter().filter_map(|id| node.assignment(id)) {
                let newest = epochs.entry(assignment.sandbox).or_default();
                *newest = assignment.epoch.max(*newest);
                if assignment.desired == Desired::Deleted {
                    removed.push((assignment.sandbox, assignment.epoch));
                }
            }
        }
        epochs.retain(|id, epoch| {
            let exists =
                sandbox_in(recovered, *id).map_or(id.unix_ms() >= backup_ms, |it| !it.is_deleted());
            exists && !removed.contains(&(*id, *epoch))
        });
        let state = &self.ledger.state;
        let is_listed = |checkpoint: &v1::Checkpoint| {
            let is_held = |copy: &v1::CheckpointCopy| {
                copy.checkpoint_id == checkpoint.id
                    && copy.record.iter().any(|record| !record.holders.is_empty())
            };
            self.nodes
                .iter()
                .flat_map(|node| &node.catalog)
                .any(|catalog| catalog.copies.iter().any(is_held))
        };
        let exists = |checkpoint: &v1::Checkpoint| {
            let is_later =
                |id: &[u8]| SandboxId::try_from(id).is_ok_and(|id| id.unix_ms() >= backup_ms);
            let disk = &checkpoint.parts[0].disk_id;
            let has_disk = disk.is_empty()
                || is_later(disk)
                || recovered.disks.iter().any(|it| it.id == *disk);
            has_disk
                && (is_later(&checkpoint.id)
                    || recovered.checkpoints.after(None).any(|it| it.id == checkpoint.id))
        };
        let kept = state
            .checkpoints
            .after(None)
            .filter(|it| is_kept(it, state) && is_listed(it) && exists(it));
        let catalogs = self.nodes.iter().flat_map(|node| &node.catalog);
        let listed_as_automatic = catalogs
            .flat_map(|catalog| &catalog.copies)
            .filter(|copy| copy.record.iter().any(|record| record.kind() != CheckpointKind::Manual))
            .map(|copy| copy.checkpoint_id.clone())
            .collect();
        Owed { epochs, checkpoints: kept.cloned().collect(), listed_as_automatic }
    }

    /// Switches a node without sandboxes off.
    fn begin_removal(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let state = &self.ledger.state;
        let id = state.nodes.id_of(&self.nodes[node].name);
        let is_empty = id.is_some_and(|id| state.sandboxes.on_node(id).next().is_none());
        if is_empty && self.nodes[node].agent.is_some() && !self.nodes[node].store.is_empty() {
            self.stop_node(node, true);
            self.rollbacks.removal = Some((node, self.now + REMOVAL_MS));
        }
    }

    /// Asks for the removal of the node. Once it is gone, an empty machine takes its name.
    fn continue_removal(&mut self) -> Result<(), String> {
        let Some((node, until)) = self.rollbacks.removal else { return Ok(()) };
        let name = self.nodes[node].name.clone();
        let is_removed = self.ledger.state.nodes.id_of(&name).is_none();
        if !is_removed && self.now < until {
            let request = v1::RemoveNodeRequest { idempotency_key: self.keeper.key(), name };
            let caller = Caller { role: Role::Operator, name: "operator".to_owned() };
            self.tell_leader(caller, &Request::RemoveNode(request));
            return Ok(());
        }
        self.rollbacks.removal = None;
        self.queue.at(self.now, Event::StartNode(node));
        if !is_removed {
            return Ok(());
        }
        self.rollbacks.count("removed nodes", 1);
        let state = &self.ledger.state;
        let kept =
            state.checkpoints.after(None).filter(|it| is_kept(it, state) && self.has_copy(it));
        let kept: Vec<v1::Checkpoint> = kept.cloned().collect();
        self.nodes[node].wipe();
        match kept.iter().find(|checkpoint| !self.has_copy(checkpoint)) {
            Some(lost) => Err(format!("`{name}` was removed with the last copy of {lost:?}")),
            None => Ok(()),
        }
    }
}

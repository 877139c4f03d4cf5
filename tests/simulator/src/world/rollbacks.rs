//! Rollbacks: all members are lost and restored from a backup. The recovery must adopt whatever a
//! node still has.

use std::collections::{BTreeMap, BTreeSet};

use towline_control_core::raft::command::VERSION;
use towline_control_core::{ControlPlane, State};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, CheckpointKind, Desired, command::What};

use super::losses::is_kept;
use super::{Event, World};
use crate::client::Client;
use crate::history::{checkpoint_text, counter_text};
use crate::keeper::KEEPER;
use crate::ledger::{sandbox_in, sandboxes};
use crate::member::{CLOCK_SKEW_MS, Member, true_ms};
use crate::situations::{Situation, Situations};

/// Longest time for which a recovery withholds sandboxes until their nodes have reported.
pub(super) const HOLD_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Rollbacks {
    /// Each backup with its time and its log index, the oldest first.
    backups: Vec<(u64, u64, State)>,
    restored_backups: u64,
    /// The objects that the current recovery has to adopt.
    owed: Option<Owed>,
    /// The sandboxes that a backup has brought back after their removal.
    pub(super) revived: BTreeSet<SandboxId>,
    /// The manifests of the checkpoints that a backup has brought back after their removal.
    revived_manifests: BTreeSet<Vec<u8>>,
}

#[derive(Debug)]
struct Owed {
    /// The newest epoch of each sandbox that a node has.
    epochs: BTreeMap<SandboxId, u64>,
    /// The users' checkpoints, and the current contents of named disks.
    checkpoints: Vec<v1::Checkpoint>,
    /// The ids of the checkpoints that a node lists as not being a user's.
    listed_as_automatic: BTreeSet<Vec<u8>>,
    /// Whether the hold has ended before all nodes had made their offers.
    has_late_node: bool,
}

fn has_same_manifests(one: &v1::Checkpoint, other: &v1::Checkpoint) -> bool {
    let manifests = one.parts.iter().map(|part| &part.manifest);
    manifests.eq(other.parts.iter().map(|part| &part.manifest))
}

/// Returns whether a node's placement of a sandbox has neither been adopted, nor removed by its owner.
fn is_owed(state: &State, id: SandboxId, epoch: u64) -> bool {
    let Some(sandbox) = sandbox_in(state, id) else { return true };
    let is_withheld =
        state.recovery.iter().any(|recovery| recovery.generation == sandbox.generation);
    !sandbox.is_deleted() && (sandbox.epoch < epoch || sandbox.epoch == epoch && is_withheld)
}

/// Returns whether a record in the recovered state stands for a checkpoint that had to be adopted.
fn is_adopted(checkpoint: &v1::Checkpoint, owed: &Owed, state: &State) -> bool {
    let mut with_holders = state.checkpoints.after(None).filter(|known| !known.holders.is_empty());

    if checkpoint.kind() == CheckpointKind::Manual {
        // Perhaps no node has learned that an earlier recovery kept an automatic checkpoint. Its
        // record is then replaced if its sandbox is recovered from it.
        let may_be_replaced = owed.listed_as_automatic.contains(&checkpoint.id);
        return with_holders.any(|known| {
            known.id == checkpoint.id || (may_be_replaced && has_same_manifests(known, checkpoint))
        });
    }

    // A newer content of the same disk is as good.
    with_holders.any(|known| {
        is_kept(known, state)
            && known.parts[0].disk_id == checkpoint.parts[0].disk_id
            && known.captured_ms >= checkpoint.captured_ms
    })
}

/// Returns whether an id was created at or after the time of a backup.
fn is_after_backup(id: &[u8], backup_ms: u64) -> bool {
    SandboxId::try_from(id).is_ok_and(|id| id.unix_ms() >= backup_ms)
}

/// Returns whether a checkpoint and its disk are each in the backup, or were created after it.
fn may_exist(checkpoint: &v1::Checkpoint, recovered: &State, backup_ms: u64) -> bool {
    let disk = &checkpoint.parts[0].disk_id;
    let has_disk = disk.is_empty()
        || is_after_backup(disk, backup_ms)
        || recovered.disks.iter().any(|it| it.id == *disk);

    has_disk
        && (is_after_backup(&checkpoint.id, backup_ms)
            || recovered.checkpoints.after(None).any(|it| it.id == checkpoint.id))
}

/// Adds the keeper to the default project, as the use of a join token does.
fn enroll_keeper(state: &mut State, token_id: Vec<u8>) {
    let token = v1::TokenRecord {
        id: token_id.clone(),
        role: v1::TokenRole::User.into(),
        project: "default".to_owned(),
        expires_ms: u64::MAX,
        uses_left: 1,
        ..Default::default()
    };
    let used =
        v1::UseTokenCommand { id: token_id, secret_sha256: Vec::new(), name: KEEPER.to_owned() };

    let commands = [What::CreateToken(token), What::UseToken(used)];
    let commands =
        commands.map(|what| v1::Command { idempotency: None, what: Some(what) }).to_vec();
    let (results, _) = state.apply(&v1::CommandBatch { commands, ..Default::default() });
    assert!(results.iter().all(Result::is_ok), "the keeper cannot enroll: {results:?}");
}

impl Rollbacks {
    pub(super) fn is_owing(&self) -> bool {
        self.owed.is_some()
    }

    pub(super) fn has_happened(&self) -> bool {
        self.restored_backups > 0
    }

    /// Returns whether a checkpoint has content that was gone when a backup brought its record back.
    pub(super) fn is_revived(&self, checkpoint: &v1::Checkpoint) -> bool {
        checkpoint.parts.iter().any(|part| self.revived_manifests.contains(&part.manifest))
    }

    /// Checks that a node keeps the newest disk of a sandbox until that has been adopted.
    pub(super) fn check_removal(&self, id: SandboxId, epoch: u64) -> Result<(), String> {
        if self.owed.iter().any(|owed| owed.epochs.get(&id) == Some(&epoch)) {
            return Err(format!("the newest disk of {id} was removed instead of being adopted"));
        }
        Ok(())
    }

    /// Checks the result of a recovery, once it is complete.
    pub(super) fn follow(
        &mut self,
        state: &State,
        situations: &mut Situations,
    ) -> Result<(), String> {
        let Some(owed) = &mut self.owed else { return Ok(()) };
        owed.epochs.retain(|id, epoch| is_owed(state, *id, *epoch));

        // A sandbox that must never run twice continues without a node that misses the hold. That node
        // sets its disk aside, which the recovery must say.
        if let Some(recovery) = &state.recovery {
            let is_late = !recovery.is_holding && !recovery.awaited_offers.is_empty();
            situations.reach_if(is_late && !owed.has_late_node, Situation::NodeMissesHold);
            owed.has_late_node |= is_late;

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
            return Err(format!("{id} was not adopted at epoch {}", counter_text(*epoch)));
        }
        match owed.checkpoints.iter().find(|checkpoint| !is_adopted(checkpoint, &owed, state)) {
            Some(lost) => Err(format!("{} was not adopted", checkpoint_text(&lost.id))),
            None => Ok(()),
        }
    }
}

impl World {
    /// Returns whether the cluster is in a state that the check of a recovery can start from.
    fn may_roll_back(&self) -> bool {
        let nodes = &self.ledger.state.nodes;
        !self.rollbacks.is_owing()
            && self.nodes.iter().all(|node| nodes.id_of(&node.name).is_some())
            && self.clients.iter().all(Client::is_done)
    }

    pub(super) fn take_backup(&mut self) -> Option<String> {
        if !self.may_roll_back() {
            return None;
        }

        // A user who enrolled only after the backup is refused until a node offers one of their
        // sandboxes. Some runs cover that, and the others let the keeper act during the whole recovery.
        let mut backup = self.ledger.state.clone();
        if !self.setup.has_rights && !self.setup.seed.is_multiple_of(4) {
            enroll_keeper(&mut backup, self.keeper.key());
        }
        self.rollbacks.backups.push((self.now, self.rights.latest_index, backup));
        Some("a backup is taken".to_owned())
    }

    /// Loses all members, and starts a new one from the backup of an age, where 0 is the newest.
    pub(super) fn roll_back(&mut self, age: usize, down_ms: u64) -> Result<Option<String>, String> {
        let backups = &self.rollbacks.backups;
        if backups.is_empty() || !self.may_roll_back() {
            return Ok(None);
        }
        let (backup_ms, backup_index, backup) =
            backups[backups.len() - 1 - age % backups.len()].clone();

        let cores = self.members.iter().filter_map(|member| member.core.as_ref());
        let newest_term =
            cores.map(ControlPlane::term).chain(self.elected_at.keys().copied()).max();
        for member in &mut self.members {
            member.crash();
            member.is_lost = true;
        }
        for session in self.sessions_where(|_| true) {
            self.cut_session(session)?;
        }
        self.abandon_retirement();

        let id = self.members.len() as u64;
        let own = v1::MemberRecord {
            id,
            name: format!("m{}", id + 1),
            understands: VERSION,
            ..Default::default()
        };
        let (state, id) = backup.recovered(true_ms(self.now) + id * CLOCK_SKEW_MS, own);
        let owed = self.owed(&state);
        self.count_rollback(&state, &owed);
        self.note_revived(&state, &owed);

        self.note_rollback_of_rights(backup_index);
        self.forget_undelivered_stops();
        self.sleep.follow_rollback(&state);
        self.operator.follow_rollback(&state);
        let index = self.ledger.roll_back(state.clone(), &owed.epochs);
        self.rollbacks.owed = Some(owed);
        self.rollbacks.restored_backups += 1;

        let term = newest_term.unwrap_or(0) + 1000;
        self.members.push(Member::recovered(id, &state, index, term)?);
        self.queue.at(self.now + down_ms, Event::StartMember(self.members.len() - 1));
        let backup_s = backup_ms as f64 / 1000.0;
        Ok(Some(format!("all members are lost, and the backup from {backup_s:.3} s is restored")))
    }

    /// Notes the records that the `recovered` state brings back without their data.
    fn note_revived(&mut self, recovered: &State, owed: &Owed) {
        for (id, sandbox) in sandboxes(recovered) {
            // A node that was cut off may still have an earlier placement of a removed sandbox. The
            // record of that sandbox lasts until its own node has reported the removal.
            let is_removed = sandbox_in(&self.ledger.state, id).is_none_or(v1::Sandbox::is_deleted);
            if owed.epochs.get(&id).is_none_or(|epoch| is_removed && *epoch < sandbox.epoch) {
                self.rollbacks.revived.insert(id);
                self.situations.reach_if(is_removed, Situation::RollbackPastRemoval);
            }
        }

        let deleted =
            recovered.checkpoints.after(None).filter(|checkpoint| !self.has_copy(checkpoint));
        let manifests: Vec<_> =
            deleted.flat_map(|it| &it.parts).map(|part| part.manifest.clone()).collect();
        self.rollbacks.revived_manifests.extend(manifests);
    }

    fn count_rollback(&mut self, recovered: &State, owed: &Owed) {
        let lacks_placement = owed.epochs.iter().any(|(id, epoch)| {
            sandbox_in(recovered, *id).is_none_or(|sandbox| sandbox.epoch < *epoch)
        });
        let lacks_rebuild = sandboxes(recovered).any(|(id, sandbox)| {
            let assignments = self.nodes.iter().filter_map(|node| node.assignment(id));
            assignments.filter(|assignment| assignment.epoch > sandbox.epoch).any(|assignment| {
                sandbox.spec.iter().any(|it| it.disk_mounts() != assignment.spec.disk_mounts())
            })
        });
        let lacks_checkpoint = owed.checkpoints.iter().any(|checkpoint| {
            recovered.checkpoints.after(None).all(|known| known.id != checkpoint.id)
        });
        let is_moving = sandboxes(&self.ledger.state).any(|(_, it)| it.relocation().is_some());
        let is_node_away = self
            .nodes
            .iter()
            .any(|node| node.agent.is_none() || node.cut_until.max(node.stalled_until) > self.now);
        let has_sleeper = self.nodes.iter().any(|node| !node.images.is_empty());

        let situations = &mut self.situations;
        situations.reach(Situation::Rollback);
        situations.reach_if(self.rollbacks.has_happened(), Situation::RepeatedRollback);
        situations.reach_if(lacks_placement, Situation::RollbackPastPlacement);
        situations.reach_if(lacks_rebuild, Situation::RollbackPastRebuild);
        situations.reach_if(lacks_checkpoint, Situation::RollbackPastCheckpoint);
        situations.reach_if(is_moving, Situation::RollbackDuringMove);
        situations.reach_if(is_node_away, Situation::RollbackWithNodeAway);
        situations.reach_if(has_sleeper, Situation::RollbackOfSleeper);
    }

    /// Returns whether some node's catalog lists a checkpoint as having a holder.
    fn is_in_a_catalog(&self, checkpoint: &v1::Checkpoint) -> bool {
        let catalogs = self.nodes.iter().flat_map(|node| &node.catalog);
        catalogs.flat_map(|catalog| &catalog.copies).any(|copy| {
            copy.checkpoint_id == checkpoint.id
                && copy.record.iter().any(|record| !record.holders.is_empty())
        })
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
        let checkpoints = state.checkpoints.after(None).filter(|it| {
            is_kept(it, state) && self.is_in_a_catalog(it) && may_exist(it, recovered, backup_ms)
        });

        let catalogs = self.nodes.iter().flat_map(|node| &node.catalog);
        let listed_as_automatic = catalogs
            .flat_map(|catalog| &catalog.copies)
            .filter(|copy| copy.record.iter().any(|record| record.kind() != CheckpointKind::Manual))
            .map(|copy| copy.checkpoint_id.clone())
            .collect();

        Owed {
            epochs,
            checkpoints: checkpoints.cloned().collect(),
            listed_as_automatic,
            has_late_node: false,
        }
    }
}

//! Disaster recovery: a surviving member or a backup continues as a single-member group, and learns
//! from the nodes what has happened since.
//!
//! All counters leap beyond any that were lost. Each sandbox is then withheld from its node until a
//! node offers it (`sandboxes`), and nodes report the records of what they store (`inventory` and
//! `holders`). They also report who may do what (`rights`), and nobody is served before that is
//! known. During the hold, which is the first minute at most, nothing is decided that a later offer
//! could contradict. `problems` lists what is left over.

pub(crate) mod dedicated_nodes;
mod grants;
mod holders;
mod identity;
mod inventory;
mod objects;
mod offered_access;
mod problems;
mod rights;
mod sandboxes;

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::lifecycle::Action;
use towline_proto::remedy::Remedy;
use towline_proto::v1::advance_recovery_command::Step;
use towline_proto::v1::{
    self, Desired, Forgotten as DataLossWindow, MemberRecord, MemberRole, NodeFeature,
    RecoveryNoteKind, SandboxRecord,
};

pub use self::grants::Grants;
#[doc(hidden)] // internal
pub use self::problems::RecoveryProblem;
use crate::capacity::features;
use crate::refusal::Refusal;
use crate::state::data::checkpoints::{created_ms, is_pending};
use crate::state::data::storage::name_of;
use crate::state::fleet::nodes::is_declared_lost;
use crate::state::tenants::sessions::Sessions;
use crate::state::workloads::sandboxes::{DesiredState, node_id, write_desired};
use crate::state::{ApplyResult, Changes, State};

/// Allowance for the clocks of lost members having run ahead.
const CLOCK_SKEW_MS: u64 = 10 * 60 * 1000;
/// No counter grows by more than this in a millisecond. A counter that is derived from the time of a
/// recovery therefore also exceeds those of an earlier recovery from the same backup.
const CHANGES_PER_MS_MAX: u64 = 1024;
/// The least increments, which count if the clock is behind.
const REVISIONS_LOST: u64 = 1 << 24;
const GENERATIONS_LOST: u64 = 1 << 20;
/// Time for which a recovery waits for nodes and keeps its notes. Nodes keep unlisted objects as long.
pub(crate) const RECOVERY_LIFE_MS: u64 = 7 * 24 * 3600 * 1000;
const NOTES_MAX: usize = 1000;

impl State {
    /// Returns the initial state of a new single-member group, and that member's new id. `own` is
    /// the member's previous record.
    #[must_use]
    pub fn recovered(mut self, now_ms: u64, own: MemberRecord) -> (Self, u64) {
        let now_ms = now_ms.max(self.now_ms);
        let changes = &mut Changes::default();
        let backup_revision = self.begin_adoption_of_rights();

        // Any session may have been ended since.
        self.sessions = Sessions::default();
        self.revise_rules(changes);
        // Any unused node may have served a project since.
        self.close_nodes(|dedication| dedication.project.is_empty());

        // Nodes and clients have seen revisions and generations that the backup lacks. The new ones leap
        // past all of them, so that nothing takes a new record for an old one.
        let ids: Vec<SandboxId> = self.sandboxes.after(None).map(|(id, _)| id).collect();
        let floor = now_ms.saturating_mul(CHANGES_PER_MS_MAX);
        self.revision = floor.max(self.revision + REVISIONS_LOST);
        let records = self.sandboxes.after(None).filter_map(|(_, record)| record.sandbox.as_ref());
        let highest = records.map(|sandbox| sandbox.generation.max(sandbox.epoch)).max();
        let highest = highest.unwrap_or(0).max(self.lowest_new_epoch());
        let generation = floor.max(highest + GENERATIONS_LOST);

        for id in ids {
            self.abandon_relocation(id, "the control plane was recovered", changes);
            // A share may have been revoked since, and a timeout extended.
            self.set_shares(id, Vec::new(), changes);
            if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
                renew(record, generation);
            }
            self.sandboxes.reset_expiry(id, now_ms);
        }

        // A checkpoint that was taken now would not have the content of its time.
        let pending = self.checkpoints.after(None).filter(|checkpoint| is_pending(checkpoint));
        for id in pending.map(|checkpoint| checkpoint.id.clone()).collect::<Vec<_>>() {
            self.fail_checkpoint(&id, "the control plane was recovered", changes);
        }

        self.skip_usage_until(now_ms);

        let until_ms = now_ms.saturating_add(CLOCK_SKEW_MS);
        self.forgotten.push(DataLossWindow { from_ms: self.now_ms, until_ms, generation });
        let nodes: Vec<Vec<u8>> = self.nodes.iter().map(|(id, _)| id.to_vec()).collect();
        let earlier = self.recovery.take().unwrap_or_default();
        self.recovery = Some(v1::Recovery {
            generation,
            since_ms: now_ms,
            is_holding: true,
            awaited_offers: nodes.clone(),
            awaited_inventories: nodes.clone(),
            awaited_rights: nodes,
            backup_revision,
            removed_sandboxes: earlier.removed_sandboxes,
            ..Default::default()
        });

        // The old members are marked as removed, and this one continues alone under a new id.
        let members = &mut self.members.by_id;
        members.entry(own.id).or_insert_with(|| own.clone());
        members.values_mut().for_each(|member| member.set_wanted(MemberRole::Removed));
        let id = members.last_key_value().map_or(1, |(last, _)| last + 1);
        members.insert(id, MemberRecord { id, wanted: MemberRole::Voter.into(), ..own });
        (self, id)
    }

    /// Appends the recovery on `member` to the audit log, if that is enabled.
    pub fn record_recovery(&mut self, now_ms: u64, member: &str, detail: String) {
        let event = v1::AuditEvent {
            actor: member.to_owned(),
            role: "member".to_owned(),
            action: "cluster.recover".to_owned(),
            target_id: self.cluster_id.clone(),
            detail,
            ..Default::default()
        };
        self.audit.append(event, now_ms);
        self.audit.trim(self.now_ms);
    }

    /// Returns whether the sandbox was created in a data-loss window.
    pub(crate) fn may_have_forgotten(&self, id: SandboxId) -> bool {
        self.is_in_data_loss_window(id.unix_ms())
    }

    fn is_in_data_loss_window(&self, unix_ms: u64) -> bool {
        self.forgotten.iter().any(|window| (window.from_ms..=window.until_ms).contains(&unix_ms))
    }

    /// Returns whether a generation comes from a recovery that happened after the restored backup.
    fn is_of_forgotten_recovery(&self, generation: u64) -> bool {
        let [earlier @ .., latest] = self.forgotten.as_slice() else { return false };
        let known = earlier.iter().map(|window| window.generation + GENERATIONS_LOST).max();
        generation > latest.from_ms.saturating_mul(CHANGES_PER_MS_MAX).max(known.unwrap_or(0))
    }

    /// Returns the lowest epoch of a new placement. It supersedes every placement that was lost.
    pub(in crate::state) fn lowest_new_epoch(&self) -> u64 {
        self.recovery.as_ref().map_or(0, |recovery| recovery.generation)
    }

    /// Returns whether nodes may still offer newer placements and contents.
    pub(crate) fn is_in_grace_period(&self) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.is_holding)
    }

    /// Refuses a request that must wait for the end of the hold.
    pub(crate) fn check_grace_period_over(&self) -> Result<(), Refusal> {
        if self.is_in_grace_period() {
            return Err(Refusal::unavailable(
                "the control plane was recovered, and waits for the reports of its nodes: try again \
                 within a minute",
            ));
        }
        Ok(())
    }

    /// Returns whether a sandbox's record may be outdated, so that its node must not act on it.
    pub(crate) fn is_withheld(&self, sandbox: &v1::Sandbox) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| sandbox.generation == recovery.generation)
            && self.node_has(&sandbox.node_id, NodeFeature::Inventory)
    }

    /// Returns whether a sandbox keeps its generation when its desired state changes for a cause.
    ///
    /// A new generation would send the backup's record to the backup's node. If the sandbox has moved
    /// since, that node would start it without its disk. A timeout, a preemption or a deletion
    /// therefore only changes the record. Only the loss of its node makes waiting pointless.
    pub(in crate::state) fn stays_withheld(&self, id: SandboxId, cause: v1::Cause) -> bool {
        self.has_revised_rules()
            && cause != v1::Cause::NodeLost
            && self.sandbox(id.as_bytes()).is_some_and(|sandbox| self.is_withheld(sandbox))
    }

    /// Refuses an action on a sandbox that a node may yet offer, because that offer would undo it.
    pub(crate) fn check_no_offer_awaited(
        &self,
        sandbox: &v1::Sandbox,
        action: Action,
    ) -> Result<(), Refusal> {
        // An adoption keeps a sandbox's settings and its deletion. A restore is how the owner of a
        // missing sandbox goes on without its node, and supersedes every offer.
        let may_be_undone = match action {
            Action::Configure | Action::Delete => false,
            Action::Restore => self.is_withheld(sandbox),
            _ => self.is_withheld(sandbox) || self.may_yet_be_found(sandbox),
        };
        if !may_be_undone {
            return Ok(());
        }
        self.check_offers_have_ended(sandbox)
    }

    fn check_offers_have_ended(&self, sandbox: &v1::Sandbox) -> Result<(), Refusal> {
        self.check_grace_period_over()?;

        let own = self.awaited_nodes().find(|node| node.id == sandbox.node_id);
        let Some(node) = own.or_else(|| self.awaited_nodes().next()) else { return Ok(()) };
        let refusal = Refusal::precondition(format!(
            "the control plane was recovered, and node `{}` may have a newer state of `{}`: wait \
             for that node, or ask an operator to declare it lost",
            node.name,
            name_of(sandbox)
        ));
        Err(refusal.with_remedy(Remedy::ListNodes))
    }

    /// Refuses to change the owner or the network of a sandbox while its node's offer would undo that.
    pub(crate) fn check_access_is_settled(&self, id: &[u8], owner: &str) -> Result<(), Refusal> {
        let Ok((_, record)) = self.sandboxes.owned(id, owner) else { return Ok(()) };
        match &record.sandbox {
            Some(sandbox) if self.is_withheld(sandbox) => self.check_offers_have_ended(sandbox),
            _ => Ok(()),
        }
    }

    /// Returns whether no node has offered a sandbox so far, and the recovery is still open.
    fn may_yet_be_found(&self, sandbox: &v1::Sandbox) -> bool {
        let open = self.recovery.iter().filter(|recovery| !recovery.is_complete);
        let mut notes = open.flat_map(|recovery| &recovery.notes);
        sandbox.epoch < self.lowest_new_epoch()
            && notes.any(|note| note.kind() == RecoveryNoteKind::Missing && note.id == sandbox.id)
    }

    pub(crate) fn node_has(&self, id: &[u8], feature: NodeFeature) -> bool {
        let node = self.node_record(id).and_then(|record| record.node.as_ref());
        node.is_some_and(|node| features::missing(node, &[feature]).is_none())
    }

    /// Returns whether a checkpoint is kept because its sandbox or its disk may yet be adopted.
    pub(crate) fn awaits_adoption(&self, checkpoint: &v1::Checkpoint) -> bool {
        let open = self.recovery.as_ref().filter(|recovery| !recovery.is_complete);
        open.is_some_and(|recovery| created_ms(checkpoint) <= recovery.since_ms)
    }

    /// Iterates over the nodes whose reports a recovery waits for. A node may occur repeatedly.
    pub(crate) fn awaited_nodes(&self) -> impl Iterator<Item = &v1::Node> {
        let recovery = self.recovery.iter();
        let ids = recovery.flat_map(|it| {
            it.awaited_offers.iter().chain(&it.awaited_inventories).chain(&it.awaited_rights)
        });
        let records = ids.filter_map(|id| self.node_record(id));
        records.filter(|record| !is_declared_lost(record)).filter_map(|record| record.node.as_ref())
    }

    /// Returns whether a recovery waits for the inventory of a node.
    pub(crate) fn awaits_inventory(&self, node: NodeId) -> bool {
        self.recovery.iter().any(|recovery| recovery.awaited_inventories.contains(&node.to_vec()))
    }

    /// Returns whether a recovery waits for the records in the bucket.
    pub(crate) fn awaits_bucket(&self) -> bool {
        self.recovery.iter().any(|recovery| !recovery.has_read_bucket && !recovery.is_complete)
            && self.nodes.iter().any(|(id, _)| self.node_has(id.as_bytes(), NodeFeature::Bucket))
    }

    /// Notes a registration. A node that the state does not know may have joined in the window.
    pub(in crate::state) fn await_node(&mut self, node: NodeId, is_new: bool) {
        let can_report = self.node_has(node.as_bytes(), NodeFeature::Inventory);
        let keeps_rights = self.node_has(node.as_bytes(), NodeFeature::Rights);
        let now_ms = self.now_ms;
        let name = self.node_name(node.as_bytes()).to_owned();
        let Some(recovery) = &mut self.recovery else { return };

        if !keeps_rights {
            recovery.awaited_rights.retain(|id| id != node.as_bytes());
        } else if is_new && self.adopted_rights.is_some() {
            recovery.awaited_rights.push(node.to_vec());
        }

        // A new machine stays listed until it has reported, because it needs no record as a proof.
        if !recovery.awaited_rights.iter().any(|id| id == node.as_bytes()) {
            recovery.enrolled_nodes.retain(|enrolled| *enrolled != name);
        }

        if !can_report {
            recovery.awaited_inventories.retain(|id| id != node.as_bytes());
            recovery.awaited_offers.retain(|id| id != node.as_bytes());
        } else if is_new && now_ms < recovery.since_ms + RECOVERY_LIFE_MS {
            recovery.awaited_inventories.push(node.to_vec());
            recovery.awaited_offers.push(node.to_vec());
        }
    }

    pub(in crate::state) fn advance_recovery(
        &mut self,
        command: &v1::AdvanceRecoveryCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        // The offers of a session that has been replaced were refused. Their end must be refused
        // too, or the next session's offers would look like sandboxes that were removed since.
        if let Some(Step::OffersEnded(node)) = &command.step
            && command.node_epoch != 0
        {
            self.nodes.check_epoch(node_id(node)?, command.node_epoch)?;
        }

        let Some(recovery) = &mut self.recovery else { return Ok(ApplyResult::Nothing) };
        self.revision += 1;
        match &command.step {
            Some(Step::OffersEnded(node)) => {
                recovery.awaited_offers.retain(|id| id != node);
                if !recovery.is_holding {
                    self.demote_superseded_writers(changes);
                    let ids = self.sandboxes.on_node(node_id(node)?).collect();
                    self.release_withheld(ids, changes);
                }
            }
            Some(Step::EndHold(_)) => {
                recovery.is_holding = false;
                self.demote_superseded_writers(changes);
                let ids = self.sandboxes.after(None).map(|(id, _)| id).collect();
                self.release_withheld(ids, changes);
            }
            Some(Step::Complete(_)) if !recovery.is_complete => {
                recovery.is_complete = true;
                if self.has_revised_rules() {
                    let ids = self.sandboxes.after(None).map(|(id, _)| id).collect();
                    self.release_withheld(ids, changes);
                }
                self.keep_unclaimed_checkpoints(changes);
            }
            Some(Step::Complete(_)) | None => {}
        }
        Ok(ApplyResult::Nothing)
    }

    fn add_note(&mut self, kind: RecoveryNoteKind, id: &[u8], node: &str) {
        let note = v1::RecoveryNote {
            kind: kind.into(),
            id: id.to_vec(),
            node: node.to_owned(),
            since_ms: self.now_ms,
        };
        let Some(v1::Recovery { notes, .. }) = &mut self.recovery else { return };
        notes.retain(|old| (old.kind, &old.id, &old.node) != (note.kind, &note.id, &note.node));
        if notes.len() < NOTES_MAX {
            notes.push(note);
        }
    }
}

/// Gives a record a generation beyond any that its node may have seen.
fn renew(record: &mut SandboxRecord, generation: u64) {
    let Some(sandbox) = record.sandbox.as_mut() else { return };
    let ended = sandbox.has_ended();
    sandbox.generation = generation;
    // The disk may have changed since.
    sandbox.memory_id = 0;
    if !ended {
        return;
    }
    // The node would treat a newer generation with desired state `Running` as a start request.
    if !sandbox.is_deleted() {
        let stopped = DesiredState::continuing(sandbox, Desired::Stopped);
        write_desired(sandbox, stopped);
    }
    if let Some(observed) = &mut sandbox.observed {
        observed.generation = sandbox.generation;
    }
}

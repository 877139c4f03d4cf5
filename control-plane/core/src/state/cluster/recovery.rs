//! Disaster recovery: a surviving member or a backup continues as a single-member group. Later
//! changes are lost, except for sandboxes, which are adopted from their nodes.
//!
//! A node destroys sandboxes that the control plane does not list, so it must know the data-loss
//! windows. An id contains its creation time and replicated time never decreases, so a sandbox
//! created after the last surviving entry has an id later than that entry.

mod grants;

use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Action;
use towline_proto::v1::{
    self, Desired, Forgotten as DataLossWindow, MemberRecord, MemberRole, SandboxRecord,
};

pub use self::grants::Grants;
use crate::refusal::Refusal;
use crate::state::tenants::projects::DEFAULT_PROJECT;
use crate::state::workloads::expiry::expiry;
use crate::state::workloads::sandboxes::{
    DesiredState, NewSandbox, held_by, node_id, sandbox_id, shorten, write_desired,
};
use crate::state::{ApplyResult, Changes, State};

/// Allowance for the clocks of lost members having run ahead.
const CLOCK_SKEW_MS: u64 = 10 * 60 * 1000;
/// Counter increments larger than any that can have been lost, so that clients and nodes treat
/// recovered records as newer.
const REVISIONS_LOST: u64 = 1 << 32;
const GENERATIONS_LOST: u64 = 1 << 20;
/// Driver name of an adopted sandbox that has run but reports no driver.
const UNKNOWN_DRIVER: &str = "unknown";

impl State {
    /// Returns the initial state of a new single-member group, and that member's new id. `own` is
    /// the member's previous record.
    #[must_use]
    pub fn recovered(mut self, now_ms: u64, own: MemberRecord) -> (Self, u64) {
        let until_ms = now_ms.max(self.now_ms).saturating_add(CLOCK_SKEW_MS);
        self.forgotten.push(DataLossWindow { from_ms: self.now_ms, until_ms });
        self.revision += REVISIONS_LOST;
        let ids: Vec<SandboxId> = self.sandboxes.after(None).map(|(id, _)| id).collect();
        for id in ids {
            self.abandon_relocation(id, "the control plane was recovered", &mut Changes::default());
            // A share may have been revoked since.
            self.set_shares(id, Vec::new(), &mut Changes::default());
            if let Some(record) = self.sandboxes.by_id.get_mut(&id) {
                renew(record);
            }
        }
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
        let created = id.unix_ms();
        self.forgotten.iter().any(|time| (time.from_ms..=time.until_ms).contains(&created))
    }

    /// Adopts a sandbox that a node reports, even beyond the node's capacity: its resources are
    /// already in use.
    pub(in crate::state) fn adopt_sandbox(
        &mut self,
        adopt: &v1::AdoptSandboxCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let node = node_id(&adopt.node_id)?;
        self.nodes.check_epoch(node, adopt.node_epoch)?;
        let offered = adopt.sandbox.clone().unwrap_or_default();
        let desired = offered.desired.unwrap_or_default();
        let mut observed = offered.observed.unwrap_or_default();
        let id = sandbox_id(&desired.sandbox_id)?;
        let is_deleted =
            desired.desired().action() == Some(Action::Delete) || observed.phase().is_deletion();
        if is_deleted || !self.may_have_forgotten(id) {
            return Err(Refusal::precondition(format!("{id} cannot be adopted")));
        }
        if let Some(known) = self.sandboxes.get(id).and_then(|record| record.sandbox.as_ref()) {
            if known.node_id != adopt.node_id {
                // The sandbox was rescheduled to another node, and that placement wins.
                changes.left.push(v1::Sandbox {
                    id: desired.sandbox_id,
                    node_id: adopt.node_id.clone(),
                    epoch: desired.epoch,
                    generation: desired.generation + 1,
                    desired: Desired::Deleted.into(),
                    spec: desired.spec,
                    ..Default::default()
                });
            }
            return Ok(ApplyResult::Nothing);
        }
        let project = match desired.project.as_str() {
            "" => DEFAULT_PROJECT.to_owned(),
            project => project.to_owned(),
        };
        self.projects.ensure(&project, self.now_ms);
        let ended = observed.phase().is_end();
        let mut spec = desired.spec.clone().unwrap_or_default();
        // Otherwise a node could obtain any secret by reporting a sandbox that names it.
        spec.secrets.clear();
        // The name may have been reused since the recovery.
        let name = self.take_name(&project, &spec.name, id);
        spec.name = name.or_else(|_| self.take_name(&project, "", id))?;
        // Accept only GPUs that the node has. An exited sandbox has released its GPUs.
        let gpus = match ended || spec.gpus.is_none() {
            true => Vec::new(),
            false => self.nodes.known_gpus(node, &desired.gpus),
        };
        if gpus.is_empty() && !ended {
            spec.gpus = None;
        }
        let new = NewSandbox {
            id,
            project,
            owner: desired.owner.clone(),
            spec,
            node_id: adopt.node_id.clone(),
            forked_from: None,
            gpus,
        };
        let generation = desired.generation + 1;
        observed.epoch = desired.epoch;
        // An exited sandbox stays stopped: the new generation is not a start request.
        observed.generation = if ended { generation } else { desired.generation };
        shorten(&mut observed.reason);
        if observed.driver.is_empty() && desired.ran {
            UNKNOWN_DRIVER.clone_into(&mut observed.driver);
        }
        let wanted = if ended { Desired::Stopped } else { desired.desired() };
        let mut sandbox = self.new_sandbox(new);
        sandbox.epoch = desired.epoch;
        sandbox.generation = generation;
        sandbox.job.clone_from(&desired.job);
        // The node knows too little of a sleep, so it continues on terms that neither remove nor
        // wake the sandbox against its owner's will.
        let is_stopped = desired.desired().action() == Some(Action::Stop);
        let sleep = desired.sleep.filter(|_| is_stopped).map(|sleep| v1::Sleep {
            trigger: v1::SleepTrigger::Request.into(),
            until_started: !sleep.if_idle,
            since_ms: self.now_ms,
        });
        let cause = if sleep.is_some() { v1::Cause::Sleep } else { v1::Cause::Unspecified };
        write_desired(
            &mut sandbox,
            DesiredState { cause, sleep, ..DesiredState::requested(wanted) },
        );
        // A disk that has not been built yet must not become an empty one.
        if let Some(storage) = &desired.storage {
            let status = sandbox.storage.get_or_insert_default();
            status.source_ids.clone_from(&storage.source_ids);
            let restored =
                v1::Restoration { restored_ms: storage.restored_ms, ..Default::default() };
            status.restored = Some(restored).filter(|restored| restored.restored_ms != 0);
        }
        sandbox.observed = Some(observed);
        sandbox.created_ms = id.unix_ms();
        sandbox.expires_ms = expiry(&sandbox, self.now_ms);
        let record = SandboxRecord {
            sandbox: Some(sandbox),
            image_digest: desired.image_digest.clone(),
            computing: !ended,
            r#move: None,
        };
        self.nodes.hold(node, held_by(&record));
        self.sandboxes.insert(record)?;
        changes.sandboxes.insert(id);
        changes.desired.insert(id);
        Ok(ApplyResult::Nothing)
    }
}

/// Advances a record's generation beyond any that its node may have seen.
fn renew(record: &mut SandboxRecord) {
    let Some(sandbox) = record.sandbox.as_mut() else { return };
    let ended = sandbox.has_ended();
    sandbox.generation += GENERATIONS_LOST;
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

//! What happens when members are lost for good: one that is left, or a backup, goes on alone with what it
//! knows. What it does not know is lost, but for sandboxes: their nodes have them and tell of them.
//!
//! A node destroys what nobody names, so it must be told of which times something may be forgotten. An id
//! holds when it was made, and replicated time never goes back: so what was created after the last entry
//! that is known has an id of a later time than that.

use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, Desired, Forgotten, MemberRecord, MemberRole, Phase, SandboxRecord};

use super::expiry::expiry;
use super::projects::DEFAULT_PROJECT;
use super::sandboxes::{New, has_ended, held_by, is_end, node_id, sandbox_id, shorten};
use super::{ApplyResult, Changes, State};
use crate::refusal::Refusal;

/// By how much the clocks of lost members may have been ahead.
const CLOCKS_APART_MS: u64 = 10 * 60 * 1000;
/// More changes than can have been lost: whoever saw them takes what comes now for news.
const REVISIONS_LOST: u64 = 1 << 32;
const GENERATIONS_LOST: u64 = 1 << 20;
/// What started its VM is not known.
const UNKNOWN_DRIVER: &str = "unknown";

impl State {
    /// The state with which a new group of one member begins, which has the id that is given back. `own` is
    /// who it was until now.
    #[must_use]
    pub fn recovered(mut self, now_ms: u64, own: MemberRecord) -> (Self, u64) {
        let until_ms = now_ms.max(self.now_ms).saturating_add(CLOCKS_APART_MS);
        self.forgotten.push(Forgotten { from_ms: self.now_ms, until_ms });
        self.revision += REVISIONS_LOST;
        let ids: Vec<SandboxId> = self.sandboxes.after(None).map(|(id, _)| id).collect();
        for id in ids {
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

    /// Whether the sandbox was created in a period whose log entries may be lost.
    pub(crate) fn may_have_forgotten(&self, id: SandboxId) -> bool {
        let made = id.unix_ms();
        self.forgotten.iter().any(|time| (time.from_ms..=time.until_ms).contains(&made))
    }

    /// Takes in what a node has, with all that it has, whether there is room for it or not: it is there.
    pub(super) fn adopt_sandbox(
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
        let goes = desired.desired() == Desired::Deleted
            || matches!(observed.phase(), Phase::Deleting | Phase::Gone);
        if goes || !self.may_have_forgotten(id) {
            return Err(Refusal::precondition(format!("{id} is not wanted any more")));
        }
        if let Some(known) = self.sandboxes.get(id).and_then(|record| record.sandbox.as_ref()) {
            if known.node_id != adopt.node_id {
                // It was started anew elsewhere, and that counts.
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
        let ended = is_end(observed.phase());
        let mut spec = desired.spec.clone().unwrap_or_default();
        // Somebody may have taken its name meanwhile.
        let name = self.take_name(&project, &spec.name, id);
        spec.name = name.or_else(|_| self.take_name(&project, "", id))?;
        // Those that the node really has. What had ended gave them back.
        let gpus = match ended || spec.gpus.is_none() {
            true => Vec::new(),
            false => self.nodes.known_gpus(node, &desired.gpus),
        };
        if gpus.is_empty() && !ended {
            spec.gpus = None;
        }
        let new = New {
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
        // What had ended has: nobody asks to start it again.
        observed.generation = if ended { generation } else { desired.generation };
        shorten(&mut observed.reason);
        if observed.driver.is_empty() && desired.ran {
            UNKNOWN_DRIVER.clone_into(&mut observed.driver);
        }
        let wanted = if ended { Desired::Stopped } else { desired.desired() };
        let mut sandbox = self.new_sandbox(new);
        sandbox.desired = wanted.into();
        sandbox.epoch = desired.epoch;
        sandbox.generation = generation;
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

/// Makes a record newer than any that its node may have.
fn renew(record: &mut SandboxRecord) {
    let Some(sandbox) = record.sandbox.as_mut() else { return };
    let ended = has_ended(sandbox);
    sandbox.generation += GENERATIONS_LOST;
    if !ended {
        return;
    }
    // To its node a newer record that wants it running is a start.
    if sandbox.desired() != Desired::Deleted {
        sandbox.set_desired(Desired::Stopped);
    }
    if let Some(observed) = &mut sandbox.observed {
        observed.generation = sandbox.generation;
    }
}

//! `access` directives: the rules and secrets of a sandbox, as its node receives them.
//!
//! One change of a large document can affect every sandbox of a node. Updates therefore wait in a
//! queue that holds each sandbox once and drains at a bounded rate, so that they cannot delay the
//! node's leases.

use std::collections::{BTreeSet, VecDeque};

use towline_policy::SECRET_VALUE_MAX;
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1;

use crate::state::tenants::policies::layers;
use crate::state::workloads::allowances::unexpired;
use crate::state::{Changes, State};

/// Approximate limit of the updates that one node receives per tick.
const TICK_BYTES: usize = 1 << 20;

/// The sandboxes of one node whose access has changed, oldest change first.
#[derive(Debug, Default)]
pub(super) struct Outdated {
    order: VecDeque<SandboxId>,
    queued: BTreeSet<SandboxId>,
    sent_bytes: usize,
}

impl Outdated {
    pub(super) fn push(&mut self, id: SandboxId) {
        if self.queued.insert(id) {
            self.order.push_back(id);
        }
    }

    /// Renews the budget, and returns whether any sandbox is waiting.
    pub(super) fn tick(&mut self) -> bool {
        self.sent_bytes = 0;
        !self.order.is_empty()
    }

    /// Returns the updates that fit in this tick's budget.
    pub(super) fn take(&mut self, state: &State, node: NodeId) -> Vec<v1::SandboxAccess> {
        let mut updates = Vec::new();
        while self.sent_bytes < TICK_BYTES
            && let Some(id) = self.order.pop_front()
        {
            self.queued.remove(&id);
            let Some(access) = access(state, node, id) else { continue };

            // The documents and the values of secrets are filled in later, so estimate their size.
            let documents = layers(&access.project, &access.policy);
            let documents = documents.iter().map(|key| state.policies.document(key).len());
            self.sent_bytes += documents.sum::<usize>()
                + access.secrets.len() * SECRET_VALUE_MAX
                + prost::Message::encoded_len(&access);

            updates.push(access);
        }
        updates
    }
}

/// Iterates over the sandboxes whose node needs an update. A stopped sandbox gets its rules with its
/// next start.
pub(super) fn affected(state: &State, changes: &Changes) -> impl Iterator<Item = SandboxId> {
    let references = &state.sandboxes.references;
    let by_policy = changes.policies.iter().flat_map(|key| references.under(key));
    let by_secret = changes.secrets.iter().flat_map(|key| references.with_secret(key));
    let running = by_policy
        .chain(by_secret)
        .filter(|id| state.sandboxes.get(*id).is_some_and(|it| it.computing));
    let all = changes.access.iter().copied().chain(running);
    all.filter(|id| !changes.desired.contains(id))
}

/// Returns a sandbox's access if it is on `node`, in the form that
/// [`Policies::fill`](crate::state::tenants::policies::Policies::fill) completes.
pub(super) fn access(state: &State, node: NodeId, id: SandboxId) -> Option<v1::SandboxAccess> {
    let record = state.sandboxes.get(id)?;
    let sandbox = record.sandbox.as_ref().filter(|it| it.node_id == node.as_bytes())?;
    let spec = sandbox.spec.as_ref()?;

    // After a recovery the node may know of a handover or a restriction that the record lacks.
    if state.is_withheld(sandbox) {
        return None;
    }
    // The node may also be another machine than the one that had its name.
    if state.is_unproven(node) {
        return None;
    }

    let own = v1::SandboxAccess {
        sandbox_id: sandbox.id.clone(),
        now_ms: state.now_ms,
        project: sandbox.project.clone(),
        owner: sandbox.owner.clone(),
        revision: sandbox.revision,
        project_id: state.projects.created_ms(&sandbox.project),
        owner_left: !state.is_member(&sandbox.owner, &sandbox.project),
        ..Default::default()
    };

    // An offline job, such as the check of a run set, gets neither network nor secrets.
    if sandbox.job.as_ref().is_some_and(|job| job.offline) {
        return Some(v1::SandboxAccess { policy: "none".to_owned(), ..own });
    }

    let permanent =
        spec.allow.iter().map(|pattern| v1::Allowance { pattern: pattern.clone(), expires_ms: 0 });
    let allowances = permanent.chain(unexpired(sandbox, state.now_ms));

    // An empty spec marks a secret whose value is to be filled in.
    let may_use_secrets = record.computing && !own.owner_left;
    let needs_values = may_use_secrets && state.nodes.get(node)?.node.as_ref()?.enforces_policies;
    let secrets = spec.secrets.iter().map(|name| v1::NamedSecret {
        name: name.clone(),
        spec: (needs_values && can_use(state, sandbox, name)).then(v1::SecretSpec::default),
    });

    Some(v1::SandboxAccess {
        policy: if spec.policy.is_empty() { "public".to_owned() } else { spec.policy.clone() },
        allowances: allowances.collect(),
        secrets: secrets.collect(),
        restriction: spec.restriction.clone(),
        ..own
    })
}

/// Returns whether a sandbox's node knows how to use a secret. An older one would send an AWS key itself.
fn can_use(state: &State, sandbox: &v1::Sandbox, name: &str) -> bool {
    !state.policies.is_aws_key(&sandbox.project, name)
        || state.node_has(&sandbox.node_id, v1::NodeFeature::AwsKeys)
}

//! Validates requests that write policies, ceilings, secrets and allowances.

use std::collections::BTreeSet;

use towline_policy::{BUILT_IN, Document, built_in};
use towline_proto::v1::{self, ResourceId, ResourceKind, command::What};

use crate::admission::check_timeout;
use crate::admission::rights::{canonical, check_restriction, invalid};
use crate::caller::{Caller, idempotency_for, required_owner};
use crate::control_plane::ControlPlane;
use crate::formats::command::POLICIES;
use crate::input::RequestId;
use crate::policy_checks::document_features::{check_node_of, needed_by};
use crate::policy_checks::old_node;
use crate::refusal::Refusal;
use crate::state::tenants::policies::{CLUSTER, key_of};
use crate::versions::Feature;

/// Names that clients translate or refuse, so that no sandbox could select such a policy.
const NETWORK_MODES: [&str; 3] = ["bridge", "default", "host"];

/// Validates a document, and puts it in the form that every release can read.
pub(super) fn check_document(spec: &mut v1::PolicySpec) -> Result<(), Refusal> {
    spec.document = Document::admit(&spec.document).map_err(invalid)?.into_owned();
    Ok(())
}

pub(super) fn check_secret(name: &str, spec: &v1::SecretSpec) -> Result<(), Refusal> {
    if !spec.value.is_empty() || spec.sealed.is_empty() {
        return Err(Refusal::invalid("a secret's value must be sealed before it is stored"));
    }
    towline_policy::check_secret(name, spec).map_err(invalid)
}

/// Refuses to write or delete a policy whose name is invalid or reserved.
pub(super) fn check_own_policy(name: &str) -> Result<(), Refusal> {
    if built_in(name).is_some() {
        let message = format!("policy `{name}` is built in, and cannot change: use another name");
        return Err(Refusal::invalid(message));
    }
    if NETWORK_MODES.contains(&name) {
        let message = format!("`{name}` is reserved as a Docker network mode: use another name");
        return Err(Refusal::invalid(message));
    }
    towline_policy::check_policy_name(name).map_err(invalid)
}

impl ControlPlane {
    pub(super) fn set_allowance(
        &mut self,
        id: RequestId,
        caller: &Caller,
        set: &v1::SetAllowanceRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &set.idempotency_key, set)?;
        check_timeout(set.ttl_s)?;
        self.state.check_access_is_settled(&set.id, &required_owner(caller))?;

        let mut restriction = set.restriction.clone();
        restriction.iter_mut().flat_map(|change| &mut change.to).try_for_each(check_restriction)?;
        let pattern = match restriction {
            None => canonical(&set.pattern)?,
            Some(_) if set.pattern.is_empty() => String::new(),
            Some(_) => return Err(Refusal::invalid("give either a pattern or a restriction")),
        };

        let command = v1::SetAllowanceCommand {
            id: set.id.clone(),
            pattern,
            restriction,
            ttl_s: set.ttl_s,
            remove: set.remove,
            owner: required_owner(caller),
        };
        self.queue_proposal(id, Some(key), What::SetAllowance(command));
        Ok(())
    }

    /// Returns the names of the policies, ceilings or secrets in a list.
    pub(super) fn policy_names(&self, kind: ResourceKind, project: &str) -> BTreeSet<&str> {
        let policies = &self.state.policies;
        match kind {
            ResourceKind::Ceiling => policies
                .ceilings()
                .map(|it| if it.project.is_empty() { CLUSTER } else { it.project.as_str() })
                .collect(),
            ResourceKind::Secret => {
                policies.secrets_of(project).map(|it| it.name.as_str()).collect()
            }
            _ => policies.of_project(project).map(|it| it.name.as_str()).chain(BUILT_IN).collect(),
        }
    }

    /// Refuses a document that another member, or the node of a running sandbox under it, could not
    /// read.
    pub(super) fn check_document_features(
        &self,
        id: &v1::ResourceId,
        spec: &v1::PolicySpec,
    ) -> Result<(), Refusal> {
        let needed = needed_by(&spec.document);
        if needed.is_empty() {
            return Ok(());
        }
        if self.cluster_version() < Feature::SupplyChain.versions().command {
            return Err(self.version_skew());
        }

        let sandboxes = &self.state.sandboxes;
        let key = key_of(id);
        let records = sandboxes.references.under(&key).filter_map(|id| sandboxes.get(id));
        let mut running = records.filter(|it| it.computing).filter_map(|it| it.sandbox.as_ref());
        running.try_for_each(|sandbox| check_node_of(&self.state, sandbox, &needed))
    }

    /// Refuses a new ceiling that the node of a running sandbox would ignore.
    pub(super) fn check_enforceable(&self, ceiling: &ResourceId) -> Result<(), Refusal> {
        if self.cluster_version() < POLICIES {
            return Err(self.version_skew());
        }

        let records = self.state.sandboxes.after(None).map(|(_, record)| record);
        let running = records.filter(|it| it.computing).filter_map(|it| it.sandbox.as_ref());
        let mut bound = running.filter(|it| ceiling.name == CLUSTER || ceiling.name == it.project);
        match bound.find_map(|sandbox| old_node(&self.state, sandbox)) {
            Some(node) => Err(Refusal::precondition(format!(
                "node `{node}` runs sandboxes under this ceiling, and is too old to enforce it: \
                 upgrade its node agent, or stop those sandboxes"
            ))),
            None => Ok(()),
        }
    }
}

//! The leader's checks for policies, ceilings, secrets and allowances.
//!
//! Nodes enforce memory limits again, so a request that races with a change of policy is safe.

use std::collections::BTreeSet;

use towline_policy::{BUILT_IN, Document, built_in};
use towline_proto::lifecycle::Action;
use towline_proto::v1::{self, ResourceId, ResourceKind, command::What};

use crate::admission::rights::check_restriction;
use crate::admission::rights::{canonical, invalid};
use crate::admission::{MEMORY_MIB, check_timeout};
use crate::caller::{Caller, idempotency_for, required_owner};
use crate::capacity::features::needed_features;
use crate::capacity::requirements::{DEFAULT_MEMORY_MIB, Requirements, needs_enforcement};
use crate::capacity::resources::amount;
use crate::control_plane::ControlPlane;
use crate::formats::command::{AGENTS, CHECKPOINTS, POLICIES};
use crate::input::RequestId;
use crate::refusal::Refusal;
use crate::state::fleet::draining::needs_boot;
use crate::state::fleet::nodes::is_declared_lost;
use crate::state::tenants::policies::{CLUSTER, Key, layers};
use crate::state::workloads::resizing::resized;
use crate::state::workloads::sandboxes::node_id;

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

    /// Lowers the default memory of a user's new sandbox to its limit.
    pub(crate) fn limit_default_memory(&mut self, user: &str, spec: &mut v1::SandboxSpec) {
        if spec.shape.unwrap_or_default().memory_mib != 0 {
            return;
        }
        let project = self.state.project_of_new(user, spec).to_owned();
        let limit = self.memory_limit(&project, &spec.policy);
        if let Some((limit, _)) = limit.filter(|(limit, _)| *limit < DEFAULT_MEMORY_MIB) {
            spec.shape.get_or_insert_default().memory_mib = limit.max(*MEMORY_MIB.start());
        }
    }

    /// Checks a user's new sandbox against the project's policies, ceilings and secrets.
    pub(crate) fn check_new(&mut self, user: &str, spec: &v1::SandboxSpec) -> Result<(), Refusal> {
        let project = self.state.project_of_new(user, spec).to_owned();
        self.state.policies.check_exist(&project, spec)?;
        let version = self.cluster_version();
        if needs_enforcement(spec) && version < POLICIES
            || !needed_features(spec).is_empty() && version < AGENTS
            || spec.storage.is_some() && version < CHECKPOINTS
        {
            return Err(self.version_skew());
        }
        self.check_memory(&project, &spec.policy, spec.shape.unwrap_or_default().memory_mib)
    }

    /// Checks the spec of a run set's sandboxes against the project's policies, ceilings and secrets.
    pub(crate) fn check_template(
        &mut self,
        project: &str,
        spec: &v1::SandboxSpec,
    ) -> Result<(), Refusal> {
        self.state.policies.check_exist(project, spec)?;
        self.check_memory(project, &spec.policy, spec.shape.unwrap_or_default().memory_mib)
    }

    /// Adds the requirements that a sandbox's policy and ceilings impose on nodes.
    pub(crate) fn under_policy(
        &self,
        project: &str,
        spec: Option<&v1::SandboxSpec>,
        mut want: Requirements,
    ) -> Requirements {
        let policy = spec.map_or("", |spec| spec.policy.as_str());
        want.features.extend(self.document_features.of(project, policy));
        want.enforces_policies |= self.state.policies.has_ceiling(project);
        want
    }

    /// Refuses to start a sandbox on a drained node, or against its policy.
    pub(crate) fn check_start(&mut self, set: &v1::SetDesiredCommand) -> Result<(), Refusal> {
        self.state.check_not_drained(set)?;
        let starts = set.desired().action() == Some(Action::Start)
            && self.owned(&set.id, &set.owner).is_some_and(needs_boot);
        if starts { self.check_may_run(&set.id, &set.owner) } else { Ok(()) }
    }

    /// Refuses to start or fork a sandbox that exceeds its memory limit, or whose node would ignore
    /// its rules.
    pub(super) fn check_may_run(&mut self, id: &[u8], owner: &str) -> Result<(), Refusal> {
        self.check_may_run_with(id, owner, v1::BootSize::default())
    }

    /// Like [`Self::check_may_run`], for a sandbox that gets another size.
    pub(super) fn check_may_run_with(
        &mut self,
        id: &[u8],
        owner: &str,
        size: v1::BootSize,
    ) -> Result<(), Refusal> {
        let Some(sandbox) = self.owned(id, owner) else { return Ok(()) };
        let Some(spec) = &sandbox.spec else { return Ok(()) };
        if (needs_enforcement(spec) || self.state.policies.has_ceiling(&sandbox.project))
            && let Some(node) = self.old_node(sandbox)
        {
            return Err(Refusal::precondition(format!(
                "node `{node}`, which holds the disk of `{}`, is too old to enforce its policy, \
                 ceiling or secrets: upgrade its node agent, or create a new sandbox",
                spec.name
            )));
        }
        self.check_node_of(sandbox, &self.document_features.of(&sandbox.project, &spec.policy))?;
        let memory_mib = resized(sandbox, size).memory_mib;
        self.check_memory_of(id, owner, memory_mib)
    }

    /// Refuses an amount of memory above a sandbox's limit.
    pub(super) fn check_memory_of(
        &mut self,
        id: &[u8],
        owner: &str,
        memory_mib: u64,
    ) -> Result<(), Refusal> {
        let Some(sandbox) = self.owned(id, owner) else { return Ok(()) };
        let policy = sandbox.spec.as_ref().map(|spec| spec.policy.clone()).unwrap_or_default();
        let project = sandbox.project.clone();
        self.check_memory(&project, &policy, memory_mib)
    }

    /// Refuses a new ceiling that the node of a running sandbox would ignore.
    pub(super) fn check_enforceable(&self, ceiling: &ResourceId) -> Result<(), Refusal> {
        if self.cluster_version() < POLICIES {
            return Err(self.version_skew());
        }
        let records = self.state.sandboxes.after(None).map(|(_, record)| record);
        let running = records.filter(|it| it.computing).filter_map(|it| it.sandbox.as_ref());
        let mut bound = running.filter(|it| ceiling.name == CLUSTER || ceiling.name == it.project);
        match bound.find_map(|sandbox| self.old_node(sandbox)) {
            Some(node) => Err(Refusal::precondition(format!(
                "node `{node}` runs sandboxes under this ceiling, and is too old to enforce it: \
                 upgrade its node agent, or stop those sandboxes"
            ))),
            None => Ok(()),
        }
    }

    /// Looks up a sandbox. The state machine refuses a request for a missing one.
    fn owned(&self, id: &[u8], owner: &str) -> Option<&v1::Sandbox> {
        self.state.sandboxes.owned(id, owner).ok()?.1.sandbox.as_ref()
    }

    /// Returns the name of a sandbox's node, if that does not enforce policies.
    fn old_node(&self, sandbox: &v1::Sandbox) -> Option<&str> {
        let record = self.state.nodes.get(node_id(&sandbox.node_id).ok()?)?;
        let node = record.node.as_ref()?;
        (!node.enforces_policies && !is_declared_lost(record)).then_some(node.name.as_str())
    }

    fn check_memory(&mut self, project: &str, policy: &str, wanted: u64) -> Result<(), Refusal> {
        let exceeded = self.memory_limit(project, policy).filter(|(limit, _)| wanted > *limit);
        let Some((limit, (project, name))) = exceeded else { return Ok(()) };
        let origin = match (project.as_str(), name.as_str()) {
            ("", _) => "the cluster's ceiling".to_owned(),
            (project, "") => format!("the ceiling of project `{project}`"),
            (_, name) => format!("policy `{name}`"),
        };
        Err(Refusal::precondition(format!(
            "{origin} limits memory to {}, and the sandbox would have {}: give it less memory",
            amount(limit),
            amount(wanted)
        )))
    }

    /// Returns the lowest memory limit of a policy and its ceilings, and the document that has it.
    fn memory_limit(&mut self, project: &str, policy: &str) -> Option<(u64, Key)> {
        let policies = &self.state.policies;
        if policies.documents.is_empty() {
            return None;
        }
        let stored = layers(project, policy).into_iter();
        let limits = stored.filter(|key| policies.documents.contains_key(key)).filter_map(|key| {
            let parse = || Document::parse(policies.document(&key)).ok()?.limits.memory_mib;
            let limit = *self.memory_limits.entry(key.clone()).or_insert_with(parse);
            Some((limit?, key))
        });
        limits.min()
    }
}

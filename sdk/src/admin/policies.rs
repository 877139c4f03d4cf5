//! Ceilings, allowances, and the rules that apply to a sandbox.

use std::time::Duration;

use towline_proto::reason::Reason;
use towline_proto::v1::{self, ResourceKind, resource, resource_spec};

use super::{Kind, ResourceName};
use crate::rpc::call;
use crate::session::new_key;
use crate::{Client, Error, ErrorKind, Result};

/// The name of the cluster's ceiling. A project's ceiling has the project's name.
pub const CLUSTER_CEILING: &str = "*";

/// An operator's bound on all policies of the cluster or of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CeilingSpec {
    /// The TOML document, in the format of a policy.
    pub document: String,
}

impl Kind for CeilingSpec {
    type Status = v1::PolicyStatus;
    const KIND: ResourceKind = ResourceKind::Ceiling;

    fn into_spec(self) -> resource_spec::Kind {
        resource_spec::Kind::Ceiling(v1::PolicySpec { document: self.document })
    }

    fn from_parts(
        spec: resource_spec::Kind,
        status: resource::Status,
    ) -> Option<(Self, Self::Status)> {
        match (spec, status) {
            (resource_spec::Kind::Ceiling(spec), resource::Status::Policy(status)) => {
                Some((Self { document: spec.document }, status))
            }
            _ => None,
        }
    }
}

/// Combines a policy with the ceilings of the cluster and of its project.
pub(crate) fn access_of(
    policy: super::Object<v1::PolicySpec>,
    cluster: Option<super::Object<CeilingSpec>>,
    project: Option<super::Object<CeilingSpec>>,
) -> v1::SandboxAccess {
    let is_stored = policy.status.updated_ms != 0;
    v1::SandboxAccess {
        policy: policy.name,
        project: policy.project,
        document: if is_stored { policy.spec.document } else { String::new() },
        cluster_ceiling: cluster.map(|ceiling| ceiling.spec.document).unwrap_or_default(),
        project_ceiling: project.map(|ceiling| ceiling.spec.document).unwrap_or_default(),
        ..Default::default()
    }
}

impl Client {
    /// Allows a destination for one sandbox, for `ttl` or permanently.
    pub async fn set_allowance(
        &self,
        sandbox: &v1::Sandbox,
        pattern: &str,
        ttl: Option<Duration>,
    ) -> Result<v1::Sandbox> {
        let ttl_s = ttl.map_or(0, |ttl| ttl.as_secs().max(1));
        let request = v1::SetAllowanceRequest { ttl_s, ..allowance(sandbox, pattern) };
        call!(self.control_plane(), set_allowance, request).await
    }

    /// Removes an allowance, or a destination that the sandbox was created with.
    pub async fn remove_allowance(
        &self,
        sandbox: &v1::Sandbox,
        pattern: &str,
    ) -> Result<v1::Sandbox> {
        let request = v1::SetAllowanceRequest { remove: true, ..allowance(sandbox, pattern) };
        call!(self.control_plane(), set_allowance, request).await
    }

    /// Narrows a sandbox's network to some of the destinations of its policy. `None` lifts that.
    pub async fn restrict_network(
        &self,
        sandbox: &v1::Sandbox,
        to: Option<v1::NetworkRestriction>,
    ) -> Result<v1::Sandbox> {
        let restriction = Some(v1::RestrictionChange { to });
        let request = v1::SetAllowanceRequest { restriction, ..allowance(sandbox, "") };
        call!(self.control_plane(), set_allowance, request).await
    }

    /// Returns a policy and its ceilings as a node receives them, without `now_ms`. An empty
    /// `project` selects the caller's.
    pub async fn policy_access(&self, project: &str, policy: &str) -> Result<v1::SandboxAccess> {
        let admin = self.admin();
        let policy = if policy.is_empty() { "public" } else { policy };
        let access = v1::SandboxAccess {
            policy: policy.to_owned(),
            project: project.to_owned(),
            ..Default::default()
        };

        let project_ceiling = async {
            if project.is_empty() { None } else { Some(admin.get::<CeilingSpec>(project).await) }
        };
        // The box keeps three large futures out of each caller's.
        let (record, cluster_ceiling, project_ceiling) = Box::pin(futures_util::future::join3(
            admin.get::<v1::PolicySpec>(ResourceName::in_project(project, policy)),
            admin.get::<CeilingSpec>(CLUSTER_CEILING),
            project_ceiling,
        ))
        .await;

        let record = match record {
            // An older control plane has only these two policies, and refuses the kind.
            Err(error)
                if error.kind() == ErrorKind::Refused(Reason::InvalidArgument)
                    && matches!(policy, "public" | "none") =>
            {
                return Ok(access);
            }
            record => record?,
        };
        let record = record.ok_or_else(|| {
            let message = format!("no policy `{}`", policy.escape_debug());
            Error::new(ErrorKind::Refused(Reason::NotFound), message)
        })?;

        let cluster_ceiling = cluster_ceiling?;
        let project_ceiling = match project_ceiling {
            Some(project_ceiling) => project_ceiling?,
            // Only the policy's record names the caller's project.
            None => admin.get::<CeilingSpec>(&record.project).await?,
        };
        Ok(access_of(record, cluster_ceiling, project_ceiling))
    }

    /// Like [`Self::policy_access`], with a sandbox's allowances and the hosts of its secrets.
    pub async fn sandbox_access(&self, sandbox: &v1::Sandbox) -> Result<v1::SandboxAccess> {
        let spec = sandbox.spec.clone().unwrap_or_default();
        let mut access = self.policy_access(&sandbox.project, &spec.policy).await?;
        access.sandbox_id.clone_from(&sandbox.id);

        let permanent =
            spec.allow.into_iter().map(|pattern| v1::Allowance { pattern, expires_ms: 0 });
        access.allowances = permanent.chain(sandbox.allowances.clone()).collect();

        for name in spec.secrets {
            let id = ResourceName::in_project(&sandbox.project, &name);
            let spec = self.admin().get::<v1::SecretSpec>(id).await?.map(|it| it.spec);
            access.secrets.push(v1::NamedSecret { name, spec });
        }
        Ok(access)
    }
}

fn allowance(sandbox: &v1::Sandbox, pattern: &str) -> v1::SetAllowanceRequest {
    v1::SetAllowanceRequest {
        idempotency_key: new_key(),
        id: sandbox.id.clone(),
        pattern: pattern.to_owned(),
        ..Default::default()
    }
}

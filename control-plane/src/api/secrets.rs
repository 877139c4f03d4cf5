//! The two places where a member sees a secret's value: a request that sets it, and a directive to a
//! node that needs it.

use tonic::Status;
use towline_control_core::{Answer, Caller, Request};
use towline_proto::v1::{self, resource_spec::Kind};
use tracing::error;

use super::Service;
use super::operator::internal;
use crate::sealing::Sealer;

impl Service {
    /// Seals the value in a request that sets a secret. Other requests are unchanged.
    pub(super) async fn sealed(
        &self,
        caller: &Caller,
        mut put: v1::PutResourceRequest,
    ) -> Result<v1::PutResourceRequest, Status> {
        let Some(Kind::Secret(spec)) = put.spec.as_mut().and_then(|spec| spec.kind.as_mut()) else {
            return Ok(put);
        };

        // A sealed value opens only under its project's name, so resolve the default project first.
        let answer = self.core.request(caller.clone(), Request::GetOwnProject).await?;
        let Answer::Project(own) = answer else {
            return Err(Status::internal("the core did not return a project"));
        };
        let id = put.id.get_or_insert_default();
        if id.project.is_empty() {
            id.project = own.name;
        }

        towline_policy::check_secret_value(&spec.value)
            .and_then(|()| towline_policy::check_secret(&id.name, spec))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let sealer = self.keys.sealer().map_err(internal)?;
        sealer
            .seal((&id.project, &id.name), spec, &put.idempotency_key)
            .map_err(|_| Status::internal("the secret could not be encrypted"))?;
        Ok(put)
    }
}

/// Opens the sealed values of a directive. A secret that does not open is sent without a value.
pub(super) fn unseal(sealer: &Sealer, access: &mut v1::SandboxAccess) {
    for v1::NamedSecret { name, spec } in &mut access.secrets {
        let Some(spec) = spec.as_mut().filter(|spec| !spec.sealed.is_empty()) else { continue };
        if sealer.open((&access.project, name), spec).is_err() {
            error!(
                project = access.project.as_str(),
                secret = name.as_str(),
                "a secret is damaged, or `token.key` is of another cluster: set the secret again"
            );
        }
    }
}

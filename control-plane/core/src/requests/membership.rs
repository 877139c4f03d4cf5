//! The requests of and about users who have left a project.
//!
//! A former member still owns their sandboxes there. They can read, stop and remove them and take
//! out their files, but cannot run anything in them or derive anything from them.

use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::get_sandbox_request::Which;
use towline_proto::v1::resource::Status;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, ResourceId, ResourceKind, TokenRole, command::What};

use super::enrollment::is_local;
use super::subjects::{Impact, subjects};
use super::writes::check_name;
use crate::caller::{Caller, Role, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::formats::command::{OWNERSHIP, internal};
use crate::input::{Request, RequestId};
use crate::proposals::Waiter;
use crate::refusal::Refusal;
use crate::state::tenants::policies::key_of;

/// Returns the refusal for the owner of a sandbox in a project that they have left.
pub(super) fn left_project(sandbox: &v1::Sandbox) -> Refusal {
    let v1::Sandbox { project, owner, .. } = sandbox;
    let name = sandbox.spec.as_ref().map_or("", |spec| spec.name.as_str());
    let next_step = if sandbox.desired() == v1::Desired::Running && !sandbox.has_ended() {
        "sync or copy its files and remove it"
    } else {
        "ask an operator to start it so that you can fetch its files"
    };
    Refusal::precondition(format!(
        "`{owner}` is no longer a member of project `{project}`, so nothing can run in sandbox \
         `{project}/{name}`: {next_step}, or ask an operator to transfer it to a member"
    ))
    .with_reason(Reason::Forbidden)
    .with_remedy(Remedy::LeaveSandbox { sandbox: format!("{project}/{name}") })
}

impl ControlPlane {
    /// Refuses a user's write that uses one of their sandboxes in a project that they have left.
    pub(super) fn check_membership(
        &self,
        caller: &Caller,
        request: &Request,
    ) -> Result<(), Refusal> {
        if caller.role != Role::User {
            return Ok(());
        }

        let changed = self.changed_by_settings(caller, request);
        let used = subjects(request).into_iter().filter(|subject| subject.impact == Impact::Uses);
        let mut used =
            used.filter_map(|subject| self.owned_sandbox(subject.id, &caller.name)).chain(&changed);
        match used.find(|sandbox| !self.state.is_member(&caller.name, &sandbox.project)) {
            Some(sandbox) => Err(left_project(sandbox)),
            None => Ok(()),
        }
    }

    /// Returns the sandbox that a request of the declarative API runs, resizes or prolongs.
    fn changed_by_settings(&self, caller: &Caller, request: &Request) -> Option<v1::Sandbox> {
        let Request::PutResource(put) = request else { return None };
        let Kind::Sandbox(wanted) = put.spec.as_ref()?.kind.as_ref()? else { return None };
        let current = self.state.resource(caller, put.id.as_ref()?).ok()?;
        let Status::Sandbox(sandbox) = current.status? else { return None };
        let spec = sandbox.spec.as_ref()?;
        let shape = spec.shape?;

        let is_resized = (wanted.cpus, wanted.memory_mib) != (shape.cpus, shape.memory_mib);
        let is_used = wanted.desired().is_up() || is_resized || wanted.timeout_s != spec.timeout_s;
        if is_used { Some(sandbox) } else { None }
    }

    /// Refuses a user who is revoked. The driver checks each certificate when a call arrives, but
    /// the revocation may have been applied while the request waited.
    pub(super) fn check_not_revoked(&self, caller: &Caller) -> Result<(), Refusal> {
        let user = &caller.name;
        // A revoked user may have enrolled again after the backup that a recovery started from. Their
        // newer certificate is refused too, because the state does not know their project.
        let is_revoked = matches!(caller.role, Role::User | Role::Operator)
            && !is_local(user)
            && self.state.revoked.has(TokenRole::User, user);
        if !is_revoked {
            return Ok(());
        }

        let message = format!(
            "`{user}` was revoked: ask an operator for a new join token and log in with it"
        );
        Err(Refusal::unauthenticated(message)
            .with_remedy(Remedy::CreateUserToken { user: user.clone() }))
    }

    /// Returns the refusal for a name that is not in the caller's project, if it is that of their
    /// sandbox in a project that they have left.
    pub(super) fn name_left_behind(
        &self,
        caller: &Caller,
        request: &v1::GetSandboxRequest,
    ) -> Option<Refusal> {
        let (Role::User, Some(Which::Name(name))) = (caller.role, &request.which) else {
            return None;
        };

        let state = &self.state;
        let projects = state.projects.by_name.keys();
        let mut named = projects
            .filter_map(|project| state.sandboxes.by_name(project, name)?.1.sandbox.as_ref());
        let project = &named.find(|sandbox| sandbox.owner == caller.name)?.project;

        let sandbox = format!("{project}/{name}");

        let message = format!(
            "no sandbox named `{name}` in project `{}`: the one in project `{}`, which you have left, \
             is named `{sandbox}`",
            state.projects.of_user(&caller.name),
            project
        );
        Some(Refusal::not_found(message).with_remedy(Remedy::LeaveSandbox { sandbox }))
    }

    /// Returns a policy or a ceiling of another project that binds one of the caller's sandboxes.
    /// A client needs its file rules to sync that sandbox.
    pub(super) fn rules_left_behind(
        &self,
        caller: &Caller,
        id: &ResourceId,
    ) -> Option<v1::Resource> {
        if !matches!(id.kind(), ResourceKind::Policy | ResourceKind::Ceiling) {
            return None;
        }

        let sandboxes = &self.state.sandboxes;
        let key = key_of(id);
        let mut bound =
            sandboxes.references.under(&key).filter_map(|id| sandboxes.get(id)?.sandbox.as_ref());
        bound.find(|sandbox| sandbox.owner == caller.name)?;

        // The caller can no longer see the project, so read the document with an operator's role.
        self.state.resource(&Caller { role: Role::Operator, name: caller.name.clone() }, id).ok()
    }

    /// Returns whether a deletion needs the command that records a user's removal. While a member
    /// lacks it, only a user who is not revoked can be removed, and the record is made later.
    pub(super) fn records_removal(&self, id: &ResourceId) -> bool {
        id.kind() == ResourceKind::User
            && (self.cluster_version() >= OWNERSHIP || self.state.is_revoked_user(&id.name))
    }

    /// Queues the record of a missed removal, ahead of the command that gives the name to a new user.
    pub(super) fn separate_from_earlier_user(&mut self, name: &str) -> Result<(), Refusal> {
        if !self.state.is_removal_missed(name) {
            return Ok(());
        }
        if self.cluster_version() < OWNERSHIP {
            return Err(self.version_skew());
        }
        self.pending.push((Waiter::Internal, internal(What::RecordRemoval(name.to_owned()))));
        Ok(())
    }

    pub(super) fn transfer_ownership(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::TransferOwnershipRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let transfer = request.transfer.unwrap_or_default();
        check_name("the current owner", &transfer.from)?;
        check_name("the new owner", &transfer.to)?;
        if let Some(v1::transfer::Object::SandboxId(sandbox)) = &transfer.object {
            self.state.check_access_is_settled(sandbox, "")?;
        }
        self.queue_proposal(id, Some(key), What::Transfer(transfer));
        Ok(())
    }
}

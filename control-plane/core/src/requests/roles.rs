//! The roles of users: applies assigned roles to requests, and tracks the roles in certificates.

use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRole, command::What};

use super::enrollment::is_person;
use crate::caller::{Caller, Role};
use crate::control_plane::ControlPlane;
use crate::formats::command::internal;
use crate::input::Request;
use crate::proposals::Waiter;
use crate::refusal::Refusal;
use crate::versions::Feature;

impl ControlPlane {
    /// Replaces the role from the caller's certificate with the assigned one, if there is one.
    pub(super) fn with_assigned_role(
        &mut self,
        caller: Caller,
        request: &Request,
    ) -> Result<Caller, Refusal> {
        let certified = caller.role;
        let caller = self.state.with_assigned_role(caller);
        if certified == caller.role {
            self.note_role(&caller);
        }

        // A node trusts the certificate, and lets an operator read every image in its store. A demoted
        // operator who still has that certificate must therefore get no ticket for a store.
        let is_for_store = matches!(request, Request::IssueTicket(it) if it.sandbox_id.is_empty());
        if is_for_store && (certified, caller.role) == (Role::Operator, Role::User) {
            return Err(Refusal::precondition(format!(
"`{}` is no longer an operator, but has an operator's certificate: enroll again with a user's join token",
caller.name
))
.with_reason(Reason::Forbidden)
.with_remedy(Remedy::CreateUserToken { user: caller.name }));
        }
        Ok(caller)
    }

    /// Remembers the role of a caller, in case their enrollment did not record it.
    fn note_role(&mut self, caller: &Caller) {
        let role = match caller.role {
            Role::User => TokenRole::User,
            Role::Operator => TokenRole::Operator,
            Role::Node | Role::Member | Role::Stranger => return,
        };

        let known = self.seen_roles.get(&caller.name).copied();
        let is_news = known != Some(role) && known != Some(TokenRole::Operator);
        if is_news
            && self.state.has_user(&caller.name)
            && self.state.projects.role_of(&caller.name).assigned == 0
        {
            self.seen_roles.insert(caller.name.clone(), role);
        }
    }

    /// Returns the role that is assigned to a user, else the highest one that they are known to have.
    pub(super) fn known_role(&self, user: &str) -> TokenRole {
        let record = self.state.projects.role_of(user);
        match (record.assigned(), record.enrolled(), self.seen_roles.get(user).copied()) {
            (TokenRole::Unspecified, TokenRole::Unspecified, Some(presented))
            | (TokenRole::Unspecified, _, Some(presented @ TokenRole::Operator)) => presented,
            (TokenRole::Unspecified, enrolled, _) => enrolled,
            (assigned, ..) => assigned,
        }
    }

    /// Queues the command that records the role of an enrollment. Recording begins with a new
    /// cluster's first operator, or once an operator has changed a user, so that enrollments do not
    /// prevent the downgrade of an upgraded cluster.
    pub(super) fn record_role(&mut self, used: &v1::UseTokenCommand) {
        let token = self.state.tokens.valid_for(used, self.time_ms());
        let Some(role) = token.map(v1::TokenRecord::role).filter(|role| is_person(*role)) else {
            return;
        };

        let projects = &self.state.projects;
        let is_first_operator = projects.users.is_empty() && role == TokenRole::Operator;
        let records_roles = is_first_operator || !projects.roles.is_empty();
        if records_roles && self.cluster_version() >= Feature::Resources.versions().command {
            let record = v1::RecordRoleCommand { user: used.name.clone(), role: role.into() };
            self.pending.push((Waiter::Internal, internal(What::RecordRole(record))));
        } else if self.seen_roles.get(&used.name) != Some(&TokenRole::Operator) {
            self.seen_roles.insert(used.name.clone(), role);
        }
    }
}

//! Project membership of users: it survives a second join token and is restored after a recovery.
//!
//! Applying `UseToken` always puts the user into the token's project. The leader therefore decides
//! here, at request time and with commands that every member knows, which project that is.

use towline_proto::ids::SandboxId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRecord, TokenRole, command::What};

use crate::caller::{Caller, Role};
use crate::control_plane::ControlPlane;
use crate::formats::command::internal;
use crate::proposals::Waiter;
use crate::refusal::Refusal;
use crate::state::tenants::projects::DEFAULT_PROJECT;

/// Lifetime of the internal token that records a membership. The next command consumes it.
const INTERNAL_TOKEN_LIFETIME_MS: u64 = 60_000;

impl ControlPlane {
    /// Returns the project of a new token: the requested one, else that of the named user, else
    /// that of the newest unused token for the same name, else the default project.
    pub(super) fn project_for_token<'a>(&'a self, request: &'a v1::CreateTokenRequest) -> &'a str {
        if !request.project.is_empty() {
            return &request.project;
        }
        if !is_person(request.role()) || request.name.is_empty() {
            return DEFAULT_PROJECT;
        }

        let current = self.state.projects.users.get(&request.name);
        let project =
            current.or_else(|| self.tokens_for(&request.name).last().map(|token| &token.project));
        project.map_or(DEFAULT_PROJECT, String::as_str)
    }

    /// Queues the commands that follow the use of a token, so that no token moves a user by
    /// accident.
    pub(super) fn preserve_project(&mut self, used: &v1::UseTokenCommand) {
        let token = self.state.tokens.valid_for(used, self.time_ms());
        let Some(token) = token.filter(|token| is_person(token.role())) else { return };
        let current = self.state.projects.of_user(&used.name).to_owned();
        if token.project == current {
            return;
        }

        if token.name.is_empty() && token.project == DEFAULT_PROJECT {
            // The token names neither a user nor a project, so it must not move this user.
            return self.record_membership(&used.name, &current);
        }

        // The user moves. Revoke tokens for the previous project, which would undo that.
        let outdated = self.tokens_for(&used.name).filter(|token| token.project == current);
        let revocations: Vec<What> =
            outdated.map(|token| What::RevokeToken(token.id.clone())).collect();
        self.pending.extend(revocations.into_iter().map(|what| (Waiter::Internal, internal(what))));
    }

    /// Returns whether the caller has a valid certificate whose enrollment was lost in a recovery.
    pub(super) fn lost_enrollment(&self, caller: &Caller) -> bool {
        matches!(caller.role, Role::User | Role::Operator) && self.is_unrecorded(&caller.name)
    }

    /// Restores a lost enrollment where the project is known, and refuses the user where it is not:
    /// in the default project the user would escape the quota.
    pub(super) fn check_enrollment(&mut self, caller: &Caller) -> Result<(), Refusal> {
        if !self.lost_enrollment(caller) {
            return Ok(());
        }

        // The user's newest sandbox is the only evidence of their project.
        let name = &caller.name;
        let sandboxes = self.state.sandboxes.after(None);
        let own = sandboxes.filter_map(|(_, record)| record.sandbox.as_ref());
        let project = own.filter(|it| it.owner == *name).last().map(|it| it.project.clone());

        if caller.role == Role::Operator {
            // Operators repair the cluster after a recovery, so they are never refused.
            self.record_membership(name, project.as_deref().unwrap_or(DEFAULT_PROJECT));
            return Ok(());
        }

        let Some(project) = project else {
            return Err(Refusal::precondition(format!(
                "the control plane was recovered from a state in which `{name}` was not enrolled \
                 yet: ask an operator for a new join token for that name and project, and log in \
                 with it"
            ))
            .with_remedy(Remedy::EnrollAgain { user: name.clone() }));
        };

        self.record_membership(name, &project);
        Err(Refusal::unavailable(format!(
            "the enrollment of `{name}` is being restored: try again"
        )))
    }

    /// Restores the enrollment of the owner of a sandbox that a node reports after a recovery.
    pub(crate) fn restore_owner(&mut self, sandbox: &v1::DesiredSandbox) {
        let id = SandboxId::try_from(sandbox.sandbox_id.as_slice());
        if id.is_ok_and(|id| self.state.may_have_forgotten(id))
            && !sandbox.project.is_empty()
            && self.is_unrecorded(&sandbox.owner)
        {
            self.record_membership(&sandbox.owner, &sandbox.project);
        }
    }

    fn is_unrecorded(&self, user: &str) -> bool {
        !self.state.forgotten.is_empty()
            && !self.state.projects.users.contains_key(user)
            && !self.state.revoked.has(TokenRole::User, user)
            && !is_local(user)
    }

    /// Iterates over the unused tokens that name this user, oldest first.
    pub(super) fn tokens_for<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a TokenRecord> {
        let now_ms = self.time_ms();
        let tokens = self.state.tokens.by_id.values();
        tokens.filter(move |it| it.name == user && is_person(it.role()) && it.expires_ms > now_ms)
    }

    /// Puts a user into a project, by creating a token and using it at once. No caller can use that
    /// token: no secret has an empty digest.
    fn record_membership(&mut self, user: &str, project: &str) {
        let id = self.new_id().to_vec();
        let token = TokenRecord {
            id: id.clone(),
            secret_sha256: Vec::new(),
            role: TokenRole::User.into(),
            project: project.to_owned(),
            expires_ms: self.time_ms().saturating_add(INTERNAL_TOKEN_LIFETIME_MS),
            uses_left: 1,
            name: user.to_owned(),
        };

        let used = v1::UseTokenCommand { id, secret_sha256: Vec::new(), name: user.to_owned() };
        let commands = [What::CreateToken(token), What::UseToken(used)];
        self.pending.extend(commands.map(|what| (Waiter::Internal, internal(what))));
    }
}

pub(super) fn is_person(role: TokenRole) -> bool {
    matches!(role, TokenRole::User | TokenRole::Operator)
}

/// Returns whether the name is that of a caller that never enrolls: the member itself, or `uid-N`
/// on its admin socket.
pub(super) fn is_local(name: &str) -> bool {
    name.is_empty() || name.strip_prefix("uid-").is_some_and(|uid| uid.parse::<u32>().is_ok())
}

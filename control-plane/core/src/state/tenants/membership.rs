//! Whether the owner of a sandbox is still a member of its project.
//!
//! Nothing is stored: access is derived from the current membership wherever it is granted. It thus
//! returns with the owner, and does not depend on which command or which release has moved them.

use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, ResourceKind, TokenRole, command::What};

use crate::refusal::Refusal;
use crate::state::{ApplyResult, Changes, State};

/// The projects that a user has access to.
#[derive(Debug, PartialEq, Eq)]
enum Membership {
    None,
    Of(String),
    /// The user is an operator.
    All,
}

impl State {
    /// Returns whether a user has access to a project now.
    pub fn is_member(&self, user: &str, project: &str) -> bool {
        match self.membership(user) {
            Membership::None => false,
            Membership::Of(own) => own == project,
            Membership::All => true,
        }
    }

    /// Returns whether a user can still log in, but belongs to another project than this one.
    pub(in crate::state) fn has_moved_away(&self, user: &str, project: &str) -> bool {
        matches!(self.membership(user), Membership::Of(own) if own != project)
    }

    fn membership(&self, user: &str) -> Membership {
        if self.revoked.has(TokenRole::User, user) && !self.has_user(user) {
            return Membership::None;
        }
        let role = self.projects.role_of(user);
        match (role.assigned(), role.enrolled()) {
            (TokenRole::Operator, _) | (TokenRole::Unspecified, TokenRole::Operator) => {
                Membership::All
            }
            _ => Membership::Of(self.projects.of_user(user).to_owned()),
        }
    }

    /// Iterates over the sandboxes of a user, in all projects.
    pub(crate) fn sandboxes_of<'a>(
        &'a self,
        user: &'a str,
    ) -> impl Iterator<Item = (SandboxId, &'a v1::Sandbox)> {
        let all = self.sandboxes.after(None);
        all.filter_map(|(id, record)| Some((id, record.sandbox.as_ref()?)))
            .filter(move |(_, sandbox)| sandbox.owner == user)
    }

    /// Applies a command. If it changes a user's membership, the nodes of their sandboxes are told.
    pub(in crate::state) fn apply_following_membership(
        &mut self,
        command: &v1::Command,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let Some(user) = command.what.as_ref().and_then(affected_user) else {
            return self.apply_command(command, changes);
        };
        let before = self.membership(user);
        let result = self.apply_command(command, changes);
        if self.membership(user) != before {
            changes.access.extend(self.sandboxes_of(user).map(|(id, _)| id));
        }
        result
    }
}

/// Returns the user whose membership a command may change.
fn affected_user(what: &What) -> Option<&str> {
    match what {
        What::UseToken(used) => Some(&used.name),
        What::RevokeIdentity(revoke) => Some(&revoke.name),
        What::RecordRole(record) => Some(&record.user),
        What::SignOn(sign_on) => Some(&sign_on.record.as_ref()?.user),
        What::ChangeResource(change) => {
            Some(&change.id.as_ref().filter(|id| id.kind() == ResourceKind::User)?.name)
        }
        _ => None,
    }
}

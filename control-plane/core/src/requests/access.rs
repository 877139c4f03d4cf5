//! Access management: enrolling, listing and revoking identities.

use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Access, Command, RevokeAccessRequest, TokenRole, command::What};

use crate::caller::{Caller, Role, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::input::{Effect, RequestId};
use crate::proposals::Waiter;
use crate::refusal::Refusal;
use crate::state::tenants::tokens;

impl ControlPlane {
    /// Enrolls an identity with a join token.
    ///
    /// A caller that lost the response retries with the same public key, when its name already
    /// exists. To recognize that retry, the name and key are stored as the idempotency record of a
    /// no-op command.
    pub(super) fn use_token(
        &mut self,
        id: RequestId,
        used: v1::UseTokenCommand,
        key_sha256: &[u8],
        is_back: bool,
    ) -> Result<(), Refusal> {
        let mut retry_record = None;
        if let Some(role) = self.state.role_of_unnamed_token(&used) {
            // Real caller names contain no spaces, so this one cannot collide.
            let newcomer = Caller { role: Role::Stranger, name: format!("join {}", used.name) };
            let key = idempotency_for(&newcomer, key_sha256, &used)?;
            let is_retry = matches!(self.state.dedup.stored_response(&key), Some(Ok(_)));
            // A returning node has proved that the name is its own.
            let is_back = is_back && role == TokenRole::Node;
            self.state.check_name_available(role, &used.name, is_back || is_retry)?;
            retry_record =
                Some(Command { idempotency: Some(key), what: Some(What::AdvanceTime(true)) });
        }

        let token = self.state.tokens.valid_for(&used, self.time_ms());
        if token.is_some_and(|token| super::enrollment::is_person(token.role())) {
            self.separate_from_earlier_user(&used.name)?;
        }

        self.queue_proposal(id, None, What::UseToken(used.clone()));
        self.preserve_project(&used);
        self.record_role(&used);
        self.pending.extend(retry_record.map(|command| (Waiter::Internal, command)));
        Ok(())
    }

    pub(super) fn revoke_access(
        &mut self,
        id: RequestId,
        caller: &Caller,
        revoke: RevokeAccessRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &revoke.idempotency_key, &revoke)?;
        if matches!(revoke.role(), TokenRole::Unspecified | TokenRole::Member) {
            return Err(Refusal::invalid(
                "only users and nodes can be revoked: specify one, or remove the member instead",
            )
            .with_remedy(Remedy::RemoveMember { member: revoke.name }));
        }

        if !revoke.force {
            self.check_revoked(caller, &revoke)?;
        }

        let command = v1::RevokeIdentityCommand { role: revoke.role, name: revoke.name };
        self.queue_proposal(id, Some(key), What::RevokeIdentity(command));
        Ok(())
    }

    /// Refuses revocations that are likely mistakes: the caller's own name, or an unknown one.
    fn check_revoked(&self, caller: &Caller, revoke: &RevokeAccessRequest) -> Result<(), Refusal> {
        let is_node = revoke.role() == TokenRole::Node;
        let name = &revoke.name;
        if !is_node && *name == caller.name {
            return Err(Refusal::precondition(
                "this would revoke your own access: ask another operator, use a member's admin \
                 socket, or force the revocation",
            )
            .with_remedy(Remedy::ForceSelfRevocation));
        }

        let is_known = if is_node {
            self.state.nodes.id_of(name).is_some()
        } else {
            self.state.projects.users.contains_key(name)
        };
        if is_known {
            return Ok(());
        }

        let kind = if is_node { "node" } else { "user" };
        Err(Refusal::not_found(format!(
            "no {kind} `{name}`: check the name, or force the revocation"
        ))
        .with_remedy(Remedy::ForceRevocation))
    }

    /// Publishes a changed revocation list to the driver and the nodes. The driver receives it
    /// before the response to any enrollment in the same step.
    pub(crate) fn publish_revocations(&mut self, effects: &mut Vec<Effect>) {
        if !std::mem::take(&mut self.revocations_changed) {
            return;
        }

        let revocations = self.state.revocations();
        effects.extend(self.sessions.publish_revocations(&self.state));
        effects.insert(0, Effect::Revoked(revocations));
    }

    /// Lists users, nodes and members.
    pub(super) fn access(&self) -> Vec<Access> {
        let members = self.members().into_iter().filter_map(|member| member.record);
        let members = members.map(|member| Access {
            role: TokenRole::Member.into(),
            name: member.name,
            ..Access::default()
        });

        let others = self.state.access().into_iter().map(|access| match access.role() {
            TokenRole::User => Access { user_role: self.known_role(&access.name).into(), ..access },
            _ => access,
        });
        others.chain(members).collect()
    }

    /// Lists the join tokens that are still valid.
    pub(super) fn tokens(&self) -> Vec<v1::Token> {
        let now_ms = self.time_ms();
        let valid = self.state.tokens.by_id.values().filter(|token| token.expires_ms > now_ms);
        valid.map(tokens::view).collect()
    }
}

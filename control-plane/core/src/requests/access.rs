//! Who may use the cluster: what operators see of it, and how they shut somebody out.

use towline_proto::v1::{self, Access, Command, RevokeAccessRequest, TokenRole, command::What};

use crate::control_plane::ControlPlane;
use crate::input::{Caller, Effect, RequestId, Role};
use crate::raft::proposals::Waiter;
use crate::refusal::Refusal;
use crate::requests::writes::idempotency_for;

impl ControlPlane {
    /// Lets somebody in by a token.
    ///
    /// Whoever has lost the answer asks again with the same key, and is no newcomer any more. So it is kept for
    /// a while which key came under which name: as the answer to a command that does nothing else.
    pub(crate) fn use_token(
        &mut self,
        id: RequestId,
        used: v1::UseTokenCommand,
        key_sha256: &[u8],
        is_back: bool,
    ) -> Result<(), Refusal> {
        let mut noted = None;
        if let Some(role) = self.state.role_for_anybody(&used) {
            // No caller's name has a space in it.
            let newcomer = Caller { role: Role::Stranger, name: format!("join {}", used.name) };
            let key = idempotency_for(&newcomer, key_sha256, &used)?;
            let came_before = matches!(self.state.dedup.earlier(&key), Some(Ok(_)));
            // A node that is back is nobody else of that name.
            let is_back = is_back && role == TokenRole::Node;
            self.state.check_newcomer(role, &used.name, is_back || came_before)?;
            noted = Some(Command { idempotency: Some(key), what: Some(What::AdvanceTime(true)) });
        }
        self.queue_proposal(id, None, What::UseToken(used.clone()));
        self.preserve_project(&used);
        self.pending.extend(noted.map(|noted| (Waiter::Nobody, noted)));
        Ok(())
    }

    pub(crate) fn revoke_access(
        &mut self,
        id: RequestId,
        caller: &Caller,
        revoke: RevokeAccessRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &revoke.idempotency_key, &revoke)?;
        if matches!(revoke.role(), TokenRole::Unspecified | TokenRole::Member) {
            return Err(Refusal::invalid(
                "say whether it is a user or a node; `tow member remove` takes a member out",
            ));
        }
        if !revoke.force {
            self.check_revoked(caller, &revoke)?;
        }
        let command = v1::RevokeIdentityCommand { role: revoke.role, name: revoke.name };
        self.queue_proposal(id, Some(key), What::RevokeIdentity(command));
        Ok(())
    }

    /// Refuses what may be a mistake.
    fn check_revoked(&self, caller: &Caller, revoke: &RevokeAccessRequest) -> Result<(), Refusal> {
        let (is_node, name) = (revoke.role() == TokenRole::Node, &revoke.name);
        if !is_node && *name == caller.name {
            return Err(Refusal::precondition(
                "that is you, and this machine would be shut out, too: ask another operator, or \
                 use a member's admin socket (--admin-socket); --force does it all the same",
            ));
        }
        let is_known = match is_node {
            true => self.state.nodes.id_of(name).is_some(),
            false => self.state.projects.users.contains_key(name),
        };
        if is_known {
            return Ok(());
        }
        let who = if is_node { "no node" } else { "nobody" };
        Err(Refusal::not_found(format!(
            "{who} called `{name}` is known: see `tow access ls`; --force shuts the name out all \
             the same"
        )))
    }

    /// Tells the driver and the nodes who was shut out, if that changed. The driver hears it before
    /// anybody is answered who was let in again in the same step.
    pub(crate) fn tell_revoked(&mut self, effects: &mut Vec<Effect>) {
        if !std::mem::take(&mut self.revoked_untold) {
            return;
        }
        let revocations: Vec<_> = self.state.revoked.iter().cloned().collect();
        effects.extend(self.sessions.tell_revoked());
        effects.insert(0, Effect::Revoked(revocations));
    }

    /// People, nodes and members.
    pub(crate) fn access(&self) -> Vec<Access> {
        let members = self.members().into_iter().filter_map(|member| member.record);
        let members = members.map(|member| Access {
            role: TokenRole::Member.into(),
            name: member.name,
            ..Access::default()
        });
        self.state.access().into_iter().chain(members).collect()
    }

    /// Join tokens that can still be used.
    pub(crate) fn tokens(&self) -> Vec<v1::Token> {
        let now_ms = self.time_ms();
        let good = self.state.tokens.by_id.values().filter(|token| token.expires_ms > now_ms);
        let tokens = good.map(|token| v1::Token {
            id: token.id.clone(),
            role: token.role,
            project: token.project.clone(),
            expires_ms: token.expires_ms,
            uses_left: token.uses_left,
            name: token.name.clone(),
        });
        tokens.collect()
    }
}

//! Single sign-on: admits a user whom a member has authenticated, and ends the user's session.

use towline_proto::ids::TokenId;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRole, command::What};

use super::enrollment::is_local;
use super::writes::check_name;
use crate::caller::{Caller, Role, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::input::RequestId;
use crate::refusal::Refusal;
use crate::state::tenants::scoped_tokens::holder;
use crate::state::tenants::visibility::user_of;

/// Lifetime of the join token that a client receives through its browser.
const TOKEN_LIFE_MS: u64 = 300_000;
/// Maximum number of a user's unused tokens, so that one user cannot fill the cluster's table.
const TOKENS_MAX: usize = 20;

impl ControlPlane {
    pub(super) fn sign_on(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::SignOnRequest,
        (token, secret_sha256): (TokenId, Vec<u8>),
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let v1::SignOnRequest { user, issuer, subject, project, .. } = request;
        check_name("a user", &user)?;
        check_name("an issuer", &issuer)?;
        check_name("a subject", &subject)?;
        if is_local(&user) || holder(&user).is_some() {
            return Err(Refusal::forbidden(format!("the name `{user}` is reserved")));
        }
        if request.wants_token && self.tokens_for(&user).count() >= TOKENS_MAX {
            return Err(Refusal::precondition(format!(
                "`{user}` has {TOKENS_MAX} unused codes or join tokens: use one, or wait five minutes"
            )));
        }

        let role = if request.is_operator { TokenRole::Operator } else { TokenRole::User };
        let now_ms = self.time_ms();
        let token = request.wants_token.then(|| v1::TokenRecord {
            id: token.to_vec(),
            secret_sha256,
            role: role.into(),
            project: project.clone(),
            expires_ms: now_ms.saturating_add(TOKEN_LIFE_MS),
            uses_left: 1,
            name: user.clone(),
        });

        let expires_ms = now_ms.saturating_add(request.session_s.saturating_mul(1000));
        let command = v1::SignOnCommand {
            record: Some(v1::SignOnRecord { user, issuer, subject, expires_ms }),
            spec: Some(v1::UserSpec { project, role: role.into() }),
            adopt: request.adopt,
            token,
        };
        self.queue_proposal(id, Some(key), What::SignOn(command));
        Ok(())
    }

    /// Refuses a user who is revoked or whose single sign-on has expired, and their tokens' holders.
    /// Certificates renew themselves, so without this nobody would lose access by leaving a group.
    pub(super) fn check_signed_on(&self, caller: &Caller) -> Result<(), Refusal> {
        self.check_not_revoked(caller)?;
        if self.state.sign_ons.is_empty() || !matches!(caller.role, Role::User | Role::Operator) {
            return Ok(());
        }

        let user = user_of(&self.state, caller).name;
        let end_ms = self.state.sign_ons.get(&user).map_or(0, |record| record.expires_ms);
        if end_ms == 0 || end_ms > self.time_ms() {
            return Ok(());
        }

        let message = format!("the single sign-on session of `{user}` has expired: sign on again");
        Err(Refusal::unauthenticated(message).with_remedy(Remedy::SignOn))
    }
}

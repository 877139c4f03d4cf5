//! Creating, listing and revoking scoped tokens.

use prost::Message as _;
use towline_proto::ids::TokenId;
use towline_proto::v1::{self, ScopedToken, TokenScope, Verb, command::What};

use super::{check_rights_within, require, scope_of};
use crate::admission::rights::check_rights;
use crate::caller::{Caller, Role, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::input::{Answer, RequestId};
use crate::refusal::{Refusal, excerpt};
use crate::requests::enrollment::is_local;
use crate::state::tenants::scoped_tokens::holder;
use crate::state::tenants::tokens::token_id;
use crate::state::tenants::visibility::token_of_caller;

/// The default and the maximum lifetime of a token.
const LIFETIME_S: u64 = 3600;
const LIFETIME_MAX_S: u64 = 90 * 24 * 3600;
/// Maximum value of `TokenScope.sandboxes_max`.
const SANDBOXES_MAX: u32 = 1000;
/// Maximum size of an encoded scope, and length of a description.
const SCOPE_BYTES_MAX: usize = 4096;
const DESCRIPTION_MAX: usize = 128;
/// Maximum length of a chain of derived tokens.
const DEPTH_MAX: usize = 8;

pub(super) fn no_token(id: TokenId) -> Refusal {
    Refusal::not_found(format!("no scoped token {id}: it may have expired"))
}

/// Validates the parts of a request that depend on no state.
fn check_form(request: &v1::CreateScopedTokenRequest, scope: &TokenScope) -> Result<(), Refusal> {
    let description = &request.description;
    let are_known = scope
        .verbs
        .iter()
        .all(|verb| Verb::try_from(*verb).is_ok_and(|verb| verb != Verb::Unspecified));
    let creates = scope.verbs.contains(&Verb::Create.into());

    let problem = if request.ttl_s > LIFETIME_MAX_S {
        format!("a scoped token lasts at most {} days", LIFETIME_MAX_S / (24 * 3600))
    } else if description.len() > DESCRIPTION_MAX || description.contains(char::is_control) {
        format!("a description has at most {DESCRIPTION_MAX} bytes, on one line")
    } else if scope.encoded_len() > SCOPE_BYTES_MAX {
        format!("a scope has at most {SCOPE_BYTES_MAX} bytes: name fewer sandboxes or destinations")
    } else if !are_known {
        "a verb is unknown: upgrade the control plane".to_owned()
    } else if scope.sandboxes_max > SANDBOXES_MAX || creates != (scope.sandboxes_max > 0) {
        format!(
            "a token allows 1 to {SANDBOXES_MAX} sandboxes with the verb `create`, and none without"
        )
    } else {
        return Ok(());
    };
    Err(Refusal::invalid(problem))
}

impl ControlPlane {
    /// Creates a token for the caller or, with `parent`, one that derives from a token of the caller.
    pub(in crate::requests) fn create_scoped_token(
        &mut self,
        request_id: RequestId,
        caller: &Caller,
        parent: Option<TokenId>,
        request: v1::CreateScopedTokenRequest,
        (id, secret_sha256): (TokenId, Vec<u8>),
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let mut scope = request.scope.clone().unwrap_or_default();
        check_form(&request, &scope)?;
        scope.verbs.sort_unstable();
        scope.verbs.dedup();

        let user = self.user_for_token(caller, &request.user)?;
        let project = self.state.projects.of_user(&user).to_owned();
        let ttl_s = if request.ttl_s == 0 { LIFETIME_S } else { request.ttl_s };
        let mut expires_ms = self.time_ms().saturating_add(ttl_s * 1000);
        let mut rights = v1::SandboxSpec {
            policy: scope.policy.clone(),
            allow: scope.allow.clone(),
            secrets: scope.secrets.clone(),
            ..Default::default()
        };

        // A derived token can have no more rights and no longer life than its parent.
        if let Some(parent) = parent {
            let limit_ms = self.check_narrower(parent, &scope, &mut rights)?;
            if request.ttl_s != 0 && expires_ms > limit_ms {
                return Err(Refusal::forbidden(format!(
                    "the scoped token expires in {} s: a derived one cannot last longer",
                    limit_ms.saturating_sub(self.time_ms()) / 1000
                )));
            }
            expires_ms = expires_ms.min(limit_ms);
        }

        check_rights(&mut rights)?;
        self.state.policies.check_exist(&project, &rights)?;
        for sandbox in &scope.sandbox_ids {
            self.state.sandboxes.owned(sandbox, &user)?;
        }

        let v1::SandboxSpec { policy, allow, secrets, .. } = rights;
        let token = Some(ScopedToken {
            id: id.to_vec(),
            user,
            project,
            parent_id: parent.map(|parent| parent.to_vec()).unwrap_or_default(),
            scope: Some(TokenScope { policy, allow, secrets, ..scope }),
            expires_ms,
            description: request.description,
            created_ids: Vec::new(),
        });
        let record = v1::ScopedTokenRecord { token, secret_sha256, ended_ms: 0 };
        self.queue_proposal(request_id, Some(key), What::CreateScopedToken(record));
        Ok(())
    }

    fn user_for_token(&self, caller: &Caller, wanted: &str) -> Result<String, Refusal> {
        if wanted.is_empty() || wanted == caller.name {
            if is_local(&caller.name) {
                return Err(Refusal::invalid("a scoped token acts for a user: name one"));
            }
            return Ok(caller.name.clone());
        }

        if caller.role != Role::Operator {
            return Err(Refusal::forbidden("only an operator may create a token for another user"));
        }
        if !self.state.has_user(wanted) || holder(wanted).is_some() {
            return Err(Refusal::not_found(format!("no user `{}`", excerpt(wanted))));
        }
        Ok(wanted.to_owned())
    }

    /// Refuses a scope that exceeds its parent's. Returns the time at which the parent expires.
    fn check_narrower(
        &self,
        parent: TokenId,
        scope: &TokenScope,
        rights: &mut v1::SandboxSpec,
    ) -> Result<u64, Refusal> {
        let token = self.valid_token(parent)?;
        let outer = scope_of(token);
        scope.verbs().try_for_each(|verb| require(&outer, verb))?;
        scope.sandbox_ids.iter().try_for_each(|id| self.check_covered(parent, id))?;
        check_rights_within(&outer, rights)?;

        if scope.sandboxes_max > outer.sandboxes_max {
            return Err(Refusal::forbidden(format!(
                "the scoped token allows {} sandboxes: a derived one cannot allow more",
                outer.sandboxes_max
            )));
        }
        if self.state.scoped_tokens.lineage(parent).count() >= DEPTH_MAX {
            return Err(Refusal::precondition(format!(
                "a chain of derived tokens has at most {DEPTH_MAX}: derive from an earlier one"
            )));
        }
        Ok(token.expires_ms)
    }

    /// Returns whether a caller may list and revoke a token.
    fn manages(&self, caller: &Caller, id: TokenId) -> bool {
        let tokens = &self.state.scoped_tokens;
        tokens.get(id).is_some_and(|token| match token_of_caller(caller) {
            Some(own) => tokens.lineage(id).any(|it| it == own),
            None => caller.role == Role::Operator || token.user == caller.name,
        })
    }

    pub(in crate::requests) fn revoke_scoped_token(
        &mut self,
        request_id: RequestId,
        caller: &Caller,
        revoke: v1::RevokeTokenRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &revoke.idempotency_key, &revoke)?;
        let id = token_id(&revoke.token_id)?;
        if !self.manages(caller, id) {
            return Err(no_token(id));
        }
        self.queue_proposal(request_id, Some(key), What::RevokeScopedToken(revoke.token_id));
        Ok(())
    }

    pub(in crate::requests) fn list_scoped_tokens(&self, caller: &Caller) -> Answer {
        let tokens = &self.state.scoped_tokens;
        let own = tokens.ids().filter(|id| self.manages(caller, *id));
        let valid = own.filter_map(|id| tokens.valid(id, self.time_ms()));
        let views = valid.map(|token| ScopedToken {
            created_ids: self.state.created_with(token).cloned().collect(),
            ..token.clone()
        });
        Answer::ScopedTokens(views.collect())
    }
}

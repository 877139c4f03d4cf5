//! Turns the steps that change rights into requests.

use towline_control_core::{Caller, Request, Role, State};
use towline_proto::ids::TokenId;
use towline_proto::v1::{self, ResourceKind, TokenRole, resource_spec::Kind};

use super::grants::Grant;
use crate::keeper::{HEIR, KEEPER, sandbox_numbered};
use crate::plan::RightsChange;
use crate::policies::{SECRET, put, put_policy, put_secret};

/// A request, and what it may grant if it succeeds.
pub(super) struct RightsRequest {
    pub(super) caller: Caller,
    pub(super) request: Request,
    pub(super) grants: Vec<Grant>,
}

fn by_operator(request: Request, grants: Vec<Grant>) -> RightsRequest {
    RightsRequest {
        caller: Caller { role: Role::Operator, name: "operator".to_owned() },
        request,
        grants,
    }
}

fn by_user(user: &str, request: Request, grants: Vec<Grant>) -> RightsRequest {
    RightsRequest { caller: Caller { role: Role::User, name: user.to_owned() }, request, grants }
}

fn member(user: &str, project: &str) -> Grant {
    Grant::Member { user: user.to_owned(), project: project.to_owned() }
}

fn deletion(idempotency_key: Vec<u8>, kind: ResourceKind, name: &str) -> RightsRequest {
    let id = Some(v1::ResourceId { kind: kind.into(), name: name.into(), project: String::new() });
    let delete = v1::DeleteResourceRequest { idempotency_key, id, ..Default::default() };
    by_operator(Request::DeleteResource(delete), Vec::new())
}

fn nth<T>(items: impl Iterator<Item = T>, number: usize) -> Option<T> {
    let mut items: Vec<T> = items.collect();
    Some(items.swap_remove(number.checked_rem(items.len())?))
}

/// Returns the request for a step, unless that is impossible now. No other request has `number`.
pub(super) fn request(change: RightsChange, number: u64, state: &State) -> Option<RightsRequest> {
    let idempotency_key = format!("rights-{number:09}").into_bytes();
    let id = TokenId::from_parts(number, [7; 10]);
    let secret_sha256 = b"digest".to_vec();
    let mark = format!("r{number}");

    Some(match change {
        RightsChange::Invite { user, project } => {
            let request = v1::CreateTokenRequest {
                idempotency_key,
                role: TokenRole::User.into(),
                project: project.to_owned(),
                ttl_s: 3600,
                uses_max: 1,
                name: user.to_owned(),
            };
            let grant = Grant::JoinToken { id: id.to_vec() };
            by_operator(Request::CreateToken { request, id, secret_sha256 }, vec![grant])
        }
        RightsChange::Join { user } => {
            let token = state.rights().tokens.into_iter().find(|token| token.name == user)?;
            let used = v1::UseTokenCommand { id: token.id, secret_sha256, name: user.to_owned() };
            let request = Request::UseToken { used, key_sha256: idempotency_key, is_back: false };
            let caller = Caller { role: Role::Stranger, name: String::new() };
            let grants = vec![member(user, &token.project), Grant::Operator { user: user.into() }];
            RightsRequest { caller, request, grants }
        }
        RightsChange::RevokeInvitation(which) => {
            let token_id = nth(state.rights().tokens.into_iter(), which)?.id;
            let revoke = v1::RevokeTokenRequest { idempotency_key, token_id };
            by_operator(Request::RevokeToken(revoke), Vec::new())
        }

        RightsChange::SetUser { user, project, is_operator } => {
            let role = if is_operator { TokenRole::Operator } else { TokenRole::User };
            let spec = Kind::User(v1::UserSpec { project: project.to_owned(), role: role.into() });
            let mut grants = vec![member(user, project)];
            if is_operator {
                grants.push(Grant::Operator { user: user.to_owned() });
            }
            by_operator(put(idempotency_key, ResourceKind::User, user, spec), grants)
        }
        RightsChange::RevokeUser { user } => {
            let role = TokenRole::User.into();
            let name = user.to_owned();
            let revoke = v1::RevokeAccessRequest { idempotency_key, role, name, force: false };
            by_operator(Request::RevokeAccess(revoke), Vec::new())
        }
        RightsChange::RemoveUser { user } => deletion(idempotency_key, ResourceKind::User, user),

        RightsChange::CreateKey { user } => {
            let verbs = vec![v1::Verb::Create.into()];
            let scope = Some(v1::TokenScope { verbs, sandboxes_max: 1, ..Default::default() });
            let request =
                v1::CreateScopedTokenRequest { idempotency_key, scope, ..Default::default() };
            let grant = Grant::Key { id: id.to_vec() };
            by_user(user, Request::CreateScopedToken { request, id, secret_sha256 }, vec![grant])
        }
        RightsChange::RevokeKey(which) => {
            let valid = state.scoped_tokens.records().filter(|record| record.ended_ms == 0);
            let token_id = nth(valid, which)?.token.as_ref()?.id.clone();
            let revoke = v1::RevokeTokenRequest { idempotency_key, token_id };
            by_operator(Request::RevokeScopedToken(revoke), Vec::new())
        }

        RightsChange::ReplacePolicy => {
            let grant = Grant::Policy { document: crate::policies::document(&mark) };
            by_operator(put_policy(idempotency_key, &mark), vec![grant])
        }
        RightsChange::ReplaceSecret => {
            let grant = Grant::Secret { value: mark.clone().into_bytes() };
            by_operator(put_secret(idempotency_key, &mark), vec![grant])
        }
        RightsChange::DeleteSecret => deletion(idempotency_key, ResourceKind::Secret, SECRET),

        RightsChange::HandOver(number) => handover(idempotency_key, number, state)?,
        RightsChange::ToggleAllowance(number, host) => {
            network_change(idempotency_key, number, Some(host), state)?
        }
        RightsChange::ToggleRestriction(number) => {
            network_change(idempotency_key, number, None, state)?
        }
    })
}

fn handover(idempotency_key: Vec<u8>, number: usize, state: &State) -> Option<RightsRequest> {
    let (id, sandbox) = sandbox_numbered(state, number)?;
    let to = if sandbox.owner == KEEPER { HEIR } else { KEEPER };
    let transfer = Some(v1::Transfer {
        from: sandbox.owner.clone(),
        to: to.to_owned(),
        object: Some(v1::transfer::Object::SandboxId(sandbox.id.clone())),
    });

    let request = v1::TransferOwnershipRequest { idempotency_key, transfer };
    Some(by_operator(Request::TransferOwnership(request), vec![Grant::Owner(id, to.to_owned())]))
}

/// Toggles the allowance of a host, or without one the restriction.
fn network_change(
    idempotency_key: Vec<u8>,
    number: usize,
    host: Option<usize>,
    state: &State,
) -> Option<RightsRequest> {
    let (id, sandbox) = sandbox_numbered(state, number)?;
    let mut set =
        v1::SetAllowanceRequest { idempotency_key, id: sandbox.id.clone(), ..Default::default() };

    let grant = if let Some(host) = host {
        set.pattern = format!("host-{host}.example:443");
        set.remove = sandbox.allowances.iter().any(|allowance| allowance.pattern == set.pattern);
        if set.remove { None } else { Some(Grant::Allowance(id, set.pattern.clone())) }
    } else {
        let is_restricted = sandbox.spec.as_ref()?.restriction.is_some();
        let to = if is_restricted { None } else { Some(v1::NetworkRestriction::default()) };
        set.restriction = Some(v1::RestrictionChange { to });
        is_restricted.then_some(Grant::OpenNetwork(id))
    };
    Some(by_user(&sandbox.owner, Request::SetAllowance(set), grant.into_iter().collect()))
}

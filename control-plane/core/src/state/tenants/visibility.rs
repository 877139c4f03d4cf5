//! The sandboxes that a caller can see.

use towline_proto::ids::{SandboxId, TokenId};
use towline_proto::v1::{self, get_sandbox_request::Which};

use super::scoped_tokens::holder;
use crate::caller::{Caller, Role, can_see};
use crate::refusal::{Refusal, excerpt};
use crate::state::State;
use crate::state::workloads::sandboxes::{no_sandbox, sandbox_id};

/// Returns the token that a caller holds.
pub(crate) fn token_of_caller(caller: &Caller) -> Option<TokenId> {
    if matches!(caller.role, Role::User | Role::Operator) { holder(&caller.name) } else { None }
}

/// Returns whether a caller may see a sandbox.
pub(crate) fn is_visible(state: &State, caller: &Caller, record: &v1::SandboxRecord) -> bool {
    match (token_of_caller(caller), &record.sandbox) {
        (Some(token), Some(sandbox)) => {
            // The sandbox may have been transferred since the token got it.
            state.scoped_tokens.covers(token, &sandbox.id)
                && can_see(&user_of(state, caller), record)
        }
        _ => can_see(caller, record),
    }
}

/// Returns the user for whom a caller acts.
pub(crate) fn user_of(state: &State, caller: &Caller) -> Caller {
    let Some(token) = token_of_caller(caller) else { return caller.clone() };
    let name = state.scoped_tokens.get(token).map_or(&caller.name, |token| &token.user);
    Caller { role: Role::User, name: name.clone() }
}

/// Finds a sandbox that is visible to the caller.
pub(crate) fn find<'a>(
    state: &'a State,
    caller: &Caller,
    which: &v1::GetSandboxRequest,
) -> Result<(SandboxId, &'a v1::SandboxRecord), Refusal> {
    match &which.which {
        Some(Which::Id(bytes)) => {
            let id = sandbox_id(bytes)?;
            // A client deletes its state for a sandbox that it is told does not exist. Just after a
            // recovery a node may yet offer this one, so the client is told to try again instead.
            if state.sandboxes.get(id).is_none() && state.may_have_forgotten(id) {
                state.check_grace_period_over()?;
            }

            let record = state.sandboxes.get(id).filter(|record| is_visible(state, caller, record));
            Ok((id, record.ok_or_else(|| no_sandbox(id))?))
        }
        Some(Which::Name(path)) => {
            let (project, name) = path
                .rsplit_once('/')
                .unwrap_or_else(|| (state.project_of(&caller.name), path.as_str()));
            state
                .sandboxes
                .by_name(project, name)
                .filter(|(_, record)| is_visible(state, caller, record))
                .ok_or_else(|| Refusal::not_found(format!("no sandbox named `{}`", excerpt(path))))
        }
        None => Err(Refusal::invalid("no sandbox specified: give an id or a name")),
    }
}

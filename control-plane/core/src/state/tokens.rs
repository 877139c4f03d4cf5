//! Join tokens: digests of secrets, with an expiry in replicated time and a number of uses.

use std::collections::BTreeMap;

use towline_proto::ids::TokenId;
use towline_proto::v1::{TokenRecord, TokenRole, UseTokenCommand};

use super::State;
use super::nodes::is_declared_lost;
use crate::refusal::{Refusal, RefusalKind};

/// Most tokens at once.
const TOKENS_MAX: usize = 10_000;

/// Tokens by id.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tokens {
    pub(crate) by_id: BTreeMap<TokenId, TokenRecord>,
}

impl Tokens {
    pub(super) fn create(&mut self, token: &TokenRecord) -> Result<TokenId, Refusal> {
        let id = token_id(&token.id)?;
        if self.by_id.len() >= TOKENS_MAX {
            return Err(Refusal::new(
                RefusalKind::Exhausted,
                format!("there are {TOKENS_MAX} join tokens already: revoke some"),
            ));
        }
        if self.by_id.contains_key(&id) {
            return Err(Refusal::new(RefusalKind::AlreadyExists, format!("{id} exists already")));
        }
        self.by_id.insert(id, token.clone());
        Ok(id)
    }

    pub(super) fn revoke(&mut self, id: &[u8]) -> Result<(), Refusal> {
        let id = token_id(id)?;
        match self.by_id.remove(&id) {
            Some(_) => Ok(()),
            None => Err(Refusal::not_found(format!("no join token {id}: it may have expired"))),
        }
    }

    /// The token that `used` would consume, if it is valid for that name.
    pub(crate) fn valid_for(&self, used: &UseTokenCommand, now_ms: u64) -> Option<&TokenRecord> {
        self.by_id.get(&token_id(&used.id).ok()?).filter(|token| {
            token.secret_sha256 == used.secret_sha256
                && token.expires_ms > now_ms
                && (token.name.is_empty() || token.name == used.name)
        })
    }

    /// Takes one use, if the secret is right. One message for all that is wrong with it.
    pub(super) fn use_once(
        &mut self,
        used: &UseTokenCommand,
        now_ms: u64,
    ) -> Result<(TokenRole, String), Refusal> {
        let id = token_id(&used.id)?;
        let token = self
            .by_id
            .get_mut(&id)
            .filter(|token| token.secret_sha256 == used.secret_sha256 && token.expires_ms > now_ms);
        let Some(token) = token else {
            return Err(Refusal::denied(
                "the join token is wrong, revoked, used up or expired: ask an operator for \
                 another (`tow token create`)",
            ));
        };
        if !token.name.is_empty() && token.name != used.name {
            return Err(Refusal::denied(format!(
                "this join token is for `{}` only, not `{}`",
                token.name, used.name
            )));
        }
        token.uses_left = token.uses_left.saturating_sub(1);
        let admitted = (token.role(), token.project.clone());
        if token.uses_left == 0 {
            self.by_id.remove(&id);
        }
        Ok(admitted)
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        self.by_id.retain(|_, token| token.expires_ms > now_ms);
    }
}

impl State {
    /// What the token is for, if it is right and names nobody.
    pub(crate) fn role_for_anybody(&self, used: &UseTokenCommand) -> Option<TokenRole> {
        let token = self.tokens.by_id.get(&token_id(&used.id).ok()?)?;
        let is_right = token.name.is_empty() && token.secret_sha256 == used.secret_sha256;
        is_right.then(|| token.role())
    }

    /// A token that names nobody lets in who is new or has shown to be back, and nobody as somebody else who
    /// is known already, or who was shut out. Asked before it is used: of two that come at the same moment
    /// neither was known.
    pub(crate) fn check_newcomer(
        &self,
        role: TokenRole,
        name: &str,
        is_back: bool,
    ) -> Result<(), Refusal> {
        if self.revoked.has(role, name) {
            let kind = if role == TokenRole::Node { "--role node " } else { "" };
            return Err(Refusal::denied(format!(
                "`{name}` was shut out, and comes back only by a token of its own \
                 (`tow token create {kind}--name {name}`)"
            )));
        }
        match role {
            TokenRole::User if !is_back && self.projects.knows(name) => {
                Err(Refusal::denied(format!(
                    "there is a `{name}` already: choose another name, or, if that is you, ask an \
                     operator for a token of your own (`tow token create --name {name}`)"
                )))
            }
            TokenRole::Node if !is_back && self.has_node(name) => Err(Refusal::denied(format!(
                "there is a node `{name}` already: if this machine is that one or takes its place, \
                 give it a token of its own (`tow token create --role node --name {name}`). Only \
                 for one that is gone for good: `tow node lost {name}` gives up its sandboxes"
            ))),
            TokenRole::User
            | TokenRole::Operator
            | TokenRole::Node
            | TokenRole::Member
            | TokenRole::Unspecified => Ok(()),
        }
    }

    fn has_node(&self, name: &str) -> bool {
        let record = self.nodes.id_of(name).and_then(|id| self.nodes.get(id));
        record.is_some_and(|record| !is_declared_lost(record))
    }
}

pub(crate) fn token_id(bytes: &[u8]) -> Result<TokenId, Refusal> {
    TokenId::try_from(bytes).map_err(|error| Refusal::invalid(format!("token id: {error}")))
}

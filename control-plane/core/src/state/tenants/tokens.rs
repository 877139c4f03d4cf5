//! Join tokens. Each has the digest of a secret, an expiry in replicated time and a use count.

use towline_proto::ids::TokenId;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{Token, TokenRecord, TokenRole, UseTokenCommand};

use crate::refusal::{Refusal, RefusalKind};
use crate::state::State;
use crate::state::fleet::nodes::is_declared_lost;
use crate::state::table::SharedMap;

/// Maximum number of outstanding tokens.
const TOKENS_MAX: usize = 10_000;

/// Join tokens, indexed by id.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tokens {
    pub(crate) by_id: SharedMap<TokenId, TokenRecord>,
}

impl Tokens {
    pub(in crate::state) fn create(&mut self, token: &TokenRecord) -> Result<TokenId, Refusal> {
        let id = token_id(&token.id)?;
        if self.by_id.len() >= TOKENS_MAX {
            return Err(Refusal::new(
                RefusalKind::Exhausted,
                format!("the limit of {TOKENS_MAX} join tokens is reached: revoke some"),
            )
            .with_reason(Reason::FailedPrecondition));
        }
        if self.by_id.contains_key(&id) {
            return Err(Refusal::new(RefusalKind::AlreadyExists, format!("{id} already exists")));
        }
        self.by_id.insert(id, token.clone());
        Ok(id)
    }

    pub(in crate::state) fn revoke(&mut self, id: &[u8]) -> Result<(), Refusal> {
        let id = token_id(id)?;
        match self.by_id.remove(&id) {
            Some(_) => Ok(()),
            None => Err(Refusal::not_found(format!("no join token {id}: it may have expired"))),
        }
    }

    /// Returns the token that `used` would consume, if it is valid for that name.
    pub(crate) fn valid_for(&self, used: &UseTokenCommand, now_ms: u64) -> Option<&TokenRecord> {
        self.by_id.get(&token_id(&used.id).ok()?).filter(|token| {
            token.secret_sha256 == used.secret_sha256
                && token.expires_ms > now_ms
                && (token.name.is_empty() || token.name == used.name)
        })
    }

    /// Consumes one use of a token. An unknown id, a wrong secret and expiry all produce the same
    /// message.
    pub(in crate::state) fn use_once(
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
            return Err(Refusal::unauthenticated(
                "the join token is invalid, revoked, used up or expired: ask an operator for \
                 another",
            )
            .with_remedy(Remedy::CreateToken));
        };
        if !token.name.is_empty() && token.name != used.name {
            return Err(Refusal::unauthenticated(format!(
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

    pub(in crate::state) fn expire(&mut self, now_ms: u64) {
        self.by_id.retain(|_, token| token.expires_ms > now_ms);
    }
}

impl State {
    /// Returns the role of a token that is not bound to a name, if the secret matches.
    pub(crate) fn role_of_unnamed_token(&self, used: &UseTokenCommand) -> Option<TokenRole> {
        let token = self.tokens.by_id.get(&token_id(&used.id).ok()?)?;
        let is_right = token.name.is_empty() && token.secret_sha256 == used.secret_sha256;
        is_right.then(|| token.role())
    }

    /// Refuses to enroll an existing or revoked identity with an unnamed token, unless the caller
    /// has proved that it is that existing identity.
    ///
    /// This is checked before the token is used, so two simultaneous enrollments of a new name both
    /// pass.
    pub(crate) fn check_name_available(
        &self,
        role: TokenRole,
        name: &str,
        is_back: bool,
    ) -> Result<(), Refusal> {
        if self.revoked.has(role, name) {
            let remedy = match role {
                TokenRole::Node => Remedy::CreateNodeToken { node: name.to_owned() },
                _ => Remedy::CreateUserToken { user: name.to_owned() },
            };
            return Err(Refusal::unauthenticated(format!(
                "`{name}` was revoked: enrolling again needs a join token issued for that name"
            ))
            .with_remedy(remedy));
        }

        let (message, remedy) = match role {
            TokenRole::User if !is_back && self.projects.knows(name) => (
                format!(
                    "user `{name}` already exists: choose another name or, if it is yours, ask an \
                     operator for a join token issued for it"
                ),
                Remedy::CreateUserToken { user: name.to_owned() },
            ),
            TokenRole::Node if !is_back && self.has_node(name) => (
                format!(
                    "node `{name}` already exists: if this machine is that node or replaces it, \
                     use a join token issued for that name. Declare the node lost only if it is \
                     permanently gone, because that abandons its sandboxes"
                ),
                Remedy::ReplaceNode { node: name.to_owned() },
            ),
            TokenRole::User
            | TokenRole::Operator
            | TokenRole::Node
            | TokenRole::Member
            | TokenRole::Unspecified => return Ok(()),
        };
        Err(Refusal::unauthenticated(message)
            .with_reason(Reason::AlreadyExists)
            .with_remedy(remedy))
    }

    fn has_node(&self, name: &str) -> bool {
        let record = self.nodes.id_of(name).and_then(|id| self.nodes.get(id));
        record.is_some_and(|record| !is_declared_lost(record))
    }
}

pub(crate) fn token_id(bytes: &[u8]) -> Result<TokenId, Refusal> {
    TokenId::try_from(bytes).map_err(|error| Refusal::invalid(format!("token id: {error}")))
}

/// Returns a token as the API shows it.
pub(crate) fn view(token: &TokenRecord) -> Token {
    Token {
        id: token.id.clone(),
        role: token.role,
        project: token.project.clone(),
        expires_ms: token.expires_ms,
        uses_left: token.uses_left,
        name: token.name.clone(),
    }
}

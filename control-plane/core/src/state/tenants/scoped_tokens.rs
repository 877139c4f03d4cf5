//! Scoped tokens: their lifetimes, and the sandboxes that were created with them.
//!
//! The holder of a token has a user's certificate whose name is the token's id. Its writes are
//! commands of the token's user, marked by their idempotency key, so the user owns its sandboxes.
//! `requests::scoped` checks a request against the scope. This module checks what can change before
//! the command is applied: that the token is still valid, and its number of sandboxes.

use std::collections::BTreeSet;

use towline_proto::ids::{SandboxId, TokenId};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{
    Command, Revocation, ScopedToken, ScopedTokenRecord, TokenRole, command::What,
};

use super::tokens::token_id;
use crate::random::fingerprint;
use crate::refusal::Refusal;
use crate::state::table::SharedMap;
use crate::state::{ApplyResult, Changes, State};

/// Maximum number of records in the cluster, of one user, and that derive from one token.
const TOKENS_MAX: usize = 10_000;
const USER_TOKENS_MAX: usize = 500;
const DERIVED_MAX: usize = 100;
/// Time for which an ended token's record stays. It outlasts every ticket.
const RETENTION_MS: u64 = 3600 * 1000;
/// The start of a holder's idempotency keys, which the token's id follows.
const KEY_MARK: &[u8] = b"\0scoped token\0";
/// Maximum length of the holder's own part of such a key.
const OWN_KEY_MAX: usize = 32;
/// The key of the metadata with the id of the token that has created a sandbox through the E2B API.
pub const E2B_TOKEN_KEY: &str = "towline.token";

/// Scoped tokens, indexed by id.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ScopedTokens {
    by_id: SharedMap<TokenId, ScopedTokenRecord>,
    /// The time at which each token ends, or its record is dropped.
    deadlines: BTreeSet<(u64, TokenId)>,
}

/// Returns the token whose holder has this name.
pub(crate) fn holder(name: &str) -> Option<TokenId> {
    name.starts_with("token_").then(|| name.parse().ok()).flatten()
}

/// Marks a holder's idempotency key, which also keeps it apart from the user's own keys.
pub(crate) fn marked_key(token: TokenId, key: &[u8]) -> Vec<u8> {
    let digest = fingerprint(key).to_be_bytes();
    [KEY_MARK, token.as_bytes(), if key.len() > OWN_KEY_MAX { &digest } else { key }].concat()
}

/// Returns the token whose holder has issued a command.
fn issuer(command: &Command) -> Option<TokenId> {
    let rest = command.idempotency.as_ref()?.key.strip_prefix(KEY_MARK)?;
    Some(TokenId::from_bytes(*rest.first_chunk()?))
}

/// Returns the refusal for a token that is not valid.
pub fn ended() -> Refusal {
    Refusal::unauthenticated("the scoped token has expired or was revoked: ask for a new one")
}

fn deadline(record: &ScopedTokenRecord) -> u64 {
    match record.ended_ms {
        0 => record.token.as_ref().map_or(0, |token| token.expires_ms),
        ended_ms => ended_ms.saturating_add(RETENTION_MS),
    }
}

impl ScopedTokens {
    /// Iterates over the records in order of id, including those of ended tokens.
    pub fn records(&self) -> impl Iterator<Item = &ScopedTokenRecord> {
        self.by_id.values()
    }

    pub(crate) fn record(&self, id: TokenId) -> Option<&ScopedTokenRecord> {
        self.by_id.get(&id)
    }

    /// Returns a token, even if it has ended.
    pub(crate) fn get(&self, id: TokenId) -> Option<&ScopedToken> {
        self.by_id.get(&id)?.token.as_ref()
    }

    /// Returns a token unless it has ended.
    pub(crate) fn valid(&self, id: TokenId, now_ms: u64) -> Option<&ScopedToken> {
        let record = self.by_id.get(&id).filter(|record| record.ended_ms == 0)?;
        record.token.as_ref().filter(|token| token.expires_ms > now_ms)
    }

    /// Iterates over the ids of all tokens.
    pub(crate) fn ids(&self) -> impl Iterator<Item = TokenId> {
        self.by_id.keys().copied()
    }

    /// Iterates over a token and those that it derives from, nearest first.
    pub(crate) fn lineage(&self, id: TokenId) -> impl Iterator<Item = TokenId> {
        let lineage = std::iter::successors(Some(id), |id| {
            TokenId::try_from(self.get(*id)?.parent_id.as_slice()).ok()
        });
        // The bound only matters for a damaged snapshot.
        lineage.take(DERIVED_MAX + 1)
    }

    /// Iterates over a token and all that derive from it.
    fn family(&self, root: TokenId) -> impl Iterator<Item = TokenId> {
        self.ids().filter(move |id| self.lineage(*id).any(|it| it == root))
    }

    /// Returns whether a sandbox was given to a token, or created with it.
    pub(crate) fn covers(&self, id: TokenId, sandbox: &[u8]) -> bool {
        self.covered(id).any(|it| it == sandbox)
    }

    /// Iterates over the ids of the sandboxes that a token's holder may use.
    pub(crate) fn covered(&self, id: TokenId) -> impl Iterator<Item = &Vec<u8>> {
        self.get(id).into_iter().flat_map(|token| {
            let given = token.scope.iter().flat_map(|scope| &scope.sandbox_ids);
            given.chain(&token.created_ids)
        })
    }

    /// Iterates over a revocation for each ended token, which covers all of its certificates.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = Revocation> {
        self.by_id.iter().filter(|(_, record)| record.ended_ms != 0).map(|(id, record)| {
            Revocation {
                role: TokenRole::User.into(),
                name: id.to_string(),
                revoked_ms: deadline(record),
                admitted_ms: 0,
            }
        })
    }

    /// Returns the next time at which a token ends or a record is dropped.
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    pub(crate) fn insert(&mut self, record: ScopedTokenRecord) -> Result<TokenId, Refusal> {
        let id = token_id(record.token.as_ref().map_or(&[], |token| &token.id))?;
        self.deadlines.insert((deadline(&record), id));
        self.by_id.insert(id, record);
        Ok(id)
    }

    fn end(&mut self, id: TokenId, now_ms: u64, changes: &mut Changes) {
        if let Some(record) = self.by_id.get_mut(&id).filter(|record| record.ended_ms == 0) {
            self.deadlines.remove(&(deadline(record), id));
            record.ended_ms = now_ms.max(1);
            self.deadlines.insert((deadline(record), id));
            changes.revoked = true;
        }
    }

    /// Ends the expired tokens, and drops old records. No token outlives its parent.
    pub(in crate::state) fn expire(&mut self, now_ms: u64, changes: &mut Changes) {
        while let Some((_, id)) = self.deadlines.first().copied().filter(|(at, _)| *at <= now_ms) {
            if self.by_id.get(&id).is_some_and(|record| record.ended_ms == 0) {
                self.end(id, now_ms, changes);
            } else {
                self.deadlines.pop_first();
                self.by_id.remove(&id);
            }
        }
    }
}

impl State {
    /// Returns the project of a user, or of a token's holder. An unknown token has none.
    pub(crate) fn project_of(&self, name: &str) -> &str {
        match holder(name) {
            Some(id) => self.scoped_tokens.get(id).map_or("", |token| &token.project),
            None => self.projects.of_user(name),
        }
    }

    /// Applies a command, within the limits of the token whose holder has issued it.
    pub(in crate::state) fn apply_scoped(
        &mut self,
        command: &Command,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let issuer = issuer(command);
        let new_sandboxes = match &command.what {
            Some(What::CreateSandbox(_)) => 1,
            Some(What::CreateGang(gang)) => gang.sandboxes.len(),
            Some(What::ForkSandbox(fork)) => fork.ids.len(),
            _ => 0,
        };

        if let Some(id) = issuer {
            let user = command.idempotency.as_ref().map(|key| &key.caller);
            let token = self.scoped_tokens.valid(id, self.now_ms);
            token.filter(|token| Some(&token.user) == user).ok_or_else(ended)?;
            self.check_sandbox_count(id, new_sandboxes)?;
        }

        let result = self.apply_following_membership(command, changes)?;
        let creator = if new_sandboxes > 0 { issuer } else { None };
        match (creator, &result) {
            (Some(id), ApplyResult::Sandbox(one)) => self.note_created(id, vec![one.id.clone()]),
            (Some(id), ApplyResult::Several(all)) => {
                self.note_created(id, all.iter().map(|sandbox| sandbox.id.clone()).collect());
            }
            _ => {}
        }

        // These commands can remove a user or change their project, which ends their tokens.
        if let Some(
            What::RevokeIdentity(_)
            | What::UseToken(_)
            | What::ChangeResource(_)
            | What::SignOn(_)
            | What::RemoveUser(_),
        ) = command.what
        {
            self.end_orphaned_tokens(changes);
        }
        Ok(result)
    }

    /// Iterates over the sandboxes that were created with a token and still exist.
    pub(crate) fn created_with<'a>(
        &'a self,
        token: &'a ScopedToken,
    ) -> impl Iterator<Item = &'a Vec<u8>> {
        token.created_ids.iter().filter(|id| {
            SandboxId::try_from(id.as_slice()).is_ok_and(|id| self.sandboxes.get(id).is_some())
        })
    }

    /// Refuses new sandboxes beyond the limit of a token, or of one that it derives from.
    pub(crate) fn check_sandbox_count(&self, id: TokenId, new: usize) -> Result<(), Refusal> {
        if new == 0 {
            return Ok(());
        }

        let tokens = &self.scoped_tokens;
        for token in tokens.lineage(id).filter_map(|id| tokens.get(id)) {
            let max = token.scope.as_ref().map_or(0, |scope| scope.sandboxes_max) as usize;
            let used = self.created_with(token).count();
            if used + new > max {
                let whose = if token.id == id.as_bytes() { "the scoped" } else { "the parent" };
                return Err(Refusal::precondition(format!(
                    "{whose} token has {used} of at most {max} sandboxes, and cannot have {new} \
                     more: remove some first"
                ))
                .with_reason(Reason::Forbidden)
                .with_remedy(Remedy::RemoveTokenSandboxes));
            }
        }
        Ok(())
    }

    pub(in crate::state) fn note_created(&mut self, id: TokenId, new: Vec<Vec<u8>>) {
        for id in self.scoped_tokens.lineage(id).collect::<Vec<_>>() {
            let Some(token) = self.scoped_tokens.get(id) else { continue };
            let created = self.created_with(token).chain(&new).cloned().collect();
            if let Some(token) =
                self.scoped_tokens.by_id.get_mut(&id).and_then(|it| it.token.as_mut())
            {
                token.created_ids = created;
            }
        }
    }

    /// Returns whether a token's user is revoked, or has left its project.
    fn is_orphaned(&self, token: &ScopedToken) -> bool {
        self.revoked.has(TokenRole::User, &token.user)
            || self.projects.of_user(&token.user) != token.project
    }

    pub(in crate::state) fn end_orphaned_tokens(&mut self, changes: &mut Changes) {
        let tokens = &self.scoped_tokens;
        let orphans =
            tokens.ids().filter(|id| tokens.get(*id).is_some_and(|it| self.is_orphaned(it)));
        for id in orphans.collect::<Vec<_>>() {
            self.scoped_tokens.end(id, self.now_ms, changes);
        }
    }

    pub(in crate::state) fn create_scoped_token(
        &mut self,
        record: &ScopedTokenRecord,
    ) -> Result<ApplyResult, Refusal> {
        let tokens = &self.scoped_tokens;
        let token = record.token.clone().unwrap_or_default();
        if self.is_orphaned(&token) || tokens.record(token_id(&token.id)?).is_some() {
            return Err(Refusal::precondition("the user's access has changed: try again"));
        }

        let parent = TokenId::try_from(token.parent_id.as_slice()).ok();
        let root = parent.and_then(|parent| tokens.lineage(parent).last());
        let of_user =
            tokens.ids().filter_map(|id| tokens.get(id)).filter(|it| it.user == token.user);
        let derived = root.map_or(0, |root| tokens.family(root).count().saturating_sub(1));
        for (count, max, whose) in [
            (derived, DERIVED_MAX, "that derive from one token"),
            (of_user.count(), USER_TOKENS_MAX, "of a user"),
            (tokens.by_id.len(), TOKENS_MAX, "of a cluster"),
        ] {
            if count >= max {
                return Err(Refusal::precondition(format!(
                    "the limit of {max} scoped tokens {whose} is reached, counting those that \
                     ended in the last hour: reuse one, or revoke some and wait"
                )));
            }
        }

        let id = self.scoped_tokens.insert(record.clone())?;
        self.revision += 1;
        Ok(ApplyResult::Token(id))
    }

    pub(in crate::state) fn revoke_scoped_token(
        &mut self,
        id: &[u8],
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        for id in self.scoped_tokens.family(token_id(id)?).collect::<Vec<_>>() {
            self.scoped_tokens.end(id, self.now_ms, changes);
        }
        self.revision += 1;
        Ok(ApplyResult::Nothing)
    }

    /// Returns the revoked users and nodes, and the holders of ended tokens.
    pub fn revocations(&self) -> Vec<Revocation> {
        self.revoked.iter().cloned().chain(self.scoped_tokens.revocations()).collect()
    }
}

//! Shares: access to a sandbox through the ingress.
//!
//! A share leaves the record when it expires, when its creator is revoked and when the sandbox gets
//! another owner. `requests::shares` checks the rights that a creator can lose and regain.

use towline_proto::ids::SandboxId;
use towline_proto::lifecycle;
use towline_proto::limits::SHARES_MAX;
use towline_proto::remedy::Remedy;
use towline_proto::v1::share_command::Action;
use towline_proto::v1::{self, Share, TokenRole};

use super::sandboxes::{Sandboxes, check_logged, no_sandbox};
use crate::refusal::Refusal;
use crate::state::data::storage::name_of;
use crate::state::tenants::scoped_tokens::holder;
use crate::state::{ApplyResult, Changes, State};

/// Returns the time at which a share expires.
pub(crate) fn end_ms(share: &Share) -> u64 {
    if share.expires_ms == 0 { u64::MAX } else { share.expires_ms }
}

/// Returns the time at which the first of a sandbox's shares expires, if it has any.
pub(crate) fn first_end_ms(sandbox: &v1::Sandbox) -> Option<u64> {
    sandbox.shares.iter().map(end_ms).min()
}

impl Sandboxes {
    /// Returns the next expiry of a share.
    pub(crate) fn next_share_expiry_ms(&self) -> Option<u64> {
        self.shared.first().map(|(at, _)| *at).filter(|at| *at != u64::MAX)
    }
}

impl State {
    pub(in crate::state) fn apply_share(
        &mut self,
        command: &v1::ShareCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (id, record) = self.sandboxes.owned(&command.sandbox_id, &command.owner)?;
        let sandbox = record.sandbox.as_ref().ok_or_else(|| no_sandbox(id))?;
        let name = name_of(sandbox);
        let remedy = Remedy::ListShares { sandbox: name.to_owned() };

        let mut shares = sandbox.shares.clone();
        let result = match &command.action {
            Some(Action::Create(wanted)) => {
                check_logged(record, lifecycle::Action::Configure)?;
                if self.has_lost_creator(wanted) {
                    return Err(Refusal::unauthenticated("your access was revoked: log in again"));
                }

                let expires_ms = match command.ttl_s {
                    0 => 0,
                    ttl_s => self.now_ms.saturating_add(ttl_s.saturating_mul(1000)),
                };
                let new = Share { created_ms: self.now_ms, expires_ms, ..wanted.clone() };
                if let Some(existing) = shares.iter().find(|share| serves_for(share, &new)) {
                    return Ok(ApplyResult::Share(existing.clone()));
                }

                if shares.len() >= SHARES_MAX {
                    let message =
                        format!("`{name}` has {SHARES_MAX} shares, the limit: revoke one");
                    return Err(Refusal::precondition(message).with_remedy(remedy));
                }
                shares.push(new.clone());
                ApplyResult::Share(new)
            }
            Some(Action::Delete(share_id)) => {
                let Some(at) = shares.iter().position(|share| share.id == *share_id) else {
                    let message = format!("`{name}` has no such share: it may have expired");
                    return Err(Refusal::not_found(message).with_remedy(remedy));
                };
                shares.remove(at);
                ApplyResult::Nothing
            }
            None => return Err(Refusal::invalid("the command is empty")),
        };

        self.set_shares(id, shares, changes);
        Ok(result)
    }

    /// Replaces a sandbox's shares. All such changes go through this method, which updates the
    /// index.
    pub(in crate::state) fn set_shares(
        &mut self,
        id: SandboxId,
        shares: Vec<Share>,
        changes: &mut Changes,
    ) {
        let Some(sandbox) = self.sandboxes.sandbox_mut(id) else { return };
        if sandbox.shares == shares {
            return;
        }
        let before = first_end_ms(sandbox);
        self.revision += 1;
        sandbox.revision = self.revision;
        sandbox.shares = shares;
        let after = first_end_ms(sandbox);
        if let Some(at) = before {
            self.sandboxes.shared.remove(&(at, id));
        }
        self.sandboxes.shared.extend(after.map(|at| (at, id)));
        changes.sandboxes.insert(id);
    }

    /// Removes the shares that have expired.
    pub(in crate::state) fn expire_shares(&mut self, changes: &mut Changes) {
        self.prune_shares(self.now_ms, changes);
    }

    /// Removes the shares of revoked users and of ended scoped tokens.
    pub(in crate::state) fn end_revoked_shares(&mut self, changes: &mut Changes) {
        self.prune_shares(u64::MAX, changes);
    }

    /// Removes the ended shares of the sandboxes whose first share expires by `until_ms`.
    fn prune_shares(&mut self, until_ms: u64, changes: &mut Changes) {
        let due = self.sandboxes.shared.iter().take_while(|(at, _)| *at <= until_ms);
        for id in due.map(|(_, id)| *id).collect::<Vec<_>>() {
            let shares =
                self.sandbox(id.as_bytes()).into_iter().flat_map(|sandbox| &sandbox.shares);
            let remaining =
                shares.filter(|share| end_ms(share) > self.now_ms && !self.has_lost_creator(share));
            self.set_shares(id, remaining.cloned().collect(), changes);
        }
    }

    /// Returns whether a share's creator is revoked, or held a scoped token that has ended.
    pub(crate) fn has_lost_creator(&self, share: &Share) -> bool {
        match holder(&share.creator) {
            Some(token) => self.scoped_tokens.valid(token, self.now_ms).is_none(),
            None => self.revoked.has(TokenRole::User, &share.creator),
        }
    }
}

/// Returns whether an existing share takes the place of a new one, so that each connection to a
/// sandbox through the E2B API gets the same tokens.
fn serves_for(existing: &Share, new: &Share) -> bool {
    let are_lasting = [existing, new].iter().all(|share| share.port == 0 && share.expires_ms == 0);
    are_lasting
        && existing.creator == new.creator
        && (existing.operator, existing.public) == (new.operator, new.public)
}

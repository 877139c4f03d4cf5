//! Who was let in by a join token, and who was shut out again.
//!
//! Certificates are listed nowhere: each says whose it is and when it was issued. So it is enough to
//! remember for a name up to when those are refused (`towline-link`'s `revoked` does it). Whoever was let
//! in again stays here, as an older certificate may still be around.

use std::collections::BTreeMap;

use towline_proto::limits::{LEAF_LIFE, LEAF_RETURN_MAX};
use towline_proto::v1::{self, Access, Revocation, TokenRole};

use super::{ApplyResult, Changes, State};
use crate::refusal::{Refusal, RefusalKind};

/// Most revocations that are remembered: each node is told of all of them.
const REVOKED_MAX: usize = 10_000;
/// After so long whatever was issued before is over, and not renewed any more, however far clocks are apart.
const OVER_MS: u64 = (LEAF_RETURN_MAX.as_secs() + 2 * LEAF_LIFE.as_secs()) * 1000;

/// Revocations, by whom they shut out.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Revoked {
    by_name: BTreeMap<(TokenRole, String), Revocation>,
}

impl Revoked {
    /// All, in order of role and name.
    pub fn iter(&self) -> impl Iterator<Item = &Revocation> {
        self.by_name.values()
    }

    /// Whether somebody was shut out, and not let in again since.
    pub(crate) fn has(&self, role: TokenRole, name: &str) -> bool {
        let known = self.by_name.get(&(known_as(role), name.to_owned()));
        known.is_some_and(|known| known.admitted_ms == 0)
    }

    pub(crate) fn insert(&mut self, revocation: Revocation) {
        let key = (known_as(revocation.role()), revocation.name.clone());
        self.by_name.insert(key, revocation);
    }

    /// Forgets the oldest one, if it cannot matter any more.
    fn make_room(&mut self, now_ms: u64) -> Result<(), Refusal> {
        let oldest = self.by_name.iter().min_by_key(|(_, known)| known.revoked_ms);
        let over = oldest.filter(|(_, known)| known.revoked_ms.saturating_add(OVER_MS) <= now_ms);
        let Some(key) = over.map(|(key, _)| key.clone()) else {
            return Err(Refusal::new(
                RefusalKind::Exhausted,
                format!(
                    "{REVOKED_MAX} were shut out within {} hours, and no more are remembered: try \
                     again later",
                    OVER_MS / 3_600_000
                ),
            ));
        };
        self.by_name.remove(&key);
        Ok(())
    }
}

/// A person is one and the same as a user and as an operator.
fn known_as(role: TokenRole) -> TokenRole {
    match role {
        TokenRole::Operator => TokenRole::User,
        other => other,
    }
}

impl State {
    pub(super) fn revoke_identity(
        &mut self,
        revoke: &v1::RevokeIdentityCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let (role, name) = (known_as(revoke.role()), revoke.name.clone());
        let before = self.revoked.by_name.get(&(role, name.clone())).map(|known| known.revoked_ms);
        if before.is_none() && self.revoked.by_name.len() >= REVOKED_MAX {
            self.revoked.make_room(self.now_ms)?;
        }
        // Whoever was let in again at once has a certificate that counts as issued a second later.
        let earliest_ms = before.map_or(0, |before| before.saturating_add(1000));
        let revoked_ms = self.now_ms.max(earliest_ms);
        // Nor does a token let them in that they were given before.
        self.tokens.by_id.retain(|_, token| token.name != name || known_as(token.role()) != role);
        self.revoked.insert(Revocation { role: role.into(), name, revoked_ms, admitted_ms: 0 });
        self.revision += 1;
        changes.revoked = true;
        Ok(ApplyResult::Nothing)
    }

    /// Notes that a token let somebody in who may have been shut out before.
    pub(super) fn note_admitted(&mut self, role: TokenRole, name: &str) {
        let key = (known_as(role), name.to_owned());
        if let Some(known) = self.revoked.by_name.get_mut(&key) {
            known.admitted_ms = self.now_ms;
        }
    }

    /// People and nodes, as far as they are known, in order of role and name.
    pub(crate) fn access(&self) -> Vec<Access> {
        let people = self.projects.users.iter().map(|(name, project)| Access {
            role: TokenRole::User.into(),
            name: name.clone(),
            project: project.clone(),
            ..Access::default()
        });
        let nodes = self.nodes.iter().filter_map(|(id, record)| {
            let (role, name) = (TokenRole::Node.into(), record.node.as_ref()?.name.clone());
            Some(Access { role, name, since_ms: id.unix_ms(), ..Access::default() })
        });
        let all = people.chain(nodes).map(|access| ((access.role, access.name.clone()), access));
        let mut all: BTreeMap<(i32, String), Access> = all.collect();
        for known in self.revoked.iter() {
            let (role, name) = (known.role, known.name.clone());
            let access = all.entry((role, name.clone())).or_insert_with(|| Access {
                role,
                name,
                ..Access::default()
            });
            match known.admitted_ms {
                0 => access.revoked_ms = known.revoked_ms,
                since_ms => access.since_ms = since_ms,
            }
        }
        all.into_values().collect()
    }
}

//! Enrolled and revoked identities.
//!
//! Issued certificates are not recorded. Each one carries its identity and issue time, so a
//! revocation only stores a name and a cutoff time, which `towline-rpc` enforces. The record stays
//! after the identity enrolls again, because an older certificate may still exist.

use std::collections::BTreeMap;

use towline_proto::limits::{LEAF_LIFE, LEAF_RENEWAL_GRACE};
use towline_proto::reason::Reason;
use towline_proto::v1::{self, Access, Revocation, TokenRole};

use crate::refusal::{Refusal, RefusalKind};
use crate::state::table::SharedMap;
use crate::state::{ApplyResult, Changes, State};

/// Maximum number of stored revocations. Every node receives the whole list.
const REVOKED_MAX: usize = 10_000;
/// Age at which a revocation can be dropped: all earlier certificates have expired and cannot be
/// renewed, even with clock skew.
const RETENTION_MS: u64 = (LEAF_RENEWAL_GRACE.as_secs() + 2 * LEAF_LIFE.as_secs()) * 1000;

/// Revocations, indexed by identity.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Revoked {
    by_name: SharedMap<(TokenRole, String), Revocation>,
}

impl Revoked {
    /// Iterates over the revocations in order of role and name.
    pub fn iter(&self) -> impl Iterator<Item = &Revocation> {
        self.by_name.values()
    }

    /// Returns whether the identity is revoked and has not enrolled again.
    pub(crate) fn has(&self, role: TokenRole, name: &str) -> bool {
        let known = self.by_name.get(&(canonical_role(role), name.to_owned()));
        known.is_some_and(|known| known.admitted_ms == 0)
    }

    pub(crate) fn insert(&mut self, revocation: Revocation) {
        let key = (canonical_role(revocation.role()), revocation.name.clone());
        self.by_name.insert(key, revocation);
    }

    /// Evicts the oldest revocation if it has expired.
    fn evict_expired(&mut self, now_ms: u64) -> Result<(), Refusal> {
        let oldest = self.by_name.iter().min_by_key(|(_, known)| known.revoked_ms);
        let over =
            oldest.filter(|(_, known)| known.revoked_ms.saturating_add(RETENTION_MS) <= now_ms);
        let Some(key) = over.map(|(key, _)| key.clone()) else {
            return Err(Refusal::new(
                RefusalKind::Exhausted,
                format!(
                    "{REVOKED_MAX} identities were revoked within {} hours, which is the limit: \
                     try again later",
                    RETENTION_MS / 3_600_000
                ),
            )
            .with_reason(Reason::FailedPrecondition));
        };
        self.by_name.remove(&key);
        Ok(())
    }
}

/// Maps operators to users: a person has one identity in both roles.
fn canonical_role(role: TokenRole) -> TokenRole {
    match role {
        TokenRole::Operator => TokenRole::User,
        other => other,
    }
}

impl State {
    pub(in crate::state) fn revoke_identity(
        &mut self,
        revoke: &v1::RevokeIdentityCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let role = canonical_role(revoke.role());
        let name = revoke.name.clone();
        let before = self.revoked.by_name.get(&(role, name.clone())).map(|known| known.revoked_ms);
        if before.is_none() && self.revoked.by_name.len() >= REVOKED_MAX {
            self.revoked.evict_expired(self.now_ms)?;
        }

        // An identity that enrolled again immediately has a certificate dated one second after the
        // previous revocation.
        let earliest_ms = before.map_or(0, |before| before.saturating_add(1000));
        let revoked_ms = self.now_ms.max(earliest_ms);

        // Unused tokens for this identity are revoked too.
        self.tokens
            .by_id
            .retain(|_, token| token.name != name || canonical_role(token.role()) != role);
        if role == TokenRole::User {
            self.projects.roles.remove(&name);
            self.end_sign_on(&name);
        }

        self.revoked.insert(Revocation { role: role.into(), name, revoked_ms, admitted_ms: 0 });
        self.revision += 1;
        changes.revoked = true;
        // The user may enroll again before the batch ends.
        self.end_revoked_shares(changes);
        Ok(ApplyResult::Nothing)
    }

    /// Records the enrollment of a previously revoked identity.
    pub(in crate::state) fn note_admitted(&mut self, role: TokenRole, name: &str) {
        let key = (canonical_role(role), name.to_owned());
        if let Some(known) = self.revoked.by_name.get_mut(&key) {
            known.admitted_ms = self.now_ms;
        }
    }

    /// Lists the known users and nodes in order of role and name.
    pub(crate) fn access(&self) -> Vec<Access> {
        let people = self.projects.users.iter().map(|(name, project)| Access {
            role: TokenRole::User.into(),
            name: name.clone(),
            project: project.clone(),
            ..Access::default()
        });
        let nodes = self.nodes.iter().filter_map(|(id, record)| {
            let role = TokenRole::Node.into();
            let name = record.node.as_ref()?.name.clone();
            Some(Access { role, name, since_ms: id.unix_ms(), ..Access::default() })
        });
        let all = people.chain(nodes).map(|access| ((access.role, access.name.clone()), access));
        let mut all: BTreeMap<(i32, String), Access> = all.collect();

        for known in self.revoked.iter() {
            if known.role() == TokenRole::User && self.is_removed(&known.name) {
                continue;
            }

            let role = known.role;
            let name = known.name.clone();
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

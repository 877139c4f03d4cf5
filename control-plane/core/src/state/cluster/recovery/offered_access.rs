//! The owner and the network of an adopted sandbox.
//!
//! Both change without a new assignment, so the node reports what it enforces. That counts if it is
//! newer than the backup. A node can never add an allowance in this way.

use towline_proto::v1::{self, NodeFeature, RecoveryNoteKind};

use super::sandboxes::Offer;
use crate::planted::{Planted, is_planted};
use crate::state::tenants::scoped_tokens::{E2B_TOKEN_KEY, holder};
use crate::state::{Changes, State};

impl Offer {
    /// Returns the node's newest knowledge: its access, or else what the assignment says.
    fn newest_access(&self) -> v1::OfferedAccess {
        if let Some(access) = &self.access
            && access.revision >= self.desired.revision
        {
            return access.clone();
        }

        // A control plane that does not send revisions has still sent the latest access.
        let unrevised = self.access.as_ref().filter(|it| it.revision == 0 && !it.owner.is_empty());
        if let Some(access) = unrevised {
            return v1::OfferedAccess { revision: self.desired.revision, ..access.clone() };
        }

        let spec = self.desired.spec.clone().unwrap_or_default();
        v1::OfferedAccess {
            revision: self.desired.revision,
            owner: self.desired.owner.clone(),
            allowances: spec
                .allow
                .into_iter()
                .map(|pattern| v1::Allowance { pattern, expires_ms: 0 })
                .collect(),
            restriction: spec.restriction,
        }
    }
}

impl State {
    /// Narrows a sandbox's network to what its node enforces. `is_untouched` says that no user can
    /// have changed the record since the recovery.
    pub(super) fn adopt_network(
        &mut self,
        offer: &Offer,
        sandbox: &mut v1::Sandbox,
        is_untouched: bool,
    ) {
        let backup_revision = self.recovery.as_ref().map_or(0, |it| it.backup_revision);
        // The access of an offline job says nothing about the network that the sandbox has otherwise.
        let is_offline = offer.desired.job.as_ref().is_some_and(|job| job.offline);
        if backup_revision == 0 || is_offline || is_planted(Planted::OfferedAccessIgnored) {
            return;
        }

        let spec = sandbox.spec.get_or_insert_default();
        let access = offer.newest_access();
        if access.revision > backup_revision {
            spec.allow.retain(|pattern| allowed_until(&access, pattern) == Some(u64::MAX));
            if is_untouched {
                sandbox.allowances.retain_mut(|allowance| {
                    let Some(end_ms) = allowed_until(&access, &allowance.pattern) else {
                        return false;
                    };
                    if end_ms != u64::MAX && !(1..end_ms).contains(&allowance.expires_ms) {
                        allowance.expires_ms = end_ms;
                    }
                    true
                });
            }
            if is_untouched || spec.restriction.is_none() {
                spec.restriction = access.restriction;
            }
        }

        // Programs restrict a running sandbox through the E2B API. If the node cannot say whether
        // that has happened, the network stays closed until the owner opens it. That includes a sandbox
        // with the policy `none`, whose restriction would matter after a change of policy.
        let may_be_restricted = offer.access.is_none()
            && spec.metadata.contains_key(E2B_TOKEN_KEY)
            && self.node_has(offer.node.as_bytes(), NodeFeature::Restrictions);
        if may_be_restricted {
            spec.restriction = Some(v1::NetworkRestriction::default());
            self.add_note(RecoveryNoteKind::NetworkClosed, offer.id.as_bytes(), "");
        }
    }

    /// Closes what may have been closed since the backup, for a sandbox that goes on without its node's
    /// offer. Its policy stays, because the record of rights covers that.
    pub(in crate::state) fn close_unverified_network(&mut self, sandbox: &mut v1::Sandbox) {
        let Some(recovery) = self.recovery.as_ref().filter(|it| it.backup_revision != 0) else {
            return;
        };
        if !self.is_withheld(sandbox) || recovery.offered.contains(&sandbox.id) {
            return;
        }

        let spec = sandbox.spec.get_or_insert_default();
        let may_be_restricted = spec.metadata.contains_key(E2B_TOKEN_KEY);
        if !may_be_restricted && spec.allow.is_empty() && sandbox.allowances.is_empty() {
            return;
        }

        spec.allow.clear();
        sandbox.allowances.clear();
        if may_be_restricted {
            spec.restriction = Some(v1::NetworkRestriction::default());
        }
        self.add_note(RecoveryNoteKind::NetworkClosed, &sandbox.id, "");
    }

    /// Gives an adopted sandbox its latest owner, and returns it to the E2B key that has created it.
    pub(super) fn adopt_owner(&mut self, offer: &Offer, is_untouched: bool, changes: &mut Changes) {
        let Some(sandbox) = self.sandbox(offer.id.as_bytes()).cloned() else { return };
        if self.adopted_rights.is_none() {
            return;
        }

        let access = offer.newest_access();
        let known_owner = self.known_owner(&sandbox.id);
        let is_handed_over_since =
            !is_untouched && known_owner.is_some_and(|known| known != sandbox.owner);
        let owner = match known_owner {
            _ if is_handed_over_since => sandbox.owner.clone(),
            Some(owner) if self.adopted_revision() >= access.revision => owner.to_owned(),
            // The name has belonged to an earlier user.
            _ if self.identity_revision(&access.owner) > access.revision => String::new(),
            _ => access.owner,
        };
        if owner != sandbox.owner {
            self.set_owner(&sandbox.id, &owner, changes);
        }

        let metadata = sandbox.spec.as_ref().map(|spec| &spec.metadata);
        let Some(id) = metadata.and_then(|it| holder(it.get(E2B_TOKEN_KEY)?)) else { return };
        let is_owners_key = self
            .scoped_tokens
            .get(id)
            .is_some_and(|token| token.user == owner && token.project == sandbox.project);
        if is_owners_key && !self.scoped_tokens.covers(id, &sandbox.id) {
            self.note_created(id, vec![sandbox.id]);
        }
    }
}

/// Returns the time until which a node allows a destination, which is `u64::MAX` if it has no end.
fn allowed_until(access: &v1::OfferedAccess, pattern: &str) -> Option<u64> {
    let allowances = access.allowances.iter().filter(|it| it.pattern == pattern);
    allowances.map(|it| if it.expires_ms == 0 { u64::MAX } else { it.expires_ms }).max()
}

//! The adoption of the rights that nodes have stored. The record with the highest revision wins.
//!
//! Nodes report one after the other, and a late one may have the newest record. Operators may have
//! changed rights in between, and that must not be undone. Each entry is therefore merged three ways:
//! it takes the reported value if it still has the value that was last adopted. Revocations only
//! ever accumulate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, NodeFeature, RightsRecord, TokenRole};

use super::RECOVERY_LIFE_MS;
use super::dedicated_nodes::is_of_dedicated_node;
use crate::capacity::dedication::is_dedicated;
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::fleet::nodes::is_declared_lost;
use crate::state::table::Table;
use crate::state::tenants::access::Revoked;
use crate::state::tenants::policies::{Key, key};
use crate::state::tenants::rights::without_sealed_values;
use crate::state::tenants::scoped_tokens::ScopedTokens;
use crate::state::workloads::sandboxes::node_id;
use crate::state::{ApplyResult, Changes, State};

/// Stands for a document that has changed since the backup, and that no record had room for. It is
/// not a valid policy, so that nodes and clients allow nothing under it. It is stored in the state.
pub(super) const LOST_DOCUMENT: &str =
    "# A recovery has lost this document. Apply it again.\nlost_in_recovery = true\n";

impl State {
    /// Returns whether a recovery waits for the rights that a node has stored.
    pub(crate) fn awaits_rights(&self, node: NodeId) -> bool {
        let mut awaited = self.recovery.iter().flat_map(|recovery| &recovery.awaited_rights);
        awaited.any(|id| id == node.as_bytes())
    }

    /// Returns whether a node that may still return is known to have stored rights.
    pub(super) fn awaits_any_rights(&self) -> bool {
        let mut awaited = self.recovery.iter().flat_map(|recovery| &recovery.awaited_rights);
        awaited.any(|id| {
            self.node_has(id, NodeFeature::Rights)
                && self.node_record(id).is_some_and(|record| {
                    !is_declared_lost(record) && !record.node.iter().any(is_dedicated)
                })
        })
    }

    /// Returns whether the state may still grant what was revoked after its backup.
    ///
    /// During the hold, all nodes get the chance to report. After that one report is enough, so that
    /// a single node that is away does not stop the cluster.
    #[doc(hidden)] // internal
    pub fn has_doubtful_rights(&self) -> bool {
        let Some(recovery) = &self.recovery else { return false };
        if recovery.is_holding {
            // A node that has joined after the backup is not awaited until it registers.
            let mut nodes = self.nodes.iter().flat_map(|(_, record)| &record.node);
            let knows_no_node = self.adopted_rights.is_some() && nodes.all(is_dedicated);
            return knows_no_node || self.awaits_any_rights();
        }
        !recovery.has_reported_rights && self.awaits_any_rights()
    }

    /// Returns the revision of the newest rights that the recovery has.
    pub(crate) fn adopted_revision(&self) -> u64 {
        self.adopted_rights.as_ref().map_or(0, |rights| rights.revision)
    }

    /// Makes a backup's rights the first that its recovery has adopted. Returns the revision after
    /// which a node's record of a sandbox is newer than the backup's.
    pub(super) fn begin_adoption_of_rights(&mut self) -> u64 {
        let mut rights = without_sealed_values(self.rights());
        let mut backup_revision = self.revision.max(1);

        // A backup from the middle of an earlier recovery has a high revision, but knows no more than
        // the backup of that recovery did.
        if let Some(earlier) = self.recovery.as_ref().filter(|it| it.backup_revision != 0) {
            if !earlier.has_reported_rights && self.awaits_any_rights() {
                rights.revision = self.adopted_revision();
            }
            if !earlier.is_complete {
                backup_revision = earlier.backup_revision;
            }
        }

        self.adopted_rights = Some(Arc::new(rights));
        backup_revision
    }

    /// Stops waiting for rights at the end of a recovery's life.
    pub(in crate::state) fn expire_adopted_rights(&mut self, changes: &mut Changes) {
        let Some(recovery) = &self.recovery else { return };
        if self.now_ms < recovery.since_ms + RECOVERY_LIFE_MS {
            return;
        }

        self.revoke_unproven_nodes(changes);
        if let Some(recovery) = &mut self.recovery {
            recovery.awaited_rights.clear();
        }
        self.adopted_rights = None;
    }

    pub(in crate::state) fn adopt_rights(
        &mut self,
        command: &v1::AdoptRightsCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let node = node_id(&command.node_id)?;
        self.nodes.check_epoch(node, command.node_epoch)?;
        if !self.awaits_rights(node) {
            return Ok(ApplyResult::Nothing);
        }
        let is_dedicated =
            self.dedicated_node(node).is_some() || command.rights.iter().any(is_of_dedicated_node);
        let Some(recovery) = &mut self.recovery else {
            return Ok(ApplyResult::Nothing);
        };

        recovery.awaited_rights.retain(|id| *id != command.node_id);
        recovery.has_reported_rights |= command.rights.is_some() && !is_dedicated;
        self.revision += 1;
        // The node has not been sent the revocations so far.
        changes.revoked = true;

        // A dedicated node is believed only about itself.
        if is_dedicated {
            let name = self.node_name(&command.node_id).to_owned();
            let entries = command.rights.iter().flat_map(|rights| &rights.dedicated_nodes);
            self.adopt_dedications(entries.filter(|entry| entry.name == name));
        } else if let (Some(base), Some(newer)) = (self.adopted_rights.clone(), &command.rights)
            && newer.revision > base.revision
            && !is_planted(Planted::StoredRightsIgnored)
        {
            self.follow_rights(&base, newer, changes);
            self.adopted_rights = Some(Arc::new(without_sealed_values(newer.clone())));
        }

        self.judge_proof(node, command.rights.as_ref(), changes);
        Ok(ApplyResult::Nothing)
    }

    fn follow_rights(&mut self, base: &RightsRecord, newer: &RightsRecord, changes: &mut Changes) {
        let current = self.rights();
        // Revisions in the record, such as those of removals, must stay in the past.
        self.revision = self.revision.max(newer.revision) + 1;

        self.follow_users(&current, base, newer);
        self.follow_tokens(&current, base, newer, changes);
        self.follow_objects(base, newer, changes);
        self.follow_documents(base, newer, changes);
        self.follow_secrets(base, newer, changes);
        self.follow_signing_keys(base, newer);
        self.follow_projects(base, newer, changes);
        self.adopt_dedications(newer.dedicated_nodes.iter());
        for rights in &newer.changed_sandboxes {
            self.adopt_sandbox_rights(rights, changes);
        }

        // Anybody may have left a project, so all nodes and watchers must look again.
        changes.access.extend(self.sandboxes.after(None).map(|(id, _)| id));
        changes.demoted = true;
        changes.transferred = true;
    }

    fn follow_users(&mut self, current: &RightsRecord, base: &RightsRecord, newer: &RightsRecord) {
        // The record knows nothing of those who were revoked after it, and must not bring them back.
        let reported = index(&newer.revoked, |it| (it.role, it.name.clone()));
        let mut revoked_since = BTreeSet::new();
        for revocation in &current.revoked {
            let known = reported.get(&(revocation.role, revocation.name.clone()));
            if revocation.role() == TokenRole::User
                && known.is_none_or(|known| known.revoked_ms < revocation.revoked_ms)
            {
                revoked_since.insert(revocation.name.as_str());
            }
        }

        let mut users = Merge::of(&base.users, &newer.users, |it| it.user.clone());
        users.keep_current(&revoked_since);
        let users = users.onto(&current.users).into_iter();
        *self.projects.users = users.map(|(user, record)| (user, record.project)).collect();

        let mut roles = Merge::of(&base.roles, &newer.roles, |it| it.user.clone());
        roles.keep_current(&revoked_since);
        *self.projects.roles = roles.onto(&current.roles);

        let mut sign_ons = Merge::of(&base.sign_ons, &newer.sign_ons, |it| it.user.clone());
        sign_ons.keep_current(&revoked_since);
        self.sign_ons = sign_ons.onto(&current.sign_ons);

        for removal in &newer.removed_users {
            let known = self.projects.removed.get(&removal.name);
            if known.is_none_or(|known| {
                (known.revision, known.reused) < (removal.revision, removal.reused)
            }) {
                self.dedup.forget(&removal.name);
                self.projects.removed.insert(removal.name.clone(), removal.clone());
            }
        }

        // Of two revocations of a name, the later one is inserted last.
        let mut revocations: Vec<_> = current.revoked.iter().chain(&newer.revoked).collect();
        revocations.sort_by_key(|revocation| (revocation.revoked_ms, revocation.admitted_ms));
        self.revoked = Revoked::default();
        for revocation in revocations {
            self.revoked.insert(revocation.clone());
        }
    }

    fn follow_tokens(
        &mut self,
        current: &RightsRecord,
        base: &RightsRecord,
        newer: &RightsRecord,
        changes: &mut Changes,
    ) {
        // A join token is never added, because a later use of it may be unknown.
        let was_known = index(&base.tokens, |it| it.id.clone());
        let reported = index(&newer.tokens, |it| it.id.clone());
        self.tokens
            .by_id
            .retain(|_, it| reported.contains_key(&it.id) || !was_known.contains_key(&it.id));
        for token in self.tokens.by_id.values_mut() {
            if let Some(reported) = reported.get(&token.id) {
                token.uses_left = token.uses_left.min(reported.uses_left);
                if was_known.get(&token.id).is_some_and(|known| known.project == token.project) {
                    token.project.clone_from(&reported.project);
                }
            }
        }

        let was_known = index(&base.scoped_tokens, id_of_token);
        let reported = index(&newer.scoped_tokens, id_of_token);
        let mut merged: BTreeMap<_, v1::ScopedTokenRecord> = BTreeMap::new();
        for mut record in current.scoped_tokens.iter().cloned() {
            let id = id_of_token(&record);
            match reported.get(&id) {
                Some(reported) => unite_scoped_tokens(&mut record, reported),
                // The record of a token is dropped some time after its end.
                None if was_known.contains_key(&id) && record.ended_ms == 0 => {
                    record.ended_ms = self.now_ms.max(1);
                }
                None => {}
            }
            merged.insert(id, record);
        }
        for (id, record) in reported {
            if !was_known.contains_key(&id) {
                merged.entry(id).or_insert_with(|| record.clone());
            }
        }

        self.scoped_tokens = ScopedTokens::default();
        for record in merged.into_values() {
            // Cannot fail: each id comes from a state that has checked it.
            let _ = self.scoped_tokens.insert(record);
        }
        self.scoped_tokens.expire(self.now_ms, changes);
        self.end_orphaned_tokens(changes);
    }

    fn follow_documents(
        &mut self,
        base: &RightsRecord,
        newer: &RightsRecord,
        changes: &mut Changes,
    ) {
        let documents = &mut self.policies.documents;
        let replacements = replacements(
            documents,
            &base.policies,
            &newer.policies,
            |record| key(&record.project, &record.name),
            is_same_document,
        );

        for (key, reported) in replacements {
            match reported {
                Some(mut record) => {
                    record.spec.get_or_insert_with(|| v1::PolicySpec {
                        document: LOST_DOCUMENT.to_owned(),
                    });
                    documents.insert(key.clone(), record);
                }
                None => drop(documents.remove(&key)),
            }
            changes.policies.insert(key);
        }
    }

    fn follow_secrets(&mut self, base: &RightsRecord, newer: &RightsRecord, changes: &mut Changes) {
        let secrets = &mut self.policies.secrets;
        let replacements = replacements(
            secrets,
            &base.secrets,
            &newer.secrets,
            |record| key(&record.project, &record.name),
            is_same_secret,
        );

        for (key, reported) in replacements {
            // A secret whose new value is not known is deleted, so that the old one is not used.
            match reported.filter(|record| record.spec.is_some()) {
                Some(record) => secrets.insert(key.clone(), record),
                None => drop(secrets.remove(&key)),
            }
            changes.secrets.insert(key);
        }
    }

    fn follow_signing_keys(&mut self, base: &RightsRecord, newer: &RightsRecord) {
        let was_known = keys_by_project(&base.signing_keys);
        let was_known = index(&was_known, |keys| keys[0].project.clone());

        // The list of a project stays if its current key is another one than was last adopted.
        let mut merged: BTreeMap<String, Vec<v1::SigningKey>> = BTreeMap::new();
        for keys in keys_by_project(&newer.signing_keys) {
            merged.insert(keys[0].project.clone(), keys);
        }
        for keys in self.supply_chain.key_lists() {
            let Some(current) = keys.first() else { continue };
            if was_known.get(&current.project).is_none_or(|known| known[0].id != current.id) {
                merged.insert(current.project.clone(), keys.clone());
            }
        }
        self.supply_chain.set_keys(&merged.into_values().flatten().collect::<Vec<_>>());
    }

    fn follow_projects(
        &mut self,
        base: &RightsRecord,
        newer: &RightsRecord,
        changes: &mut Changes,
    ) {
        let was_known = index(&base.projects, |it| it.name.clone());
        for record in &newer.projects {
            // The adoption of a sandbox may have created the project, without its settings.
            let current = self.projects.by_name.get(&record.name);
            if was_known.get(&record.name).is_none_or(|known| current == Some(known)) {
                self.projects.by_name.insert(record.name.clone(), record.clone());
            }
        }

        let reported = index(&newer.projects, |it| it.name.clone());
        for name in was_known.keys().filter(|name| !reported.contains_key(*name)) {
            // It stays if it has a missing sandbox, or has got something since the recovery.
            let _ = self.delete_project(name, changes);
        }

        // An operator may have deleted a project since the recovery. Nothing of it may return.
        let documents = self.policies.documents.iter().map(|(key, _)| key);
        let keys = documents.chain(self.policies.secrets.iter().map(|(key, _)| key));
        let orphans: Vec<Key> = keys
            .filter(|(project, _)| {
                !project.is_empty() && !self.projects.by_name.contains_key(project)
            })
            .cloned()
            .collect();
        for key in orphans {
            self.policies.documents.remove(&key);
            self.policies.secrets.remove(&key);
        }
    }
}

/// Adds to a token's record what another record of it knows: its end, and its sandboxes.
fn unite_scoped_tokens(record: &mut v1::ScopedTokenRecord, other: &v1::ScopedTokenRecord) {
    if record.ended_ms == 0 {
        record.ended_ms = other.ended_ms;
    }

    let (Some(token), Some(other)) = (&mut record.token, &other.token) else { return };
    let known: BTreeSet<Vec<u8>> = token.created_ids.iter().cloned().collect();
    token.created_ids.extend(other.created_ids.iter().filter(|id| !known.contains(*id)).cloned());
}

fn index<K: Ord, V>(records: &[V], key_of: impl Fn(&V) -> K) -> BTreeMap<K, &V> {
    records.iter().map(|record| (key_of(record), record)).collect()
}

fn id_of_token(record: &v1::ScopedTokenRecord) -> Option<Vec<u8>> {
    record.token.as_ref().map(|token| token.id.clone())
}

/// Splits a list of keys, in which those of each project are adjacent.
fn keys_by_project(keys: &[v1::SigningKey]) -> Vec<Vec<v1::SigningKey>> {
    keys.chunk_by(|a, b| a.project == b.project).map(<[_]>::to_vec).collect()
}

/// Compares two records of a policy. One that had no room for its document is compared by its time.
fn is_same_document(one: &v1::PolicyRecord, other: &v1::PolicyRecord) -> bool {
    one.updated_ms == other.updated_ms
        && (one.spec.is_none() || other.spec.is_none() || one.spec == other.spec)
}

/// Compares two records of a secret. One without its value is compared by its time.
fn is_same_secret(one: &v1::SecretRecord, other: &v1::SecretRecord) -> bool {
    let is_other_value = match (&one.spec, &other.spec) {
        (Some(one), Some(other)) => {
            !one.sealed.is_empty() && !other.sealed.is_empty() && one.sealed != other.sealed
        }
        _ => false,
    };
    one.updated_ms == other.updated_ms && !is_other_value
}

/// Returns whether two entries are both missing, or are the same.
fn agree<V>(one: Option<&V>, other: Option<&V>, is_same: impl Fn(&V, &V) -> bool) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => is_same(one, other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// Returns the entries of a table that a newer record changes, each with its new value or `None`.
/// An entry that has changed since the `base` was adopted is left alone.
fn replacements<V: Clone>(
    table: &Table<Key, V>,
    base: &[V],
    newer: &[V],
    key_of: impl Fn(&V) -> Key,
    is_same: impl Fn(&V, &V) -> bool,
) -> Vec<(Key, Option<V>)> {
    let base = index(base, &key_of);
    let newer = index(newer, &key_of);

    let keys: BTreeSet<&Key> = base.keys().chain(newer.keys()).collect();
    let mut replacements = Vec::new();
    for key in keys {
        let current = table.get(key);
        let reported = newer.get(key).copied();
        if agree(current, base.get(key).copied(), &is_same) && !agree(current, reported, &is_same) {
            replacements.push((key.clone(), reported.cloned()));
        }
    }
    replacements
}

/// The changes between two records of a table that is indexed by user.
struct Merge<'a, V> {
    base: BTreeMap<String, &'a V>,
    newer: BTreeMap<String, &'a V>,
    user_of: fn(&V) -> String,
}

impl<'a, V: Clone + PartialEq> Merge<'a, V> {
    fn of(base: &'a [V], newer: &'a [V], user_of: fn(&V) -> String) -> Self {
        Self { base: index(base, user_of), newer: index(newer, user_of), user_of }
    }

    /// Leaves these users out of the merge.
    fn keep_current(&mut self, users: &BTreeSet<&str>) {
        self.base.retain(|user, _| !users.contains(user.as_str()));
        self.newer.retain(|user, _| !users.contains(user.as_str()));
    }

    /// Applies the changes to those of the current entries that are still as in the base.
    fn onto(self, current: &[V]) -> BTreeMap<String, V> {
        let mut merged: BTreeMap<String, V> =
            current.iter().map(|record| ((self.user_of)(record), record.clone())).collect();

        let users: BTreeSet<&String> = self.base.keys().chain(self.newer.keys()).collect();
        for user in users {
            if merged.get(user) != self.base.get(user).copied() {
                continue;
            }
            match self.newer.get(user) {
                Some(record) => merged.insert(user.clone(), (*record).clone()),
                None => merged.remove(user),
            };
        }
        merged
    }
}

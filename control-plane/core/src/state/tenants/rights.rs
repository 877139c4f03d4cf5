//! The record of rights: a copy of all that decides who may do what.
//!
//! A backup cannot know what was revoked after it was taken. The leader therefore gives this record to
//! the nodes whenever it changes, and a recovery adopts the newest one that a node returns.

use std::collections::BTreeMap;

use prost::Message as _;
use towline_proto::v1::{self, RightsRecord};

use crate::capacity::dedication::serves;
use crate::random::fingerprint;
use crate::state::State;
use crate::state::cluster::recovery::dedicated_nodes::entry_of;

/// Size beyond which a record leaves out documents and secrets. It must fit into one command.
const RECORD_BYTES_MAX: usize = 7 << 20;
/// The part of a record that the rights of changed sandboxes may take.
const SANDBOXES_BYTES_MAX: usize = 1 << 20;
/// Allowance for the tag and the length of one field.
const FIELD_OVERHEAD: usize = 8;

/// Returns the fingerprint of an object that has an id.
pub(in crate::state) fn of_id(id: &[u8]) -> u64 {
    fingerprint(id)
}

/// Returns the fingerprint of an image name.
pub(in crate::state) fn of_image(project: &str, name: &str) -> u64 {
    fingerprint(format!("{project}\0{name}").as_bytes())
}

/// Returns the owner of an object, if the record has the object. An image name has an empty one.
pub(in crate::state) fn owner_in(record: &RightsRecord, object: u64) -> Option<&str> {
    let position = record.objects.binary_search(&object).ok()?;
    let owner = usize::try_from(*record.object_owners.get(position)?).ok()?;
    record.owners.get(owner).map(String::as_str)
}

/// Removes the values of secrets and signing keys, so that a copy does not outlive their deletion.
pub(in crate::state) fn without_sealed_values(mut record: RightsRecord) -> RightsRecord {
    for spec in record.secrets.iter_mut().flat_map(|secret| &mut secret.spec) {
        spec.sealed.clear();
    }
    for key in &mut record.signing_keys {
        key.sealed.clear();
    }
    record
}

impl State {
    /// Returns the record of the current rights.
    #[doc(hidden)] // internal
    pub fn rights(&self) -> RightsRecord {
        let projects = &self.projects;
        let users = projects.users.iter().map(|(user, project)| v1::MembershipRecord {
            user: user.clone(),
            project: project.clone(),
        });
        let mut record = RightsRecord {
            revision: self.revision,
            now_ms: self.now_ms,
            forgotten: self.forgotten.clone(),
            projects: projects.by_name.values().cloned().collect(),
            users: users.collect(),
            roles: projects.roles.values().cloned().collect(),
            removed_users: projects.removed.values().cloned().collect(),
            revoked: self.revoked.iter().cloned().collect(),
            sign_ons: self.sign_ons.values().cloned().collect(),
            tokens: self.tokens.by_id.values().cloned().collect(),
            scoped_tokens: self.scoped_tokens.records().cloned().collect(),
            signing_keys: self.supply_chain.key_lists().flatten().cloned().collect(),
            dedicated_nodes: self.dedicated_nodes().map(|(_, node)| entry_of(node)).collect(),
            ..RightsRecord::default()
        };

        self.add_objects(&mut record);
        record.lost = self.lost_objects(&record.objects);
        self.add_changed_sandboxes(&mut record);
        self.add_policies_and_secrets(&mut record);
        record
    }

    /// Adds the rights of the sandboxes that have been changed, as many of the latest as fit. A
    /// recovery learns the others from the sandboxes' own nodes.
    fn add_changed_sandboxes(&self, record: &mut RightsRecord) {
        let mut changed = Vec::new();
        for sandbox in self.sandboxes.after(None).flat_map(|(_, record)| &record.sandbox) {
            let Some(spec) = &sandbox.spec else { continue };
            if spec.changed_revision != 0 {
                changed.push(v1::SandboxRights {
                    id: sandbox.id.clone(),
                    changed_revision: spec.changed_revision,
                    policy: spec.policy.clone(),
                    secrets: spec.secrets.clone(),
                });
            }
        }
        changed.sort_by_key(|rights| std::cmp::Reverse(rights.changed_revision));

        let mut bytes = 0;
        for rights in changed {
            bytes += rights.encoded_len() + FIELD_OVERHEAD;
            if bytes > SANDBOXES_BYTES_MAX {
                break;
            }
            record.changed_sandboxes.push(rights);
        }
    }

    /// Returns what the latest recovery may have lost, given the objects that the state has now.
    ///
    /// An operator who has restored too old a backup may restore a newer one next. That one has objects
    /// of which this state has never heard, and only this tells whether they had been removed.
    fn lost_objects(&self, present: &[u64]) -> Option<v1::LostObjects> {
        let adopted = self.adopted_rights.as_ref()?;
        let latest_window = self.forgotten.last()?;

        // The adopted record may itself come from a recovered state.
        let mut lost = adopted.lost.clone().unwrap_or_else(|| v1::LostObjects {
            objects: Vec::new(),
            unknown: adopted.forgotten.clone(),
        });
        lost.unknown.push(v1::Forgotten { from_ms: adopted.now_ms, ..*latest_window });

        lost.objects.extend(&adopted.objects);
        lost.objects.retain(|object| present.binary_search(object).is_err());
        lost.objects.sort_unstable();
        lost.objects.dedup();
        Some(lost)
    }

    /// Returns the projects and the removed users, as nodes are told.
    pub(crate) fn tenants(&self) -> v1::Tenants {
        let projects = self.projects.by_name.keys();
        let projects = projects
            .map(|name| v1::Tenant { name: name.clone(), id: self.projects.created_ms(name) });
        let removed = self.projects.removed.values();
        let removed = removed.map(|user| v1::Tenant { name: user.name.clone(), id: user.revision });

        v1::Tenants { projects: projects.collect(), removed_users: removed.collect() }
    }

    /// Returns what a dedicated node stores in place of the rights: its own entry, and its own project.
    pub(crate) fn rights_for_dedicated(&self, node: &v1::Node) -> v1::NodeRights {
        let record = RightsRecord { dedicated_nodes: vec![entry_of(node)], ..Default::default() };
        let mut tenants = self.tenants();
        tenants.projects.retain(|project| serves(node, &project.name));
        v1::NodeRights { record: record.encode_to_vec(), tenants: Some(tenants) }
    }

    fn add_objects(&self, record: &mut RightsRecord) {
        let mut by_owner: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for sandbox in self.sandboxes.after(None).flat_map(|(_, record)| &record.sandbox) {
            by_owner.entry(&sandbox.owner).or_default().push(of_id(&sandbox.id));
        }
        for (owner, sets) in self.run_sets.by_owner() {
            by_owner.entry(owner).or_default().extend(sets);
        }
        for checkpoint in self.checkpoints.after(None) {
            by_owner.entry(&checkpoint.owner).or_default().push(of_id(&checkpoint.id));
        }
        for disk in self.disks.iter() {
            by_owner.entry(&disk.owner).or_default().push(of_id(&disk.id));
        }
        for image in self.images.iter() {
            by_owner.entry("").or_default().push(of_image(&image.project, &image.name));
        }

        // A reader finds an object by binary search.
        let owners: Vec<&str> = by_owner.keys().copied().collect();
        let mut objects: Vec<(u64, usize)> = Vec::new();
        for (owner_number, own) in by_owner.into_values().enumerate() {
            objects.extend(own.into_iter().map(|object| (object, owner_number)));
        }
        objects.sort_unstable_by_key(|(object, _)| *object);
        objects.dedup_by_key(|(object, _)| *object);

        // The record names each owner once, in the order of their first objects.
        let mut positions: Vec<Option<u32>> = vec![None; owners.len()];
        for (object, owner_number) in objects {
            let position = *positions[owner_number].get_or_insert_with(|| {
                record.owners.push(owners[owner_number].to_owned());
                u32::try_from(record.owners.len() - 1).unwrap_or(u32::MAX)
            });
            record.objects.push(object);
            record.object_owners.push(position);
        }
    }

    /// Lists every policy and secret, and includes the contents of as many as fit. The latest changes
    /// come first, because a backup is most likely to lack those.
    fn add_policies_and_secrets(&self, record: &mut RightsRecord) {
        let documents: Vec<&v1::PolicyRecord> = self.policies.documents.values().collect();
        let secrets: Vec<&v1::SecretRecord> = self.policies.secrets.values().collect();

        let mut changes: Vec<(u64, usize)> = Vec::new();
        for v1::PolicyRecord { project, name, spec, updated_ms } in &documents {
            changes.push((*updated_ms, spec.as_ref().map_or(0, v1::PolicySpec::encoded_len)));
            let project = project.clone();
            let name = name.clone();
            let updated_ms = *updated_ms;
            record.policies.push(v1::PolicyRecord { project, name, spec: None, updated_ms });
        }
        for v1::SecretRecord { project, name, spec, updated_ms } in &secrets {
            changes.push((*updated_ms, spec.as_ref().map_or(0, v1::SecretSpec::encoded_len)));
            let project = project.clone();
            let name = name.clone();
            let updated_ms = *updated_ms;
            record.secrets.push(v1::SecretRecord { project, name, spec: None, updated_ms });
        }

        let mut newest_first: Vec<usize> = (0..changes.len()).collect();
        newest_first.sort_by_key(|position| std::cmp::Reverse(changes[*position].0));

        let mut room = RECORD_BYTES_MAX.saturating_sub(record.encoded_len());
        for position in newest_first {
            let Some(rest) = room.checked_sub(changes[position].1 + FIELD_OVERHEAD) else {
                continue;
            };
            room = rest;

            match position.checked_sub(documents.len()) {
                None => record.policies[position].spec.clone_from(&documents[position].spec),
                Some(position) => record.secrets[position].spec.clone_from(&secrets[position].spec),
            }
        }
    }
}

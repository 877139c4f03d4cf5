//! The versioned snapshot format of the replicated state. A format change needs a new version in
//! `versions.rs` and a golden file in the tests. A reader refuses newer versions.

use prost::Message;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use towline_proto::ids::{CheckpointId, DiskId, NodeId, RunSetId, SandboxId};
use towline_proto::v1::{
    Checkpoint, DedupRecord, Disk, MembershipRecord, NodeRecord, RunSetRecord, SandboxRecord,
    SnapshotRecord, StateSnapshot, StorageSnapshot,
};

use crate::planted::{Planted, is_planted};
use crate::raft::command::Halt;
use crate::refusal::Refusal;
use crate::state::State;
use crate::state::audit::AuditLog;
use crate::state::dedup::Key;
use crate::state::policies::{Policies, key};
use crate::state::supply_chain::SupplyChain;
use crate::state::table::Table;
use crate::state::tokens::token_id;
use crate::versions::{self, Feature};

/// The newest format that this build reads and writes. A state is written in the oldest format that
/// can represent it. `versions.rs` has the table.
pub const VERSION: u32 = Feature::LATEST.versions().snapshot;

/// The field numbers of the large tables in `StateSnapshot`. Their records are encoded and decoded
/// one by one, to avoid a second copy in memory.
const SANDBOXES: u32 = 5;
const NODES: u32 = 6;
const DEDUP: u32 = 10;

/// A point-in-time copy of the state. It is cheap to take, and can be encoded on another thread
/// while the state changes.
#[derive(Debug, Clone, PartialEq)]
pub struct Frozen {
    /// Everything except the large tables.
    small: StateSnapshot,
    sandboxes: Table<SandboxId, SandboxRecord>,
    nodes: Table<NodeId, NodeRecord>,
    dedup: Table<Key, DedupRecord>,
    policies: Policies,
    supply_chain: SupplyChain,
    audit: AuditLog,
    run_sets: Table<RunSetId, RunSetRecord>,
    checkpoints: Table<CheckpointId, Checkpoint>,
    disks: Table<DiskId, Disk>,
}

/// A snapshot that is not encoded yet.
#[derive(Debug, Clone, PartialEq)]
pub struct Unencoded {
    pub(crate) label: SnapshotRecord,
    pub(crate) state: Frozen,
}

impl Unencoded {
    /// Encodes the snapshot for writing or sending. Slow for a large state.
    pub fn encode(self) -> SnapshotRecord {
        SnapshotRecord { state: self.state.encode(), ..self.label }
    }
}

/// Encodes the state.
pub fn encode(state: &State) -> Vec<u8> {
    Frozen::of(state).encode()
}

impl Frozen {
    /// Takes a copy of the current state.
    pub fn of(state: &State) -> Self {
        let users = state.projects.users.iter();
        let small = StateSnapshot {
            cluster_id: state.cluster_id.clone(),
            revision: state.revision,
            now_ms: state.now_ms,
            projects: state.projects.by_name.values().cloned().collect(),
            tokens: state.tokens.by_id.values().cloned().collect(),
            scoped_tokens: state.scoped_tokens.records().cloned().collect(),
            sessions: state.sessions.records().cloned().collect(),
            images: state.images.iter().cloned().collect(),
            users: users
                .map(|(user, project)| MembershipRecord {
                    user: user.clone(),
                    project: project.clone(),
                })
                .collect(),
            members: state.members.iter().cloned().collect(),
            forgotten: state.forgotten.clone(),
            key_ring: state.key_ring.clone(),
            revoked: state.revoked.iter().cloned().collect(),
            image_uploads: state.images.uploads().cloned().collect(),
            pools: state.pools.by_name.values().cloned().collect(),
            roles: state.projects.roles.values().cloned().collect(),
            sign_ons: state.sign_ons.values().cloned().collect(),
            removed_users: state.projects.removed.values().cloned().collect(),
            ..StateSnapshot::default()
        };
        let dedup = match is_planted(Planted::SnapshotPartial) {
            true => Table::default(),
            false => state.dedup.by_key.clone(),
        };
        let (sandboxes, nodes) = (state.sandboxes.by_id.clone(), state.nodes.by_id.clone());
        let (policies, run_sets) = (state.policies.clone(), state.run_sets.by_id.clone());
        let supply_chain = state.supply_chain.clone();
        Self {
            small,
            audit: state.audit.clone(),
            sandboxes,
            nodes,
            dedup,
            policies,
            supply_chain,
            run_sets,
            checkpoints: state.checkpoints.by_id.clone(),
            disks: state.disks.by_id.clone(),
        }
    }

    /// Encodes the state. Protobuf allows the fields of a message to be appended separately.
    pub fn encode(&self) -> Vec<u8> {
        let mut whole = self.small.clone();
        whole.policies = self.policies.documents.values().cloned().collect();
        whole.secrets = self.policies.secrets.values().cloned().collect();
        whole.run_sets = self.run_sets.values().cloned().collect();
        whole.supply_chain = self.supply_chain.to_snapshot();
        whole.audit = self.audit.to_record();
        let storage = StorageSnapshot {
            checkpoints: self.checkpoints.values().cloned().collect(),
            disks: self.disks.values().cloned().collect(),
        };
        whole.storage = Some(storage).filter(|storage| *storage != StorageSnapshot::default());
        whole.version = self.version(&whole);
        let mut bytes = whole.encode_to_vec();
        self.sandboxes.values().for_each(|it| message::encode(SANDBOXES, it, &mut bytes));
        self.nodes.values().for_each(|it| message::encode(NODES, it, &mut bytes));
        self.dedup.values().for_each(|it| message::encode(DEDUP, it, &mut bytes));
        bytes
    }

    /// Returns the oldest format that can represent the state.
    fn version(&self, whole: &StateSnapshot) -> u32 {
        let Self {
            small: _,
            audit: _,
            policies: _,
            supply_chain: _,
            run_sets: _,
            checkpoints: _,
            disks: _,
            sandboxes,
            nodes,
            dedup,
        } = self;
        let features = std::iter::once(versions::of_snapshot(whole))
            .chain(sandboxes.values().map(versions::of_sandbox_record))
            .chain(nodes.values().map(versions::of_node_record))
            .chain(dedup.values().map(versions::of_dedup_record));
        versions::newest(features).versions().snapshot
    }
}

/// Decodes a state. `index` is used only in errors.
pub fn decode(index: u64, bytes: &[u8]) -> Result<State, Halt> {
    let refuse = |reason: String| Halt::Snapshot { index, reason };
    let (snapshot, records) = split(bytes).map_err(|error| refuse(error.to_string()))?;
    if snapshot.version == 0 || snapshot.version > VERSION {
        return Err(refuse(format!(
            "its version is {}, and this build reads up to {VERSION}: upgrade this member",
            snapshot.version
        )));
    }
    from_message(snapshot, &records).map_err(|refusal| refuse(refusal.message))
}

/// An undecoded record of a large table: its field number and its length-delimited bytes.
type Encoded<'a> = (u32, &'a [u8]);

/// Decodes everything except the large tables, and locates their records.
fn split(mut bytes: &[u8]) -> Result<(StateSnapshot, Vec<Encoded<'_>>), prost::DecodeError> {
    let (mut small, mut records) = (StateSnapshot::default(), Vec::new());
    while !bytes.is_empty() {
        let with_key = bytes;
        let (field, kind) = decode_key(&mut bytes)?;
        let value = bytes;
        skip_field(kind, field, &mut bytes, DecodeContext::default())?;
        match field {
            SANDBOXES | NODES | DEDUP => records.push((field, &value[..value.len() - bytes.len()])),
            _ => small.merge(&with_key[..with_key.len() - bytes.len()])?,
        }
    }
    Ok((small, records))
}

fn record<R: Message + Default>(bytes: &[u8]) -> Result<R, Refusal> {
    R::decode_length_delimited(bytes).map_err(|error| Refusal::invalid(error.to_string()))
}

fn from_message(snapshot: StateSnapshot, records: &[Encoded<'_>]) -> Result<State, Refusal> {
    let mut state = State {
        cluster_id: snapshot.cluster_id,
        revision: snapshot.revision,
        now_ms: snapshot.now_ms,
        forgotten: snapshot.forgotten,
        key_ring: snapshot.key_ring,
        supply_chain: SupplyChain::from_snapshot(snapshot.supply_chain.unwrap_or_default()),
        audit: snapshot.audit.map(AuditLog::from_record).transpose()?.unwrap_or_default(),
        sign_ons: snapshot.sign_ons.into_iter().map(|it| (it.user.clone(), it)).collect(),
        ..State::default()
    };
    for (field, bytes) in records {
        match *field {
            SANDBOXES => drop(state.sandboxes.insert(record(bytes)?)?),
            NODES => drop(state.nodes.insert(record(bytes)?)?),
            _ => state.dedup.insert(record(bytes)?),
        }
    }
    for set in snapshot.run_sets {
        state.run_sets.insert(set)?;
    }
    let storage = snapshot.storage.unwrap_or_default();
    for checkpoint in storage.checkpoints {
        state.checkpoints.insert(checkpoint)?;
    }
    for disk in storage.disks {
        state.disks.insert(disk)?;
    }
    for policy in snapshot.policies {
        state.policies.documents.insert(key(&policy.project, &policy.name), policy);
    }
    for secret in snapshot.secrets {
        state.policies.secrets.insert(key(&secret.project, &secret.name), secret);
    }
    for token in snapshot.scoped_tokens {
        state.scoped_tokens.insert(token)?;
    }
    for token in snapshot.tokens {
        state.tokens.by_id.insert(token_id(&token.id)?, token);
    }
    let projects = snapshot.projects.into_iter().map(|project| (project.name.clone(), project));
    state.projects.by_name = projects.collect();
    let users = snapshot.users.into_iter().map(|member| (member.user, member.project));
    state.projects.users = users.collect();
    for user in snapshot.removed_users {
        state.projects.removed.insert(user.name.clone(), user);
    }
    state.projects.roles =
        snapshot.roles.into_iter().map(|role| (role.user.clone(), role)).collect();
    state.pools.by_name =
        snapshot.pools.into_iter().map(|pool| (pool.name.clone(), pool)).collect();
    snapshot.sessions.into_iter().for_each(|session| state.sessions.insert(session));
    snapshot.images.into_iter().for_each(|image| state.images.insert(image));
    snapshot.image_uploads.into_iter().for_each(|upload| state.images.insert_upload(upload));
    state.members.by_id = snapshot.members.into_iter().map(|member| (member.id, member)).collect();
    snapshot.revoked.into_iter().for_each(|revocation| state.revoked.insert(revocation));
    Ok(state)
}

//! The whole state as versioned bytes and back. Layout changes get a new version here and a golden
//! file in the tests; a reader refuses what is newer than itself.

use prost::Message;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::outcome::What;
use towline_proto::v1::{
    self, DedupRecord, Desired, MembershipRecord, NodeRecord, Observed, Phase, SandboxRecord,
    SnapshotRecord, StateSnapshot, TokenRecord, TokenRole,
};

use crate::command::{Halt, is_of_fleet, is_of_shares, is_unanswered};
use crate::planted::{Planted, is_planted};
use crate::refusal::Refusal;
use crate::state::State;
use crate::state::dedup::Key;
use crate::state::draining::drain_of;
use crate::state::table::Table;
use crate::state::tokens::token_id;

/// The newest layout that this build writes and reads; a state is written in the oldest that holds
/// all of it.
///
/// 1: the first. 2: timeouts. 3: pauses and forks. 4: members, cordoned nodes. 5: lost nodes, pools. 6:
/// drained nodes, guests that do not answer. 7: control planes that were recovered. 8: GPUs,
/// priorities, quotas. 9: labels of nodes. 10: who was shut out. 11: labels that operators gave nodes.
pub const VERSION: u32 = 11;

/// The fields of `StateSnapshot` that hold the large tables. Their records are written and read one by one: as
/// one message they would be in memory twice.
const SANDBOXES: u32 = 5;
const NODES: u32 = 6;
const DEDUP: u32 = 10;

/// The state of one moment. Taking it costs little however large the state is; encoding it can wait, and be
/// done elsewhere while the state goes on.
#[derive(Debug, Clone, PartialEq)]
pub struct Frozen {
    /// All but the large tables.
    small: StateSnapshot,
    sandboxes: Table<SandboxId, SandboxRecord>,
    nodes: Table<NodeId, NodeRecord>,
    dedup: Table<Key, DedupRecord>,
}

/// A snapshot that is not encoded yet.
#[derive(Debug, Clone, PartialEq)]
pub struct Unencoded {
    pub(crate) label: SnapshotRecord,
    pub(crate) state: Frozen,
}

impl Unencoded {
    /// What is written or sent. Takes long for a large state.
    pub fn encode(self) -> SnapshotRecord {
        SnapshotRecord { state: self.state.encode(), ..self.label }
    }
}

/// Encodes the state.
pub fn encode(state: &State) -> Vec<u8> {
    Frozen::of(state).encode()
}

impl Frozen {
    /// The state as it is now.
    pub fn of(state: &State) -> Self {
        let users = state.projects.users.iter();
        let small = StateSnapshot {
            cluster_id: state.cluster_id.clone(),
            revision: state.revision,
            now_ms: state.now_ms,
            projects: state.projects.by_name.values().cloned().collect(),
            tokens: state.tokens.by_id.values().cloned().collect(),
            images: state.images.iter().cloned().collect(),
            users: users
                .map(|(user, project)| MembershipRecord {
                    user: user.clone(),
                    project: project.clone(),
                })
                .collect(),
            members: state.members.iter().cloned().collect(),
            forgotten: state.forgotten.clone(),
            revoked: state.revoked.iter().cloned().collect(),
            ..StateSnapshot::default()
        };
        let dedup = match is_planted(Planted::SnapshotPartial) {
            true => Table::default(),
            false => state.dedup.by_key.clone(),
        };
        let (sandboxes, nodes) = (state.sandboxes.by_id.clone(), state.nodes.by_id.clone());
        Self { small, sandboxes, nodes, dedup }
    }

    /// Encodes all of it. A message may come in pieces, one after the other.
    pub fn encode(&self) -> Vec<u8> {
        let whole = StateSnapshot { version: self.version(), ..self.small.clone() };
        let mut bytes = whole.encode_to_vec();
        self.sandboxes.values().for_each(|it| message::encode(SANDBOXES, it, &mut bytes));
        self.nodes.values().for_each(|it| message::encode(NODES, it, &mut bytes));
        self.dedup.values().for_each(|it| message::encode(DEDUP, it, &mut bytes));
        bytes
    }

    /// The oldest layout that holds all of it.
    fn version(&self) -> u32 {
        let sandboxes = self.sandboxes.values().map(version_of_sandbox);
        let nodes = self.nodes.values().map(version_of_node);
        let answered = |record: &DedupRecord| {
            let what = record.outcome.as_ref().and_then(|outcome| outcome.what.as_ref());
            let of = |sandbox: &v1::Sandbox| sandbox.spec.as_ref().map_or(1, version_of_spec);
            match what {
                Some(What::Sandbox(sandbox)) => of(sandbox),
                Some(What::Forked(several)) => several.sandboxes.iter().map(of).fold(3, u32::max),
                Some(What::Node(node)) if !node.operator_labels.is_empty() => 11,
                Some(What::Node(node)) if !node.labels.is_empty() => 9,
                Some(What::Node(node)) if !node.gpus.is_empty() => 8,
                Some(What::Project(_)) => 8,
                _ => 1,
            }
        };
        let for_member = |token: &TokenRecord| token.role() == TokenRole::Member;
        let members = !self.small.members.is_empty() || self.small.tokens.iter().any(for_member);
        let quotas = self.small.projects.iter().any(|project| project.quota.is_some());
        let small = match (quotas, self.small.forgotten.is_empty(), members) {
            (true, ..) => 8,
            (false, false, _) => 7,
            (false, true, true) => 4,
            (false, true, false) => 1,
        };
        let revoked = if self.small.revoked.is_empty() { 1 } else { 10 };
        let rest = self.dedup.values().map(answered).chain([small, revoked]);
        sandboxes.chain(nodes).chain(rest).max().unwrap_or(1)
    }
}

fn version_of_sandbox(record: &SandboxRecord) -> u32 {
    let Some(sandbox) = &record.sandbox else { return 1 };
    let phase = sandbox.observed.as_ref().map(Observed::phase);
    let of_spec = sandbox.spec.as_ref().map_or(1, version_of_spec);
    if of_spec >= 8 {
        of_spec
    } else if record.r#move.is_some() || sandbox.observed.as_ref().is_some_and(is_unanswered) {
        6
    } else if sandbox.spec.as_ref().is_some_and(is_of_fleet) {
        5
    } else if sandbox.desired() == Desired::Paused
        || phase == Some(Phase::Paused)
        || sandbox.forked_from.is_some()
    {
        3
    } else {
        let timeout_s = sandbox.spec.as_ref().map_or(0, |spec| spec.timeout_s);
        if timeout_s != 0 || !sandbox.desired_reason.is_empty() { 2 } else { 1 }
    }
}

fn version_of_spec(spec: &v1::SandboxSpec) -> u32 {
    if !spec.node_labels.is_empty() {
        9
    } else if is_of_shares(spec) {
        8
    } else {
        1
    }
}

fn version_of_node(record: &NodeRecord) -> u32 {
    let Some(node) = &record.node else { return 1 };
    if !node.operator_labels.is_empty() {
        11
    } else if !node.labels.is_empty() {
        9
    } else if !node.gpus.is_empty() {
        8
    } else if drain_of(record).is_some() {
        6
    } else if node.declared_lost || !node.pool.is_empty() {
        5
    } else if node.cordoned {
        4
    } else {
        1
    }
}

/// Decodes a state; `index` is only for the message.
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

/// A record of a large table that is not decoded yet: its field, and its length and bytes.
type Encoded<'a> = (u32, &'a [u8]);

/// All but the large tables, and where their records are.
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
        ..State::default()
    };
    for (field, bytes) in records {
        match *field {
            SANDBOXES => drop(state.sandboxes.insert(record(bytes)?)?),
            NODES => drop(state.nodes.insert(record(bytes)?)?),
            _ => state.dedup.insert(record(bytes)?),
        }
    }
    for token in snapshot.tokens {
        state.tokens.by_id.insert(token_id(&token.id)?, token);
    }
    let projects = snapshot.projects.into_iter().map(|project| (project.name.clone(), project));
    state.projects.by_name = projects.collect();
    let users = snapshot.users.into_iter().map(|member| (member.user, member.project));
    state.projects.users = users.collect();
    let images = snapshot.images.into_iter().map(|image| (image.name.clone(), image));
    state.images.by_name = images.collect();
    state.members.by_id = snapshot.members.into_iter().map(|member| (member.id, member)).collect();
    snapshot.revoked.into_iter().for_each(|revocation| state.revoked.insert(revocation));
    Ok(state)
}

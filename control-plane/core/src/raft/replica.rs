//! A wrapper around raft-rs's `RawNode` that yields committed entries in order and turns writes and
//! messages into effects.
//!
//! It adds three behaviours. Messages that promise durability are delayed until the driver reports
//! `Persisted`. A leader whose disk has stalled transfers leadership. After every call, the
//! election timeout is replaced by a pure function of (seed, member, term, role changes), because
//! raft-rs draws it from a thread-local generator, which would make runs irreproducible.

mod convert;
mod failover;

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{self, ConfState, EntryType, MessageType};
use raft::{Config, ProgressState, RawNode, SnapshotStatus, StateRole, Storage as _};
use towline_proto::v1;

use crate::formats::command::Halt;
use crate::input::Effect;
use crate::planted::{Planted, is_planted};
use crate::raft::membership::Progress;
use crate::raft::storage::LogStorage;
use crate::random::mix;

/// Range of the election timeout, in ticks.
const ELECTION_TICKS: std::ops::Range<usize> = 10..20;
const HEARTBEAT_TICKS: usize = 2;
/// Ticks without a message after which a member counts as unresponsive.
const PEER_TIMEOUT_TICKS: u64 = 10;
/// Maximum bytes of entries in one message.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Maximum bytes of uncommitted proposals. Further proposals are refused.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum bytes of committed entries applied in one round.
const COMMITTED_BYTES_MAX: u64 = 4 << 20;
/// Ticks after which a snapshot transfer without a reported outcome counts as failed. This exceeds
/// the driver's ten-minute timeout, so that two transfers never overlap.
const SNAPSHOT_TIMEOUT_TICKS: u64 = 6100;
/// Maximum log size that is retained for the receiver of a snapshot. Beyond it, the receiver needs
/// another snapshot.
const FOLLOWING_BYTES_MAX: usize = 512 << 20;
/// Ticks that a write can take before the leader transfers leadership, and between such attempts.
const WRITE_TIMEOUT_TICKS: u64 = 20;

/// The output of one Raft `Ready`.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) effects: Vec<Effect>,
    pub(crate) snapshot: Option<v1::SnapshotRecord>,
    pub(crate) committed: Vec<Committed>,
    /// Confirmed reads, as (context, index that must be applied).
    pub(crate) reads: Vec<(u64, u64)>,
}

/// A committed entry. Raft's internal entries have no data.
#[derive(Debug)]
pub(crate) struct Committed {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) data: Bytes,
}

pub(crate) struct Replica {
    raw: RawNode<LogStorage>,
    seed: u64,
    role: StateRole,
    role_changes: u64,
    ticks: u64,
    applied: u64,
    /// Messages to send once the write with this number is durable.
    delayed: BTreeMap<u64, Vec<v1::RaftMessage>>,
    /// The start tick of each pending synchronous write, by write number.
    writing: BTreeMap<u64, u64>,
    /// The tick of the last leadership transfer due to a stalled disk.
    transferred_at: u64,
    /// The start tick of each snapshot transfer, by receiving member.
    sending: BTreeMap<u64, u64>,
    /// The tick of each member's last message, and the command version that it advertised.
    last_message: BTreeMap<u64, (u64, u32)>,
    early_election: Option<failover::EarlyElection>,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica")
            .field("member", &self.member())
            .field("term", &self.term())
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// A failure to start the replica or to append to its log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicaError {
    #[error(transparent)]
    Raft(#[from] raft::Error),
    #[error(transparent)]
    UnknownKind(#[from] convert::UnknownKind),
    #[error(
        "the log ends at {last} but {commit} was known to be committed: acknowledged changes are \
     missing"
    )]
    Truncated { last: u64, commit: u64 },
}

/// The state that a replica starts from.
#[derive(Debug)]
pub(crate) struct InitialState {
    pub(crate) member: u64,
    pub(crate) seed: u64,
    pub(crate) base: (u64, u64),
    pub(crate) conf_state: v1::ConfState,
    pub(crate) hard_state: v1::HardState,
    pub(crate) entries: Vec<v1::LogEntry>,
}

impl Replica {
    pub(crate) fn new(start: InitialState) -> Result<Self, ReplicaError> {
        let config = Config {
            id: start.member,
            election_tick: ELECTION_TICKS.start,
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: ELECTION_TICKS.start,
            max_election_tick: ELECTION_TICKS.end,
            applied: start.base.0,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };

        let storage = storage_from(&start)?;
        let is_sole_voter = start.conf_state.voters == [start.member];
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, storage, &logger)?;

        let mut replica = Self {
            raw,
            seed: start.seed,
            role: StateRole::Follower,
            role_changes: 0,
            ticks: 0,
            applied: start.base.0,
            delayed: BTreeMap::new(),
            writing: BTreeMap::new(),
            transferred_at: 0,
            sending: BTreeMap::new(),
            last_message: BTreeMap::new(),
            early_election: None,
        };
        replica.pin_timeout();

        if is_sole_voter {
            // A sole voter need not wait for an election timeout.
            let _ = replica.raw.campaign();
            replica.pin_timeout();
        }
        Ok(replica)
    }

    pub(crate) fn tick(&mut self) {
        self.ticks += 1;

        // Raft must not start an election while a snapshot is being installed: see `is_installing`.
        let raft = &self.raw.raft;
        let would_campaign = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        if !would_campaign || !self.is_installing() {
            self.raw.tick();
        }
        self.pin_timeout();

        self.tick_early_election();
        self.raw.mut_store().free_compacted();
        self.expire_snapshots();
        self.transfer_if_stalled();
    }

    /// Appends to the leader's log and returns the entry's (term, index).
    pub(crate) fn propose(&mut self, data: Bytes) -> Result<(u64, u64), ReplicaError> {
        let result = self.raw.propose(Vec::new(), data.to_vec());
        self.pin_timeout();
        result?;
        Ok((self.raw.raft.term, self.raw.raft.raft_log.last_index()))
    }

    /// Proposes a configuration change and returns its entry's index. While an earlier change is
    /// not applied, Raft appends an empty entry instead.
    pub(crate) fn change_group(
        &mut self,
        change: &v1::MembershipChange,
    ) -> Result<u64, ReplicaError> {
        let change = convert::change_to_raft(change)?;
        let result = self.raw.propose_conf_change(Vec::new(), change);
        self.pin_timeout();
        result?;
        Ok(self.raw.raft.raft_log.last_index())
    }

    /// Transfers leadership to another voter, once it has the whole log.
    pub(crate) fn transfer_leadership(&mut self, to: u64) {
        self.raw.transfer_leader(to);
        self.pin_timeout();
    }

    /// Handles a message from another member. Drops implausible ones, some of which would make
    /// raft-rs panic.
    pub(crate) fn receive(&mut self, message: v1::RaftMessage) {
        let version = message.understands;
        let Ok(message) = convert::message_to_raft(message) else { return };
        let starts_campaign = message.get_msg_type() == MessageType::MsgTimeoutNow;
        if !self.is_plausible(&message) || starts_campaign && self.is_installing() {
            return;
        }

        let rejected = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        let from = message.from;
        self.last_message.insert(from, (self.ticks, version));
        if self.screen_pre_vote(&message) {
            let _ = self.raw.step(message);
        }

        if rejected && self.leads() {
            self.repair_progress(from);
        }
        self.pin_timeout();
    }

    /// Returns whether a received snapshot is not yet durable. Until it is, Raft considers its
    /// entries unapplied, and would panic when looking them up before an election.
    fn is_installing(&self) -> bool {
        let first = self.raw.store().first_index();
        first.is_ok_and(|first| self.raw.raft.raft_log.applied + 1 < first)
    }

    fn is_plausible(&self, message: &eraftpb::Message) -> bool {
        let is_contiguous =
            message.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index);
        let is_well_formed = match message.get_msg_type() {
            // A follower would forward the request under the sender's id.
            MessageType::MsgReadIndex => self.leads() && message.entries.len() == 1,
            // The entry holds the read context, not a log entry.
            MessageType::MsgReadIndexResp => message.term != 0,
            _ => message.entries.first().is_none_or(|entry| entry.index == message.index + 1),
        };

        // A heartbeat carries no entries, so it cannot commit any that this member lacks.
        let is_commit_known = message.commit <= self.raw.raft.raft_log.last_index()
            || message.get_msg_type() != MessageType::MsgHeartbeat;

        message.to == self.member()
            && message.from != self.member()
            && is_contiguous
            && is_well_formed
            && is_commit_known
    }

    /// raft-rs 0.7.0 lets a late rejection pull `next_idx` below what is matched (raft-rs #557).
    fn repair_progress(&mut self, member: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(member) {
            progress.next_idx = progress.next_idx.max(progress.matched + 1);
        }
    }

    pub(crate) fn persisted(&mut self, number: u64) -> Vec<Effect> {
        self.raw.on_persist_ready(number);
        self.pin_timeout();
        self.applied(self.applied);

        // Writes complete in order, so all up to `number` are durable, and their messages can go.
        self.writing = self.writing.split_off(&(number + 1));
        let later = self.delayed.split_off(&(number + 1));
        let messages: Vec<_> =
            std::mem::replace(&mut self.delayed, later).into_values().flatten().collect();
        if messages.is_empty() { vec![] } else { vec![Effect::Send(messages)] }
    }

    pub(crate) fn read_index(&mut self, context: u64) {
        self.raw.read_index(context.to_be_bytes().to_vec());
        self.pin_timeout();
    }

    /// Requests the commit index from the leader. The response appears in a round's `reads`.
    ///
    /// raft-rs can send this request itself, but only after all pending writes, and without a term.
    /// A former leader would then forward it and be disconnected for impersonating the sender.
    pub(crate) fn request_read_index(&self, context: u64) -> Option<Effect> {
        let leader = self.leader();
        if self.leads() || leader == raft::INVALID_ID {
            return None;
        }

        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgReadIndex);
        message.to = leader;
        message.from = self.member();
        message.term = self.term();
        let data = Bytes::copy_from_slice(&context.to_be_bytes());
        // Members of older builds drop a message whose entries do not follow its index.
        message.mut_entries().push(eraftpb::Entry { index: 1, data, ..Default::default() });
        Some(Effect::Send(vec![convert::message_from_raft(&message)]))
    }

    pub(crate) fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.report_snapshot(to, status);
    }

    fn report_snapshot(&mut self, to: u64, status: SnapshotStatus) {
        self.sending.remove(&to);
        self.raw.report_snapshot(to, status);
        self.pin_timeout();
    }

    /// Fails snapshot transfers that have timed out. raft-rs sends a member nothing until the
    /// outcome is reported.
    fn expire_snapshots(&mut self) {
        let overdue: Vec<u64> = self
            .sending
            .iter()
            .filter(|(_, sent)| self.ticks - **sent > SNAPSHOT_TIMEOUT_TICKS)
            .map(|(to, _)| *to)
            .collect();
        for to in overdue {
            self.report_snapshot(to, SnapshotStatus::Failure);
        }
    }

    /// Transfers leadership while this member's disk is stalled. Such a leader applies nothing, yet
    /// its heartbeats prevent an election. This happens only if a majority has persisted entries
    /// that the leader has not: if all disks are slow, a transfer would not help.
    fn transfer_if_stalled(&mut self) {
        let Some(started) = self.writing.values().next() else { return };
        let log = &self.raw.raft.raft_log;
        let is_overdue = self.ticks - self.transferred_at.max(*started) > WRITE_TIMEOUT_TICKS;
        let is_stuck = self.leads() && is_overdue && log.committed > log.persisted;
        if !is_stuck || is_planted(Planted::SlowLeaderKept) {
            return;
        }
        if let Some(successor) = self.successor() {
            self.transferred_at = self.ticks;
            self.transfer_leadership(successor);
        }
    }

    /// Processes one `Ready`, if there is one. The caller applies the committed entries, then calls
    /// `applied`.
    pub(crate) fn round(&mut self) -> Result<Option<Round>, Halt> {
        if !self.raw.has_ready() {
            return Ok(None);
        }
        let mut ready = self.raw.ready();
        let mut round = Round::default();

        // These messages promise nothing about this member's disk, so they need not wait for the write.
        let immediate = ready.take_messages();
        self.send(immediate, &mut round);
        let read_states = ready.take_read_states();
        round.reads = read_states.iter().filter_map(read_state).collect();

        self.persist(&mut ready, &mut round)?;

        let committed = ready.take_committed_entries();
        self.raw.advance_append_async(ready);
        self.pin_timeout();
        for entry in committed {
            self.commit(entry, &mut round)?;
        }
        Ok(Some(round))
    }

    /// Adds new entries and snapshots to the in-memory storage, and emits the effect that persists
    /// them.
    fn persist(&mut self, ready: &mut raft::Ready, round: &mut Round) -> Result<(), Halt> {
        let number = ready.number();
        let sync = ready.must_sync();
        if sync {
            self.writing.insert(number, self.ticks);
        }

        // These messages, such as votes and acknowledgements, must wait until the write is durable.
        let messages = ready.take_persisted_messages();
        if !messages.is_empty() {
            self.note_snapshots(&messages);
            self.delayed.insert(number, messages.iter().map(convert::message_from_raft).collect());
        }

        let entries = ready.take_entries();
        let storage = self.raw.mut_store();
        if let Some(hard) = ready.hs() {
            storage.hard_state = hard.clone();
        }

        // A received snapshot replaces the log. Raft signals that there is none with an empty one.
        if !ready.snapshot().get_metadata().get_conf_state().voters.is_empty() {
            let snapshot = convert::snapshot_from_raft(ready.snapshot());
            let conf = convert::conf_to_raft(&snapshot.conf_state.clone().unwrap_or_default());
            storage.restore(snapshot.index, snapshot.term, conf);
            storage.append(&entries);
            let hard_state = convert::hard_state_from_raft(&storage.hard_state);
            let entries = entries.iter().map(convert::entry_from_raft).collect();
            round.snapshot = Some(snapshot.clone());
            round.effects.push(Effect::InstallSnapshot { number, snapshot, hard_state, entries });
            return Ok(());
        }

        storage.append(&entries);
        round.effects.push(Effect::Persist {
            number,
            entries: entries.iter().map(convert::entry_from_raft).collect(),
            hard_state: Some(convert::hard_state_from_raft(&storage.hard_state)),
            sync,
        });
        Ok(())
    }

    fn commit(&mut self, entry: eraftpb::Entry, round: &mut Round) -> Result<(), Halt> {
        match entry.get_entry_type() {
            EntryType::EntryNormal => round.committed.push(Committed {
                index: entry.index,
                term: entry.term,
                data: entry.data,
            }),
            EntryType::EntryConfChange => return Err(Halt::Command { index: entry.index }),
            EntryType::EntryConfChangeV2 => {
                self.change_members(&entry)?;
                let index = entry.index;
                let term = entry.term;
                round.committed.push(Committed { index, term, data: Bytes::new() });
            }
        }
        Ok(())
    }

    fn change_members(&mut self, entry: &eraftpb::Entry) -> Result<(), Halt> {
        let index = entry.index;
        let change = v1::MembershipChange::decode(entry.data.as_ref())
            .map_err(|error| undecodable(index, &error))?;
        let change =
            convert::change_to_raft(&change).map_err(|error| undecodable(index, &error))?;
        let conf: ConfState =
            self.raw.apply_conf_change(&change).map_err(|error| undecodable(index, &error))?;

        // A leader can lose its vote when its predecessor's change is applied. raft-rs lets it
        // continue, and panics once it is removed entirely.
        let own = self.member();
        if self.leads() && !conf.voters.contains(&own) && !conf.voters_outgoing.contains(&own) {
            self.raw.raft.become_follower(self.raw.raft.term, raft::INVALID_ID);
        }

        self.raw.mut_store().change_group(conf);
        self.pin_timeout();
        Ok(())
    }

    /// Records that entries up to `index` are applied. Raft is informed only once they are also
    /// durable, because a snapshot is applied before it is written.
    pub(crate) fn applied(&mut self, index: u64) {
        self.applied = index;
        let log = &self.raw.raft.raft_log;
        if index > log.applied && index <= log.persisted {
            self.raw.advance_apply_to(index);
            self.pin_timeout();
        }
    }

    fn send(&mut self, messages: Vec<eraftpb::Message>, round: &mut Round) {
        if messages.is_empty() {
            return;
        }
        self.note_snapshots(&messages);
        let ours = messages.into_iter().map(convert::into_message).collect();
        round.effects.push(Effect::Send(ours));
    }

    fn note_snapshots(&mut self, messages: &[eraftpb::Message]) {
        let snapshots = messages.iter().filter(|m| m.get_msg_type() == MessageType::MsgSnapshot);
        for message in snapshots {
            self.sending.insert(message.to, self.ticks);
        }
    }

    /// Returns the command version that a member advertised: 0 if it advertises none, `None` if it
    /// has sent no message.
    pub(crate) fn version_of(&self, member: u64) -> Option<u32> {
        self.last_message.get(&member).map(|(_, version)| *version)
    }

    /// Returns whether Raft has requested a snapshot for a lagging member.
    pub(crate) fn snapshot_wanted(&self) -> bool {
        self.raw.store().take_snapshot_wanted()
    }

    pub(crate) fn offer_snapshot(&self, snapshot: v1::SnapshotRecord) {
        self.raw.store().offer_snapshot(convert::snapshot_to_raft(snapshot));
    }

    /// Returns the metadata for a snapshot at `index`: its term and configuration.
    pub(crate) fn label(&self, index: u64) -> v1::SnapshotRecord {
        v1::SnapshotRecord {
            index,
            term: self.raw.store().term_of(index).unwrap_or(0),
            conf_state: Some(convert::conf_from_raft(&self.raw.store().conf_state)),
            state: Vec::new(),
        }
    }

    pub(crate) fn compact(&mut self, index: u64) {
        self.raw.mut_store().compact(index);
    }

    /// Returns the bytes of entries in memory.
    pub(crate) fn log_bytes(&self) -> usize {
        self.raw.store().bytes()
    }

    pub(crate) fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns the lowest matched index among members that are not receiving a snapshot. It limits
    /// log compaction.
    pub(crate) fn slowest(&self) -> Option<u64> {
        if !self.leads() {
            return None;
        }
        let progress = self.raw.raft.prs().iter();
        progress.filter(|(_, p)| p.state != ProgressState::Snapshot).map(|(_, p)| p.matched).min()
    }

    /// Returns the index of the oldest snapshot in transit, if the entries after it should be
    /// retained.
    pub(crate) fn pending_snapshot(&self) -> Option<u64> {
        if !self.leads() || self.log_bytes() > FOLLOWING_BYTES_MAX {
            return None;
        }

        let progress = self.raw.raft.prs().iter();
        let receivers = progress.filter(|(_, p)| p.state == ProgressState::Snapshot);
        receivers.map(|(_, p)| p.pending_snapshot).filter(|index| *index > 0).min()
    }

    /// Returns whether the group has no other member, not even a learner.
    pub(crate) fn is_alone(&self) -> bool {
        self.raw.raft.prs().iter().all(|(id, _)| *id == self.member())
    }

    /// Returns the leader's view of each member.
    pub(crate) fn progress(&self) -> BTreeMap<u64, Progress> {
        let committed = self.commit_index();
        let own = self.member();
        let members = self.raw.raft.prs().iter().map(|(id, progress)| {
            let behind = committed.saturating_sub(progress.matched);
            (*id, Progress { answers: *id == own || self.answers(*id), behind })
        });
        members.collect()
    }

    /// Returns whether another member has sent a message recently.
    fn answers(&self, member: u64) -> bool {
        self.last_message.get(&member).is_some_and(|(at, _)| self.ticks - at <= PEER_TIMEOUT_TICKS)
    }

    /// Returns the current Raft configuration.
    pub(crate) fn group(&self) -> v1::ConfState {
        convert::conf_from_raft(&self.raw.store().conf_state)
    }

    pub(crate) fn member(&self) -> u64 {
        self.raw.raft.id
    }

    pub(crate) fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    pub(crate) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns Raft's applied index, which lags the state's until the entries are durable.
    pub(crate) fn applied_in_raft(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    pub(crate) fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub(crate) fn voters(&self) -> &[u64] {
        &self.raw.store().conf_state.voters
    }

    /// Replaces the election timeout that raft-rs may just have drawn with a reproducible one.
    fn pin_timeout(&mut self) {
        if self.raw.raft.state != self.role {
            self.role = self.raw.raft.state;
            self.role_changes += 1;
        }

        let mixed = mix(self.seed ^ mix(self.raw.raft.id))
            ^ mix(self.raw.raft.term)
            ^ mix(self.role_changes.rotate_left(32));
        let spread = (ELECTION_TICKS.end - ELECTION_TICKS.start) as u64;
        let extra = usize::try_from(mix(mixed) % spread).unwrap_or(0);
        self.raw.raft.set_randomized_election_timeout(ELECTION_TICKS.start + extra);
    }
}

fn undecodable(index: u64, error: &dyn std::fmt::Display) -> Halt {
    Halt::Decode { index, reason: error.to_string() }
}

fn storage_from(start: &InitialState) -> Result<LogStorage, ReplicaError> {
    let mut hard = convert::hard_state_to_raft(&start.hard_state);
    let conf = convert::conf_to_raft(&start.conf_state);
    let entries: Result<Vec<_>, _> =
        start.entries.iter().cloned().map(convert::entry_to_raft).collect();
    let entries = entries?;

    let last = entries.last().map_or(start.base.0, |entry| entry.index);
    if hard.commit > last {
        return Err(ReplicaError::Truncated { last, commit: hard.commit });
    }

    // Everything in the snapshot is committed, even if the stored hard state is older.
    hard.commit = hard.commit.max(start.base.0);
    hard.term = hard.term.max(start.base.1);
    let mut storage = LogStorage::new(start.base, hard, conf);
    storage.append(&entries);
    Ok(storage)
}

fn read_state(state: &raft::ReadState) -> Option<(u64, u64)> {
    let context = <[u8; 8]>::try_from(state.request_ctx.as_slice()).ok()?;
    Some((u64::from_be_bytes(context), state.index))
}

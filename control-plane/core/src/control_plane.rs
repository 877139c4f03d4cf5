//! The core itself: one member's replica, state and soft state, and `step`.
//!
//! A step takes inputs in, proposes what they ask as few log entries, and runs raft's rounds until
//! nothing is left to do. Left out: IO of any kind. The invariant: callers and nodes hear only of
//! what is committed and applied.

mod apply;

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Command, command::What, node_directive::Directive};

use crate::input::{Caller, Effect, Input, Now, Request, RequestId, SessionId, WatchId};
use crate::planted::{Planted, is_planted};
use crate::raft::clocks::Clocks;
use crate::raft::command::{
    self, BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, COMMAND_BYTES_MAX, Halt, UNANSWERED, internal,
    is_unanswered,
};
use crate::raft::proposals::{Proposals, Waiter};
use crate::raft::replica::{Replica, Start};
use crate::raft::snapshot;
use crate::random::{IdSource, mix};
use crate::refusal::{Refusal, RefusalKind};
use crate::requests::admission::check_spec;
use crate::requests::follower_reads::FollowerReads;
use crate::scheduler::fragmentation::Demand;
use crate::scheduler::image_placement;
use crate::scheduler::liveness::{LEASE_MS, Liveness};
use crate::scheduler::placement::{Placement, View, Want, place, room_for};
use crate::scheduler::preempt::Expectant;
use crate::scheduler::ranking::Ranking;
use crate::state::State;
use crate::watch::node_sessions::{Sessions, directive, must_reset};
use crate::watch::sandbox::Watches;
use crate::watch::watch_cache::WatchCache;

/// Entries of the log that are kept behind a snapshot for slow members.
const TAIL_ENTRIES: u64 = 5000;
/// A snapshot is due after so many bytes of entries, whatever their number.
const SNAPSHOT_BYTES: usize = 16 << 20;
/// Ticks after which a read that raft dropped is asked again, and is given up.
pub(crate) const READ_AGAIN_TICKS: u64 = 3;
const READ_GIVE_UP_TICKS: u64 = 50;
/// Ticks between two entries that only bring time forward.
const ADVANCE_TICKS: u64 = 600;
/// Ticks between two thoughts about which images lie where.
const HOLD_TICKS: u64 = 10;
/// Ticks after which time is asked to go forward again when a timeout has come and nothing happened.
const EXPIRE_AGAIN_TICKS: u64 = 10;

/// What a member is told about itself.
#[derive(Debug, Clone)]
pub struct Config {
    /// Raft id, never 0 and never used again.
    pub member: u64,
    /// Voters at the group's birth; a snapshot or the log overrides it.
    pub voters: Vec<u64>,
    /// The name of the cluster, written into the log once.
    pub cluster_id: String,
    /// The name in this member's certificate.
    pub name: String,
    /// `host:port` where others reach it.
    pub address: String,
    /// For ids and election timeouts.
    pub seed: [u64; 2],
    /// A snapshot is due after so many entries.
    pub snapshot_entries: u64,
}

/// What was found on disk.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Recovered {
    /// The newest snapshot.
    pub snapshot: Option<v1::SnapshotRecord>,
    /// The newest term, vote and commit.
    pub hard_state: v1::HardState,
    /// Entries, contiguous; those before the snapshot's end are ignored.
    pub entries: Vec<v1::LogEntry>,
}

/// One member of the control plane.
#[derive(Debug)]
pub struct ControlPlane {
    pub(crate) config: Config,
    pub(crate) now: Now,
    clocks: Clocks,
    pub(crate) ticks: u64,
    pub(crate) replica: Replica,
    pub(crate) state: State,
    pub(crate) applied: u64,
    ids: IdSource,
    pub(crate) pending: Vec<(Waiter, Command)>,
    pub(crate) proposals: Proposals,
    ranking: Ranking,
    pub(crate) demand: Demand,
    pub(crate) reads: Reads,
    /// Those that this member answers though another may lead.
    pub(crate) follower_reads: FollowerReads,
    pub(crate) sessions: Sessions,
    watches: Watches,
    watch_cache: WatchCache,
    /// Images or nodes changed since it was last thought about which lie where.
    images_moved: bool,
    /// Nodes that have an image, by its manifest digest.
    pub(crate) near: BTreeMap<String, Vec<NodeId>>,
    /// Nodes whose labels were left out, as not all members know labels.
    pub(crate) unlabelled: BTreeSet<String>,
    pub(crate) liveness: Liveness,
    /// By the node that they leave: sandboxes that are being placed anew.
    pub(crate) replacing: BTreeMap<NodeId, BTreeSet<SandboxId>>,
    /// Creations for which others make room.
    pub(crate) waiting: Vec<Expectant>,
    /// With the drain's number: sandboxes whose leave was proposed.
    pub(crate) leaving: BTreeMap<SandboxId, u64>,
    /// Some node was drained at the last look, or nodes have changed since.
    pub(crate) may_drain: bool,
    led: bool,
    /// It leads and has applied an entry of its own term, so its state holds all that was ever
    /// acknowledged. Before that it must not decide on it.
    pub(crate) ready: bool,
    /// Requests that came before it was.
    pub(crate) early: Vec<(RequestId, Caller, Request)>,
    init_proposed: bool,
    advanced_at: u64,
    /// The expiry for which time was asked to go forward, and when.
    expiring: Option<(u64, u64)>,
    saving: Option<u64>,
    /// A snapshot for another member is being encoded.
    encoding: bool,
    /// Index of the newest snapshot on disk.
    saved: u64,
    /// Index of the last change of the group that this leader asked for.
    pub(crate) changing: u64,
    /// The members that the driver was told of.
    pub(crate) members_told: Vec<v1::MemberRecord>,
    /// Somebody was shut out, and nobody was told yet.
    pub(crate) revoked_untold: bool,
    halted: bool,
}

/// Questions that wait until it is known that this member still leads.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    pub(crate) fresh: Vec<Read>,
    /// Heartbeats that came since the last tick, which asks for all of them at once.
    beats: Vec<(SessionId, v1::Heartbeat)>,
    asked: Vec<ReadRound>,
    /// Of the newest question to raft: by it the answer is known.
    pub(crate) context: u64,
}

#[derive(Debug)]
struct ReadRound {
    context: u64,
    asked_at: u64,
    first_asked_at: u64,
    /// Known once raft confirmed it.
    index: Option<u64>,
    reads: Vec<Read>,
}

#[derive(Debug)]
pub(crate) enum Read {
    Request(RequestId, Caller, Box<Request>),
    Watch(WatchId, Caller, v1::GetSandboxRequest),
    WatchAll(WatchId, Caller, u64),
    /// A lease is granted only by whoever led when it was asked for.
    Beats(Vec<(SessionId, v1::Heartbeat)>),
}

impl ControlPlane {
    /// Starts from what is on disk.
    pub fn new(config: Config, recovered: Recovered) -> Result<Self, String> {
        let base = recovered.snapshot.as_ref().map_or((0, 0), |s| (s.index, s.term));
        let (state, conf_state) = match &recovered.snapshot {
            Some(record) => (
                snapshot::decode(record.index, &record.state).map_err(|halt| halt.to_string())?,
                record.conf_state.clone().unwrap_or_default(),
            ),
            None => (
                State::default(),
                v1::ConfState { voters: config.voters.clone(), ..Default::default() },
            ),
        };
        let entries = recovered.entries.into_iter().filter(|entry| entry.index > base.0).collect();
        let replica = Replica::new(Start {
            member: config.member,
            seed: config.seed[0],
            base,
            conf_state,
            hard_state: recovered.hard_state,
            entries,
        })?;
        let ids = IdSource::new(config.seed);
        let reads = Reads { context: first_context(&config), ..Reads::default() };
        let mut watch_cache = WatchCache::default();
        watch_cache.restart(state.revision);
        Ok(Self {
            config,
            now: Now::default(),
            clocks: Clocks::default(),
            ticks: 0,
            replica,
            state,
            applied: base.0,
            ids,
            pending: Vec::new(),
            proposals: Proposals::default(),
            ranking: Ranking::default(),
            demand: Demand::default(),
            reads,
            follower_reads: FollowerReads::default(),
            sessions: Sessions::default(),
            watches: Watches::default(),
            watch_cache,
            images_moved: true,
            near: BTreeMap::new(),
            unlabelled: BTreeSet::new(),
            liveness: Liveness::default(),
            replacing: BTreeMap::new(),
            waiting: Vec::new(),
            leaving: BTreeMap::new(),
            may_drain: true,
            led: false,
            ready: false,
            early: Vec::new(),
            init_proposed: false,
            advanced_at: 0,
            expiring: None,
            saving: None,
            encoding: false,
            saved: base.0,
            changing: 0,
            members_told: Vec::new(),
            revoked_untold: false,
            halted: false,
        })
    }

    /// Takes one input (or a batch) in, and gives what must be done, in order.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        if self.halted {
            return effects;
        }
        self.now = now;
        self.take_in(input, &mut effects);
        // A creation that lost a race is placed again, which proposes again; attempts are bounded.
        loop {
            self.flush(&mut effects);
            if let Err(halt) = self.drive(&mut effects) {
                self.halt(&halt, &mut effects);
                break;
            }
            if self.ready {
                for (id, caller, request) in std::mem::take(&mut self.early) {
                    self.request(id, caller, request, &mut effects);
                }
            }
            if self.pending.is_empty() && self.reads.fresh.is_empty() && !self.init_due() {
                break;
            }
        }
        self.answer_questions(&mut effects);
        self.tell_members(&mut effects);
        self.tell_revoked(&mut effects);
        self.tell_time(&mut effects);
        effects
    }

    /// The applied state, for checks.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// Index of the last entry that was applied.
    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Raft's term.
    pub fn term(&self) -> u64 {
        self.replica.term()
    }

    /// Whether it stopped for good.
    pub fn is_halted(&self) -> bool {
        self.halted
    }

    fn halt(&mut self, halt: &Halt, effects: &mut Vec<Effect>) {
        self.halted = true;
        self.resign(effects);
        effects.push(Effect::Halt(halt.to_string()));
    }

    fn take_in(&mut self, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Batch(inputs) => {
                for input in inputs {
                    self.take_in(input, effects);
                }
            }
            Input::Tick => self.tick(effects),
            Input::Request(id, caller, request) => self.request(id, caller, request, effects),
            Input::Abandon(id) => self.abandon(id),
            Input::Persisted(number) => effects.extend(self.replica.persisted(number)),
            Input::SnapshotSaved(index) => self.snapshot_saved(index, effects),
            Input::SnapshotEncoded(snapshot) => {
                self.encoding = false;
                self.replica.offer_snapshot(snapshot);
            }
            Input::Received(message) => {
                self.clocks.hear(message.from, message.unix_ms, self.now.mono_ms);
                self.replica.receive(message);
            }
            Input::SnapshotSent { to, arrived } => self.replica.snapshot_sent(to, arrived),
            Input::OpenSession(id, node) => self.open_session(id, node, effects),
            Input::Heartbeat(id, beat) => self.heartbeat(id, beat, effects),
            Input::Observed(id, batch) => self.observed(id, batch, effects),
            Input::Forgotten(id, sandbox) => self.adopt(id, *sandbox),
            Input::CloseSession(id) => self.sessions.close(id),
            Input::Watch(id, caller, which) => match self.not_leading() {
                None => self.reads.fresh.push(Read::Watch(id, caller, which)),
                Some(refusal) => effects.push(Effect::WatchEnd(id, Some(refusal))),
            },
            Input::WatchAll(id, caller, after) => match self.not_leading() {
                None => self.reads.fresh.push(Read::WatchAll(id, caller, after)),
                Some(refusal) => effects.push(Effect::WatchEnd(id, Some(refusal))),
            },
            Input::Unwatch(id) => {
                self.watches.remove(id);
                self.watch_cache.remove(id);
            }
        }
    }

    pub(crate) fn not_leading(&self) -> Option<Refusal> {
        if self.replica.leads() {
            return None;
        }
        let leader = self.replica.leader();
        let kind = RefusalKind::NotLeader { leader };
        let Some(member) = self.state.members.get(leader) else {
            return Some(Refusal::new(kind, "no member leads at the moment: try again"));
        };
        let ask = Some(member.address.clone());
        let message = format!("member `{}` leads: ask it at {}", member.name, member.address);
        Some(Refusal { ask, ..Refusal::new(kind, message) })
    }

    fn tick(&mut self, effects: &mut Vec<Effect>) {
        self.ticks += 1;
        self.replica.tick();
        self.hurry_questions(effects);
        if !self.replica.leads() {
            return;
        }
        self.read_again(effects);
        if !self.ready {
            return;
        }
        for set in self.liveness.transitions(&self.state, self.now.mono_ms) {
            self.pending.push((Waiter::Nobody, internal(What::SetNodeState(set))));
        }
        let beats = std::mem::take(&mut self.reads.beats);
        if !beats.is_empty() {
            self.reads.fresh.push(Read::Beats(beats));
        }
        self.replace_lost();
        self.drain();
        self.serve_waiting(effects);
        self.note_versions();
        self.label_again(effects);
        if self.ticks.is_multiple_of(HOLD_TICKS) && std::mem::take(&mut self.images_moved) {
            let holders = image_placement::holders(&self.state);
            self.near = image_placement::by_digest(&holders);
            effects.extend(self.sessions.hold(&holders));
        }
        self.arrange_members();
        self.expire();
        let due = self.state.dedup.next_expiry_ms().is_some_and(|at| at <= self.time_ms());
        if due && self.ticks - self.advanced_at >= ADVANCE_TICKS {
            self.advanced_at = self.ticks;
            self.pending.push((Waiter::Nobody, internal(What::AdvanceTime(true))));
        }
    }

    /// When a leader brings time forward next, because a timeout has come then.
    pub fn next_deadline_unix_ms(&self) -> Option<u64> {
        self.state.sandboxes.next_expiry_ms().filter(|_| self.replica.leads())
    }

    /// Proposes that time goes forward once the next timeout has come.
    fn expire(&mut self) {
        let next = self.next_deadline_unix_ms();
        let Some(at) = next.filter(|at| *at <= self.time_ms()) else { return };
        let asked = self.expiring.is_some_and(|(expiry, asked_at)| {
            expiry == at && self.ticks - asked_at < EXPIRE_AGAIN_TICKS
        });
        if !asked {
            self.expiring = Some((at, self.ticks));
            self.pending.push((Waiter::Nobody, internal(What::AdvanceTime(true))));
        }
    }

    /// raft-rs drops reads before the first commit of a term and on other occasions, silently.
    fn read_again(&mut self, effects: &mut Vec<Effect>) {
        for mut round in std::mem::take(&mut self.reads.asked) {
            let waits = round.index.is_none();
            if waits && self.ticks - round.first_asked_at > READ_GIVE_UP_TICKS {
                let why = Refusal::unavailable("no majority of members answers: try again");
                effects.extend(round.reads.into_iter().filter_map(|read| refuse_read(read, &why)));
                continue;
            }
            if waits && self.ticks - round.asked_at >= READ_AGAIN_TICKS {
                self.reads.context += 1;
                round.context = self.reads.context;
                round.asked_at = self.ticks;
                self.replica.read_index(round.context);
            }
            self.reads.asked.push(round);
        }
    }

    fn open_session(&mut self, id: SessionId, node: v1::RegisterNode, effects: &mut Vec<Effect>) {
        if let Some(refusal) = self.not_leading() {
            effects.push(Effect::EndSession(id, refusal));
            return;
        }
        let (new_id, node) = (self.new_id(), self.without_labels(node));
        let command = v1::RegisterNodeCommand { id: new_id.to_vec(), node: Some(node) };
        self.pending.push((Waiter::Open(id), internal(What::RegisterNode(command))));
    }

    fn heartbeat(&mut self, id: SessionId, beat: v1::Heartbeat, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get(id) else { return };
        self.liveness.heard(session.node, self.now.mono_ms);
        if is_planted(Planted::LeaseUnconfirmed) {
            return self.renew_lease(id, beat, effects);
        }
        self.reads.beats.push((id, beat));
    }

    /// Answers a heartbeat, unless a sandbox is about to leave the node.
    fn renew_lease(&self, id: SessionId, beat: v1::Heartbeat, effects: &mut Vec<Effect>) {
        let session = self.sessions.get(id);
        if session.is_none_or(|session| self.replacing.contains_key(&session.node)) {
            return;
        }
        let answer =
            v1::HeartbeatAnswer { sent_boottime_ms: beat.sent_boottime_ms, lease_ms: LEASE_MS };
        effects.push(Effect::Directives(id, vec![directive(Directive::Heartbeat(answer))]));
    }

    fn observed(&mut self, id: SessionId, batch: v1::ObservedBatch, effects: &mut Vec<Effect>) {
        let Some(session) = self.sessions.get(id) else {
            effects.push(must_reset(id, "this session is not registered"));
            return;
        };
        let mut observed = batch.observed;
        if self.floor() < UNANSWERED {
            // Some members do not know what that is. If it lasts, it is told again by the next session.
            observed.retain(|observed| !is_unanswered(observed));
        }
        let (node_id, node_epoch) = (session.node.to_vec(), session.epoch);
        let command = v1::ReportObservedCommand { node_id, node_epoch, observed };
        let waiter = Waiter::Observed(id, batch.sequence);
        self.pending.push((waiter, internal(What::ReportObserved(command))));
    }

    /// A node has what this control plane may have forgotten.
    fn adopt(&mut self, id: SessionId, mut sandbox: v1::ForgottenSandbox) {
        let Some(session) = self.sessions.get(id) else { return };
        let spec = sandbox.desired.as_mut().and_then(|desired| desired.spec.as_mut());
        if spec.is_none_or(|spec| check_spec(spec).is_err()) {
            return;
        }
        let (node_id, node_epoch) = (session.node.to_vec(), session.epoch);
        if let Some(desired) = &sandbox.desired {
            self.restore_owner(desired);
        }
        let command = v1::AdoptSandboxCommand { node_id, node_epoch, sandbox: Some(sandbox) };
        self.pending.push((Waiter::Nobody, internal(What::AdoptSandbox(command))));
    }

    /// The node for a new sandbox, if one has room beside all that is on its way.
    pub(crate) fn find_room(&mut self, want: &Want) -> Option<Placement> {
        self.note_changed_nodes();
        let (nodes, in_flight) = (&self.state.nodes, self.proposals.reserved());
        let view = View { nodes, in_flight, demand: &self.demand };
        let found = match want.near.as_slice() {
            [] => self.ranking.find(view, want),
            near => {
                // The best of all nodes, as if none had the image, or one that has it.
                let any = self.ranking.find(view, &Want { near: Vec::new(), ..want.clone() });
                let nodes = any.iter().map(|placed| placed.node).chain(near.iter().copied());
                let placed = nodes.filter_map(|node| room_for(view, node, want));
                placed.min_by_key(|(rank, placed)| (*rank, placed.node)).map(|(_, placed)| placed)
            }
        };
        debug_assert_eq!(found, place(view, want).ok(), "the ranking is outdated");
        found
    }

    /// Nodes that have the image of this manifest digest.
    pub(crate) fn near(&self, digest: &str) -> Vec<NodeId> {
        self.near.get(digest).cloned().unwrap_or_default()
    }

    pub(crate) fn view(&self) -> View<'_> {
        let in_flight = self.proposals.reserved();
        View { nodes: &self.state.nodes, in_flight, demand: &self.demand }
    }

    /// Why there is none, from a look at all nodes.
    pub(crate) fn no_room(&self, want: &Want) -> Refusal {
        let refusal = place(self.view(), want).err();
        refusal.unwrap_or_else(|| Refusal::unavailable("room was found late: try again"))
    }

    fn note_changed_nodes(&mut self) {
        let changed = self.state.nodes.take_changed();
        let reserved = self.proposals.take_changed();
        changed.into_iter().chain(reserved).for_each(|node| self.ranking.note(node));
    }

    pub(crate) fn new_id(&mut self) -> [u8; 16] {
        *towline_proto::ids::SandboxId::from_parts(self.time_ms(), self.ids.next()).as_bytes()
    }

    /// What time it is for the cluster. It never goes back, and no single clock decides it.
    pub(crate) fn time_ms(&self) -> u64 {
        let unix_ms = match is_planted(Planted::ClockTrusted) {
            true => self.now.unix_ms,
            false => self.clocks.time_ms(self.config.member, self.replica.voters(), self.now),
        };
        unix_ms.max(self.state.now_ms)
    }

    /// Says with each message to another member what this one's clock shows.
    fn tell_time(&self, effects: &mut [Effect]) {
        for effect in effects {
            if let Effect::Send(messages) = effect {
                messages.iter_mut().for_each(|message| message.unix_ms = self.now.unix_ms);
            }
        }
    }

    fn init_due(&self) -> bool {
        self.ready && self.state.cluster_id.is_empty() && !self.init_proposed
    }

    /// Proposes what is pending, in as few entries as bounds allow, and asks raft about reads.
    fn flush(&mut self, effects: &mut Vec<Effect>) {
        if self.init_due() {
            self.init_proposed = true;
            let name = self.config.cluster_id.clone();
            self.pending.insert(0, (Waiter::Nobody, internal(What::InitCluster(name))));
        }
        let mut waiters = Vec::new();
        let mut commands = Vec::new();
        let (mut bytes, floor) = (0, self.floor());
        for (waiter, command) in std::mem::take(&mut self.pending) {
            if command::version_of(&command) > floor {
                let too_new = self.too_new();
                self.fail(waiter, &too_new, effects);
                continue;
            }
            let size = prost::Message::encoded_len(&command);
            if size > COMMAND_BYTES_MAX {
                let text = format!(
                    "the request needs {size} bytes in the log; at most {COMMAND_BYTES_MAX} are possible"
                );
                self.fail(waiter, &Refusal::invalid(text), effects);
                continue;
            }
            let full = commands.len() >= BATCH_COMMANDS_MAX || bytes + size > BATCH_BYTES_MAX;
            if full && !commands.is_empty() {
                let batch = (std::mem::take(&mut waiters), std::mem::take(&mut commands));
                self.propose(batch.0, batch.1, effects);
                bytes = 0;
            }
            bytes += size;
            waiters.push(waiter);
            commands.push(command);
        }
        if !commands.is_empty() {
            self.propose(waiters, commands, effects);
        }
        let reads = std::mem::take(&mut self.reads.fresh);
        if !reads.is_empty() {
            self.reads.context += 1;
            self.reads.asked.push(ReadRound {
                context: self.reads.context,
                asked_at: self.ticks,
                first_asked_at: self.ticks,
                index: is_planted(Planted::ReadUnconfirmed).then_some(0),
                reads,
            });
            self.replica.read_index(self.reads.context);
        }
    }

    fn propose(&mut self, waiters: Vec<Waiter>, commands: Vec<Command>, effects: &mut Vec<Effect>) {
        let refusal = match self.not_leading() {
            Some(refusal) => refusal,
            None => match self.replica.propose(command::encode(self.time_ms(), commands)) {
                Ok(place) => return self.proposals.add(place, waiters),
                Err(_) => Refusal::unavailable(
                    "the control plane has too much uncommitted work: try again shortly",
                ),
            },
        };
        for waiter in waiters {
            self.fail(waiter, &refusal, effects);
        }
    }

    fn fail(&mut self, waiter: Waiter, refusal: &Refusal, effects: &mut Vec<Effect>) {
        match waiter {
            Waiter::Request(id) => effects.push(Effect::Answer(id, Err(refusal.clone()))),
            Waiter::Create(creation) => {
                self.proposals.end(&creation);
                effects.push(Effect::Answer(creation.request_id, Err(refusal.clone())));
            }
            Waiter::Observed(session, _) | Waiter::Open(session) => {
                self.sessions.close(session);
                effects.push(Effect::EndSession(session, refusal.clone()));
            }
            Waiter::Replace(replacement) => self.replaced(&replacement),
            Waiter::Leave(id, room) => self.left(id, room),
            Waiter::Nobody => {}
        }
    }

    fn snapshot_saved(&mut self, index: u64, effects: &mut Vec<Effect>) {
        self.saving = None;
        self.saved = self.saved.max(index);
        let keep = if self.replica.is_alone() { 0 } else { TAIL_ENTRIES };
        let slowest = self.replica.slowest().unwrap_or(index);
        let through = index.min(slowest.max(index.saturating_sub(keep)));
        // What follows a snapshot that is on its way: without it the member needs another one, and so on.
        let through = through.min(self.replica.pending_snapshot().unwrap_or(through));
        // Raft looks at what it does not know to be applied, which waits for a slow disk.
        let through = through.min(self.replica.applied_in_raft());
        self.replica.compact(through);
        effects.push(Effect::Compact(through));
    }

    /// Tells everybody that this member does not lead any more.
    fn resign(&mut self, effects: &mut Vec<Effect>) {
        let unknown = Refusal::unknown();
        for waiter in self.proposals.take_all() {
            self.fail(waiter, &unknown, effects);
        }
        let lost = Refusal::unavailable("this member leads no more: ask another");
        for (waiter, _) in std::mem::take(&mut self.pending) {
            self.fail(waiter, &lost, effects);
        }
        for (id, ..) in std::mem::take(&mut self.early) {
            effects.push(Effect::Answer(id, Err(lost.clone())));
        }
        let rounds = std::mem::take(&mut self.reads.asked);
        let fresh = std::mem::take(&mut self.reads.fresh);
        let reads = rounds.into_iter().flat_map(|round| round.reads).chain(fresh);
        effects.extend(reads.filter_map(|read| refuse_read(read, &lost)));
        self.reads.beats.clear();
        effects.extend(self.end_waiting(&lost));
        effects.extend(self.sessions.end_all(&lost));
        effects.extend(self.watches.end_all(&lost));
        effects.extend(self.watch_cache.end_all(&lost));
        self.proposals = Proposals::default();
        self.ranking = Ranking::default();
        self.init_proposed = false;
        self.ready = false;
    }
}

/// Where the contexts of a member's life begin. The leader gets those of all members, and takes two that are
/// alike for one; and what was answered to an earlier life says nothing to this one.
fn first_context(config: &Config) -> u64 {
    let [high, low] = config.seed;
    // The upper half of all numbers is left to count on.
    mix(config.member ^ mix(high ^ mix(low))) >> 1
}

fn refuse_read(read: Read, why: &Refusal) -> Option<Effect> {
    match read {
        Read::Request(id, ..) => Some(Effect::Answer(id, Err(why.clone()))),
        Read::Watch(id, ..) | Read::WatchAll(id, ..) => {
            Some(Effect::WatchEnd(id, Some(why.clone())))
        }
        // The next one comes in a second.
        Read::Beats(_) => None,
    }
}

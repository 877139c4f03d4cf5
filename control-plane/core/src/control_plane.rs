//! [`ControlPlane`]: one member's Raft replica, replicated state and soft state.
//!
//! A step handles inputs, proposes their commands in as few log entries as possible, and runs Raft
//! until it is idle. It performs no IO. Invariant: callers and nodes see only committed and applied
//! state.

mod apply;
mod layers;
mod negotiation;
mod nodes;
mod reads;
mod snapshots;

use std::collections::BTreeMap;

use towline_proto::v1::{self, Command, command::What};

pub(crate) use self::reads::{READ_RETRY_TICKS, Read};
use self::reads::{ReadRound, Reads, first_context, refuse_read};
use crate::audit::Auditor;
use crate::caller::Caller;
use crate::formats::command::{
    self, BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, COMMAND_BYTES_MAX, Halt, internal,
};
use crate::formats::snapshot;
use crate::input::{Effect, Input, Now, Request, RequestId};
use crate::metrics::storage::Operations;
use crate::planted::{Planted, is_planted};
use crate::policy_checks::PolicyChecks;
use crate::proposals::{Proposals, Waiter};
use crate::raft::clocks::{Clocks, ClusterClock};
use crate::raft::recovered::Recovered;
use crate::raft::replica::{InitialState, Replica};
use crate::random::IdSource;
use crate::refusal::{Refusal, RefusalKind};
use crate::requests::follower_reads::FollowerReads;
use crate::requests::image_stores::Sightings;
use crate::requests::storage::Transfers;
use crate::scheduler;
use crate::state::State;
use crate::watch::node_sessions::Sessions;
use crate::watch::rights_feed::RightsFeed;
use crate::watch::sandbox::Watches;
use crate::watch::watch_cache::WatchCache;

/// Minimum ticks between entries that only advance replicated time.
const ADVANCE_TICKS: u64 = 600;
/// Ticks after which a proposal to advance time is repeated if a due timeout has not fired.
const EXPIRE_RETRY_TICKS: u64 = 10;

/// The configuration of one member.
#[derive(Debug, Clone)]
pub struct Config {
    /// The Raft id. Never 0 and never reused.
    pub member: u64,
    /// The group's initial voters. A snapshot or the log overrides them.
    pub voters: Vec<u64>,
    /// The cluster id, written to the log once.
    pub cluster_id: String,
    /// The name in this member's certificate.
    pub name: String,
    /// The advertised `host:port`.
    pub address: String,
    /// The seed for ids and election timeouts.
    pub seed: [u64; 2],
    /// Number of log entries between snapshots.
    pub snapshot_entries: u64,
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
    pub(crate) reads: Reads,
    /// Reads that this member serves from its own replica.
    pub(crate) follower_reads: FollowerReads,
    pub(crate) sessions: Sessions,
    rights_feed: RightsFeed,
    watches: Watches,
    watch_cache: WatchCache,
    /// Whether images or nodes have changed since images were last reviewed.
    image_review_stale: bool,
    pub(crate) sightings: Sightings,
    /// Nodes whose registration was stripped for an older member, with the version at that time.
    stripped: BTreeMap<String, u32>,
    pub(crate) policy_checks: PolicyChecks,
    pub(crate) scheduling: scheduler::SoftState,
    pub(crate) auditor: Auditor,
    pub(crate) transfers: Transfers,
    operations: Operations,
    /// The wakes that this member has applied as the leader.
    wakes: u64,
    /// The roles in the certificates that users have presented to this member.
    pub(crate) seen_roles: BTreeMap<String, v1::TokenRole>,
    led: bool,
    /// Whether this member is the leader and has applied an entry of its own term, so that its
    /// state includes every acknowledged change. It makes no decisions before that.
    pub(crate) ready: bool,
    /// Requests that arrived before the leader was ready, or during an early election.
    pub(crate) early: Vec<(RequestId, Caller, Request)>,
    init_proposed: bool,
    advanced_at: u64,
    /// The expiry for which advancing time was proposed, and the tick of that proposal.
    expiring: Option<(u64, u64)>,
    saving: Option<u64>,
    /// Whether a snapshot for another member is being encoded.
    encoding: bool,
    /// Index of the newest snapshot on disk.
    saved: u64,
    /// Bytes of the entries applied since the latest snapshot began.
    unsaved_bytes: usize,
    /// Index of the last configuration change that this leader proposed.
    pub(crate) changing: u64,
    /// The member list last published to the driver.
    pub(crate) published_members: Vec<v1::MemberRecord>,
    /// Whether the revocation list has changed since it was last published.
    pub(crate) revocations_changed: bool,
    halted: bool,
}

impl ControlPlane {
    /// Creates a member from its recovered durable state.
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
        let replica = Replica::new(InitialState {
            member: config.member,
            seed: config.seed[0],
            base,
            conf_state,
            hard_state: recovered.hard_state,
            entries,
        })
        .map_err(|error| error.to_string())?;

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
            policy_checks: PolicyChecks::new(&state),
            state,
            applied: base.0,
            ids,
            pending: Vec::new(),
            proposals: Proposals::default(),
            reads,
            follower_reads: FollowerReads::default(),
            sessions: Sessions::default(),
            rights_feed: RightsFeed::default(),
            watches: Watches::default(),
            watch_cache,
            image_review_stale: true,
            sightings: Sightings::default(),
            stripped: BTreeMap::new(),
            scheduling: scheduler::SoftState::new(),
            auditor: Auditor::default(),
            transfers: Transfers::default(),
            operations: Operations::default(),
            wakes: 0,
            seen_roles: BTreeMap::new(),
            led: false,
            ready: false,
            early: Vec::new(),
            init_proposed: false,
            advanced_at: 0,
            expiring: None,
            saving: None,
            encoding: false,
            saved: base.0,
            unsaved_bytes: 0,
            changing: 0,
            published_members: Vec::new(),
            revocations_changed: false,
            halted: false,
        })
    }

    /// Handles one input or batch, and returns the effects to perform in order.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        if self.halted {
            return effects;
        }

        self.now = now;
        self.handle_input(input, &mut effects);

        // Each pass proposes the pending commands, and runs Raft until it is idle. That can produce
        // more work: for example, a creation that lost a race is placed and proposed again, a bounded
        // number of times.
        loop {
            self.flush(&mut effects);
            if let Err(halt) = self.drive(&mut effects) {
                self.halt(&halt, &mut effects);
                break;
            }

            // Requests that arrived during an election can go on once this member is ready to lead,
            // or can be redirected once it is clear that it will not lead.
            if self.ready || !(self.replica.leads() || self.replica.expects_leader()) {
                for (id, caller, request) in std::mem::take(&mut self.early) {
                    self.request(id, caller, request, &mut effects);
                }
            }

            self.recorder().audit_answers(&mut effects);
            if self.pending.is_empty() && self.reads.fresh.is_empty() && !self.init_due() {
                break;
            }
        }

        self.serve_follower_reads(&mut effects);
        self.recorder().audit_answers(&mut effects);

        // Publish each list at most once per step, however many entries have changed it.
        self.publish_members(&mut effects);
        self.publish_revocations(&mut effects);
        effects.extend(self.rights_feed.send(&self.state, &self.sessions));
        self.stamp_messages(&mut effects);
        effects
    }

    /// Returns the applied state.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether this member is the leader.
    pub fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// Returns whether this member leads, and another could take over.
    pub fn can_resign(&self) -> bool {
        self.replica.successor().is_some()
    }

    /// Returns whether this member knows that another one leads.
    pub fn follows(&self) -> bool {
        !self.leads() && self.replica.leader() != 0
    }

    /// Returns the address of the leader, if that is another member.
    #[doc(hidden)] // internal
    pub fn leader_address(&self) -> Option<&str> {
        if !self.follows() {
            return None;
        }
        Some(&self.state.members.get(self.replica.leader())?.address)
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Returns the current Raft term.
    pub fn term(&self) -> u64 {
        self.replica.term()
    }

    /// Returns whether this member has halted permanently.
    pub fn is_halted(&self) -> bool {
        self.halted
    }

    fn halt(&mut self, halt: &Halt, effects: &mut Vec<Effect>) {
        self.halted = true;
        self.step_down(effects);
        effects.push(Effect::Halt(halt.to_string()));
    }

    fn handle_input(&mut self, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Batch(inputs) => {
                for input in inputs {
                    self.handle_input(input, effects);
                }
            }
            Input::Tick => self.tick(effects),
            Input::Request(id, caller, request) => self.request(id, caller, request, effects),
            Input::Abandon(id) => self.scheduler().abandon(id),
            Input::Persisted(number) => effects.extend(self.replica.persisted(number)),
            Input::SnapshotSaved(index) => self.snapshot_saved(index, effects),
            Input::SnapshotEncoded(snapshot) => {
                self.encoding = false;
                self.replica.offer_snapshot(snapshot);
            }
            Input::Received(message) => {
                self.clocks.record(message.from, message.unix_ms, self.now.mono_ms);
                self.replica.receive(message);
            }
            Input::SnapshotSent { to, arrived } => self.replica.snapshot_sent(to, arrived),
            Input::MemberDown(member) => self.replica.member_down(member),
            Input::Resign => {
                if let Some(successor) = self.replica.successor() {
                    self.replica.transfer_leadership(successor);
                }
            }
            Input::OpenSession(id, node) => self.open_session(id, node, effects),
            Input::Heartbeat(id, beat) => self.heartbeat(id, beat, effects),
            Input::Observed(id, batch) => self.observed(id, batch, effects),
            Input::Forgotten(id, sandbox) => self.adopt(id, *sandbox),
            Input::OffersEnded(id) => self.scheduler().offers_ended(id),
            Input::Rights(id, rights) => {
                self.scheduler().rights_reported(id, rights.map(|rights| *rights));
            }
            Input::CloseSession(id) => self.sessions.close(id),
            Input::Watch(id, caller, which) => match self.redirect_to_leader() {
                None => self.reads.fresh.push(Read::Watch(id, caller, which)),
                Some(refusal) => effects.push(Effect::WatchEnd(id, Some(refusal))),
            },
            Input::WatchAll(id, caller, after) => match self.redirect_to_leader() {
                None => self.reads.fresh.push(Read::WatchAll(id, caller, after)),
                Some(refusal) => effects.push(Effect::WatchEnd(id, Some(refusal))),
            },
            Input::Unwatch(id) => {
                self.watches.remove(id);
                self.watch_cache.remove(id);
            }
        }
    }

    pub(crate) fn redirect_to_leader(&self) -> Option<Refusal> {
        if self.replica.leads() {
            return None;
        }

        let leader = self.replica.leader();
        let kind = RefusalKind::NotLeader { leader };
        let Some(member) = self.state.members.get(leader) else {
            return Some(Refusal::new(kind, "the control plane has no leader: try again"));
        };

        let ask = Some(member.address.clone());
        let message =
            format!("member `{}` is the leader: retry at {}", member.name, member.address);
        Some(Refusal { ask, ..Refusal::new(kind, message) })
    }

    fn tick(&mut self, effects: &mut Vec<Effect>) {
        self.ticks += 1;
        self.replica.tick();
        self.retry_follower_reads(effects);
        self.recorder().audit_tick();

        // Everything else is the leader's work. It decides nothing until it is ready, because its state
        // may still lack changes that its predecessor acknowledged.
        if !self.replica.leads() {
            return;
        }

        self.retry_reads(effects);
        if !self.ready {
            return;
        }

        for (node, set) in self.scheduling.liveness.transitions(&self.state, self.now.mono_ms) {
            self.pending.push((Waiter::Liveness(node), internal(What::SetNodeState(set))));
        }

        self.confirm_heartbeats();
        effects.extend(self.sessions.tick(&self.state));
        self.rights_feed.tick();

        // During a recovery's grace period the nodes are still reporting what they have, so nothing is
        // moved, pruned or scaled on the basis of the incomplete state.
        self.scheduler().advance_recovery();
        if !self.state.is_in_grace_period() {
            self.scheduler().scan_storage();
            self.scheduler().replace_lost();
            self.scheduler().drain();
            self.scheduler().remove_abandoned();
            self.scheduler().enforce_budgets();
        }

        self.scheduler().retry_preemptions(effects);
        self.scheduler().run_sets_tick();

        self.record_peer_versions();
        self.reregister_stripped(effects);

        // The review assigns its duties to the holders of images, so it follows a finished sweep.
        let has_swept = self.scheduler().place_images(effects);
        if has_swept
            && (std::mem::take(&mut self.image_review_stale)
                || self.scheduler().is_image_review_due())
        {
            self.scheduler().review_images(effects);
        }

        if !self.state.is_in_grace_period() {
            self.scheduler().autoscale();
        }

        self.reconcile_members();

        // Replicated time advances only with log entries, so a quiet cluster needs entries of its own
        // for anything to expire.
        self.expire();
        if self.ticks - self.advanced_at >= ADVANCE_TICKS
            && (self.has_expired_records() || self.state.is_meter_behind(self.time_ms()))
        {
            self.advanced_at = self.ticks;
            self.pending.push((Waiter::Internal, internal(What::AdvanceTime(true))));
        }
    }

    /// Returns whether advancing time would remove a stored response or an upload.
    fn has_expired_records(&self) -> bool {
        let expiries =
            [self.state.images.next_upload_expiry_ms(), self.state.dedup.next_expiry_ms()];
        expiries.into_iter().flatten().any(|expiry_ms| expiry_ms <= self.time_ms())
    }

    /// Returns the next timeout of a sandbox, share or token, at which the leader advances time.
    /// `None` on a follower.
    pub fn next_deadline_unix_ms(&self) -> Option<u64> {
        if !self.replica.leads() {
            return None;
        }

        let deadlines = [
            self.state.sandboxes.next_expiry_ms(),
            self.state.sandboxes.next_share_expiry_ms(),
            self.state.scoped_tokens.next_deadline_ms(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Proposes to advance replicated time once the next timeout is due.
    fn expire(&mut self) {
        let next = self.next_deadline_unix_ms();
        let Some(at) = next.filter(|at| *at <= self.time_ms()) else { return };

        let is_proposed = self.expiring.is_some_and(|(expiry, asked_at)| {
            expiry == at && self.ticks - asked_at < EXPIRE_RETRY_TICKS
        });
        if !is_proposed {
            self.expiring = Some((at, self.ticks));
            self.pending.push((Waiter::Internal, internal(What::AdvanceTime(true))));
        }
    }

    pub(crate) fn new_id(&mut self) -> [u8; 16] {
        self.ids.new_id(self.time_ms())
    }

    /// Returns the cluster's time. It never decreases, and no single clock determines it.
    pub(crate) fn time_ms(&self) -> u64 {
        let voters = self.replica.voters();
        ClusterClock { clocks: &self.clocks, member: self.config.member, voters, now: self.now }
            .time_ms(&self.state)
    }

    /// Stamps outgoing Raft messages with this member's wall-clock time.
    fn stamp_messages(&self, effects: &mut [Effect]) {
        for effect in effects {
            if let Effect::Send(messages) = effect {
                messages.iter_mut().for_each(|message| message.unix_ms = self.now.unix_ms);
            }
        }
    }

    fn init_due(&self) -> bool {
        self.ready && self.state.cluster_id.is_empty() && !self.init_proposed
    }

    /// Proposes pending commands in as few entries as the limits allow, and requests a read index
    /// for new reads.
    fn flush(&mut self, effects: &mut Vec<Effect>) {
        if self.init_due() {
            self.init_proposed = true;
            let name = self.config.cluster_id.clone();
            self.pending.insert(0, (Waiter::Internal, internal(What::InitCluster(name))));
            self.recorder().start_audit();
        }

        self.propose_pending(effects);
        self.confirm_fresh_reads();
    }

    fn propose_pending(&mut self, effects: &mut Vec<Effect>) {
        let mut waiters = Vec::new();
        let mut commands = Vec::new();
        let mut bytes = 0;
        let mut batches = Vec::new();
        let cluster_version = self.cluster_version();
        for (waiter, command) in std::mem::take(&mut self.pending) {
            // A member that does not support a command would halt on it.
            if command::version_of(&command) > cluster_version
                && !self.auditor.is_audit_record(&self.state, &command)
            {
                let version_skew = self.version_skew();
                self.fail(waiter, &version_skew, effects);
                continue;
            }

            let size = prost::Message::encoded_len(&command);
            if size > COMMAND_BYTES_MAX {
                let text = format!(
                    "the request needs {size} bytes in the log; the limit is {COMMAND_BYTES_MAX}"
                );
                self.fail(waiter, &Refusal::invalid(text), effects);
                continue;
            }

            let is_full = commands.len() >= BATCH_COMMANDS_MAX || bytes + size > BATCH_BYTES_MAX;
            if is_full && !commands.is_empty() {
                batches.push((std::mem::take(&mut waiters), std::mem::take(&mut commands)));
                bytes = 0;
            }
            bytes += size;
            waiters.push(waiter);
            commands.push(command);
        }

        if !commands.is_empty() {
            batches.push((waiters, commands));
            self.propose(batches, effects);
        }
    }

    /// Asks Raft to confirm this member's leadership, once for all reads that have arrived.
    fn confirm_fresh_reads(&mut self) {
        let reads = std::mem::take(&mut self.reads.fresh);
        if reads.is_empty() {
            return;
        }

        self.reads.context += 1;
        self.reads.asked.push(ReadRound {
            context: self.reads.context,
            asked_at: self.ticks,
            first_asked_at: self.ticks,
            index: if is_planted(Planted::ReadUnconfirmed) { Some(0) } else { None },
            reads,
        });
        self.replica.read_index(self.reads.context);
    }

    /// Proposes each batch of commands as one entry.
    ///
    /// A command may rely on those before it, as the end of a node's offers does on the offers. Once a
    /// batch is refused, the later ones are therefore refused too, even if Raft has room for them.
    fn propose(&mut self, batches: Vec<(Vec<Waiter>, Vec<Command>)>, effects: &mut Vec<Effect>) {
        let mut refusal = self.redirect_to_leader();

        for (waiters, commands) in batches {
            let notes = self.recorder().audit_notes(&waiters, &commands);
            if refusal.is_none() {
                let entry = command::encode_audited(self.time_ms(), commands, notes);
                if let Ok(position) = self.replica.propose(entry) {
                    self.proposals.add(position, waiters);
                    continue;
                }
            }

            // Raft refuses proposals during a transfer of leadership, and while many are uncommitted.
            let refusal = refusal.get_or_insert_with(|| {
                Refusal::unavailable(
                    "the control plane is busy, or is changing its leader: try again shortly",
                )
            });
            for waiter in waiters {
                self.fail(waiter, refusal, effects);
            }
        }
    }

    fn fail(&mut self, waiter: Waiter, refusal: &Refusal, effects: &mut Vec<Effect>) {
        match waiter {
            Waiter::Request(id) | Waiter::Withheld(id, _) => {
                effects.push(Effect::Answer(id, Err(refusal.clone())));
            }
            Waiter::Create(creation) => {
                self.proposals.end(&creation);
                effects.push(Effect::Answer(creation.request_id, Err(refusal.clone())));
            }
            Waiter::Observed(session, _) | Waiter::Open(session) => {
                self.sessions.close(session);
                effects.push(Effect::EndSession(session, refusal.clone()));
            }
            Waiter::RecoveryReport(session) => {
                // The node repeats its reports in its next session. That does not help a command that
                // is too large, or too new for some member.
                if refusal.kind == RefusalKind::Unavailable {
                    self.sessions.close(session);
                    effects.push(Effect::EndSession(session, refusal.clone()));
                }
            }
            Waiter::Liveness(node) => self.scheduling.liveness.proposal_failed(node),
            Waiter::Replace(replacement) => self.scheduler().replacement_settled(&replacement),
            Waiter::Leave(id, room) => self.scheduler().eviction_settled(id, room),
            Waiter::Scale => self.scheduling.autoscaler.settled(),
            Waiter::RunSet(id, room) => {
                self.scheduler().step_settled(id, room, Err(refusal.clone()));
            }
            Waiter::Internal => {}
        }
    }

    /// Fails all pending requests, sessions and watches after losing leadership.
    fn step_down(&mut self, effects: &mut Vec<Effect>) {
        // The next leader may still commit what has been proposed, so its outcome is unknown.
        let unknown = Refusal::unknown();
        for waiter in self.proposals.take_all() {
            self.fail(waiter, &unknown, effects);
        }

        // Nothing else has reached the log, so its callers can safely retry with another member.
        let not_leader = Refusal::unavailable("this member is no longer the leader: try another");
        for (waiter, _) in std::mem::take(&mut self.pending) {
            self.fail(waiter, &not_leader, effects);
        }
        for (id, ..) in std::mem::take(&mut self.early) {
            effects.push(Effect::Answer(id, Err(not_leader.clone())));
        }

        let rounds = std::mem::take(&mut self.reads.asked);
        let fresh = std::mem::take(&mut self.reads.fresh);
        let reads = rounds.into_iter().flat_map(|round| round.reads).chain(fresh);
        effects.extend(reads.filter_map(|read| refuse_read(read, &not_leader)));
        self.reads.beats.clear();

        effects.extend(self.scheduler().fail_preemptions(&not_leader));
        effects.extend(self.sessions.end_all(&not_leader));
        effects.extend(self.watches.end_all(&not_leader));
        effects.extend(self.watch_cache.end_all(&not_leader));

        self.rights_feed = RightsFeed::default();
        self.proposals = Proposals::default();
        self.scheduling.step_down();
        self.init_proposed = false;
        self.ready = false;
    }
}

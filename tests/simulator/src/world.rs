//! The simulated cluster: its processes, the messages in flight, and the checks after each event.

mod access;
mod duties;
mod ending;
mod faults;
mod guests;
mod jobs;
mod losses;
mod machines;
mod nodes;
mod outcome;
mod pressure;
mod rights;
mod rollbacks;
#[cfg(test)]
mod scenarios;
mod sleep;
mod steps;
mod storage;
mod tenants;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use towline_control_core::raft::snapshot;
use towline_control_core::{
    Answer, Caller, ControlPlane, Effect, Input, Refusal, RefusalKind, Request, RequestId, Role,
    SessionId, WatchId, invariants, planted,
};
use towline_proto::v1::{self, node_directive::Directive};

pub use self::outcome::{Failure, Report};
use crate::bugs::Bug;
use crate::client::Client;
use crate::event::{Event, Queue};
use crate::history::{Detail, History};
use crate::keeper::Keeper;
use crate::ledger::Ledger;
use crate::member::{CLOCK_SKEW_MS, Member, true_ms};
use crate::node::Node;
use crate::operator::Operator;
use crate::plan::{Noise, Plan, Setup};
use crate::rng::Rng;
use crate::situations::{Situation, Situations};
use crate::tenants::Tenants;
use crate::watcher::Watcher;

/// The time that a cluster has to settle after its last fault.
const SETTLE_MS: u64 = 600_000;
/// Interval between the checks of whether it has.
const SETTLE_CHECK_MS: u64 = 500;
/// The members' whole states are compared at multiples of this index, and their revisions at each.
/// Encoding a state is slow, and a divergence persists.
const COMPARED_INDEXES: u64 = 32;
/// A client's timeout for one attempt.
const TIMEOUT_MS: u64 = 1500;

#[derive(Debug)]
struct Session {
    node: usize,
    node_life: u64,
    member: usize,
    member_life: u64,
    /// The latest delivery time in each direction. Later messages never arrive before it.
    up_at: u64,
    down_at: u64,
    /// The messages in flight. A stream preserves order, even while its receiver is paused.
    up: VecDeque<Input>,
    down: VecDeque<Vec<v1::NodeDirective>>,
}

#[derive(Debug)]
struct World {
    setup: Setup,
    /// The generator of delays and of noise. See [`Self::advance`].
    rng: Rng,
    now: u64,
    /// The time at which the last fault so far ends.
    faults_until: u64,
    trace: u64,
    queue: Queue,
    members: Vec<Member>,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    operator: Operator,
    tenants: Tenants,
    watcher: Watcher,
    sessions: BTreeMap<u64, Session>,
    next_session: u64,
    /// Blocked links between members, as (from, to).
    cut: BTreeSet<(usize, usize)>,
    /// Pending client requests, as (client, attempt) by request id.
    client_requests: BTreeMap<u64, (usize, u64)>,
    /// Pending operator requests, as the attempt by request id.
    operator_requests: BTreeMap<u64, u64>,
    /// Pending requests of tenants, as the call by request id.
    tenant_requests: BTreeMap<u64, u64>,
    next_request: u64,
    /// The time at which a leader last got a client's request.
    last_request_ms: u64,
    /// The hash of the state after applying each index.
    agreed: BTreeMap<u64, u64>,
    /// The time at which each term first had a leader.
    elected_at: BTreeMap<u64, u64>,
    /// The node of each sandbox, by epoch.
    placed: BTreeMap<(Vec<u8>, u64), usize>,
    /// The latest access that each node has received, by sandbox and node.
    access: BTreeMap<(Vec<u8>, usize), v1::SandboxAccess>,
    /// Every job that a node has started, by id.
    jobs: BTreeMap<Vec<u8>, jobs::Started>,
    keeper: Keeper,
    ledger: Ledger,
    work: duties::Work,
    sleep: sleep::SleepHistory,
    rollbacks: rollbacks::Rollbacks,
    rights: rights::Rights,
    losses: losses::Losses,
    situations: Situations,
    history: History,
}

/// Plays a plan to its end.
pub fn run(plan: &Plan) -> Result<Report, Failure> {
    replay(plan, Detail::None)
}

/// Like [`run`], and gives a failure its history.
pub fn replay(plan: &Plan, detail: Detail) -> Result<Report, Failure> {
    let mut world = World::new(plan.setup.clone(), detail);
    for step in &plan.steps {
        world.queue.at(step.at_ms, Event::Act(step.action.clone()));
    }
    world.settle().map_err(|what| world.failure(&what))
}

pub(crate) fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

impl World {
    /// Creates a cluster, and plants the setup's bug for this thread.
    fn new(setup: Setup, detail: Detail) -> Self {
        planted::plant(if let Bug::Core(bug) = setup.bug { Some(bug) } else { None });

        let mut queue = Queue::default();
        for member in 0..setup.members {
            queue.at(0, Event::StartMember(member));
        }
        for node in 0..setup.nodes {
            queue.at(1, Event::StartNode(node));
        }
        for client in 0..setup.clients {
            queue.at(2000, Event::Attempt { client, operation: 1, attempt: 0 });
        }
        queue.at(1500, Event::Rewatch);
        if setup.has_storage {
            queue.at(3000, Event::Keep);
        }
        if !setup.tenant_quotas_mib.is_empty() {
            queue.at(1000, Event::TenantsRound);
        }

        Self {
            rng: Rng::new(setup.seed),
            now: 0,
            faults_until: 0,
            trace: 0,
            queue,
            members: (1..=setup.members as u64).map(Member::new).collect(),
            nodes: (0..setup.nodes).map(|number| Node::new(number, &setup)).collect(),
            clients: (0..setup.clients).map(|number| Client::new(number, &setup)).collect(),
            operator: Operator::new(&setup),
            tenants: Tenants::new(&setup),
            watcher: Watcher::default(),
            sessions: BTreeMap::new(),
            next_session: 0,
            cut: BTreeSet::new(),
            client_requests: BTreeMap::new(),
            operator_requests: BTreeMap::new(),
            tenant_requests: BTreeMap::new(),
            next_request: 0,
            last_request_ms: 0,
            agreed: BTreeMap::new(),
            elected_at: BTreeMap::new(),
            placed: BTreeMap::new(),
            access: BTreeMap::new(),
            jobs: BTreeMap::new(),
            keeper: Keeper::new(&setup),
            ledger: Ledger::default(),
            work: duties::Work::default(),
            sleep: sleep::SleepHistory::default(),
            rollbacks: rollbacks::Rollbacks::default(),
            rights: rights::Rights::default(),
            losses: losses::Losses::default(),
            situations: Situations::default(),
            history: History::new(detail),
            setup,
        }
    }

    /// Handles the next event.
    fn advance(&mut self) -> Result<(), String> {
        let (time, event) = self.queue.pop().ok_or("the event queue is empty")?;

        // Each millisecond has its own random numbers. With one sequence for the whole run, a step
        // that a shrink leaves out would change every later delay, and lose the failure.
        if time != self.now {
            self.rng = Rng::new(Rng::new(time).next() ^ self.setup.seed);
        }
        self.now = time;
        self.trace = self.trace.rotate_left(7) ^ hash(&time.to_le_bytes());
        self.handle(event)
    }

    fn run_until(&mut self, time: u64) -> Result<(), String> {
        while self.now < time {
            self.advance()?;
        }
        Ok(())
    }

    /// Runs until the faults have ended and the cluster has settled, and checks the result.
    fn settle(&mut self) -> Result<Report, String> {
        // Faults begin until shortly after the noise has ended.
        self.run_until(self.setup.end_ms + 2000)?;
        self.run_until(self.faults_until)?;

        let deadline = self.now + SETTLE_MS;
        while !self.settled()? {
            if self.now > deadline {
                return Err(format!("the cluster does not settle: {}", self.unsettled()));
            }
            self.run_until(self.now + SETTLE_CHECK_MS)?;
        }

        self.count_attempts();
        self.tenants.count_endings(&mut self.situations);
        Ok(Report {
            trace: self.trace,
            time_ms: self.now,
            acknowledged: self.clients.iter().map(|client| client.acknowledged.len()).sum(),
            situations: self.situations.clone(),
        })
    }

    fn failure(&self, what: &str) -> Failure {
        Failure {
            time_ms: self.now,
            what: self.history.with_names(what),
            history: self.history.lines(),
        }
    }

    /// Returns the noise that applies now.
    fn noise(&self) -> Noise {
        if self.now < self.setup.end_ms { self.setup.noise } else { Noise::default() }
    }

    /// Returns a random member, as a caller that does not know the leader would choose one.
    fn any_member(&mut self) -> usize {
        let present = self.present_members();
        *self.rng.choose(&present)
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        // The events of a paused member or a frozen node agent wait until it continues.
        let member = member_of(&event, &self.sessions).and_then(|member| self.members.get(member));
        if let Some(later) = member.map(|member| member.paused_until)
            && later > self.now
        {
            // After a pause, messages from different connections are read in any order.
            let after = if let Event::Raft(_) = event { self.rng.range(0, 50) } else { 0 };
            self.queue.at(later + after, event);
            return Ok(());
        }
        let node = node_of(&event, &self.sessions).and_then(|node| self.nodes.get(node));
        if let Some(later) = node.map(|node| node.stalled_until)
            && later > self.now
        {
            self.queue.at(later, event);
            return Ok(());
        }

        match event {
            Event::Tick { member, life } => {
                if self.members[member].life == life {
                    self.queue.at(self.now + 100, Event::Tick { member, life });
                    self.member_input(member, Input::Tick)?;
                    self.check_slow_leader(member)?;
                }
            }
            Event::Written { member, life, sync, input } => {
                if self.members[member].life == life && !(sync && self.fails_to_sync(member)) {
                    if sync && self.setup.bug != Bug::SyncIgnored {
                        self.members[member].sync()?;
                    }
                    if !(sync && self.setup.bug == Bug::AckBeforePersist) {
                        self.member_input(member, input)?;
                    }
                }
            }
            Event::Raft(message) => self.deliver(message)?,
            Event::Failover { member, input } => self.member_input(member, input)?,
            Event::SnapshotSent { member, to, arrived } => {
                self.member_input(member, Input::SnapshotSent { to, arrived })?;
            }
            Event::Attempt { client, operation, attempt } => {
                self.attempt(client, operation, attempt);
            }
            Event::Ask { member, client, attempt, request } => {
                self.next_request += 1;
                self.client_requests.insert(self.next_request, (client, attempt));
                self.ask(member, client, *request)?;
            }
            Event::Reply { client, attempt, answer } => {
                let client_state = &mut self.clients[client];
                if client_state.attempt == attempt {
                    let done = client_state.answered(&answer)?;
                    let operation = client_state.operation + u64::from(done);
                    let longest_pause_ms = if done { self.setup.client_pause_ms } else { 200 };
                    let pause = self.rng.range(1, longest_pause_ms);
                    self.queue.at(self.now + pause, Event::Attempt { client, operation, attempt });
                }
            }
            Event::Operate { attempt } => self.operate(attempt),
            Event::OperatorRequest { member, attempt, asked } => {
                self.next_request += 1;
                self.operator_requests.insert(self.next_request, attempt);
                let (caller, request) = *asked;
                let id = RequestId(self.next_request);
                self.member_input(member, Input::Request(id, caller, request))?;
            }
            Event::OperatorReply { attempt, answer } => self.operator_answered(attempt, &answer)?,
            Event::Keep => self.keep()?,
            Event::TenantsRound => self.tenants_round()?,
            Event::TenantReply { call, answer } => self.tenants.answered(call, &answer)?,
            Event::Call { member, id, asked } => {
                let (caller, request) = *asked;
                self.sleep.asked(id, &request);
                self.note_late_answer(member, &caller, &request);
                self.member_input(member, Input::Request(RequestId(id), caller, request))?;
            }
            Event::Called { id, answer, .. } => self.called(id, *answer)?,
            Event::Work { job, .. } => self.work_on(job)?,
            Event::Connect { node, life } => self.connect(node, life),
            Event::ToMember { session } => {
                if let Some(open) = self.sessions.get_mut(&session)
                    && let Some(input) = open.up.pop_front()
                    && self.members[open.member].life == open.member_life
                {
                    let member = open.member;
                    self.member_input(member, input)?;
                }
            }
            Event::ToNode { session } => self.directed(session)?,
            Event::Cut { session } => self.cut_session(session)?,
            Event::Beat { node, life } => self.beat(node, life)?,
            Event::Done { node, life, input } => {
                if self.nodes[node].life == life {
                    self.node_input(node, *input)?;
                }
            }
            Event::GuestUpdated { node, life, sandbox, run, revision } => {
                if self.nodes[node].life == life {
                    self.end_guest_update(node, (sandbox, run), revision)?;
                }
            }
            Event::JobExits { node, life, run, job } => self.job_exits(node, life, run, job)?,
            Event::Rewatch => self.rewatch()?,
            Event::WatchBatch { watch, events } => {
                if self.watcher.watch == watch {
                    self.watcher.see(events);
                }
            }
            Event::Act(action) => {
                self.act(&action)?;
            }
            Event::StartMember(member) if self.members[member].is_lost => {}
            Event::StartMember(member) => self.start_member(member)?,
            Event::StartNode(node) => {
                let life = self.nodes[node].life;
                let startup_input = self.nodes[node].start();
                self.node_input(node, startup_input)?;
                self.queue.at(self.now + 5, Event::Connect { node, life });
                self.queue.at(self.now + 500, Event::Beat { node, life });
            }
            Event::Heal(from, to) => {
                self.cut.remove(&(from, to));
            }
        }
        Ok(())
    }

    // Members.

    fn start_member(&mut self, member: usize) -> Result<(), String> {
        let seed = self.setup.seed;
        let bug = self.setup.bug;
        let state = &mut self.members[member];
        // Restart bugs do not apply to a first start.
        let bug = if state.life == 0 { Bug::None } else { bug };
        state.start(seed, self.setup.members as u64, bug)?;

        let life = state.life;
        self.queue.at(self.now + 100, Event::Tick { member, life });
        self.member_input(member, Input::Batch(Vec::new()))
    }

    fn member_input(&mut self, member: usize, input: Input) -> Result<(), String> {
        let full = self.known_full(member);
        let informed_index = self.index_to_inform_of(member);
        let effects = self.members[member].step(self.now, input);
        self.note_heartbeats(informed_index, &effects);

        self.situations.reach_if(!full.is_empty(), Situation::NodeFull);
        self.check_targets(member, &full, &effects)?;

        let core = self.members[member].core.as_ref();
        if let Some(core) = core.filter(|core| core.leads()) {
            self.elected_at.entry(core.term()).or_insert(self.now);
            let is_deposed = self.elected_at.range(core.term() + 1..).next().is_some();
            self.situations.reach_if(is_deposed, Situation::TwoLeaders);
        }

        for effect in effects {
            self.member_effect(member, effect)?;
        }
        self.check_member(member)
    }

    fn check_member(&mut self, member: usize) -> Result<(), String> {
        let apart_ms = self.members.len() as u64 * CLOCK_SKEW_MS;
        let state = &mut self.members[member];
        // The state changes only when an entry is applied.
        let Some(index) = state.new_index() else { return Ok(()) };
        let Some(core) = &state.core else { return Ok(()) };

        // Members agree, so only the first to reach an index needs the other checks.
        let fingerprint = if index.is_multiple_of(COMPARED_INDEXES) {
            hash(&snapshot::encode(core.state()))
        } else {
            core.state().revision ^ core.state().now_ms.rotate_left(24)
        };
        self.trace = self.trace.rotate_left(7) ^ fingerprint;
        match self.agreed.insert(index, fingerprint) {
            Some(other) if other == fingerprint => return Ok(()),
            Some(_) => return Err(format!("members do not agree on the state at index {index}")),
            None => {}
        }

        invariants::check(core.state())
            .map_err(|violation| format!("member {}: {violation}", state.id))?;
        let ahead_ms = core.state().now_ms.saturating_sub(true_ms(self.now));
        if ahead_ms > apart_ms {
            return Err(format!("replicated time is {ahead_ms} ms ahead of the true one"));
        }

        if self.agreed.last_key_value().is_some_and(|(newest, _)| *newest == index) {
            self.history.follow(self.now, core.state());
            self.tenants.follow(self.now, core.state(), &mut self.situations)?;
        }
        if self.setup.has_storage {
            self.ledger.follow(index, core.state())?;
            self.rollbacks.follow(&self.ledger.state, &mut self.situations)?;
            self.sleep.forget_unreported_stops(&self.ledger.state);
        }
        self.check_rights(member, index)
    }

    fn member_effect(&mut self, member: usize, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::Send(messages) => messages.into_iter().for_each(|m| self.send(member, m)),
            Effect::Answer(RequestId(id), answer) => {
                self.deliver_answer(member, id, answer)?;
            }
            Effect::Directives(SessionId(session), mut directives) => {
                self.fill_access(member, &mut directives);
                self.check_leases(member, &directives)?;

                let at = self.now + self.rng.range(1, 20);
                if let Some(open) = self.sessions.get_mut(&session) {
                    let reachable_at = self.nodes[open.node].cut_until;
                    open.down_at = open.down_at.max(at).max(reachable_at);
                    open.down.push_back(directives);
                    self.queue.at(open.down_at, Event::ToNode { session });
                }
            }
            Effect::EndSession(SessionId(session), _) => {
                let at = self.now + self.rng.range(1, 20);
                let at = self
                    .sessions
                    .get(&session)
                    .map_or(at, |open| open.down_at.max(at).max(self.nodes[open.node].cut_until));
                self.queue.at(at, Event::Cut { session });
            }
            Effect::Halt(why) => return Err(format!("a member halts: {why}")),
            Effect::Members(members) => self.members[member].published_members = members,
            Effect::WatchEvents(WatchId(watch), events) if watch == self.watcher.watch => {
                let at = self.watcher.seen_at.max(self.now + self.rng.range(1, 20));
                self.watcher.seen_at = at;
                self.queue.at(at, Event::WatchBatch { watch, events });
            }
            Effect::WatchUpdate(..) | Effect::WatchEnd(..) | Effect::WatchEvents(..) => {}
            write => self.write(member, write)?,
        }
        Ok(())
    }

    /// Sends a member's response to the operator, client, tenant or node that made the request.
    fn deliver_answer(
        &mut self,
        member: usize,
        id: u64,
        answer: Result<Answer, Refusal>,
    ) -> Result<(), String> {
        if let Some(attempt) = self.operator_requests.remove(&id) {
            // The driver's response to a join lists all members, so the list must be published first.
            // A late response may refer to a member that was already removed.
            let state = &self.members[member];
            if let Ok(Answer::Member(record)) = &answer
                && state.is_member(record.id)
                && !state.published_members.iter().any(|known| known.id == record.id)
            {
                return Err(format!(
                    "`{}` joined before the member list was published",
                    record.name
                ));
            }

            let at = self.now + self.rng.range(1, 20);
            self.queue.at(at, Event::OperatorReply { attempt, answer: Box::new(answer) });
        } else if let Some((client, attempt)) = self.client_requests.remove(&id) {
            let is_follower_read = answer.is_ok() && self.follows(member);
            self.situations.reach_if(is_follower_read, Situation::FollowerRead);

            let at = self.now + self.rng.range(1, 20);
            if !self.rng.percent(self.noise().lost_messages) {
                self.queue.at(at, Event::Reply { client, attempt, answer: Box::new(answer) });
            }
        } else if let Some(call) = self.tenant_requests.remove(&id) {
            self.answer_tenant(call, answer);
        } else if let Ok(Answer::ChangePlan(plan)) = &answer {
            self.follow_plan(plan);
        } else {
            self.sleep.answered(id, &answer);
            self.respond(id, answer);
        }
        Ok(())
    }

    /// Checks that no member grants a lease for a heartbeat sent after a later leader was elected.
    fn check_leases(&self, member: usize, directives: &[v1::NodeDirective]) -> Result<(), String> {
        let term = self.members[member].core.as_ref().map_or(0, ControlPlane::term);
        let Some((_, deposed_at)) = self.elected_at.range(term + 1..).next() else { return Ok(()) };

        let is_late = directives.iter().any(|directive| match &directive.directive {
            // Nodes' clocks run slow, so the real send time is even later.
            Some(Directive::Heartbeat(answer)) => answer.sent_boottime_ms > *deposed_at,
            _ => false,
        });
        if is_late {
            return Err(format!("member {member} was deposed and grants leases"));
        }
        Ok(())
    }

    fn write(&mut self, member: usize, effect: Effect) -> Result<(), String> {
        let is_snapshot = matches!(effect, Effect::InstallSnapshot { .. });
        self.situations.reach_if(is_snapshot, Situation::SnapshotInstalled);

        let Some(writing) = self.members[member].write(effect)? else { return Ok(()) };
        let duration_ms = if writing.sync { self.rng.range(1, 25) } else { 0 };
        let at = self.members[member].written_at(self.now + duration_ms);
        let at = self.disk_done_at(member, at, &writing);

        let life = self.members[member].life;
        let input = writing.input;
        let sync = writing.sync;
        if sync && self.setup.bug == Bug::AckBeforePersist {
            let early = input.clone();
            self.queue.at(self.now, Event::Written { member, life, sync: false, input: early });
        }
        self.queue.at(at, Event::Written { member, life, sync, input });
        Ok(())
    }

    fn send(&mut self, from: usize, message: v1::RaftMessage) {
        let to = usize::try_from(message.to).unwrap_or(1) - 1;
        let cut = self.cut.contains(&(from, to));
        let lost = cut || self.rng.percent(self.noise().lost_messages);
        let longest_ms = if self.rng.percent(self.noise().slow_messages) { 150 } else { 5 };
        let delay = self.rng.range(1, longest_ms);

        if message.snapshot.is_some() {
            let sent = Event::SnapshotSent { member: from, to: message.to, arrived: !lost };
            self.queue.at(self.now + delay + 1, sent);
        }
        if !lost {
            self.queue.at(self.now + delay, Event::Raft(message));
        }
    }

    fn deliver(&mut self, message: v1::RaftMessage) -> Result<(), String> {
        let to = usize::try_from(message.to).unwrap_or(1) - 1;
        // A member that was added but has not started receives nothing.
        if to >= self.members.len() {
            return Ok(());
        }
        self.member_input(to, Input::Received(message))
    }

    /// Starts the watcher's next watch, on a random member.
    fn rewatch(&mut self) -> Result<(), String> {
        self.queue.at(self.now + self.rng.range(500, 4000), Event::Rewatch);
        self.watcher.watch += 1;

        let member = self.any_member();
        if self.members[member].paused_until > self.now {
            return Ok(());
        }
        let caller = Caller { role: Role::Operator, name: "watcher".to_owned() };
        let watch = WatchId(self.watcher.watch);
        self.member_input(member, Input::WatchAll(watch, caller, self.watcher.revision))
    }

    // Clients.

    fn attempt(&mut self, client: usize, operation: u64, attempt: u64) {
        let state = &mut self.clients[client];
        // Ignore superseded events: a response cancels the timeout of its attempt.
        if state.attempt != attempt || operation < state.operation {
            return;
        }

        if operation == state.operation {
            state.missed();
        }
        let is_new = operation > state.operation;
        let Some(request) = state.next() else { return };
        if is_new && self.history.wants(Detail::Brief) {
            self.history.step(self.now, &state.describe());
        }

        let operation = state.operation;
        let attempt = state.attempt;
        let member = self.any_member();
        let at = self.now + self.rng.range(1, 20);
        let lost = self.rng.percent(self.noise().lost_messages);
        if !lost {
            self.queue.at(at, Event::Ask { member, client, attempt, request: Box::new(request) });
        }
        self.queue.at(self.now + TIMEOUT_MS, Event::Attempt { client, operation, attempt });
    }

    fn ask(&mut self, member: usize, client: usize, request: Request) -> Result<(), String> {
        let id = RequestId(self.next_request);
        let is_read = matches!(request, Request::GetSandbox(_));
        if is_read && !self.setup.reads_anywhere && self.follows(member) {
            let kind = RefusalKind::NotLeader { leader: 0 };
            let refusal = Refusal::new(kind, "another member is the leader");
            return self.member_effect(member, Effect::Answer(id, Err(refusal)));
        }
        if !is_read && !self.follows(member) {
            self.last_request_ms = self.now;
        }

        let caller = self.clients[client].caller(&request);
        self.member_input(member, Input::Request(id, caller, request))
    }

    fn follows(&self, member: usize) -> bool {
        self.members[member].core.as_ref().is_some_and(|core| !core.leads())
    }
}

/// Returns the member that an event is for, so that it can be deferred while the member is paused.
fn member_of(event: &Event, sessions: &BTreeMap<u64, Session>) -> Option<usize> {
    match event {
        Event::Tick { member, .. }
        | Event::Written { member, .. }
        | Event::SnapshotSent { member, .. }
        | Event::Failover { member, .. }
        | Event::Ask { member, .. }
        | Event::OperatorRequest { member, .. }
        | Event::Call { member, .. }
        | Event::StartMember(member) => Some(*member),
        Event::Raft(message) => usize::try_from(message.to).ok().map(|to| to - 1),
        Event::ToMember { session } => sessions.get(session).map(|open| open.member),
        _ => None,
    }
}

/// Returns the node that an event is for, so that it can be deferred while the node agent is
/// frozen.
fn node_of(event: &Event, sessions: &BTreeMap<u64, Session>) -> Option<usize> {
    match event {
        Event::Connect { node, .. }
        | Event::Beat { node, .. }
        | Event::Done { node, .. }
        | Event::Called { node, .. }
        | Event::Work { node, .. }
        | Event::GuestUpdated { node, .. }
        | Event::JobExits { node, .. } => Some(*node),
        Event::ToNode { session } => sessions.get(session).map(|open| open.node),
        _ => None,
    }
}

fn wrong(error: impl std::fmt::Display) -> String {
    error.to_string()
}
